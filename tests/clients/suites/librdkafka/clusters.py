"""The clusters that the tests expect, of Mainstem or of Apache Kafka."""

import signal
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from bench.harness import wire
from bench.harness.clusters import NODES, KafkaNode
from harness.broker import free_ports
from harness.cluster import Cluster
from harness.secured import ADMIN
from harness.secured_cluster import SecuredCluster

from .build import JARS

Settings = dict[str, str]

CLUSTER_ID = "bGlicmRrYWZrYS10ZXN0cw"
COMMON = {
    "num.partitions": "4",
    "default.replication.factor": "3",
    "connections.max.reauth.ms": "10000",
    "group.share.min.record.lock.duration.ms": "1000",
}
INTERNAL_TOPICS = ("offsets.topic", "transaction.state.log", "share.coordinator.state.topic")
KAFKA_REPLICAS = [f"{of}.replication.factor" for of in ("default", *INTERNAL_TOPICS)]


@dataclass(frozen=True)
class Setup:
    """A kind of cluster. Tests share one cluster of each kind."""

    name: str
    auto_create: bool = True
    # ACLs are enforced, and what none denies is allowed.
    secured: bool = False
    # Clients are super users, so a test may delete any ACL.
    unrestricted: bool = False
    sasl: bool = False
    # Kafka's brokers always have them.
    has_racks: bool = False
    # Mainstem always has three nodes. Three of Kafka's start too slowly on a busy machine to be the default.
    kafka_nodes: int = 1

    def settings(self) -> Settings:
        settings = COMMON | {"auto.create.topics.enable": str(self.auto_create).lower()}
        return settings | ({"super.users": "User:ANONYMOUS"} if self.unrestricted else {})


class Peer(KafkaNode):
    def command(self) -> list[str]:
        java, *arguments = super().command()  # type: ignore[no-untyped-call]
        # The optimizing compiler would double the time to start.
        return [java, "-XX:TieredStopAtLevel=1", *arguments]

    def ready(self) -> bool:
        return bool(wire.kafka_ready(self.kafka_port, len(self.ports)))


def client_settings(setup: Setup, addresses: list[str], password: str = "") -> Settings:
    settings = {"bootstrap.servers": ",".join(addresses)}
    if setup.sasl:
        settings |= {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "PLAIN"}
        settings |= {"sasl.username": ADMIN, "sasl.password": password}
    return settings


@contextmanager
def mainstem(directory: Path, setup: Setup) -> Iterator[Settings]:
    """Yields the settings of a client. Every node must survive the tests and shut down cleanly."""
    cluster = (SecuredCluster if setup.secured else Cluster)(directory, NODES, setup.settings())
    if setup.has_racks:
        for node in cluster.nodes.values():
            node.settings = {**node.settings, "broker.rack": f"RACK{node.number}"}
    try:
        cluster.start()
        if isinstance(cluster, SecuredCluster):
            for resource in (["--cluster"], ["--topic", "*"], ["--group", "*"], ["--transactional-id", "*"]):
                if not setup.unrestricted:
                    cluster.members[0].allow("User:ANONYMOUS", "all", *resource)
            addresses = [node.listener("sasl" if setup.sasl else "anonymous") for node in cluster.members]
            yield client_settings(setup, addresses, cluster.login[1])
        else:
            yield client_settings(setup, [cluster.bootstrap])
        cluster.stop()
    finally:
        cluster.kill()


@contextmanager
def kafka(directory: Path, setup: Setup) -> Iterator[Settings]:
    """Yields the settings of a client. The brokers are configured as in librdkafka's own test environment."""
    ports = {number: free_ports(2) for number in range(1, setup.kafka_nodes + 1)}
    nodes: list[Any] = [Peer(directory / f"node-{n}", JARS, n, ports) for n in ports]  # type: ignore[no-untyped-call]
    password = "password-of-a-test"
    addresses = []
    for node, sasl_port in zip(nodes, free_ports(len(nodes)), strict=True):
        node.format(CLUSTER_ID)
        plain, controller = (f"127.0.0.1:{port}" for port in node.ports[node.number])
        sasl = f"127.0.0.1:{sasl_port}"
        addresses.append(sasl if setup.sasl else plain)
        module = "org.apache.kafka.common.security.plain.PlainLoginModule"
        settings = setup.settings() | {
            **dict.fromkeys(KAFKA_REPLICAS, str(len(nodes))),
            "transaction.state.log.min.isr": "1",
            "share.coordinator.state.topic.min.isr": "1",
            "listeners": f"PLAINTEXT://{plain},SASL://{sasl},CONTROLLER://{controller}",
            "advertised.listeners": f"PLAINTEXT://{plain},SASL://{sasl}",
            "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,SASL:SASL_PLAINTEXT,CONTROLLER:SASL_PLAINTEXT",
            "sasl.enabled.mechanisms": "PLAIN",
            "listener.name.sasl.plain.sasl.jaas.config": f'{module} required user_{ADMIN}="{password}";',
            # Only super users can elect a controller before the authorizer has loaded its ACLs.
            "super.users": "User:node;User:ANONYMOUS" if setup.unrestricted else "User:node",
            "sasl.mechanism.controller.protocol": "PLAIN",
            "listener.name.controller.plain.sasl.jaas.config": (
                f'{module} required username="node" password="{password}" user_node="{password}";'
            ),
            "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
            "allow.everyone.if.no.acl.found": "true",
            "broker.rack": f"RACK{node.number}",
            "replica.selector.class": "org.apache.kafka.common.replica.RackAwareReplicaSelector",
        }
        with open(node.directory / "server.properties", "a") as properties:
            properties.writelines(f"{key}={value}\n" for key, value in settings.items())
    try:
        for node, began in [(node, node.launch()) for node in nodes]:
            node.wait_started(began)
        yield client_settings(setup, addresses, password)
    finally:
        for node in nodes:
            node.stop(signal.SIGKILL)
