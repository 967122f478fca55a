"""How much a cluster takes, at which cost, and how soon it answers at half of that."""

import os
import time
from functools import partial
from itertools import cycle, islice
from math import inf

from ..harness import machine
from ..harness.context import say
from .load import (
    RECORD_BYTES, REPLICAS, EncodedLoad, Load, begin_round, client_share, encoded_client, library_client, mb_per_s,
    per_gb,
)  # fmt: skip
from .sections import (
    BATCH, CLIENT, DISK, ENCODED, ENCODED_CPU, KAFKA, LONG, LONG_CPU, OURS, OURS_ONE, OURS_OS, P50, P99, P999, PEAK,
    PEAK_CPU, RATE, RATE_CPU, SMALL, SMALL_CPU, TO_KAFKA, TO_ONE, UNWRITTEN, WRITTEN,
)  # fmt: skip

LARGE_ROWS = (PEAK, PEAK_CPU, CLIENT, BATCH, UNWRITTEN)
SMALL_ROWS = (SMALL, SMALL_CPU)
ENCODED_ROWS = (ENCODED, ENCODED_CPU)
SUSTAINED_ROWS = (LONG, LONG_CPU, WRITTEN)
LATENCY_ROWS = (RATE, P50, P99, P999, RATE_CPU, CLIENT)
# Of these there are ratios.
COMPARED = (PEAK, PEAK_CPU, SMALL, SMALL_CPU, ENCODED, ENCODED_CPU, *SUSTAINED_ROWS, P50, P99, P999, RATE_CPU)

SMALL_BYTES = 64 << 10

PEAK_SECONDS, SUSTAINED_SECONDS = 5.0, 20.0
# Before anything counts: so long at a time, so often at most, until so many in a row were not that much cheaper
# than the cheapest before.
WARM_UP_SECONDS, WARM_UPS_MAX, SETTLED, SETTLED_RUNS = 10.0, 18, 0.95, 3
LATENCY_SECONDS = 6.0
SECONDS_MIN = 1.5

# Column: whose cluster it is, and what its topic is.
TOPICS = {
    OURS: ("mainstem", {}),
    OURS_OS: ("mainstem", {"configs": {"mainstem.flush": "os"}}),
    OURS_ONE: ("mainstem", {"replicas": 1, "configs": {"min.insync.replicas": "1"}}),
    KAFKA: ("kafka", {}),
}


def seconds(context, full):
    """With --quick less."""
    return max(SECONDS_MIN, full * context.scale)


def measure(context, section, rows, round_, names, work):
    """Calls `work(cluster, what its Load has)` for each column, another one first in each round, and adds the
    ratios of this round."""
    found = {}
    turn = round_ % len(names)
    for column in names[turn:] + names[:turn]:
        name, topic = TOPICS[column]
        cluster = getattr(context.fleet, name)

        def measured(column=column, cluster=cluster, topic=topic):
            found[column] = work(cluster, topic)
            return found[column]

        context.cell(section, column, rows, measured if cluster else context.absent(name))
    for ratio, other in ((TO_ONE, OURS_ONE), (TO_KAFKA, KAFKA)):
        if OURS in found and other in found:
            ratios = {row: found[OURS][row] / found[other][row] for row in found[OURS] if row in COMPARED}
            context.results.add(section, ratio, ratios)


def warm_up(context):
    """Each cluster takes what it can until that becomes no cheaper: a JVM compiles for minutes where it has to
    share the processor."""
    library, length = library_client(context), seconds(context, WARM_UP_SECONDS)
    loads = (
        Load(library, length),
        Load(library, length, batch_bytes=SMALL_BYTES),
        EncodedLoad(encoded_client(context), length),
    )
    for cluster in context.fleet.running():
        settle(context, loads, cluster)


def settle(context, loads, cluster):
    """Runs them in turn until that becomes no cheaper. A run that fails is reported, and does not leave the cluster
    cold."""
    cheapest, settled = [inf] * len(loads), 0
    for number, load in islice(cycle(enumerate(loads)), WARM_UPS_MAX):
        told = context.warm_up("peak", partial(load.run, cluster))
        context.warm_up("peak", cluster.delete_topics)
        if told is None:
            continue
        cost = per_gb(told)
        say(f"warm-up of {type(cluster).__name__}: {mb_per_s(told):.0f} MB/s, {cost:.1f} CPU-s per GB")
        settled = 0 if cost < SETTLED * cheapest[number] else settled + 1
        cheapest[number] = min(cost, cheapest[number])
        if settled == SETTLED_RUNS:
            break


