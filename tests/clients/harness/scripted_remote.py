"""An MQTT broker with the habits of the remotes that people have, which records what a link sends to it."""

import socket
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from io import BufferedIOBase
from typing import Self

from .packet_client import BRIDGE, packet, sized
from .packet_client import field as string
from .wait import until

LIMIT_S = 90.0
CONNECT, PUBLISH, PUBREL, SUBSCRIBE, PINGREQ = 1, 3, 6, 8, 12
# The results of `ScriptedRemote.answer`: reason codes of PUBACK, and three ways to send none.
ACCEPT, NOT_AUTHORIZED, TOO_LARGE, QUOTA_EXCEEDED = 0, 0x87, 0x95, 0x97
DISCARD, ACCEPT_SILENTLY, CLOSE = -1, -2, -3
ALIAS, ALIAS_MAXIMUM, USER = 0x23, 0x22, 0x26
NUMBER_BYTES = {0x01: 1, 0x02: 4, ALIAS: 2}
PROPERTY_NAMES = {
    0x01: "payload-format",
    0x02: "message-expiry",
    0x03: "content-type",
    0x08: "response-topic",
    0x09: "correlation-data",
}


@dataclass
class Publish:
    """`topic` is the full name, also if the packet had only an alias. User properties go by their names."""

    topic: str
    payload: str
    retain: bool
    is_by_alias: bool = False
    property_names: set[str] = field(default_factory=set)
    # All properties but the alias, as they were sent.
    properties: bytes = b""


@dataclass
class Connection:
    peer: socket.socket
    is_v5: bool = False
    aliases: dict[int, str] = field(default_factory=dict)
    writing: threading.Lock = field(default_factory=threading.Lock)

    def send(self, first: int, body: bytes = b"") -> None:
        with self.writing:
            self.peer.sendall(packet(first, body))

    def block(self, properties: bytes = b"") -> bytes:
        return sized(properties) if self.is_v5 else b""


class ScriptedRemote:
    """Takes QoS 1 and 2 with MQTT 5 or 3.1.1. `answer` decides on each message, and a test may replace it.

    `seen` has every message, and `accepted` those that the remote has taken. `logins` counts the accepted CONNECTs.
    """

    def __init__(
        self,
        answer: Callable[[Publish], int] = lambda _: ACCEPT,
        *,
        filters_max: int = 256,
        denied_filters: Iterable[str] = (),
        aliases_max: int = 0,
        closes_at_bridge_bit: bool = False,
        echoes: bool = False,
    ) -> None:
        self.answer, self.filters_max, self.denied_filters = answer, filters_max, set(denied_filters)
        self.aliases_max, self.closes_at_bridge_bit, self.echoes = aliases_max, closes_at_bridge_bit, echoes
        self.seen: list[Publish] = []
        self.accepted: list[Publish] = []
        self.filters: set[str] = set()
        self.logins = 0
        self.is_down, self.connack_properties = False, b""
        self._has_session = False
        self._connections: list[Connection] = []
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        self.address = f"127.0.0.1:{self.port}"
        self.url = f"mqtt://{self.address}"
        threading.Thread(target=self._accept, daemon=True).start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        self.cut()

    def cut(self) -> None:
        """Closes every connection."""
        for connection in self._connections:
            with suppress(OSError):
                connection.peer.shutdown(socket.SHUT_RDWR)

    def forget_session(self) -> None:
        self._has_session = False
        self.cut()

    def publish(self, topic: str, payload: str, properties: bytes = b"") -> None:
        """Sends a message at QoS 0 on the newest connection."""
        connection = self._connections[-1]
        connection.send(PUBLISH << 4, string(topic) + connection.block(properties) + payload.encode())

    def payloads(self, topic: str) -> list[str]:
        return [message.payload for message in self.accepted if message.topic == topic]

    def last_arrivals(self) -> dict[str, list[str]]:
        """Each topic's accepted payloads, without those that came again later."""
        found: dict[str, list[str]] = defaultdict(list)
        for topic, payload in reversed(dict.fromkeys((one.topic, one.payload) for one in self.accepted[::-1])):
            found[topic].append(payload)
        return found

    def wait_for(self, topic: str, payload: str) -> None:
        until(lambda: payload in self.payloads(topic), lambda: f"{topic} {payload}: {self.seen[-5:]}", LIMIT_S)

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                connection = Connection(self._listener.accept()[0])
                connection.peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                threading.Thread(target=self._serve, args=(connection,), daemon=True).start()

    def _serve(self, connection: Connection) -> None:
        with connection.peer, connection.peer.makefile("rb") as stream, suppress(OSError):
            while (found := _read_packet(stream)) and self._take(connection, *found):
                pass

    def _take(self, connection: Connection, first: int, body: bytes) -> bool:
        """Returns whether the connection stays open."""
        kind = first >> 4
        if kind == CONNECT:
            return self._log_in(connection, body)
        if kind == PUBLISH:
            return self._receive(connection, first, body)
        if kind == SUBSCRIBE:
            return self._subscribe(connection, body)
        if kind == PINGREQ:
            connection.send(0xD0)
        if kind == PUBREL:
            connection.send(0x70, body[:2])
        return kind in (PINGREQ, PUBREL)

    def _log_in(self, connection: Connection, body: bytes) -> bool:
        level, is_clean = body[6], bool(body[7] & 2)
        if self.is_down or (level & BRIDGE and self.closes_at_bridge_bit):
            return False
        connection.is_v5 = level == 5
        is_present, self._has_session = self._has_session and not is_clean, not is_clean
        self._connections.append(connection)
        self.logins += 1
        granted = bytes([ALIAS_MAXIMUM]) + self.aliases_max.to_bytes(2, "big") + self.connack_properties
        connection.send(0x20, bytes([is_present, 0]) + connection.block(granted))
        return True

    def _subscribe(self, connection: Connection, body: bytes) -> bool:
        rest, asked = _split_block(body[2:])[1] if connection.is_v5 else body[2:], []
        while rest:
            name, rest = _split_string(rest)
            asked.append(name.decode())
            rest = rest[1:]
        if len(asked) > self.filters_max:
            return False
        denial = NOT_AUTHORIZED if connection.is_v5 else 0x80
        codes = bytes(denial if name in self.denied_filters else 1 for name in asked)
        connection.send(0x90, body[:2] + connection.block() + codes)
        self.filters |= set(asked) - self.denied_filters
        return True

    def _receive(self, connection: Connection, first: int, body: bytes) -> bool:
        name, rest = _split_string(body)
        packet_id, rest = rest[:2], rest[2:]
        block, payload = _split_block(rest) if connection.is_v5 else (b"", rest)
        message = Publish(name.decode(), payload.decode(), bool(first & 1), is_by_alias=not name)
        if (alias := _read_properties(block, message)) is not None:
            assert 1 <= alias <= self.aliases_max, f"the alias {alias} was not granted"
            message.topic = connection.aliases[alias] = message.topic or connection.aliases[alias]
        code = self.answer(message)
        self.seen.append(message)
        if code in (ACCEPT, ACCEPT_SILENTLY):
            self.accepted.append(message)
            if self.echoes:
                self.publish(message.topic, message.payload, message.properties)
        if code >= 0:
            connection.send(0x50 if first & 4 else 0x40, packet_id + (bytes([code]) if code else b""))
        return code != CLOSE


