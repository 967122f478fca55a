"""`make bench CASE=devices`: the table of a million connections in docs/tasks/sizing.md. See bench/README.md."""

import sys
from argparse import ArgumentParser, ArgumentTypeError, Namespace
from collections.abc import Callable
from functools import partial

from ..harness import pages
from ..harness.context import Context
from ..harness.results import Results, Section
from ..harness.run import Suite, main
from .rows import PER_DEVICE, Row, measure

PAGE = pages.DOCS / "tasks" / "sizing.md"
SMALL, LARGE = "A tenth", "All"
SECTION = Section("devices", "Connected devices on one node", (SMALL, LARGE), tuple(Row), "")
MILLION = 1_000_000
MINUTE_S = 60
# The most that a device of the large fleet is to cost, in relation to one of the small fleet.
GROWTH_MAX = 1.5
MEMORY_MB_MAX = 6000
STOP_S_MAX = 30


def number_within(lowest: int, highest: int) -> Callable[[str], int]:
    def parse(text: str) -> int:
        if not text.isdecimal() or not lowest <= int(text) <= highest:
            raise ArgumentTypeError(f"expected a number from {lowest} to {highest}")
        return int(text)

    return parse


def extend(parser: ArgumentParser) -> None:
    parser.add_argument(
        "--size", type=number_within(100, 4 * MILLION), default=MILLION, help="the devices of the larger fleet"
    )
    parser.add_argument(
        "--minute", type=number_within(1, 300), default=MINUTE_S, metavar="SECONDS", help="the length of a minute"
    )


def run(context: Context, options: Namespace) -> None:
    size = int(options.size * context.scale)
    minute_s = max(1, int(options.minute * context.scale))
    context.results.facts |= {"size": size, "minute_s": minute_s}

    for round_ in range(context.rounds):
        context.begin_round(SECTION.name, round_)
        for column, devices in (SMALL, size // 10), (LARGE, size):
            context.cell(SECTION.name, column, SECTION.rows, partial(measure, context, devices, minute_s))


def tables(context: Context, options: Namespace) -> str:
    """A full run without failures also writes the table to the manual."""
    results = context.results
    if context.problems or results.reasons:
        return str(results.markdown(options.names))

    size = results.facts["size"]
    body = [(row, *(results.cell(SECTION.name, row, column) for column in SECTION.columns)) for row in Row]
    table = pages.markdown(("Connected devices", f"{size // 10:,}", f"{size:,}"), body)

    if size == MILLION and results.facts["minute_s"] == MINUTE_S:
        pages.write(context, PAGE, "devices", table, pages.conditions("make bench CASE=devices", results))
    return table


def verdict(results: Results) -> list[str]:
    aims = {Row.PEAK_MEMORY: (LARGE, "most", MEMORY_MB_MAX, ""), Row.STOP: (LARGE, "most", STOP_S_MAX, "")}
    for row in PER_DEVICE:
        if small := results.median(SECTION.name, row, SMALL):
            aims[row] = (LARGE, "most", GROWTH_MAX * small, "")

    return list(results.verdict(aims))


SUITE = Suite(
    program="CASE=devices scripts/bench",
    description="A hundred thousand and a million connected devices on one node, over in-memory connections",
    sections=(SECTION,),
    work={SECTION.name: run},
    free_bytes_min=lambda names: 5 << 30,
    minutes=120,
    extend=extend,
    tables=tables,
    verdict=verdict,
    rounds=1,
)

sys.exit(main(SUITE))
