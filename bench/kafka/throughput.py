"""The Kafka loads."""

import json
import os
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count

from ..cluster.load import CLIENTS, REPLICAS, EncodedLoad, mb_per_s, per_gb
from ..harness import machine, topics
from ..harness.context import CLIENT_SLACK_S, ClientError, say
from ..harness.setups import Target, Values, program
from .load import client

ENCODED = CLIENTS / "produce_encoded.c"
# Records of 1 KiB in a round.
RECORDS = 500_000
CLIENT_LIMIT_S = 20.0
SMALL_RECORD_BYTES = 100
# Room for one small record, and not for two.
SMALL_BATCH_BYTES = 200
# Long enough that what is unsynced at the end is a small share.
REPLICATED_ROUND_FACTOR = 2
# The kernel frees a deleted topic's pages and blocks in the broker's CPU time, and Kafka deletes after a delay.
DELETE_S = 1.2

TOPIC_NUMBERS = count()


@contextmanager
def topic(target: Target, pause_s: float) -> Iterator[str]:
    """A new topic of one partition. Afterwards it is deleted, and the broker has `pause_s` to remove its files."""
    name, port = f"bench-{next(TOPIC_NUMBERS)}", target.nodes[0].kafka_port
    topics.create(port, name, {"file.delete.delay.ms": "0"})
    try:
        yield name
    finally:
        topics.delete(port, name)
        time.sleep(pause_s)


def transfer(target: Target, verb: str, name: str) -> Values:
    """One run of librdkafka, in which every record must get through."""
    records, before = int(RECORDS * target.context.scale), target.cpu_seconds()
    done = client("kafka_load.py", [verb, target.nodes[0].kafka_port, name, records, CLIENT_LIMIT_S], CLIENT_LIMIT_S)
    used = target.cpu_seconds() - before
    if done["error"] or done["records"] != records:
        raise ClientError(f"{verb}: {done['records']} of {records} records: {done['error']}")
    return {"cpu_s_per_gb": used / done["bytes"] * 1e9, "rate": mb_per_s(done)}


def produce(target: Target) -> Values:
    with topic(target, DELETE_S * target.context.scale) as name:
        return transfer(target, "produce", name)


def consume(target: Target) -> Values:
    """From the start of a partition that is in the page cache."""
    with topic(target, DELETE_S * target.context.scale) as name:
        transfer(target, "produce", name)
        return transfer(target, "consume", name)


def small_requests(target: Target) -> Values:
    """Pre-encoded requests, five in flight, whose offsets must be consecutive."""
    encoded = program(ENCODED, target.context.work, f"-DRECORD_BYTES={SMALL_RECORD_BYTES}")
    with topic(target, 0) as name:
        command = list(map(str, [encoded, name, target.seconds, SMALL_BATCH_BYTES, target.nodes[0].kafka_port]))
        before = target.cpu_seconds()
        ran = subprocess.run(command, capture_output=True, text=True, timeout=target.seconds + CLIENT_SLACK_S)
        used = target.cpu_seconds() - before
    if ran.returncode:
        raise ClientError(ran.stderr.strip())
    done = json.loads(ran.stdout.splitlines()[-1])
    return {"cpu_us": used / done["acknowledged"] * 1e6, "rate": done["acknowledged"] / done["seconds"]}


def warm_up(target: Target, seconds: float) -> None:
    """Runs all three loads without pauses, until the JVM has had its time to compile them."""
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        with topic(target, 0) as name:
            produced, consumed = (transfer(target, verb, name)["cpu_s_per_gb"] for verb in ("produce", "consume"))
        small = small_requests(target)["cpu_us"]
        say(f"Kafka warm-up: {produced:.2f} and {consumed:.2f} CPU-s per GB, {small:.1f} CPU-µs per small request")
    machine.wait_for_disk(target.context.work)


def replicated(target: Target) -> Values:
    """MB/s into 12 partitions of three replicas. For the disk: a third of its rate, since the replicas share it."""
    work, seconds = target.context.work, target.seconds * REPLICATED_ROUND_FACTOR
    if target.cluster is None:
        machine.wait_for_disk(work)
        return {"rate": machine.disk_mb_per_s(work, seconds) / REPLICAS}
    try:
        done = EncodedLoad(program(ENCODED, work), seconds).run(target.cluster)
        # The disk's own figure includes its final sync too.
        began = time.monotonic()
        os.sync()
        done["seconds"] += time.monotonic() - began
    finally:
        target.cluster.delete_topics()
        time.sleep(DELETE_S)
    return {"rate": mb_per_s(done), "cpu_s_per_gb": per_gb(done)}
