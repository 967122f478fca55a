"""An acknowledged publish is in the Kafka topic of its first level, if that topic exists and nobody chose otherwise."""

# ruff: noqa: F811 (tests take the imported fixtures as arguments)

import pytest
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource

from harness.device import V311, Device
from harness.operations import ask
from harness.records import Message
from harness.wait import until
from mqtt_protocol.test_mqtt_routes import LIMIT_S, Fleet, fleet, seen, single, three  # noqa: F401

RESTARTABLE = True
# Every first level without a topic overflows.
SETTINGS = {"mqtt.created.topics.max": "0"}
OVERFLOW = "mqtt.messages"
COMPACT = {"cleanup.policy": "compact"}
NOT_AUTHORIZED = 0x87


@pytest.fixture(scope="module")
def cluster(request, make_cluster):
    made = make_cluster("first-levels-cluster", 3, SETTINGS)
    yield made
    made.stop()
    request.session.clusters.remove(made)


def configure(fleet, topic, name, value):
    admin, entry = fleet.admin(), ConfigEntry(name, value, incremental_operation=AlterConfigOpType.SET)
    resource = ConfigResource("topic", topic, incremental_configs=[entry])
    admin.incremental_alter_configs([resource])[resource].result(LIMIT_S)


def delete(fleet, topic):
    admin = fleet.admin()
    admin.delete_topics([topic])[topic].result(LIMIT_S)


def values(fleet, topic):
    return [record.value for record in fleet.records(topic)]


def overflowed(fleet):
    return [record.value for record in fleet.records(OVERFLOW) if record.key.startswith(f"{fleet.name}/".encode())]


def test_creating_a_topic_moves_its_level_and_keeps_the_order(fleet):
    level, name = fleet.name, f"{fleet.name}/pump"
    live = fleet.subscriber(f"{level}/#")
    fleet.session("away", f"{level}/#").stop()
    # Other messages lie in front, so that a subscriber would reach the new topic's records first.
    fleet.publish(*((f"/{level}", bytes(500_000)) for _ in range(4)))
    fleet.publish((name, b"0"), retain=True)
    fleet.publish(*((name, b"%d" % number) for number in range(1, 10)))
    fleet.produce(OVERFLOW, (name, b"10"))

    fleet.create(level)
    fleet.publish((name, b"11"))
    fleet.produce(OVERFLOW, (name, b"no longer this level's"))
    fleet.produce(level, ("pump", b"12"))

    assert values(fleet, level) == [b"11", b"12"]
    expected = [(name, b"%d" % number) for number in range(13)]
    for device in (live, fleet.session("away"), fleet.subscriber(f"$replay/earliest/{level}/#")):
        assert seen(device, 13) == expected
    assert seen(fleet.subscriber(name), 1) == [(name, b"0")]


def test_a_moved_level_returns_to_the_overflow_topic_while_its_topic_is_missing(single):
    level, name = single.name, f"{single.name}/pump"
    live = single.subscriber(name)
    for before, after in ((b"1", b"2"), (b"3", b"4")):
        single.publish((name, before))
        single.create(level)
        single.publish((name, after))
        assert seen(live, 2) == [(name, before), (name, after)]
        assert values(single, level) == [after]
        delete(single, level)
    assert overflowed(single) == [b"1", b"3"]


def test_a_move_survives_a_crash_and_a_restore(single, make_broker, make_store):
    level, name, url = single.name, f"{single.name}/pump", f"file://{make_store('moved').root}"
    single.session("away", name).stop()
    single.publish((name, b"1"))
    single.create(level)
    single.operator.kill()
    single.operator.start()
    single.publish((name, b"2"))
    ask(single.operator, "backup", "--to", url)

    node = make_broker("moved-target")
    ask(node, "restore", "--from", url)
    target = Fleet(node, [node])
    target.publish((name, b"3"))
    back = target.device(node, f"{level}-away", clean=False, expiry=3600)
    assert seen(back, 3) == [(name, b"1"), (name, b"2"), (name, b"3")]
    assert values(target, level) == [b"2", b"3"]
    target.close()
    node.stop()


@pytest.mark.parametrize("creation", ["compacted", "closed"])
def test_a_level_stays_in_the_overflow_topic_and_is_served(single, creation):
    level, name = single.name, f"{single.name}/pump"
    live = single.subscriber(name)
    single.publish((name, b"1"))
    single.create(level, config=COMPACT if creation == "compacted" else {"mqtt.access": "none"})
    single.publish((name, b"2"))
    assert seen(live, 2) == [(name, b"1"), (name, b"2")]
    assert overflowed(single) == [b"1", b"2"]


@pytest.mark.parametrize("was_open", [False, True])
def test_a_publish_for_a_compacted_topic_is_rejected_until_the_topic_is_opened(single, was_open):
    level, name = single.name, f"{single.name}/pump"
    single.create(level, config={} if was_open else COMPACT)
    if was_open:
        single.publish((f"{level}/other", b"earlier"))
        configure(single, level, "cleanup.policy", "compact")

    assert single.device(single.inlet).publish(name, b"rejected") == NOT_AUTHORIZED
    old = Device(single.inlet, f"{level}-old", version=V311).start()
    single.devices.append(old)
    old.send(Message(name, b"rejected", 1))
    until(lambda: "mqtt.access" in str(ask(single.operator, "mqtt", "device", old.client_id)), "the verdict", LIMIT_S)

    configure(single, level, "mqtt.access", "both")
    single.publish((name, b"stored"))
    assert values(single, level) == [b"earlier"] * was_open + [b"stored"]


def test_a_level_that_was_closed_on_purpose_is_still_served_when_only_auto_closes_it(single):
    level, name = single.name, f"{single.name}/pump"
    single.create(level)
    single.publish((name, b"1"))
    configure(single, level, "mqtt.access", "none")
    single.publish((name, b"2"))
    configure(single, level, "cleanup.policy", "compact")
    configure(single, level, "mqtt.access", "auto")
    single.publish((name, b"3"))
    assert overflowed(single) == [b"2", b"3"]
