"""The limits on partitions: per topic, per request and in the cluster."""

import pytest

from harness.admin_wire import TOPIC, Wire
from harness.kafka_clients import Confluent

SETTINGS = {"mainstem.partitions.max": "10"}
UNKNOWN_TOPIC, TOPIC_ALREADY_EXISTS, INVALID_REQUEST, POLICY_VIOLATION = 3, 36, 42, 44


@pytest.fixture
def wire(broker):
    wire = Wire(broker.bootstrap)
    yield wire
    wire.delete_topics("a", "b", "c")


def codes(outcomes):
    return [outcome.code for outcome in outcomes]


@pytest.mark.parametrize("validate_only", [True, False])
def test_topics_of_one_request_count_together(wire, validate_only):
    outcomes = wire.create_topics({"a": 6, "b": 5, "c": 4}, validate_only=validate_only)
    assert codes(outcomes) == [0, POLICY_VIOLATION, 0]
    assert "mainstem.partitions.max (10)" in outcomes[1].message


@pytest.mark.parametrize("validate_only", [True, False])
def test_added_partitions_of_one_request_count_together(wire, validate_only):
    assert codes(wire.create_topics({"a": 1, "b": 1, "c": 1})) == [0, 0, 0]
    assert codes(wire.create_partitions({"a": 5, "b": 5, "c": 4}, validate_only)) == [0, POLICY_VIOLATION, 0]


def test_auto_creation_stops_at_the_limit_until_a_topic_is_deleted(wire):
    assert codes(wire.create_topics({"a": 10})) == [0]
    assert codes(wire.create_topics({"a": 10})) == [TOPIC_ALREADY_EXISTS]
    assert wire.auto_create("b") == POLICY_VIOLATION
    assert wire.delete_topics("a", "b") == [0, UNKNOWN_TOPIC]
    assert wire.auto_create("b") == 0


def test_mqtt_publishes_go_to_the_overflow_topic_at_the_limit(broker, wire, devices):
    assert codes(wire.create_topics({"a": 10})) == [0]
    assert devices().start().publish("new/level", b"kept") == 0
    (record,) = Confluent(broker, broker.directory).consume(["mqtt.messages"])["mqtt.messages"]
    assert (record.key, record.value) == (b"new/level", b"kept")


def test_internal_topics_exist_beyond_the_limit(wire):
    assert wire.describe(TOPIC, "__consumer_offsets")["cleanup.policy"].value == "compact"


def test_a_request_for_more_than_10000_partitions_is_rejected_as_a_whole(wire):
    outcomes = wire.create_topics({"a": 1, "b": 10_000})
    assert codes(outcomes) == [POLICY_VIOLATION] * 2
    assert "10000 per request" in outcomes[0].message


def test_a_topic_named_twice_is_not_deleted(wire):
    assert codes(wire.create_topics({"a": 1})) == [0]
    assert wire.delete_topics("a", "a") == [INVALID_REQUEST]
    assert wire.delete_topics("a") == [0]
