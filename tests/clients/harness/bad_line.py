"""A TCP proxy that stands for a bad line: it delays, cuts and black-holes the connections through it."""

import asyncio
import threading
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Self

CHUNK_BYTES = 1 << 18
QUEUED_CHUNKS_MAX = 4096
THIN_CHUNK_BYTES = 2000
UP, DOWN = "to the target", "from the target"


@dataclass(eq=False)
class Connection:
    lost: set[str]
    """The directions that pass nothing any more, not even a close."""
    writers: list[asyncio.StreamWriter] = field(default_factory=list)

    def abort(self) -> None:
        for writer in self.writers:
            writer.transport.abort()


class BadLine:
    """Listens on `port` of 127.0.0.1 (0 picks a free one), and passes everything to the port `target`.

    `delay_s` applies to each direction, so a round trip takes twice as long. `accepted` counts connections,
    `sent_bytes` what has reached the target, and `dropped_bytes` what a black hole has swallowed. `opened_at` is
    the `time.monotonic()` of the last connection that was let through. `bytes_per_s`, if it is set, limits each
    direction of each connection.
    """

    def __init__(self, target: int, port: int = 0, delay_s: float = 0.0) -> None:
        self.target, self.delay_s = target, delay_s
        self.accepted = self.sent_bytes = self.dropped_bytes = 0
        self.opened_at = 0.0
        self.bytes_per_s: float | None = None
        self._is_down = False
        self._lost: set[str] = set()
        self._connections: set[Connection] = set()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        self._server = self._run(asyncio.start_server(self._serve, "127.0.0.1", port, limit=CHUNK_BYTES))
        self.port: int = self._server.sockets[0].getsockname()[1]
        self.address = f"127.0.0.1:{self.port}"

    def cut(self, stay_down: bool = False) -> None:
        """Closes every connection, and loses what is in flight. With `stay_down`, also new ones until `heal`."""

        def change() -> None:
            self._is_down = stay_down
            for connection in self._connections:
                connection.abort()

        self._apply(change)

    def black_hole(self, answers_only: bool = False) -> None:
        """Silently drops everything, or only what the target sends, on open connections and on new ones."""

        def change() -> None:
            self._lost = {DOWN} if answers_only else {UP, DOWN}
            for connection in self._connections:
                connection.lost |= self._lost

        self._apply(change)

    def heal(self) -> None:
        """New connections work. Black-holed ones stay silent, as behind a NAT that forgot them, until `cut`."""

        def change() -> None:
            self._is_down, self._lost = False, set()

        self._apply(change)

    def close(self) -> None:
        async def end() -> None:
            self._server.close()
            tasks = asyncio.all_tasks() - {asyncio.current_task()}
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

        self.cut(stay_down=True)
        self._run(end())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _run(self, work: Coroutine[Any, Any, Any]) -> Any:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(60)

    def _apply(self, change: Callable[[], None]) -> None:
        async def work() -> None:
            change()

        self._run(work())

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.accepted += 1
        connection = Connection(set(self._lost), [writer])
        self._connections.add(connection)
        with suppress(OSError, asyncio.CancelledError):
            if not self._is_down:
                self.opened_at = time.monotonic()
                far_reader, far_writer = await asyncio.open_connection("127.0.0.1", self.target, limit=CHUNK_BYTES)
                connection.writers.append(far_writer)
                await asyncio.gather(
                    self._pass(connection, UP, reader, far_writer), self._pass(connection, DOWN, far_reader, writer)
                )
        connection.abort()
        self._connections.discard(connection)

    async def _pass(
        self, connection: Connection, direction: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Chunks wait in a queue, so that their delays overlap as on a long cable. An empty one is the close."""
        queue: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(QUEUED_CHUNKS_MAX)

        async def receive() -> None:
            with suppress(OSError):
                while data := await reader.read(THIN_CHUNK_BYTES if self.bytes_per_s else CHUNK_BYTES):
                    await queue.put((self._loop.time() + self.delay_s, data))
            await queue.put((self._loop.time() + self.delay_s, b""))

        receiving = asyncio.create_task(receive())
        while True:
            due, data = await queue.get()
            if due > self._loop.time():
                await asyncio.sleep(due - self._loop.time())
            if not data:
                break
            if self.bytes_per_s:
                await asyncio.sleep(len(data) / self.bytes_per_s)
            if direction in connection.lost:
                self.dropped_bytes += len(data)
            elif not writer.is_closing():
                if direction == UP:
                    self.sent_bytes += len(data)
                writer.write(data)
                with suppress(OSError):
                    await writer.drain()
        await receiving
        if direction not in connection.lost:
            writer.close()
