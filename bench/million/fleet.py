"""The measurements of one column: the devices connect, a node crashes, and a node restarts."""

import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from enum import StrEnum
from signal import SIGKILL
from typing import Any

from ..harness import process
from ..harness.context import say
from ..sizing.fleet import resident_mb, segment_bytes
from . import console
from .devices import OnlineDevices, check_all_retained, check_serves
from .nodes import Nodes, stop


class Row(StrEnum):
    IMPORT = "Import, s"
    IMPORT_CPU = "Import, CPU-s"
    GROW = "Growing to three nodes, s"
    DISK = "Disk per node, MB"
    OFFLINE = "Resident memory per node, all offline, MB"
    ONLINE = "Resident memory per node, some online, MB"
    FAIL_OVER = "Crash: its devices resume at other nodes, s"
    RECOVER = "Crash: from its start until it serves, s"
    STOP = "Restart: the node stops, s"
    START = "Restart: from its start until it serves, s"
    TOTALS = "Restart: until waiting messages are counted, s"
    TOTALS_CPU = "CPU per node meanwhile, % of a core"
    DEVICES = "Console: slowest page of devices, ms"
    RETAINED = "Console: slowest page of retained messages, ms"
    ALL_SUBSCRIPTIONS = "Listing all subscriptions, s"
    ALL_RETAINED = "Receiving all retained messages, s"


Measured = dict[str, float]


@contextmanager
def timed(rows: Measured, row: Row) -> Iterator[None]:
    began = time.monotonic()
    yield
    rows[row] = time.monotonic() - began
    say(f"{row}: {rows[row]:.2f}")


def measure_one(nodes: Nodes, size: int, online: int) -> Measured:
    seconds, cpu_s = nodes.import_first(size)
    say(f"{Row.IMPORT}: {seconds:.2f}")
    nodes.all[0].start()
    return {Row.IMPORT: seconds, Row.IMPORT_CPU: cpu_s, **measure(nodes, size, online)}


def measure_three(nodes: Nodes, size: int, online: int) -> Measured:
    rows: Measured = {}
    with timed(rows, Row.GROW):
        nodes.grow()
    return rows | measure(nodes, size, online)


def measure(nodes: Nodes, size: int, online: int) -> Measured:
    rows: Measured = {}
    first, last = nodes.all[0], nodes.all[-1]
    for node in nodes.all:
        check_serves(node, size)
    rows[Row.DISK] = max(map(segment_bytes, nodes.all)) / 1e6
    rows[Row.OFFLINE] = max(map(resident_mb, nodes.all))
    with closing(OnlineDevices(size, online)) as devices:
        devices.connect(nodes.all)
        devices.command_all(last)
        rows[Row.ONLINE] = max(map(resident_mb, nodes.all))
        rows |= crash(nodes, first, devices, size)
        nodes.wait_replicated()
        rows |= restart(nodes, last, devices, size)
        rows[Row.DEVICES] = console.slowest_devices_ms(last, size, devices.numbers)
        rows[Row.RETAINED] = console.slowest_retained_ms(last, size)
        with timed(rows, Row.ALL_SUBSCRIPTIONS):
            console.check_all_subscriptions(last, size)
        with timed(rows, Row.ALL_RETAINED):
            check_all_retained(last, size)
    return rows


def crash(nodes: Nodes, node: Any, devices: OnlineDevices, size: int) -> Measured:
    rows: Measured = {}
    node.stop(SIGKILL)
    if others := [other for other in nodes.all if other is not node]:
        with timed(rows, Row.FAIL_OVER):
            devices.close(node)
            devices.connect(others)
        devices.command_all(others[0])
    devices.close(node)
    with timed(rows, Row.RECOVER):
        node.start()
        check_serves(node, size)
    devices.connect([node])
    devices.command_all(node)
    return rows


def restart(nodes: Nodes, node: Any, devices: OnlineDevices, size: int) -> Measured:
    rows: Measured = {}
    with timed(rows, Row.STOP):
        stop(node)
    devices.close(node)
    with timed(rows, Row.TOTALS):
        with timed(rows, Row.START):
            node.start()
            check_serves(node, size)
        devices.connect([node])
        devices.command_all(node)
        began, before_s = time.monotonic(), cpu_seconds(nodes)
        console.wait_for_totals(node, size, len(devices.numbers))
    rows[Row.TOTALS_CPU] = 100 * (cpu_seconds(nodes) - before_s) / (time.monotonic() - began) / len(nodes.all)
    return rows


def cpu_seconds(nodes: Nodes) -> float:
    return float(sum(process.cpu_seconds(node.pid) for node in nodes.all))
