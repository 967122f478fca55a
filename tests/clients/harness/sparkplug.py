"""Sparkplug edge nodes on two libraries, small payloads without a library, and the topic of decoded metrics."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from .api import Api
from .broker import Broker
from .process import CLIENTS, HERE, node_environment
from .wait import until

LIBRARIES = ("pysparkplug", "npm")
METRICS = "metrics"
DECODER = {"mqtt.sparkplug.metrics.topic": METRICS}
CERTIFICATES = "$sparkplug/certificates/"
SKIPPED = "mainstem_mqtt_sparkplug_skipped_total"
LIMIT_S = 90.0


class EdgeNode:
    """A library's edge node in a process of its own. It has the library's name, and a device `pump`."""

    def __init__(self, library: str, node: Broker, group: str) -> None:
        if library == "npm":
            command, environment = ["node", str(HERE / "node" / "sparkplug_node.js")], node_environment()
        else:
            command = [sys.executable, "-P", str(Path(__file__).with_name("sparkplug_node.py"))]
            environment = {**os.environ, "PYTHONPATH": str(CLIENTS / "sparkplug")}
        command += [node.host, str(node.mqtt_port), group, library]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, env=environment, text=True)

    def send(self, kind: str, device: str | None, *metrics: dict[str, Any], algorithm: str | None = None) -> None:
        order = {"kind": kind, "device": device, "metrics": metrics, "algorithm": algorithm}
        print(json.dumps(order), file=self.process.stdin, flush=True)

    def be_born(self, *names: str) -> None:
        """Each name's position is its alias."""
        self.send("Birth", None)
        declared = ({"name": name, "alias": at, "type": "Int32", "value": 0} for at, name in enumerate(names))
        self.send("Birth", "pump", *declared)

    def report(self, *values: int) -> None:
        self.send("Data", "pump", *({"alias": at, "type": "Int32", "value": value} for at, value in enumerate(values)))

    def close(self) -> None:
        """Ends without a DISCONNECT, so that the broker publishes the will."""
        self.process.kill()
        self.process.communicate()


def varint(value: int) -> bytes:
    encoded = b""
    while value > 127:
        encoded, value = encoded + bytes([value & 127 | 128]), value >> 7
    return encoded + bytes([value])


def field(number: int, content: bytes) -> bytes:
    return bytes([number << 3 | 2]) + varint(len(content)) + content


def head(seq: int, time_ms: int) -> bytes:
    """A payload's sequence number and timestamp."""
    return b"\x18" + varint(seq) + b"\x08" + varint(time_ms)


def birth(name: str) -> bytes:
    """Declares an Int32 with the alias 1 and the value 0."""
    return field(2, field(1, name.encode()) + b"\x10\x01\x20\x03\x50\x00")


def data(value: int) -> bytes:
    """Has a value below 128 for the alias 1."""
    return field(2, b"\x10\x01\x50" + bytes([value]))


def stored(node: Broker, topic: str) -> list[Any]:
    """The first 1,000 records of a topic, or none while the topic is missing or has no leader."""
    status, page = Api(node).send("GET", "/records", {"topic": topic, "limit": 1000})
    return list(page["items"]) if status == 200 else []


def readings(node: Broker, /, **members: object) -> list[Any]:
    """The decoded metrics that have these members."""
    found = (json.loads(record["value"]["text"]) for record in stored(node, METRICS))
    return [reading for reading in found if members.items() <= reading.items()]


def expect_names(node: Broker, names: dict[int, str], /, **members: object) -> None:
    """Waits for the last value of `names`. Exactly these values must have come out, besides 0 and null."""
    last = list(names)[-1]
    until(lambda: readings(node, value=last, **members), f"{last} is decoded", LIMIT_S, every_s=0.1)
    found = {(reading["value"], reading["name"]) for reading in readings(node, **members) if reading["value"]}
    assert found == set(names.items()), found


def names_in_tools(api: Api, topic_filter: str, **parameters: object) -> dict[Any, str]:
    """The name under which the tools show each value."""
    records = api.records(filter=topic_filter, decode="all", **parameters)
    shown = (json.loads(record["decoded"]["json"]["text"]) for record in records)
    return {value: name for payload in shown for name, value in payload["metrics"].items()}


def wait_checkpoint(node: Broker) -> None:
    """Waits until a checkpoint covers the metrics that are decoded by now."""
    written_ms = stored(node, METRICS)[-1]["timestamp_ms"]

    def is_covered() -> bool:
        return any(record["timestamp_ms"] >= written_ms for record in stored(node, "__mqtt_sparkplug"))

    until(is_covered, "the decoder stores its position", LIMIT_S, every_s=0.1)
