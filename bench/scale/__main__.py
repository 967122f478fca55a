"""`make bench CASE=scale`: 10,000 partitions on three nodes, and many topics and routes. See bench/README.md."""

import json
import signal
import sys
import time
from functools import partial
from typing import Any
from urllib.request import Request, urlopen

from confluent_kafka import Producer
from confluent_kafka.admin import NewTopic  # type: ignore[attr-defined]

from ..harness import topics
from ..harness.clusters import MainstemCluster
from ..harness.context import ClientError, Context
from ..harness.process import resident_mib
from ..harness.results import Section
from ..harness.run import Suite, main
from ..harness.setups import MAINSTEM_DEFAULT, Target, binary_of, running
from . import bystanders, changes

TOPICS, PARTITIONS, REPLICAS = 10, 1000, 3
LIMIT_S = 120
MAINSTEM = "Mainstem"
FAIL_OVER = "fail-over after kill -9, s"
MEMORY = "resident memory of the largest node, MB"
SECTION = Section(
    "scale",
    "10,000 partitions on three nodes",
    (MAINSTEM,),
    (FAIL_OVER, MEMORY),
    "Three replicas and one record in each partition. Fail-over lasts until every partition has a leader again.",
)
COUNTS = {"topics": 300, "routes": 100}
CREATION = Section(
    "creation",
    "CPU to create topics and MQTT routes on one node",
    ("N", "10 N"),
    tuple(f"{kind}, CPU s" for kind in COUNTS),
    "N is 300 topics of one partition, or 100 routes into one topic. Each is created by a request of its own.",
)
AIMS = {FAIL_OVER: (MAINSTEM, "most", 5, ""), MEMORY: (MAINSTEM, "most", 300, "")}


def write_everywhere(cluster: Any, partitions: int) -> None:
    """One acknowledged record in each partition."""
    errors: list[object] = []
    producer = Producer({"bootstrap.servers": cluster.bootstrap, "enable.idempotence": True, "log_level": 0})
    for topic in range(TOPICS):
        for partition in range(partitions):
            producer.produce(f"t{topic}", b"x", partition=partition, on_delivery=lambda error, _: errors.append(error))
    if producer.flush(LIMIT_S) or any(errors):
        raise ClientError(f"not every partition took a record: {set(map(str, errors))}")


def fail_over_s(cluster: Any, victim: int) -> float:
    began = time.monotonic()
    cluster.nodes[victim].stop(signal.SIGKILL)
    while time.monotonic() < began + LIMIT_S:
        status = cluster.status(cluster.running()[0])
        if victim in status.get("fenced", ()) and status["leaderless"] == 0:
            return time.monotonic() - began
        time.sleep(0.1)
    raise ClientError(f"partitions have no leader after {LIMIT_S} s")


def measure(context: Context) -> dict[str, dict[str, float]]:
    partitions = max(1, int(PARTITIONS * context.scale))
    cluster: Any = MainstemCluster(context.work / "scale", binary_of("BROKER_BINARY"))
    try:
        cluster.start()
        for topic in range(TOPICS):
            topics.create(cluster.kafka_port, f"t{topic}", {}, ((None,) * REPLICAS,) * partitions)
        write_everywhere(cluster, partitions)
        memory = max(resident_mib(node.pid) for node in cluster.running()) * 2**20 / 1e6
        seconds = fail_over_s(cluster, cluster.leader())
        write_everywhere(cluster, partitions)
        return {MAINSTEM: {FAIL_OVER: seconds, MEMORY: memory}}
    finally:
        cluster.stop()


def run(context: Context, _round: int) -> None:
    context.attempt("scale", [MAINSTEM], [FAIL_OVER, MEMORY], partial(measure, context))


def create(target: Target, kind: str, count: int) -> None:
    node = target.nodes[0]
    client = topics.admin(node.kafka_port)
    url = f"http://127.0.0.1:{node.admin_port}/api/v1/mqtt/routes/add"
    for name in (f"t_{number}" for number in range(count)):
        if kind == "topics":
            client.create_topics([NewTopic(name, 1, 1)])[name].result(LIMIT_S)
        else:
            body = json.dumps({"filter": f"site/{name}/#", "topic": "routed"}).encode()
            urlopen(Request(url, body, {"Content-Type": "application/json"}), timeout=LIMIT_S).close()


def creation_cpu(context: Context, kind: str, count: int) -> dict[str, dict[str, float]]:
    values = {}
    for column, factor in zip(CREATION.columns, (1, 10), strict=True):
        with running(context, MAINSTEM_DEFAULT, binary_of("BROKER_BINARY"), 0) as target:
            before = target.cpu_seconds()
            create(target, kind, factor * max(1, int(count * min(context.scale, 1))))
            values[column] = {f"{kind}, CPU s": target.cpu_seconds() - before}
    return values


def run_creation(context: Context, _round: int) -> None:
    for (kind, count), row in zip(COUNTS.items(), CREATION.rows, strict=True):
        context.attempt("creation", CREATION.columns, [row], partial(creation_cpu, context, kind, count))


SUITE = Suite(
    program="CASE=scale scripts/bench",
    description="Fail-over and memory with 10,000 partitions on three nodes; CPU of metadata changes and of connects",
    sections=(SECTION, CREATION, changes.SECTION, bystanders.SECTION),
    work={"scale": run, "creation": run_creation, "changes": changes.run, "bystanders": bystanders.run},
    free_bytes_min=lambda names: 5 << 30,
    minutes=15,
    verdict=lambda results: results.verdict(AIMS),
)

sys.exit(main(SUITE))
