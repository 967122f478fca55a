"""A link drains a backlog to another node, through a proxy with a round trip of 100 ms."""

import random
import time
from contextlib import ExitStack, closing
from functools import partial
from typing import Any

from confluent_kafka import Consumer, Producer, TopicPartition

from harness.bad_line import BadLine

from ..fleet import to_kafka
from ..fleet.devices import TOPIC
from ..harness import process, targets, topics
from ..harness.context import CLIENT_SLACK_S, ClientError, Context
from ..harness.setups import NO_FSYNC, Values, binary_of, directory
from . import link
from .sections import ALLOWED, BACKLOGS, MEMORY, OF_ALLOWED, RATE

ROUND_TRIP_S = 0.1
PAYLOAD_BYTES = 200
MQTT_WINDOW = 2000
# A record has a key of about 11 bytes, and 10 bytes of lengths and deltas.
KAFKA_WINDOW = 5 * (512 << 10) // (PAYLOAD_BYTES + 21)
LOOK_EVERY_S = 0.01
COLUMNS = [RATE, ALLOWED, OF_ALLOWED, MEMORY]


def run(context: Context, scheme: str) -> None:
    section = f"drain-{scheme}"
    for round_ in range(context.rounds):
        context.begin_round(section, round_)
        for row in BACKLOGS:
            context.attempt(section, COLUMNS, [row], partial(measure, context, scheme, row))


def measure(context: Context, scheme: str, row: str) -> dict[str, Values]:
    count = int(BACKLOGS[row] * context.scale)
    with ExitStack() as stack:
        line_port, far_port = targets.free_ports(2)
        listener = f"--set=kafka.listeners=far://127.0.0.1:{far_port}"
        advertised = f"--set=kafka.advertised.listeners=far://127.0.0.1:{line_port}"
        remote = start(stack, context, listener, advertised, f"--set=mqtt.receive.maximum={MQTT_WINDOW}")
        local = start(stack, context)
        stack.enter_context(BadLine(far_port if scheme == "kafka" else remote.mqtt_port, line_port, ROUND_TRIP_S / 2))
        fill(local, count)
        consumer = stack.enter_context(closing(Consumer({**client(remote), "group.id": "bench"})))
        before_mib = process.resident_mib(local.pid)
        out = [TOPIC] if scheme == "kafka" else [f"{TOPIC}/#", "--max-inflight", str(MQTT_WINDOW)]
        link.add(local, "--url", f"{scheme}://127.0.0.1:{line_port}", "--from", "earliest", "--out", *out)
        rate, peak_mib = follow(consumer, local, count)
        check(consumer, count)
    allowed = (KAFKA_WINDOW if scheme == "kafka" else MQTT_WINDOW) / ROUND_TRIP_S
    figures = {RATE: rate, ALLOWED: allowed, OF_ALLOWED: rate / allowed, MEMORY: peak_mib - before_mib}
    return {column: {row: value} for column, value in figures.items()}


def start(stack: ExitStack, context: Context, *settings: str) -> Any:
    node = targets.Mainstem(directory(context), binary_of("BROKER_BINARY"), (*NO_FSYNC, *settings))
    stack.callback(node.erase)
    to_kafka.started(stack, node)
    topics.create(node.kafka_port, TOPIC, {})
    return node


def client(node: Any) -> dict[str, Any]:
    return {"bootstrap.servers": f"127.0.0.1:{node.kafka_port}"}


def fill(node: Any, count: int) -> None:
    """Each payload is its number, and hexadecimal digits that compress to half."""
    producer, values = Producer({**client(node), "enable.idempotence": True}), random.Random(1)
    for number in range(count):
        payload = f"{number:08}{values.randbytes(PAYLOAD_BYTES // 2 - 4).hex()}"
        producer.produce(TOPIC, payload, to_kafka.DEVICES[number % len(to_kafka.DEVICES)])
        if number % 50_000 == 0:
            producer.flush()
    producer.flush()


def follow(consumer: Consumer, local: Any, count: int) -> tuple[float, float]:
    """Messages a second, and the node's peak memory. The time includes a round trip for the first window."""
    began, changed, arrived, peak_mib = 0.0, time.monotonic(), 0, 0.0
    while arrived < count:
        time.sleep(LOOK_EVERY_S)
        _, end = consumer.get_watermark_offsets(TopicPartition(TOPIC, 0), CLIENT_SLACK_S)
        peak_mib = max(peak_mib, process.resident_mib(local.pid))
        if end > arrived:
            arrived, changed = end, time.monotonic()
            began = began or changed - ROUND_TRIP_S
        elif time.monotonic() > changed + CLIENT_SLACK_S:
            raise ClientError(f"the link stalled after {arrived} of {count} messages")
    return count / (changed - began), peak_mib


def check(consumer: Consumer, count: int) -> None:
    consumer.assign([TopicPartition(TOPIC, 0, 0)])
    for first in range(0, count, 10_000):
        expected = range(first, min(first + 10_000, count))
        records = consumer.consume(len(expected), CLIENT_SLACK_S)
        if [int((record.value() or b"")[:8]) for record in records] != list(expected):
            raise ClientError("a message was lost, duplicated or reordered")
