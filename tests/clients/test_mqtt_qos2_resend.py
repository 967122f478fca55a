"""A QoS 2 publish whose PUBREC was lost is stored once, whatever has changed when its client resends it."""

import subprocess
from contextlib import closing

import pytest
from confluent_kafka.admin import AdminClient, NewPartitions, NewTopic

from harness.broker import binary
from harness.kafka_clients import Confluent
from harness.packet_client import PUBREC, PacketClient
from harness.wait import until

RESTARTABLE = True
LIMIT_S = 60
NUMBERS = range(1, 9)
PAYLOADS = [b"%d" % number for number in NUMBERS]


def send(broker, name):
    """A persistent session sends its publishes, and releases none."""
    client = PacketClient((broker.host, broker.mqtt_port), name, clean=False)
    for number, payload in zip(NUMBERS, PAYLOADS, strict=True):
        client.send(client.publish_packet(f"{name}/{number}", payload, 2, number))
    client.expect_answers(PUBREC, NUMBERS)
    return closing(client)


def create(broker, name):
    admin = AdminClient(broker.librdkafka())
    admin.create_topics([NewTopic(name, 1)])[name].result(LIMIT_S)


def add_partitions(broker, name):
    admin = AdminClient(broker.librdkafka())
    admin.create_partitions([NewPartitions(name, 4)])[name].result(LIMIT_S)


def route(broker, action, name, *options):
    command = [binary(), "mqtt", "route", action, "--filter", f"{name}/#", *options]
    subprocess.run([*command, "--admin", f"{broker.host}:{broker.ports['admin']}"], check=True, timeout=LIMIT_S)


def add_route(broker, name):
    route(broker, "add", name, "--topic", f"{name}-routed", "--from-now")


def stored(broker, *topics):
    found = Confluent(broker, broker.directory).consume(list(topics))
    return sorted(record.value for records in found.values() for record in records)


@pytest.mark.parametrize("change", ["partitions", "addition", "removal"])
def test_a_resend_after_a_crash_and_a_change_of_its_destination_is_stored_once(broker, change):
    create(broker, change)
    if change == "removal":
        add_route(broker, change)
    with send(broker, change):
        broker.kill()
    broker.start()
    if change == "partitions":
        add_partitions(broker, change)
    elif change == "addition":
        add_route(broker, change)
    else:
        route(broker, "remove", change)
    with send(broker, change) as client:
        client.release(NUMBERS)
        assert client.publish(f"{change}/1", b"new", 2) == 0
    topics = [change] if change == "partitions" else [change, f"{change}-routed"]
    assert stored(broker, *topics) == [*PAYLOADS, b"new"]


def test_a_resend_is_recognised_when_the_partition_has_forgotten_its_session(broker):
    """A new topic of the same name stands for a partition that has evicted the session."""
    create(broker, "evicted")
    with send(broker, "evicted"):
        pass
    until(lambda: broker.metric("mainstem_mqtt_sessions", state="online") == 0, "the client is offline", LIMIT_S)
    admin = AdminClient(broker.restart().librdkafka())
    admin.delete_topics(["evicted"])["evicted"].result(LIMIT_S)
    create(broker, "evicted")
    with send(broker, "evicted") as client:
        client.release(NUMBERS)
        assert client.publish("evicted/1", b"new", 2) == 0
    assert stored(broker, "evicted") == [b"new"]
