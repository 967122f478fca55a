"""Runs the rows: all sides of a row once in each round, and another side first in each."""

import os
import signal
import subprocess
import time
from argparse import Namespace
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from pathlib import Path

from ..fleet import production, protobuf, to_kafka
from ..harness import machine
from ..harness.context import Context, say
from ..harness.setups import (
    BRIDGED,
    BRIDGED_PRODUCTION,
    BRIDGED_TLS,
    BRIDGED_ZSTD,
    KAFKA,
    MOSQUITTO_PRODUCTION,
    PRODUCTION,
    Setup,
    Target,
    Values,
    binary_of,
    is_available,
    running,
)
from ..kafka import share, throughput
from ..kafka.apache import SharedKafka
from ..security import logins
from .rows import ROWS, Row

OURS, REFERENCE, BASELINE = "Mainstem", "reference", "baseline"
ROUND_S = 1.2
QUICK_ROUND_S = 0.3
# The release build has no frame pointers, so perf copies the top of each stack and unwinds it with `.eh_frame`.
PERF = ("perf", "record", "--quiet", "-e", "cpu-clock", "-F", "499", "--call-graph", "dwarf,32768")
# The rows against these run first, in this order, and share one Kafka.
WITH_SHARED_KAFKA = (KAFKA, BRIDGED, BRIDGED_TLS, BRIDGED_ZSTD)


class Runner:
    """Keeps one Kafka running and warm from the first row that needs it to the last."""

    def __init__(self, context: Context, options: Namespace) -> None:
        self.context, self.options = context, options
        self.seconds = options.seconds or (QUICK_ROUND_S if options.quick else ROUND_S)
        self.binary = binary_of("BROKER_BINARY")
        self.baseline = binary_of("BENCH_BASELINE") if os.environ.get("BENCH_BASELINE") else None
        self.kafka = SharedKafka(context)

    def sides(self, row: Row) -> dict[str, tuple[Setup, str]]:
        sides = {OURS: (row.ours, self.binary)}
        if self.baseline:
            sides[BASELINE] = (row.ours, self.baseline)
        if not self.options.no_peers and is_available(row.reference):
            sides[REFERENCE] = (row.reference, self.binary)
        return sides

    def start(self, stack: ExitStack, row: Row, setup: Setup, binary: str) -> Target:
        if setup.kind == PRODUCTION.kind:
            return production.start(stack, self.context, setup, binary, self.seconds)
        if setup.kind == BRIDGED_PRODUCTION.kind:
            return production.bridged(stack, self.context, setup, self.seconds)
        if setup == MOSQUITTO_PRODUCTION:
            return production.start_mosquitto(stack, self.context, setup, self.seconds)
        if setup.kind.startswith("bridged"):
            return to_kafka.bridged(stack, self.context, setup.kind, self.kafka, self.seconds)
        if setup.kind == "node-framed":
            return protobuf.start(stack, self.context, binary, self.seconds)
        if row.reference.kind.startswith("bridged") or row.name == "fleet-protobuf":
            return to_kafka.start(stack, self.context, setup, binary, self.seconds)
        if row.name == "logins":
            return logins.start(stack, self.context, setup, binary, self.seconds)
        if setup != KAFKA:
            return stack.enter_context(running(self.context, setup, binary, self.seconds))
        target = Target(self.context, [self.kafka.node()], seconds=self.seconds)
        load, warm_up = ("share", share.warm_up) if row.name.startswith("share") else (setup.kind, throughput.warm_up)
        warm_up(target, self.kafka.warm_up_s(load) * self.context.scale)
        return target

    def measure(self, row: Row) -> None:
        context, sides = self.context, self.sides(row)
        if row.reference not in WITH_SHARED_KAFKA:
            self.kafka.stop()
        machine.wait_for_disk(context.work)
        with ExitStack() as stack:
            targets: dict[str, Target] = {}
            for round_ in range(min(context.rounds, row.rounds_max)):
                if row.restarts or not targets:
                    stack.close()
                    targets = {side: self.start(stack, row, *how) for side, how in sides.items()}
                context.begin_round(row.name, round_)
                order = list(targets)
                turn = round_ % len(order)
                for side in order[turn:] + order[:turn]:
                    keys = [figure.key for figure in row.figures]
                    context.cell(row.name, side, keys, partial(self.load, row, side, targets[side]))

    def load(self, row: Row, side: str, target: Target) -> Values:
        with recorded(target, self.options.perf) if self.options.perf and side == OURS else nullcontext():
            return row.load(target)


@contextmanager
def recorded(target: Target, path: Path) -> Iterator[None]:
    """Samples the stacks of the target's processes into `path`."""
    pids = ",".join(str(node.pid) for node in target.nodes)
    with subprocess.Popen([*PERF, "-p", pids, "-o", str(path)], stdin=subprocess.DEVNULL) as perf:
        try:
            yield
        finally:
            perf.send_signal(signal.SIGINT)
    if perf.returncode not in (0, -signal.SIGINT):
        raise OSError(f"perf record exited with {perf.returncode}")


def run(context: Context, options: Namespace) -> None:
    """All selected rows. A row that fails does not end the run."""
    if options.scale:
        context.scale = context.results.facts["scale"] = options.scale
    runner = Runner(context, options)
    rows = [row for setup in WITH_SHARED_KAFKA for row in ROWS if row.reference == setup]
    rows += [row for row in ROWS if row.reference not in WITH_SHARED_KAFKA]
    try:
        for row in (row for row in rows if row.name in options.names):
            began = time.monotonic()
            try:
                if context.late():
                    raise TimeoutError("the time was over")
                runner.measure(row)
            except Exception as error:
                context.problems.append(f"{row.name}: {error!r}")
                say(f"FAILED {context.problems[-1]}")
            say(f"{row.name} took {time.monotonic() - began:.0f} s")
    finally:
        runner.kafka.stop()
