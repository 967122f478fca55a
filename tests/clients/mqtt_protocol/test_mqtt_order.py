"""A client's effects keep their order: its publishes, its will, then its next connection."""

import itertools
from collections import defaultdict
from functools import partial

import pytest

from harness.packet_client import CONNACK, PUBACK
from harness.records import Message
from harness.socket_device import DISCONNECT, SocketDevice, publish
from harness.wait import until

DEVICES = 40
_roots = itertools.count()

sessions = pytest.mark.parametrize("clean", [True, False], ids=["clean", "persistent"])


@pytest.fixture(scope="module")
def three(make_cluster):
    return make_cluster("mqtt-order", 3)


@pytest.fixture(params=["one node", "same node of three", "another node"])
def nodes(request):
    """The node of the old connections, that of the new ones, and that of the subscribers."""
    if request.param == "one node":
        return [request.getfixturevalue("broker")] * 3
    first, second, third = request.getfixturevalue("three").nodes.values()
    return [first, second if request.param == "another node" else first, third]


@pytest.fixture
def connect():
    made = []

    def make(*arguments, **options):
        made.append(SocketDevice(*arguments, **options))
        return made[-1]

    yield make
    for device in made:
        device.close()


@pytest.fixture
def root():
    """A first level that has no Kafka topic yet."""
    return f"order-{next(_roots)}"


def by_topic(messages):
    found = defaultdict(list)
    for topic, payload in messages:
        found[topic].append(payload)
    return dict(found)


def watch(connect, node, root):
    return connect(node, f"{root}-watcher").accepted().subscribed(f"{root}/#")


def offline(topic):
    return Message(topic, b"offline", 1, True)


@sessions
@pytest.mark.parametrize("dropped", [False, True], ids=["takeover", "dropped"])
def test_the_old_will_comes_before_the_new_birth(nodes, connect, root, clean, dropped):
    """I-MQTT-5: the will of a connection is appended before the publishes of its client's next connection."""
    old_node, new_node, other = nodes
    watcher = watch(connect, other, root)
    topics = [f"{root}/{number}" for number in range(DEVICES)]

    def announce(node, topic):
        birth = publish(topic, b"online", 1, retain=True)
        return connect(node, topic, clean, offline(topic), then=birth)

    old = [announce(old_node, topic) for topic in topics]
    for device in old:
        device.accepted().expect(PUBACK)
    new = []
    for device, topic in zip(old, topics, strict=True):
        if dropped:
            device.close()
        new.append(announce(new_node, topic))
    for device in new:
        device.accepted().expect(PUBACK)

    expected = [b"online", b"offline", b"online"]
    assert by_topic(watcher.messages(3 * DEVICES)) == dict.fromkeys(topics, expected)
    late = connect(other, f"{root}-late").accepted().subscribed(f"{root}/#")
    assert by_topic(late.messages(DEVICES)) == {topic: [b"online"] for topic in topics}
    # No will follows: the next message is the marker.
    new[0].send(publish(f"{root}/marker", b"", 1))
    assert watcher.messages(1) == [(f"{root}/marker", b"")]


@sessions
def test_publishes_then_the_will_then_the_next_connection(nodes, connect, root, clean):
    """The first publish still waits for its Kafka topic when the client connects again."""
    old_node, new_node, other = nodes
    watcher = watch(connect, other, root)
    topic = f"{root}/state"
    old = connect(old_node, topic, clean, offline(topic)).accepted()
    numbers = [str(number).encode() for number in range(18)]
    old.send(b"".join(publish(topic, n, 2 - at % 3, mid=at + 1) for at, n in enumerate(numbers)))
    connect(new_node, topic, clean, then=publish(topic, b"online")).accepted()
    got = [payload for _, payload in watcher.messages(len(numbers) + 2)]
    assert got == [*numbers, b"offline", b"online"]


