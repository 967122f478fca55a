"""The lists that explain a fleet's trouble, rates and lag, and the CPU of an idle node. One node only."""

import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from itertools import islice
from threading import Event
from typing import Any

from ..harness import process, wire
from ..harness.context import ClientError, say
from ..mqtt.client import Client, subscribe
from . import seed
from .console import ROWS
from .devices import OnlineDevices
from .nodes import LIMIT_S, OPENER, ROUTE_TOPIC, Nodes, items, post, read, stop, wait_until

IDLE_S = 30
REPEATS = 3
FLOOD_PAUSE_S = 0.01
# A node confirms an unchanged count of waiting messages every 5 s.
CONFIRMED_MS = 6000
UNSCANNED = b'mainstem_mqtt_session_backlog_records_max{state="offline"} 0\n'

# Each request returns whether its answer is right.
Requests = dict[str, Callable[[], object]]


def measure_lists(nodes: Nodes, size: int, online: int) -> dict[str, float]:
    nodes.import_first(size)
    (node,) = nodes.all
    node.start()
    add_stopped_groups(node)
    # After a restart, the background counts need only one pass.
    stop(node)
    node.start()
    rows = {"Idle CPU, all offline, % of a core": idle_cpu_percent(node)}
    with closing(OnlineDevices(size, online)) as devices:
        devices.connect([node])
        with flooding(node):
            rows |= slowest_ms(of_rates(node, size) | of_lag(node, size))
    wait_until("the loss of all connections", lambda: read(node, "/mqtt/fleet")["online"] == 0)
    return rows | slowest_ms(of_trouble(node))


def add_stopped_groups(node: Any) -> None:
    """Adds one page of consumer groups and one page of shared subscriptions, which all lag."""
    worker = Client(node.mqtt_port, "worker", clean=False).accepted()
    for number in range(ROWS):
        worker.exchange([subscribe(f"$share/group-{number}/jobs/#", 1)], wire.SUBACK)
        post(node, "/groups/reset", id=f"group-{number}", topic=ROUTE_TOPIC, to="earliest")
    worker.disconnect()
    post(node, "/mqtt/publish", topic="jobs/1", payload={"text": "job"}, qos=1)


def idle_cpu_percent(node: Any) -> float:
    """Measures after the scans of all sessions that follow a start."""

    def has_scanned() -> bool:
        waiting = read(node, "/mqtt/fleet")["waiting"]
        if not waiting or waiting["age_ms"] > CONFIRMED_MS:
            return False
        with OPENER.open(f"http://127.0.0.1:{node.admin_port}/metrics", timeout=LIMIT_S) as answer:
            return UNSCANNED not in answer.read()

    wait_until("the background counts", has_scanned)
    before_s = process.cpu_seconds(node.pid)
    time.sleep(IDLE_S)
    return float(100 * (process.cpu_seconds(node.pid) - before_s) / IDLE_S)


@contextmanager
def flooding(node: Any) -> Iterator[None]:
    client, done = Client(node.mqtt_port, "flood").accepted(), Event()
    client.publish([("flood", b"x")])

    def flood() -> None:
        while not done.wait(FLOOD_PAUSE_S):
            client.publish([("flood", b"x")])
        client.disconnect()

    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(flood)
        try:
            yield
        finally:
            done.set()
        running.result()


def slowest_ms(requests: Requests) -> dict[str, float]:
    rows: dict[str, float] = {}
    for name, is_right in requests.items():
        row = f"{name}, ms"
        for _ in range(REPEATS):
            began = time.monotonic()
            if not is_right():
                raise ClientError(f"{name}: the answer is wrong")
            rows[row] = max(rows.get(row, 0), (time.monotonic() - began) * 1000)
        say(f"{row}: {rows[row]:.1f}")
    return rows


def page(node: Any, path: str, **parameters: object) -> list[Any]:
    return list(islice(items(node, path, ROWS, **parameters), ROWS))


def of_rates(node: Any, size: int) -> Requests:
    address = read(node, "/mqtt/sessions/show", client_id="flood")["client"]["address"]

    def counts_recipients() -> bool:
        message = {"topic": seed.command_topic(size - 1), "payload": {"text": "stop"}, "qos": 1}
        found = post(node, "/mqtt/publish?recipients=true", **message)["recipients"]
        if not found["complete"]:
            say(f"the count of recipients is only a lower bound: {found}")
        return bool(found["online"] + found["offline"] == 1 or not found["complete"])

    return {
        "Busiest devices": lambda: read(node, "/mqtt/top/devices")["items"][0]["client_id"] == "flood",
        "Busiest topics": lambda: read(node, "/mqtt/top/topics")["items"][0]["topic"] == "flood",
        "Devices by address": lambda: len(page(node, "/mqtt/devices", address=address)) == 1,
        "Recipients of a command": counts_recipients,
    }


def of_lag(node: Any, size: int) -> Requests:
    def all_lag(path: str) -> bool:
        return [item["lag_time"]["seconds"] >= IDLE_S for item in page(node, path)] == [True] * ROWS

    def subscriptions(**selection: object) -> int:
        return len(page(node, "/mqtt/subscriptions", **selection))

    return {
        "Groups with their lag time": lambda: all_lag("/groups"),
        "Shared subscriptions": lambda: all_lag("/mqtt/subscriptions/shared"),
        "Subscriptions": lambda: subscriptions() == ROWS,
        "Subscriptions by client": lambda: subscriptions(client_id=seed.client_id(size - 1)) == 1,
        "Subscriptions by topic": lambda: subscriptions(topic=seed.command_topic(size - 1)) == 1,
    }


def of_trouble(node: Any) -> Requests:
    first = seed.client_id(0)
    return {
        "Lost devices": lambda: page(node, "/mqtt/troubled", state="lost")[0]["client_id"] == first,
        "Flapping devices, of which there are none": lambda: not page(node, "/mqtt/troubled", state="flapping"),
        "Summary of trouble": lambda: any(one["devices"] for one in read(node, "/mqtt/troubled/summary")["counts"]),
        "A device's verdict": lambda: read(node, "/mqtt/device", client_id=first)["verdict"]["state"] == "lost",
    }
