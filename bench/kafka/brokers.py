"""The brokers of the Kafka suite."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path

from ..harness import targets, topics
from ..harness.context import Context

# 10,000 parked fetches need as many connections, and the probes some more.
CONNECTIONS_MAX = 12_000

TOPIC_NUMBERS = count()


class Kafka(targets.Kafka):
    """Apache Kafka, tuned so that it does not sleep between two transactions of a producer."""

    settings = ("add.partitions.to.txn.retry.backoff.ms=1", "log.segment.delete.delay.ms=500")  # type: ignore[assignment]


class Fleet(targets.Fleet):
    """Only Kafka, which stays up and warm from one section to the next. Each section starts its own nodes."""

    def __init__(self, work: Path) -> None:
        self.reasons, self.versions = {}, {}
        self.mainstem = self.mosquitto = self.kafka = None
        self.find_mainstem(work / "mainstem")
        peers = os.environ.get("BENCH_PEERS")
        script = Path(peers or "", targets.KAFKA_SCRIPTS[0])
        if peers and os.access(script, os.X_OK):
            self.kafka = Kafka(work / "kafka", script)
            self.kafka.fetch()
        else:
            self.reasons["kafka"] = f"no {script}" if peers else "BENCH_PEERS is not set"


def kafka(context: Context) -> targets.Broker | None:
    """Started, if there is one."""
    assert context.fleet is not None
    context.fleet.start_all()
    broker: targets.Broker | None = context.fleet.kafka
    return broker


@contextmanager
def node(context: Context, flush: str) -> Iterator[targets.Mainstem]:
    """A running node without data, with this `mainstem.flush`."""
    arguments = [f"--set=mainstem.flush={flush}", f"--set=max.connections={CONNECTIONS_MAX}"]
    broker = targets.Mainstem(context.work / f"mainstem-{flush}", os.environ["BROKER_BINARY"], arguments)
    broker.start()
    try:
        yield broker
    finally:
        broker.stop()
        broker.erase()


@contextmanager
def topic(broker: targets.Broker, partitions: int, configs: dict[str, str] | None = None) -> Iterator[str]:
    """The name of a new topic, which is deleted afterwards."""
    name = f"bench-{next(TOPIC_NUMBERS)}"
    topics.create(broker.kafka_port, name, configs or {}, ((None,),) * partitions)
    try:
        yield name
    finally:
        topics.delete(broker.kafka_port, name)
