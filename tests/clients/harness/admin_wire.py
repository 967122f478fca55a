"""Admin, produce and fetch requests sent by hand to one node: client libraries pick the node and hide fields."""

import socket
import struct
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple, TypeVar

T = TypeVar("T")
LIMIT_S = 60
TOPIC, BROKER, BROKER_LOGGER = 2, 4, 8
SET, DELETE, APPEND, SUBTRACT = range(4)


class Entry(NamedTuple):
    """One config of a DescribeConfigs response. A synonym is a name, a value and a source."""

    value: str | None
    read_only: bool
    source: int
    sensitive: bool
    synonyms: list[tuple[str | None, str | None, int]]
    kind: int


class Outcome(NamedTuple):
    """The error code and the message of one item of a response."""

    code: int
    message: str | None


class Reader:
    """The fields of a response, in order."""

    def __init__(self, data: bytes) -> None:
        self.data, self.at = data, 0

    def take(self, count: int) -> bytes:
        self.at += count
        return self.data[self.at - count : self.at]

    def number(self, size: int) -> int:
        return int.from_bytes(self.take(size), signed=True)

    def text(self) -> str | None:
        length = self.number(2)
        return None if length < 0 else self.take(length).decode()

    def array(self, item: Callable[[], T]) -> list[T]:
        return [item() for _ in range(self.number(4))]

    def outcome(self) -> Outcome:
        return Outcome(self.number(2), self.text())


def _text(value: str | None) -> bytes:
    return struct.pack(">h", -1) if value is None else struct.pack(">h", len(value.encode())) + value.encode()


def _array(items: Iterable[bytes]) -> bytes:
    encoded = list(items)
    return struct.pack(">i", len(encoded)) + b"".join(encoded)


def _pairs(configs: Mapping[str, str]) -> bytes:
    return _array(_text(key) + _text(value) for key, value in configs.items())


class Wire:
    """The Kafka listener at `host:port`."""

    def __init__(self, address: str) -> None:
        host, port = address.rsplit(":", 1)
        self.address = (host, int(port))

    def _call(self, api: int, version: int, body: bytes, skip: int) -> Reader:
        """The response after its header and `skip` more bytes."""
        request = struct.pack(">hhih", api, version, 1, -1) + body
        with socket.create_connection(self.address, LIMIT_S) as connection, connection.makefile("rb") as stream:
            connection.sendall(struct.pack(">i", len(request)) + request)
            return Reader(stream.read(int.from_bytes(stream.read(4)))[4 + skip :])

    def _per_topic(self, api: int, version: int, topics: Iterable[bytes], validate_only: bool) -> list[Outcome]:
        response = self._call(api, version, _array(topics) + struct.pack(">i?", 30_000, validate_only), 4)
        return response.array(lambda: (response.text(), response.outcome())[1])

    def create_topics(
        self, partitions: Mapping[str, int], configs: Mapping[str, str] | None = None, validate_only: bool = False
    ) -> list[Outcome]:
        rest = _array([]) + _pairs(configs or {})
        topics = (_text(name) + struct.pack(">ih", count, -1) + rest for name, count in partitions.items())
        return self._per_topic(19, 4, topics, validate_only)

    def create_partitions(self, totals: Mapping[str, int], validate_only: bool = False) -> list[Outcome]:
        topics = (_text(name) + struct.pack(">ii", total, -1) for name, total in totals.items())
        return self._per_topic(37, 1, topics, validate_only)

    def delete_topics(self, *names: str) -> list[int]:
        response = self._call(20, 1, _array(map(_text, names)) + struct.pack(">i", 30_000), 4)
        return response.array(lambda: (response.text(), response.number(2))[1])

    def auto_create(self, name: str) -> int:
        """The topic's error code in a Metadata response."""
        response = self._call(3, 0, _array([_text(name)]), 0)
        response.array(lambda: (response.number(4), response.text(), response.number(4)))
        response.number(4)
        return response.number(2)

    def describe(self, kind: int, name: str) -> dict[str | None, Entry]:
        body = _array([bytes([kind]) + _text(name) + struct.pack(">i", -1)]) + struct.pack(">??", True, False)
        response = self._call(32, 3, body, 8)
        outcome, _, _ = response.outcome(), response.number(1), response.text()
        assert outcome.code == 0, outcome

        def entry() -> tuple[str | None, Entry]:
            key, value = response.text(), response.text()
            read_only, source, sensitive = response.take(3)
            synonyms = response.array(lambda: (response.text(), response.text(), response.number(1)))
            value_kind, _documentation = response.number(1), response.text()
            return key, Entry(value, bool(read_only), source, bool(sensitive), synonyms, value_kind)

        return dict(response.array(entry))

    def alter(self, kind: int, name: str, key: str, value: str | None, operation: int = SET) -> Outcome:
        """IncrementalAlterConfigs of one key."""
        change = _array([_text(key) + bytes([operation]) + _text(value)])
        return self._call(44, 0, _array([bytes([kind]) + _text(name) + change]) + b"\0", 8).outcome()

    def replace(self, kind: int, name: str, configs: Mapping[str, str]) -> Outcome:
        """AlterConfigs."""
        return self._call(33, 1, _array([bytes([kind]) + _text(name) + _pairs(configs)]) + b"\0", 8).outcome()

    def produce(self, topic: str, batch: bytes) -> tuple[Outcome, int]:
        """Sends a batch to partition 0 with acks=all. Returns the outcome and the base offset."""
        partitions = _array([struct.pack(">ii", 0, len(batch)) + batch])
        body = _text(None) + struct.pack(">hi", -1, 30_000) + _array([_text(topic) + partitions])
        response = self._call(0, 8, body, 4 + len(_text(topic)) + 8)
        code, base_offset, _times = response.number(2), response.number(8), response.take(16)
        response.array(lambda: (response.number(4), response.text()))
        return Outcome(code, response.text()), base_offset

    def fetch(self, topic: str) -> list[bytes]:
        """The batches of partition 0, as they are stored."""
        partitions = _array([struct.pack(">iiqqi", 0, -1, 0, -1, 1 << 25)])
        body = struct.pack(">iiiibii", -1, 0, 0, 1 << 25, 0, 0, -1) + _array([_text(topic) + partitions]) + _array([])
        response = self._call(1, 10, body, 14 + len(_text(topic)) + 8)
        code, _offsets = response.number(2), response.take(24)
        assert code == 0, f"Fetch failed with error {code}"
        response.array(lambda: response.take(16))
        rest, batches = response.take(response.number(4)), []
        while rest:
            size = 12 + int.from_bytes(rest[8:12])
            batches.append(rest[:size])
            rest = rest[size:]
        return batches
