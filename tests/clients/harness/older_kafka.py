"""A node behind a proxy that makes it look like Event Hubs, or like an older Kafka or Redpanda."""

import io
import socket
import struct
import threading
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from .broker import Broker, free_ports
from .kafka_remote import Side

PRODUCE, FETCH, LIST_OFFSETS, METADATA, API_VERSIONS = 0, 1, 2, 3, 18
NONE, GZIP, ZSTD = 0, 1, 4
# The place of the low byte of a batch's attributes.
CODEC_AT = 22


class OlderKafka(Side):
    """Links go by `url`. The test's own clients pass no proxy.

    The proxy offers the `highest` version of each API key, and notes in `too_new` the requests that ignore that.
    It answers a batch whose codec is in `rejected_codecs` with that error code. `codecs` has those that it passed.
    """

    def __init__(self, directory: Path) -> None:
        self._listener = socket.create_server(("127.0.0.1", 0))
        (self._target,) = free_ports(1)
        address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        listeners = {
            "kafka.listeners": f"far://127.0.0.1:{self._target}",
            "kafka.advertised.listeners": f"far://{address}",
        }
        self.node, self.url = Broker(directory, listeners).start(), f"kafka://{address}"
        self.imitate({})
        threading.Thread(target=self._accept, daemon=True).start()
        super().__init__(self.node.librdkafka())

    def imitate(self, highest: Mapping[int, int], rejected_codecs: Mapping[int, int] | None = None) -> None:
        self.highest, self.rejected_codecs = highest, rejected_codecs or {}
        self.too_new: set[tuple[int, int]] = set()
        self.codecs: set[int] = set()

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        self.node.kill()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                threading.Thread(target=self._serve, args=(self._listener.accept()[0],), daemon=True).start()

    def _serve(self, near: socket.socket) -> None:
        with near, suppress(OSError), socket.create_connection(("127.0.0.1", self._target)) as far:
            while True:
                request = _read_frame(near)
                api, version = struct.unpack_from(">hh", request)
                if version > self.highest.get(api, version):
                    self.too_new.add((api, version))
                response = self._rejection(request, version) if api == PRODUCE else None
                if response is None:
                    _write_frame(far, request)
                    response = _read_frame(far)
                _write_frame(near, self._lowered(response) if api == API_VERSIONS else response)

    def _lowered(self, response: bytes) -> bytes:
        """`response` is of version 0, which is the one that links ask for."""
        ranges = struct.iter_unpack(">3h", response[10:])
        lowered = ((api, low, min(high, self.highest.get(api, high))) for api, low, high in ranges)
        return response[:10] + b"".join(struct.pack(">3h", *one) for one in lowered)

    def _rejection(self, request: bytes, version: int) -> bytes | None:
        """The response to a Produce of version 3 to 8 for one partition, if its codec is rejected."""
        stream = io.BytesIO(request[8:])

        def string() -> bytes:
            length = stream.read(2)
            return length + stream.read(max(0, int.from_bytes(length, "big", signed=True)))

        _client_id, _transactional_id, _acks_and_timeout = string(), string(), stream.read(6)
        # The number of topics, the name, the number of partitions, and the index.
        partition = stream.read(4) + string() + stream.read(8)
        codec = stream.read()[4 + CODEC_AT] & 7
        if codec not in self.rejected_codecs:
            self.codecs.add(codec)
            return None
        outcome = struct.pack(">hqq", self.rejected_codecs[codec], -1, -1)
        log_start = struct.pack(">q", -1) if version >= 5 else b""
        no_details = struct.pack(">ih", 0, -1) if version >= 8 else b""
        return request[4:8] + partition + outcome + log_start + no_details + bytes(4)


def _read_frame(peer: socket.socket) -> bytes:
    def read(size: int) -> bytes:
        data = peer.recv(size, socket.MSG_WAITALL)
        if len(data) < size:
            raise ConnectionError("closed")
        return data

    return read(int.from_bytes(read(4), "big"))


def _write_frame(peer: socket.socket, frame: bytes) -> None:
    peer.sendall(len(frame).to_bytes(4, "big") + frame)
