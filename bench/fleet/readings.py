"""The bytes that a small JSON reading takes in the log."""

import random
import subprocess
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from typing import Any

from confluent_kafka import Consumer, TopicPartition

from ..harness import wire
from ..harness.context import CLIENT_SLACK_S, ClientError
from ..harness.setups import REPACKED, Target, Values
from .devices import TOPIC
from .to_kafka import DEVICES

READINGS = 10_000
REPACKS = b"\nmainstem_compaction_repack_segments_total "
# Mainstem's and Kafka's.
SEGMENTS = ("data/log/partitions/*/*/*.log", f"data/{TOPIC}-0/*.log")


def reading(number: int) -> bytes:
    """80 bytes, the same in every run."""
    values, at_ms = random.Random(number), 1_800_000_000_000 + number
    temperature, humidity, battery = values.uniform(15, 30), values.uniform(30, 70), values.uniform(3, 4)
    fields = f'"temperature":{temperature:.2f},"humidity":{humidity:.1f},"battery":{battery:.3f}'
    return f'{{"timestamp":{at_ms},{fields}}}'.encode().ljust(80)


def stored(target: Target) -> Values:
    """The devices take turns, and each waits for the PUBACK of the one before. The topic must be empty."""
    first, last = target.nodes[0], target.nodes[-1]
    readings = [reading(number) for number in range(int(READINGS * target.context.scale))]
    with ExitStack() as stack:
        devices = [(name, stack.enter_context(wire.mqtt_session(first.mqtt_port, name))) for name in DEVICES]
        for number, payload in enumerate(readings):
            name, stream = devices[number % len(devices)]
            stream.sendall(wire.mqtt_publish(f"{TOPIC}/{name}", payload, 1, 1))
            if wire.read_exactly(stream, 4) != bytes([wire.PUBACK, 2, 0, 1]):
                raise ClientError("a reading was not acknowledged")
    if target.setup == REPACKED and enable_repacking(first):
        seal(first)
        wait_repacked(first)
    if consumed(last.kafka_port, len(readings)) != readings:
        raise ClientError("a reading was lost, duplicated, changed or reordered")
    files = [file for pattern in SEGMENTS for file in last.directory.glob(pattern)]
    return {"bytes": sum(file.stat().st_size for file in files) / len(readings)}


def enable_repacking(node: Any) -> bool:
    """Gives the topic what one that a publish creates has. A baseline may be too old for that."""
    if REPACKS not in node.ask("/metrics"):
        return False
    change = ["topic", "alter", TOPIC, "mqtt.history.compression=gzip", "--admin", f"127.0.0.1:{node.admin_port}"]
    subprocess.run([node.binary, *change], check=True, stdout=subprocess.DEVNULL, timeout=CLIENT_SLACK_S)
    return True


def seal(node: Any) -> None:
    """A restart seals the active segments."""
    node.stop()
    node.start()


def wait_for(condition: Callable[[], object], otherwise: str) -> None:
    deadline = time.monotonic() + CLIENT_SLACK_S
    while not condition():
        if time.monotonic() > deadline:
            raise ClientError(otherwise)
        time.sleep(0.1)


def wait_repacked(node: Any) -> None:
    """Until the only sealed segment is repacked, and its first form has left the disk."""

    def is_replaced() -> bool:
        places = [(file.parent, file.name.split("-")[0]) for file in node.directory.glob(SEGMENTS[0])]
        return len(set(places)) == len(places)

    wait_for(lambda: REPACKS + b"1" in node.ask("/metrics"), "nothing was repacked")
    wait_for(is_replaced, "the replaced segment stays on the disk")


def consumed(port: int, count: int) -> list[bytes | None]:
    settings = {"bootstrap.servers": f"127.0.0.1:{port}", "group.id": "bench", "enable.auto.commit": "false"}
    values: list[bytes | None] = []
    deadline = time.monotonic() + CLIENT_SLACK_S
    with closing(Consumer(settings)) as consumer:
        consumer.assign([TopicPartition(TOPIC, 0, 0)])
        while len(values) < count and time.monotonic() < deadline:
            values += [record.value() for record in consumer.consume(count - len(values), 1)]
    return values
