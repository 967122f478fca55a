"""Machines for three fleets, calculated from two measured ones. docs/tasks/sizing.md states these rules."""

import re
from dataclasses import dataclass
from math import ceil

from ..harness.pages import DOCS, markdown
from .fleet import Row

Measured = dict[str, float]

PERIOD_S = 60
RETENTION_S = 7 * 24 * 3600
RETURN_S = 60
REPLICAS = 3
# For bursts, the kernel's socket buffers and the page cache.
RESERVE = 2
CORES_MIN = 2
BENCHMARKS = DOCS / "reference" / "benchmarks.md"
PARTITIONED_CPU = re.compile(r"servers \(`fleet-partitions`\) \| CPU-µs per message \| ([\d,.]+) \|")


@dataclass(frozen=True)
class Plan:
    title: str
    devices: int
    clusters: int
    nodes: int


PLANS = (
    Plan("10,000 devices", 10_000, 1, 1),
    Plan("A million (extrapolated)", 1_000_000, 1, 5),
    Plan("Ten million (extrapolated)", 10_000_000, 4, 11),
)


def cluster_message_cpu_us() -> float:
    """Returns the manual's figure for `fleet-partitions`, which is the CPU of one message on all three replicas."""
    if not (found := PARTITIONED_CPU.search(BENCHMARKS.read_text())):
        raise ValueError(f"{BENCHMARKS} has no figure for the servers of fleet-partitions")
    return float(found[1].replace(",", ""))


def needs(plan: Plan, counts: tuple[int, int], small: Measured, large: Measured) -> dict[str, str]:
    def megabytes(row: Row, devices: float) -> float:
        """On the line through both measurements."""
        return small[row] + (large[row] - small[row]) / (counts[1] - counts[0]) * (devices - counts[0])

    sessions = plan.devices / plan.clusters
    connections = sessions / max(1, plan.nodes - 1)
    # The messages that one node stores each second, as their leader or as a follower.
    stored = connections / PERIOD_S * min(REPLICAS, plan.nodes)
    stored_cpu_us = large[Row.MESSAGE_CPU] if plan.nodes == 1 else cluster_message_cpu_us() / REPLICAS
    cores = (RESERVE * stored * stored_cpu_us + connections * large[Row.RETURN_CPU] / RETURN_S) / 1e6
    memory = megabytes(Row.ONLINE, connections) + megabytes(Row.OFFLINE, sessions) - megabytes(Row.OFFLINE, connections)
    disk = stored * RETENTION_S * large[Row.MESSAGE_DISK] + megabytes(Row.STATE_DISK, sessions) * 1e6
    return {
        "Clusters": str(plan.clusters),
        "Nodes in each": str(plan.nodes),
        "Connections per node": f"{connections:,.0f}",
        "Cores per node": str(max(CORES_MIN, ceil(cores))),
        "Memory per node, GB": str(ceil(RESERVE * memory / 1000)),
        "Disk per node, GB": f"{float(f'{disk / 1e9:.2g}'):,.0f}",
    }


def table(counts: tuple[int, int], small: Measured, large: Measured) -> str:
    columns = [needs(plan, counts, small, large) for plan in PLANS]
    body = [(row, *(column[row] for column in columns)) for row in columns[0]]
    return markdown(("", *(plan.title for plan in PLANS)), body)
