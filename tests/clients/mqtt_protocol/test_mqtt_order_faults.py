"""The order of a client's effects when its node stalls or stops, or its will cannot be stored."""

import contextlib
from functools import partial

import pytest

from harness.packet_client import CONNACK, PUBACK
from harness.records import Message
from harness.socket_device import DISCONNECT, SocketDevice, publish
from harness.wait import let_pass, until

pytestmark = pytest.mark.default_timers

TOPICS = [f"plugs/{number}" for number in range(12)]


@pytest.fixture
def cluster(request, make_cluster):
    cluster = make_cluster(request.node.name, 3)
    cluster.create_topic("plugs", 1)
    yield cluster
    cluster.kill()
    request.session.clusters.remove(cluster)


def announce(node, topic, state):
    """A connection that has published its state; every other session is persistent."""
    clean = TOPICS.index(topic) % 2 == 0
    birth = publish(topic, state, 1, retain=True)
    device = SocketDevice(node, topic, clean, Message(topic, b"off", 1, True), then=birth)
    # A CONNECT may be rejected while partitions fail over.
    with contextlib.suppress(OSError, AssertionError):
        if device.expect(CONNACK)[1] == 0 and device.expect(PUBACK):
            return device
    device.close()
    return None


def announce_all(node, state):
    return [until(partial(announce, node, topic, state), f"{topic} is connected", 60) for topic in TOPICS]


def states_until_marker(watcher, publisher):
    publisher.send(publish("plugs/marker", b"", 1))
    states = {topic: [] for topic in TOPICS}
    while (message := watcher.messages(1)[0])[0] != "plugs/marker":
        states[message[0]].append(message[1])
    return states


def test_a_node_that_stalled_stores_nothing_for_clients_that_have_moved(cluster):
    old_node, new_node, other = cluster.nodes.values()
    old = announce_all(old_node, b"on")
    old_node.pause()
    for device, topic in zip(old, TOPICS, strict=True):
        if TOPICS.index(topic) % 3 == 0:
            device.send(publish(topic, b"stale", 1, retain=True, mid=2))
        device.close()
    new = announce_all(new_node, b"back")
    watcher = SocketDevice(other, "watcher").accepted().subscribed("plugs/#")
    old_node.resume()
    cluster.wait_formed()
    until(lambda: old_node.metric("mainstem_mqtt_sessions") == 0, "the old node has let the sessions go", 60)
    let_pass(2, "what the old node might still forward")
    assert states_until_marker(watcher, new[0]) == {topic: [b"back"] for topic in TOPICS}


@pytest.mark.parametrize("restarts", [False, pytest.param(True, marks=pytest.mark.long)])
def test_the_leader_rejects_what_a_stalled_node_had_taken(cluster, restarts):
    """With `restarts` the leader that gets the old values is not the one that stored the new ones."""
    cluster.create_topic("valves", 1, 1)
    leader = cluster.nodes[cluster.topic("valves")[0].leader]
    old_node, new_node = (node for node in cluster.nodes.values() if node is not leader)
    names = ["clean", "ended", "persistent", "will"]

    def report(node, name, state, will=None):
        with contextlib.suppress(OSError, AssertionError):
            birth = publish(f"valves/{name}", state, 1, retain=True)
            device = SocketDevice(node, name, name != "persistent", will, then=birth).accepted()
            return device.expect(PUBACK) and device
        return None

    def report_all(node, state, wills):
        return {name: until(partial(report, node, name, state, wills.get(name)), name, 60) for name in names}

    old = report_all(old_node, b"first", {"will": Message("valves/will", b"stale", 1, True)})
    leader.kill()
    for name in names[:-1]:
        old[name].send(publish(f"valves/{name}", b"stale", 1, retain=True, mid=2))
    old["will"].close()
    let_pass(1, "the old node takes them, and waits for a leader")
    old_node.pause()
    leader.start()
    new = report_all(new_node, b"new", {})
    new["ended"].send(DISCONNECT)
    if restarts:
        leader.kill()
        leader.start()
    old_node.resume()
    cluster.wait_formed()
    # It waits in the same queue, behind the old values.
    until(partial(report, old_node, "marker", b"new"), "the old node publishes again", 60)
    for name in ("__mqtt_sessions", "__mqtt_retained"):
        cluster.replicas[name] = 3
        cluster.wait_whole(name)
    reader = SocketDevice(new_node, "reader").accepted().subscribed("valves/#")
    assert dict(reader.messages(len(names) + 1)) == {f"valves/{name}": b"new" for name in [*names, "marker"]}


def test_a_node_that_stops_publishes_each_will_once(cluster):
    old_node, new_node, other = cluster.nodes.values()
    watcher = SocketDevice(other, "watcher").accepted().subscribed("plugs/#")
    old = announce_all(old_node, b"on")
    old_node.stop()
    for device in old:
        device.close()
    new = announce_all(new_node, b"back")
    assert states_until_marker(watcher, new[0]) == {topic: [b"on", b"off", b"back"] for topic in TOPICS}


@pytest.mark.long
def test_a_will_that_cannot_commit_does_not_block_its_client_for_ever(cluster):
    cluster.create_topic("strict", 1, config={"min.insync.replicas": "3"})
    cluster.wait_whole("strict")
    node = cluster.nodes[cluster.topic("strict")[0].leader]
    will = Message("strict/state", b"off", 1, False)
    old = SocketDevice(node, "device", True, will, then=publish(will.topic, b"on", 1)).accepted()
    old.expect(PUBACK)
    watcher = SocketDevice(node, "watcher").accepted().subscribed("strict/#")
    away = next(other for other in cluster.nodes.values() if other is not node)
    away.stop()
    old.close()
    new = SocketDevice(node, "device", then=publish("plugs/0", b"back", 1)).accepted()
    until(lambda: "overdue will" in node.log_path.read_text(), "the will is overdue", 120, 0.5)
    new.expect(PUBACK)
    new.send(publish(will.topic, b"back", 1, mid=2))
    away.start()
    cluster.wait_whole("strict")
    states = []
    while b"back" not in states:
        states.append(watcher.messages(1)[0][1])
    assert states[0] == b"off"
    assert node.metric("mainstem_mqtt_dropped_total", reason="will") == 0


@pytest.mark.long
def test_a_will_outlasts_a_long_outage_of_its_partition(cluster):
    cluster.create_topic("strict", 1, config={"min.insync.replicas": "3"})
    cluster.wait_whole("strict")
    node = cluster.nodes[cluster.topic("strict")[0].leader]
    watcher = SocketDevice(node, "watcher").accepted().subscribed("strict/#")
    device = SocketDevice(node, "device", True, Message("strict/state", b"off", 1, False)).accepted()
    away = next(other for other in cluster.nodes.values() if other is not node)
    away.stop()
    device.close()

    def dropped():
        return node.metric("mainstem_mqtt_dropped_total", reason="will")

    until(lambda: dropped() or "overdue will" in node.log_path.read_text(), "the will is overdue", 120, 0.5)
    assert dropped() == 0
    away.start()
    cluster.wait_whole("strict")
    assert watcher.messages(1) == [("strict/state", b"off")]
