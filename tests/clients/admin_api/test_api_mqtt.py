"""The tree of retained topics, and the traffic counters."""

import random

import pytest

from harness import tier
from harness.api import Api
from harness.wait import until

SETTINGS = {"num.partitions": "1"}
# In byte order ` `, `!`, `-` and `.` come before `/`, and `0` right after it.
NAMES = ["a", "a b", "a!/x", "a-b", "a-b/c", "a.b/c/d", "a/", "a//", "a//b", "a/b", "a/b-c", "a/b/c", "a0", "b/only"]
NAMES += ["/", "/x", "//y", "ü/<b>", "$aws/thing"]


def level(names, parent):
    """(topic, has children, is retained) of what is directly below `parent`."""
    prefix = "" if parent is None else f"{parent}/"
    topics = {prefix + name.removeprefix(prefix).split("/")[0] for name in names if name.startswith(prefix)}
    return sorted((one, any(name.startswith(f"{one}/") for name in names), one in names) for one in topics)


def assert_tree(api, names, limit, parent=None):
    items = api.items("/mqtt/retained/tree", parent=parent, limit=limit)
    found = [(one["topic"], one["has_children"], one["retained"] is not None) for one in items]
    assert sorted(found) == level(names, parent), parent
    for one in items:
        if one["retained"]:
            assert (one["retained"]["topic"], one["retained"]["payload_bytes"]) == (one["topic"], 5)
        assert_tree(api, names, limit, one["topic"])


@pytest.mark.parametrize("limit", [1, 2, 100])
def test_the_tree_has_each_level_once(broker, devices, limit):
    noise = random.Random(limit)
    names = {*NAMES, *("r" + "".join(noise.choices("a-/0", k=noise.randrange(5))) for _ in range(25))}
    api, publisher = Api(broker), devices().start()
    for name in names:
        assert publisher.publish(name, b"value", retain=True) < 0x80
    assert_tree(api, names, limit)
    for name in names - {"a/b/c"}:
        publisher.publish(name, b"", retain=True)
    assert_tree(api, {"a/b/c"}, limit)


def test_an_expired_message_leaves_no_branch(broker, devices):
    api = Api(broker)
    devices().start().publish("brief/deep/leaf", b"value", retain=True, expiry=1)
    until(lambda: api.items("/mqtt/retained", filter="brief/#") == [], "the expiry")
    assert "brief" not in [one["topic"] for one in api.items("/mqtt/retained/tree")]


@pytest.mark.parametrize("parent", ["a/#", "+", "a\0"])
def test_a_parent_is_a_topic_name(broker, parent):
    assert Api(broker).get_status("/mqtt/retained/tree", parent=parent) == 400


def test_traffic_counts_each_protocol(broker, devices):
    def sample():
        (node,) = Api(broker).get("/traffic")["items"]
        return node

    def grown(protocol, key):
        return sample()[protocol][key] - before[protocol][key]

    before = until(lambda: (now := sample())["mqtt"]["connections"] == 0 and now, "no MQTT connection")
    subscriber, publisher = devices().start(), devices().start()
    subscriber.subscribe("counted/#")
    for value in tier.numbered(3):
        publisher.publish("counted/a", value)
    tier.produce(broker, "counted", tier.numbered(5))
    subscriber.expect(8)
    tier.consume(broker, "counted", 8)
    assert (grown("mqtt", "connections"), grown("mqtt", "records_in"), grown("kafka", "records_in")) == (2, 3, 5)
    until(lambda: (grown("mqtt", "records_out"), grown("kafka", "records_out")) == (8, 8), sample)
    for protocol, key, least in [("mqtt", "in", 3), ("mqtt", "out", 8), ("kafka", "in", 5), ("kafka", "out", 8)]:
        until(lambda p=protocol, k=key, n=least: grown(p, f"bytes_{k}") > n * 1000, sample)
    assert sample()["time_ms"] > before["time_ms"]
