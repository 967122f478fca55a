"""Shared subscriptions across nodes: each message goes to one member in the whole cluster."""

import itertools
from collections import Counter

import pytest

from harness.device import Device
from harness.history import Client
from harness.mqtt_clients import Mosquitto, MqttJs, Paho
from harness.packet_client import PUBACK
from harness.paho_loop import stop_loop
from harness.socket_device import SocketDevice, publish
from harness.wait import until

LIMIT_S = 60.0
WINDOW = 1000
METRIC = "mainstem_mqtt_share_"
NAMES = (f"s{number}" for number in itertools.count())


@pytest.fixture(scope="module")
def cluster(request, make_cluster):
    made = make_cluster("share", 3)
    yield made
    made.stop()
    request.session.clusters.remove(made)


@pytest.fixture
def topic(cluster):
    """A new topic. The groups of earlier tests have no connected members."""
    cluster.heal()
    cluster.wait_formed()
    name = next(NAMES)
    cluster.create_topic(name, 3)
    cluster.wait_whole(name)
    wait_total(cluster, "groups", 0)
    return name


@pytest.fixture
def join():
    """A function that connects a paho member to a node."""
    made = []

    def connect(node, topic, qos=1, client_id=None, manual_ack=False, **options):
        made.append(Device(node, client_id, manual_ack=manual_ack).start(**options))
        if not made[-1].session_present:
            assert made[-1].subscribe(f"$share/g/{topic}/#", qos=qos) == [qos]
        return made[-1]

    yield connect
    for device in made:
        device.drop()


@pytest.fixture
def three_clients(tmp_path):
    """A function that makes paho, MQTT.js and mosquitto_sub members at three nodes."""
    made = []

    def connect(nodes, topic):
        for kind, node in zip((Paho, MqttJs, Mosquitto), nodes, strict=True):
            made.append(kind(node, tmp_path))
            made[-1].subscribe([f"$share/g/{topic}/#"])
        return made

    yield connect
    for client in made:
        if isinstance(client, Paho):
            client.subscriber.drop()
        else:
            client.close()


def wait_total(cluster, metric, wanted):
    def is_reached():
        return sum(node.metric(METRIC + metric) for node in cluster.running()) == wanted

    until(is_reached, f"{wanted} {metric}", LIMIT_S, every_s=0.1)


def coordinator(cluster):
    """The node that coordinates the only group with members."""
    wait_total(cluster, "groups", 1)
    return next(node for node in cluster.running() if node.metric(METRIC + "groups"))


def send(node, topic, numbers, client_id="publisher", keys=16):
    """Publishes the numbers at QoS 1, and waits until they are acknowledged."""
    device = SocketDevice(node, client_id).accepted()
    for start in range(0, len(numbers), WINDOW):
        part = numbers[start : start + WINDOW]
        device.send(b"".join(publish(f"{topic}/{n % keys}", b"%d" % n, 1, mid=1 + n % WINDOW) for n in part))
        for _ in part:
            device.expect(PUBACK)
    device.close()


def acknowledge_all(device):
    """A device with one unacknowledged message acknowledges it, and every later one."""
    record = device.client.on_message

    def on_message(client, data, message):
        record(client, data, message)
        client.ack(message.mid, message.qos)

    device.client.on_message = on_message
    device.ack(0)


def numbers_of(member):
    messages = list(member.received) if isinstance(member, Device) else member.messages()
    return [int(message.payload) for message in messages]


def collect(members, wanted):
    """Each member's numbers, once all of `wanted` have arrived."""
    shares = []

    def missing():
        return set(wanted).difference(*shares)

    def is_complete():
        shares[:] = [numbers_of(member) for member in members]
        return not missing()

    limit_s, every_s = LIMIT_S + len(wanted) / 1000, 0.05 + len(wanted) / 50_000
    until(is_complete, lambda: f"{len(missing())} messages from {min(missing())} on", limit_s, every_s)
    return shares


def assert_once_each(members, wanted):
    shares = collect(members, wanted)
    assert sorted(itertools.chain(*shares)) == list(wanted)
    return shares