@sessions
def test_a_client_that_publishes_and_leaves_at_once_loses_nothing(nodes, connect, root, clean):
    """As mosquitto_pub does in a loop: each DISCONNECT counts, so there is no will."""
    watcher = watch(connect, nodes[2], root)
    topic = f"{root}/reading"
    numbers = [str(number).encode() for number in range(40)]
    for node, number in zip(itertools.cycle(nodes[:2]), numbers):
        device = connect(node, topic, clean, offline(topic)).accepted()
        device.send(publish(topic, number) + DISCONNECT)
        device.close()
    assert [payload for _, payload in watcher.messages(len(numbers))] == numbers


@sessions
def test_the_will_of_a_killed_node_comes_before_the_new_birth(make_broker, connect, root, clean):
    node = make_broker(f"killed-{root}", restartable=True)
    topic = f"{root}/state"
    birth = publish(topic, b"online", 1, retain=True)
    connect(node, topic, clean, offline(topic), then=birth).accepted().expect(PUBACK)
    node.kill()
    node.start()
    connect(node, topic, clean, offline(topic), then=birth).accepted().expect(PUBACK)
    assert watch(connect, node, root).messages(1) == [(topic, b"online")]
    node.stop()


def test_a_subscriber_that_reads_nothing_is_taken_over(broker, connect, root):
    stuck = watch(connect, broker, root)
    publisher = connect(broker, f"{root}-publisher").accepted()
    for _ in range(64):
        publisher.send(publish(f"{root}/picture", bytes(500_000), 1))
        publisher.expect(PUBACK)
    new = watch(connect, broker, root)
    publisher.send(publish(f"{root}/marker", b""))
    assert new.messages(1) == [(f"{root}/marker", b"")]
    stuck.close()


def test_a_subscription_begins_after_what_was_acknowledged(three, connect, root):
    """Two of the three nodes follow the partition, and learn of a commit after its publisher."""
    publisher = connect(three.nodes[1], f"{root}-publisher").accepted()
    for number, node in zip(range(90), itertools.cycle(three.nodes.values())):
        topic = f"{root}/{number}"
        subscriber = connect(node, topic).accepted()
        publisher.send(publish(topic, b"before", 1))
        publisher.expect(PUBACK)
        subscriber.subscribed(topic)
        publisher.send(publish(topic, b"after", 1))
        publisher.expect(PUBACK)
        assert subscriber.messages(1) == [(topic, b"after")]


def test_a_subscription_finds_what_its_connection_has_just_retained(nodes, connect, root):
    device = connect(nodes[1], root).accepted()
    for number in range(20):
        topic = f"{root}/{number}"
        device.send(publish(topic, b"state", retain=True))
        assert device.subscribed(topic).is_next_retained()
        assert device.messages(1) == [(topic, b"state")]


def test_the_will_comes_first_when_the_old_node_is_dead(make_cluster, connect, root):
    """The new node and the one that adopts the session both find the will in its record."""
    cluster = make_cluster("mqtt-order-dead", 3)
    old_node, new_node, other = cluster.nodes.values()
    cluster.create_topic(root, 1)
    topics = [f"{root}/{number}" for number in range(DEVICES)]

    def announce(node, topic):
        birth = publish(topic, b"online", 1, retain=True)
        return connect(node, topic, False, offline(topic), then=birth)

    for device in [announce(old_node, topic) for topic in topics]:
        device.accepted().expect(PUBACK)
    old_node.kill()

    def is_back(topic):
        """A CONNECT may be rejected while the partitions of the dead node fail over."""
        device = announce(new_node, topic)
        return device.expect(CONNACK)[1] == 0 and device.expect(PUBACK)

    for topic in topics:
        until(partial(is_back, topic), f"{topic} is connected again", 60)
    retained = by_topic(watch(connect, other, root).messages(DEVICES))
    assert retained == {topic: [b"online"] for topic in topics}
    cluster.kill()
