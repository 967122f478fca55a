"""Kafka requests sent by hand, where a client library hides what the test must choose or see."""

import socket
import struct
from collections.abc import Sequence
from typing import NamedTuple

from harness.cluster import crc32c

from . import LIMIT_S

PRODUCE, API_VERSIONS, INIT_PRODUCER_ID = 0, 18, 22
OUT_OF_ORDER_SEQUENCE_NUMBER = 45


class Batch(NamedTuple):
    """A batch of an idempotent producer. Its records have no key and no headers."""

    producer_id: int
    epoch: int
    sequence: int
    timestamp: int
    values: Sequence[bytes]

    def encode(self) -> bytes:
        records = b""
        for delta, value in enumerate(self.values):
            record = b"\0" + _varint(0) + _varint(delta) + _varint(-1) + _varint(len(value)) + value + _varint(0)
            records += _varint(len(record)) + record
        count = len(self.values)
        checked = struct.pack(">hiqq", 0, count - 1, self.timestamp, self.timestamp)
        checked += struct.pack(">qhii", self.producer_id, self.epoch, self.sequence, count) + records
        body = struct.pack(">ibI", -1, 2, crc32c(checked)) + checked
        return struct.pack(">qi", 0, len(body)) + body


def connect(address: str) -> socket.socket:
    host, port = address.rsplit(":", 1)
    return socket.create_connection((host, int(port)), LIMIT_S)


def api_versions(address: str) -> dict[int, tuple[int, int]]:
    """API key -> the lowest and the highest version that the node advertises."""
    response = _call(address, API_VERSIONS, 0, b"")
    error, count = struct.unpack_from(">hi", response)
    assert error == 0, f"ApiVersions failed with error {error}"
    return {key: (low, high) for key, low, high in struct.iter_unpack(">hhh", response[6 : 6 + 6 * count])}


def init_producer_id(address: str) -> tuple[int, int] | None:
    """A new producer id and its epoch, or None if the node cannot allocate one now."""
    response = _call(address, INIT_PRODUCER_ID, 0, struct.pack(">hi", -1, 60_000))
    _throttle, error, producer_id, epoch = struct.unpack_from(">ihqh", response)
    return None if error else (producer_id, epoch)


def produce(address: str, topic: str, batch: Batch) -> tuple[int, int]:
    """Sends the batch to partition 0 with acks=all. Returns the error code and the base offset."""
    name, records = topic.encode(), batch.encode()
    body = struct.pack(">hhiih", -1, -1, int(LIMIT_S * 500), 1, len(name)) + name
    body += struct.pack(">iii", 1, 0, len(records)) + records
    error, base_offset = struct.unpack_from(">hq", _call(address, PRODUCE, 3, body), 4 + 2 + len(name) + 4 + 4)
    return error, base_offset


def _call(address: str, api: int, version: int, body: bytes) -> bytes:
    """The body of the response, on a connection of its own."""
    request = struct.pack(">hhih", api, version, 1, -1) + body
    with connect(address) as connection, connection.makefile("rb") as stream:
        connection.sendall(struct.pack(">i", len(request)) + request)
        (length,) = struct.unpack(">i", stream.read(4))
        return stream.read(length)[4:]


def _varint(number: int) -> bytes:
    zigzag, out = (number << 1) ^ (number >> 63), bytearray()
    while zigzag > 0x7F:
        out.append(zigzag & 0x7F | 0x80)
        zigzag >>= 7
    return bytes([*out, zigzag])