def peak(context, _options):
    """All columns once in every round."""
    library, encoded = library_client(context), encoded_client(context)
    length = seconds(context, PEAK_SECONDS)
    warm_up(context)
    for round_ in range(context.rounds):
        begin_round(context, "peak", round_)
        columns = [OURS, OURS_OS, OURS_ONE, KAFKA]
        measure(context, "peak", LARGE_ROWS, round_, columns, partial(large, library, length))
        measure(context, "peak", SMALL_ROWS, round_, [OURS, KAFKA], partial(small, library, length))
        measure(context, "peak", ENCODED_ROWS, round_, [OURS, KAFKA], partial(ahead, encoded, length))
        context.cell("peak", OURS, [DISK], partial(disk, context.work, length))


def large(program, length, cluster, topic):
    """Batches as librdkafka makes them by default."""
    load = Load(program, length, **topic)
    told = load.run(cluster)
    return {
        PEAK: mb_per_s(told),
        PEAK_CPU: per_gb(told),
        CLIENT: client_share(told),
        BATCH: told["batch_bytes"] / 1024,
        UNWRITTEN: machine.unwritten_bytes() / (told["bytes"] * load.replicas),
    }


def small(program, length, cluster, topic):
    """Batches of 64 KiB."""
    told = Load(program, length, batch_bytes=SMALL_BYTES, **topic).run(cluster)
    return {SMALL: mb_per_s(told), SMALL_CPU: per_gb(told)}


def ahead(program, length, cluster, topic):
    """Batches of 1 MB that are encoded ahead."""
    told = EncodedLoad(program, length, **topic).run(cluster)
    return {ENCODED: mb_per_s(told), ENCODED_CPU: per_gb(told)}


def disk(directory, length):
    """All replicas share it: no cluster takes more for long."""
    machine.wait_for_disk(directory)
    return {DISK: machine.disk_mb_per_s(directory, length) / REPLICAS}


def peaks(context):
    """MB/s of both clusters by the first table, which has warmed them up; none without it."""
    return [context.results.median("peak", PEAK, column) for column in (OURS, KAFKA)]


def sustained(context, _options):
    """Both columns once in every round."""
    work = partial(written, library_client(context), seconds(context, SUSTAINED_SECONDS))
    if not any(peaks(context)):
        warm_up(context)
    for round_ in range(context.rounds):
        begin_round(context, "sustained", round_)
        measure(context, "sustained", SUSTAINED_ROWS, round_, [OURS, KAFKA], work)


def written(program, length, cluster, topic):
    """As `large`, and then what the disk is behind."""
    told = Load(program, length, **topic).run(cluster)
    began = time.monotonic()
    os.sync()
    until_synced = {**told, "seconds": told["seconds"] + time.monotonic() - began}
    return {LONG: mb_per_s(told), LONG_CPU: per_gb(told), WRITTEN: mb_per_s(until_synced)}


def half(context, program):
    """Records a second: half of the lower one's most, by the first table or, without it, one short run."""
    most = peaks(context)
    if not any(most):
        warm_up(context)
        length = seconds(context, PEAK_SECONDS)
        most = [large(program, length, cluster, {})[PEAK] for cluster in context.fleet.running()]
    return int(min(found for found in most if found) * 1e6 / RECORD_BYTES / 2)


def latency(context, _options):
    """All columns once in every round."""
    program = library_client(context)
    work = partial(latency_of, program, seconds(context, LATENCY_SECONDS), half(context, program))
    for round_ in range(context.rounds):
        begin_round(context, "latency", round_)
        measure(context, "latency", LATENCY_ROWS, round_, [OURS, OURS_OS, KAFKA], work)


def latency_of(program, length, rate, cluster, topic):
    told = Load(program, length, rate, **topic).run(cluster)
    return {
        RATE: mb_per_s(told),
        P50: told["p50_ms"],
        P99: told["p99_ms"],
        P999: told["p999_ms"],
        RATE_CPU: per_gb(told),
        CLIENT: client_share(told),
    }
