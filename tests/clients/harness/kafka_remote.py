"""The remote of a Kafka link behind a bad line, and numbered records on both sides."""

import threading
from collections import defaultdict
from collections.abc import Iterable, Mapping
from contextlib import closing
from pathlib import Path
from typing import Any

from confluent_kafka import Consumer, KafkaError, Message, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic  # type: ignore[attr-defined]

from .bad_line import BadLine
from .broker import Broker, free_ports
from .wait import until

LIMIT_S = 150.0
KEYS = 8
QUIET = {"log_level": 0, "reconnect.backoff.max.ms": 200, "retry.backoff.max.ms": 200}


class Side:
    """A cluster as the test's own clients see it, which pass no bad line."""

    def __init__(self, settings: Mapping[str, Any]) -> None:
        self.settings = {**settings, **QUIET}

    def admin(self) -> AdminClient:
        return AdminClient(self.settings)

    def create(self, topic: str, partitions: int = 1, config: Mapping[str, str] | None = None) -> None:
        admin = self.admin()
        admin.create_topics([NewTopic(topic, partitions, -1, config=dict(config or {}))])[topic].result(LIMIT_S)

        def is_led() -> bool:
            found = admin.list_topics(timeout=LIMIT_S).topics.get(topic)
            return found is not None and sum(one.leader >= 0 for one in found.partitions.values()) == partitions

        until(is_led, f"{topic} has leaders", LIMIT_S)

    def producer(self, **settings: Any) -> Producer:
        more = {name.replace("_", "."): value for name, value in settings.items()}
        return Producer({**self.settings, "enable.idempotence": True, "partitioner": "murmur2_random", **more})

    def write(self, topic: str, values: Iterable[bytes], **fields: Any) -> None:
        producer, errors = self.producer(message_max_bytes=20 << 20), []
        for value in values:
            producer.produce(topic, value, on_delivery=lambda error, _: errors.append(error), **fields)
        assert producer.flush(LIMIT_S) == 0 and not any(errors), errors

    def read(self, topic: str) -> list[Message]:
        """All committed records."""
        settings = {"group.id": "test", "enable.auto.commit": False, "enable.partition.eof": True}
        with closing(Consumer({**self.settings, **settings, "fetch.wait.max.ms": 10})) as consumer:
            found = consumer.list_topics(timeout=LIMIT_S).topics.get(topic)
            waiting, records = set(found.partitions if found else ()), []
            consumer.assign([TopicPartition(topic, index, -2) for index in waiting])
            while waiting:
                record = consumer.poll(LIMIT_S)
                assert record is not None, f"{topic} was not read to its end"
                if (error := record.error()) is None:
                    records.append(record)
                elif error.code() == KafkaError._PARTITION_EOF:
                    waiting.discard(record.partition())
            return records

    def values(self, topic: str) -> list[bytes | None]:
        return [record.value() for record in self.read(topic)]

    def wait_for(self, topic: str, values: Iterable[bytes | None]) -> list[Message]:
        """The topic's records, once they include `values`."""
        wanted, records = set(values), list[Message]()

        def missing() -> set[bytes | None]:
            return wanted - {record.value() for record in records}

        def has_all() -> bool:
            records[:] = self.read(topic)
            return not missing()

        until(has_all, lambda: f"{topic} lacks {len(missing())}: {str(missing())[:200]}", LIMIT_S, every_s=0.1)
        return records


class Numbers:
    """Writes `NAME KEY NUMBER` to topics, some 300 times a second each, and notes what is acknowledged."""

    def __init__(self, side: Side, name: str, topics: list[str]) -> None:
        self.acknowledged: dict[str | None, set[bytes | None]] = {topic: set() for topic in topics}
        self._name, self._topics, self._producer = name, topics, side.producer()
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        number = 0
        while not self._stopping.wait(0.003):
            key, number = number % KEYS, number + 1
            for topic in self._topics:
                self._producer.produce(topic, f"{self._name} {key} {number}", str(key), on_delivery=self._note)
            self._producer.poll(0)

    def _note(self, error: KafkaError | None, record: Message) -> None:
        if error is None:
            self.acknowledged[record.topic()].add(record.value())

    def wait_more(self, count: int = 100) -> None:
        done = self.acknowledged[self._topics[0]]
        goal = len(done) + count
        until(lambda: len(done) >= goal, f"{self._name} has written more", LIMIT_S)

    def close(self) -> None:
        self._stopping.set()
        self._thread.join()
        self._producer.flush(LIMIT_S)


def check_order(records: Iterable[Message]) -> None:
    """The first arrivals of each writer and key of `Numbers` are in order."""
    numbers: dict[tuple[bytes, bytes], list[int]] = defaultdict(list)
    for value in dict.fromkeys(record.value() or b"" for record in records):
        name, key, number = value.split()
        numbers[name, key].append(int(number))
    for who, seen in numbers.items():
        assert seen == sorted(seen), f"{who} is out of order"


class Remote(Side):
    """`options` are those of `link add` that lead through `line` and log in. `secrets` has the files that they name."""

    line: BadLine
    options: list[str]
    secrets: Path

    def kill(self) -> None:
        raise NotImplementedError

    def start(self) -> None:
        raise NotImplementedError

    def close(self) -> None:
        self.kill()
        self.line.close()


class MainstemRemote(Remote):
    def __init__(self, directory: Path) -> None:
        far, near = free_ports(2)
        self.line = BadLine(far, near)
        listeners = {
            "kafka.listeners": f"far://127.0.0.1:{far}",
            "kafka.advertised.listeners": f"far://{self.line.address}",
        }
        self.node = Broker(directory, listeners, restartable=True)
        self.options, self.secrets = ["--url", f"kafka://{self.line.address}"], directory
        super().__init__(self.node.librdkafka())

    def kill(self) -> None:
        self.node.kill()

    def start(self) -> None:
        self.node.start()
