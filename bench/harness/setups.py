"""The setups that a row compares, and how each is started."""

import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import cache
from itertools import count
from pathlib import Path
from typing import Any

from . import peers, process, targets
from .clusters import MainstemCluster
from .context import Context, compiled

FLEET_RATE = 10_000


@dataclass(frozen=True)
class Setup:
    """A kind of broker and its settings."""

    title: str
    kind: str
    settings: tuple[str, ...] = ()
    # In the production fleet: the partitions of the devices' topic, and the messages a second of all devices.
    partitions: int = 1
    rate: int = FLEET_RATE


NO_FSYNC = ("--set=mainstem.flush=os",)
# Mainstem's in-flight limit, and like Mainstem it drops nothing for a subscriber that is briefly behind.
MOSQUITTO_LIMITS = ("max_inflight_messages 1024", "max_queued_messages 0")

MAINSTEM = Setup("Mainstem", "node", NO_FSYNC)
MAINSTEM_DEFAULT = Setup("Mainstem", "node")
ONE_NODE = Setup("One node", "node", NO_FSYNC)
PRESENCE = Setup("Mainstem", "node", (*NO_FSYNC, "--set=mqtt.presence.enable=true"))
NO_PRESENCE = Setup("Without presence", "node", NO_FSYNC)
THREE_NODES = Setup("Mainstem", "cluster", NO_FSYNC)
THREE_NODES_DEFAULT = Setup("Mainstem", "cluster")
MOSQUITTO = Setup("Mosquitto", "mosquitto", MOSQUITTO_LIMITS)
MOSQUITTO_NODELAY = Setup("Mosquitto", "mosquitto", (*MOSQUITTO_LIMITS, "set_tcp_nodelay true"))
MOSQUITTO_PERSISTENT = Setup("Mosquitto", "mosquitto", (*MOSQUITTO_NODELAY.settings, "persistence true"))
MOSQUITTO_DEFAULT = Setup("Mosquitto", "mosquitto")
# Otherwise it deletes a topic's files a minute later, during another measurement.
KAFKA = Setup("Kafka", "kafka", ("log.segment.delete.delay.ms=500",))
PROMPT_CLEANER = ("--set=log.cleaner.backoff.ms=200", "--set=log.segment.delete.delay.ms=200")
REPACKED = Setup("Mainstem", "node", (*NO_FSYNC, *PROMPT_CLEANER))
NOT_REPACKED = Setup("Not repacked", "node", REPACKED.settings)
DISK = Setup("The disk", "disk")
# Only security/logins.py starts the first.
LOGIN_SERVICE = Setup("Mainstem", "node-logins")
NO_LOGINS = Setup("Without security", "node", NO_FSYNC)
# Only fleet/protobuf.py starts the first.
FRAMED = Setup("Mainstem", "node-framed")
NO_SCHEMA = Setup("Without a schema", "node")
# Only fleet/to_kafka.py starts these.
MAINSTEM_TLS = Setup("Mainstem", "node-tls")
BRIDGED = Setup("Mosquitto, bridge and Kafka", "bridged")
BRIDGED_TLS = Setup("Mosquitto, bridge and Kafka", "bridged-tls")
BRIDGED_ZSTD = Setup("Mosquitto, bridge with zstd and Kafka", "bridged-zstd")
BRIDGED_CLUSTER = Setup("Mosquitto, bridge and three Kafka brokers", "bridged-cluster")
# Only fleet/production.py starts these.
PRODUCTION = Setup("Mainstem", "cluster-tls")
BRIDGED_PRODUCTION = Setup(BRIDGED_CLUSTER.title, "bridged-production", (*MOSQUITTO_LIMITS, "persistence true"))
# These partitions cost both sides more, so the rate is lower than in the other rows.
PARTITIONED = replace(PRODUCTION, partitions=12, rate=1000)
BRIDGED_PARTITIONED = replace(BRIDGED_PRODUCTION, partitions=PARTITIONED.partitions, rate=PARTITIONED.rate)
MOSQUITTO_PRODUCTION = Setup("Mosquitto with TLS", "mosquitto", MOSQUITTO_PERSISTENT.settings)

DIRECTORY_NUMBERS = count()


@dataclass
class Target:
    """What a load runs against: the running nodes of a setup, of which the disk has none."""

    context: Context
    nodes: list[Any] = field(default_factory=list)
    cluster: Any = None
    # The length of a round.
    seconds: float = 0.0
    # In the fleet rows: the devices and the consumer.
    devices: Any = None
    # Of a single node.
    setup: Setup | None = None
    # In the fleet rows: the messages a second of all devices.
    rate: int = FLEET_RATE

    def cpu_seconds(self) -> float:
        return float(sum(process.cpu_seconds(node.pid) for node in self.nodes))


Values = dict[str, float]
Load = Callable[[Target], Values]


def directory(context: Context) -> Path:
    """A new one, which the end of the run deletes."""
    path = context.work / f"fleet-{next(DIRECTORY_NUMBERS)}"
    path.mkdir()
    return path


@cache
def program(source: Path, work: Path, *flags: str) -> Path:
    """Compiles a load generator once for each set of flags."""
    home = work / f"client-{next(DIRECTORY_NUMBERS)}"
    home.mkdir()
    return Path(compiled(source, home, *flags))


def is_available(setup: Setup) -> bool:
    """Whether `BENCH_PEERS` has the setup's scripts, if it needs any."""
    if setup.kind.startswith("bridged"):
        return is_available(KAFKA) and is_available(MOSQUITTO)
    scripts = {"kafka": targets.KAFKA_SCRIPTS, "mosquitto": targets.MOSQUITTO_SCRIPTS}.get(setup.kind)
    return scripts is None or peers.script(scripts) is not None


@contextmanager
def running(context: Context, setup: Setup, binary: str, seconds: float) -> Iterator[Target]:
    """Starts a setup without data, and stops and erases it afterwards. `binary` is Mainstem's."""
    directory = context.work / f"{setup.kind}-{next(DIRECTORY_NUMBERS)}"
    if setup.kind == "disk":
        yield Target(context, seconds=seconds)
    elif setup.kind == "cluster":
        cluster = MainstemCluster(directory, binary, setup.settings)
        try:
            cluster.start()
            yield Target(context, list(cluster.nodes.values()), cluster, seconds)
        finally:
            cluster.stop()
    else:
        node = single_node(context, setup, binary, directory)
        try:
            node.start()
            yield Target(context, [node], seconds=seconds, setup=setup)
        finally:
            node.stop()
            node.erase()


def single_node(context: Context, setup: Setup, binary: str, directory: Path) -> Any:
    if setup.kind == "node":
        return targets.Mainstem(directory, binary, setup.settings)
    is_kafka = setup.kind == "kafka"
    script = peers.script(targets.KAFKA_SCRIPTS if is_kafka else targets.MOSQUITTO_SCRIPTS)
    peer: Any = (targets.Kafka if is_kafka else targets.Mosquitto)(directory, script)
    peer.settings = setup.settings
    began = time.monotonic()
    peer.fetch()
    # Building a peer is not part of the time allowed for measuring.
    context.deadline += time.monotonic() - began
    return peer


def binary_of(variable: str) -> str:
    """The program that an environment variable names."""
    binary = os.environ.get(variable, "")
    if not os.path.isfile(binary) or not os.access(binary, os.X_OK):
        raise targets.TargetError(f"{variable} names no program")
    return os.path.abspath(binary)
