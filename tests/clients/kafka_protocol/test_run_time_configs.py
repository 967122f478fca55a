"""Broker keys that Kafka changes at run time take effect here without a restart."""

import itertools

import pytest

from differential.batches import Record, batch
from differential.cases.shapes import records
from harness.admin_wire import BROKER, Wire
from harness.kafka_connection import Closed, KafkaConnection, create_topic, errors
from harness.wait import until

SETTINGS = {"log.cleaner.backoff.ms": "3600000"}
SET, DELETE = 0, 1
INVALID_CONFIG, INVALID_REQUEST, OUT_OF_ORDER_SEQUENCE = 40, 42, 45


def alter(connection, key, value):
    config = {"name": key, "config_operation": DELETE if value is None else SET, "value": value}
    resource = {"resource_type": BROKER, "resource_name": "", "configs": [config]}
    return errors(connection.call("IncrementalAlterConfigs v1", resources=[resource]))


@pytest.fixture
def held(broker):
    """A connection that is open before any limit is lowered."""
    with KafkaConnection(broker.ports["kafka"]) as connection:
        connection.call("Metadata v12", topics=[])
        yield connection


def test_a_shorter_backoff_wakes_the_cleaner(broker, held):
    configs = {"cleanup.policy": "compact", "segment.bytes": "16384", "min.cleanable.dirty.ratio": "0.01"}
    assert Wire(broker.bootstrap).create_topics({"table": 1}, configs)[0].code == 0
    assert not alter(held, "log.cleaner.backoff.ms", "50")

    def has_compacted():
        held.call("Produce v9", **records("table", batch(Record(key=b"k", value=b"v" * 6000))))
        return broker.metric("mainstem_compaction_runs_total")

    until(has_compacted, "the cleaner runs")


@pytest.mark.parametrize("key", ["max.connections", "max.connections.per.ip"])
def test_a_connection_limit_applies_until_it_is_deleted(broker, held, key):
    def is_admitted():
        try:
            with KafkaConnection(broker.ports["kafka"]) as connection:
                return bool(connection.call("Metadata v12", topics=[]))
        except (Closed, ConnectionError):
            return False

    assert not alter(held, key, "1")
    until(lambda: not is_admitted(), "the limit applies")
    assert not alter(held, key, None)
    until(is_admitted, "the limit is gone")


def test_bad_values_and_a_limit_that_nobody_could_undo_are_rejected(held):
    for key, value in (("log.cleaner.backoff.ms", "0"), ("max.connections", "many"), ("max.connections", "0")):
        assert alter(held, key, value) == {INVALID_REQUEST}, key


def test_the_expiry_of_producers_changes_in_an_open_partition(broker, held):
    key = "producer.id.expiration.ms"
    create_topic(held, "idle")
    producer = held.call("InitProducerId v4", transactional_id=None)["producer_id"]

    def produce(sequence):
        data = batch(Record(key=b"k", value=b"v"), producer_id=producer, producer_epoch=0, base_sequence=sequence)
        return errors(held.call("Produce v9", **records("idle", data)))

    def skip_sequences():
        """Only an expired producer may. A new leader first asks for the batch again."""
        sequence = next(gaps)
        return produce(sequence) and produce(sequence)

    gaps = itertools.count(10, 10)
    until(lambda: not produce(0), "the partition has a leader")
    assert skip_sequences()
    assert not alter(held, key, "1")
    until(lambda: not skip_sequences(), "the producer has expired")
    assert not alter(held, key, None)
    until(lambda: skip_sequences() == {OUT_OF_ORDER_SEQUENCE}, "the producer is kept again")
    assert Wire(broker.bootstrap).alter(BROKER, "1", key, "1").code == INVALID_CONFIG


def test_a_key_that_needs_a_restart_is_rejected_with_its_name_in_the_file(broker):
    for key, ours in (
        ("listeners", "kafka.listeners"),
        ("advertised.listeners", "kafka.advertised.listeners"),
        ("listener.name.kafka.ssl.client.auth", "ssl.client.auth"),
    ):
        code, message = Wire(broker.bootstrap).alter(BROKER, "1", key, "none")
        assert code == INVALID_REQUEST
        assert f" {ours} in the node's configuration" in (message or "")
