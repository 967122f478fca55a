"""`make bench CASE=overload`: the table of overloads in docs/reference/benchmarks.md. See bench/README.md."""

import sys
from argparse import Namespace
from functools import partial

from ..harness import pages
from ..harness.context import Context
from ..harness.results import Results, Section, number
from ..harness.run import Suite, main
from .loads import Connects, Load, Publishers, Readers
from .measure import Figure, measure
from .node import SmallNode

PAGE = pages.DOCS / "reference" / "benchmarks.md"
CAPACITY = "capacity"
FACTORS = {"1 ×": 1, "3 ×": 3, "10 ×": 10}
PUBLISHED = (CAPACITY, "1 ×", "10 ×")
LOADS: dict[str, type[Load]] = {"connects": Connects, "publishers": Publishers, "readers": Readers}
TITLES = {"connects": "Connects", "publishers": "Publishers", "readers": "Slow readers"}
SECTIONS = tuple(Section(name, TITLES[name], (CAPACITY, *FACTORS), tuple(Figure), "") for name in LOADS)
# The aims at ten times the capacity.
USEFUL_SHARE_MIN, P99_MS_MAX, OFFERED_SHARE_MIN = 0.7, 1000, 0.9


def run(name: str, context: Context, _: Namespace) -> None:
    kind, rows = LOADS[name], tuple(Figure)
    for round_ in range(context.rounds):
        context.begin_round(name, round_)
        node = SmallNode(context, name)
        try:
            with node.running():
                kind.prepare(node)
            context.cell(name, CAPACITY, rows, partial(measure, node, kind, context.scale, None, 0))
            if rate := context.results.median(name, Figure.USEFUL, CAPACITY):
                for column, factor in FACTORS.items():
                    context.cell(name, column, rows, partial(measure, node, kind, context.scale, factor, rate))
        finally:
            node.erase()


def useful_share(results: Results, name: str, column: str) -> float | None:
    """Returns the useful work of a run, divided by the highest of its load."""
    rates = {other: results.median(name, Figure.USEFUL, other) for other in (CAPACITY, *FACTORS)}
    peak = max(rate or 0 for rate in rates.values())
    return None if rates[column] is None else float(rates[column] / peak)


def tables(context: Context, options: Namespace) -> str:
    """A full run without failures also writes the table to the manual."""
    results, body, published = context.results, [], []
    offered_title, useful_title, *other_titles = Figure
    head = ("Load", offered_title, useful_title, "Of the peak", *other_titles)

    for name in options.names:
        for column in (CAPACITY, *FACTORS):
            offered, useful, *others = (results.cell(name, figure, column) for figure in Figure)
            share = useful_share(results, name, column)
            share_text = "–" if share is None else f"{share:.0%}"
            row = (f"{TITLES[name]}, {column}", offered, useful, share_text, *others)
            body.append(row)
            if column in PUBLISHED:
                published.append(row)

    if options.names == list(LOADS) and not (options.quick or context.problems or results.reasons):
        # The CPU figures only show whether the run was valid.
        width = head.index(Figure.NODE_CPU)
        table = pages.markdown(head[:width], [row[:width] for row in published])
        pages.write(context, PAGE, "make bench, overload", table, pages.conditions("make bench CASE=overload", results))

    return pages.markdown(head, body)


def verdict(results: Results) -> list[str]:
    missed = []
    column, factor = list(FACTORS.items())[-1]
    for name, title in TITLES.items():
        if (share := useful_share(results, name, column)) is None:
            continue
        offered = results.median(name, Figure.OFFERED, column) / results.median(name, Figure.USEFUL, CAPACITY)
        if offered < OFFERED_SHARE_MIN * factor:
            missed.append(f"- {title}: the generator offered only {offered:.1f} times the capacity")
        if share < USEFUL_SHARE_MIN:
            missed.append(f"- {title}: the useful work is {share:.2f} of its peak")
        for figure in (Figure.PING, Figure.MESSAGE):
            if (p99_ms := results.median(name, figure, column)) >= P99_MS_MAX:
                missed.append(f"- {title}: {figure}: {number(p99_ms)}")
    return ["", f"Missed at {column}:", "", *missed] if missed else ["", "Every aim that was measured is reached."]


SUITE = Suite(
    program="CASE=overload scripts/bench",
    description="Connects, publishers and slow readers at 1, 3 and 10 times the capacity of a small node",
    sections=SECTIONS,
    work={name: partial(run, name) for name in LOADS},
    free_bytes_min=lambda names: 8 << 30,
    minutes=3.5,
    extend=lambda parser: parser.set_defaults(rounds=1),
    verdict=verdict,
    tables=tables,
)

sys.exit(main(SUITE))
