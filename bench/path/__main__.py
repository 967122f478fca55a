"""`make bench CASE=path`: what one message costs, in counts that repeat. See docs/internals/message-path.md."""

import sys
from argparse import ArgumentParser, Namespace
from contextlib import ExitStack
from pathlib import Path

from ..harness.context import Context
from ..harness.results import Section
from ..harness.run import Suite, main
from .callgrind import COUNTS, counts
from .load import LOADS, Connects, Messages
from .nodes import Nodes

SECTION = "path"
# These steps resolve the route, grow the buffers and let the scheduler forget the slow start.
WARM_UP_STEPS = 20


def run(context: Context, options: Namespace) -> None:
    profiles = options.profiles or context.work
    profiles.mkdir(parents=True, exist_ok=True)
    for name in options.load or LOADS:
        load = LOADS[name]
        with ExitStack() as stack:
            nodes = Nodes(context, stack, load.is_cluster, load.is_secured, load.settings)
            clients = Connects(load, nodes) if load.reconnects else Messages(load, name, nodes, stack)
            for _ in range(WARM_UP_STEPS):
                nodes.program.step_clocks()
                clients.step()
            for round_ in range(context.rounds):
                profile = profiles / f"{name}.{round_}.callgrind"
                with nodes.program.profiled(profile):
                    nodes.program.step_clocks()
                    clients.step()
                totals = counts(profile.read_text())
                context.results.add(SECTION, load.title, {row: totals[row] / load.operations for row in COUNTS})


def extend(parser: ArgumentParser) -> None:
    parser.add_argument("--load", action="append", choices=LOADS, help="this load only; may be repeated")
    parser.add_argument("--profiles", type=Path, metavar="DIR", help="keep callgrind's profiles there")


SUITE = Suite(
    program="CASE=path scripts/bench",
    description="Instructions, cache lines, allocations, system calls, wake-ups and other counts per message",
    sections=(Section(SECTION, "The cost of one message", tuple(load.title for load in LOADS.values()), COUNTS, ""),),
    work={SECTION: run},
    free_bytes_min=lambda names: 1 << 30,
    minutes=10,
    extend=extend,
)

sys.exit(main(SUITE))
