"""The durable set: Mainstem and NATS, which both sync before each acknowledgement, on the machine's own disk."""

import os
from argparse import Namespace
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from functools import partial

from ..harness import pages, setups
from ..harness.context import ClientError, Context, say
from ..harness.results import Results, Section, number
from . import brokers
from .loads import CPU, P50, P99, Generator, Load, Running, Timing, require_offered

# The pairs are few, because three NATS nodes take half a minute to subscribe 1,000 clients. The first rate is low
# enough for NATS, so that there are latencies to compare.
LOADS = (
    Load("durable-500", "100 pairs, 500/s", "p2p", publishers=100, subscribers=100, rate=500),
    Load("durable-10k", "100 pairs, 10,000/s", "p2p", publishers=100, subscribers=100, rate=10_000),
    Load("durable-peak", "20 pairs, full speed", "p2p", publishers=20, subscribers=20, rate=0),
)
TIMING = Timing(warm_up_s=1, measured_s=1)
# A load is sustained if the subscribers get this share of the messages while they are published.
SUSTAINED_SHARE = 0.9
# A peer that carries less than this share of a load gets no further round of it.
HOPELESS_SHARE = 0.5
NATS_ATTEMPTS = 3
RATE, WRITTEN = "Deliveries a second", "Bytes written per delivery"
FIGURES = (P50, P99, RATE, CPU, WRITTEN)


@dataclass(frozen=True)
class Side:
    broker: str
    node_count: int

    @property
    def column(self) -> str:
        return f"{self.broker}, {'one node' if self.node_count == 1 else 'three nodes'}"


OURS, BASELINE, NATS = "Mainstem", "Baseline", "NATS"
VARIABLES = {OURS: "BROKER_BINARY", BASELINE: "BENCH_BASELINE"}
BROKERS = (OURS, BASELINE, NATS) if os.environ.get(VARIABLES[BASELINE]) else (OURS, NATS)
SIDES = tuple(Side(broker, node_count) for node_count in (1, 3) for broker in BROKERS)
SECTIONS = tuple(
    Section(
        load.name,
        f"`{load.name}`: {load.title}",
        tuple(side.column for side in SIDES),
        FIGURES,
        "On the machine's own disk. A load that is not sustained has only a rate.",
    )
    for load in LOADS
)


def start(context: Context, options: Namespace, side: Side) -> AbstractContextManager[Running]:
    if side.broker == NATS:
        return brokers.nats(context, side.node_count)
    return brokers.mainstem_on_disk(context, setups.binary_of(VARIABLES[side.broker]), side.node_count, options.set)


def measure(context: Context, options: Namespace, load: Load, side: Side) -> dict[str, float]:
    """A broker that falls behind gets only a rate, and its backlog is not awaited."""
    load = load.scaled(context.scale)
    timing = TIMING if options.warm_up is None else replace(TIMING, warm_up_s=options.warm_up)
    if options.quick:
        timing = Timing(timing.warm_up_s * context.scale, timing.measured_s, offered_share_min=0)

    with start(context, options, side) as broker, Generator(context.work, load, timing, broker) as generator:
        usage = generator.measure()
        values = {RATE: usage.delivered / timing.measured_s}

        is_behind = load.rate > 0 and usage.delivered < SUSTAINED_SHARE * usage.published
        if is_behind or not usage.delivered:
            return values

        require_offered(load, timing, usage)
        latencies = generator.finish()

    if load.rate:
        values |= {P50: latencies["p50_ms"], P99: latencies["p99_ms"]}
    return values | {CPU: usage.cpu_seconds / usage.delivered * 1e6, WRITTEN: usage.written_bytes / usage.delivered}


def measure_with_retries(context: Context, options: Namespace, load: Load, side: Side) -> dict[str, float]:
    """A new NATS cluster on a busy machine sometimes rejects a subscription. Mainstem gets only one attempt."""
    retries = NATS_ATTEMPTS - 1 if side.broker == NATS else 0
    for _ in range(retries):
        try:
            return measure(context, options, load, side)
        except ClientError as error:
            say(f"{load.name}, {side.column}: {error}; trying again")

    return measure(context, options, load, side)


def is_hopeless(results: Results, load: Load, side: Side) -> bool:
    rate = results.median(load.name, RATE, side.column)
    return side.broker == NATS and rate is not None and rate < HOPELESS_SHARE * load.rate


def run(load: Load, context: Context, options: Namespace) -> None:
    context.results.facts["further settings"] = options.set

    sides = []
    for side in SIDES:
        if side.broker == NATS and not brokers.has_nats():
            context.cell(load.name, side.column, FIGURES, "BENCH_PEERS has no NATS")
        else:
            sides.append(side)

    for round_ in range(context.rounds):
        context.begin_round(load.name, round_)
        first = round_ % len(sides)
        for side in sides[first:] + sides[:first]:
            work = partial(measure_with_retries, context, options, load, side)
            context.cell(load.name, side.column, FIGURES, work)

        sides = [side for side in sides if not is_hopeless(context.results, load.scaled(context.scale), side)]


def cell(results: Results, load: Load, side: Side) -> str:
    """A load counts as sustained only if it was in most rounds."""
    rounds = {figure: results.values.get((load.name, figure, side.column), []) for figure in FIGURES}
    if not rounds[RATE]:
        return "–"

    medians = (results.median(load.name, figure, side.column) for figure in (P50, RATE, CPU, WRITTEN))
    latency, rate, cpu, written = medians
    if len(rounds[CPU]) <= len(rounds[RATE]) / 2:
        return f"Not sustained: {rate:,.0f}/s"

    speed = f"{number(latency)} ms" if load.rate else f"{rate:,.0f}/s"
    return f"**{speed}**; {number(cpu)} µs; {written:,.0f} B"


def table(results: Results) -> str:
    """The manual's table."""
    sides = [side for side in SIDES if side.broker != BASELINE]
    body = [(load.title, *(cell(results, load, side) for side in sides)) for load in LOADS]
    return pages.markdown(("Load", *(side.column for side in sides)), body)
