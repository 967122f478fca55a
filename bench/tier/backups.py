"""The rate and the memory of a backup, beside plain PUTs, and what a second one sends."""

import re
import subprocess
import time
from contextlib import closing
from dataclasses import replace
from functools import partial

from ..harness import machine, process, targets, topics
from ..harness.context import ClientError, Context
from . import nodes
from .client import Client
from .cold_reads import RECORDS, VALUE_BYTES, curl
from .sections import BACKUP_MEMORY, BACKUP_RATE, BACKUP_SIZES, OF_PUT, PUT_RATE, RESENT

SECTION = "backups"
ROUNDS_MAX = 3
PACK_BYTES = 32 << 20
URL = f"s3://{nodes.BUCKET}/backups"
SETTINGS: nodes.Settings = {"mainstem.backup.bytes.per.second": 1 << 40}


def run(context: Context) -> None:
    context = replace(context, rounds=min(context.rounds, ROUNDS_MAX))
    for round_ in range(context.rounds):
        context.begin_round(SECTION, round_)
        for row in BACKUP_SIZES:
            context.attempt(SECTION, [BACKUP_RATE], [row], partial(measure, context, row))


def measure(context: Context, row: str) -> dict[str, dict[str, float]]:
    size = int(BACKUP_SIZES[row] * context.scale)
    with nodes.s3_server(context) as port, nodes.node(context, nodes.s3_settings(port) | SETTINGS) as node:
        topics.create(node.kafka_port, nodes.TOPIC, {})
        with closing(Client(node, RECORDS, VALUE_BYTES)) as client:
            for _ in range(size // len(client.batch)):
                client.produce()
        machine.wait_for_disk(context.work)
        put = put_mb_per_s(context, port, size)
        machine.wait_for_disk(context.work)
        seconds, mib = back_up(node)
        first = stored(port)
        back_up(node)
        resent = sum(length for key, length in stored(port).items() if key not in first)
    total = sum(first.values())
    rate = total / 1e6 / seconds
    cells = {BACKUP_RATE: rate, PUT_RATE: put, OF_PUT: rate / put, BACKUP_MEMORY: mib, RESENT: 100 * resent / total}
    return {column: {row: value} for column, value in cells.items()}


def back_up(node: targets.Mainstem) -> tuple[float, float]:
    """The seconds that it takes, and the most MiB that it adds to the node's resident memory."""
    command = [node.binary, "backup", "--to", URL, "--admin", f"127.0.0.1:{node.admin_port}"]
    idle = peak = process.resident_mib(node.pid)
    began = time.perf_counter()
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as backup:
        while backup.poll() is None and time.perf_counter() - began < nodes.LIMIT_S:
            peak = max(peak, process.resident_mib(node.pid))
            time.sleep(0.01)
        backup.kill()
    if backup.returncode:
        raise ClientError(f"mainstem backup ended with {backup.returncode}")
    return time.perf_counter() - began, peak - idle


def stored(port: int) -> dict[str, int]:
    """The size of each object of the backups. They fit one page."""
    listing = curl(port, "?list-type=2&prefix=backups").decode()
    return {key: int(size) for key, size in re.findall(r"<Key>([^<]+)</Key>.*?<Size>(\d+)</Size>", listing)}


def put_mb_per_s(context: Context, port: int, size: int) -> float:
    """One connection writes as many bytes, in objects of a pack's size."""
    file, count = context.work / "object", max(1, size // PACK_BYTES)
    file.write_bytes(bytes(PACK_BYTES))
    began = time.perf_counter()
    curl(port, *["plain"] * count, options=("-T", str(file)) * count, payload="UNSIGNED-PAYLOAD")
    seconds = time.perf_counter() - began
    file.unlink()
    return count * PACK_BYTES / 1e6 / seconds
