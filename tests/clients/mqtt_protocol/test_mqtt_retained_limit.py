"""At the retained limit a new topic is rejected or stored unretained; known ones still change."""

import pytest

from harness.device import V311, Device
from harness.records import Message
from harness.wait import until

LIMIT = 3
SETTINGS = {"mqtt.retained.max.messages": str(LIMIT)}
QUOTA_EXCEEDED = 0x97


@pytest.fixture(scope="module")
def three(make_cluster):
    return make_cluster("retained-limit", 3, SETTINGS)


@pytest.fixture(params=["one node", "three nodes"])
def nodes(request):
    if request.param == "one node":
        return [request.getfixturevalue("broker")] * 3
    return list(request.getfixturevalue("three").nodes.values())


@pytest.fixture
def devices(nodes):
    """A function that makes a Device of a node; what is retained is cleared at the end."""
    made = []

    def make(node, **options):
        made.append(Device(node, **options))
        return made[-1]

    yield make
    cleaner = make(nodes[0]).start()
    for topic in retained(make, nodes[0]):
        assert cleaner.publish(topic, b"", retain=True) == 0
    for device in made:
        device.drop()


def retained(devices, node):
    reader = devices(node).start()
    reader.subscribe("limit/#", qos=0)
    return {message.topic: message.payload for message in reader.settled() if message.retain}


def fill(devices, nodes):
    """One retained message through each node; returns their MQTT 5 publishers."""
    publishers = [devices(node).start() for node in nodes]
    for number, publisher in enumerate(publishers):
        assert publisher.publish(f"limit/{number}", b"old", retain=True) == 0
    return publishers


def unretained(node):
    return node.metric("mainstem_mqtt_dropped_total", reason="retained_limit")


def test_mqtt_5_is_told_and_nothing_is_stored(devices, nodes):
    publishers = fill(devices, nodes)
    watcher = devices(nodes[0]).start()
    watcher.subscribe("limit/new", qos=1)
    for publisher in publishers:
        assert publisher.publish("limit/new", b"rejected", retain=True) == QUOTA_EXCEEDED
    assert publishers[0].publish("limit/new", b"marker") == 0
    watcher.expect_payloads(b"marker")


@pytest.mark.parametrize("qos", [1, 2])
def test_mqtt_3_is_disconnected_without_an_acknowledgement(devices, nodes, qos):
    publisher, *_ = fill(devices, nodes)
    watcher = devices(nodes[0]).start()
    watcher.subscribe("limit/new", qos=1)
    old = devices(nodes[0], version=V311).start()
    old.publish("limit/new", b"rejected", qos, retain=True)
    assert old.closed is not None and not old.acked
    assert publisher.publish("limit/new", b"marker") == 0
    watcher.expect_payloads(b"marker")


def test_mqtt_3_that_would_not_notice_a_rejection_is_stored_unretained(make_broker):
    node = make_broker("retained-limit-drop", {"mqtt.retained.max.messages": 0, "mqtt.v3.refusal": "drop"})
    old = Device(node, version=V311).start()
    old.subscribe("limit/new", qos=1)
    assert old.publish("limit/new", b"v3", retain=True) == 0
    old.expect_payloads(b"v3")
    assert unretained(node) == 1
    old.stop()
    node.stop()


def test_others_are_stored_unretained_counted_and_logged(devices, nodes):
    publisher, *_ = fill(devices, nodes)
    node, before = nodes[0], unretained(nodes[0])
    watcher = devices(nodes[1]).start()
    watcher.subscribe("limit/new", qos=1, retainAsPublished=True)
    old = devices(node, version=V311, client_id="old-protocol").start()
    old.publish("limit/new", b"v3", 0, retain=True)
    publisher.publish("limit/new", b"v5", 0, retain=True)
    devices(node).start(will=Message("limit/new", b"will", 1, True)).drop()

    assert [message.retain for message in watcher.expect(3)] == [False] * 3
    assert unretained(node) == before + 3
    lines = node.log_tail(1000).splitlines()
    assert any("retained_limit" in line and "old-protocol" in line for line in lines)
    for node in nodes:
        assert retained(devices, node) == {f"limit/{n}": b"old" for n in range(LIMIT)}


def test_replacing_and_clearing_work_at_the_limit(devices, nodes):
    first, second, third = fill(devices, nodes)
    assert first.publish("limit/2", b"a larger one", retain=True) == 0
    assert second.publish("limit/0", b"", retain=True) == 0
    assert third.publish("limit/new", b"fits", retain=True) == 0
    assert first.publish("limit/never-set", b"", retain=True) == 0
    expected = {"limit/1": b"old", "limit/2": b"a larger one", "limit/new": b"fits"}
    for node in nodes:
        assert retained(devices, node) == expected


def test_pipelined_publishes_are_answered_truly(devices, nodes):
    publisher = devices(nodes[0]).start()
    messages = [Message(f"limit/{number}", b"x", 1, True) for number in range(10)]
    messages += [Message("limit/0", b"", 1, True), Message("limit/last", b"x", 1, True)]
    mids = [publisher.send(message).mid for message in messages]
    until(lambda: len(publisher.acked) == len(mids), "all PUBACKs", 60)
    reasons = [publisher.acked[mid].value for mid in mids]
    assert reasons == [0] * LIMIT + [QUOTA_EXCEEDED] * (10 - LIMIT) + [0, 0]
    assert set(retained(devices, nodes[1])) == {"limit/1", "limit/2", "limit/last"}
