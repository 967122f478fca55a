"""Writes the fixtures of low feature levels, whose formats no fixture of a release has.

BROKER_BINARY must be release 0.7.0, the last one that serves at every feature level:

    BROKER_BINARY=$(../../scripts/released-binary 245dbc21) python -m released.write_low_levels
"""

import tempfile
from pathlib import Path

from harness.device import Device

from . import FIRST_RELEASE, FIXTURES
from .contents import BACKUP, NEVER_S, Contents, pack, unpack
from .deployment import Deployment

SHARES, CHOICES = FIXTURES / "shares-of-level-1.tar.xz", FIXTURES / "choices-of-level-4.tar.xz"
MONTH_MS = str(30 * 86_400_000)
# Topic -> the configs that a user has set.
OWN_CONFIGS: dict[str, dict[str, str]] = {"plain": {}, "exempt": {"retention.ms": MONTH_MS}}


def write_shares(directory: Path) -> None:
    """At level 1, the start offsets of a shared subscription are a session record of kind 4."""
    released = unpack(FIXTURES / FIRST_RELEASE / "three-nodes-stopped.tar.xz", directory)
    contents = Contents(nodes=released.nodes, killed=False, settings=released.settings)
    with Deployment(directory, contents.nodes, contents.settings) as deployment:
        # No key holds level 1, but a silent member does.
        deployment.nodes.pop()
        for node in deployment.nodes:
            node.launch()
        for node in deployment.nodes:
            node.wait_ready()
        deployment.wait_in_sync()
        deployment.create_topic("jobs", 1, {})
        deployment.publish("jobs/print", "before the subscription")

        worker = Device(deployment.nodes[-1], "worker").start(expiry=NEVER_S)
        assert worker.subscribe("$share/workers/jobs/#", qos=1) == [1]
        worker.stop()

        waiting = ["first", "second"]
        for payload in waiting:
            deployment.publish("jobs/print", payload)
        contents.shares.append({"client_id": "worker", "matching_topic": "jobs/print", "waiting": waiting})

        assert deployment.nodes[0].cluster_status()["feature_level"] == "1"
        deployment.stop()
    pack(SHARES, directory, contents)


def write_choices(directory: Path) -> None:
    """Below level 5, the broker's choices for a topic are stored like a user's configs."""
    contents = Contents(nodes=1, killed=False, settings={"mainstem.journal.bytes": "0"})
    with Deployment(directory, 1, contents.settings | {"mainstem.feature.level.max": "4"}) as deployment:
        deployment.start()
        for topic, configs in OWN_CONFIGS.items():
            deployment.publish(f"{topic}/1", "21")
            for key, value in configs.items():
                deployment.command("topic", "alter", topic, f"{key}={value}")

        assert deployment.configs("exempt").keys() == {"retention.ms", "retention.bytes", "mqtt.history.compression"}
        deployment.back_up_to_file(directory / BACKUP)
        deployment.stop()
    pack(CHOICES, directory, contents)


if __name__ == "__main__":
    for archive, write in (SHARES, write_shares), (CHOICES, write_choices):
        if not archive.exists():
            with tempfile.TemporaryDirectory() as temporary:
                write(Path(temporary))
