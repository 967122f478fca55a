"""What rolls of segments add to the slowest answers, with and without a leader of the metadata."""

import signal
import time
from dataclasses import dataclass
from functools import partial
from math import ceil
from pathlib import Path

from ..harness.context import ClientError
from .load import NO_ROLL_BYTES, REPLICAS, Load, begin_round, library_client
from .sections import COUNTS, MORE, ROLL, ROLL_KAFKA, ROLL_KILLED, ROLLS, WITHOUT
from .speed import half

SECTION = "rolls"
SEGMENT_BYTES = 64 << 20
# What a record of 1 KiB takes in a segment, with its share of a small batch.
STORED_BYTES = 1038
# Segments are full within these times, and a run goes on for some after that.
FULL_S_MIN, FULL_S_MAX = 2.5, 15.0
AFTER_S = 1.0
# Mainstem asks for the next segment when this one is filled so far (docs/decisions/0040).
ASKED_AT = 7 / 8
KILL_BEFORE_S = 0.1


@dataclass
class Rolling:
    """A load that fills all active segments at about the same moment."""

    program: Path
    rate: int
    segment_bytes: int

    @property
    def partitions(self):
        """As few as do, and as many on each node."""
        least = FULL_S_MIN * self.rate * STORED_BYTES / self.segment_bytes
        return REPLICAS * max(1, ceil(least / REPLICAS))

    @property
    def full_s(self):
        """When segments are full."""
        return self.segment_bytes * self.partitions / STORED_BYTES / self.rate

    def load(self, segment_bytes, **more):
        """With segments of that size."""
        configs = {"segment.bytes": str(segment_bytes)}
        length = self.full_s + AFTER_S
        return Load(self.program, length, self.rate, self.partitions, configs=configs, **more)


def both(row, rolling, work):
    """The same with rolls and without."""
    told = {
        column: work(rolling, segment_bytes)
        for column, segment_bytes in ((WITHOUT, NO_ROLL_BYTES), (ROLLS, rolling.segment_bytes))
    }
    if told[ROLLS]["rolls"] < rolling.partitions:
        raise ClientError(f"{told[ROLLS]['rolls']} rolls of {rolling.partitions}")
    found = {column: {row: one["p999_ms"], COUNTS[row]: one["rolls"]} for column, one in told.items()}
    found[MORE] = {row: told[ROLLS]["p999_ms"] - told[WITHOUT]["p999_ms"]}
    return found


def undisturbed(cluster, rolling, segment_bytes):
    """Nothing happens but rolls."""
    return rolling.load(segment_bytes).run(cluster)


def killed(cluster, rolling, segment_bytes):
    """The node that leads the metadata, which has none of the partitions, is killed just before."""
    leader = cluster.leader()
    node = cluster.nodes[leader]
    others = tuple(number for number in cluster.nodes if number != leader)

    def kill():
        time.sleep(rolling.full_s * ASKED_AT - KILL_BEFORE_S)
        node.stop(signal.SIGKILL)

    try:
        return rolling.load(segment_bytes, places=others, meanwhile=kill).run(cluster)
    finally:
        # A load that failed before its time has killed nobody.
        if node.pid is None:
            node.start()
        cluster.wait_whole()


# Row: whose cluster, and what is done to it.
PLAN = {
    ROLL: ("mainstem", undisturbed),
    ROLL_KILLED: ("mainstem", killed),
    ROLL_KAFKA: ("kafka", undisturbed),
}


def run(context, _options):
    """All rows once in every round."""
    fleet, program = context.fleet, library_client(context)
    # With --quick segments are smaller.
    rolling = Rolling(program, half(context, program), int(SEGMENT_BYTES * context.scale))
    if rolling.full_s > FULL_S_MAX:
        raise ClientError(f"segments would be full after {rolling.full_s:.0f} s")
    if fleet.mainstem:
        fleet.mainstem.add()
    for round_ in range(context.rounds):
        begin_round(context, SECTION, round_)
        for row, (name, work) in PLAN.items():
            cluster = getattr(fleet, name)
            plan = partial(both, row, rolling, partial(work, cluster))
            rows = [row, COUNTS[row]]
            context.attempt(SECTION, (WITHOUT, ROLLS, MORE), rows, plan if cluster else context.absent(name))
