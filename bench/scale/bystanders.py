"""What a node without clients pays for the connects at another node, since every node applies `__mqtt_sessions`."""

import signal
import time
from collections.abc import Callable
from functools import partial
from typing import Any

from ..harness import process, targets, topics
from ..harness.context import ClientError, Context
from ..harness.results import Section
from ..harness.setups import THREE_NODES_DEFAULT, Target, binary_of, running
from ..mqtt import sessions
from ..mqtt.client import DISCONNECT, Client

COUNT = 10_000
GATEWAY_ID = 101
IDLE_S = 3.0
STEP_S = 1.0
STEPS_MAX = 60
# A node is quiet again when it uses less than this multiple of its idle CPU.
QUIET = 2

REPLICA, GATEWAY, BACKLOG = "With a replica", "Without a replica", "Without, from a backlog"

Load = Callable[[int, range], None]


def visit_clean(port: int, numbers: range) -> None:
    clients = [Client(port, f"clean-{number:08}") for number in numbers]
    for client in clients:
        client.accepted().socket.sendall(DISCONNECT)
    for client in clients:
        client.wait_closed()


LOADS: dict[str, Load] = {"clean connect": visit_clean, "new session with a subscription": sessions.create}
SECTION = Section(
    "bystanders",
    "CPU-µs that a node without clients pays for a connect and disconnect at another node",
    (REPLICA, GATEWAY, BACKLOG),
    tuple(LOADS),
    "Three brokers and a gateway. The broker with a replica also leads a third of the partitions. For the last column "
    "the gateway is paused during the load, so it applies large batches, as a node near its limit does.",
)


class Meter:
    """The CPU time that a node uses from now on, beyond what it uses when idle."""

    def __init__(self, node: Any) -> None:
        self.pid = node.pid
        self.idle_share = self.share(IDLE_S)
        self.began = time.monotonic()
        self.before = process.cpu_seconds(self.pid)

    def share(self, seconds: float) -> float:
        before = process.cpu_seconds(self.pid)
        time.sleep(seconds)
        return float(process.cpu_seconds(self.pid) - before) / seconds

    def used(self, paused_s: float = 0) -> float:
        """Waits until the node is quiet again. The node was not running for `paused_s` seconds."""
        if all(self.share(STEP_S) > QUIET * self.idle_share for _ in range(STEPS_MAX)):
            raise ClientError(f"the node is still busy after {STEPS_MAX * STEP_S:g} s")
        idle = self.idle_share * (time.monotonic() - self.began - paused_s)
        return float(process.cpu_seconds(self.pid) - self.before - idle)


def in_waves(load: Load, target: Target, numbers: range) -> None:
    for first in range(0, len(numbers), sessions.WAVE):
        load(target.nodes[0].mqtt_port, numbers[first : first + sessions.WAVE])


def seconds_of(load: Load, target: Target, gateway: Any, count: int) -> dict[str, float]:
    meters = {REPLICA: Meter(target.nodes[-1]), GATEWAY: Meter(gateway)}
    in_waves(load, target, range(count))
    seconds = {column: meter.used() for column, meter in meters.items()}
    meter = Meter(gateway)
    gateway.process.send_signal(signal.SIGSTOP)
    in_waves(load, target, range(count, 2 * count))
    gateway.process.send_signal(signal.SIGCONT)
    return {**seconds, BACKLOG: meter.used(paused_s=time.monotonic() - meter.began)}


def measure(context: Context, row: str) -> dict[str, dict[str, float]]:
    count = max(1, int(COUNT * context.scale))
    with running(context, THREE_NODES_DEFAULT, binary_of("BROKER_BINARY"), 0) as target:
        topics.create(target.cluster.kafka_port, "fleet", {}, ((None,) * len(target.nodes),))
        gateway = target.cluster.node(GATEWAY_ID, *targets.free_ports(1))
        gateway.arguments.append("--set=process.roles=gateway")
        target.cluster.nodes[GATEWAY_ID] = gateway
        gateway.start()
        time.sleep(IDLE_S)
        seconds = seconds_of(LOADS[row], target, gateway, count)
    return {column: {row: used / count * 1e6} for column, used in seconds.items()}


def run(context: Context, _options: object) -> None:
    for row in LOADS:
        context.attempt(SECTION.name, SECTION.columns, [row], partial(measure, context, row))
