"""An MQTT 3.1.1 client on a bare socket, for tests that decide which packets share one write."""

import struct
from collections.abc import Sequence

from .broker import Broker
from .packet_client import CONNACK, PUBLISH, SUBACK, PacketConnection, connect_packet, field, packet
from .records import Message

LIMIT_S = 30.0
DISCONNECT = b"\xe0\x00"


def publish(topic: str, payload: bytes, qos: int = 0, retain: bool = False, mid: int = 1) -> bytes:
    """A PUBLISH packet."""
    head = field(topic.encode()) + (struct.pack(">H", mid) if qos else b"")
    return packet(0x30 | qos << 1 | retain, head + payload)


class SocketDevice(PacketConnection):
    """One connection. CONNECT and `then` go out in one write; nothing is read unless asked for."""

    def __init__(
        self,
        node: Broker,
        client_id: str,
        clean: bool = True,
        will: Message | None = None,
        then: bytes = b"",
    ) -> None:
        super().__init__((node.host, node.mqtt_port))
        self.socket.settimeout(LIMIT_S)
        connect = connect_packet(
            client_id,
            clean=clean,
            will=(will.topic, will.payload) if will else None,
            will_qos=will.qos if will else 0,
            will_retain=will.retain if will else False,
        )
        self.send(connect + then)

    def accepted(self) -> "SocketDevice":
        """Waits for a successful CONNACK."""
        assert self.expect(CONNACK)[1] == 0
        return self

    def subscribed(self, topic_filter: str) -> "SocketDevice":
        """Subscribes at QoS 0. The next packet must be the SUBACK."""
        self.send(packet(0x82, b"\x00\x01" + field(topic_filter.encode()) + b"\x00"))
        assert self.expect(SUBACK)[2:] == b"\x00"
        return self

    def is_next_retained(self) -> bool:
        """Waits for the next packet, and tells whether it is a PUBLISH with the RETAIN flag."""
        return self.stream.peek(1)[0] == 0x31

    def messages(self, count: int) -> Sequence[tuple[str, bytes]]:
        """Topic and payload of the next `count` packets, which must be PUBLISHes at QoS 0."""
        found = []
        for _ in range(count):
            body = self.expect(PUBLISH)
            end = 2 + int.from_bytes(body[:2], "big")
            found.append((body[2:end].decode(), body[end:]))
        return found
