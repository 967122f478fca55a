"""Record batches v2 with every field open to the test, and what a consumer reads of fetched ones."""

import gzip
import io
import struct
from collections.abc import Callable, Sequence
from typing import NamedTuple

import lz4.frame  # type: ignore[import-untyped]
import zstandard
from kafka import codec  # type: ignore[import-untyped]
from kafka.record.util import calc_crc32c  # type: ignore[import-untyped]

from .codec import Message, read_varint, varint

# A fixed time, so that answers repeat. Topics of the test keep their records for ever.
T0 = 1_700_000_000_000
LOG_APPEND_TIME, TRANSACTIONAL, CONTROL, DELETE_HORIZON = 8, 16, 32, 64
# By their number in the attributes: how to compress and to decompress.
CODECS: dict[str, tuple[Callable[[bytes], bytes], Callable[[bytes], bytes]]] = {
    "none": (bytes, bytes),
    "gzip": (gzip.compress, gzip.decompress),
    "snappy": (codec.snappy_encode, codec.snappy_decode),
    "lz4": (lambda data: lz4.frame.compress(data, block_linked=False), lz4.frame.decompress),
    "zstd": (zstandard.compress, lambda data: zstandard.ZstdDecompressor().decompressobj().decompress(data)),
}
HEADER = struct.Struct(">qiibIhiqqqhii")


class Record(NamedTuple):
    key: bytes | None = b"k"
    value: bytes | None = b"v"
    timestamp: int = T0
    headers: Sequence[tuple[bytes | None, bytes | None]] = ()
    # Its index in the batch, unless given.
    offset_delta: int | None = None


def _signed(number: int) -> bytes:
    return varint((number << 1) ^ (number >> 63))


def _sized(data: bytes | None) -> bytes:
    return _signed(-1) if data is None else _signed(len(data)) + data


def batch(*records: Record, compression: str = "none", payload: bytes | None = None, **given: int) -> bytes:
    """A batch of one record, unless given others. `given` overrides header fields, `payload` the encoded records."""
    records = records or (Record(),)
    encoded = b""
    for index, record in enumerate(records):
        delta = index if record.offset_delta is None else record.offset_delta
        body = b"\0" + _signed(record.timestamp - records[0].timestamp) + _signed(delta)
        body += _sized(record.key) + _sized(record.value) + _signed(len(record.headers))
        encoded += _sized(body + b"".join(_sized(name) + _sized(value) for name, value in record.headers))
    payload = CODECS[compression][0](encoded) if payload is None else payload
    header = {
        "base_offset": 0,
        "length": HEADER.size - 12 + len(payload),
        "leader_epoch": -1,
        "magic": 2,
        "crc": 0,
        "attributes": list(CODECS).index(compression),
        "last_offset_delta": len(records) - 1,
        "base_timestamp": records[0].timestamp,
        "max_timestamp": max(record.timestamp for record in records),
        "producer_id": -1,
        "producer_epoch": -1,
        "base_sequence": -1,
        "count": len(records),
    } | given
    if "crc" not in given:
        header["crc"] = calc_crc32c(HEADER.pack(*header.values())[21:] + payload)
    return HEADER.pack(*header.values()) + payload


def _read_signed(stream: io.BytesIO) -> int:
    number = read_varint(stream)
    return number >> 1 ^ -(number & 1)


def _read_text(stream: io.BytesIO) -> str:
    length = _read_signed(stream)
    return "null" if length < 0 else stream.read(length)[:20].decode()


def read(data: bytes) -> list[Message]:
    """The whole batches in a fetch response; clients ignore a partial one at the end."""
    batches = []
    while len(data) >= HEADER.size and len(data) >= (end := 12 + HEADER.unpack_from(data)[1]):
        offset, _, epoch, _, crc, attributes, _, first, latest, _, _, sequence, count = HEADER.unpack_from(data)
        assert crc == calc_crc32c(data[21:end]), f"wrong checksum at offset {offset}"
        compression = list(CODECS)[attributes & 7]
        stream, records = io.BytesIO(CODECS[compression][1](data[HEADER.size : end])), []
        appended = attributes & LOG_APPEND_TIME
        for _ in range(count):
            _length, _attributes, time, delta = (_read_signed(stream) for _ in range(4))
            timestamp = "append" if appended else first + time
            text = f"{offset + delta} {_read_text(stream)}={_read_text(stream)} at {timestamp}"
            headers = [f" {_read_text(stream)}:{_read_text(stream)}" for _ in range(_read_signed(stream))]
            records.append(text + "".join(headers))
        batches.append(
            {
                "base_offset": offset,
                "leader_epoch": epoch,
                "compression": compression,
                "flags": attributes & ~7,
                "max_timestamp": "append" if appended else latest,
                "base_sequence": sequence,
                "contents": records,
            }
        )
        data = data[end:]
    return batches
