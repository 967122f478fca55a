"""The command line of `make bench`."""

import os
import sys
from argparse import ArgumentParser, ArgumentTypeError, Namespace
from collections.abc import Callable
from pathlib import Path

from ..footprint import build, latency, standing
from ..footprint.sections import SECTIONS
from ..harness import pages
from ..harness.context import Context
from ..harness.results import Section
from ..harness.run import Suite, main
from ..harness.targets import Fleet
from . import chart, report, rounds
from .rows import FLEET_TABLE, MAIN_TABLE, PARTITIONS_TABLE, RETURN_TABLE, ROWS

PAGE = pages.DOCS / "reference" / "benchmarks.md"
NAMES = tuple(row.name for row in ROWS)
PUBLISHED = (*FLEET_TABLE, *PARTITIONS_TABLE, *RETURN_TABLE, *MAIN_TABLE)
ROUND_S_MAX = 30

Work = Callable[[Context, Namespace], None]


def round_seconds(text: str) -> float:
    if not 0.1 <= float(text) <= ROUND_S_MAX:
        raise ArgumentTypeError(f"expected 0.1 to {ROUND_S_MAX}")
    return float(text)


def scale(text: str) -> float:
    if not 0.01 <= float(text) <= 1:
        raise ArgumentTypeError("expected 0.01 to 1")
    return float(text)


def extend(parser: ArgumentParser) -> None:
    parser.add_argument("--no-peers", action="store_true", help="measure only Mainstem, and BENCH_BASELINE if set")
    parser.add_argument("--seconds", type=round_seconds, help=f"the length of a round (default {rounds.ROUND_S})")
    parser.add_argument("--scale", type=scale, help="the share of the full work (default 1; 0.1 with --quick)")
    parser.add_argument("--perf", type=Path, metavar="FILE", help="record Mainstem's last round with perf")
    parser.add_argument("--build-log", metavar="FILE", help="the output of `make build`, for its time")


def with_fleet(work: Callable[[Context], None]) -> Work:
    """For the sections of CASE=footprint, which share one broker of each kind."""

    def run(context: Context, options: Namespace) -> None:
        if context.fleet is None:
            context.fleet = Fleet(context.work, None if options.no_peers else os.environ.get("BENCH_PEERS"))
            context.results.facts["versions"] = context.fleet.versions
        work(context)

    return run


def tables(context: Context, options: Namespace) -> str:
    """The report."""
    results = context.results
    parts = [results.markdown([name for name in options.names if name not in NAMES])]
    lines = report.lines_of(results, options.names)
    if lines:
        parts += [report.details(results, NAMES), report.table(lines)]
    if any(line.baseline for line in lines):
        parts.append(report.baseline_table(lines))
    if context.rounds >= pages.ROUNDS_MIN and not (options.quick or options.seconds or options.scale or options.perf):
        write_page(context)
    return "\n\n".join(parts)


def write_page(context: Context) -> None:
    """Rewrites each table of the manual whose rows all ran in full."""
    conditions = pages.conditions("make bench", context.results)
    for marker, names, table in (
        ("fleet", FLEET_TABLE, report.fleet_table),
        ("fleet-partitions", PARTITIONS_TABLE, report.fleet_table),
        ("fleet-return", RETURN_TABLE, report.plain_table),
    ):
        lines = report.published_lines(context.results, names)
        if all(line.is_whole(context.rounds) for line in lines):
            pages.write(context, PAGE, f"make bench, {marker}", table(lines), conditions)

    others = report.published_lines(context.results, MAIN_TABLE)
    if all(line.is_whole(context.rounds) for line in others):
        if pages.write(context, PAGE, "make bench", report.main_table(others), conditions):
            PAGE.with_name(report.CHART).write_text(chart.svg(others))


SUITE = Suite(
    program="scripts/bench",
    description="Mainstem beside its peers",
    sections=(*(Section(name, name, (), (), "") for name in NAMES), *SECTIONS),
    work={
        **dict.fromkeys(NAMES, rounds.run),
        "start": with_fleet(standing.start),
        "memory": with_fleet(standing.memory),
        "latency": with_fleet(latency.run),
        "build": lambda context, options: build.run(context, options.build_log),
    },
    free_bytes_min=lambda names: (8 if "cluster-produce" in names else 4) << 30,
    minutes=35,
    extend=extend,
    defaults=PUBLISHED,
    aliases={
        "all": NAMES,
        "main": MAIN_TABLE,
        "fleet-all": (*FLEET_TABLE, *PARTITIONS_TABLE),
        "mqtt-cost": ("mqtt-qos0", "mqtt-qos1", "mqtt-qos2", "mqtt-defaults", "mqtt-defaults-qos0"),
        "kafka-cost": ("kafka-produce", "kafka-consume", "kafka-defaults"),
        "share": ("share-1", "share-16"),
        "footprint": tuple(section.name for section in SECTIONS),
    },
    tables=tables,
)

sys.exit(main(SUITE))
