"""Offset requests see a program's own writes, and pass with any epoch of a leader that never changed."""

import pytest

from differential.batches import Record, batch
from differential.cases.shapes import named, position, records
from harness import tier
from harness.api import Api
from harness.kafka_connection import KafkaConnection, errors, values
from harness.operations import LIMIT_S, call
from harness.tier_objects import alter, delete_records
from harness.wait import until

FENCED = 74


@pytest.fixture(scope="module")
def node(make_broker, make_store):
    settings = {"log.retention.check.interval.ms": "100", "log.cleaner.backoff.ms": "100"}
    broker = make_broker("kafka-offsets", make_store("kafka-offsets").settings(settings), restartable=True)
    yield broker
    broker.stop()


def latest(topic, **more):
    partition = {"partition_index": 0, "timestamp": -1, **more}
    return {"replica_id": -1, "topics": [{"name": topic, "partitions": [partition]}]}


def epoch_of(node, topic):
    return next(values(call(node, "Metadata v12", topics=named(topic)), "leader_epoch"))


def codes(node, topic, epoch):
    """The errors of each request that carries the current leader epoch."""
    asked = {"partition": 0, "current_leader_epoch": epoch, "leader_epoch": epoch}
    responses = (
        call(node, "ListOffsets v7", **latest(topic, current_leader_epoch=epoch)),
        call(node, "Fetch v12", **position(topic, 100, current_leader_epoch=epoch)),
        call(node, "OffsetForLeaderEpoch v4", replica_id=-1, topics=[{"topic": topic, "partitions": [asked]}]),
    )
    return [code for response in responses for code in values(response, "error_code") if code]


@pytest.mark.parametrize("topic", ["rolled", "expired", "trimmed", "tiered"])
def test_only_a_new_leader_fences_an_older_epoch(node, topic):
    tier.create_topic(node, topic, config=tier.TOPIC if topic == "tiered" else {"segment.bytes": "16384"})
    first = epoch_of(node, topic)
    tier.produce(node, topic, tier.numbered(100))
    if topic == "tiered":
        tier.wait_dropped(node, topic, 50)
    elif topic != "rolled":
        alter(node, topic, {"retention.ms": "1"}) if topic == "expired" else delete_records(node, topic, 100)
        until(lambda: len(Api(node).items("/topics/segments", name=topic, partition=0)) == 1, "deletion", LIMIT_S)
    last = epoch_of(node, topic)
    assert last > first
    for epoch in range(first, last + 1):
        assert codes(node, topic, epoch) == []
    node.restart()
    until(lambda: codes(node, topic, last) == [FENCED] * 3, "the epochs of the former process are fenced")


def test_a_write_with_acks_1_is_in_the_next_list_offsets_and_can_be_deleted(node):
    tier.create_topic(node, "own", config={})
    with KafkaConnection(node.ports["kafka"]) as connection:
        for end in range(1, 201):
            written = connection.call("Produce v9", **records("own", batch(Record(value=bytes(20_000))), acks=1))
            assert not errors(written)
            if end % 2:
                assert list(values(connection.call("ListOffsets v7", **latest("own")), "offset")) == [end]
            else:
                topics = [{"name": "own", "partitions": [{"partition_index": 0, "offset": end if end % 4 else -1}]}]
                assert list(values(connection.call("DeleteRecords v2", topics=topics), "low_watermark")) == [end]
