"""The clients of each path. A step sends its messages, and waits for everything that they cause."""

from contextlib import ExitStack
from dataclasses import dataclass
from itertools import count

from ..harness import wire
from ..mqtt.client import DISCONNECT, Client, subscribe
from .nodes import Nodes

PAYLOAD = b"x" * 64


@dataclass(frozen=True)
class Load:
    title: str
    qos: int = 1
    devices: int = 1
    # The publishes that each device sends in one write.
    burst: int = 1
    has_subscriber: bool = False
    # The devices have TLS, and each has a user and an ACL.
    is_secured: bool = False
    is_cluster: bool = False
    # The partitions of the topic. With one, the first publish creates the topic.
    partitions: int = 1
    # The devices connect and disconnect instead of publishing.
    reconnects: bool = False
    # Further flags of the nodes.
    settings: tuple[str, ...] = ()

    @property
    def operations(self) -> int:
        """The messages or connections of one step."""
        return self.devices * self.burst


LOADS = {
    "qos1": Load("QoS 1, one to one", has_subscriber=True),
    "qos0": Load("QoS 0, one to one", qos=0, has_subscriber=True),
    "device": Load("QoS 1, no subscriber"),
    "devices": Load("30 devices at once, no subscriber", devices=30),
    # This subscriber acknowledges only a whole burst, which is larger than the window that a connection begins with.
    "burst": Load(
        "QoS 1, one to one, 32 in a write", burst=32, has_subscriber=True, settings=("--set=mqtt.max.inflight=1024",)
    ),
    "tls": Load("30 devices with TLS, logins and ACLs", devices=30, is_secured=True),
    "cluster": Load("30 devices on three nodes", devices=30, is_cluster=True),
    "partitions": Load("30 devices on three nodes, 12 partitions", devices=30, is_cluster=True, partitions=12),
    "connect": Load("A connect and disconnect", reconnects=True),
    "cluster-connect": Load("30 connects and disconnects on three nodes", devices=30, is_cluster=True, reconnects=True),
}


class Messages:
    """The connections of `load`, which publish below the first level `level` and close with `stack`."""

    def __init__(self, load: Load, level: str, nodes: Nodes, stack: ExitStack) -> None:
        def connect(number: int, name: str) -> Client:
            client = nodes.connect(number, name).accepted()
            stack.enter_context(client.socket)
            return client

        self.load, self.nodes = load, nodes
        names = [f"device-{number}" for number in range(load.devices)]
        if load.is_secured:
            nodes.add_users(names, level)
        if load.partitions > 1:
            nodes.create_topic(level, load.partitions)
        self.topics = [f"{level}/{name}" for name in names]
        self.publishers = [connect(number, name) for number, name in enumerate(names)]
        self.subscriber = connect(0, level) if load.has_subscriber else None
        for topic, client in zip(self.topics, self.publishers, strict=True):
            client.publish([(topic, PAYLOAD)])
        if self.subscriber:
            self.subscriber.exchange([subscribe(f"{level}/#", load.qos)], wire.SUBACK)

    def step(self) -> None:
        if self.load.devices > 1:
            self.nodes.in_passes(self.load.devices, self.publish)
        else:
            self.publish(0)
        if self.subscriber:
            bodies = [self.subscriber.expect(wire.PUBLISH | self.load.qos << 1) for _ in range(self.load.operations)]
            if self.load.qos:
                # The acknowledgements always wake the node, as they do across a network.
                self.nodes.program.wait_until_asleep()
                packet_ids = (body.removesuffix(PAYLOAD)[-2:] for body in bodies)
                self.subscriber.socket.sendall(b"".join(wire.mqtt_packet(wire.PUBACK, id_) for id_ in packet_ids))
        for client in self.publishers:
            for _ in range(self.load.burst * self.load.qos):
                client.expect(wire.PUBACK)

    def publish(self, number: int) -> None:
        topic = self.topics[number]
        packets = (wire.mqtt_publish(topic, PAYLOAD, self.load.qos, id_ + 1) for id_ in range(self.load.burst))
        self.publishers[number].socket.sendall(b"".join(packets))


class Connects:
    """In each step, the devices of `load` connect with new client ids and clean sessions, and disconnect."""

    def __init__(self, load: Load, nodes: Nodes) -> None:
        self.load, self.nodes = load, nodes
        self.client_ids = (f"device-{number}" for number in count())
        self.clients: dict[int, Client] = {}

    def step(self) -> None:
        self.nodes.in_passes(self.load.devices, self.connect)
        for client in self.clients.values():
            client.accepted()
        self.nodes.in_passes(self.load.devices, self.disconnect)
        for client in self.clients.values():
            client.wait_closed()

    def connect(self, number: int) -> None:
        self.clients[number] = self.nodes.connect(number, next(self.client_ids))

    def disconnect(self, number: int) -> None:
        self.clients[number].socket.sendall(DISCONNECT)
