"""Users, rules and MQTT 5 clients of one test on a secured node that other tests share."""

import struct
from collections.abc import Sequence
from typing import Any

from confluent_kafka import Consumer, Producer
from confluent_kafka.admin import AdminClient

from .packet_client import CONNACK, PUBLISH, SUBACK, PacketConnection, Received, connect_packet, field, packet, sized
from .secured import ADMIN, SecuredNode
from .wait import until

LIMIT_S = 20.0
NOT_AUTHORIZED = 0x87


class RuledClient(PacketConnection):
    """An MQTT 5 connection that has read CONNACK. `will` is (topic, delay in seconds), at QoS 1."""

    def __init__(
        self,
        node: SecuredNode,
        client_id: str,
        login: tuple[str, str] | None,
        *,
        clean: bool = True,
        will: tuple[str, int] | None = None,
        window: int = 100,
    ) -> None:
        super().__init__((node.host, node.ports["mqtt"]), 5)
        self.socket.settimeout(LIMIT_S)
        user, password = login or (None, None)
        no_expiry = struct.pack(">BI", 0x11, 0) if clean else b""
        connect = connect_packet(
            client_id,
            5,
            clean,
            will=(will[0], b"will") if will else None,
            user=user,
            password=password,
            properties=no_expiry + struct.pack(">BH", 0x21, window),
            will_retain=False,
            will_properties=struct.pack(">BI", 0x18, will[1]) if will else b"",
        )
        self.send(connect)
        connack = self.expect(CONNACK)
        self.session_present, self.reason = bool(connack[0]), connack[1]

    def subscribe_as(self, identifier: int, topic_filter: str) -> int:
        """With a subscription identifier below 128."""
        self.send(packet(0x82, b"\0\1" + sized(bytes([0x0B, identifier])) + field(topic_filter) + b"\1"))
        return self.expect(SUBACK)[-1]

    def store(self, topic: str, payload: str = "x", qos: int = 1, retain: bool = False) -> None:
        assert self.publish(topic, payload.encode(), qos, retain) == 0, topic

    def until_topic(self, last: str) -> list[Received]:
        """The messages that come before the one of the topic `last`."""
        messages = []
        while (message := self.message()).topic != last:
            messages.append(message)
        return messages

    def topics_until(self, last: str) -> list[str]:
        return [message.topic for message in self.until_topic(last)]

    def hold(self) -> bytes:
        """Reads a PUBLISH of QoS 1 or 2 and does not answer it; returns its packet id."""
        body = self.expect(PUBLISH)
        at = 2 + int.from_bytes(body[:2], "big")
        return body[at : at + 2]

    def leave(self) -> None:
        """DISCONNECT; returns when the broker has closed."""
        self.send(packet(0xE0))
        while self.read():
            pass
        self.close()


class Site:
    """What a test has made on a node. `level` is its own first topic level, and the prefix of its names."""

    def __init__(self, node: SecuredNode, level: str) -> None:
        self.node, self.level = node, level
        self.passwords = {ADMIN: node.admin_password}
        self.clients: list[RuledClient] = []

    def user(self, name: str, operations: str = "", *filters: str) -> str:
        """Adds a user with Allows on `filters`; returns its full name."""
        name = f"{self.level}-{name}"
        self.passwords[name] = self.node.add_user(name)
        for each in filters:
            self.allow(name, operations, each)
        return name

    def allow(self, user: str, operations: str, topic_filter: str) -> None:
        self.node.allow(f"User:{user}", operations, "--mqtt", topic_filter)

    def deny(self, user: str, operations: str, topic_filter: str) -> None:
        self.node.deny(f"User:{user}", operations, "--mqtt", topic_filter)

    def revoke(self, user: str, operations: str, topic_filter: str) -> None:
        self.node.revoke(f"User:{user}", operations, "--mqtt", topic_filter)

    def connect(
        self, user: str | None = ADMIN, client_id: str | None = None, reason: int = 0, **options: Any
    ) -> RuledClient:
        """CONNACK must have `reason`. Without a client id it gets a new one."""
        client_id = f"{self.level}-{len(self.clients)}" if client_id is None else client_id
        login = (user, self.passwords[user]) if user else None
        client = RuledClient(self.node, client_id, login, **options)
        self.clients.append(client)
        assert client.reason == reason
        return client

    def subscriber(self, user: str | None, *filters: str, qos: int = 1, **options: Any) -> RuledClient:
        client = self.connect(user, **options)
        assert client.subscribe(*filters, qos=qos) == [qos] * len(filters)
        return client

    def retained(self, user: str, topic_filter: str, last: str) -> list[str]:
        """The retained topics that a new subscription gets before `last`, which sorts behind them."""
        client = self.subscriber(user, topic_filter)
        topics = client.topics_until(last)
        client.close()
        return topics

    def skipped(self) -> float:
        return float(self.node.metric("mainstem_denied_total", operation="deliver"))

    def kafka_topics(self) -> set[str]:
        admin = AdminClient({**self.node.librdkafka()})
        return set(admin.list_topics(timeout=LIMIT_S).topics)

    def produce(self, user: str, topic: str, key: str, headers: Sequence[tuple[str, str]] = ()) -> None:
        errors: list[object] = []
        producer = Producer({**self.node.librdkafka(user, self.passwords[user])})
        producer.produce(topic, b"x", key, headers=list(headers), on_delivery=lambda error, _: errors.append(error))
        producer.flush(LIMIT_S)
        assert errors == [None]

    def consume(self, user: str, topic: str, count: int) -> list[Any]:
        """The first records of a topic, read in the group that has the name of the level."""
        settings = {"group.id": self.level, "auto.offset.reset": "earliest"}
        consumer = Consumer({**self.node.librdkafka(user, self.passwords[user]), **settings})
        records: list[Any] = []

        def has_all() -> bool:
            records.extend(consumer.consume(count - len(records), 0.1))
            return len(records) == count

        try:
            consumer.subscribe([topic])
            until(has_all, f"{count} records of {topic}", LIMIT_S)
        finally:
            consumer.close()
        assert [record.error() for record in records] == [None] * count
        return records

    def close(self) -> None:
        for client in self.clients:
            client.close()
