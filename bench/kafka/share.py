"""The workers of a share group, which accept a backlog in one partition."""

import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from threading import Event

from confluent_kafka import Producer, ShareConsumer
from confluent_kafka.admin import (  # type: ignore[attr-defined]
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
)

from ..harness.context import ClientError, say
from ..harness.setups import Target, Values
from .throughput import DELETE_S, topic

RECORDS = 300_000
RECORD_BYTES = 200
# Also the most that a worker takes at a time, so that 16 workers fit into the default of 2,000 locks.
BATCH_RECORDS = 100
# Three batches. With the default of 50 MB, Kafka reads the batch headers of most of the backlog for each fetch.
FETCH = {"fetch.max.bytes": 65_536, "message.max.bytes": 65_536}
LIMIT_S = 120.0
PROBE_EVERY_S = 0.05


def start_at_earliest(bootstrap: str, group: str) -> None:
    admin = AdminClient({"bootstrap.servers": bootstrap, "log_level": 4})
    entry = ConfigEntry("share.auto.offset.reset", "earliest", incremental_operation=AlterConfigOpType.SET)
    resource = ConfigResource("group", group, incremental_configs=[entry])
    admin.incremental_alter_configs([resource])[resource].result(LIMIT_S)


def produce(producer: Producer, name: str, records: int) -> None:
    value = bytes(RECORD_BYTES)
    for _ in range(records):
        producer.produce(name, value, partition=0)
    if producer.flush(LIMIT_S):
        raise ClientError("the backlog was not acknowledged")


class Pool:
    """Each worker is a thread. It takes one record to show that it has joined, and then waits for `released`."""

    def __init__(self, bootstrap: str, name: str, workers: int) -> None:
        self.bootstrap, self.name = bootstrap, name
        self.offsets: list[list[int | None]] = [[] for _ in range(workers)]
        self.released, self.ended = Event(), Event()

    def work(self, offsets: list[int | None]) -> None:
        config = {"bootstrap.servers": self.bootstrap, "group.id": self.name, "max.poll.records": BATCH_RECORDS}
        with ShareConsumer({**config, **FETCH, "log_level": 3}) as consumer:
            consumer.subscribe([self.name])
            while not self.ended.is_set():
                # Each poll accepts the records of the one before, in the same request as its fetch.
                offsets += [message.offset() for message in consumer.poll(0.2)]
                if offsets and not self.released.is_set():
                    consumer.commit_sync(LIMIT_S)
                    self.released.wait()

    def count(self) -> int:
        return sum(map(len, self.offsets))


@dataclass(frozen=True)
class Workers:
    """Every record must arrive exactly once. Joining the group and writing the backlog are not counted."""

    count: int
    # Afterwards the load goes on for this long, unmeasured.
    warm_up_s: float = 0.0

    def __call__(self, target: Target) -> Values:
        bootstrap, records = f"127.0.0.1:{target.nodes[0].kafka_port}", int(RECORDS * target.context.scale)
        batches = {"batch.num.messages": BATCH_RECORDS, "linger.ms": 50, "queue.buffering.max.messages": RECORDS}
        producer = Producer({"bootstrap.servers": bootstrap, "enable.idempotence": True, "log_level": 3, **batches})
        deadline = time.monotonic() + LIMIT_S + self.warm_up_s
        with topic(target, DELETE_S * target.context.scale) as name, ThreadPoolExecutor(self.count) as threads:
            start_at_earliest(bootstrap, name)
            pool, probes = Pool(bootstrap, name, self.count), 0
            running = [threads.submit(pool.work, offsets) for offsets in pool.offsets]

            def wait(seconds: float) -> None:
                for ended in filter(lambda future: future.done(), running):
                    ended.result()
                if time.monotonic() > deadline:
                    raise ClientError(f"the workers got only {pool.count()} records")
                time.sleep(seconds)

            try:
                while not all(pool.offsets) or pool.count() < probes:
                    if pool.count() == probes:
                        produce(producer, name, 1)
                        probes += 1
                    wait(PROBE_EVERY_S)
                produce(producer, name, records)
                before, began = target.cpu_seconds(), time.monotonic()
                pool.released.set()
                while pool.count() < probes + records:
                    wait(0.01)
                used, seconds = target.cpu_seconds() - before, time.monotonic() - began
                while time.monotonic() - began < self.warm_up_s:
                    wanted = pool.count() + records
                    produce(producer, name, records)
                    while pool.count() < wanted:
                        wait(0.01)
            finally:
                pool.ended.set()
                pool.released.set()
            threads.shutdown()
        if pool.count() != len({offset for offsets in pool.offsets for offset in offsets}):
            raise ClientError("records were delivered twice")
        return {"cpu_us": used / records * 1e6, "rate": records / seconds}


def warm_up(target: Target, seconds: float) -> None:
    if seconds:
        for count in (1, 16):
            cold = Workers(count, seconds / 2)(target)["cpu_us"]
            say(f"Kafka warm-up of share-{count}, from {cold:.2f} CPU-µs per record")
