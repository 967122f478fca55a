"""QoS 0 is a live stream: it has no sync of its own, is stored once, and never arrives from the past."""

import random

import pytest
from confluent_kafka import Consumer, TopicPartition

from backups.test_backup_store import transactional
from harness import kafka_clients, tier
from harness.api import Api
from harness.mqtt_link import retained
from harness.operations import ask
from harness.scripted_remote import ScriptedRemote
from harness.tier_objects import delete_records
from harness.wait import let_pass, until
from mqtt_protocol.test_mqtt_return import LIMIT_S, SCANNED, connect, leave, resume, subscribe

DROPPED = "mainstem_mqtt_dropped_total"
GAP_MAX = 1 << 20
PICTURE_BYTES = 50_000


@pytest.fixture
def node(request, make_broker):
    settings = {"num.partitions": 1, **getattr(request, "param", {})}
    broker = make_broker(request.node.name, settings, restartable=True)
    yield broker
    broker.stop()


def payloads_until(client, last):
    return list(iter(lambda: client.message().payload, last))


def read_and_commit(node, last):
    """The values by offset that the group gets, up to the value `last`."""
    settings = {"group.id": "readers", "enable.auto.commit": False, "auto.offset.reset": "error"}
    consumer, found = Consumer({**node.librdkafka(), **settings}), {}
    (start,) = consumer.committed([TopicPartition("tele", 0)], LIMIT_S)
    consumer.assign([TopicPartition("tele", 0, max(start.offset, 0))])
    while last not in found.values():
        message = consumer.poll(LIMIT_S)
        assert message is not None and not message.error(), message and message.error()
        found[message.offset()] = message.value()
    consumer.commit(asynchronous=False)
    consumer.close()
    return found


@pytest.mark.timeout(300)
def test_a_power_cut_reuses_no_offset_and_loses_nothing_acknowledged(make_cluster, end_cluster, make_broker, tmp_path):
    cluster = make_cluster("qos0-power", 1, {"num.partitions": 1, "mqtt.cursor.checkpoint.ms": 20}, disks=True)
    (node,) = cluster.nodes.values()
    for name in ("away", "late"):
        leave(subscribe(node, name, "tele/#"))
    online, seen, events, kept = subscribe(node, "online", "tele/#"), {}, [], {}
    # A cut loses nothing if it comes right after a deferred sync.
    while len(events) < 2 or len(kept) == len(seen):
        assert len(events) < 10, "every reading was synced before it was read"
        events.append(b"event %d" % len(events))
        device = connect(node, "device", clean=True)
        device.publish("tele/event", events[-1])
        payloads_until(online, events[-1])
        for number in range(100):
            device.publish("tele/reading", reading := b"%d after %s" % (number, events[-1]), qos=0)
            assert online.message().payload == reading
        found = read_and_commit(node, reading)
        assert found[min(found)] == events[-1]
        assert 0 < min(found) - max(seen, default=-1) <= GAP_MAX
        seen |= found
        cluster.cut_power([node])
        cluster.heal()
        online = resume(node, "online")
        # These read until their position is the end offset.
        for reader in (kafka_clients.Confluent, kafka_clients.KafkaPython, kafka_clients.Aiokafka):
            kept = {record.offset: record.value for record in reader(node, tmp_path).consume(["tele"])["tele"]}
            assert kept.items() <= seen.items() and set(events) <= set(kept.values())
    assert payloads_until(resume(node, "away"), events[-1]) == events[:-1]
    restored = make_broker("qos0-gaps")
    ask(node, "backup", "--to", tmp_path)
    ask(restored, "restore", "--from", tmp_path)
    assert [Api(one).get("/topics/show", name="tele")["records"] for one in (node, restored)] == [len(kept)] * 2
    restored.stop()
    delete_records(node, "tele", -1)
    late = resume(node, "late")
    node.wait_metric(len(kept), DROPPED, reason="retention")
    leave(late)
    # The group stands in the gap, and has missed nothing.
    connect(node, "device", clean=True).publish("tele/event", b"last")
    assert list(read_and_commit(node, b"last").values()) == [b"last"]
    assert node.metric("mainstem_cluster_lossy_seals_total") == 0
    end_cluster(cluster)