@pytest.mark.parametrize("count", [1500, pytest.param(100_000, marks=pytest.mark.long)])
def test_members_at_three_nodes_get_each_message_once(cluster, topic, three_clients, count):
    members = three_clients(cluster.brokers(), topic)
    send(cluster.nodes[1], topic, range(count))
    collect(members, range(count))
    wait_total(cluster, "unacknowledged", 0)
    assert all(assert_once_each(members, range(count)))


def test_members_at_one_node_get_each_message_once(broker, three_clients):
    members = three_clients([broker] * 3, "one")
    send(broker, "one", range(600))
    # A member whose window is full misses its turn, and these clients have different windows.
    assert all(assert_once_each(members, range(600)))


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("victim", ["coordinator", "another"])
def test_every_message_arrives_when_a_node_is_killed(cluster, topic, three_clients, join, victim):
    """I-SHARE-2: the next coordinator starts at or below every record that is not acknowledged."""
    count = 100_000
    members = three_clients(cluster.brokers(), topic)
    leader = coordinator(cluster)
    killed = next(node for node in cluster.brokers() if (node is leader) == (victim == "coordinator"))
    survivor = next(node for node in cluster.brokers() if node is not killed)
    # Its messages count only if another member gets them.
    silent = join(killed, topic, manual_ack=True)
    send(survivor, topic, range(count // 4))
    until(lambda: silent.received, "unacknowledged messages")
    killed.kill()
    send(survivor, topic, range(count // 4, count))
    shares = collect(members, range(count))
    assert sum(map(len, shares)) < count * 1.25


@pytest.mark.long
def test_qos_2_arrives_once_when_the_coordinator_is_killed(cluster, topic, join):
    """I-SHARE-3: no coordinator hands out a QoS 2 message again that a member has been sent."""
    count, session = 400, {"client_id": f"{topic}-keeper", "qos": 2, "expiry": 600}
    keeper = join(cluster.nodes[1], topic, **session)
    leader = coordinator(cluster)
    keeper.stop()
    survivors = [node for node in cluster.brokers() if node is not leader]
    publisher = Client(survivors[0])
    for number in range(count):
        assert publisher.publish(f"{topic}/{number % 16}", b"%d" % number, 2) == 0
    members = [join(node, topic, qos=2, receive_maximum=2) for node in survivors]
    until(lambda: all(member.received for member in members), "the first messages", every_s=0.005)
    leader.kill()
    assert_once_each(members, range(count))
    Device(survivors[0], keeper.client_id).start(clean=True).stop()


@pytest.mark.long
@pytest.mark.default_timers
def test_queue_of_a_paused_node_goes_to_another_member_and_not_to_both(make_cluster, end_cluster, join):
    # The node is not fenced, so it keeps its sessions. A sticky member queues more than its window.
    settings = {"broker.session.timeout.ms": "120000", "mqtt.shared.subscription.strategy": "sticky"}
    cluster, topic = make_cluster("share-pause", 3, settings), "t"
    first = join(cluster.nodes[1], topic)
    leader = coordinator(cluster)
    paused = next(node for node in cluster.brokers() if node is not leader)
    slow = join(paused, topic, manual_ack=True, receive_maximum=1)
    first.unsubscribe(f"$share/g/{topic}/#")
    send(leader, topic, range(30))
    wait_total(cluster, "unacknowledged", 30)
    until(lambda: slow.received, "the first message")
    other = join(leader, topic)
    paused.pause()
    assert_once_each([other], range(30))
    wait_total(cluster, "members", 1)
    paused.resume()
    wait_total(cluster, "members", 2)
    other.unsubscribe(f"$share/g/{topic}/#")
    acknowledge_all(slow)
    send(leader, topic, range(30, 31))
    assert collect([slow], [30])[0][1:] == [30]
    end_cluster(cluster)


@pytest.mark.parametrize("qos", [1, 2])
@pytest.mark.parametrize("where", ["one node", "three nodes"])
def test_a_new_worker_gets_all_that_is_beyond_the_window_of_a_busy_one(request, join, where, qos):
    if where == "one node":
        nodes, topic = [request.getfixturevalue("broker")] * 3, f"jobs{qos}"
    else:
        nodes, topic = request.getfixturevalue("cluster").brokers(), request.getfixturevalue("topic")
    busy = join(nodes[0], topic, qos, manual_ack=True, receive_maximum=3)
    publisher = Client(nodes[1])
    for number in range(60):
        assert publisher.publish(f"{topic}/{number % 16}", b"%d" % number, qos) == 0
    added = join(nodes[2], topic, qos, receive_maximum=1)
    assert [len(share) for share in assert_once_each([busy, added], range(60))] == [3, 57]

    # What the busy one releases lies before what the group has read ahead.
    if qos == 1:
        added.unsubscribe(f"$share/g/{topic}/#")
        send(nodes[1], topic, range(60, 90))
        busy.ack(0)
        until(lambda: len(busy.received) == 4, "one more for the place in its window")
        last = join(nodes[2], topic, manual_ack=True, receive_maximum=1)
        until(lambda: last.received, "its first message")
        busy.drop()
        acknowledge_all(last)
        assert_once_each([last], sorted([*numbers_of(busy)[1:3], *range(60, 90)]))


def test_nothing_is_lost_or_repeated_while_members_join_and_leave(cluster, topic, join):
    nodes = cluster.brokers()
    members, sent = [join(nodes[0], topic)], 0
    for turn in range(1, 7):
        members.append(join(nodes[turn % 3], topic))
        publisher = SocketDevice(nodes[(turn + 1) % 3], "publisher").accepted()
        publisher.send(b"".join(publish(f"{topic}/{n}", b"%d" % n, 1, mid=n + 1) for n in range(sent, sent + 300)))
        members[-2].unsubscribe(f"$share/g/{topic}/#")
        for _ in range(300):
            publisher.expect(PUBACK)
        publisher.close()
        sent += 300
    assert_once_each(members, range(sent))


def test_qos_1_of_a_lost_member_goes_to_another_and_qos_2_in_flight_stays(cluster, topic, join):
    first, second, third = cluster.brokers()
    session = {"client_id": f"{topic}-silent", "qos": 2, "expiry": 600}
    silent = join(first, topic, manual_ack=True, **session)
    publisher = Device(second).start()
    stop_loop(silent.client)
    for number, qos in enumerate([1, 2, 1]):
        assert publisher.publish(f"{topic}/a", b"%d" % number, qos) == 0
    until(lambda: first.metric("mainstem_mqtt_inflight") == 3, "three messages in flight")
    other = join(second, topic, qos=2)
    silent.drop()
    assert publisher.publish(f"{topic}/a", b"3") == 0
    assert_once_each([other], [0, 2, 3])
    back = join(third, topic, clean=False, **session)
    back.expect_payloads(b"1")
    back.unsubscribe(f"$share/g/{topic}/#")
    publisher.stop()


def test_group_lasts_as_long_as_a_member_has_a_session(cluster, topic, join):
    first, second, third = cluster.brokers()
    session = {"client_id": f"{topic}-keeper", "expiry": 600}
    join(first, topic, **session).stop()
    send(second, topic, range(50))
    visitor = join(third, topic)
    assert_once_each([visitor], range(50))
    until(lambda: third.metric("mainstem_mqtt_inflight") == 0, "all are acknowledged")
    visitor.stop()
    send(second, topic, range(50, 100))
    keeper = join(second, topic, clean=False, **session)
    assert_once_each([keeper], range(50, 100))

    keeper.stop()
    Device(second, keeper.client_id).start(clean=True, expiry=600).stop()
    send(second, topic, range(100, 150))
    newcomer = join(first, topic)
    send(second, topic, range(150, 200))
    assert_once_each([newcomer], range(150, 200))


def test_large_messages_and_their_properties_cross_nodes(cluster, topic, join):
    members = [join(node, topic) for node in cluster.brokers()]
    publisher = Device(cluster.nodes[1]).start()
    fields = {"user": (("k", "v"),), "content_type": "x", "response_topic": "r", "correlation": b"c"}
    for _ in members:
        assert publisher.publish(f"{topic}/a", bytes(1_900_000), expiry=600, **fields) == 0
    for member in members:
        (message,) = member.expect(1)
        assert len(message.payload) == 1_900_000 and 0 < message.expiry <= 600
        assert {name: getattr(message, name) for name in fields} == fields
    publisher.stop()


def test_a_group_that_is_resumed_after_a_crash_is_reported(make_broker, join):
    node = make_broker("share-crash", restartable=True)
    session = {"client_id": "worker", "expiry": 600}
    join(node, "t", qos=2, **session)
    assert node.metric(METRIC + "failovers_total") == 0
    node.kill()
    join(node.start(), "t", qos=2, clean=False, **session)
    node.wait_metric(1, METRIC + "failovers_total")
    until(lambda: "messages may repeat" in node.log_path.read_text(), "the warning")
    node.stop()


def test_position_and_unacknowledged_messages_survive_a_restart(make_broker, join):
    node = make_broker("share-restart", restartable=True)
    session = {"client_id": "keeper", "expiry": 600}
    member = join(node, "t", manual_ack=True, **session)
    send(node, "t", range(5))
    collect([member], range(5))
    for index in (0, 2, 4):
        member.ack(index)
    until(lambda: node.metric("mainstem_mqtt_inflight") == 2, "two messages in flight")
    member.drop()
    send(node, "t", range(5, 7))
    node.restart()
    assert_once_each([join(node, "t", clean=False, **session)], [1, 3, 5, 6])
    node.stop()


@pytest.mark.parametrize("strategy", ["sticky", "hash_topic", "hash_clientid"])
def test_strategy_keeps_keys_in_order_at_one_member_and_waits_for_it(make_broker, join, strategy):
    settings = {"mqtt.shared.subscription.strategy": strategy, "mqtt.max.queued.messages": "4"}
    node = make_broker(f"share-{strategy}", settings)
    slow = join(node, "t", client_id="slow", manual_ack=True, receive_maximum=1)
    members = [slow, join(node, "t", client_id="fast")]
    # Ten publishers with 20 consecutive numbers each, to seven topics.
    for publisher in range(10):
        send(node, "t", range(20 * publisher, 20 * publisher + 20), f"publisher-{publisher}", keys=7)
    until(lambda: node.metric(METRIC + "lag_records") > 0, "the group waits for the slow member")
    acknowledge_all(slow)
    shares = assert_once_each(members, range(200))
    assert all(share == sorted(share) for share in shares)
    key = {"sticky": lambda _: 0, "hash_topic": lambda n: n % 7, "hash_clientid": lambda n: n // 20}[strategy]
    keys = [set(map(key, share)) for share in shares]
    assert keys[0].isdisjoint(keys[1])
    assert bool(keys[1]) == (strategy != "sticky")

    slow.stop()
    send(node, "t", range(200, 220))
    collect(members[1:], range(200, 220))
    assert node.metric("mainstem_mqtt_dropped_total") == 0
    node.stop()


def test_groups_that_overfill_one_queue_lose_and_reorder_nothing(make_broker, join):
    # Each sticky group may fill the whole queue, whatever the window.
    settings = {"mqtt.max.queued.messages": "5", "mqtt.shared.subscription.strategy": "sticky"}
    node = make_broker("share-overfull", settings)
    member = join(node, "t", receive_maximum=2)
    for identifier in (1, 2, 3):
        assert member.subscribe(f"$share/g{identifier}/t/#", qos=1, identifier=identifier) == [1]
    send(node, "t", range(100))
    messages = member.expect(400)
    assert set(Counter(int(message.payload) for message in messages).values()) == {4}
    for identifiers in ((), (1,), (2,), (3,)):
        assert [int(m.payload) for m in messages if m.identifiers == identifiers] == list(range(100))
    assert node.metric(METRIC + "released_total") > 0
    node.stop()
