"""`make bench CASE=path`: what one message costs, in counts that repeat. See docs/internals/message-path.md."""

import sys
from argparse import ArgumentParser, Namespace
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from ..harness import targets
from ..harness.context import Context
from ..harness.results import Section
from ..harness.run import Suite, main
from ..harness.setups import binary_of
from .callgrind import COUNTS, CountedProgram, counts
from .load import LOADS, Clients

SECTION = "path"
# These steps resolve the route, grow the buffers and let the scheduler forget the slow start.
WARM_UP_STEPS = 20
SETTINGS = ("--set=mainstem.flush=os", "--set=mainstem.io.shards=2")


def run(context: Context, options: Namespace) -> None:
    program = CountedProgram(binary_of("BROKER_BINARY"), context.work)
    profiles = options.profiles or context.work
    profiles.mkdir(parents=True, exist_ok=True)
    for name in options.load or LOADS:
        load = LOADS[name]
        with ExitStack() as stack:
            node: Any = targets.Mainstem(context.work / name, str(program.path), SETTINGS)
            stack.callback(node.stop)
            stack.callback(program.release_clocks)
            node.start()
            clients = Clients(load, name, node.mqtt_port, stack)
            for _ in range(WARM_UP_STEPS):
                program.step_clocks()
                clients.step(node.pid)
            for round_ in range(context.rounds):
                profile = profiles / f"{name}.{round_}.callgrind"
                with program.profiled(node.pid, profile):
                    program.step_clocks()
                    clients.step(node.pid)
                totals = counts(profile.read_text())
                context.results.add(SECTION, load.title, {row: totals[row] / load.messages for row in COUNTS})


def extend(parser: ArgumentParser) -> None:
    parser.add_argument("--load", action="append", choices=LOADS, help="this load only; may be repeated")
    parser.add_argument("--profiles", type=Path, metavar="DIR", help="keep callgrind's profiles there")


SUITE = Suite(
    program="CASE=path scripts/bench",
    description="Instructions, cache lines, allocations, clock reads, task polls and system calls per message",
    sections=(Section(SECTION, "The cost of one message", tuple(load.title for load in LOADS.values()), COUNTS, ""),),
    work={SECTION: run},
    free_bytes_min=lambda names: 1 << 30,
    minutes=10,
    extend=extend,
)

sys.exit(main(SUITE))
