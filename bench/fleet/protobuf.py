"""Gives the fleet's topic the schema of fleet_load.c's Protobuf message, with checking and framing."""

import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread

from ..harness.context import Context
from ..harness.setups import Setup, Target, directory, running
from ..security.access import LIMIT_S
from .devices import TOPIC, Devices
from .to_kafka import DEVICES, create_topic

DOUBLES = " ".join(f"double value_{number} = {number};" for number in range(3, 11))
SCHEMA = f'syntax = "proto3"; message Reading {{ sfixed64 number = 1; sfixed64 due = 2; {DOUBLES} string note = 11; }}'


class Registration(BaseHTTPRequestHandler):
    """Gives any schema the id 1. No publish asks the registry, so the measurement needs no real one."""

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response_only(200)
        self.end_headers()
        self.wfile.write(b'{"id":1}')


@contextmanager
def registry() -> Iterator[str]:
    with HTTPServer(("127.0.0.1", 0), Registration) as server:
        Thread(target=server.serve_forever).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


def start(stack: ExitStack, context: Context, binary: str, seconds: float) -> Target:
    """Starts a node and its devices, which run until `stack` closes."""
    file = directory(context) / "reading.proto"
    file.write_text(SCHEMA)
    with registry() as url:
        setup = Setup("Mainstem", "node", (f"--set=schema.registry.url={url}",))
        target = stack.enter_context(running(context, setup, binary, seconds))
        create_topic(target.nodes)
        (node,) = target.nodes
        options = ["--file", str(file), "--register", "--frame", "--admin", f"127.0.0.1:{node.admin_port}"]
        command = [binary, "schema", "set", TOPIC, *options]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL, timeout=LIMIT_S)
    logins = [(name,) for name in DEVICES]
    devices = Devices(context, [node.mqtt_port], node.kafka_port, logins, flags=["-DPROTOBUF"])
    target.devices = stack.enter_context(devices)
    return target
