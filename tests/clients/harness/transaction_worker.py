"""A program that runs transactions until it is killed, with librdkafka and so in the original protocol.

Arguments: the bootstrap servers, a name, the number of its first transaction, and topics. Each transaction writes to
all partitions of all topics, and raises the offset of the group `name` by one. So that offset counts the commits.
"""

import json
import os
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from itertools import count
from typing import Any

import confluent_kafka as rdkafka

# In each topic. java/TransactionWorker.java has the same constants.
RECORDS = 6
PARTITIONS = 3
ABORT_EVERY = 4
LIMIT_S = 120
# After each topic, so that consumers and faults meet open transactions.
PAUSE_S = 0.1
# librdkafka 2.16 keeps a group's coordinator cached after Metadata has stopped listing that broker. It then waits
# beyond its timeout, without sending TxnOffsetCommit or FindCoordinator. After so long the producer is given up.
OFFSETS_LIMIT_S = 10


def retried(call: Callable[[], Any]) -> Any:
    """Repeats a call for as long as librdkafka leaves that to the application."""
    moved = (rdkafka.KafkaError.NOT_COORDINATOR, rdkafka.KafkaError._TRANSPORT, rdkafka.KafkaError._WAIT_COORD)
    while True:
        try:
            return call()
        except rdkafka.KafkaException as error:
            if not error.args[0].retriable() and error.args[0].code() not in moved:
                raise
            time.sleep(PAUSE_S)


def send_offsets(producer: rdkafka.Producer, offsets: list[rdkafka.TopicPartition], consumer: rdkafka.Consumer) -> None:
    """Adds offsets to the transaction. After a TimeoutError the caller must replace the producer."""
    send = partial(producer.send_offsets_to_transaction, offsets, consumer.consumer_group_metadata(), LIMIT_S)
    outcome: Future[None] = Future()

    def run() -> None:
        try:
            outcome.set_result(retried(send))
        except Exception as error:
            outcome.set_exception(error)

    # A daemon, so that a call that never returns does not block the exit.
    threading.Thread(target=run, daemon=True).start()
    outcome.result(OFFSETS_LIMIT_S)


def group_member(bootstrap: str, name: str) -> rdkafka.Consumer:
    config = {"group.id": name, "isolation.level": "read_committed", "log_level": 0}
    return rdkafka.Consumer({"bootstrap.servers": bootstrap, **config})


def stable_offset(consumer: rdkafka.Consumer, topic: str) -> int:
    (stored,) = retried(partial(consumer.committed, [rdkafka.TopicPartition(topic, 0)], LIMIT_S))
    assert not stored.error, stored
    return max(int(stored.offset), 0)


def report(number: int, state: str, offset: int) -> None:
    print(json.dumps({"number": number, "state": state, "offset": offset}), flush=True)


def main(bootstrap: str, name: str, first: str, *topics: str) -> None:
    config = {"transactional.id": name, "transaction.timeout.ms": 1000 * LIMIT_S, "reconnect.backoff.max.ms": 1000}
    producer = rdkafka.Producer({"bootstrap.servers": bootstrap, "log_level": 3, **config})
    consumer = group_member(bootstrap, name)
    retried(partial(producer.init_transactions, LIMIT_S))
    for number in count(int(first)):
        offset = stable_offset(consumer, topics[0])
        report(number, "begun", offset)
        producer.begin_transaction()
        for topic in topics:
            for index in range(RECORDS):
                partition = index % PARTITIONS
                producer.produce(topic, f"{name}-{number * RECORDS + index}.", str(partition), partition)
            assert producer.flush(LIMIT_S) == 0
            time.sleep(PAUSE_S)
        offsets = [rdkafka.TopicPartition(topics[0], 0, offset + 1)]
        try:
            send_offsets(producer, offsets, consumer)
        except TimeoutError:
            report(number, "stalled", offset)
            os.execv(sys.executable, [sys.executable, "-P", __file__, bootstrap, name, str(number + 1), *topics])
        if number % ABORT_EVERY == 0:
            retried(partial(producer.abort_transaction, LIMIT_S))
            continue
        report(number, "committing", offset)
        retried(partial(producer.commit_transaction, LIMIT_S))
        report(number, "committed", offset)


if __name__ == "__main__":
    main(*sys.argv[1:])
