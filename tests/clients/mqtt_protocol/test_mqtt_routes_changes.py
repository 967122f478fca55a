"""Routes are added and removed: subscribers lose nothing and keep their order, on one node and on three."""

# ruff: noqa: F811 (tests take the imported fixtures as arguments)

import itertools
import json
import subprocess
import threading
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest
from confluent_kafka import TopicPartition
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic, ResourceType

from harness.broker import binary
from harness.records import Message
from harness.wait import until
from mqtt_protocol.test_mqtt_routes import LIMIT_S, Fleet, cluster, fleet, seen, single, three  # noqa: F401
from mqtt_protocol.test_mqtt_transactions import Writer

RESTARTABLE = True


def test_subscriptions_follow_a_route_into_a_topic_that_has_records(fleet):
    fleet.create(fleet.topic, 2)
    name = f"{fleet.name}/pump"
    fleet.produce(fleet.topic, (name, b"before the route"), (name, b"and trimmed"))
    admin = fleet.admin()
    for deleted in admin.delete_records([TopicPartition(fleet.topic, it, -1) for it in (0, 1)]).values():
        deleted.result(LIMIT_S)
    fleet.produce(fleet.topic, (name, b"before the route"))
    online = [fleet.device(node) for node in fleet.nodes]
    for device in online:
        assert device.subscribe(f"{fleet.name}/#", qos=1) == [1]
    shared = fleet.subscriber(f"$share/{fleet.name}/{fleet.name}/#")
    fleet.session("away", f"{fleet.name}/#").stop()
    dropped = fleet.outlet.metric("mainstem_mqtt_dropped_total")
    fleet.add(fleet.name + "/{d}")
    fleet.produce(fleet.topic, (name, b"1"))
    fleet.publish((name, b"2"))
    for device in (*online, shared, fleet.session("away")):
        assert seen(device, 2) == [(name, b"1"), (name, b"2")]
    assert fleet.outlet.metric("mainstem_mqtt_dropped_total") == dropped


@pytest.mark.parametrize("prefix", ["", "/"], ids=["own-topic", "overflow"])
def test_sessions_lose_nothing_when_a_route_comes_and_goes(fleet, prefix):
    level = prefix + fleet.name
    name, route = f"{level}/pump/temp", level + "/{d}/{rest...}"
    home, key = ("mqtt.messages", name) if prefix else (level, "pump/temp")
    live = fleet.subscriber(f"{level}/#")
    fleet.session("away", f"{level}/+/temp").stop()
    fleet.session("member", f"$share/{fleet.name}/{level}/#").stop()
    sent = []

    def send(topic, key):
        sent.extend([(name, b"%d" % (len(sent) + at)) for at in range(2)])
        fleet.publish(sent[-2])
        fleet.produce(topic, (key, sent[-1][1], name))
        assert seen(live, 2) == sent[-2:]

    send(home, key)
    assert name in fleet.add(route, "--key", "{d}", code=1)
    fleet.add(route, "--key", "{d}", "--partitions", 2, "--from-now")
    fleet.produce(home, (key, b"routed elsewhere"))
    send(fleet.topic, "pump")
    fleet.remove(f"{level}/+/#")
    fleet.produce(fleet.topic, ("pump", b"no longer routed", name))
    send(home, key)
    assert seen(fleet.session("away"), 6) == sent
    assert seen(fleet.session("member"), 6) == sent
    assert seen(fleet.subscriber(f"$replay/earliest/{level}/#"), 6) == sent
    assert [record.value for record in fleet.records()] == [b"2", b"3", b"no longer routed"]


def test_a_resumed_session_gets_a_long_backlog_before_what_is_published_through_a_new_route(single):
    name, count = f"{single.name}/pump", 3000
    single.session("away", name).stop()
    single.produce(single.name, *(("pump", b"%04d" % number + bytes(200)) for number in range(count)))
    single.add(name, "--from-now")
    resumed = single.device(single.outlet, f"{single.name}-away", clean=False, expiry=3600, receive_maximum=1)
    single.publish((name, b"%04d" % count))
    # Each message takes a round trip, which adds up on a busy machine.
    messages = resumed.expect(count + 1, 5 * LIMIT_S)
    assert [int(message.payload[:4]) for message in messages] == list(range(count + 1))


