"""The clients of each path. A step sends its messages, and waits for everything that they cause."""

from contextlib import ExitStack
from dataclasses import dataclass

from ..harness import wire
from ..mqtt.client import Client, subscribe
from .callgrind import paused, wait_until_asleep

PAYLOAD = b"x" * 64


@dataclass(frozen=True)
class Load:
    title: str
    qos: int = 1
    publishers: int = 1
    # The publishes that each publisher sends in one write.
    burst: int = 1
    has_subscriber: bool = True

    @property
    def messages(self) -> int:
        return self.publishers * self.burst


LOADS = {
    "qos1": Load("QoS 1, one to one"),
    "qos0": Load("QoS 0, one to one", qos=0),
    "device": Load("QoS 1, no subscriber", has_subscriber=False),
    "devices": Load("30 devices at once, no subscriber", publishers=30, has_subscriber=False),
    "burst": Load("QoS 1, one to one, 32 in a write", burst=32),
}


class Clients:
    """The connections of `load`, which publish below the first level `level` and close with `stack`."""

    def __init__(self, load: Load, level: str, port: int, stack: ExitStack) -> None:
        def connect(name: str) -> Client:
            client = Client(port, name).accepted()
            stack.enter_context(client.socket)
            return client

        self.load = load
        topics = [f"{level}/device-{number}" for number in range(load.publishers)]
        self.publishers = {topic: connect(topic) for topic in topics}
        self.subscriber = connect(level) if load.has_subscriber else None
        for client in self.publishers.values():
            client.publish([(topics[0], PAYLOAD)])
        if self.subscriber:
            self.subscriber.exchange([subscribe(f"{level}/#", load.qos)], wire.SUBACK)

    def step(self, pid: int) -> None:
        if self.load.publishers > 1:
            with paused(pid):
                self.publish()
        else:
            self.publish()
        if self.subscriber:
            bodies = [self.subscriber.expect(wire.PUBLISH | self.load.qos << 1) for _ in range(self.load.messages)]
            if self.load.qos:
                # The acknowledgements always wake the node, as they do across a network.
                wait_until_asleep(pid)
                packet_ids = (body.removesuffix(PAYLOAD)[-2:] for body in bodies)
                self.subscriber.socket.sendall(b"".join(wire.mqtt_packet(wire.PUBACK, id_) for id_ in packet_ids))
        for client in self.publishers.values():
            for _ in range(self.load.burst * self.load.qos):
                client.expect(wire.PUBACK)

    def publish(self) -> None:
        for topic, client in self.publishers.items():
            packets = (wire.mqtt_publish(topic, PAYLOAD, self.load.qos, id_ + 1) for id_ in range(self.load.burst))
            client.socket.sendall(b"".join(packets))
