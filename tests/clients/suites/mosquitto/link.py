"""A client's socket that compares the broker's packets with Mosquitto's by meaning (see `packets`).

These further choices are the server's:

- its packet ids (2.2.1). The client's acknowledgements are translated, and a resend must keep its id;
- a Server Keep Alive or Session Expiry Interval in CONNACK, where Mosquitto sets none (3.2.2.3.2, 3.2.2.3.14);
- whether it delivers a message before or after it acknowledges it (4.3.2, 4.3.3);
- whether PUBACK and PUBREC say that there are no matching subscribers, or plain success (3.4.2.1, 3.5.2.1);
- whether it says why it closes the connection of an MQTT 5 client, where Mosquitto does not (4.13.1).
"""

import contextlib
import io
import socket
from dataclasses import replace
from typing import Any

from . import packets
from .packets import CONNACK, CONNECT, PUBACK, PUBCOMP, PUBLISH, PUBREC, PUBREL, Packet

LIMIT_S = 20.0
CLOSE = "close"
DUP = 8
NO_SUBSCRIBERS = b"\x10"


class MismatchError(Exception):
    def __init__(self, expected: object, found: object) -> None:
        super().__init__(f"{found} instead of {expected}")


class ClosedError(MismatchError, BrokenPipeError):
    """Mosquitto's tests catch a BrokenPipeError where they accept a closed connection."""


class Received:
    """A packet that a script reads by itself. It equals the bytes that mean the same."""

    def __init__(self, link: "Link") -> None:
        self.link, self.found = link, link.read_for()

    def __eq__(self, data: object) -> bool:
        assert isinstance(data, bytes)
        if not data:
            return self.found == CLOSE
        [expected] = packets.decode_all(data, self.link.is_v5)
        return self.link.matches(expected, self.found)


class Link:
    """`sessions` holds, by client id, the broker's packet id for each of Mosquitto's.

    With `topics_in_order` off, a message may overtake one of another topic (4.6).
    """

    def __init__(self, port: int, sessions: dict[bytes, dict[int, int]], topics_in_order: bool = True) -> None:
        self.topics_in_order = topics_in_order
        self.early: list[Packet] = []
        self.socket = socket.create_connection(("127.0.0.1", port), LIMIT_S)
        self.sessions = sessions
        self.ids: dict[int, int] = {}
        self.is_v5 = self.has_sent = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self.socket, name)

    def send(self, data: bytes) -> int:
        if not self.has_sent and data[:1] == bytes([CONNECT << 4]):
            # Some CONNECT packets are malformed on purpose.
            with contextlib.suppress(ValueError):
                self.note_connect(packets.exactly(io.BytesIO(data[1:])))
        self.has_sent = True
        if len(data) >= 4 and data[0] >> 4 in (PUBACK, PUBREC, PUBCOMP) and 2 <= data[1] < 128:
            theirs = int.from_bytes(data[2:4], "big")
            data = data[:2] + self.ids.get(theirs, theirs).to_bytes(2, "big") + data[4:]
        self.socket.sendall(data)
        return len(data)

    def recv(self, _count: int) -> Received:
        return Received(self)

    def note_connect(self, read: packets.Read) -> None:
        packets.varint(read)
        packets.field(read)
        self.is_v5 = read(1)[0] & 127 == 5
        read(3)
        if self.is_v5:
            read(packets.varint(read))
        self.ids = self.sessions.setdefault(packets.field(read), {})

    def read_bytes(self, count: int) -> bytes:
        data = b""
        while len(data) < count:
            if not (more := self.socket.recv(count - len(data))):
                raise EOFError
            data += more
        return data

    def read(self) -> Packet | str:
        """The next packet, or what happens instead."""
        try:
            [first] = self.read_bytes(1)
            return packets.decode(first, self.read_bytes(packets.varint(self.read_bytes)), self.is_v5)
        except (EOFError, ConnectionResetError):
            return CLOSE
        except TimeoutError:
            return "silence"

    def read_for(self, expected: Packet | None = None) -> Packet | str:
        """As `read`, but a message that may overtake the expected packet is kept for the next call."""
        found: Packet | str
        for found in self.early:
            if not self.may_overtake(found, expected):
                self.early.remove(found)
                return found
        while isinstance(found := self.read(), Packet) and self.may_overtake(found, expected):
            self.early.append(found)
        return found

    def may_overtake(self, found: Packet, expected: Packet | None) -> bool:
        if found.kind != PUBLISH or expected is None:
            return False
        if expected.kind == PUBLISH:
            return not self.topics_in_order and found.topic != expected.topic
        return expected.kind in (PUBACK, PUBREC, PUBCOMP)

    def expect(self, data: bytes, in_order: bool = True) -> None:
        """Reads the packets that Mosquitto sends as `data`."""
        waiting = packets.decode_all(data, self.is_v5)
        while waiting:
            found = self.read_for(waiting[0])
            candidates = waiting[:1] if in_order else waiting
            matched = next((each for each in candidates if self.matches(each, found)), None)
            if matched is None:
                raise (ClosedError if found == CLOSE else MismatchError)(waiting[0], self.describe(found))
            waiting.remove(matched)

    def expect_close(self) -> None:
        found = self.read_for()
        if self.is_v5 and isinstance(found, Packet) and found.is_rejection():
            found = self.read()
        if found != CLOSE:
            raise MismatchError(CLOSE, self.describe(found))

    def describe(self, found: Packet | str) -> str:
        """An unexpected rejection must still be followed by a close."""
        if isinstance(found, Packet) and found.is_rejection() and (after := self.read()) != CLOSE:
            return f"{found}, then {after},"
        return str(found)

    def matches(self, expected: Packet, found: Packet | str) -> bool:
        if isinstance(found, str):
            return False
        if found.kind == CONNACK:
            unasked = {packets.SERVER_KEEP_ALIVE, packets.SESSION_EXPIRY} - dict(expected.properties).keys()
            found = replace(found, properties=tuple(each for each in found.properties if each[0] not in unasked))
        if expected.kind in (PUBACK, PUBREC) and (expected.reasons, found.reasons) == (NO_SUBSCRIBERS, b"\0"):
            found = replace(found, reasons=NO_SUBSCRIBERS)
        theirs, ours = expected.packet_id, found.packet_id
        if expected.kind not in (PUBLISH, PUBREL) or not theirs or not ours:
            return found == expected
        is_first = expected.kind == PUBLISH and not (expected.flags & DUP and theirs in self.ids)
        if replace(expected, packet_id=ours if is_first else self.ids.get(theirs, theirs)) != found:
            return False
        self.ids[theirs] = ours
        return True
