"""An MQTT 3.1.1 client that sends many packets at a time, and checks the answers."""

import socket
import ssl
import struct
from collections.abc import Iterable, Iterator
from itertools import islice

from ..harness import wire

LIMIT_S = 120.0
# Packets between two waits for their answers.
WINDOW = 500
QOS_1_PUBLISH, UNSUBACK = wire.PUBLISH | 2, 0xB0
DISCONNECT = b"\xe0\0"
NARROW_RECEIVE_BYTES, NARROW_SEGMENT_BYTES = 4096, 1460


class Client:
    """A connection that has sent CONNECT. `is_narrow` keeps its kernel buffers as small as on a slow link."""

    def __init__(
        self,
        port: int,
        client_id: str,
        clean: bool = True,
        is_narrow: bool = False,
        login: tuple[str, ...] = (),
        source: str | None = None,
        keep_alive_s: int = wire.KEEP_ALIVE_S,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        self.socket = socket.socket()
        self.socket.settimeout(LIMIT_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if is_narrow:
            self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, NARROW_RECEIVE_BYTES)
            self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, NARROW_SEGMENT_BYTES)
        if source:
            self.socket.bind((source, 0))
        self.socket.connect(("127.0.0.1", port))
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_hostname="127.0.0.1")
        self.packets = self._packets()
        self.socket.sendall(wire.mqtt_connect(client_id, *login, clean=clean, keep_alive_s=keep_alive_s))

    def receive(self) -> bytes:
        return self.socket.recv(1 << 16)

    def _packets(self) -> Iterator[tuple[int, bytes]]:
        decoder = wire.MqttPackets()
        while data := self.receive():
            yield from decoder.feed(data)

    def expect(self, first: int) -> bytes:
        """The body of the next packet, which must have this first byte."""
        found, body = next(self.packets, (0, b"closed"))
        if found != first:
            raise wire.WireError(f"{found:#x} {body[:40]!r} instead of {first:#x}")
        return body

    def accepted(self, session_present: bool = False) -> "Client":
        if (body := self.expect(wire.CONNACK)) != bytes([session_present, 0]):
            raise wire.WireError(f"CONNACK {body.hex()}")
        return self

    def exchange(self, packets: Iterable[bytes], answer: int) -> None:
        """Sends the packets, each of which must get a successful `answer`."""
        rest = iter(packets)
        while window := list(islice(rest, WINDOW)):
            self.socket.sendall(b"".join(window))
            for _ in window:
                if (body := self.expect(answer))[2:] == b"\x80":
                    raise wire.WireError(f"rejected: {body.hex()}")

    def publish(self, messages: Iterable[tuple[str, bytes]], retain: bool = False) -> None:
        """At QoS 1."""

        def packet(number: int, topic: str, payload: bytes) -> bytes:
            return bytes(wire.mqtt_packet(0x32 | retain, wire.mqtt_string(topic) + packet_id(number) + payload))

        self.exchange((packet(number, *message) for number, message in enumerate(messages)), wire.PUBACK)

    def message(self, first: int) -> tuple[str, bytes]:
        """The topic and payload of the next packet, a PUBLISH with this first byte. It is not acknowledged."""
        body = self.expect(first)
        end = 2 + int.from_bytes(body[:2])
        return body[2:end].decode(), body[end + (2 if first & 6 else 0) :]

    def wait_closed(self) -> None:
        """After DISCONNECT."""
        for _ in self.packets:
            pass
        self.socket.close()

    def disconnect(self) -> None:
        self.socket.sendall(DISCONNECT)
        self.wait_closed()


def packet_id(number: int) -> bytes:
    return struct.pack(">H", number % 0xFFFF + 1)


def subscribe(topic_filter: str, qos: int, number: int = 0) -> bytes:
    return bytes(wire.mqtt_packet(0x82, packet_id(number) + wire.mqtt_string(topic_filter) + bytes([qos])))


def unsubscribe(topic_filter: str, number: int) -> bytes:
    return bytes(wire.mqtt_packet(0xA2, packet_id(number) + wire.mqtt_string(topic_filter)))
