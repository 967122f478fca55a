"""The row `logins`: a fleet connects at once, and a login service checks each password."""

import asyncio
import json
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from ..harness import wire
from ..harness.context import Context, output
from ..harness.setups import DIRECTORY_NUMBERS, LOGIN_SERVICE, Setup, Target, Values, program, running
from .access import LIMIT_S
from .brokers import Node

CLIENT = Path(__file__).parent / "clients" / "mqtt_logins.c"
DEVICES = 10_000
SERVICE_S = 0.02
ACL = [
    {"permission": "allow", "action": "publish", "topic": "fleet/${username}/#"},
    {"permission": "allow", "action": "subscribe", "topic": "commands/${username}/#"},
    {"permission": "deny", "action": "all", "topic": "#"},
]
BODY = json.dumps({"result": "allow", "acl": ACL}).encode()
RESPONSE = b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n%s" % (len(BODY), BODY)


async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with suppress(asyncio.IncompleteReadError, ConnectionError):
        while True:
            head = (await reader.readuntil(b"\r\n\r\n")).lower()
            await reader.readexactly(int(head.partition(b"content-length:")[2].split()[0]))
            await asyncio.sleep(SERVICE_S)
            writer.write(RESPONSE)
    writer.close()


@contextmanager
def service() -> Iterator[int]:
    """The port of a service that allows everybody after SERVICE_S."""
    loop = asyncio.new_event_loop()
    server = loop.run_until_complete(asyncio.start_server(serve, "127.0.0.1", 0))
    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()
    try:
        yield server.sockets[0].getsockname()[1]
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        server.close()
        loop.close()


def start(stack: ExitStack, context: Context, setup: Setup, binary: str, seconds: float) -> Target:
    """Starts a setup of this row, which runs until `stack` closes."""
    if setup != LOGIN_SERVICE:
        return stack.enter_context(running(context, setup, binary, seconds))
    overrides = {"mainstem.auth.http.url": f"http://127.0.0.1:{stack.enter_context(service())}/login"}
    node: Any = Node(context, f"logins-{next(DIRECTORY_NUMBERS)}", is_secured=True, overrides=overrides)
    node.binary = binary
    stack.callback(node.stop)
    node.start()
    return Target(context, [node], None, seconds)


def load(target: Target) -> Values:
    """The time until the last CONNACK. The names of each round are new, so the cache answers none."""
    (node,), work, round_ = target.nodes, target.context.work, next(DIRECTORY_NUMBERS)
    names = (f"device-{round_}-{number}" for number in range(DEVICES))
    packets = work / "login-connects"
    packets.write_bytes(b"".join(wire.mqtt_connect(name, name, "password") for name in names))
    client = program(CLIENT, work, f"-DWINDOW={DEVICES}")
    return {"seconds": output([str(client), str(node.mqtt_port), str(packets)], LIMIT_S)["seconds"]}
