"""An MQTT 3.1.1 client on a bare socket, for tests that decide which packets share one write."""

import socket
import struct
from collections.abc import Sequence

from .broker import Broker
from .packet_client import field, packet
from .records import Message

LIMIT_S = 30.0
DISCONNECT = b"\xe0\x00"
CONNACK, PUBLISH, PUBACK, PUBREC, SUBACK, PINGRESP = 2, 3, 4, 5, 9, 13


def publish(topic: str, payload: bytes, qos: int = 0, retain: bool = False, mid: int = 1) -> bytes:
    """A PUBLISH packet."""
    head = field(topic.encode()) + (struct.pack(">H", mid) if qos else b"")
    return packet(0x30 | qos << 1 | retain, head + payload)


class SocketDevice:
    """One connection. CONNECT and `then` go out in one write; nothing is read unless asked for."""

    def __init__(
        self,
        node: Broker,
        client_id: str,
        clean: bool = True,
        will: Message | None = None,
        then: bytes = b"",
    ) -> None:
        flags, tail = (2 if clean else 0), b""
        if will is not None:
            flags |= 4 | will.qos << 3 | will.retain << 5
            tail = field(will.topic.encode()) + field(will.payload)
        head = field(b"MQTT") + struct.pack(">BBH", 4, flags, 0)
        self.socket = socket.create_connection((node.host, node.mqtt_port), LIMIT_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.stream = self.socket.makefile("rb")
        self.send(packet(0x10, head + field(client_id.encode()) + tail) + then)

    def send(self, packets: bytes) -> None:
        self.socket.sendall(packets)

    def read(self, kind: int) -> bytes:
        """The body of the next packet, which must be of this kind."""
        first = self.stream.read(1)
        assert first, "the broker closed the connection"
        assert first[0] >> 4 == kind, f"packet type {first[0] >> 4} instead of {kind}"
        length = shift = 0
        while True:
            digit = self.stream.read(1)[0]
            length |= (digit & 127) << shift
            shift += 7
            if digit < 128:
                return self.stream.read(length)

    def accepted(self) -> "SocketDevice":
        """Waits for a successful CONNACK."""
        assert self.read(CONNACK)[1] == 0
        return self

    def subscribe(self, topic_filter: str) -> "SocketDevice":
        """Subscribes at QoS 0."""
        self.send(packet(0x82, b"\x00\x01" + field(topic_filter.encode()) + b"\x00"))
        assert self.read(SUBACK)[2:] == b"\x00"
        return self

    def is_next_retained(self) -> bool:
        """Waits for the next packet, and tells whether it is a PUBLISH with the RETAIN flag."""
        return self.stream.peek(1)[0] == 0x31

    def messages(self, count: int) -> Sequence[tuple[str, bytes]]:
        """Topic and payload of the next `count` packets, which must be PUBLISHes at QoS 0."""
        found = []
        for _ in range(count):
            body = self.read(PUBLISH)
            end = 2 + int.from_bytes(body[:2], "big")
            found.append((body[2:end].decode(), body[end:]))
        return found

    def close(self) -> None:
        self.stream.close()
        self.socket.close()
