"""`make bench CASE=partitions`: the production fleet with several partition counts and rates. See bench/README.md."""

import os
import sys
from argparse import Namespace
from contextlib import ExitStack
from dataclasses import replace
from functools import partial

from ..fleet import production, to_kafka
from ..harness import pages
from ..harness.context import Context
from ..harness.results import Results, Section, number
from ..harness.run import Suite, main
from ..harness.setups import PARTITIONED, Target, binary_of

PAGE = pages.DOCS / "reference" / "benchmarks.md"
PARTITIONS = {"1 partition": 1, "12 partitions": 12, "48 partitions": 48}
# The rates ascend, because an overloaded round can take the devices out of the nodes' passes.
RATES = (1000, 3000, 10_000)
# `--quick` does not shorten a round, because the wait for the last message would then make every cell seem overloaded.
ROUND_S = 1.5
# A cell is sustained if the devices' messages reach the consumer at this share of the offered rate.
SUSTAINED_SHARE = 0.9
FIGURES = ("cpu_us", "p50_ms", "p99_ms", "carried_rate", "consumer_cpu_us", "wake_ups")
OURS, BASELINE = "Mainstem", "Baseline"
VARIABLES = {OURS: "BROKER_BINARY", BASELINE: "BENCH_BASELINE"}
SIDES = (OURS, BASELINE) if os.environ.get(VARIABLES[BASELINE]) else (OURS,)
COLUMNS = {f"{side}, {title}": (side, count) for title, count in PARTITIONS.items() for side in SIDES}
SECTIONS = {rate: Section(f"rate-{rate}", f"{rate:,} messages a second", tuple(COLUMNS), FIGURES, "") for rate in RATES}


def run(context: Context, options: Namespace) -> None:
    """Keeps a cluster running for each column, so that the columns can take turns in each round."""
    with ExitStack() as stack:
        targets: list[tuple[str, Target]] = []
        for column, (side, count) in COLUMNS.items():
            setup = replace(PARTITIONED, partitions=count)
            targets.append((column, production.start(stack, context, setup, binary_of(VARIABLES[side]), ROUND_S)))
        for rate, section in SECTIONS.items():
            if section.name not in options.names:
                continue
            for round_ in range(context.rounds):
                context.begin_round(section.name, round_)
                turn = round_ % len(targets)
                for column, target in targets[turn:] + targets[:turn]:
                    measure = partial(to_kafka.measure, replace(target, rate=rate), ROUND_S)
                    context.cell(section.name, column, FIGURES, measure)


def cell(results: Results, rate: int, column: str) -> str:
    cpu, latency, carried = (
        results.median(SECTIONS[rate].name, figure, column) for figure in ("cpu_us", "p50_ms", "carried_rate")
    )
    if cpu is None:
        return "–"
    text = f"{number(cpu)} µs; {number(latency)} ms"
    return text if carried >= SUSTAINED_SHARE * rate else f"{text} (**not sustained**: {number(carried)} a second)"


def table(results: Results, side: str) -> str:
    body = [(f"{rate:,}", *(cell(results, rate, f"{side}, {title}") for title in PARTITIONS)) for rate in RATES]
    return pages.markdown(("Messages a second", *PARTITIONS), body)


def tables(context: Context, options: Namespace) -> str:
    """A full run without failures also writes Mainstem's table to the manual."""
    results = context.results
    is_full = not options.quick and context.rounds >= pages.ROUNDS_MIN and len(options.names) == len(RATES)
    if is_full and not context.problems and not results.reasons:
        conditions = pages.conditions("make bench CASE=partitions", results)
        pages.write(context, PAGE, "make bench, partitions", table(results, OURS), conditions)
    summaries = (f"### {side}: CPU per message and median latency\n\n{table(results, side)}" for side in SIDES)
    return "\n\n".join((results.markdown(options.names), *summaries))


SUITE = Suite(
    program="CASE=partitions scripts/bench",
    description="The production fleet with 1, 12 and 48 partitions, at three rates",
    sections=tuple(SECTIONS.values()),
    work={section.name: run for section in SECTIONS.values()},
    free_bytes_min=lambda names: 4 << 30,
    minutes=20,
    tables=tables,
)

sys.exit(main(SUITE))
