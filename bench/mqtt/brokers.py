"""The brokers of the MQTT suite, and how a load is measured on each at N and 10 N."""

import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

from ..harness import peers, process, targets
from ..harness.context import Context, say
from .sections import GROWTH, LARGE, MOSQUITTO, SMALL

Broker = targets.Mainstem | targets.Mosquitto
Rows = dict[str, float]
# Given a broker that has not started, and the size of the load.
Load = Callable[[Broker, int], Rows]

SETTLE_S = 2.0
# A subscriber that never reads stays connected for the whole measurement.
ARGUMENTS = ("--set=mqtt.write.stall.ms=600000",)


def measure(context: Context, section: str, rows: Sequence[str], count: int, load: Load, *settings: str) -> None:
    """Once, with `count` as N. `settings` are further lines of Mosquitto's configuration."""
    count = int(count * context.scale)
    context.results.facts["rounds"] = 1

    def on_mainstem() -> dict[str, Rows]:
        node = targets.Mainstem(context.work / "mainstem", os.environ["BROKER_BINARY"], ARGUMENTS)
        small, large = load(node, count), load(node, 10 * count)
        return {SMALL: small, LARGE: large, GROWTH: {row: large[row] / small[row] for row in small if small[row] > 0}}

    say(f"{section}: {rows[0]}")
    context.attempt(section, [SMALL, LARGE, GROWTH], rows, on_mainstem)
    peer = peers.mosquitto(context)
    if peer is None:
        context.cell(section, MOSQUITTO, rows, "BENCH_PEERS has no Mosquitto")
        return
    peer.settings = ("persistence true", "set_tcp_nodelay true", *settings)  # type: ignore[assignment]
    context.cell(section, MOSQUITTO, rows, partial(load, peer, 10 * count))


@contextmanager
def running(broker: Any) -> Iterator[int]:
    """Starts it without data, and yields its MQTT port."""
    broker.start()
    try:
        yield broker.mqtt_port
    finally:
        broker.stop()
        broker.erase()


def restart(broker: Any) -> float:
    """The seconds from the start of the new process until it accepts clients."""
    broker.stop()
    return float(broker.start()) / 1000


def resident_mb(broker: Broker) -> float:
    """Once it has settled."""
    time.sleep(SETTLE_S)
    return float(process.resident_mib(broker.pid) * process.MIB) / 1e6


@contextmanager
def cpu(broker: Broker, rows: Rows, row: str) -> Iterator[None]:
    """Sets `row` to the CPU seconds that the broker uses within the block."""
    before = process.cpu_seconds(broker.pid)
    yield
    rows[row] = process.cpu_seconds(broker.pid) - before
