"""`make bench CASE=standard`: the loads of the Open MQTT Benchmark Suite. See bench/README.md."""

import os
import sys
from argparse import ArgumentParser, ArgumentTypeError, Namespace
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial

from ..harness import pages, setups
from ..harness.context import Context
from ..harness.results import Results, Section, number
from ..harness.run import Suite, main
from . import brokers, durable
from .imitation import Imitation
from .loads import BASIC, BUSY_CORES, CPU, ENTERPRISE, P50, P99, Load, Timing, measure

PAGE = pages.DOCS / "reference" / "benchmarks.md"
SYNC_MS, SYNC_MS_MAX = 0.25, 20
WARM_UP_S_MAX = 10
CORES = 16
# All imitated cores together then need a sixth of a real one, and so seldom wait for it.
SLOWING_FACTOR = 100
# Each publisher sends three messages before the measurement, by which a node knows that it is quiet.
BASIC_TIMING = Timing(warm_up_s=3, measured_s=2)
ENTERPRISE_TIMING = Timing(warm_up_s=0.03, measured_s=0.08)


@dataclass(frozen=True)
class Side:
    """A Mainstem binary, by the variable that names it, and its settings."""

    variable: str
    settings: tuple[str, ...] = ()


OURS, OURS_UNSYNCED, MOSQUITTO = "Mainstem", "Mainstem, `flush=os`", "Mosquitto"
UNSYNCED = ("mainstem.flush=os",)
SIDES = {OURS: Side("BROKER_BINARY"), OURS_UNSYNCED: Side("BROKER_BINARY", UNSYNCED)}
if os.environ.get("BENCH_BASELINE"):
    SIDES |= {"Baseline": Side("BENCH_BASELINE"), "Baseline, `flush=os`": Side("BENCH_BASELINE", UNSYNCED)}

FIGURES = (P50, P99, CPU, BUSY_CORES)
RATIO = "Median latency, times Mosquitto's"
# The load, the figure, the column and the most that it should be.
AIMS = (
    ("p2p-1k", P50, OURS, 0.5),
    ("p2p-1k", RATIO, OURS_UNSYNCED, 3),
    ("p2p-50k", P50, OURS, 0.8),
    ("fanin-50k", P50, OURS, 0.8),
    ("fanout-250k", P50, OURS, 1.2),
)


def section_of(load: Load) -> Section:
    title = f"`{load.name}`: {load.title}"
    if load in BASIC:
        return Section(load.name, title, (*SIDES, MOSQUITTO), (*FIGURES, RATIO), "On the machine's own cores.")

    defaults = tuple(column for column, side in SIDES.items() if not side.settings)
    return Section(load.name, title, defaults, FIGURES, f"On {CORES} imitated cores, which inflate the CPU time.")


def measure_side(context: Context, options: Namespace, load: Load, column: str) -> dict[str, float]:
    """A quick run has a share of the clients, slows the node less, and tolerates a busy machine."""
    if load in BASIC:
        timing = BASIC_TIMING
        imitation = Imitation(context.work, options.sync_ms, is_serial=options.sync_serial)
        settings = []
    else:
        timing = ENTERPRISE_TIMING
        factor = round(SLOWING_FACTOR * context.scale)
        imitation = Imitation(context.work, options.sync_ms, CORES, factor, is_serial=options.sync_serial)
        # A cgroup's CPU quota would lower the number of shards.
        settings = [f"mainstem.io.shards={CORES}"]

    if options.warm_up is not None:
        timing = replace(timing, warm_up_s=options.warm_up)
    if options.quick:
        timing = Timing(timing.warm_up_s * context.scale, timing.measured_s, offered_share_min=0)

    if column == MOSQUITTO:
        broker = brokers.mosquitto(context)
    else:
        side = SIDES[column]
        broker = brokers.mainstem(setups.binary_of(side.variable), [*settings, *options.set, *side.settings], imitation)

    with broker as running:
        return measure(context.work, load.scaled(context.scale), timing, running)


def add_ratios(results: Results, load: Load) -> None:
    """Divides round by round, and so only if both sides have every round."""
    peer_rounds = results.values.get((load.name, P50, MOSQUITTO), [])
    for column in SIDES:
        own_rounds = results.values.get((load.name, P50, column), [])
        if len(own_rounds) == len(peer_rounds) == results.facts["rounds"]:
            for own, peer in zip(own_rounds, peer_rounds, strict=True):
                results.add(load.name, column, {RATIO: own / peer})


