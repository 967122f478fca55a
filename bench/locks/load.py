"""A fleet that publishes into many partitions, and the locks that its nodes take meanwhile."""

import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from typing import Any

from confluent_kafka import Consumer, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource, ResourceType  # type: ignore[attr-defined]

from ..harness import targets, topics, wire
from ..harness.clusters import MainstemCluster
from ..harness.context import ClientError
from ..mqtt.client import LIMIT_S, QOS_1_PUBLISH, Client, subscribe
from .counter import CORES, CountedProgram, Lock

TOPIC = "fleet"
PARTITIONS = 128
DEVICES = 512
# Devices that publish at once. So few that a message seldom shares its batch, which is the worst case.
WAVE = 16
PAYLOAD = b"x" * 200


@dataclass(frozen=True)
class Load:
    title: str
    nodes: int
    # Each device subscribes to its own messages, and there is no Kafka consumer.
    is_echoed: bool = False
    scheduler: str = "mainstem"


LOADS = {
    "to-kafka": Load("One node, to a Kafka consumer", 1),
    "to-mqtt": Load("One node, to an MQTT subscriber for each device", 1, is_echoed=True),
    "cluster": Load("Three nodes, to a Kafka consumer", 3),
    "tokio": Load("One node on tokio's workers, to a Kafka consumer", 1, scheduler="tokio"),
}


@contextmanager
def running(program: CountedProgram, load: Load) -> Iterator[list[Any]]:
    settings = (f"--set=mainstem.io.shards={CORES}", f"--set=mainstem.scheduler={load.scheduler}")
    home, binary = program.work / "nodes", str(program.path)
    server: Any = (MainstemCluster if load.nodes > 1 else targets.Mainstem)(home, binary, settings)
    try:
        server.start()
        yield list(server.nodes.values()) if load.nodes > 1 else [server]
    finally:
        server.stop()
        if load.nodes == 1:
            server.erase()


def count(program: CountedProgram, load: Load, passes: int) -> tuple[list[Lock], int]:
    """The locks of all nodes, and the number of messages. In a pass, each device publishes once."""
    with running(program, load) as nodes, ExitStack() as stack:
        topics.create(nodes[0].kafka_port, TOPIC, {}, ((None,) * load.nodes,) * PARTITIONS)
        devices = {}
        for number in range(DEVICES):
            name = f"{TOPIC}/device-{number}"
            device = devices[name] = Client(nodes[number % load.nodes].mqtt_port, f"device-{number}").accepted()
            stack.enter_context(device.socket)
            if load.is_echoed:
                device.exchange([subscribe(name, 1)], wire.SUBACK)
        consumer = None if load.is_echoed else stack.enter_context(closing(assigned(nodes[0].kafka_port)))
        # The first passes resolve routes and fill caches.
        publish(devices, consumer)
        wait_for_compression(nodes[0].kafka_port)
        publish(devices, consumer)
        for node in nodes:
            program.begin(node.pid)
        began = time.monotonic()
        for _ in range(passes):
            publish(devices, consumer)
        loaded = {node.pid: program.events(node.pid) for node in nodes}
        # What timers take in the same time is not the messages' cost.
        time.sleep(time.monotonic() - began)
        idled = {pid: program.events(pid) for pid in loaded}
    return [lock for pid in loaded for lock in program.locks(pid, loaded[pid], idled[pid])], passes * DEVICES


def wait_for_compression(port: int) -> None:
    """A node chooses it some seconds after the first publish, and that change takes locks for every partition."""
    admin = AdminClient({"bootstrap.servers": f"127.0.0.1:{port}"})
    resource = ConfigResource(ResourceType.TOPIC, TOPIC)
    deadline = time.monotonic() + LIMIT_S
    while admin.describe_configs([resource])[resource].result(LIMIT_S)["mqtt.history.compression"].value != "gzip":
        if time.monotonic() > deadline:
            raise ClientError(f"{TOPIC} got no compression")
        time.sleep(0.5)


def assigned(port: int) -> Consumer:
    settings = {"bootstrap.servers": f"127.0.0.1:{port}", "group.id": "bench", "enable.auto.commit": "false"}
    consumer = Consumer(settings)
    consumer.assign([TopicPartition(TOPIC, partition, 0) for partition in range(PARTITIONS)])
    return consumer


def publish(devices: dict[str, Client], consumer: Consumer | None) -> None:
    """One pass. It ends when every message is acknowledged and has arrived."""
    names = list(devices)
    for first in range(0, len(names), WAVE):
        wave = names[first : first + WAVE]
        for name in wave:
            devices[name].socket.sendall(wire.mqtt_publish(name, PAYLOAD, 1, 1))
        for name in wave:
            packets = dict(next(devices[name].packets) for _ in range(1 if consumer is not None else 2))
            if wire.PUBACK not in packets:
                raise ClientError(f"{name} was not acknowledged")
            if consumer is None:
                packet_id = packets[QOS_1_PUBLISH].removesuffix(PAYLOAD)[-2:]
                devices[name].socket.sendall(wire.mqtt_packet(wire.PUBACK, packet_id))
    missing, deadline = len(names), time.monotonic() + LIMIT_S
    while consumer is not None and missing:
        missing -= sum(record.value() == PAYLOAD for record in consumer.consume(missing, 1))
        if time.monotonic() > deadline:
            raise ClientError(f"{missing} messages did not reach the consumer")