@pytest.mark.parametrize("prefix", ["", "$share/g/", "$replay/earliest/"], ids=["plain", "shared", "replay"])
@pytest.mark.parametrize("change", ["add", "remove"])
def test_a_connected_subscriber_gets_the_former_partition_first(single, prefix, change):
    """An open transaction keeps the subscriber behind there."""
    name = f"{single.name}/pump"
    single.create(single.name)
    if change == "remove":
        single.add(name)
    subscriber = single.subscriber(prefix + name)
    former = single.topic if change == "remove" else single.name
    writer = Writer(single.whole.bootstrap, former).write(b"open", key="other")
    single.publish((name, b"before"))
    until(lambda: single.outlet.metric("mainstem_mqtt_held_back_records") == 2, "the node knows of both", LIMIT_S)
    if change == "remove":
        single.remove(name)
    else:
        single.add(name, "--from-now")
    single.publish((name, b"after"))
    assert subscriber.settled() == []
    writer.commit()
    assert seen(subscriber, 2) == [(name, b"before"), (name, b"after")]


def test_a_session_gets_in_order_what_was_published_while_its_topic_was_closed(single):
    name, admin = f"{single.name}/pump", single.admin()
    single.publish((name, b"earlier"))
    single.session("away", name).stop()
    sent = []
    for access in ("both", "none", "both", "none", "both"):
        entry = ConfigEntry("mqtt.access", access, incremental_operation=AlterConfigOpType.SET)
        resource = ConfigResource(ResourceType.TOPIC, single.name, incremental_configs=[entry])
        admin.incremental_alter_configs([resource])[resource].result(LIMIT_S)
        sent.append((name, b"%d" % len(sent)))
        single.publish(sent[-1])
    assert seen(single.session("away"), len(sent)) == sent
    assert [record.value for record in single.records(single.name)] == [b"earlier", b"0", b"2", b"4"]


def test_a_retained_message_survives_each_move_and_is_replaced_after_it(fleet):
    state, other, route = f"{fleet.name}/pump", f"{fleet.name}/valve", fleet.name + "/{d}"

    def retained():
        device = fleet.subscriber(f"{fleet.name}/#")
        return {message.topic: message.payload for message in device.settled() if message.retain}

    fleet.publish(*[(state, b"old")] * 3, (other, b"kept"), retain=True)
    fleet.add(route, "--from-now")
    assert retained() == {state: b"old", other: b"kept"}
    fleet.publish((state, b"routed"), retain=True)
    assert retained() == {state: b"routed", other: b"kept"}
    fleet.publish((other, b""), retain=True)
    fleet.remove(route)
    assert retained() == {state: b"routed"}
    fleet.publish((state, b"back"), retain=True)
    assert retained() == {state: b"back"}


def test_a_producer_sets_a_retained_message_through_a_route_into_a_last_value_topic(fleet):
    fleet.create(fleet.topic, config={"cleanup.policy": "compact", "mqtt.retained": "last-value"})
    fleet.add(f"/{fleet.name}/" + "{d}/config", "--key", "{d}")
    fleet.produce(fleet.topic, ("pump", b"old"), ("pump", b"new"))
    (message,) = fleet.subscriber(f"/{fleet.name}/#").expect(1, LIMIT_S)
    assert (message.topic, message.payload, message.retain) == (f"/{fleet.name}/pump/config", b"new", True)


def test_the_first_match_wins_and_a_removal_hands_over_to_the_next(single):
    level, second = single.name, f"{single.name}-second"
    single.add(level + "/a/{x}")
    single.add(level + "/{x}/b", topic=second)
    subscriber = single.subscriber(f"{level}/#")
    single.publish((f"{level}/a/b", b"1"))
    single.produce(second, (f"{level}/a/b", b"the first route has it"), (f"{level}/c/b", b"2"))
    assert sorted(seen(subscriber, 2)) == [(f"{level}/a/b", b"1"), (f"{level}/c/b", b"2")]
    single.remove(level + "/a/{other}")
    single.produce(second, (f"{level}/a/b", b"3"))
    assert seen(subscriber, 1) == [(f"{level}/a/b", b"3")]
    assert [record.value for record in single.records()] == [b"1"]


