"""The devices that connect, and the checks that their sessions and retained messages are there."""

import time
from collections.abc import Sequence
from typing import Any

from ..harness import wire
from ..harness.context import ClientError
from ..mqtt.client import LIMIT_S, QOS_1_PUBLISH, Client, subscribe
from . import seed

# The devices that connect at once.
WAVE = 200
RETRY_S = 0.1
# One source address has too few ports for a large fleet.
SOURCES = 16
# The devices send no pings, and must stay online for the longest wait.
KEEP_ALIVE_S = 0xFFFF
SESSION_PRESENT, NEW_SESSION = b"\1\0", b"\0\0"
DUP = 8
RETAINED_PUBLISH = wire.PUBLISH | 1


def resume(ports: dict[int, int]) -> dict[int, Client]:
    """Connects each device to its port, and tries again until the node resumes its session."""
    resumed: dict[int, Client] = {}
    deadline = time.monotonic() + LIMIT_S
    while True:
        clients = {device: attempt(device, port) for device, port in ports.items() if device not in resumed}
        resumed |= {device: client for device, client in clients.items() if client and is_resumed(device, client)}
        if len(resumed) == len(ports):
            return resumed
        if time.monotonic() > deadline:
            raise ClientError(f"{len(ports) - len(resumed)} devices could not connect for {LIMIT_S:g} s")
        time.sleep(RETRY_S)


def attempt(device: int, port: int) -> Client | None:
    source = f"127.0.0.{1 + device // 2 % SOURCES}"
    try:
        return Client(port, seed.client_id(device), clean=False, source=source, keep_alive_s=KEEP_ALIVE_S)
    except ConnectionError:
        return None


def is_resumed(device: int, client: Client) -> bool:
    try:
        answer = client.expect(wire.CONNACK)
    except (ConnectionError, wire.WireError):
        answer = b""
    if answer == NEW_SESSION:
        raise ClientError(f"the session of device {device} is lost")
    if answer != SESSION_PRESENT:
        client.socket.close()
    return answer == SESSION_PRESENT


def check_serves(node: Any, size: int) -> None:
    """Returns once a sample of the offline devices has got its imported commands and its retained messages."""
    queued = seed.queued_devices(size)
    sample = queued[:: max(1, len(queued) // WAVE)]
    for device, client in resume(dict.fromkeys(sample, node.mqtt_port)).items():
        # The command is not acknowledged, and so waits for the next check too.
        check_message(client.message(QOS_1_PUBLISH | DUP), seed.command_topic(device))
        client.disconnect()
    reader = Client(node.mqtt_port, "reader").accepted()
    for device in sample:
        reader.exchange([subscribe(seed.state_topic(device), 0)], wire.SUBACK)
        check_message(reader.message(RETAINED_PUBLISH), seed.state_topic(device))
    reader.disconnect()


def check_all_retained(node: Any, size: int) -> None:
    reader = Client(node.mqtt_port, "reader").accepted()
    reader.exchange([subscribe("state/#", 0)], wire.SUBACK)
    # MQTT promises no order among the retained messages of different topics.
    missing = {seed.state_topic(device) for device in range(size)}
    while missing:
        try:
            message = reader.message(RETAINED_PUBLISH)
        except TimeoutError:
            raise ClientError(f"{len(missing)} retained messages are missing, such as {min(missing)}") from None
        if message[0] not in missing:
            raise ClientError(f"the retained message of {message[0]} is unknown or came twice")
        missing.remove(message[0])
        check_message(message, message[0])
    reader.disconnect()


def check_message(message: tuple[str, bytes], topic: str) -> None:
    if message != (topic, seed.payload(topic)):
        raise ClientError(f"expected the imported message of {topic}, found {message}")


class OnlineDevices:
    """The devices that stay connected. Their numbers are even, and spread over the whole fleet."""

    def __init__(self, size: int, count: int) -> None:
        self.numbers = range(0, size, size // count // 2 * 2)[:count]
        self.clients: dict[int, Client] = {}
        self.ports: dict[int, int] = {}
        self.commands = 0

    def connect(self, nodes: Sequence[Any]) -> None:
        """Spreads the devices without a connection over `nodes`."""
        missing = [device for device in self.numbers if device not in self.clients]
        for first in range(0, len(missing), WAVE):
            wave = enumerate(missing[first : first + WAVE], first)
            ports = {device: nodes[place % len(nodes)].mqtt_port for place, device in wave}
            self.clients |= resume(ports)
            self.ports |= ports

    def close(self, node: Any = None) -> None:
        """Closes the connections to `node`, or all connections."""
        for device in list(self.clients):
            if node is None or self.ports[device] == node.mqtt_port:
                self.clients.pop(device).socket.close()

    def command_all(self, node: Any) -> None:
        """Publishes a command to each device, which must get it by its imported subscription."""
        self.commands += 1
        command = b"%d" % self.commands
        sender = Client(node.mqtt_port, "sender").accepted()
        sender.publish((seed.command_topic(device), command) for device in self.numbers)
        sender.disconnect()
        for device, client in self.clients.items():
            # After a crash, an earlier command may come again.
            while acknowledge(client, seed.command_topic(device)) != command:
                pass


def acknowledge(client: Client, topic: str) -> bytes:
    """Acknowledges the next packet, which must be a command on `topic`, and returns the payload."""
    first, body = next(client.packets, (0, b"closed"))
    id_at = 2 + len(topic)
    if (first & ~DUP, body[2:id_at]) != (QOS_1_PUBLISH, topic.encode()):
        raise ClientError(f"expected a command on {topic}, found {first:#x} {body[:40]!r}")
    client.socket.sendall(bytes([wire.PUBACK, 2]) + body[id_at : id_at + 2])
    return body[id_at + 2 :]
