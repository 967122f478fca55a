"""`make bench CASE=million`: the table of a million sessions in docs/reference/benchmarks.md. See bench/README.md."""

import resource
import sys
from argparse import ArgumentParser, ArgumentTypeError, Namespace
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from shutil import rmtree

from ..harness import pages
from ..harness.context import Context
from ..harness.results import Section
from ..harness.run import Suite, main
from ..harness.setups import binary_of, directory
from .fleet import Row, measure_one, measure_three
from .lists import measure_lists
from .nodes import Nodes

PAGE = pages.DOCS / "reference" / "benchmarks.md"
ONE, THREE = "One node", "Three nodes"
SECTION = Section("million", "Persistent sessions and retained messages", (ONE, THREE), tuple(Row), "")
LISTS = Section("lists", "Lists of trouble, rates and lag", (ONE,), (), "The slowest of three requests.")
MILLION = 1_000_000
# The upper bound is the default of `mqtt.retained.max.messages`.
SIZES = range(1000, 2 * MILLION + 1)
# This many connections stay below the default of `mqtt.max.connections`.
ONLINE_MAX = 90_000
# The files that a node reserves for segments and for other connections, and a few for further clients.
OTHER_FILES = 6500


def size_of(text: str) -> int:
    if not text.isdecimal() or int(text) not in SIZES:
        raise ArgumentTypeError(f"expected a number from {SIZES[0]} to {SIZES[-1]}")
    return int(text)


def extend(parser: ArgumentParser) -> None:
    parser.set_defaults(rounds=1)
    parser.add_argument("--size", type=size_of, default=MILLION, help="the sessions, and the retained messages")


def fleet_of(context: Context, options: Namespace) -> tuple[int, int]:
    """Returns the numbers of all sessions and of the online ones."""
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    size = int(options.size * context.scale)
    online = min(ONLINE_MAX, files_max - OTHER_FILES, size // 10)
    if online <= 0:
        raise OSError(f"the hard limit of {files_max} open files is too low")
    context.results.facts |= {"size": size, "online": online}
    return size, online


@contextmanager
def new_nodes(context: Context) -> Iterator[Nodes]:
    with ExitStack() as stack:
        home = directory(context)
        stack.callback(rmtree, home)
        yield Nodes(stack, home, binary_of("BROKER_BINARY"))


def run_lists(context: Context, options: Namespace) -> None:
    size, online = fleet_of(context, options)
    for round_ in range(context.rounds):
        context.begin_round(LISTS.name, round_)
        with new_nodes(context) as nodes:
            context.cell(LISTS.name, ONE, ("All lists",), partial(measure_lists, nodes, size, online))


def run(context: Context, options: Namespace) -> None:
    size, online = fleet_of(context, options)
    for round_ in range(context.rounds):
        context.begin_round(SECTION.name, round_)
        with new_nodes(context) as nodes:
            context.cell(SECTION.name, ONE, SECTION.rows, partial(measure_one, nodes, size, online))
            three = "an earlier measurement failed" if context.problems else partial(measure_three, nodes, size, online)
            context.cell(SECTION.name, THREE, SECTION.rows, three)


def tables(context: Context, options: Namespace) -> str:
    """A run of a million without failures also writes the table to the manual."""
    results = context.results
    if context.problems or results.reasons or SECTION.name not in options.names:
        return str(results.markdown(options.names))
    body = [(row, *(results.cell(SECTION.name, row, column) for column in SECTION.columns)) for row in Row]
    title = f"{results.facts['size']:,} sessions, {results.facts['online']:,} online"
    table = pages.markdown((title, ONE, THREE), body)
    if results.facts["size"] == MILLION:
        pages.write(context, PAGE, "million", table, pages.conditions("make bench CASE=million", results))
    return f"{table}\n\n{results.markdown([LISTS.name])}" if LISTS.name in options.names else table


SUITE = Suite(
    program="CASE=million scripts/bench",
    description="A million persistent sessions and retained messages, on one node and on three",
    sections=(SECTION, LISTS),
    work={SECTION.name: run, LISTS.name: run_lists},
    free_bytes_min=lambda names: 5 << 30,
    minutes=120,
    extend=extend,
    tables=tables,
)

sys.exit(main(SUITE))
