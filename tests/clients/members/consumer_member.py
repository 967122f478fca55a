"""A member of a consumer group by librdkafka. harness/consumer_group.py describes its arguments and output."""

import json
import signal
import sys
import time
from functools import partial
from typing import Any

from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition

from harness.transaction_worker import retried, send_offsets

LIMIT_S = 60.0
CLASSIC_ASSIGNORS = {"eager": "range", "cooperative": "cooperative-sticky"}


def report(**line: Any) -> None:
    print(json.dumps(line), flush=True)


def changed(event: str, _: Consumer, partitions: list[TopicPartition]) -> None:
    report(event=event, at=time.monotonic_ns(), partitions=[[it.topic, it.partition] for it in partitions])


class Copier:
    """Copies each record to the sink in a transaction of its own."""

    def __init__(self, config: dict[str, Any], sink: str) -> None:
        self.config, self.sink = config, sink
        self.producer = self._start_producer()

    def _start_producer(self) -> Producer:
        """Fences the previous producer, and aborts the transaction that it left open."""
        producer = Producer(self.config)
        retried(partial(producer.init_transactions, LIMIT_S))
        return producer

    def copy(self, consumer: Consumer, message: Any) -> None:
        """Copies one record, or seeks back to it."""
        self.producer.begin_transaction()
        try:
            self.producer.produce(self.sink, message.value(), partition=0)
            offsets = [TopicPartition(message.topic(), message.partition(), message.offset() + 1)]
            send_offsets(self.producer, offsets, consumer)
            retried(partial(self.producer.commit_transaction, LIMIT_S))
            return
        except TimeoutError:
            print("send_offsets_to_transaction stalled: replacing the producer", file=sys.stderr, flush=True)
            self.producer = self._start_producer()
        except KafkaException as error:
            if not error.args[0].txn_requires_abort():
                raise
            retried(partial(self.producer.abort_transaction, LIMIT_S))
        consumer.seek(TopicPartition(message.topic(), message.partition(), message.offset()))


def main(bootstrap: str, group: str, subscription: str, protocol: str, instance: str, sink: str, name: str) -> None:
    stopping: list[bool] = []
    signal.signal(signal.SIGTERM, lambda *_: stopping.append(True))
    common: dict[str, Any] = {"bootstrap.servers": bootstrap, "reconnect.backoff.max.ms": 200}
    config = common | {"group.id": group, "auto.offset.reset": "earliest", "fetch.wait.max.ms": 100}
    config |= {"enable.auto.commit": not sink} | ({"group.instance.id": instance} if instance else {})
    if protocol in CLASSIC_ASSIGNORS:
        config |= {"partition.assignment.strategy": CLASSIC_ASSIGNORS[protocol], "heartbeat.interval.ms": 100}
    else:
        config |= {"group.protocol": "consumer", "group.remote.assignor": protocol}
    copier = Copier(common | {"transactional.id": f"{group}-{name}"}, sink) if sink else None
    consumer = Consumer(config)
    assigned, revoked, lost = (partial(changed, event) for event in ("assigned", "revoked", "lost"))
    consumer.subscribe([subscription], on_assign=assigned, on_revoke=revoked, on_lost=lost)
    while not stopping:
        message = consumer.poll(0.05)
        if message is None:
            continue
        if message.error():
            print(message.error(), file=sys.stderr, flush=True)
            continue
        if copier is not None:
            copier.copy(consumer, message)
        report(event="record", value=(message.value() or b"").decode())
    consumer.close()


if __name__ == "__main__":
    main(*sys.argv[1:])
