"""QoS 0 passes a subscriber's full window, but no waiting message of its own topic."""

import itertools

import pytest

from harness.history import Client

_roots = itertools.count()


@pytest.fixture(scope="module")
def three(make_cluster):
    return make_cluster("mixed-qos", 3)


@pytest.fixture(params=["one node", "three nodes", "no budget for stalled sessions"])
def nodes(request, make_broker):
    """The node of the publisher, and that of the subscriber."""
    if request.param == "three nodes":
        yield request.getfixturevalue("three").brokers()[:2]
    elif request.param == "one node":
        yield [request.getfixturevalue("broker")] * 2
    else:
        node = make_broker(f"mixed-qos-stalled-{next(_roots)}", {"mqtt.max.stalled.bytes": "0"})
        yield [node] * 2
        node.stop()


def by_topic(client, count):
    found = {}
    for message in (client.message() for _ in range(count)):
        found.setdefault(message.topic, []).append(message.payload)
    return found


@pytest.mark.parametrize("prefix", ["", "$share/g/"], ids=["own", "shared"])
def test_a_birth_follows_the_will_that_waits_for_the_window(nodes, prefix):
    root, devices, hub = f"tele{next(_roots)}", Client(nodes[0]), Client(nodes[1], window=1)
    devices.publish(f"{root}/created", b"")
    assert hub.subscribe(f"{prefix}{root}/+/LWT") == [1]
    devices.publish(f"{root}/first/LWT", b"Offline")
    puback, _ = hub.hold()
    topics, witness = [f"{root}/plug{number}/LWT" for number in range(20)], Client(nodes[1])
    assert witness.subscribe(f"{root}/+/LWT") == [1]
    for payload, qos in ((b"Offline", 1), (b"Online", 0)):
        for topic in topics:
            devices.publish(topic, payload, qos)
    witness.payloads(40)
    hub.send(puback)
    assert by_topic(hub, 40) == {topic: [b"Offline", b"Online"] for topic in topics}


def test_qos_0_follows_what_is_sent_again_through_a_smaller_window(broker):
    device, hub = Client(broker), Client(broker, "shrinking", clean=False, window=3)
    assert hub.subscribe("again/a") == [1]
    device.store("again/a", [b"1", b"2", b"3"])
    assert [hub.hold()[1] for _ in range(3)] == [b"1", b"2", b"3"]
    hub.leave()
    hub, witness = Client(broker, "shrinking", clean=False, window=1), Client(broker)
    puback, _ = hub.hold()
    assert witness.subscribe("again/a") == [1]
    device.publish("again/a", b"4", qos=0)
    witness.payloads(1)
    hub.send(puback)
    assert hub.payloads(3) == [b"2", b"3", b"4"]


def test_a_stalled_session_that_lowers_its_qos_gets_what_was_waiting(make_broker):
    node = make_broker("lowered-qos", {"mqtt.max.stalled.bytes": "0"})
    device, hub, witness = Client(node), Client(node, window=1), Client(node)
    device.publish("lowered/created", b"")
    assert hub.subscribe("lowered/a") == witness.subscribe("lowered/a") == [1]
    device.store("lowered/a", [b"1", b"2", b"3", b"4"])
    witness.payloads(4)
    puback, _ = hub.hold()
    assert hub.subscribe("lowered/a", qos=0) == [0]
    hub.send(puback)
    device.publish("lowered/a", b"last")
    assert hub.payloads_until(b"last") == [b"2", b"3", b"4"]
    node.stop()
