"""The fleet rows: from MQTT devices to a Kafka consumer, through Mainstem or through Mosquitto, a bridge and Kafka."""

import hashlib
import os
import subprocess
import time
from base64 import b64encode
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

from ..harness import peers, targets, topics
from ..harness.clusters import KafkaCluster
from ..harness.context import Context, say
from ..harness.setups import MOSQUITTO_LIMITS, Setup, Target, Values, directory, program, running, single_node
from ..kafka.apache import WARM_UP_S, SharedKafka
from ..security.access import LIMIT_S, Login, add_all_users
from ..security.brokers import Node, init
from .devices import CLIENTS, TOPIC, Devices, bootstrap

DEVICES = [f"device-{number}" for number in range(2000)]
# A round of the other rows is too short for a p99.
ROUND_FACTOR = 2.5
LINGER = "linger.ms=5"
# Kafka's JIT compiler counts calls, and a bridge that does not linger makes several times as many.
EAGER = ("linger.ms=0", "max.in.flight=1")
# The end of a warm-up, which has the bridge that is measured.
SETTLE_S = 10.0
WARM_UP_RUN_S = 4.0
ACL = f"pattern write {TOPIC}/%u\n"
# What mosquitto_passwd 2.0 uses.
PBKDF2_ITERATIONS = 101


class Bridge(targets.Child):
    def __init__(self, context: Context, mqtt_port: int, kafka_port: int, *settings: str) -> None:
        super().__init__(directory(context))  # type: ignore[no-untyped-call]
        bridge = program(CLIENTS / "fleet_bridge.c", context.work, "-lmosquitto", "-lrdkafka")
        self.arguments = [str(bridge), TOPIC, str(mqtt_port), bootstrap(kafka_port), *settings]

    def command(self) -> list[str]:
        return self.arguments

    def ready(self) -> bool:
        return "subscribed" in self.log_path.read_text()


def load(target: Target) -> Values:
    return measure(target, target.seconds * ROUND_FACTOR)


def measure(target: Target, seconds: float) -> Values:
    if not target.devices.is_connected:
        target.devices.connect(target.nodes)
    return dict(target.devices.publish(target.nodes, seconds, target.rate))


def anonymous_devices(stack: ExitStack, context: Context, mqtt_ports: list[int], kafka_port: int) -> Devices:
    return stack.enter_context(Devices(context, mqtt_ports, kafka_port, [(name,) for name in DEVICES]))


