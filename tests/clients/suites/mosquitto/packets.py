"""What a packet from the broker means, apart from the choices that MQTT 5.0 leaves to a server.

These do not count; every other bit does:

- the order of properties, except among user properties (2.2.2.2, 3.3.2.3.7);
- reason strings, and whether a reason code of 0 and an empty property block are left out (3.4.2.1, 3.14.2.1);
- the limits that a CONNACK announces, properties there that state their default, and the text of an assigned
  client id (3.2.2.3).
"""

import io
from collections.abc import Callable
from dataclasses import dataclass

CONNECT, CONNACK, PUBLISH, PUBACK, PUBREC, PUBREL, PUBCOMP = range(1, 8)
SUBACK, UNSUBACK, DISCONNECT, AUTH = 9, 11, 14, 15
NAMES = (
    "RESERVED", "CONNECT", "CONNACK", "PUBLISH", "PUBACK", "PUBREC", "PUBREL", "PUBCOMP", "SUBSCRIBE", "SUBACK",
    "UNSUBSCRIBE", "UNSUBACK", "PINGREQ", "PINGRESP", "DISCONNECT", "AUTH",
)  # fmt: skip

SUBSCRIPTION_ID, SESSION_EXPIRY, ASSIGNED_ID, SERVER_KEEP_ALIVE, REASON_STRING, USER = 11, 17, 18, 19, 31, 38
# The sizes of the integer properties. The others are a varint, a pair, or data behind its length.
SIZES = {
    **dict.fromkeys([1, 23, 25, 36, 37, 40, 41, 42], 1),
    **dict.fromkeys([19, 33, 34, 35], 2),
    **dict.fromkeys([2, 17, 24, 39], 4),
}
# Receive Maximum, Topic Alias Maximum and Maximum Packet Size.
LIMITS = {33, 34, 39}
# Retain, wildcards, subscription identifiers and shared subscriptions are available.
DEFAULTS = {(number, b"\1") for number in (37, 40, 41, 42)}

Read = Callable[[int], bytes]
Properties = tuple[tuple[int, bytes], ...]


@dataclass(frozen=True)
class Packet:
    kind: int
    flags: int = 0
    packet_id: int | None = None
    session_present: int = 0
    reasons: bytes = b""
    topic: bytes = b""
    properties: Properties = ()
    payload: bytes = b""

    def is_rejection(self) -> bool:
        """Whether it is an error that the server must follow by closing."""
        return self.kind in (CONNACK, DISCONNECT) and any(self.reasons)

    def __str__(self) -> str:
        parts = [NAMES[self.kind], *(f"{reason:#04x}" for reason in self.reasons)]
        for name in ("flags", "session_present", "topic", "properties", "payload"):
            if value := getattr(self, name):
                parts.append(f"{name}={value!r:.80}")
        return " ".join(parts)


def exactly(data: io.BytesIO) -> Read:
    def read(count: int) -> bytes:
        found = data.read(count)
        if len(found) < count:
            raise ValueError(f"truncated: {data.getvalue()!r:.200}")
        return found

    return read


def varint(read: Read) -> int:
    value = shift = 0
    while True:
        [digit] = read(1)
        value, shift = value | (digit & 127) << shift, shift + 7
        if digit < 128:
            return value


def field(read: Read) -> bytes:
    return read(int.from_bytes(read(2), "big"))


def properties(read: Read, kind: int) -> Properties:
    length = varint(read)
    block = io.BytesIO(read(length))
    read, found = exactly(block), []
    while block.tell() < length:
        [number] = read(1)
        if number == SUBSCRIPTION_ID:
            value = str(varint(read)).encode()
        elif number == USER:
            value = field(read) + b"\0" + field(read)
        else:
            value = read(SIZES[number]) if number in SIZES else field(read)
        is_announcement = kind == CONNACK and (number in LIMITS or (number, value) in DEFAULTS)
        if number != REASON_STRING and not is_announcement:
            found.append((number, b"some id" if number == ASSIGNED_ID and value else value))
    return tuple(sorted(found, key=lambda each: (each[0], b"" if each[0] == USER else each[1])))


def decode(first: int, body: bytes, is_v5: bool) -> Packet:
    kind, flags, data = first >> 4, first & 15, io.BytesIO(body)
    read = exactly(data)
    topic = field(read) if kind == PUBLISH else b""
    has_id = PUBACK <= kind <= UNSUBACK or (kind == PUBLISH and flags & 6 != 0)
    packet_id = int.from_bytes(read(2), "big") if has_id else None
    session_present, reasons = (read(1)[0], read(1)) if kind == CONNACK else (0, b"")
    has_short_form = is_v5 and (PUBACK <= kind <= PUBCOMP or kind in (DISCONNECT, AUTH))
    if has_short_form:
        reasons = data.read(1) or b"\0"
    # A CONNACK that rejects the protocol version has the form of its reason code.
    if kind == CONNACK and reasons in (b"\x01", b"\x84"):
        is_v5 = reasons == b"\x84"
    has_block = data.tell() < len(body) if has_short_form else kind in (CONNACK, PUBLISH, SUBACK, UNSUBACK)
    found = properties(read, kind) if is_v5 and has_block else ()
    if kind in (SUBACK, UNSUBACK):
        reasons = data.read()
    return Packet(kind, flags, packet_id, session_present, reasons, topic, found, data.read())


def decode_all(data: bytes, is_v5: bool) -> list[Packet]:
    stream, found = io.BytesIO(data), []
    read = exactly(stream)
    while first := stream.read(1):
        found.append(decode(first[0], read(varint(read)), is_v5))
    return found
