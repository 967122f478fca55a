"""A TCP proxy that makes a store on loopback as slow as one in a cloud."""

import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from ..harness import wire

FIRST_BYTE_S = 0.02
PIECE_BYTES = 256 << 10


@contextmanager
def distant(port: int, mb_per_s: int) -> Iterator[int]:
    """The port of a proxy that delays each request, and limits the responses of each connection."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=accept, args=(listener, port, mb_per_s), daemon=True).start()
        try:
            yield listener.getsockname()[1]
        finally:
            listener.shutdown(socket.SHUT_RDWR)


def accept(listener: socket.socket, port: int, mb_per_s: int) -> None:
    with suppress(OSError):
        while True:
            threading.Thread(target=serve, args=(listener.accept()[0], port, mb_per_s), daemon=True).start()


def serve(client: socket.socket, port: int, mb_per_s: int) -> None:
    with client, wire.connect(port) as server, suppress(OSError):
        server.settimeout(None)
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        threading.Thread(target=delay_requests, args=(client, server), daemon=True).start()
        piece, due = memoryview(bytearray(PIECE_BYTES)), 0.0
        while count := server.recv_into(piece):
            # A late wake-up is made up for, but an idle connection saves no credit.
            due = max(due, time.monotonic() - FIRST_BYTE_S / 4) + count / (mb_per_s * 1e6)
            time.sleep(max(0.0, due - time.monotonic()))
            client.sendall(piece[:count])


def delay_requests(client: socket.socket, server: socket.socket) -> None:
    with suppress(OSError):
        while request := client.recv(PIECE_BYTES):
            time.sleep(FIRST_BYTE_S)
            server.sendall(request)
        server.shutdown(socket.SHUT_WR)
