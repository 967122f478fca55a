"""Starts the brokers of the standard loads, each without data."""

import os
import signal
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from ..harness import peers, setups, targets, wire
from ..harness.context import Context, alive
from .imitation import Imitation
from .loads import Running

# The data is in memory, so that a sync takes only the imitated time.
MEMORY_DIRECTORY = "/dev/shm"
NATS_SCRIPTS = ["nats/nats-peer"]
NATS_POLL_S = 0.1


class ImitatedNode(targets.Mainstem):
    def __init__(self, directory: Path, binary: str, settings: Sequence[str], environment: Mapping[str, str]) -> None:
        targets.Mainstem.__init__(self, directory, binary, [f"--set={setting}" for setting in settings])
        self.environment = environment

    def command(self) -> list[str]:
        variables = [f"{name}={value}" for name, value in self.environment.items()]
        return ["env", *variables, *targets.Mainstem.command(self)]


@contextmanager
def mainstem(binary: str, settings: Sequence[str], imitation: Imitation) -> Iterator[Running]:
    with tempfile.TemporaryDirectory(prefix="mainstem-bench-", dir=MEMORY_DIRECTORY) as directory:
        node: Any = ImitatedNode(Path(directory), binary, settings, imitation.environment)
        try:
            node.start()
            yield Running([node.pid], [node.mqtt_port], imitation if imitation.factor > 1 else None)
        finally:
            # A slowed node would take minutes to drain.
            node.stop(signal.SIGKILL)


@contextmanager
def mosquitto(context: Context) -> Iterator[Running]:
    with setups.running(context, setups.MOSQUITTO_DEFAULT, binary="", seconds=0) as target:
        yield serving(target.nodes)


@contextmanager
def mainstem_on_disk(context: Context, binary: str, node_count: int, settings: Sequence[str]) -> Iterator[Running]:
    arguments = tuple(f"--set={setting}" for setting in settings)
    setup = setups.Setup("Mainstem", "node" if node_count == 1 else "cluster", arguments)
    with setups.running(context, setup, binary, seconds=0) as target:
        yield serving(target.nodes)


class NatsNode(targets.Peer):
    def __init__(self, context: Context, settings: Sequence[str]) -> None:
        targets.Peer.__init__(self, setups.directory(context), peers.script(NATS_SCRIPTS))
        self.settings: Any = settings

    @property
    def mqtt_port(self) -> Any:  # type: ignore[override]
        return self.port

    def ready(self) -> bool:
        """A node of a cluster serves only once the others run too, so `nats` waits for that."""
        return True

    def discard(self) -> None:
        # A graceful stop would first work off the node's backlog.
        if self.pid is not None and alive(self.pid):
            os.kill(self.pid, signal.SIGKILL)
        self.stop()
        self.erase()


def has_nats() -> bool:
    return peers.script(NATS_SCRIPTS) is not None


def nats_settings(node_count: int) -> list[tuple[str, ...]]:
    """The further lines of each node's configuration."""
    if node_count == 1:
        return [()]

    ports = targets.free_ports(node_count)
    routes = ", ".join(f'"nats://127.0.0.1:{port}"' for port in ports)
    return [(f"cluster {{ name: bench, listen: 127.0.0.1:{port}, routes: [{routes}] }}",) for port in ports]


@contextmanager
def nats(context: Context, node_count: int) -> Iterator[Running]:
    nodes = [NatsNode(context, settings) for settings in nats_settings(node_count)]
    nodes[0].fetch()

    with ExitStack() as stack:
        for node in nodes:
            stack.callback(node.discard)
            node.start()

        # NATS creates its streams at the first CONNECT, and rejects other clients meanwhile.
        limit = time.monotonic() + targets.READY_LIMIT_S
        while not all(wire.mqtt_ready(node.mqtt_port) for node in nodes):
            if time.monotonic() > limit:
                raise targets.TargetError(f"NATS accepts no client: {targets.tail(nodes[0].directory / 'broker.log')}")
            time.sleep(NATS_POLL_S)

        yield serving(nodes)


def serving(nodes: Sequence[Any]) -> Running:
    return Running([node.pid for node in nodes], [node.mqtt_port for node in nodes])