def above_rate(per_second: float, burst: int, code: int) -> Callable[[Publish], int]:
    """An `answer` that gives `code` whenever a token bucket is empty."""
    tokens, filled_at = float(burst), time.monotonic()

    def answer(_: Publish) -> int:
        nonlocal tokens, filled_at
        now = time.monotonic()
        tokens, filled_at = min(burst, tokens + (now - filled_at) * per_second), now
        if tokens < 1:
            return code
        tokens -= 1
        return ACCEPT

    return answer


def once(payload: str, code: int) -> Callable[[Publish], int]:
    """An `answer` that gives `code` the first time that it sees `payload`."""
    codes = {payload: code}
    return lambda message: codes.pop(message.payload, ACCEPT)


def _read_packet(stream: BufferedIOBase) -> tuple[int, bytes] | None:
    first, length, shift = stream.read(1), 0, 0
    while digit := stream.read(1):
        length, shift = length | (digit[0] & 127) << shift, shift + 7
        if digit[0] < 128:
            body = stream.read(length)
            return (first[0], body) if len(body) == length else None
    return None


def _split_string(data: bytes) -> tuple[bytes, bytes]:
    end = 2 + int.from_bytes(data[:2], "big")
    return data[2:end], data[end:]


def _split_block(data: bytes) -> tuple[bytes, bytes]:
    """The properties behind their length, and the rest."""
    start = next(at for at, digit in enumerate(data) if digit < 128) + 1
    end = start + sum((digit & 127) << 7 * at for at, digit in enumerate(data[:start]))
    return data[start:end], data[end:]


def _read_properties(block: bytes, message: Publish) -> int | None:
    """Adds the properties to `message`, and returns the topic alias."""
    alias = None
    while block:
        kind, size = block[0], NUMBER_BYTES.get(block[0])
        value, rest = (block[1 : 1 + size], block[1 + size :]) if size else _split_string(block[1:])
        if kind == USER:
            rest = _split_string(rest)[1]
        if kind == ALIAS:
            alias = int.from_bytes(value, "big")
        else:
            message.property_names.add(value.decode() if kind == USER else PROPERTY_NAMES[kind])
            message.properties += block[: len(block) - len(rest)]
        block = rest
    return alias
