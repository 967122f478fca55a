"""A running consumer goes on with a topic that is deleted and created again."""

import os

import pytest
from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from harness.wait import until

SETTINGS = {"auto.create.topics.enable": "false"}
RESTARTABLE = True


def create(broker, topic):
    admin = AdminClient({"bootstrap.servers": broker.bootstrap})
    new = NewTopic(topic, 1, 1, config={"segment.bytes": str(1 << 20)})
    admin.create_topics([new])[topic].result(30)


def delete(broker, topic):
    admin = AdminClient({"bootstrap.servers": broker.bootstrap})
    admin.delete_topics([topic])[topic].result(30)


def produce(broker, topic, values):
    producer = Producer({"bootstrap.servers": broker.bootstrap, "batch.num.messages": 1})
    for value in values:
        producer.produce(topic, value)
    assert producer.flush(30) == 0


def start_consumer(broker, topic):
    consumer = Consumer(
        {
            "bootstrap.servers": broker.bootstrap,
            "group.id": topic,
            "enable.auto.commit": False,
            "auto.offset.reset": "earliest",
            "topic.metadata.refresh.interval.ms": 500,
            "log_level": 0,
        }
    )
    consumer.assign([TopicPartition(topic, 0, OFFSET_BEGINNING)])
    return consumer


def take(consumer, count):
    found = []

    def is_complete():
        found.extend(message for message in consumer.consume(count, 0.2) if not message.error())
        return len(found) >= count

    until(is_complete, lambda: f"{count} records, not {len(found)}", 60, every_s=0)
    return found


@pytest.mark.parametrize("restart", [False, True])
def test_consumer_reads_the_new_topic_from_its_start(broker, restart):
    topic = f"again-{restart}"
    create(broker, topic)
    produce(broker, topic, [os.urandom(400_000) for _ in range(12)])
    consumer = start_consumer(broker, topic)
    last_epoch = take(consumer, 12)[-1].leader_epoch()
    assert last_epoch >= 3

    delete(broker, topic)
    if restart:
        broker.restart()
    create(broker, topic)
    values = [b"new%d" % number for number in range(5)]
    produce(broker, topic, values)
    found = take(consumer, len(values))
    consumer.close()
    assert [message.value() for message in found] == values
    assert found[0].leader_epoch() > last_epoch