def run(load: Load, context: Context, options: Namespace) -> None:
    sync = f"{options.sync_ms:g} ms, one at a time" if options.sync_serial else f"{options.sync_ms:g} ms"
    context.results.facts |= {"imitated sync": sync, "further settings": options.set}

    columns = list(section_of(load).columns)
    if MOSQUITTO in columns and not setups.is_available(setups.MOSQUITTO_DEFAULT):
        context.cell(load.name, MOSQUITTO, FIGURES, "BENCH_PEERS has no Mosquitto")
        columns.remove(MOSQUITTO)

    for round_ in range(context.rounds):
        context.begin_round(load.name, round_)
        first = round_ % len(columns)
        for column in columns[first:] + columns[:first]:
            context.cell(load.name, column, FIGURES, partial(measure_side, context, options, load, column))

    add_ratios(context.results, load)


def summary(results: Results, heading: str, loads: Sequence[Load], columns: Sequence[str]) -> str:
    """The manual's table, whose cells have the median latency and the CPU time of a delivery."""

    def cell(load: Load, column: str) -> str:
        latency, cpu = results.median(load.name, P50, column), results.median(load.name, CPU, column)
        return f"**{number(latency)} ms**; {number(cpu)} µs"

    body = [(load.title, *(cell(load, column) for column in columns)) for load in loads]
    return pages.markdown((heading, *columns), body)


def tables(context: Context, options: Namespace) -> str:
    """Also writes each of the manual's tables whose loads all ran in full, at the defaults and without failures."""
    results = context.results
    is_full = not options.quick and context.rounds >= pages.ROUNDS_MIN
    has_defaults = not options.set and options.warm_up is None
    has_default_disk = options.sync_ms == SYNC_MS and not options.sync_serial
    incomplete = {name for name, _, _ in results.reasons}

    def can_publish(loads: Sequence[Load]) -> bool:
        has_all = all(load.name in options.names and load.name not in incomplete for load in loads)
        return is_full and has_defaults and has_all and not context.problems

    if can_publish(durable.LOADS):
        conditions = pages.conditions("CASE=standard scripts/bench --only durable", results)
        pages.write(context, PAGE, "make bench, durable", durable.table(results), conditions)

    if can_publish(LOADS) and has_default_disk:
        basic = summary(results, "Basic set", BASIC, (OURS, OURS_UNSYNCED, MOSQUITTO))
        enterprise = summary(results, f"Enterprise set, {CORES} imitated cores", ENTERPRISE, (OURS,))
        machine = pages.machine("make bench CASE=standard", results)
        pages.write(context, PAGE, "make bench, standard", basic, enterprise, machine)

    report = str(results.markdown(options.names))
    has_durable = any(load.name in options.names for load in durable.LOADS)
    return f"{report}\n\n{durable.table(results)}" if has_durable else report


def verdict(results: Results) -> list[str]:
    lines = []
    for name, figure, column, most in AIMS:
        found = results.median(name, figure, column)
        if found is not None:
            outcome = "met" if found <= most else "**missed**"
            lines.append(f"- `{name}`, {column}. {figure}: {number(found)}; the aim of {most:g} is {outcome}")
    return ["", *lines]


def at_most(limit: float) -> Callable[[str], float]:
    def time(text: str) -> float:
        if not 0 <= float(text) <= limit:
            raise ArgumentTypeError(f"expected 0 to {limit}")
        return float(text)

    return time


def extend(parser: ArgumentParser) -> None:
    parser.add_argument(
        "--sync-ms", type=at_most(SYNC_MS_MAX), default=SYNC_MS, help=f"an imitated sync's time (default {SYNC_MS})"
    )
    parser.add_argument("--sync-serial", action="store_true", help="the imitated disk takes one sync at a time")
    parser.add_argument(
        "--warm-up", type=at_most(WARM_UP_S_MAX), metavar="SECONDS", help="the warm-up, by the broker's clock"
    )
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="a setting of each Mainstem")


LOADS = (*BASIC, *ENTERPRISE)
WORK: dict[str, Callable[[Context, Namespace], None]] = {
    **{load.name: partial(run, load) for load in LOADS},
    **{load.name: partial(durable.run, load) for load in durable.LOADS},
}
SETS = {"basic": BASIC, "enterprise": ENTERPRISE, "durable": durable.LOADS}
SUITE = Suite(
    program="CASE=standard scripts/bench",
    description="The loads of the Open MQTT Benchmark Suite: latency first, and CPU beside it",
    sections=(*map(section_of, LOADS), *durable.SECTIONS),
    work=WORK,
    free_bytes_min=lambda names: 1 << 30,
    minutes=30,
    extend=extend,
    verdict=verdict,
    aliases={name: [load.name for load in loads] for name, loads in SETS.items()},
    tables=tables,
    rounds=pages.ROUNDS_MIN,
)

sys.exit(main(SUITE))
