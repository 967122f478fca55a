"""The imported node, its growth to three nodes by the steps of docs/tasks/routine.md, and the admin API."""

import json
import resource
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from signal import SIGKILL
from typing import Any
from urllib.parse import urlencode
from urllib.request import ProxyHandler, Request, build_opener

from ..harness.context import ClientError
from ..harness.targets import Mainstem, free_ports
from . import seed

# A node takes about 8 minutes to count the messages that wait for a million sessions, and may need two passes.
LIMIT_S = 2400
POLL_S = 0.2
PAGE_ITEMS = 10_000
NODES = 3
# The Kafka topic of the route that the import adds.
ROUTE_TOPIC = "mqtt"
TOPICS = (ROUTE_TOPIC, "__mqtt_sessions", "__mqtt_retained")
OPENER = build_opener(ProxyHandler({}))


def read(node: Any, path: str, **parameters: object) -> Any:
    url = f"http://127.0.0.1:{node.admin_port}/api/v1{path}?{urlencode(parameters)}"
    with OPENER.open(url, timeout=LIMIT_S) as answer:
        return json.load(answer)


def post(node: Any, path: str, **body: object) -> Any:
    url = f"http://127.0.0.1:{node.admin_port}/api/v1{path}"
    request = Request(url, json.dumps(body).encode(), {"Content-Type": "application/json"})
    with OPENER.open(request, timeout=LIMIT_S) as answer:
        return json.load(answer)


def items(node: Any, path: str, limit: int = PAGE_ITEMS, **parameters: object) -> Iterator[Any]:
    """Yields the items of a listing, and requests each page when it is needed."""
    while True:
        page = read(node, path, limit=limit, **parameters)
        if page["unreachable"]:
            raise ClientError(f"{path} is incomplete: {page['unreachable']}")
        yield from page["items"]
        if page["next"] is None:
            return
        parameters["cursor"] = page["next"]


def wait_until(what: str, is_done: Callable[[], bool]) -> None:
    deadline = time.monotonic() + LIMIT_S
    while not is_done():
        if time.monotonic() > deadline:
            raise ClientError(f"waited {LIMIT_S} s for {what}")
        time.sleep(POLL_S)


def stop(node: Any) -> None:
    if code := node.stop():
        raise ClientError(f"a node stopped with exit code {code}")


def run(*words: object) -> str:
    done = subprocess.run([str(word) for word in words], capture_output=True, text=True, timeout=LIMIT_S, check=False)
    if done.returncode:
        raise ClientError(f"{words[1]} {words[2]} failed: {done.stderr[-500:]}")
    return done.stdout


def children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


class Nodes:
    """The nodes of one run. Closing `stack` kills them."""

    def __init__(self, stack: ExitStack, home: Path, binary: str) -> None:
        self.stack, self.home, self.binary = stack, home, binary
        self.all: list[Any] = []
        self.config = ["--config", str(home / "node-1" / "mainstem.toml")]

    def add(self, arguments: list[str]) -> Any:
        node: Any = Mainstem(self.home / f"node-{len(self.all) + 1}", self.binary, arguments)
        self.stack.callback(node.stop, SIGKILL)
        self.all.append(node)
        return node

    def import_first(self, size: int) -> tuple[float, float]:
        """Creates the first node, and returns the seconds and the CPU-seconds of the import."""
        node = self.add(self.config)
        conf = seed.write_mosquitto(self.home, size, free_ports(1)[0])
        began, cpu_before_s = time.monotonic(), children_cpu_s()
        report = run(self.binary, "import", "mosquitto", conf, "--out", node.directory)
        used = time.monotonic() - began, children_cpu_s() - cpu_before_s
        queued = len(seed.queued_devices(size))
        if f" {size} retained messages, {size} sessions, {queued} queued message" not in report:
            raise ClientError(f"the import is incomplete: {report[:500]}")
        (self.home / "mosquitto.db").unlink()
        return used

    def grow(self) -> None:
        """Grows the single node to three, and returns once each node has all segments."""
        (first,) = self.all
        addresses = [f"127.0.0.1:{port}" for port in free_ports(NODES)]
        stop(first)
        first.arguments = [*self.config, "--cluster-listen", addresses[0]]
        first.start()
        for number, address in enumerate(addresses[1:], 2):
            self.add(["--node-id", str(number), "--cluster-listen", address, "--cluster-seeds", addresses[0]]).start()
        first.arguments += ["--cluster-seeds", ""]
        for node in self.all:
            node.arguments[-1] = ",".join(addresses)
        admin = ("--admin", f"127.0.0.1:{first.admin_port}")
        run(self.binary, "topic", "reassign", ROUTE_TOPIC, "--replication-factor", NODES, *admin)
        wait_until("three voters", lambda: len(read(first, "/cluster/status")["voters"]) == NODES)
        self.wait_replicated()
        run(self.binary, "topic", "alter", ROUTE_TOPIC, "min.insync.replicas=2", *admin)

    def wait_replicated(self) -> None:
        wait_until("a copy of each segment at each node", self.is_replicated)

    def is_replicated(self) -> bool:
        node = self.all[0]
        for name in TOPICS:
            for partition in items(node, "/topics/partitions", name=name):
                segments = items(node, "/topics/segments", name=name, partition=partition["partition"])
                copies = (sum(copy["complete"] and copy["live"] for copy in one["copies"]) for one in segments)
                if len(partition["isr"]) < len(self.all) or min(copies) < len(self.all):
                    return False
        return True
