"""An MQTT client that writes the packets it is told to, for what libraries refuse or pace."""

import ssl
import struct
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from .transport import Transport

LIMIT_S = 60.0
CONNACK, PUBLISH, PUBACK, PUBREC, PUBREL, PUBCOMP, SUBACK, UNSUBACK, PINGRESP, DISCONNECT, AUTH = (
    2, 3, 4, 5, 6, 7, 9, 11, 13, 14, 15,
)  # fmt: skip
BRIDGE = 0x80


class Received(NamedTuple):
    topic: str
    payload: bytes
    retain: bool = False
    properties: bytes = b""


def field(value: str | bytes) -> bytes:
    value = value.encode() if isinstance(value, str) else value
    return struct.pack(">H", len(value)) + value


def sized(body: bytes) -> bytes:
    """`body` behind its length as a variable byte integer."""
    length, rest = bytearray(), len(body)
    while True:
        rest, digit = divmod(rest, 128)
        length.append(digit | (128 if rest else 0))
        if not rest:
            return bytes(length) + body


def packet(first: int, body: bytes = b"") -> bytes:
    return bytes([first]) + sized(body)


def connect_packet(
    client_id: str,
    level: int = 4,
    clean: bool = True,
    keep_alive: int = 0,
    will: tuple[str, bytes] | None = None,
    *,
    user: str | None = None,
    password: str | bytes | None = None,
    properties: bytes = b"",
    will_qos: int = 1,
    will_retain: bool = True,
    will_properties: bytes = b"",
) -> bytes:
    """`will` is (topic, payload). A session that is not clean lasts for an hour."""

    def block(content: bytes) -> bytes:
        return sized(content) if level == 5 else b""

    flags, tail = 2 if clean else 0, b""
    if will:
        flags |= 0x04 | will_qos << 3 | will_retain << 5
        tail = block(will_properties) + field(will[0]) + field(will[1])
    if user is not None:
        flags, tail = flags | 0x80, tail + field(user)
    if password is not None:
        flags, tail = flags | 0x40, tail + field(password)
    head = field("MQIsdp" if level == 3 else "MQTT") + struct.pack(">BBH", level, flags, keep_alive)
    expiry = b"" if clean else b"\x11" + struct.pack(">I", 3600)
    return packet(0x10, head + block(expiry + properties) + field(client_id) + tail)


def _body(found: tuple[int, bytes] | None, kind: int) -> bytes:
    assert found is not None, f"closed instead of a packet of type {kind}"
    assert found[0] >> 4 == kind, f"{found[0]:#x} {found[1][:80]!r} instead of a packet of type {kind}"
    return found[1]


class PacketConnection(Transport):
    """One connection on which nothing was sent yet. It reads only when asked to."""

    def __init__(
        self, address: tuple[str, int], level: int = 4, tls: ssl.SSLContext | None = None, websocket: bool = False
    ) -> None:
        super().__init__(address, LIMIT_S, tls, websocket)
        self.is_v5 = level == 5
        self._early: list[tuple[int, bytes]] = []

    def properties(self, block: bytes = b"") -> bytes:
        return sized(block) if self.is_v5 else b""

    def read(self) -> tuple[int, bytes] | None:
        """The first byte and the body of the next packet; None when the broker has closed."""
        return self._early.pop(0) if self._early else self._receive()

    def _receive(self) -> tuple[int, bytes] | None:
        first = self.stream.read(1)
        if not first:
            return None
        length = shift = 0
        while True:
            digit = self.stream.read(1)[0]
            length, shift = length | (digit & 127) << shift, shift + 7
            if digit < 128:
                return first[0], self.stream.read(length)

    def expect(self, kind: int) -> bytes:
        return _body(self.read(), kind)

    def _answer(self, kind: int) -> bytes:
        """The body of an acknowledgement. MQTT lets a server publish before it, and those packets are read next."""
        while (found := self._receive()) and found[0] >> 4 == PUBLISH:
            self._early.append(found)
        return _body(found, kind)

    def ping(self) -> None:
        self.send(packet(0xC0))
        self.expect(PINGRESP)

    def publish_packet(
        self, topic: str, payload: bytes, qos: int = 1, number: int = 1, retain: bool = False, properties: bytes = b""
    ) -> bytes:
        identifier = struct.pack(">H", number) if qos else b""
        return packet(0x30 | qos << 1 | retain, field(topic) + identifier + self.properties(properties) + payload)

    def publish(self, topic: str, payload: bytes, qos: int = 1, retain: bool = False, properties: bytes = b"") -> int:
        """Goes through the whole exchange; the reason code of PUBACK or PUBREC."""
        self.send(self.publish_packet(topic, payload, qos, 1, retain, properties))
        if qos == 0:
            return 0
        reason = (self._answer(PUBACK if qos == 1 else PUBREC) + b"\0")[2]
        if qos == 2 and reason < 0x80:
            self.release([1])
        return reason

    def expect_answers(self, kind: int, numbers: Iterable[int]) -> None:
        """Positive acknowledgements, in this order."""
        for number in numbers:
            assert self._answer(kind) == struct.pack(">H", number)

    def release(self, numbers: Sequence[int]) -> None:
        self.send(b"".join(packet(0x62, struct.pack(">H", number)) for number in numbers))
        assert sorted(self._answer(PUBCOMP) for _ in numbers) == [struct.pack(">H", number) for number in numbers]

    def subscribe(self, *filters: str, qos: int = 1) -> list[int]:
        wanted = b"".join(field(each) + bytes([qos]) for each in filters)
        self.send(packet(0x82, b"\0\1" + self.properties() + wanted))
        return list(self._answer(SUBACK)[-len(filters) :])

    def unsubscribe(self, *filters: str) -> None:
        self.send(packet(0xA2, b"\0\1" + self.properties() + b"".join(map(field, filters))))
        self.expect(UNSUBACK)

    def message(self) -> Received:
        """The next packet, which must be a PUBLISH of QoS 0 or 1; acknowledges it."""
        found = self.read()
        assert found is not None, "closed instead of a PUBLISH"
        first, body = found
        assert first >> 4 == PUBLISH, f"{first:#x} {body[:80]!r} instead of a PUBLISH"
        at = 2 + int.from_bytes(body[:2], "big")
        topic = body[2:at].decode()
        if first & 6:
            self.send(packet(0x40, body[at : at + 2]))
            at += 2
        length = shift = 0
        while self.is_v5:
            length, shift, at = length | (body[at] & 127) << shift, shift + 7, at + 1
            if body[at - 1] < 128:
                break
        return Received(topic, body[at + length :], bool(first & 1), body[at : at + length])


class PacketClient(PacketConnection):
    """A connection that has sent CONNECT (see `connect_packet`) and read CONNACK, whose code is `reason`."""

    def __init__(
        self,
        address: tuple[str, int],
        client_id: str,
        level: int = 4,
        clean: bool = True,
        keep_alive: int = 0,
        will: tuple[str, bytes] | None = None,
        *,
        user: str | None = None,
        password: str | bytes | None = None,
        tls: ssl.SSLContext | None = None,
        websocket: bool = False,
    ) -> None:
        super().__init__(address, level, tls, websocket)
        self.send(connect_packet(client_id, level, clean, keep_alive, will, user=user, password=password))
        self.connack = self.expect(CONNACK)
        self.session_present, self.reason = bool(self.connack[0]), self.connack[1]
