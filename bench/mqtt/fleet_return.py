"""The row `fleet-return`: offline devices miss a few commands amid many for others, and all return at once."""

import json
import selectors
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from socket import socket

from ..harness import wire
from ..harness.context import CLIENT_SLACK_S, ClientError
from ..harness.setups import Target, Values, program
from .client import DISCONNECT, QOS_1_PUBLISH, Client, subscribe
from .traffic import SOURCE, WINDOW

DEVICES, COMMANDS = 10_000, 3
# For each offline device: the messages for other devices, and the number of those devices.
OTHER_MESSAGES, OTHER_DEVICES = 100, 9
PAYLOAD_BYTES = 64
# Sessions that are created at once.
WAVE = 100
LIVE_RATE = 1000
# A command that has not arrived by then counts as lost.
RETURN_LIMIT_S = 300
# Each phase includes the work that a broker defers, such as the checkpoint of its sessions.
SETTLE_S = 2.0
SESSION_PRESENT = (wire.CONNACK, b"\1\0")


def client_id(device: int) -> str:
    return f"device-{device:06}"


def command(device: int, number: int) -> tuple[str, bytes]:
    return f"cmd/{client_id(device)}/set", (b"%d %d" % (device, number)).ljust(PAYLOAD_BYTES)


def go_offline(port: int, devices: int) -> None:
    for first in range(0, devices, WAVE):
        wave = range(first, min(devices, first + WAVE))
        clients = [Client(port, client_id(device), clean=False) for device in wave]
        for device, client in zip(wave, clients, strict=True):
            client.socket.sendall(subscribe(f"cmd/{client_id(device)}/#", 1))
        for client in clients:
            client.accepted().expect(wire.SUBACK)
            client.socket.sendall(DISCONNECT)
        for client in clients:
            client.wait_closed()


def backlog(devices: int) -> Iterator[tuple[str, bytes]]:
    """The commands are spread evenly, so each device has one in each third of the backlog."""
    for step in range(devices):
        for other in range(step * OTHER_MESSAGES, (step + 1) * OTHER_MESSAGES):
            yield command(devices + other % (OTHER_DEVICES * devices), other)
        for index in range(step * COMMANDS, (step + 1) * COMMANDS):
            yield command(index % devices, index // devices)


class ReturningDevice:
    """Checks and acknowledges what one device receives."""

    def __init__(self, number: int, stream: socket) -> None:
        self.number, self.stream = number, stream
        self.connect = wire.mqtt_connect(client_id(number), clean=False)
        self.decoder = wire.MqttPackets()
        self.received = 0

    def read(self) -> int:
        """Returns the number of new commands."""
        if not (data := self.stream.recv(4096)):
            raise ClientError(f"the broker closed the connection of device {self.number}")
        acks = []
        for first, body in self.decoder.feed(data):
            if (first, body) == SESSION_PRESENT:
                continue
            topic, payload = command(self.number, self.received)
            id_at = 2 + len(topic)
            if (first, body[2:id_at], body[id_at + 2 :]) != (QOS_1_PUBLISH, topic.encode(), payload):
                raise ClientError(f"device {self.number} got {first:#x} {body[:40]!r}, not command {self.received}")
            acks.append(bytes([wire.PUBACK, 2]) + body[id_at : id_at + 2])
            self.received += 1
        if acks:
            self.stream.sendall(b"".join(acks))
        return len(acks)


def come_back(fleet: list[ReturningDevice], selector: selectors.BaseSelector) -> Values:
    began, missing = time.monotonic(), COMMANDS * len(fleet)
    for device in fleet:
        device.stream.sendall(device.connect)
    while missing and time.monotonic() < began + RETURN_LIMIT_S:
        missing -= sum(key.data.read() for key, _ in selector.select(1))
    if missing:
        raise ClientError(f"{missing} commands were lost: they had not arrived after {RETURN_LIMIT_S} s")
    return {"seconds": time.monotonic() - began, "lost": missing}


@contextmanager
def live_pair(target: Target, values: Values) -> Iterator[None]:
    """One publisher and one subscriber run during the block. Adds their latency to `values`."""
    (node,) = target.nodes
    arguments = ("live", node.mqtt_port, node.pid, RETURN_LIMIT_S, WINDOW, 1, 1, 1, LIVE_RATE)
    words = [str(word) for word in (program(SOURCE, target.context.work), *arguments)]
    with subprocess.Popen(words, 0, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as pair:
        try:
            if pair.stdout is None or not pair.stdout.readline():
                raise ClientError(f"the live pair did not start: {pair.communicate()[1]!r}")
            yield
            report, errors = pair.communicate(timeout=CLIENT_SLACK_S)
        finally:
            pair.kill()
    if not report:
        raise ClientError(f"the live pair failed: {errors!r}")
    values["live_p99_ms"] = json.loads(report)["p99_us"] / 1000


@contextmanager
def phase(target: Target, values: Values, key: str) -> Iterator[None]:
    """Sets `key` to the broker's CPU seconds for the block."""
    before = target.cpu_seconds()
    yield
    time.sleep(SETTLE_S)
    values[key] = target.cpu_seconds() - before


def load(target: Target) -> Values:
    (node,), devices = target.nodes, int(DEVICES * target.context.scale)
    values: Values = {}
    # Compiled now, so that no connection waits for the compiler.
    program(SOURCE, target.context.work)
    go_offline(node.mqtt_port, devices)
    time.sleep(SETTLE_S)
    with phase(target, values, "queue_cpu_s"):
        sender = Client(node.mqtt_port, "sender").accepted()
        sender.publish(backlog(devices))
        sender.disconnect()
    with ExitStack() as stack, selectors.DefaultSelector() as selector:
        with phase(target, values, "deliver_cpu_s"):
            # The TCP connections come first: a full accept queue would add the kernel's retries of 1 s to the time.
            fleet = [ReturningDevice(n, stack.enter_context(wire.connect(node.mqtt_port))) for n in range(devices)]
            for device in fleet:
                selector.register(device.stream, selectors.EVENT_READ, device)
            with live_pair(target, values):
                values |= come_back(fleet, selector)
        if selector.select(0):
            raise ClientError("a device got more than its commands, or was disconnected")
    return {"cpu_s": values["queue_cpu_s"] + values["deliver_cpu_s"], **values}
