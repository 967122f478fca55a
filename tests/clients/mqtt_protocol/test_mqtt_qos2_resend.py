"""QoS 2 across a crash: a resent publish is stored once, and a retained message is sent once."""

import subprocess
from contextlib import closing

import pytest
from confluent_kafka.admin import AdminClient, NewPartitions, NewTopic

from harness.broker import binary
from harness.kafka_clients import Confluent
from harness.packet_client import (
    CONNACK,
    PUBCOMP,
    PUBLISH,
    PUBREC,
    PUBREL,
    PacketClient,
    PacketConnection,
    connect_packet,
    packet,
)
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


def take(client):
    """The topic of the next QoS 2 message, which is received but not completed. Completes earlier ones on the way."""
    while True:
        first, body = client.read()
        if first >> 4 == PUBREL:
            client.send(packet(PUBCOMP << 4, body[:2]))
            continue
        assert first & 0xF6 == PUBLISH << 4 | 4, f"{first:#x} instead of a PUBLISH of QoS 2"
        at = 2 + int.from_bytes(body[:2], "big")
        client.send(packet(PUBREC << 4, body[at : at + 2]))
        return body[2:at].decode()


def one_at_a_time(broker):
    """A connection of a persistent session, with a Receive Maximum of 1."""
    client = PacketConnection((broker.host, broker.mqtt_port), level=5)
    client.send(connect_packet("walker", level=5, clean=False, properties=b"\x21\0\1"))
    assert client.expect(CONNACK)[1] == 0
    return closing(client)


def test_retained_messages_come_once_to_a_subscription_that_a_crash_interrupts(broker):
    topics = [f"walk/{number}" for number in NUMBERS]
    with closing(PacketClient((broker.host, broker.mqtt_port), "retainer")) as publisher:
        for topic in topics:
            assert publisher.publish(topic, b"x", 2, retain=True) == 0
    with one_at_a_time(broker) as client:
        assert client.subscribe("walk/#", qos=2) == [2]
        got = [take(client) for _ in range(3)]
        # The session has stored the third one's PUBREC, and cannot send the fourth before a PUBCOMP.
        client.expect(PUBREL)
        broker.kill()
    broker.start()
    with one_at_a_time(broker) as client:
        got += [take(client) for _ in topics[3:]]
    assert got == topics
