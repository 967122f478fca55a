"""The latency of a small producer beside a large one, with and without uploads."""

import time
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial

from ..harness import machine, topics
from ..harness.context import ClientError, Context
from ..kafka import neighbours
from . import nodes
from .client import Client
from .sections import DIRECTORY, LOCAL, QUANTILES, S3, SLOWDOWN, UPLOADING, latency_row

SECTION = "uploads"
ROUNDS_MAX = 3
SECONDS, WARM_UP_S = 15, 3
PROBES_PER_S, LOAD_BYTES_PER_S = 200, 50e6
SEGMENT_BYTES = 64 << 20
# Both topics delete local segments at the same rate.
CONFIGS = {
    LOCAL: {"retention.bytes": str(2 * SEGMENT_BYTES)},
    UPLOADING: {"local.retention.bytes": str(2 * SEGMENT_BYTES), "remote.storage.enable": "true"},
}


def run(context: Context) -> None:
    context = replace(context, rounds=min(context.rounds, ROUNDS_MAX))
    for round_ in range(context.rounds):
        context.begin_round(SECTION, round_)
        order = [UPLOADING, LOCAL] if round_ % 2 else [LOCAL, UPLOADING]
        for store in (S3, DIRECTORY):
            rows = [latency_row(store, quantile) for quantile in QUANTILES]
            context.attempt(SECTION, [UPLOADING], rows, partial(compare, context, store, order))


def compare(context: Context, store: str, order: list[str]) -> dict[str, dict[str, float]]:
    cells = {}
    for column in order:
        waits = sorted(probe(context, store, column))
        cells[column] = {latency_row(store, name): waits[int(at * len(waits))] for name, at in QUANTILES.items()}
    return cells | {SLOWDOWN: {row: value / cells[LOCAL][row] for row, value in cells[UPLOADING].items()}}


def probe(context: Context, store: str, column: str) -> list[float]:
    """The milliseconds from when each record was due until its acknowledgement."""
    machine.wait_for_disk(context.work)
    with ExitStack() as stack:
        settings = nodes.s3_settings(stack.enter_context(nodes.s3_server(context))) if store == S3 else {}
        node = stack.enter_context(nodes.node(context, settings))
        configs = {"segment.bytes": str(SEGMENT_BYTES)} | CONFIGS[column]
        topics.create(node.kafka_port, nodes.TOPIC, configs, ((None,),) * 2)
        client = stack.enter_context(closing(Client(node, 1, 1000)))
        batch = neighbours.batch(neighbours.NO_CODEC, 250, 1000)
        load = neighbours.produce(nodes.TOPIC, batch, range(1)), len(batch) / LOAD_BYTES_PER_S
        waits = []
        with neighbours.repeating(node, nodes.TOPIC, [load]):
            began = time.perf_counter()
            for number in range(int((WARM_UP_S + SECONDS * context.scale) * PROBES_PER_S)):
                due = began + number / PROBES_PER_S
                is_late = (idle_s := due - time.perf_counter()) < 0
                time.sleep(max(0.0, idle_s))
                sent = due if is_late else time.perf_counter()
                client.produce(1)
                waits.append((time.perf_counter() - sent) * 1000)
        uploaded = nodes.metric(node, "mainstem_tier_uploaded_bytes_total")
        if column == UPLOADING and uploaded < SECONDS * context.scale * LOAD_BYTES_PER_S / 2:
            raise ClientError(f"only {uploaded / 1e6:.0f} MB were uploaded")
    return waits[WARM_UP_S * PROBES_PER_S :]
