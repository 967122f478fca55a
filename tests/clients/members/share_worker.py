"""A member of a share group by librdkafka. harness/share_workers.py describes its arguments and output."""

import json
import sys
import time

from confluent_kafka import AcknowledgeType, KafkaException, Message, ShareConsumer


def report(event: str, at: int, messages: list[Message]) -> None:
    records = [[message.offset(), message.delivery_count()] for message in messages]
    print(json.dumps({"event": event, "at": at, "records": records}), flush=True)


def poll(consumer: ShareConsumer) -> list[Message]:
    try:
        return list(consumer.poll(0.1))
    except KafkaException as error:
        if error.args[0].fatal():
            raise
        print(error, file=sys.stderr, flush=True)
        return []


def main(bootstrap: str, group: str, topic: str, poison_every: str, work_ms: str) -> None:
    config = {"bootstrap.servers": bootstrap, "group.id": group, "share.acknowledgement.mode": "explicit"}
    consumer = ShareConsumer({**config, "max.poll.records": 20, "reconnect.backoff.max.ms": 200})
    consumer.subscribe([topic])
    began = time.monotonic_ns()
    while True:
        previous, began = began, time.monotonic_ns()
        if not (messages := poll(consumer)):
            continue
        report("received", previous, messages)
        time.sleep(int(work_ms) / 1000)
        report("finished", time.monotonic_ns(), messages)
        for message in messages:
            is_poison = (message.offset() or 0) % int(poison_every) == 0
            consumer.acknowledge(message, AcknowledgeType.RELEASE if is_poison else AcknowledgeType.ACCEPT)
        results = consumer.commit_sync(30)
        if results and not any(results.values()):
            report("confirmed", time.monotonic_ns(), messages)
        else:
            print(results, file=sys.stderr, flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
