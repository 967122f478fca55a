"""One run of one load: at the node's own pace, or at a multiple of that capacity."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from enum import StrEnum

from ..harness import process, wire
from . import bystanders
from .loads import Load
from .node import SmallNode

# The warm-up is longer than a device's patience, so the queues are full when the measurement begins.
WARM_UP_S, MEASURED_S = 2.5, 7.0
# The most offers between two looks at the answers.
BURST = 20
SAMPLE_S = 0.05


class Figure(StrEnum):
    OFFERED = "Offered a second"
    USEFUL = "Useful a second"
    MEMORY = "Peak memory, MiB"
    PING = "Ping, p99, ms"
    MESSAGE = "Message, p99, ms"
    RECOVERY = "Recovery, s"
    NODE_CPU = "Node, % of a core"
    GENERATOR_CPU = "Generator, % of a core"


@dataclass
class Driver:
    load: Load
    # The connects or messages to offer in a second. None lets the node set the pace.
    rate: float | None
    peak_mib: float = 0.0

    def drive(self, seconds: float) -> dict[str, float]:
        """Returns the rates of this time. An offer counts only if the generator has really made it."""
        load, node = self.load, self.load.node
        began, useful, offers, sampled = time.monotonic(), load.useful, 0, 0.0
        node_cpu, own_cpu = process.cpu_seconds(node.pid), time.process_time()
        while (passed := time.monotonic() - began) < seconds:
            due = BURST if self.rate is None else int(passed * self.rate / load.units) - offers
            for _ in range(min(due, BURST)):
                load.offer()
                offers += 1
            load.wait(0 if due > BURST else 0.001)
            if passed >= sampled + SAMPLE_S:
                sampled = passed
                self.peak_mib = max(self.peak_mib, node.anonymous_mib())
        return {
            Figure.OFFERED: offers * load.units / passed,
            Figure.USEFUL: (load.useful - useful) / passed,
            Figure.MEMORY: self.peak_mib,
            Figure.NODE_CPU: 100 * (process.cpu_seconds(node.pid) - node_cpu) / passed,
            Figure.GENERATOR_CPU: 100 * (time.process_time() - own_cpu) / passed,
        }


def measure(node: SmallNode, kind: type[Load], scale: float, factor: int | None, capacity: float) -> dict[str, float]:
    """Offers `factor` times the capacity. Without a factor, the useful work is the capacity."""
    numbers = range(int((WARM_UP_S + MEASURED_S * scale) / bystanders.PERIOD_S))
    with ThreadPoolExecutor() as pool, node.running():
        pinger, talker = node.client("pinger"), bystanders.listener(node, "talker")
        # The first message creates the topic.
        bystanders.recovery_s(node)
        with closing(kind(node, factor)) as load:
            pings = [bystanders.PINGREQ for _ in numbers]
            messages = [bystanders.message("talker", number) for number in numbers]
            ping = pool.submit(bystanders.p99_ms, pinger, pings, bystanders.PINGRESP)
            message = pool.submit(bystanders.p99_ms, talker, messages, wire.PUBLISH)
            driver = Driver(load, factor * capacity if factor else None)
            driver.drive(WARM_UP_S)
            figures = driver.drive(MEASURED_S * scale)
        figures[Figure.RECOVERY] = bystanders.recovery_s(node)
        figures[Figure.PING], figures[Figure.MESSAGE] = ping.result(), message.result()
    if factor is None:
        del figures[Figure.OFFERED]
        if not figures[Figure.USEFUL]:
            raise wire.WireError("the node has done no useful work")
    return figures
