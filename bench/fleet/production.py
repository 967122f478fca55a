"""A fleet as it is deployed: three nodes, TLS, a user and an ACL for each device, persistent sessions and a group."""

import os
from base64 import b64encode
from contextlib import ExitStack
from typing import Any

from ..harness import targets
from ..harness.clusters import NODES, MainstemCluster
from ..harness.context import ClientError, Context
from ..harness.setups import Setup, Target, Values, directory, single_node
from ..kafka.apache import WARM_UP_S, listeners
from ..security.access import Login, add_all_users
from ..security.brokers import Node, admin_password
from . import to_kafka
from .devices import TOPIC, Devices
from .to_kafka import DEVICES, administer, started

ACLS = "".join(f"user {name}\ntopic write {TOPIC}/{name}\ntopic read commands/{name}\n" for name in DEVICES)
# With the default interval of 5 s, no commit would fall into a round.
GROUP = ("group.id=fleet", "auto.offset.reset=earliest", "auto.commit.interval.ms=1000")
# The consumer joins anew before each round.
PROMPT_JOIN = "group.initial.rebalance.delay.ms=0"
# A node reads a device's socket in passes only after two pauses, and so from the device's third message on.
MESSAGES_UNTIL_QUIET = 3


class SecuredCluster(MainstemCluster):
    """Three nodes with the default flush policy. Security makes them use TLS with each other too."""

    def __init__(self, context: Context, binary: str) -> None:
        self.context = context
        arguments = (f"--set={PROMPT_JOIN}", f"--set=cluster.secret={os.urandom(16).hex()}")
        super().__init__(directory(context), binary, arguments)  # type: ignore[no-untyped-call]

    def node(self, number: int, port: int) -> Any:
        overrides = {"mainstem.flush": "auto", "listener.security.protocol.map": "kafka:SASL_SSL"}
        node: Any = Node(self.context, f"{self.directory.name}/node-{number}", is_secured=True, overrides=overrides)
        node.binary = self.binary
        node.arguments += super().node(number, port).arguments  # type: ignore[no-untyped-call]
        login = b64encode(f"admin:{admin_password(self.context)}".encode()).decode()
        node.admin_headers = {"Authorization": f"Basic {login}"}
        return node


def start(stack: ExitStack, context: Context, setup: Setup, binary: str, seconds: float) -> Target:
    """Starts Mainstem's side, and connects the devices."""
    cluster = started(stack, SecuredCluster(context, binary))
    nodes = list(cluster.nodes.values())
    logins = add_all_users(nodes[0], DEVICES)
    (cluster.directory / "acls").write_text(ACLS)
    administer(nodes[0], "acl", "import", "--mosquitto", str(cluster.directory / "acls"))
    replicas = ("--replication-factor", str(NODES), "--topic-config", "min.insync.replicas=2")
    for topic, partitions in ((TOPIC, setup.partitions), ("commands", 1)):
        administer(nodes[0], "topic", "create", topic, "--partitions", str(partitions), *replicas)
    devices = connected_devices(stack, context, nodes, nodes[0].kafka_port, logins)
    # At a low rate, a round's own warm-up of one second does not make the devices quiet.
    if (missing := MESSAGES_UNTIL_QUIET * len(DEVICES) - setup.rate) > 0:
        devices.publish(nodes, missing / setup.rate, setup.rate)
    return Target(context, nodes, cluster, seconds, devices, rate=setup.rate)


def start_mosquitto(stack: ExitStack, context: Context, setup: Setup, seconds: float, kafka_port: int = 0) -> Target:
    """Starts Mosquitto, and connects the devices. They can publish only if the consumer has a `kafka_port`."""
    mosquitto = single_node(context, setup, "", directory(context))
    mosquitto.port, mosquitto.tls_port = targets.free_ports(2)
    logins = [(name, os.urandom(16).hex()) for name in DEVICES]
    mosquitto.settings += to_kafka.mosquitto_security(context, mosquitto.tls_port, logins, ACLS)
    started(stack, mosquitto)
    devices = connected_devices(stack, context, [mosquitto], kafka_port, logins)
    return Target(context, [mosquitto], None, seconds, devices, rate=setup.rate)


def bridged(stack: ExitStack, context: Context, setup: Setup, seconds: float) -> Target:
    """Starts Mosquitto, the bridge and three Kafka brokers, and warms them up."""
    cluster = to_kafka.kafka_cluster(context)
    brokers, tls_ports = list(cluster.nodes.values()), targets.free_ports(NODES)
    for broker, tls_port in zip(brokers, tls_ports, strict=True):
        port, controller_port = broker.ports[broker.number]
        # A later line overrides an earlier one.
        with (broker.directory / "server.properties").open("a") as properties:
            print(*listeners(context, port, tls_port, controller_port), PROMPT_JOIN, sep="\n", file=properties)
    started(stack, cluster)
    to_kafka.create_topic(brokers, setup.partitions)
    target = start_mosquitto(stack, context, setup, seconds, tls_ports[0])
    target.nodes += brokers
    return to_kafka.with_warm_bridge(stack, target, WARM_UP_S)


def connected_devices(
    stack: ExitStack, context: Context, servers: list[Any], kafka_port: int, logins: list[Login]
) -> Devices:
    """Connects the devices twice, which shows that their sessions persist."""
    ports = [server.tls_port for server in servers]
    devices = stack.enter_context(Devices(context, ports, kafka_port, logins, is_clean=False, consumer=GROUP))
    devices.connect(servers)
    require_sessions(devices.connect(servers))
    return devices


def require_sessions(connected: Values) -> None:
    if connected["resumed"] != len(DEVICES):
        raise ClientError(f"only {connected['resumed']} of {len(DEVICES)} devices found their sessions")
