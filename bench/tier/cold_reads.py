"""How fast a consumer reads history that only the store has, beside a plain GET of the same objects."""

import hashlib
import re
import subprocess
import time
from contextlib import closing, nullcontext
from dataclasses import replace
from functools import partial

from ..harness import machine, process, targets, topics
from ..harness.context import ClientError, Context
from . import nodes
from .client import Client
from .distance import distant
from .sections import COLD_READS, CONSUMING, CPU, OF_STORE, REQUESTS, STORE, STORING, TIERED

SECTION = "cold-reads"
ROUNDS_MAX = 3
BYTES, SEGMENT_BYTES = 1 << 30, 256 << 20
# Batches of 64 kB.
RECORDS, VALUE_BYTES = 64, 1000
CONFIGS = {"remote.storage.enable": "true", "local.retention.bytes": "0"}
EMPTY_PAYLOAD = hashlib.sha256().hexdigest()


def run(context: Context) -> None:
    context = replace(context, rounds=min(context.rounds, ROUNDS_MAX))
    with nodes.s3_server(context) as port, nodes.node(context, nodes.s3_settings(port)) as node:
        configs = CONFIGS | {"segment.bytes": str(int(SEGMENT_BYTES * context.scale))}
        topics.create(node.kafka_port, nodes.TOPIC, configs)
        with closing(Client(node, RECORDS, VALUE_BYTES)) as client:
            for _ in range(int(BYTES * context.scale * 1.07) // len(client.batch)):
                client.produce()
        end = nodes.wait_dropped(node)
        count_requests(context, node, STORING)
        packs = re.findall(r"<Key>([^<]+\.pack)</Key>", curl(port, "?list-type=2").decode())
        get_mb_per_s(port, packs)
        for round_ in range(context.rounds):
            context.begin_round(SECTION, round_)
            for row in COLD_READS:
                work = partial(compare, context, node, port, packs, end, row)
                context.attempt(SECTION, [TIERED], [row], work)


def compare(
    context: Context, node: targets.Mainstem, port: int, packs: list[str], end: int, row: str
) -> dict[str, dict[str, float]]:
    bytes_max, limit = COLD_READS[row]
    with distant(port, limit) if limit else nullcontext(port) as endpoint:
        # The start empties the cache.
        node.stop()
        node.arguments = nodes.arguments(nodes.s3_settings(endpoint))
        node.start()
        nodes.wait(lambda: nodes.metric(node, "mainstem_tier_up"), "the store is up")
        machine.wait_for_disk(context.work)
        store = get_mb_per_s(endpoint, packs)
        tiered, cpu = fetch_all(node, end, bytes_max)
        count_requests(context, node, CONSUMING)
    return {TIERED: {row: tiered}, STORE: {row: store}, OF_STORE: {row: tiered / store}, CPU: {row: cpu}}


def count_requests(context: Context, node: targets.Mainstem, column: str) -> None:
    """Those since the node's start, health checks included."""
    gib = nodes.status(node)["tier_bytes"] / (1 << 30)
    for row, operations in REQUESTS.items():
        count = sum(nodes.metric(node, "mainstem_tier_requests_total", f'op="{op}"') for op in operations)
        context.results.add("requests", column, {row: count / gib})


def fetch_all(node: targets.Mainstem, end: int, bytes_max: int) -> tuple[float, float]:
    """MB/s, and the node's CPU seconds for each GB."""
    with closing(Client(node, RECORDS, VALUE_BYTES)) as client:
        offset, cpu_s, began = 0, process.cpu_seconds(node.pid), time.perf_counter()
        while offset < end:
            offset = client.fetch(offset, bytes_max)
            if time.perf_counter() - began > nodes.LIMIT_S:
                raise ClientError(f"the consumer is stuck at offset {offset}")
        seconds, mb = time.perf_counter() - began, offset // RECORDS * len(client.batch) / 1e6
    if nodes.metric(node, "mainstem_tier_downloaded_bytes_total") < end // RECORDS * len(client.batch):
        raise ClientError("the records did not come from the store")
    return mb / seconds, (process.cpu_seconds(node.pid) - cpu_s) * 1000 / mb


def get_mb_per_s(port: int, packs: list[str]) -> float:
    """One connection reads each pack whole."""
    began = time.perf_counter()
    sizes = curl(port, *packs, options=("-w", "%{size_download}\n", *("-o", "/dev/null") * len(packs)))
    return sum(map(int, sizes.split())) / 1e6 / (time.perf_counter() - began)


def curl(port: int, *paths: str, options: tuple[str, ...] = (), payload: str = EMPTY_PAYLOAD) -> bytes:
    command = ["curl", "-q", "-fsS", "--noproxy", "*", "--aws-sigv4", "aws:amz:us-east-1:s3", *options]
    command += ["-u", f"{nodes.KEY_ID}:{nodes.SECRET}", "-H", f"x-amz-content-sha256: {payload}"]
    command += [f"http://127.0.0.1:{port}/{nodes.BUCKET}/{path}" for path in paths]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, timeout=nodes.LIMIT_S).stdout
