"""A Kafka client whose own work is next to nothing: it repeats one batch, and discards what it fetches."""

import socket
import struct

from ..harness import targets, wire
from ..harness.context import ClientError
from ..kafka import neighbours
from .nodes import LIMIT_S, TOPIC

ACKS_ALL = -1
# Up to a response's first error code, which is included.
PRODUCE_HEAD_BYTES = 4 + 4 + 2 + len(TOPIC) + 4 + 4 + 2
FETCH_HEAD_BYTES = 4 + PRODUCE_HEAD_BYTES
# The watermarks, the count of aborted transactions, and the length of the records.
FETCH_PARTITION_BYTES = 8 + 8 + 4 + 4


class Client:
    def __init__(self, node: targets.Mainstem, records: int, value_bytes: int) -> None:
        self.socket = wire.connect(node.kafka_port)
        self.socket.settimeout(LIMIT_S)
        self.records = records
        self.batch = neighbours.batch(neighbours.NO_CODEC, records, value_bytes)
        self.discarded = bytearray(1 << 20)

    def produce(self, partition: int = 0) -> None:
        batch = struct.pack(">ii", partition, len(self.batch)) + self.batch
        head = struct.pack(">hhi", -1, ACKS_ALL, 30_000)
        self.socket.sendall(neighbours.request(neighbours.PRODUCE, 7, head, TOPIC, [batch]))
        self._discard(self._response(PRODUCE_HEAD_BYTES))

    def fetch(self, offset: int, bytes_max: int) -> int:
        """The offset after the whole batches that came."""
        head = struct.pack(">iiiib", -1, 500, 1, neighbours.FETCH_BYTES, 0)
        wanted = struct.pack(">iqi", 0, offset, bytes_max)
        self.socket.sendall(neighbours.request(neighbours.FETCH, 4, head, TOPIC, [wanted]))
        left = self._response(FETCH_HEAD_BYTES) - FETCH_PARTITION_BYTES
        wire.read_exactly(self.socket, FETCH_PARTITION_BYTES)
        if left and (base := int.from_bytes(wire.read_exactly(self.socket, 8))) != offset:
            raise ClientError(f"a fetch of offset {offset} began at {base}")
        self._discard(max(0, left - 8))
        return offset + left // len(self.batch) * self.records

    def _response(self, head_bytes: int) -> int:
        """Reads and checks the head of a response. Returns the bytes that remain."""
        head = wire.read_exactly(self.socket, 4 + head_bytes)
        if code := int.from_bytes(head[-2:]):
            raise ClientError(f"error code {code}")
        return int.from_bytes(head[:4]) - head_bytes

    def _discard(self, count: int) -> None:
        while count:
            taken = self.socket.recv_into(self.discarded, min(count, len(self.discarded)), socket.MSG_TRUNC)
            if not taken:
                raise ClientError("the broker closed the connection")
            count -= taken

    def close(self) -> None:
        self.socket.close()