def test_a_killed_process_leaves_no_gap(node):
    for turn in range(2):
        viewer, device = subscribe(node, "viewer", "tele/#", clean=True), connect(node, "device", clean=True)
        for number in range(100):
            device.publish("tele/reading", b"%d %d" % (turn, number), qos=0)
            viewer.message()
        node.kill()
        node.start()
    assert list(read_and_commit(node, b"1 99")) == list(range(200))


def film(node, count):
    """Retains pictures one at a time, and returns the last one as a new subscriber must get it."""
    viewer, camera = subscribe(node, "viewer", "cam/#", clean=True), connect(node, "camera", clean=True)
    for _ in range(count):
        picture = random.randbytes(PICTURE_BYTES // 2).hex()
        camera.publish("cam/door", picture.encode(), qos=0, retain=True)
        payloads_until(viewer, picture.encode())
        viewer.subscribe("cam/other/#")
    return {"cam/door": picture}


def test_a_retained_picture_that_is_soon_replaced_is_stored_once_also_beside_a_two_way_link(node):
    with ScriptedRemote() as remote:
        ask(node, "link", "add", "both", "--url", remote.url, "--out", "cam/#", "--in", "cam/#")
        expected = film(node, 100)
        remote.wait_for("cam/door", expected["cam/door"])
    assert retained(node, "cam/#") == expected
    partitions = Api(node).items("/topics/partitions", name="__mqtt_retained")
    assert sum(partition["end_offset"] for partition in partitions) < 20


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_deferred_retained_picture_survives_a_kill(node, is_deleted):
    expected = film(node, 20)
    if is_deleted:
        delete_records(node, "cam", 20)
    node.kill()
    assert retained(node.start(), "cam/#") == expected


@pytest.mark.parametrize("node", [{"log.retention.check.interval.ms": 100}], indirect=True)
def test_a_deferred_retained_picture_outlives_its_topics_retention(node):
    tier.create_topic(node, "cam", config={"retention.ms": "1000", "segment.ms": "500"})
    expected = film(node, 20)
    until(lambda: Api(node).items("/topics/partitions", name="cam")[0]["start_offset"] == 20, "retention", LIMIT_S)
    node.kill()
    assert retained(node.start(), "cam/#") == expected


def test_a_backup_has_a_deferred_retained_picture(node, make_broker, tmp_path):
    expected = film(node, 20)
    ask(node, "backup", tmp_path / "backup", "--without-records")
    restored = make_broker("qos0-restored")
    ask(restored, "restore", tmp_path / "backup")
    assert retained(restored, "cam/#") == expected
    restored.stop()


def test_a_session_skips_its_past_unless_a_subscription_above_qos_0_needs_it(node):
    device = connect(node, "device", clean=True)
    device.publish("tele/reading", b"first")
    leave(subscribe(node, "live", "tele/#", qos=0))
    mixed = subscribe(node, "mixed", "tele/reading", qos=0)
    mixed.subscribe("tele/event")
    leave(mixed)
    device.send(device.publish_packet("tele/reading", b"old", qos=0) * 5000)
    device.publish("tele/event", b"event")
    live = resume(node, "live")
    device.publish("tele/event", b"now")
    assert (payloads_until(live, b"now"), node.metric(SCANNED) < 100) == ([], True)
    assert payloads_until(resume(node, "mixed"), b"now") == [b"event"]


def test_a_session_does_not_skip_an_open_transaction_with_its_past(node):
    tier.create_topic(node, "cmd", config={})
    leave(subscribe(node, "device", "cmd/other", qos=0))
    producer = transactional(node, "writer")
    producer.begin_transaction()
    producer.produce("cmd", b"open", "valve")
    producer.flush(LIMIT_S)
    device = resume(node, "device")
    device.subscribe("cmd/valve")
    producer.commit_transaction(LIMIT_S)
    connect(node, "sender", clean=True).publish("cmd/valve", b"last")
    assert payloads_until(device, b"last") == [b"open"]


@pytest.mark.parametrize("node", [{}, {"mqtt.qos0.lag.max.ms": 1000}], indirect=True, ids=["unset", "set"])
def test_a_slow_subscriber_skips_only_live_messages_of_qos_0_beyond_the_lag_limit(node):
    viewer, camera = subscribe(node, "viewer", "cam/#", qos=0, clean=True), connect(node, "camera", clean=True)
    for number in range(8):
        camera.send(camera.publish_packet("cam/door", bytes(PICTURE_BYTES), qos=0, retain=number > 3) * 100)
        camera.publish("cam/door", b"%d" % number)
    camera.publish("cam/lock", b"8", qos=0, retain=True)
    camera.publish("cam/door", b"last")
    let_pass(1.1, "the pictures exceed the limit")
    got = payloads_until(viewer, b"last")
    assert [payload for payload in got if len(payload) == 1] == [b"%d" % number for number in range(9)]
    skipped = node.metric(DROPPED, reason="qos0_lag")
    assert (len(got) + skipped, skipped > 400) == (809, "mqtt.qos0.lag.max.ms" in node.settings)
    replay = subscribe(node, "replay", "$replay/earliest/cam/#", qos=0, clean=True)
    assert len(payloads_until(replay, b"last")) == 809


# The queue holds fewer messages than may wait, so the session must count in the log.
COUNTED = {"mqtt.qos0.lag.max.ms": 500, "mqtt.qos0.backlog.messages": 300, "mqtt.max.queued.messages": 40}
WITH_BYTES = {**COUNTED, "mqtt.max.backlog.bytes": 1000}


@pytest.mark.parametrize("node", [COUNTED, WITH_BYTES], indirect=True, ids=["count", "bytes"])
@pytest.mark.parametrize("count", [300, 900])
def test_late_messages_of_qos_0_are_skipped_only_beyond_their_count(node, count):
    viewer, camera = subscribe(node, "viewer", "cam/door", qos=0, clean=True), connect(node, "camera", clean=True)
    for number in range(count):
        camera.send(camera.publish_packet("cam/door", b"%03d" % number + bytes(PICTURE_BYTES), qos=0))
        camera.send(camera.publish_packet("cam/other", b"for another subscriber", qos=0) * 3)
    camera.publish("cam/other", b"stored")
    let_pass(0.6, "the pictures exceed the time")
    got = []
    while got[-1:] != [count - 1]:
        got.append(int(viewer.message().payload[:3]))
    assert got == sorted(got) and got[-300:] == list(range(count - 300, count))
    skipped = node.metric(DROPPED, reason="qos0_lag")
    assert (len(got) + skipped, skipped > 200) == (count, count > 300)


FEW_OF_EACH = {"mqtt.qos0.backlog.messages": 5, "mqtt.max.backlog.messages": 3, "mqtt.max.queued.messages": 10}


@pytest.mark.parametrize("node", [FEW_OF_EACH], indirect=True, ids=["few"])
def test_qos_0_between_skipped_messages_is_counted_as_dropped(node):
    viewer, camera = subscribe(node, "viewer", "cam/#", clean=True), connect(node, "camera", clean=True)
    for _ in range(30):
        camera.send(camera.publish_packet("cam/door", bytes(PICTURE_BYTES), qos=0) * 19)
        camera.publish("cam/door", b"event")
    camera.publish("cam/door", b"last")
    received = len(payloads_until(viewer, b"last"))
    assert received < 500
    node.wait_metric(600 - received, DROPPED, reason="backlog_limit")


@pytest.mark.parametrize("restarts", [False, True])
def test_a_leading_wildcard_gets_its_commands_from_any_of_many_topics(node, restarts):
    dice, sender, names = random.Random(1), connect(node, "sender", clean=True), [f"d{n}" for n in range(6)]
    for name in names:
        leave(subscribe(node, name, f"+/{name}/cmd"))
    waiting = {name: set() for name in names}
    for turn in range(6):
        for topic in range(10 + 3 * turn):
            sender.publish(f"t{topic}/other/state", b"noise")
            if dice.random() < 0.4:
                name = dice.choice(names)
                sender.publish(f"t{topic}/{name}/cmd", command := b"%d %d" % (turn, topic))
                waiting[name].add(command)
        if restarts and turn % 2:
            node.restart()
            sender = connect(node, "sender", clean=True)
        for name in names if turn == 5 else dice.sample(names, 3):
            client = resume(node, name)
            sender.publish(f"t{turn}/{name}/cmd", b"live")
            expected, waiting[name] = waiting[name] | {b"live"}, set()
            assert {client.message().payload for _ in expected} == expected
            client.ping()
            leave(client)
