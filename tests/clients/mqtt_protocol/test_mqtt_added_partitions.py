"""A topic gains partitions: subscribers get each MQTT topic in order, on one node and on three."""

# ruff: noqa: F811 (tests take the imported fixtures as arguments)

import itertools
from concurrent.futures import ThreadPoolExecutor

import pytest
from confluent_kafka import KafkaException
from confluent_kafka.admin import NewPartitions, NewTopic

from harness import tier
from harness.operations import ask
from harness.records import Message
from harness.wait import until
from mqtt_protocol.test_mqtt_routes import LIMIT_S, Fleet, cluster, fleet, seen, single, three  # noqa: F401

RESTARTABLE = True
VALVES = 20


def grow(fleet, topic, total):
    admin = fleet.admin()
    admin.create_partitions([NewPartitions(topic, total)])[topic].result(LIMIT_S)


def tell(fleet, level, payload, **options):
    fleet.publish(*((f"{level}/{valve}", payload) for valve in range(VALVES)), **options)


def assert_order(device, level, *payloads):
    got = {}
    for topic, payload in seen(device, VALVES * len(payloads)):
        got.setdefault(topic, []).append(payload)
    assert got == {f"{level}/{valve}": list(payloads) for valve in range(VALVES)}


@pytest.mark.parametrize("place", ["own-topic", "overflow", "routed"])
def test_a_backlog_keeps_the_order_of_each_topic(fleet, place):
    level = f"/{fleet.name}" if place == "overflow" else fleet.name
    topic = {"own-topic": level, "overflow": "mqtt.messages", "routed": fleet.topic}[place]
    fleet.create(topic, 2)
    if place == "routed":
        fleet.add(level + "/{valve}", "--key", "{valve}")
    live = fleet.subscriber(f"{level}/#")
    fleet.session("away", f"{level}/#").stop()
    fleet.session("member", f"$share/{fleet.name}/{level}/#").stop()

    tell(fleet, level, b"open", retain=True)
    grow(fleet, topic, 3)
    tell(fleet, level, b"half", retain=True)
    grow(fleet, topic, 7)
    tell(fleet, level, b"close", retain=True)

    replay = fleet.subscriber(f"$replay/earliest/{level}/#")
    for device in (live, fleet.session("away"), fleet.session("member"), replay):
        assert_order(device, level, b"open", b"half", b"close")
    assert_order(fleet.subscriber(f"{level}/#"), level, b"close")


def test_the_order_survives_a_crash(single):
    level = single.name
    single.create(level, 2)
    single.session("away", f"{level}/#").stop()
    tell(single, level, b"open")
    grow(single, level, 3)
    tell(single, level, b"close")
    single.operator.kill()
    single.operator.start()
    assert_order(single.session("away"), level, b"open", b"close")


def test_a_restored_backlog_keeps_the_order(make_broker, make_store):
    node, url = make_broker("grown-source"), f"file://{make_store('grown').root}"
    source = Fleet(node, [node])
    source.create("valves", 2)
    source.session("away", "valves/#").stop()
    tell(source, "valves", b"open")
    grow(source, "valves", 3)
    tell(source, "valves", b"close")
    ask(node, "backup", "--to", url)
    node.stop()

    node = make_broker("grown-target")
    ask(node, "restore", "--from", url)
    target = Fleet(node, [node])
    back = target.device(node, f"{source.name}-away", clean=False, expiry=3600)
    assert_order(back, "valves", b"open", b"close")
    target.close()
    node.stop()


@pytest.mark.long
def test_a_topic_that_is_restored_from_its_tier_keeps_the_order(make_broker, make_store):
    store = make_store("grown-tier")
    node = make_broker("grown-tier-source", store.settings())
    source = Fleet(node, [node])
    tier.create_topic(node, "valves", 2)
    tell(source, "valves", b"open")
    grow(source, "valves", 3)
    tell(source, "valves", b"close")
    for partition in range(3):
        tier.produce(node, "valves", tier.numbered(120), partition)
        tier.wait_tiered(node, "valves", 2 * VALVES, partition)
    node.stop()

    node = make_broker("grown-tier-target", store.settings())
    done = tier.command(node, "restore", "--force")
    assert done.returncode == 0, done.stderr
    target = Fleet(node, [node])
    assert_order(target.subscriber("$replay/earliest/valves/+"), "valves", b"open", b"close")
    target.close()
    node.stop()


@pytest.mark.parametrize("qos", [1, 2])
def test_a_running_publisher_keeps_its_order(fleet, qos):
    level = fleet.name
    fleet.create(level)
    live, publisher = fleet.subscriber(f"{level}/#"), fleet.device(fleet.inlet)
    fleet.session("away", f"{level}/#").stop()

    rounds = itertools.count()
    with ThreadPoolExecutor(1) as pool:
        for total in (2, 5):
            growing = pool.submit(grow, fleet, level, total)
            is_last = False
            while not is_last:
                is_last, payload = growing.done(), b"%d" % next(rounds)
                for valve in range(1, VALVES):
                    publisher.send(Message(f"{level}/{valve}", payload, qos))
                assert publisher.publish(f"{level}/0", payload, qos) == 0
            growing.result()

    payloads = [b"%d" % number for number in range(next(rounds))]
    assert_order(live, level, *payloads)
    assert_order(fleet.session("away"), level, *payloads)


@pytest.mark.long
def test_partitions_are_not_added_while_one_has_no_leader(three):
    level, admin = three.name, three.admin()
    admin.create_topics([NewTopic(level, 2, replica_assignment=[[1], [3]])])[level].result(LIMIT_S)
    three.outlet.stop()
    until(lambda: admin.list_topics(level, LIMIT_S).topics[level].partitions[1].leader < 0, "no leader", LIMIT_S)
    with pytest.raises(KafkaException, match="has no leader"):
        grow(three, level, 3)
    three.outlet.start()
    three.whole.wait_formed()
