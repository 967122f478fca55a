"""One run of the producer on a topic of its own, and what it cost."""

import json
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from ..harness import machine
from ..harness.context import CLIENT_SLACK_S, ClientError, compiled

CLIENTS = Path(__file__).parent / "clients"
RECORD_BYTES = 1024
REPLICAS = 3
FOLDERS_LIMIT_S = 10.0
CONFIGS = {"min.insync.replicas": "2"}
# Apache Kafka's `segment.bytes`, which no run fills.
NO_ROLL_BYTES = 1 << 30


# Until the nodes have begun to remove what was deleted.
PAUSE_S = 2.0


def library_client(context):
    """The program of a `Load`."""
    return compiled(CLIENTS / "produce_load.c", context.work, "-lrdkafka", "-lpthread")


def encoded_client(context):
    """The program of an `EncodedLoad`."""
    return compiled(CLIENTS / "produce_encoded.c", context.work)


def begin_round(context, section, round_):
    """Deletes what the round before has left; nothing is deleted while something is measured."""
    if sum(cluster.delete_topics() for cluster in context.fleet.running()):
        time.sleep(PAUSE_S * context.scale)
    context.begin_round(section, round_)


@dataclass
class Load:
    """What is sent where, by librdkafka."""

    program: Path
    seconds: float
    # Records a second; 0: as fast as it goes.
    rate: int = 0
    partitions: int = 12
    # The library's default.
    batch_bytes: int = 1_000_000
    replicas: int = REPLICAS
    configs: dict = None
    # Numbers of the nodes that get the topic; by default the first three.
    places: tuple = ()
    # Called when the clock has started.
    meanwhile: Callable = lambda: None

    def placement(self, cluster):
        """Leaders in turn, and so the followers."""
        places = self.places or tuple(cluster.nodes)[:REPLICAS]
        return [
            [places[(partition + replica) % len(places)] for replica in range(self.replicas)]
            for partition in range(self.partitions)
        ]

    def run(self, cluster):
        """What the client tells, `brokers_cpu_seconds`, and `rolls`: of the partitions at one node."""
        placement = self.placement(cluster)
        witness = placement[0][-1]
        others = cluster.segments(witness)
        topic = cluster.create_topic({**CONFIGS, **(self.configs or {})}, placement)
        count = sum(witness in replicas for replicas in placement)
        folders = new_folders(cluster, witness, others, count)
        # Nobody's disk is busy with what another has left.
        machine.wait_for_disk(cluster.nodes[witness].directory)
        before = cluster.cpu_seconds()
        told = self.produce(cluster, topic)
        told["brokers_cpu_seconds"] = cluster.cpu_seconds_since(before)
        now = cluster.segments(witness)
        told["rolls"] = sum(now[folder] - 1 for folder in folders)
        if told["acknowledged"] != told["sent"]:
            raise ClientError(f"{told['acknowledged']} of {told['sent']} acknowledged: {told['error']}")
        if "held" in told and told["held"] != told["sent"]:
            raise ClientError(f"{told['sent']} acknowledged, and the partitions hold {told['held']}")
        return told

    def arguments(self, cluster, topic):
        """Those of `program`."""
        return [cluster.bootstrap, topic, self.partitions, self.seconds, self.rate, self.batch_bytes]

    def produce(self, cluster, topic):
        """The JSON of the client."""
        with subprocess.Popen(
            list(map(str, [self.program, *self.arguments(cluster, topic)])),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        ) as client:
            try:
                if client.stdout.readline().strip() == "started":
                    self.meanwhile()
                out, errors = client.communicate(timeout=self.seconds + 2 * CLIENT_SLACK_S)
            except BaseException:
                client.kill()
                raise
        if client.returncode:
            raise ClientError(errors.strip()[-500:] or f"exit code {client.returncode}")
        return json.loads(out)


@dataclass
class EncodedLoad(Load):
    """Requests that are encoded ahead, as fast as they are answered: `rate` means nothing."""

    # This client never looks for another leader, as it is told to when a roll waits too long for a busy disk.
    configs: dict = field(default_factory=lambda: {"segment.bytes": str(NO_ROLL_BYTES)})

    def arguments(self, cluster, topic):
        """Those of `program`: the last ones say where each partition is led."""
        ports = [cluster.nodes[replicas[0]].kafka_port for replicas in self.placement(cluster)]
        return [topic, self.seconds, self.batch_bytes, *ports]


def new_folders(cluster, number, others, count):
    """Those of the `count` partitions that were just made. A follower may be a little late."""
    deadline = time.monotonic() + FOLDERS_LIMIT_S
    while True:
        found = cluster.segments(number).keys() - others.keys()
        if len(found) == count:
            return found
        if time.monotonic() > deadline:
            raise TimeoutError(f"node {number} has {len(found)} new folders, not {count}")
        time.sleep(0.02)


def per_gb(told):
    """The brokers' CPU seconds for 10^9 bytes of values."""
    return told["brokers_cpu_seconds"] / told["bytes"] * 1e9


def mb_per_s(told):
    """Bytes of values, until the last one was acknowledged."""
    return told["bytes"] / told["seconds"] / 1e6


def client_share(told):
    """Of the CPU time that client and brokers took together."""
    return told["client_cpu_seconds"] / (told["client_cpu_seconds"] + told["brokers_cpu_seconds"])