def create_topic(nodes: list[Any], partitions: int = 1) -> None:
    """Creates the devices' topic, with a replica of each partition on each node."""
    configs = {"min.insync.replicas": str(len(nodes) // 2 + 1)}
    topics.create(nodes[0].kafka_port, TOPIC, configs, ((None,) * len(nodes),) * partitions)


def started(stack: ExitStack, server: Any) -> Any:
    stack.callback(server.stop)
    server.start()
    return server


def start(stack: ExitStack, context: Context, setup: Setup, binary: str, seconds: float) -> Target:
    """Starts Mainstem's side of a fleet row, which runs until `stack` closes."""
    if setup.kind == "node-tls":
        node = secured_node(stack, context, binary, ACL)
        devices = Devices(context, [node.tls_port], node.kafka_port, add_all_users(node, DEVICES))
        return Target(context, [node], None, seconds, stack.enter_context(devices))
    target = stack.enter_context(running(context, setup, binary, seconds))
    create_topic(target.nodes)
    mqtt_ports = [node.mqtt_port for node in target.nodes]
    target.devices = anonymous_devices(stack, context, mqtt_ports, target.nodes[0].kafka_port)
    return target


def secured_node(stack: ExitStack, context: Context, binary: str, acls: str) -> Any:
    """A running node with TLS, the topic, and `acls` in Mosquitto's format."""
    home = directory(context)
    overrides = {"mainstem.flush": "always", "listener.security.protocol.map": "kafka:SASL_SSL"}
    node: Any = Node(context, home.name, is_secured=True, overrides=overrides)
    node.binary = binary
    started(stack, node)
    (home / "acls").write_text(acls)
    administer(node, "topic", "create", TOPIC)
    administer(node, "acl", "import", "--mosquitto", str(home / "acls"))
    return node


def administer(node: Any, *words: str) -> None:
    login = ["--login", "admin", "--login-password-file", node.home / "admin.password"]
    command = [node.binary, *words, "--admin", f"127.0.0.1:{node.admin_port}", *login]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL, timeout=LIMIT_S)


def kafka_cluster(context: Context) -> Any:
    """Three Kafka brokers, which are not started."""
    fetched = subprocess.check_output([str(peers.script(targets.KAFKA_SCRIPTS)), "fetch"], text=True)
    return KafkaCluster(directory(context), fetched.splitlines()[-1])


def bridged(stack: ExitStack, context: Context, kind: str, kafka: SharedKafka, seconds: float) -> Target:
    """Mosquitto, the bridge and Kafka, warmed up. The bridge's own connections have neither TLS nor logins."""
    if kind == "bridged-cluster":
        brokers = list(started(stack, kafka_cluster(context)).nodes.values())
    else:
        brokers = [kafka.node()]
        stack.callback(topics.delete, brokers[0].kafka_port, TOPIC)
    create_topic(brokers)
    mosquitto = single_node(context, Setup("", "mosquitto", MOSQUITTO_LIMITS), "", directory(context))
    mosquitto.port, tls_port = targets.free_ports(2)
    kafka_port = brokers[0].kafka_port
    if kind == "bridged-tls":
        logins = [(name, os.urandom(16).hex()) for name in DEVICES]
        mosquitto.settings += mosquitto_security(context, tls_port, logins, ACL)
        devices = stack.enter_context(Devices(context, [tls_port], kafka.tls_port, logins))
    else:
        devices = anonymous_devices(stack, context, [mosquitto.port], kafka_port)
    started(stack, mosquitto)
    ends = Target(context, [mosquitto, *brokers], None, seconds, devices)
    # Bytes do not depend on a warm JVM, and are counted in an empty topic.
    if kind == "bridged-zstd":
        return with_bridge(stack, ends, LINGER, "compression.type=zstd")
    return with_warm_bridge(stack, ends, WARM_UP_S if kind == "bridged-cluster" else kafka.warm_up_s(kind))


def with_bridge(stack: ExitStack, ends: Target, *settings: str) -> Target:
    """Starts a bridge between the nodes of `ends`, which are Mosquitto and then Kafka's brokers."""
    mosquitto, *brokers = ends.nodes
    bridge = started(stack, Bridge(ends.context, mosquitto.port, brokers[0].kafka_port, *settings))
    return replace(ends, nodes=[mosquitto, bridge, *brokers])


def with_warm_bridge(stack: ExitStack, ends: Target, warm_up_s: float) -> Target:
    with ExitStack() as first:
        warm_up(with_bridge(first, ends, *EAGER), warm_up_s - SETTLE_S)
    target = with_bridge(stack, ends, LINGER)
    warm_up(target, SETTLE_S)
    return target


def warm_up(target: Target, seconds: float) -> None:
    scale = target.context.scale
    end = time.monotonic() + seconds * scale
    while time.monotonic() < end:
        say(f"Kafka warm-up: {measure(target, WARM_UP_RUN_S * scale)['cpu_us']:.0f} CPU-µs per message")


def mosquitto_security(context: Context, port: int, logins: list[Login], acls: str) -> tuple[str, ...]:
    home, keystore, salt = directory(context), init(context) / "node.pem", os.urandom(12)

    def line(name: str, password: str) -> str:
        digest = hashlib.pbkdf2_hmac("sha512", password.encode(), salt, PBKDF2_ITERATIONS)
        return f"{name}:$7${PBKDF2_ITERATIONS}${b64encode(salt).decode()}${b64encode(digest).decode()}\n"

    (home / "passwords").write_text("".join(line(*login) for login in logins))
    # The first line is for the bridge, which is anonymous.
    (home / "acls").write_text(f"topic read {TOPIC}/#\n{acls}")
    files = (f"password_file {home / 'passwords'}", f"acl_file {home / 'acls'}")
    return (*files, f"listener {port} 127.0.0.1", f"certfile {keystore}", f"keyfile {keystore}")
