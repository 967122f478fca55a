"""Producers at full speed over segment rolls: no error, no drop, no change of order."""

import os
import struct

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from harness.socket_device import SocketDevice, publish
from harness.wait import until

MIB = 1 << 20
ROLLS = 50
# With this, segments of 1 MiB overflow as those of 16 MiB and more do with the default.
SMALL_INBOX = {"mainstem.shard.inflight.bytes": str(2 * MIB)}
WITHOUT_RETRIES = {"retries": 0, "batch.size": 250_000, "log_level": 0}


@pytest.fixture
def deploy(request, make_broker, make_cluster, end_cluster):
    """A function that starts `nodes` nodes with topic `fast` on all of them, and returns them."""
    ends = []

    def start(nodes, settings, segment_bytes):
        name = request.node.name.replace("[", "-").strip("]")
        config = {"segment.bytes": str(segment_bytes)}
        if nodes == 1:
            broker = make_broker(name, settings)
            ends.append(broker.stop)
            admin = AdminClient({"bootstrap.servers": broker.bootstrap, "log_level": 0})
            admin.create_topics([NewTopic("fast", 1, 1, config=config)])["fast"].result(30)
            return [broker]
        cluster = make_cluster(name, nodes, settings)
        ends.append(lambda: end_cluster(cluster))
        cluster.create_topic("fast", 1, nodes, config)
        cluster.wait_whole("fast")
        # A follower first: what is published there is forwarded.
        leader = cluster.topic("fast")[0].leader
        return sorted(cluster.brokers(), key=lambda node: node.number == leader)

    yield start
    for end in ends:
        end()


def stored(node, count):
    """(number, leader epoch) of the first `count` records of `fast`."""
    consumer = Consumer({"bootstrap.servers": node.bootstrap, "group.id": "check"})
    consumer.assign([TopicPartition("fast", 0, 0)])
    found = []

    def is_complete():
        for message in consumer.consume(1000, 0.2):
            assert not message.error(), message.error()
            found.append((int.from_bytes(message.value()[:4], "big"), message.leader_epoch()))
        return len(found) >= count

    until(is_complete, lambda: f"{count} records, not {len(found)}", 90, every_s=0)
    consumer.close()
    return found


def assert_in_order_over_rolls(node, send, count):
    """Calls `send` with `count` numbers at a time: under load a roll may be put off."""
    for total in range(count, 5 * count, count):
        send(range(total - count, total))
        found = stored(node, total)
        assert [number for number, _ in found] == list(range(total))
        if len({epoch for _, epoch in found}) > ROLLS:
            return
    pytest.fail("segments grow far above their size")


@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize(
    ("settings", "segment_bytes"),
    [
        pytest.param(SMALL_INBOX, MIB, id="small"),
        pytest.param({}, 16 * MIB, id="defaults", marks=pytest.mark.long),
    ],
)
def test_producer_without_idempotence_or_retries(deploy, nodes, settings, segment_bytes):
    node = deploy(nodes, settings, segment_bytes)[-1]
    filler, errors = os.urandom(100_000), []
    count = (ROLLS + 2) * segment_bytes * 9 // 8 // len(filler)
    producer = Producer({"bootstrap.servers": node.bootstrap, **WITHOUT_RETRIES})
    producer.list_topics("fast", timeout=30)

    def note(error, _message):
        if error:
            errors.append(error.name())

    def send(numbers):
        for number in numbers:
            producer.produce("fast", struct.pack(">I", number) + filler, on_delivery=note)
        assert (producer.flush(150), errors) == (0, [])

    assert_in_order_over_rolls(node, send, count)


@pytest.mark.parametrize("nodes", [1, 3])
def test_qos_0_burst_is_slowed_down_and_not_shed(deploy, nodes):
    node = deploy(nodes, SMALL_INBOX, MIB)[0]
    filler = os.urandom(20_000)
    count = (ROLLS + 2) * MIB * 9 // 8 // len(filler)
    device = SocketDevice(node, "burst").accepted()

    def send(numbers):
        for number in numbers:
            device.send(publish("fast/k", struct.pack(">I", number) + filler))

    assert_in_order_over_rolls(node, send, count)
    device.close()


@pytest.mark.parametrize("nodes", [1, 3])
def test_first_records_of_new_topics_are_not_rejected(deploy, nodes):
    """A leader may hear of its partition, or open it, after the client has heard of that leader."""
    node = deploy(nodes, {"num.partitions": "3"}, MIB)[0]
    settings = {**WITHOUT_RETRIES, "linger.ms": 0, "batch.num.messages": 1, "retry.backoff.ms": 1}
    producer, errors = Producer({"bootstrap.servers": node.bootstrap, **settings}), []

    def note(error, message):
        if error:
            errors.append((message.topic(), error.name()))

    for topic in range(30):
        for number in range(9):
            producer.produce(f"new-{topic}", b"first", partition=number % 3, on_delivery=note)
        producer.list_topics(f"new-{topic}", timeout=30)
    assert (producer.flush(60), errors) == (0, [])