def test_a_publish_creates_the_deleted_topic_of_its_route_again(single):
    single.add(single.name + "/#", "--partitions", 3)
    subscriber, admin = single.subscriber(f"{single.name}/#"), single.admin()
    admin.delete_topics([single.topic])[single.topic].result(LIMIT_S)
    single.publish((f"{single.name}/x", b"again"))
    assert seen(subscriber, 1) == [(f"{single.name}/x", b"again")]
    assert len(admin.list_topics(single.topic, LIMIT_S).topics[single.topic].partitions) == 3


def test_routes_and_their_records_survive_a_kill(single):
    kept, gone = f"/{single.name}/kept", f"/{single.name}/gone"
    single.add(kept + "/{d}", "--key", "{d}")
    single.add(gone + "/{d}")
    single.session("away", f"/{single.name}/#").stop()
    single.publish((f"{kept}/1", b"a"), (f"{gone}/1", b"b"))
    single.produce(single.topic, (f"{gone}/2", b"c"))
    single.remove(gone + "/{d}")
    routes = single.json("list")
    single.operator.kill()
    single.operator.start()
    assert single.json("list") == routes
    single.produce(single.topic, (f"{gone}/3", b"not routed"), ("2", b"d"))
    expected = [(f"{kept}/1", b"a"), (f"{gone}/1", b"b"), (f"{gone}/2", b"c"), (f"{kept}/2", b"d")]
    assert seen(single.session("away"), 4) == expected


@pytest.mark.long
def test_a_narrow_session_finds_its_records_in_sealed_segments(single):
    single.create(single.topic, config={"segment.bytes": str(2 << 20)})
    route, wanted = f"/{single.name}/" + "{d}", f"/{single.name}/wanted"
    single.add(route, "--key", "{d}")
    single.session("away", wanted).stop()
    for number in range(3):
        single.publish((wanted, b"mqtt %d" % number))
        single.produce(single.topic, ("wanted", b"kafka %d" % number))
        single.publish(*((f"/{single.name}/{other}", bytes(100_000)) for other in range(25)))
    single.remove(route)
    expected = [(wanted, b"%s %d" % (source, number)) for number in range(3) for source in (b"mqtt", b"kafka")]
    assert seen(single.session("away"), 6) == expected


@pytest.mark.long
@pytest.mark.parametrize("qos", [1, 2])
def test_order_holds_while_routes_change_under_load(fleet, qos):
    name, route = f"{fleet.name}/pump", fleet.name + "/{d}"
    subscriber, publisher = fleet.subscriber(f"{fleet.name}/#"), fleet.device(fleet.inlet)
    admin = f"{fleet.operator.host}:{fleet.operator.ports['admin']}"
    numbers = itertools.count()
    for change in [("add", "--topic", fleet.topic, "--from-now"), ("remove",)] * 3:
        with subprocess.Popen([binary(), "mqtt", "route", *change, "--filter", route, "--admin", admin]) as changing:
            while changing.poll() is None:
                for _ in range(9):
                    publisher.send(Message(name, b"%d" % next(numbers), qos))
                assert publisher.publish(name, b"%d" % next(numbers), qos) == 0
        assert changing.returncode == 0
    count = next(numbers)
    assert [int(payload) for _, payload in seen(subscriber, count)] == list(range(count))


@pytest.mark.long
def test_a_route_is_not_added_while_its_former_topic_is_down(three):
    level, name, admin = three.name, f"{three.name}/pump", three.admin()
    topics = [NewTopic(level, 1, replica_assignment=[[3]]), NewTopic(three.topic, 1, replica_assignment=[[1]])]
    for created in admin.create_topics(topics).values():
        created.result(LIMIT_S)
    three.produce(level, ("pump", b"before"))
    three.outlet.stop()
    assert "unavailable" in three.add(name, code=1)
    assert "unavailable" in three.add(name, "--from-now", code=1)
    assert name not in [route["filter"] for route in three.json("list")]
    three.outlet.start()
    three.whole.wait_formed()
    three.produce(level, ("pump", b"after"))


