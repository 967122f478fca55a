"""What one node needs for 10,000 partitions that hold data, and 500 groups that read them."""

import os
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from confluent_kafka import Consumer, ConsumerGroupTopicPartitions, Producer
from confluent_kafka.cimpl import NewTopic

from ..harness import process, targets, topics, wire
from ..harness.context import ClientError, Context, say
from . import brokers, neighbours
from .sections import MAINSTEM, WAITING_CPU, Scale

SECTION = "partitions"
TOPICS, PARTITIONS_PER_TOPIC, GROUPS_PER_TOPIC = 100, 100, 5
# 82 MB in all: more than the tail cache keeps at this rate.
BATCHES, RECORDS_PER_BATCH, RECORD_BYTES = 2, 4, 1024
RECORDS_PER_S = 5000
RECORDS_PER_PARTITION = BATCHES * RECORDS_PER_BATCH
# Of 1 MB each.
BURST_BATCHES = 300
READERS_AT_ONCE = 100
SETTLE_S, IDLE_S = 3.0, 4.0
LIMIT_S = 120.0


def run(context: Context) -> None:
    """Once: these figures hardly vary."""
    context.cell(SECTION, MAINSTEM, list(Scale), partial(measure, context))


def run_waiting(context: Context) -> None:
    """The same groups on empty partitions, without the other figures."""
    with brokers.node(context, "always") as node:
        _, groups = create_topics(context, node)
        with caught_up(node, groups, 0):
            time.sleep(SETTLE_S)
            for _ in range(context.rounds):
                context.results.add("waiting", MAINSTEM, {WAITING_CPU: idle_percent(node)})


def create_topics(context: Context, node: targets.Mainstem) -> tuple[list[str], dict[str, str]]:
    """Returns their names, and the topic of each group."""
    names = [f"many-{number}" for number in range(int(TOPICS * context.scale))]
    admin = topics.admin(node.kafka_port)
    for created in admin.create_topics([NewTopic(name, PARTITIONS_PER_TOPIC, 1) for name in names]).values():
        created.result(LIMIT_S)
    return names, {f"{name}-{number}": name for name in names for number in range(GROUPS_PER_TOPIC)}


def measure(context: Context) -> dict[str, float]:
    rows: dict[str, float] = {}
    with brokers.node(context, "always") as node:
        names, groups = create_topics(context, node)
        fill(node, names)
        rows[Scale.IDLE_CPU] = idle_percent(node)
        rows[Scale.WITH_DATA] = megabytes(node, "VmRSS")
        say(f"starting {len(groups)} groups")
        with caught_up(node, groups, RECORDS_PER_PARTITION):
            rows[Scale.POLLED_CPU] = idle_percent(node)
            rows[Scale.WITH_GROUPS] = megabytes(node, "VmRSS")
            rows[Scale.DESCRIPTORS] = len(os.listdir(f"/proc/{node.pid}/fd"))
            rows[Scale.THREADS] = len(os.listdir(f"/proc/{node.pid}/task"))
            burst(node, int(BURST_BATCHES * context.scale))
            rows[Scale.PEAK] = megabytes(node, "VmHWM")
        began = time.monotonic()
        node.stop()
        rows[Scale.STOP] = time.monotonic() - began
        rows[Scale.START] = node.start() / 1000
        check_offsets(node, groups)
        rows[Scale.RESTARTED] = megabytes(node, "VmRSS")
    return rows


def fill(node: targets.Mainstem, names: list[str]) -> None:
    """By an idempotent producer, so that each partition has producer state."""
    errors: list[object] = []
    producer = Producer({
        "bootstrap.servers": f"127.0.0.1:{node.kafka_port}",
        "enable.idempotence": True,
        "delivery.report.only.error": True,
        "on_delivery": lambda error, _: errors.append(error),
    })  # fmt: skip
    producer.list_topics(timeout=LIMIT_S)
    value = os.urandom(RECORD_BYTES)
    for _ in range(BATCHES):
        for name in names:
            time.sleep(PARTITIONS_PER_TOPIC * RECORDS_PER_BATCH / RECORDS_PER_S)
            for record in range(PARTITIONS_PER_TOPIC * RECORDS_PER_BATCH):
                producer.produce(name, value, partition=record // RECORDS_PER_BATCH)
        if producer.flush(LIMIT_S) or errors:
            raise ClientError(f"records were not acknowledged: {errors[:1]}")


def burst(node: targets.Mainstem, batches: int) -> None:
    """Fast enough to fill the tail cache to its limit, on every I/O shard."""
    records = neighbours.batch(neighbours.NO_CODEC, 950, RECORD_BYTES)
    with brokers.topic(node, PARTITIONS_PER_TOPIC) as topic, wire.connect(node.kafka_port) as stream:
        for number in range(batches):
            partition = number % PARTITIONS_PER_TOPIC
            stream.sendall(neighbours.produce(topic, records, range(partition, partition + 1)))
        stream.settimeout(LIMIT_S)
        for _ in range(batches):
            wire.read_exactly(stream, int.from_bytes(wire.read_exactly(stream, 4)))


@contextmanager
def caught_up(node: targets.Mainstem, groups: dict[str, str], records: int) -> Iterator[None]:
    """Each group has one member, which has read and committed `records` of each partition, and goes on fetching."""
    settings = {
        "bootstrap.servers": f"127.0.0.1:{node.kafka_port}",
        "auto.offset.reset": "earliest",
        "enable.auto.commit": False,
    }
    consumers = [Consumer({**settings, "group.id": group}) for group in groups]
    with ThreadPoolExecutor(READERS_AT_ONCE) as pool:
        try:
            list(pool.map(partial(catch_up, time.monotonic() + LIMIT_S, records), consumers, groups.values()))
            yield
        finally:
            list(pool.map(Consumer.close, consumers))


def catch_up(deadline: float, records: int, consumer: Consumer, topic: str) -> None:
    consumer.subscribe([topic])
    unread = PARTITIONS_PER_TOPIC * records
    while unread or not consumer.assignment():
        if time.monotonic() > deadline:
            raise ClientError(f"a group has no partitions, or has not read {unread} records")
        unread -= sum(not message.error() for message in consumer.consume(max(unread, 1), 0.2))
    if records:
        consumer.commit(asynchronous=False)


def check_offsets(node: targets.Mainstem, groups: dict[str, str]) -> None:
    admin = topics.admin(node.kafka_port)
    for group in groups:
        found = admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions(group)])[group].result(LIMIT_S)
        if [partition.offset for partition in found.topic_partitions] != [RECORDS_PER_PARTITION] * PARTITIONS_PER_TOPIC:
            raise ClientError(f"group {group} has lost offsets")


def idle_percent(node: targets.Mainstem) -> float:
    """Of one core."""
    before = process.cpu_seconds(node.pid)
    time.sleep(IDLE_S)
    return float(process.cpu_seconds(node.pid) - before) / IDLE_S * 100


def megabytes(node: targets.Mainstem, field: str) -> float:
    status = dict(line.split(":", 1) for line in Path(f"/proc/{node.pid}/status").read_text().splitlines())
    return int(status[field].split()[0]) * 1024 / 1e6
