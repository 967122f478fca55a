"""The nodes of a load, which run under callgrind, and the connections to them."""

import signal
import ssl
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from ..fleet.to_kafka import administer
from ..harness import topics
from ..harness.clusters import MainstemCluster
from ..harness.context import Context
from ..harness.setups import binary_of, directory
from ..harness.targets import Mainstem
from ..mqtt.client import Client
from ..security.access import Login, add_users
from ..security.brokers import Node
from .callgrind import CountedProgram, paused

SETTINGS = ("--set=mainstem.flush=os", "--set=mainstem.io.shards=2", "--set=mainstem.scheduler=mainstem")
# A node must not be fenced because callgrind slows its start. A leader waits for forwarded appends as a busy one does.
CLUSTER_SETTINGS = (*SETTINGS, "--set=broker.session.timeout.ms=30000", "--set=mqtt.linger.ms=3")


class SteppingClient(Client):
    """A client that advances the nodes' clocks if its response waits for a timer."""

    def __init__(self, program: CountedProgram, port: int, client_id: str, **options: Any) -> None:
        super().__init__(port, client_id, **options)
        self.program = program

    def receive(self) -> bytes:
        self.program.wait_until_readable(self.socket)
        return super().receive()


class Nodes:
    """A cluster, a secured node or a plain node, which runs until `stack` closes. Devices take the nodes in turn."""

    def __init__(
        self, context: Context, stack: ExitStack, is_cluster: bool, is_secured: bool, extra: tuple[str, ...] = ()
    ) -> None:
        home = directory(context)
        self.program = CountedProgram(binary_of("BROKER_BINARY"), home)
        self.logins: dict[str, Login] = {}
        self.tls: ssl.SSLContext | None = None
        server: Any
        if is_cluster:
            server = MainstemCluster(home, str(self.program.path), CLUSTER_SETTINGS + extra)
        elif is_secured:
            server = Node(context, home.name, is_secured=True)
            server.binary = str(self.program.path)
            server.arguments += SETTINGS + extra
            self.tls = ssl.create_default_context(cafile=server.home / "ca.pem")
        else:
            server = Mainstem(home, str(self.program.path), SETTINGS + extra)
        self.running = list(server.nodes.values()) if is_cluster else [server]
        for node in self.running:
            stack.callback(node.stop, signal.SIGKILL)
        server.start()
        self.program.pids = [node.pid for node in self.running]

    def add_users(self, names: list[str], level: str) -> None:
        """Creates the topic `level`, and lets each user write the MQTT topic `level/NAME`."""
        node = self.running[0]
        self.logins = dict(zip(names, add_users(node, names), strict=True))
        acls = node.directory / "acls"
        acls.write_text("".join(f"user {name}\ntopic write {level}/{name}\n" for name in names))
        # The commands run without callgrind.
        node.binary = binary_of("BROKER_BINARY")
        administer(node, "topic", "create", level)
        administer(node, "acl", "import", "--mosquitto", str(acls))

    def create_topic(self, name: str, partitions: int) -> None:
        """Creates a topic with a replica of each partition on each node."""
        topics.create(self.running[0].kafka_port, name, {}, ((None,) * len(self.running),) * partitions)

    def connect(self, number: int, name: str) -> Client:
        """Sends the CONNECT of device `number`."""
        node = self.running[number % len(self.running)]
        port = node.tls_port if self.tls else node.mqtt_port
        return SteppingClient(self.program, port, name, login=self.logins.get(name, ()), tls=self.tls)

    def in_passes(self, devices: int, send: Callable[[int], None]) -> None:
        """Calls `send` with each device's number. One node after the other gets the packets of its devices at once."""
        for first, node in enumerate(self.running):
            with paused(node.pid):
                for number in range(first, devices, len(self.running)):
                    send(number)
            self.program.wait_until_asleep()
