"""The MQTT loads."""

import time
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ..footprint.standing import assert_open
from ..harness import process, wire
from ..harness.context import output
from ..harness.setups import Target, Values, program

SOURCE = Path(__file__).parent / "clients" / "mqtt_traffic.c"
# Messages in flight for each publisher at full speed, and connections in flight.
WINDOW = 32
IDLE_CONNECTIONS = 5000
# Opened before the first reading, so that what a broker allocates once does not count.
FIRST_CONNECTIONS = 100
SETTLE_S = 1.0
# Enough client ids to have one in each partition of mqtt.presence.
PROBES = 40
REPORT_LIMIT_S = 10.0


def traffic(target: Target, mode: str, nodes: list[Any], seconds: float, *arguments: int) -> Values:
    """One run of the client, whose connections take `nodes` in turn."""
    ports = ",".join(str(node.mqtt_port) for node in nodes)
    pids = ",".join(str(node.pid) for node in target.nodes)
    command = [program(SOURCE, target.context.work), mode, ports, pids, seconds, WINDOW, *arguments]
    done = output(list(map(str, command)), seconds)
    return {
        "cpu_us": done["cpu_seconds"] / done["count"] * 1e6,
        "rate": done["count"] / done["seconds"],
        **({"p50_us": done["p50_us"]} if done["p50_us"] else {}),
    }


@dataclass(frozen=True)
class Messages:
    """Messages of 64 B, at `rate` a second in total, or at full speed if that is 0."""

    qos: int
    publishers: int = 1
    subscribers: int = 1
    rate: int = 0

    def __call__(self, target: Target) -> Values:
        shape = (self.qos, self.publishers, self.subscribers, self.rate)
        return traffic(target, "messages", target.nodes, target.seconds, *shape)


def across_nodes(target: Target) -> Values:
    """One to one at QoS 1. The publisher is on each node for an equal time, and the subscriber on the next node."""
    nodes = target.nodes
    runs = [
        traffic(target, "messages", nodes[first:] + nodes[:first], target.seconds / len(nodes), 1, 1, 1, 0)
        for first in range(len(nodes))
    ]
    rates = sum(run["rate"] for run in runs)
    return {"rate": rates / len(runs), "cpu_us": sum(run["cpu_us"] * run["rate"] for run in runs) / rates}


def connects(target: Target) -> Values:
    """Clean sessions with distinct client ids, on the nodes in turn."""
    return traffic(target, "connects", target.nodes, target.seconds)


def reported_connects(target: Target) -> Values:
    """As `connects`. With presence, the round lasts until its records are in the topic and retained."""
    (node,) = target.nodes
    rate = connects(target)["rate"]
    if node.ask("/api/v1/topics/show?name=mqtt.presence") is None:
        return {"rate": rate}
    began = time.monotonic()
    probes = [f"probe-{began}-{number}" for number in range(PROBES)]
    for probe in probes:
        wire.mqtt_session(node.mqtt_port, probe).close()
    for probe in probes:
        while node.ask(f"/api/v1/mqtt/presence?client={probe}") is None:
            if time.monotonic() > began + REPORT_LIMIT_S:
                raise TimeoutError(f"no presence record of {probe}")
            time.sleep(0.002)
    return {"rate": rate * target.seconds / (target.seconds + time.monotonic() - began)}


def idle(target: Target) -> Values:
    """The resident memory that a clean session without subscriptions adds."""
    (node,) = target.nodes
    with ExitStack() as stack:
        streams: list[Any] = []
        resident = []
        for count in (FIRST_CONNECTIONS, IDLE_CONNECTIONS):
            for _ in range(count):
                streams.append(stack.enter_context(wire.mqtt_session(node.mqtt_port, f"idle-{len(streams)}")))
            time.sleep(SETTLE_S)
            resident.append(process.resident_mib(node.pid) * process.MIB)
        assert_open(streams)
    return {"bytes": (resident[1] - resident[0]) / IDLE_CONNECTIONS}
