"""Members of a Kafka share group: in this process, or as processes of librdkafka or the Java client.

A process takes `BOOTSTRAP GROUP TOPIC POISON_EVERY WORK_MS`. It spends WORK_MS on each batch, releases the records
whose offset is a multiple of POISON_EVERY, and accepts the others. The Java one renews its locks meanwhile. It prints:

    {"event": "received", "at": ..., "records": [[offset, delivery count], ...]}
    {"event": "finished", "at": ..., "records": [...]}     before it sends the acknowledgements
    {"event": "confirmed", "at": ..., "records": [...]}    once the broker has confirmed the acknowledgements

`at` is the monotonic clock in nanoseconds. For `received` it is the start of the poll before the one that returned
the records, since a response can wait in the client from one poll to the next.
"""

import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from confluent_kafka import AcknowledgeType, Message, ShareConsumer
from confluent_kafka.admin import (  # type: ignore[attr-defined]
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
)

from . import process
from .broker import Broker
from .kafka_connection import KafkaConnection, errors, values
from .tier import Target
from .wait import until

LIMIT_S = 120.0
CLIENT: dict[str, Any] = {
    "share.acknowledgement.mode": "explicit",
    "fetch.wait.max.ms": 100,
    "reconnect.backoff.max.ms": 200,
    "log_level": 0,
}
# Broker settings for tests that wait for a lock to expire, or for a heartbeat.
SHORT = {
    "group.share.min.record.lock.duration.ms": "1000",
    "group.share.min.heartbeat.interval.ms": "200",
    "group.share.heartbeat.interval.ms": "200",
}
WORKERS = {
    "librdkafka": [sys.executable, str(process.HERE / "members" / "share_worker.py")],
    "java": [*process.JAVA, "ShareWorker"],
}


def configure(target: Target, group: str, configs: Mapping[str, str] | None = None) -> None:
    """The group starts at the earliest offset, and has these configs too."""
    admin = AdminClient({**target.librdkafka(), "log_level": 0})
    wanted = {"share.auto.offset.reset": "earliest", **(configs or {})}
    entries = [ConfigEntry(key, value, incremental_operation=AlterConfigOpType.SET) for key, value in wanted.items()]
    resource = ConfigResource("group", group, incremental_configs=entries)
    admin.incremental_alter_configs([resource])[resource].result(LIMIT_S)


class Consumer:
    """A ShareConsumer of librdkafka that acknowledges explicitly."""

    def __init__(self, target: Target, group: str, topic: str = "", **settings: Any) -> None:
        self.client = ShareConsumer({**target.librdkafka(), **CLIENT, "group.id": group, **settings})
        self.client.subscribe([topic or group])

    def __enter__(self) -> "Consumer":
        return self

    def __exit__(self, *_: object) -> None:
        self.client.close()

    def poll(self) -> list[Message]:
        messages = list(self.client.poll(0.1))
        assert not any(message.error() for message in messages), [message.error() for message in messages]
        return messages

    def take(self) -> list[Message]:
        """The next batch."""
        messages: list[Message] = until(self.poll, "records of the share group", LIMIT_S, every_s=0)
        return messages

    def finish(self, messages: Sequence[Message], kind: AcknowledgeType = AcknowledgeType.ACCEPT) -> list[Any]:
        """Acknowledges and commits. Returns the errors."""
        for message in messages:
            self.client.acknowledge(message, kind)
        return [error for error in self.client.commit_sync(LIMIT_S).values() if error]

    def accept(self, count: int) -> list[Message]:
        """Accepts batches until it has `count` records or more, and returns all of them."""
        accepted: list[Message] = []
        while len(accepted) < count:
            accepted += (messages := self.take())
            assert self.finish(messages) == []
        return accepted


def lag(nodes: Sequence[Broker], group: str) -> int | None:
    """The sum over the group's partitions, if one of the nodes coordinates the group and knows it."""
    for node in nodes:
        with KafkaConnection(node.ports["kafka"], host=node.host) as connection:
            response = connection.call("DescribeShareGroupOffsets v1", groups=[{"group_id": group, "topics": None}])
        if not errors(response) and (lags := list(values(response, "lag"))):
            return int(sum(lags))
    return None


class Delivery(NamedTuple):
    offset: int
    attempt: int
    at: int


class Pool:
    """Worker processes on one topic, and all that they have reported."""

    def __init__(self, bootstrap: str, name: str, directory: Path, poison_every: int, work_ms: int = 0) -> None:
        self.arguments = [bootstrap, name, name, str(poison_every), str(work_ms)]
        self.log_path = directory / f"workers-{name}.log"
        self.workers = WORKERS
        self.drivers: list[Any] = []
        self.reported: dict[str, list[Delivery]] = {"received": [], "finished": [], "confirmed": []}
        self.busy: set[Any] = set()

    def __enter__(self) -> "Pool":
        return self

    def __exit__(self, *_: object) -> None:
        for driver in self.drivers:
            driver.kill()

    def add(self, client: str = "librdkafka") -> Any:
        self.drivers.append(process.Driver([*self.workers[client], *self.arguments], self.log_path))
        return self.drivers[-1]

    def events(self, event: str) -> list[Delivery]:
        """Fails if a worker has ended by itself. `busy` has the workers that have reported records."""
        for driver in self.drivers:
            assert (driver.process.poll() or 0) <= 0, f"a worker has failed:\n{driver.log_tail()}"
            while not driver.lines.empty() and (line := driver.lines.get()):
                self.reported[line["event"]] += [Delivery(offset, n, line["at"]) for offset, n in line["records"]]
                self.busy.add(driver)
        return self.reported[event]
