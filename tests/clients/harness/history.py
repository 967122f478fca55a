"""Stored messages, and subscribers that take them at their own pace."""

import itertools
import struct
from collections.abc import Iterable, Sequence
from typing import Any

from confluent_kafka import Producer

from .admin_wire import Wire
from .packet_client import CONNACK, PUBACK, PUBLISH, PacketConnection, connect_packet, packet

LIMIT_S = 60.0
_ids = itertools.count()


class Client(PacketConnection):
    """A connection that has read CONNACK. `window` is its Receive Maximum."""

    def __init__(self, node: Any, client_id: str = "", level: int = 5, clean: bool = True, window: int = 0) -> None:
        super().__init__(node.mqtt_addresses()[0], level)
        limit = struct.pack(">BH", 0x21, window) if window else b""
        self.send(connect_packet(client_id or f"history-{next(_ids)}", level, clean, properties=limit))
        connack = self.expect(CONNACK)
        assert connack[1] == 0, connack
        self.session_present = bool(connack[0])

    def store(self, topic: str, payloads: Iterable[bytes], qos: int = 1) -> None:
        """Publishes at QoS 0 or 1, and returns when all is stored. The last one is always of QoS 1."""
        waiting = list(payloads)
        for start in range(0, len(waiting), 500):
            levels = [1 if at == len(waiting) - 1 else qos for at in range(start, min(start + 500, len(waiting)))]
            some = zip(itertools.count(1), waiting[start:], levels, strict=False)
            self.send(b"".join(self.publish_packet(topic, payload, level, number) for number, payload, level in some))
            self.expect_answers(PUBACK, [number for number, level in enumerate(levels, 1) if level])

    def payloads(self, count: int) -> list[bytes]:
        """Reads and acknowledges so many messages."""
        return [self.message().payload for _ in range(count)]

    def payloads_until(self, last: bytes) -> list[bytes]:
        """Reads and acknowledges messages up to the one with the payload `last`, which is left out."""
        return list(iter(lambda: self.message().payload, last))

    def hold(self) -> tuple[bytes, bytes]:
        """Reads an MQTT 5 PUBLISH of QoS 1 without properties; returns its PUBACK, unsent, and its payload."""
        body = self.expect(PUBLISH)
        at = 2 + int.from_bytes(body[:2], "big")
        return packet(0x40, body[at : at + 2]), body[at + 3 :]

    def leave(self) -> None:
        """DISCONNECT; returns when the broker has closed."""
        self.send(packet(0xE0))
        while self.read():
            pass
        self.close()


def numbered(start: int, end: int, size: int = 0) -> list[bytes]:
    """Payloads that tell their number, padded to `size` bytes."""
    return [str(number).encode().ljust(size) for number in range(start, end)]


def create_topic(node: Any, name: str, partitions: int) -> None:
    (outcome,) = Wire(node.bootstrap).create_topics({name: partitions}, None)
    assert outcome.code == 0, outcome


def produce(node: Any, topic: str, records: Sequence[tuple[int, bytes, int]]) -> None:
    """Writes (partition, value, timestamp in milliseconds) with a Kafka producer; the key is the partition."""
    errors: list[object] = []
    producer = Producer({"bootstrap.servers": node.bootstrap, "enable.idempotence": True, "linger.ms": 1})
    producer.list_topics(topic, timeout=LIMIT_S)
    for partition, value, timestamp in records:
        producer.produce(
            topic, value, str(partition), partition, lambda error, _: errors.append(error), timestamp=timestamp
        )
    producer.flush(LIMIT_S)
    assert errors == [None] * len(records)
