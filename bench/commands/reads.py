"""Commands that print many records, each beside a pipeline of kcat that prints the same records."""

import resource
import shlex
import shutil
import subprocess
from dataclasses import dataclass
from functools import partial

from confluent_kafka import Producer

from ..harness import process, targets, topics
from ..harness.context import ClientError, Context
from .node import reading, running
from .sections import KCAT, MAINSTEM, RATIO, Read

RECORDS, DEVICES = 300_000, 20_000
LIMIT_S = 120
COLUMNS = [MAINSTEM, KCAT, RATIO]
TO_CSV = "jq -r '[.ts, .celsius, .humidity, .state, .seq, tojson] | @csv'"
TO_TREE = "awk '{count[$1]++; last[$1] = $2} END {for (key in count) print key, count[key], last[key]}'"


@dataclass(frozen=True)
class Load:
    """The arguments of `mainstem` and of kcat, and the least number of lines that each must print."""

    ours: str
    theirs: str
    lines: int


def run(context: Context) -> None:
    if missing := [tool for tool in ("kcat", "jq", "awk") if not shutil.which(tool)]:
        context.attempt("reads", COLUMNS, list(Read), f"no {missing[0]}")
        return

    records, devices = int(RECORDS * context.scale), int(DEVICES * context.scale)
    loads = {
        Read.CONSUME: Load("topic consume plain", "-t plain", records),
        Read.CONSUME_ZSTD: Load("topic consume packed", "-t packed", records),
        Read.EXPORT: Load("topic search plain --all-fields --csv", f"-t plain | {TO_CSV}", records),
        Read.TREE: Load("mqtt tree 'plain/#'", f"-t plain -f '%k %s\\n' | {TO_TREE}", devices),
    }
    with running(context) as node:
        fill(node, "plain", 1, "none", records, devices)
        fill(node, "packed", 12, "zstd", records, devices)
        for round_ in range(context.rounds):
            context.begin_round("reads", round_)
            for row, load in loads.items():
                context.attempt("reads", COLUMNS, [row], partial(measure, node, row, load, records))


def fill(node: targets.Mainstem, topic: str, partitions: int, codec: str, records: int, devices: int) -> None:
    topics.create(node.kafka_port, topic, {}, ((None,),) * partitions)
    producer = Producer(
        {
            "bootstrap.servers": f"127.0.0.1:{node.kafka_port}",
            "compression.type": codec,
            "linger.ms": 200,
            "queue.buffering.max.messages": records,
        }
    )
    for number in range(records):
        producer.produce(topic, reading(number), f"dev{number % devices}/temp")
    if producer.flush(LIMIT_S):
        raise ClientError(f"failed to fill {topic}")


def measure(node: targets.Mainstem, row: str, load: Load, records: int) -> dict[str, dict[str, float]]:
    kcat = f"kcat -b 127.0.0.1:{node.kafka_port} -q -C -e -X fetch.wait.max.ms=10 -X queued.min.messages=1000000"
    ours = cpu_seconds(node, f"{shlex.quote(node.binary)} {load.ours} --admin 127.0.0.1:{node.admin_port}", load.lines)
    theirs = cpu_seconds(node, f"{kcat} {load.theirs}", load.lines)
    return {MAINSTEM: {row: ours / records * 1e6}, KCAT: {row: theirs / records * 1e6}, RATIO: {row: ours / theirs}}


def cpu_seconds(node: targets.Mainstem, pipeline: str, lines: int) -> float:
    """What the node and the pipeline use together."""

    def used() -> float:
        children = resource.getrusage(resource.RUSAGE_CHILDREN)
        return float(process.cpu_seconds(node.pid)) + children.ru_utime + children.ru_stime

    before = used()
    command = ["bash", "-o", "pipefail", "-c", f"{pipeline} | wc -l"]
    printed = int(subprocess.run(command, capture_output=True, timeout=LIMIT_S, check=True).stdout)
    if printed < lines:
        raise ClientError(f"{printed} lines instead of {lines}: {pipeline}")
    return used() - before
