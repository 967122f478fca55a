"""Clients that take all they can get. Their requests are encoded once, so they cost little CPU themselves."""

import functools
import os
import random
import socket
import struct
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

from aiokafka.record.default_records import DefaultRecordBatchBuilder  # type: ignore[import-untyped]

from ..harness import targets, wire
from ..harness.context import ClientError
from . import brokers

PRODUCE, FETCH = 0, 1
NO_CODEC, GZIP = 0, 1
BATCH_BYTES_MAX = 16_000_000
# 100 MB/s from two connections. Without a pause, the result would be that of a saturated disk.
HUGE_EVERY_S = 0.3
NOT_LEADER_OR_FOLLOWER = 6
FETCH_BYTES = 50 << 20
PARTITIONS = 16
PARKED_WAIT_MS, POLL_WAIT_MS = 60_000, 2000
# Sent at once and served one after the other: enough for as long as a parked fetch waits.
POLLS = PARKED_WAIT_MS // POLL_WAIT_MS
LIMIT_S = 60.0


@functools.cache
def batch(codec: int, records: int, value_bytes: int) -> bytes:
    value = bytes(value_bytes) if codec else random.randbytes(value_bytes)
    builder = DefaultRecordBatchBuilder(2, codec, 0, -1, -1, -1, 1 << 30)
    for offset in range(records):
        builder.append(offset, int(time.time() * 1000), None, value, [])
    return bytes(builder.build())


def request(api: int, version: int, head: bytes, topic: str, partitions: list[bytes]) -> bytes:
    """A frame whose body ends with the partitions of one topic."""
    body = struct.pack(">hhih", api, version, 0, -1) + head + struct.pack(">ih", 1, len(topic)) + topic.encode()
    body += struct.pack(">i", len(partitions)) + b"".join(partitions)
    return struct.pack(">i", len(body)) + body


def produce(topic: str, records: bytes, partitions: range) -> bytes:
    batches = [struct.pack(">ii", index, len(records)) + records for index in partitions]
    return request(PRODUCE, 7, struct.pack(">hhi", -1, 1, 30_000), topic, batches)


def fetch(topic: str, partitions: range, wait_ms: int, min_bytes: int) -> bytes:
    wanted = [struct.pack(">iqi", index, 0, FETCH_BYTES) for index in partitions]
    return request(FETCH, 4, struct.pack(">iiiib", -1, wait_ms, min_bytes, FETCH_BYTES, 0), topic, wanted)


def repeat(port: int, topic: str, frame: bytes, every_s: float, stop: threading.Event) -> None:
    """Keeps two requests in flight, and checks the error code of each response's first partition."""
    is_fetch = struct.unpack_from(">h", frame, 4)[0] == FETCH
    head_bytes = 4 + 4 + 4 * is_fetch + 4 + 2 + len(topic) + 4 + 4 + 2
    with wire.connect(port) as stream:
        stream.settimeout(LIMIT_S)
        discarded = bytearray(1 << 20)
        stream.sendall(frame)
        due, is_served = time.monotonic(), False
        while not stop.wait(max(0.0, due - time.monotonic())):
            due = time.monotonic() + every_s
            stream.sendall(frame)
            head = wire.read_exactly(stream, head_bytes)
            code = int.from_bytes(head[-2:])
            is_served |= code == 0
            # Kafka names the leader of a new partition before that leader serves it.
            if code and (is_served or code != NOT_LEADER_OR_FOLLOWER):
                raise ClientError(f"the neighbour got error code {code}")
            left = int.from_bytes(head[:4]) + 4 - head_bytes
            while left:
                # MSG_TRUNC discards the bytes without a copy.
                count = stream.recv_into(discarded, min(left, len(discarded)), socket.MSG_TRUNC)
                if not count:
                    raise ClientError("the broker closed the neighbour's connection")
                left -= count
    if not is_served:
        raise ClientError("the broker never served the neighbour")


@contextmanager
def repeating(broker: targets.Broker, topic: str, frames: list[tuple[bytes, float]]) -> Iterator[None]:
    """A connection for each frame, which it sends at most once in so many seconds."""
    stop = threading.Event()
    with ThreadPoolExecutor(len(frames)) as pool:
        running = [pool.submit(repeat, broker.kafka_port or 0, topic, *frame, stop) for frame in frames]
        try:
            yield
        finally:
            stop.set()
        for connection in running:
            connection.result()


@contextmanager
def huge(broker: targets.Broker) -> Iterator[None]:
    """Two connections produce batches of 15 MB, and two fetch 50 MB at a time."""
    with brokers.topic(broker, 2, {"max.message.bytes": str(BATCH_BYTES_MAX)}) as topic:
        records = batch(NO_CODEC, 135_000, 100)
        produces = [(produce(topic, records, range(index, index + 1)), HUGE_EVERY_S) for index in range(2)]
        with repeating(broker, topic, produces + [(fetch(topic, range(2), POLL_WAIT_MS, 1), 0.0)] * 2):
            yield


@contextmanager
def compressed(broker: targets.Broker) -> Iterator[None]:
    """Two connections produce batches that decompress to 64 MB, and two requests of 16 that decompress to 1 MB."""
    with brokers.topic(broker, PARTITIONS) as topic:
        one = produce(topic, batch(GZIP, 64_000, 1000), range(1))
        many = produce(topic, batch(GZIP, 9000, 100), range(PARTITIONS))
        with repeating(broker, topic, [(one, 0.0), (many, 0.0)] * 2):
            yield


@contextmanager
def connections(broker: targets.Broker, count: int, frames: bytes) -> Iterator[None]:
    """Each sends the frames and reads nothing."""
    deadline = time.monotonic() + LIMIT_S
    # The broker may not have closed those of the last cell yet.
    while len(os.listdir(f"/proc/{broker.pid}/fd")) + count > brokers.CONNECTIONS_MAX and time.monotonic() < deadline:
        time.sleep(0.1)
    with ExitStack() as streams:
        # The handshakes keep the listener's backlog short.
        for stream in [streams.enter_context(wire.kafka_connection(broker.kafka_port)) for _ in range(count)]:
            stream.sendall(frames)
        yield


@contextmanager
def parked(broker: targets.Broker, topic: str, count: int) -> Iterator[None]:
    """Fetches of the probe's partition that wait for more bytes than the probe writes."""
    with connections(broker, count, fetch(topic, range(1), PARKED_WAIT_MS, FETCH_BYTES)):
        yield


@contextmanager
def polling(broker: targets.Broker, count: int) -> Iterator[None]:
    """Fetches of an empty topic that expire and are renewed every 2 s, as those of idle consumers are."""
    with brokers.topic(broker, 1) as topic, connections(broker, count, fetch(topic, range(1), POLL_WAIT_MS, 1) * POLLS):
        yield
