"""Starts the brokers of the standard loads, each without data."""

import signal
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from ..harness import setups, targets
from ..harness.context import Context
from .imitation import Imitation
from .loads import Running

# The data is in memory, so that a sync takes only the imitated time.
MEMORY_DIRECTORY = "/dev/shm"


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
            yield Running(node.pid, node.mqtt_port, imitation if imitation.factor > 1 else None)
        finally:
            # A slowed node would take minutes to drain.
            node.stop(signal.SIGKILL)


@contextmanager
def mosquitto(context: Context) -> Iterator[Running]:
    with setups.running(context, setups.MOSQUITTO_DEFAULT, binary="", seconds=0) as target:
        (peer,) = target.nodes
        yield Running(peer.pid, peer.mqtt_port)
