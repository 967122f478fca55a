"""The brokers under the Java suites: Mainstem, or Apache Kafka with BROKER_PEER=kafka, to tell whose fault one is."""

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, cast

import pytest
from confluent_kafka.admin import AdminClient, NewTopic  # type: ignore[attr-defined]

from differential.__main__ import CLUSTER_ID, SINGLE, SingleNode
from differential.codec import JARS
from harness.broker import QUICK, free_ports
from harness.wait import until

from .jvm import LIMIT_S, OPTIONS

PARTITIONS = 3
SETTINGS = {
    "group.initial.rebalance.delay.ms": "0",
    "log.cleaner.backoff.ms": "1000",
    **{f"group.consumer.{bound}session.timeout.ms": "10000" for bound in ("", "min.")},
    **{f"group.consumer.{bound}heartbeat.interval.ms": "1000" for bound in ("", "min.")},
}


class ApacheKafka:
    """One broker from the jars of the client tests, with the methods of a Mainstem node."""

    def __init__(self, directory: Path, settings: dict[str, str]) -> None:
        ports = free_ports(2)
        self.bootstrap = f"127.0.0.1:{ports[0]}"
        self.node = cast(Any, SingleNode)(directory, JARS, 1, {1: ports})
        self.node.format(CLUSTER_ID)
        path = directory / "server.properties"
        with path.open("a") as properties:
            properties.writelines(f"{key}={value}\n" for key, value in (SINGLE | SETTINGS | settings).items())
        self.node.command = lambda: self.node.java(*OPTIONS, ["kafka.Kafka", path])

    @property
    def process(self) -> object:
        return self.node.process

    def launch(self) -> None:
        self.node.launch()

    def wait_ready(self) -> None:
        until(self.node.ready, f"the start of Kafka in {self.node.directory}", LIMIT_S, every_s=0.2)

    def kill(self) -> None:
        self.node.stop(signal.SIGKILL)


class Brokers:
    def __init__(self, nodes: list[Any]) -> None:
        self.nodes = nodes
        self.bootstrap = ",".join(node.bootstrap for node in nodes)

    def client_config(self) -> dict[str, Any]:
        return {"bootstrap.servers": self.bootstrap, "reconnect.backoff.max.ms": 200, "log_level": 0}

    def admin(self) -> AdminClient:
        """A new client each time: one that idled through a kill takes long to come back."""
        return AdminClient(self.client_config())

    def create_topics(self, *names: str, config: dict[str, str] | None = None) -> None:
        admin = self.admin()
        topics = [NewTopic(name, PARTITIONS, -1, config=config or {}) for name in names]
        for future in admin.create_topics(topics).values():
            future.result(LIMIT_S)

    def kill(self) -> None:
        for node in self.nodes:
            node.kill()

    def start(self) -> None:
        """Starts the nodes that are down."""
        down = [node for node in self.nodes if node.process is None]
        for node in down:
            node.launch()
        for node in down:
            node.wait_ready()


@contextmanager
def apache_kafka(directory: Path, settings: dict[str, str] | None = None) -> Iterator[Brokers]:
    brokers = Brokers([ApacheKafka(directory, settings or {})])
    try:
        brokers.start()
        yield brokers
    finally:
        brokers.kill()


@contextmanager
def under_test(request: pytest.FixtureRequest, directory: Path, count: int) -> Iterator[Brokers]:
    """`count` nodes. Afterwards their logs must pass `mainstem log verify`."""
    if os.environ.get("BROKER_PEER") == "kafka":
        with apache_kafka(directory / "peer") as brokers:
            yield brokers
        return
    name = f"{directory.name}-mainstem"
    if count == 1:
        nodes = [request.getfixturevalue("make_broker")(name, SETTINGS, restartable=True)]
    else:
        nodes = list(request.getfixturevalue("make_cluster")(name, count, QUICK | SETTINGS).nodes.values())
    brokers = Brokers(nodes)
    try:
        yield brokers
    finally:
        brokers.kill()
    for node in nodes:
        node.verify()
