"""A new subscription gets every value from the retained one on, at every node."""

import itertools
import threading
import time
from contextlib import contextmanager

import pytest

from harness.history import Client
from harness.packet_client import PUBACK
from harness.wait import until

GIVEN_UP = "timed out waiting for retained messages to be stored"
_roots = itertools.count()


@pytest.fixture(scope="module")
def three(make_cluster):
    return make_cluster("retained-join", 3)


def new_root(cluster, replicas=3):
    """The first level of a topic with one partition, so that all its messages come in one order."""
    root = f"join{next(_roots)}"
    cluster.create_topic(root, 1, replicas)
    cluster.wait_whole(root)
    return root


@contextmanager
def counting(node, topic, retain):
    """Publishes 1, 2, 3 and so on in the background, several at a time."""
    device, stop = Client(node), threading.Event()

    def run():
        for first in itertools.takewhile(lambda _: not stop.is_set(), itertools.count(1, 4)):
            for at in range(4):
                device.send(device.publish_packet(topic, b"%d" % (first + at), 1, 1 + at, retain))
                time.sleep(0.001)
            device.expect_answers(PUBACK, range(1, 5))

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def subscriber(node, root):
    """A client that follows the partition already, for another topic."""
    client = Client(node)
    assert client.subscribe(f"{root}/other") == [1]
    return client


@pytest.mark.parametrize(("replicas", "suffix"), [(3, ""), (1, "/#")], ids=["followers", "no replica, wildcard"])
def test_a_subscriber_ends_with_the_value_that_replaces_the_retained_one(three, replicas, suffix):
    root, nodes = new_root(three, replicas), three.brokers()
    topics = [f"{root}/{number}" for number in range(60)]
    device, readers = Client(nodes[0]), [subscriber(node, root) for node in nodes]
    for number, topic in enumerate(topics):
        assert device.publish(topic, b"offline", retain=True) == 0
        device.send(device.publish_packet(topic, b"online", retain=True))
        time.sleep(number // 3 * 0.0005)
        assert readers[number % 3].subscribe(topic + suffix) == [1]
        device.expect_answers(PUBACK, [1])
    last = {}
    device.publish(f"{root}/other", b"end")
    for at, reader in enumerate(readers):
        # Live messages come in the order of the partition, and retained ones in that of their subscriptions.
        device.publish(f"{root}/end{at}", b"end", retain=True)
        reader.subscribe(f"{root}/end{at}")
        ends = {f"{root}/other", f"{root}/end{at}"}
        while ends:
            if (message := reader.message()).payload == b"end":
                ends.discard(message.topic)
            else:
                last[message.topic] = message.payload
    assert last == dict.fromkeys(topics, b"online")


def test_values_have_no_hole_and_no_step_back(three):
    root, nodes = new_root(three), three.brokers()
    topic = f"{root}/count"
    Client(nodes[0]).publish(topic, b"0", retain=True)
    with counting(nodes[0], topic, retain=True):
        for node in nodes * 4:
            client = subscriber(node, root)
            assert client.subscribe(topic) == [1]
            values = [int(payload) for payload in client.payloads(8)]
            assert values == list(range(values[0], values[0] + 8))

            # A repeated subscription gets the retained message again, behind the older ones.
            assert client.subscribe(topic) == [1]
            while not (message := client.message()).retain and int(message.payload) < values[7] + 40:
                values.append(int(message.payload))
            values += [int(payload) for payload in (message.payload, *client.payloads(2))]
            assert {later - earlier for earlier, later in itertools.pairwise(values)} <= {0, 1}, values
            client.close()


def test_the_retained_message_comes_before_later_ones_without_retain(three):
    root, nodes = new_root(three), three.brokers()
    topic = f"{root}/count"
    Client(nodes[0]).publish(topic, b"0", retain=True)
    with counting(nodes[0], topic, retain=False):
        for node in nodes * 4:
            client = subscriber(node, root)
            assert client.subscribe(topic) == [1]
            assert client.message()[1:3] == (b"0", True)
            client.close()


@pytest.mark.long
@pytest.mark.default_timers
def test_a_subscription_waits_only_for_the_partitions_of_its_filter(make_cluster, end_cluster):
    # The paused node is not fenced, so it keeps leading.
    cluster = make_cluster("retained-join-pause", 3, {"broker.session.timeout.ms": "120000"})
    cluster.create_topic("t", 3)
    cluster.wait_whole("t")
    paused = next(it for it in cluster.nodes if it != cluster.controller() and cluster.led_by("t", it))
    node = cluster.nodes[cluster.controller()]
    # By the murmur2 hash, these keys belong to the partitions 0, 1 and 2.
    topics = ["t/f", "t/a", "t/b"]
    client = Client(node)
    for topic in topics:
        assert client.publish(topic, b"x", retain=True) == 0
    stalled = cluster.led_by("t", paused)
    cluster.nodes[paused].pause()
    for topic in (topic for partition, topic in enumerate(topics) if partition not in stalled):
        assert client.subscribe(topic) == [1]
        assert client.message()[:3] == (topic, b"x", True)
    assert GIVEN_UP not in node.log_path.read_text()
    assert client.subscribe("t/#") == [1]
    assert client.payloads(3) == [b"x"] * 3
    until(lambda: GIVEN_UP in node.log_path.read_text(), "the warning")
    cluster.nodes[paused].resume()
    end_cluster(cluster)
