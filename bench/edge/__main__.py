"""`make bench CASE=edge`: the table of docs/tasks/edge-box.md. See bench/README.md."""

import os
import random
import sys
import time
from argparse import Namespace
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from ..harness import pages, process, targets, wire
from ..harness.context import Context
from ..harness.results import Section
from ..harness.run import Suite, main
from ..mqtt.brokers import running
from ..mqtt.client import Client, subscribe


@dataclass(frozen=True)
class Load:
    topics: tuple[str, ...]
    per_second: int
    payload_bytes: int
    qos: int = 0
    retain: bool = False


HOUSE = tuple(f"{system}/plug{number}/state" for number in range(17) for system in ("zigbee2mqtt", "tele", "solar"))
LOADS = {
    "House, QoS 0": Load(HOUSE, 20, 200),
    "House, QoS 0, retained": Load(HOUSE, 20, 200, retain=True),
    "House, QoS 1": Load(HOUSE, 20, 200, qos=1),
    "Camera, QoS 0, retained": Load(("frigate/door/snapshot",), 1, 100_000, retain=True),
}
FLUSHES = {"`auto` (default)": "auto", "`always`": "always", "`os`": "os"}
SECTION = Section("edge", "GB written in a day", tuple(FLUSHES), tuple(LOADS), "")
PAGE = pages.DOCS / "tasks" / "edge-box.md"
WARM_UP_S, MEASURED_S, DAY_S = 20, 120, 86_400


def written_bytes(node: targets.Mainstem) -> int:
    assert node.pid is not None
    return process.written_bytes(node.pid)


def send(load: Load, device: Client, hub: Client, seconds: int) -> None:
    began = time.monotonic()
    for number in range(seconds * load.per_second):
        topic, payload = load.topics[number % len(load.topics)], random.randbytes(load.payload_bytes)
        if load.qos:
            device.publish([(topic, payload)], load.retain)
        else:
            device.socket.sendall(wire.mqtt_packet(wire.PUBLISH | load.retain, wire.mqtt_string(topic) + payload))
        if hub.message(wire.PUBLISH) != (topic, payload):
            raise wire.WireError(f"message {number} is missing")
        time.sleep(max(0, began + (number + 1) / load.per_second - time.monotonic()))


def gigabytes_a_day(node: targets.Mainstem, load: Load, scale: float) -> float:
    warm_up_s, measured_s = (max(1, int(seconds * scale)) for seconds in (WARM_UP_S, MEASURED_S))
    with running(node) as port:
        device, hub = (Client(port, name, keep_alive_s=0).accepted() for name in ("device", "hub"))
        hub.exchange([subscribe("#", 0)], wire.SUBACK)
        send(load, device, hub, warm_up_s)
        before = written_bytes(node)
        send(load, device, hub, measured_s)
        return (written_bytes(node) - before) / measured_s * DAY_S / 1e9


def measure(context: Context) -> dict[str, dict[str, float]]:
    """The loads are light, so all nodes run at once."""

    def cell(flush: str, row: str) -> float:
        directory = context.work / f"{flush}-{SECTION.rows.index(row)}"
        node = targets.Mainstem(directory, os.environ["BROKER_BINARY"], (f"--set=mainstem.flush={flush}",))
        return gigabytes_a_day(node, LOADS[row], context.scale)

    with ThreadPoolExecutor(len(FLUSHES) * len(LOADS)) as pool:
        cells = {column: {row: pool.submit(cell, flush, row) for row in LOADS} for column, flush in FLUSHES.items()}
    return {column: {row: result.result() for row, result in rows.items()} for column, rows in cells.items()}


def run(context: Context, _: Namespace) -> None:
    for round_ in range(context.rounds):
        context.begin_round(SECTION.name, round_)
        context.attempt(SECTION.name, SECTION.columns, SECTION.rows, lambda: measure(context))


def tables(context: Context, options: Namespace) -> str:
    """A full run without failures also writes the table to the manual."""
    results = context.results
    body = [(row, *(results.cell(SECTION.name, row, column) for column in FLUSHES)) for row in LOADS]
    table = pages.markdown(("GB a day, by `mainstem.flush`", *FLUSHES), body)
    if not (options.quick or context.problems or results.reasons):
        pages.write(context, PAGE, "writes", table, pages.conditions("make bench CASE=edge", results))
    return table


SUITE = Suite(
    program="CASE=edge scripts/bench",
    description="What a node writes in a day for a house and for a camera",
    sections=(SECTION,),
    work={SECTION.name: run},
    free_bytes_min=lambda names: 4 << 30,
    minutes=10,
    extend=lambda parser: parser.set_defaults(rounds=1),
    tables=tables,
)

sys.exit(main(SUITE))
