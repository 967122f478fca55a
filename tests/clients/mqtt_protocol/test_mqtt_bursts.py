"""A QoS 0 subscriber loses nothing to a burst; it is shed only far behind, counted and logged."""

import pytest
from confluent_kafka import Producer

from harness.device import Device
from harness.packet_client import PUBACK
from harness.socket_device import SocketDevice, publish
from harness.wait import until

COUNT = 20_000
DEFAULT_LAG_MAX = 1_000_000
DROPPED = "mainstem_mqtt_dropped_total"

filters = pytest.mark.parametrize("prefix", ["", "$share/group/"], ids=["own", "shared"])


def numbers(count):
    return [str(number).encode() for number in range(count)]


def produce(node, topic, values):
    producer = Producer({"bootstrap.servers": node.bootstrap, "linger.ms": 500, "log_level": 0})
    for value in values:
        producer.produce(topic, value, key="k")
    assert producer.flush(60) == 0


@filters
@pytest.mark.parametrize("source", ["kafka", "mqtt"])
def test_a_burst_into_a_new_topic_arrives_whole(broker, prefix, source):
    root = f"burst-{source}-{len(prefix)}"
    reader = SocketDevice(broker, f"{root}-reader").accepted().subscribed(f"{prefix}{root}/#")
    publisher = SocketDevice(broker, f"{root}-publisher").accepted()
    if source == "kafka":
        produce(broker, root, numbers(COUNT))
    else:
        publisher.send(b"".join(publish(f"{root}/k", value) for value in numbers(COUNT)))
    assert [payload for _, payload in reader.messages(COUNT)] == numbers(COUNT)
    assert broker.metric(DROPPED) == 0
    reader.close()
    publisher.close()


@filters
def test_a_subscriber_beyond_the_lag_limit_is_shed_and_stays_connected(make_broker, prefix):
    settings = {"mqtt.max.subscriber.lag": "50", "mqtt.max.queued.messages": "10"}
    node = make_broker(f"shed-{len(prefix)}", settings)
    reader = SocketDevice(node, "sleeper").accepted().subscribed(f"{prefix}shed/#")
    publisher = SocketDevice(node, "publisher").accepted()
    # Far more than the socket buffers take.
    count, padding = 1000, bytes(50_000)
    for number in range(count):
        publisher.send(publish(f"shed/{number}", padding))
    publisher.send(publish(f"shed/{count}", b"", 1))
    publisher.expect(PUBACK)

    got = []
    while count not in got:
        got += [int(topic.removeprefix("shed/")) for topic, _ in reader.messages(1)]
    assert got == sorted(set(got))
    assert got[-50:] == list(range(count - 49, count + 1))
    assert 0 < node.metric(DROPPED, reason="queue_full") == count + 1 - len(got)
    lines = node.log_tail(1000).splitlines()
    assert any("queue_full" in line and "sleeper" in line for line in lines)
    reader.close()
    publisher.close()
    node.stop()


def test_a_clean_session_beyond_the_default_lag_limit_keeps_its_qos_1(broker):
    reader = Device(broker, "laggard", manual_ack=True).start(receive_maximum=1)
    witness = Device(broker, "witness").start()
    assert reader.subscribe("backlog/k", qos=1) == witness.subscribe("backlog/end", qos=1) == [1]

    # More than fits the subscriber's queue in memory, and then a backlog of other topics.
    produce(broker, "backlog", numbers(COUNT))
    settings = {"queue.buffering.max.messages": 2 * DEFAULT_LAG_MAX, "linger.ms": 500, "log_level": 0}
    producer = Producer({"bootstrap.servers": broker.bootstrap, **settings})
    for _ in range(DEFAULT_LAG_MAX):
        producer.produce("backlog", b"x", key="other")
    producer.produce("backlog", b"end", key="end")
    assert producer.flush(60) == 0
    witness.expect_payloads(b"end", limit_s=60)

    for number in range(10):
        reader.ack(number)
        until(lambda: len(reader.mids) > number + 1 or reader.closed is not None, "the next message")  # noqa: B023
        assert reader.closed is None
    reader.stop()
    witness.stop()