@pytest.mark.long
def test_a_thousand_routes_work_and_one_more_is_rejected(make_broker):
    node = make_broker("mqtt-routes-limit")
    fleet, url = Fleet(node, [node]), f"http://{node.host}:{node.ports['admin']}/api/v1/mqtt/routes/add"
    for number in range(1000):
        body = json.dumps({"filter": f"site/{number}/#", "topic": fleet.topic}).encode()
        urllib.request.urlopen(urllib.request.Request(url, body, {"Content-Type": "application/json"})).close()
    assert "at most 1000" in fleet.add("one/more", code=1)
    subscriber = fleet.subscriber("site/+/x")
    sent = [(f"site/{number}/x", b"x") for number in (0, 500, 999)]
    fleet.publish(*sent)
    assert seen(subscriber, 3) == sent
    fleet.close()
    node.stop()


@pytest.mark.parametrize("has_same_topic", [False, True])
def test_a_narrower_route_goes_in_front_and_keeps_the_order(fleet, has_same_topic):
    level, wide = fleet.name, f"{fleet.name}-wide"
    topic, narrow = f"{level}/pump/temp", wide if has_same_topic else fleet.topic
    fleet.add(f"{level}/#", "--partitions", 4, topic=wide)
    live = fleet.subscriber(f"{level}/pump/#")
    fleet.session("late", f"{level}/pump/#").stop()
    sent = [(topic, b"%d" % number) for number in range(30)]
    fleet.publish(*sent[:10])
    inner = level + "/{device}/temp"
    assert "--from-now" in fleet.add(inner, "--key", "{device}", topic=narrow, code=1)
    fleet.add(inner, "--key", "{device}", "--from-now", topic=narrow)
    listed = [route["filter"] for route in fleet.json("list") if route["filter"].startswith(f"{level}/")]
    assert listed == [inner, f"{level}/#"]
    fleet.publish(*sent[10:20])
    fleet.remove(inner)
    fleet.publish(*sent[20:])
    assert [record.value for record in fleet.records(narrow) if record.key == b"pump"] == [
        payload for _, payload in sent[10:20]
    ]
    assert seen(live, 30) == sent
    assert seen(fleet.session("late"), 30) == sent


def test_a_running_publisher_keeps_its_order_while_a_route_in_front_of_all_comes_and_goes(make_broker):
    node = make_broker("route-for-all")
    own = Fleet(node, [node])
    topic, inner = "site/pump/temp", "site/{device}/temp"
    own.add("#", "--partitions", 4, topic="everything")
    live, publisher = own.subscriber("site/#"), own.device(node)
    own.session("late", "site/#").stop()
    sent, stop = [], threading.Event()

    def publish():
        while not stop.wait(0.002):
            message = (topic, b"%d" % len(sent))
            assert publisher.publish(*message) == 0
            sent.append(message)

    def let_some_pass():
        count = len(sent) + 10
        until(lambda: len(sent) >= count or running.done(), "more publishes", LIMIT_S)

    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(publish)
        try:
            let_some_pass()
            own.add(inner, "--key", "{device}", "--from-now")
            let_some_pass()
            own.remove(inner)
            let_some_pass()
        finally:
            stop.set()
        running.result()
    assert 0 < len(own.records()) < len(sent)
    assert seen(live, len(sent)) == sent
    assert seen(own.session("late"), len(sent)) == sent
    own.close()
    node.stop()


@pytest.mark.parametrize("before, after", [("route", "key"), ("default", "key"), ("key", "default")])
def test_a_resumed_session_keeps_the_order_when_only_the_key_changes(single, before, after):
    name, route = single.name, single.name + "/{d}/#"
    options = {"route": (), "key": ("--key", "{d}")}
    single.create(name, 8)
    single.session("away", f"{name}/#").stop()
    topics = [f"{name}/device-{number}/state" for number in range(8)]
    for payload, rule in ((b"1", before), (b"2", after)):
        if payload == b"2" and before != "default":
            single.remove(route)
        if rule != "default":
            single.add(route, *options[rule], "--from-now", topic=name)
        single.publish(*((topic, payload) for topic in topics))
    assert [payload for _, payload in seen(single.session("away"), 16)] == [b"1"] * 8 + [b"2"] * 8
