"""Quotas in the Kafka protocol. They need no security, so each test limits a client id of its own."""

import time

import pytest

from differential.batches import Record, batch
from differential.cases.shapes import named, position, quota, records
from harness.kafka_connection import Closed, KafkaConnection, create_topic, errors, logged_in, values
from harness.wait import until

# A short burst keeps the pauses short.
SETTINGS = {"quota.window.num": "1"}
THROTTLED = 89


@pytest.fixture(scope="module")
def free(broker):
    """A connection without quotas."""
    with KafkaConnection(broker.ports["kafka"]) as connection:
        yield connection


def set_quota(connection, entity, **limits):
    assert not errors(connection.call("AlterClientQuotas v1", entries=[quota(entity, **limits)]))


def limited(broker, free, client_id, **limits):
    set_quota(free, {"client-id": client_id}, **limits)
    return KafkaConnection(broker.ports["kafka"], client_id=client_id)


def payload(size):
    return batch(Record(value=b"x" * size))


def is_served(connection):
    try:
        return bool(connection.call("Metadata v12", topics=[]))
    except Closed:
        return False


def test_a_producer_over_its_quota_is_answered_and_then_muted(broker, free):
    create_topic(free, "produced")
    with limited(broker, free, "producer", producer_byte_rate=10_000) as connection:
        assert connection.call("Produce v9", **records("produced", payload(100)))["throttle_time_ms"] == 0
        began = time.monotonic()
        response = connection.call("Produce v9", **records("produced", payload(20_000)))
        assert not errors(response) and 1000 <= response["throttle_time_ms"] <= 1100
        assert free.call("Produce v9", **records("produced", payload(20_000)))["throttle_time_ms"] == 0
        # A client that ignores the throttle time is not read.
        assert is_served(connection)
        assert time.monotonic() - began >= 1.0


def test_a_burst_of_eleven_seconds_is_free_by_default(make_broker):
    node = make_broker("default-burst")
    with KafkaConnection(node.ports["kafka"]) as free:
        create_topic(free, "burst")
        # Each size is the first charge of its bucket, so the pause does not depend on the clock.
        for size, pauses in ((10_000, range(1)), (20_000, range(9000, 9500))):
            with limited(node, free, f"burst-{size}", producer_byte_rate=1000) as connection:
                assert connection.call("Produce v9", **records("burst", payload(size)))["throttle_time_ms"] in pauses
    node.stop()


def test_a_consumer_gets_one_second_of_its_quota_at_a_time_and_at_least_a_batch(broker, free):
    create_topic(free, "consumed")
    for size in (400, 400, 400, 30_000):
        free.call("Produce v9", **records("consumed", payload(size)))

    def fetch(connection, offset):
        response = connection.call("Fetch v12", **position("consumed", offset))
        assert not errors(response)
        return sum(map(len, values(response, "records"))), response["throttle_time_ms"]

    with limited(broker, free, "consumer", consumer_byte_rate=1000) as connection:
        assert fetch(connection, 0) == (2 * len(payload(400)), 0)
        size, pause = fetch(connection, 3)
        assert size == len(payload(30_000)) and pause >= 29_000
    # A new connection does not escape the pause.
    with KafkaConnection(broker.ports["kafka"], client_id="consumer") as again:
        size, pause = fetch(again, 3)
        assert size == 0 and pause > 0


def test_request_time_is_charged_but_waiting_is_not(broker, free):
    create_topic(free, "waited")
    with limited(broker, free, "waiter", request_percentage=20) as connection:
        assert connection.call("Fetch v12", min_bytes=1, max_wait_ms=700, **position("waited"))["throttle_time_ms"] == 0
    with limited(broker, free, "worker", request_percentage=0.0001) as connection:
        many = named(*(f"absent-{number}" for number in range(1000)))
        response = connection.call("Metadata v12", topics=many, allow_auto_topic_creation=False)
        assert response["throttle_time_ms"] == 1000


def new_topics(*names):
    return [{"name": name, "num_partitions": 3, "replication_factor": 1} for name in names]


@pytest.mark.parametrize(
    ("what", "fields"),
    [
        ("CreateTopics v6", {"topics": new_topics("never")}),
        ("CreatePartitions v3", {"topics": [{"name": "mutated-CreatePartitions", "count": 9, "assignments": None}]}),
        ("DeleteTopics v5", {"topic_names": ["mutated-DeleteTopics"]}),
    ],
)
def test_mutations_over_the_quota_are_rejected(broker, free, what, fields):
    name = f"mutated-{what.split()[0]}"
    with limited(broker, free, name, controller_mutation_rate=0.01) as connection:
        create_topic(connection, name, partitions=3)
        response = connection.call(what, **fields)
        assert errors(response) == {THROTTLED} and response["throttle_time_ms"] > 0
    found = free.call("Metadata v12", topics=named(name, "never"), allow_auto_topic_creation=False)
    assert [len(topic["partitions"]) for topic in found["topics"]] == [3, 0]


def test_mutations_are_checked_for_each_topic_and_old_versions_are_only_paused(broker, free):
    with limited(broker, free, "strict", controller_mutation_rate=0.01) as connection:
        response = connection.call("CreateTopics v7", topics=new_topics("strict-a", "strict-b"))
        assert list(values(response, "error_code")) == [0, THROTTLED]
    with limited(broker, free, "old", controller_mutation_rate=0.01) as connection:
        response = connection.call("CreateTopics v5", topics=new_topics("old-a", "old-b"))
        assert not errors(response) and response["throttle_time_ms"] > 0


def test_connections_beyond_the_quota_are_closed(broker, free):
    def is_admitted():
        with KafkaConnection(broker.ports["kafka"], client_id="single") as connection:
            return is_served(connection)

    with limited(broker, free, "single", max_connections=1) as first:
        assert is_served(first) and not is_admitted()
    until(is_admitted, "the closed connection no longer counts")
    assert broker.metric("mainstem_kafka_closed_total", reason="quota") >= 1


def test_an_address_that_connects_too_often_is_closed(broker, free):
    set_quota(free, {"ip": "127.0.0.1"}, connection_creation_rate=1)
    try:
        connections = [KafkaConnection(broker.ports["kafka"]) for _ in range(10)]
        served = [is_served(connection) for connection in connections]
    finally:
        set_quota(free, {"ip": "127.0.0.1"}, connection_creation_rate=None)
    assert any(served) and not all(served)


def test_a_users_quota_applies_after_its_login(secured):
    password = secured.add_user("metered")
    secured.allow("User:metered", "write", "--topic", "metered")
    with logged_in(secured) as admin:
        create_topic(admin, "metered")
        set_quota(admin, {"user": "metered"}, producer_byte_rate=1000, max_connections=1)
    with logged_in(secured, "metered", password) as connection:
        assert connection.call("Produce v9", **records("metered", payload(5000)))["throttle_time_ms"] >= 4000
        with pytest.raises(Closed):
            logged_in(secured, "metered", password)
