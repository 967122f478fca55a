"""What clients and operators of a cluster see while a node is away: wills, errors, metrics."""

import pytest
from confluent_kafka import KafkaError, Producer

from harness.device import Device
from harness.records import Message
from harness.wait import until

pytestmark = pytest.mark.default_timers

LIMIT_S = 30.0
# Longer than it takes until a node that does not answer is out of sync.
REQUEST_LIMIT_MS = 6000


@pytest.fixture(scope="module")
def three(make_cluster):
    return make_cluster("cluster-clients", 3)


@pytest.fixture
def devices(three):
    """A function that makes a Device of one node; all are dropped at the end."""
    made = []

    def make(number, *arguments, **options):
        made.append(Device(three.nodes[number], *arguments, **options))
        return made[-1]

    yield make
    for device in made:
        device.drop()


def produce_once(bootstrap, topic):
    """The error code of one batch with acks=all that is not tried again; None if there is none."""
    told = []
    settings = {"bootstrap.servers": bootstrap, "acks": "all", "retries": 0, "log_level": 0}
    producer = Producer({**settings, "request.timeout.ms": REQUEST_LIMIT_MS})
    producer.produce(topic, b"data", on_delivery=lambda error, _: told.append(error))
    assert producer.flush(LIMIT_S) == 0
    return told[0] and told[0].code()


def test_a_will_reaches_subscribers_at_every_node_once(three, devices):
    watchers = [devices(number).start() for number in three.nodes]
    for watcher in watchers:
        watcher.subscribe("cluster-wills/#", qos=1)
    for number in three.nodes:
        will = Message(f"cluster-wills/{number}", b"gone", 1)
        devices(number).start(will=will).drop()
    wanted = [f"cluster-wills/{number}" for number in three.nodes]
    for watcher in watchers:
        assert sorted(message.topic for message in watcher.expect(len(wanted))) == wanted
    for watcher in watchers:
        assert watcher.settled() == [], "one came twice"


def test_a_client_that_comes_back_at_another_node_cancels_its_will(three, devices):
    watcher = devices(1).start()
    watcher.subscribe("cluster-wills/#", qos=1)
    first = devices(2, "wanders")
    first.start(will=Message("cluster-wills/late", b"gone", 1), will_delay=2, expiry=60).drop()
    devices(3, "wanders").start(clean=False, expiry=60)
    # Published after the delay of the other, and so the sign that it is over.
    mark = Message("cluster-wills/mark", b"gone", 1)
    devices(2).start(will=mark, will_delay=3, expiry=60).drop()
    assert [message.topic for message in watcher.expect(1)] == ["cluster-wills/mark"]


def test_too_few_in_sync_is_an_error_before_and_after_the_append(three):
    three.create_topic("strict", 1, 3, {"min.insync.replicas": "3"})
    three.wait_whole("strict")
    leader = three.topic("strict")[0].leader
    follower = next(node for number, node in three.nodes.items() if number != leader)
    follower.pause()
    try:
        # Written while all three count as in sync, and acknowledged by two of them.
        after = produce_once(three.nodes[leader].bootstrap, "strict")
        assert after == KafkaError.NOT_ENOUGH_REPLICAS_AFTER_APPEND
        before = produce_once(three.nodes[leader].bootstrap, "strict")
        assert before == KafkaError.NOT_ENOUGH_REPLICAS
    finally:
        follower.resume()
        three.wait_formed()
    three.wait_whole("strict")
    assert produce_once(three.nodes[leader].bootstrap, "strict") is None


def test_metrics_tell_of_a_node_that_is_away(three):
    three.create_topic("counted", 6, 3)
    three.wait_whole("counted")

    def metric(name, **labels):
        return three.nodes[three.controller()].metric(f"mainstem_{name}", **labels)

    def away():
        return metric("cluster_fenced_brokers"), metric("cluster_under_replicated_partitions") >= 6

    until(lambda: metric("cluster_fenced_brokers") == 0, "all are there", LIMIT_S)
    until(lambda: metric("cluster_under_replicated_partitions") == 0, "all is replicated", LIMIT_S)
    victim = next(number for number in three.nodes if number != three.controller())
    shrunk = metric("cluster_isr_changes_total", change="shrink")
    sealed = metric("controller_seals_total")
    three.nodes[victim].kill()
    until(lambda: away() == (1, True), "metrics tell of it", LIMIT_S, every_s=0.1)
    until(lambda: metric("cluster_leaderless_partitions") == 0, "all are led again", LIMIT_S)
    assert metric("controller_seals_total") > sealed
    assert metric("controller_fail_over_seconds_count") > 0
    assert metric("cluster_isr_changes_total", change="shrink") > shrunk
    assert metric("cluster_lossy_seals_total") == 0
    three.nodes[victim].start()
    until(lambda: metric("cluster_fenced_brokers") == 0, "metrics tell that it is back", LIMIT_S)
    until(lambda: metric("cluster_under_replicated_partitions") == 0, "all is replicated", LIMIT_S)
    three.wait_whole("counted")
