"""EMQX's topics `$queue/FILTER` and `$delayed/SECONDS/TOPIC`."""

import subprocess
import time
from collections import Counter
from contextlib import closing

import pytest

from harness.api import Api
from harness.backups import records
from harness.device import Device
from harness.mqtt_auth import connect
from harness.mqtt_operator import Operator
from harness.operations import ask
from harness.packet_client import PUBREC, PacketClient
from harness.records import Message
from harness.ruled import Site
from harness.secured import ADMIN, basic
from harness.wait import until

SETTINGS = {"mqtt.emqx.topics": "true"}
RESTARTABLE = True
WAITING = "mainstem_mqtt_delayed_messages"
PUBLISHED = "mainstem_mqtt_delayed_published_total"
REJECTED = "mainstem_mqtt_delayed_rejected_total"
HOUR = "$delayed/3600"


def client(node, name="", **options):
    return closing(PacketClient((node.host, node.mqtt_port), name, 5, **options))


def waiting(node, topic_filter=None):
    return Api(node).items("/mqtt/delayed", filter=topic_filter, limit=5000)


def values(node, topic):
    return [record[4] for record in records(node, topic)]


def test_a_message_comes_when_it_is_due_as_it_was_published(broker, devices):
    reader, writer = devices().start(), devices().start()
    reader.subscribe("due/#", "$delayed/#")
    fields = {"user": (("a", "1"),), "content_type": "text/plain", "correlation": b"\0\1", "expiry": 60}
    began = time.time()
    assert writer.publish("$delayed/3/due/last", b"last", 2, True, **fields) == 0
    assert writer.publish(f"$delayed/{int(began) + 2}/due/at", b"at", 1) == 0
    publisher = ["mosquitto_pub", "-h", broker.host, "-p", str(broker.mqtt_port), "-q", "0"]
    subprocess.run([*publisher, "-t", "$delayed/0/due/now", "-m", "now"], check=True, timeout=30)
    found = {message.topic: message for message in reader.expect(3)}
    assert {topic: it.qos for topic, it in found.items()} == {"due/now": 0, "due/at": 1, "due/last": 2}
    last = found["due/last"]
    assert (last.user, last.content_type, last.correlation) == (fields["user"], "text/plain", b"\0\1")
    stamps = {record[4]: record[2][1] / 1000 for record in records(broker, "due")}
    assert stamps[b"last"] >= began + 3 and stamps[b"at"] >= int(began) + 2
    assert Operator(broker).json("retained", "show", "due/last")["payload"] == {"text": "last"}


def test_wills_and_an_operators_publishes_are_delayed(broker, devices):
    devices("mortal").start(will=Message(f"{HOUR}/gone/mortal", b"will", 2, True)).drop()
    Operator(broker).run("publish", f"{HOUR}/gone/operator", "-m", "x")
    until(lambda: len(waiting(broker, "gone/#")) == 2, "both wait")
    found = {(it["topic"], it["client_id"], it["qos"], it["retain"]) for it in waiting(broker, "gone/#")}
    assert found == {("gone/mortal", "mortal", 2, True), ("gone/operator", "", 0, False)}
    assert Operator(broker).items("retained", "--filter", "gone/#") == []

    reader = devices().start()
    reader.subscribe("gone/#")
    devices().start(will=Message("$delayed/1/gone/soon", b"will", 1)).drop()
    assert [it.topic for it in reader.expect(1)] == ["gone/soon"]
    for topic in ("$delayed/x/gone", "$delayed/50000000/gone"):
        with client(broker, will=(topic, b"")) as rejected:
            assert rejected.reason == 0x90


def test_a_resent_qos_2_publish_waits_once_across_a_kill(broker):
    def send():
        with client(broker, "resender", clean=False) as sender:
            sender.send(sender.publish_packet(f"{HOUR}/resent", b"x", 2, 7))
            sender.expect_answers(PUBREC, [7])

    send()
    broker.kill()
    broker.start()
    send()
    assert len(waiting(broker, "resent")) == 1


def test_operators_list_and_cancel(broker):
    operator, api = Operator(broker), Api(broker)
    with client(broker) as sender:
        for seconds, topic in ((7200, "plan/a"), (3600, "plan/b"), (5400, "plan/c"), (2, "plan/kept")):
            assert sender.publish(f"$delayed/{seconds}/{topic}", b"xyz") == 0
    until(lambda: values(broker, "plan"), "the first is due")
    until(lambda: not waiting(broker, "plan/kept"), "it waits no longer")
    listed = api.items("/mqtt/delayed", filter="plan/#", limit=2)
    assert [it["topic"] for it in listed] == ["plan/b", "plan/c", "plan/a"]
    assert f"id={listed[0]['id']} " in operator.text("delayed", "--filter", "plan/b")
    assert operator.text("delayed", "cancel", listed[0]["id"]) == "cancelled 1 delayed message\n"
    assert "no delayed message" in operator.error("delayed", "cancel", listed[0]["id"])
    assert "not the id" in operator.error("delayed", "cancel", "7")
    for verb in ("list", "cancel"):
        assert "without $delayed" in operator.error("delayed", verb, "--filter", "$delayed/+/plan/#")
    for body in ({}, {"id": listed[1]["id"], "filter": "#"}, {"filter": "a/#/b"}):
        assert api.post_status("/mqtt/delayed/cancel", **body) == 400
    assert operator.json("delayed", "cancel", "--filter", "plan/+")["cancelled"] == 2
    broker.restart()
    assert waiting(broker, "plan/#") == [] and len(values(broker, "plan")) == 1


def test_bad_delays_are_rejected(broker):
    malformed = ["$delayed", "$delayed/5", "$delayed/5/", "$delayed/-1/a", "$delayed/1.5/a", "$delayed/1/$delayed/1/a"]
    before = len(waiting(broker))
    with client(broker) as sender:
        assert [sender.publish(topic, b"") for topic in malformed] == [0x90] * len(malformed)
        assert sender.publish("$delayed/1/$SYS/broker/version", b"") == 0x87
        assert sender.publish(f"$delayed/{'9' * 30}/a", b"", qos=2) == 0x97
        ask(broker, "topic", "create", "small", "-c", "max.message.bytes=1000")
        assert sender.publish(f"{HOUR}/small/a", b"x" * 1000) == 0x97
    assert broker.metric(REJECTED, reason="syntax") == len(malformed)
    assert "expected $delayed/SECONDS/TOPIC" in Operator(broker).error("publish", "$delayed/soon/a", "-m", "x")
    assert len(waiting(broker)) == before


def test_each_limit_rejects_with_its_reason(make_broker):
    limits = {"mqtt.delayed.max.messages": 3, "mqtt.delayed.max.bytes": 5000, "mqtt.delayed.max.seconds": 3600}
    node = make_broker("delayed-limits", SETTINGS | limits, True)
    with client(node) as sender:
        assert sender.publish("$delayed/3601/a", b"") == 0x97
        assert [sender.publish(f"{HOUR}/a", b"x" * 3000) for _ in range(2)] == [0, 0x97]
        assert [sender.publish(f"{HOUR}/{topic}", b"") for topic in "bcd"] == [0, 0, 0x97]
    for reason in ("max_seconds", "max_bytes", "max_messages"):
        assert node.metric(REJECTED, reason=reason) == 1
    assert "mqtt.delayed.max.seconds" in node.log_tail()
    node.restart()
    with client(node) as sender:
        assert sender.publish(f"{HOUR}/d", b"") == 0x97
        Operator(node).run("delayed", "cancel", "--filter", "a")
        assert sender.publish(f"{HOUR}/d", b"x" * 3000) == 0
    node.wait_metric(3, WAITING)
    node.stop()


def test_a_queue_is_a_shared_subscription(broker, devices):
    one, other, writer = devices().start(), devices().start(), devices().start()
    assert one.subscribe("$queue/jobs/#", "$queue/", qos=1) == [1, 0x8F]
    assert other.subscribe("$queue/jobs/#", qos=1) == [1]
    for number in range(20):
        writer.publish("jobs/a", b"%d" % number)
    until(lambda: len(one.received) + len(other.received) >= 20, "all jobs")
    shares = one.take(), other.take()
    assert all(shares) and sorted(int(it.payload) for share in shares for it in share) == list(range(20))
    one.unsubscribe("$queue/jobs/#")
    for _ in range(4):
        writer.publish("jobs/a")
    assert len(other.expect(4)) == 4 and one.take() == []


def test_without_the_key_they_are_ordinary_topics_and_what_waits_is_restored(make_broker, tmp_path):
    old = make_broker("delayed-old", SETTINGS)
    with client(old, "c") as sender:
        assert [sender.publish(f"$delayed/{seconds}/kept/{seconds}", b"x") for seconds in (3600, 7200)] == [0, 0]
        assert sender.publish("$delayed/8/kept/soon", b"soon") == 0
    assert ask(old, "backup", tmp_path / "backup", "--without-records")["delayed"] == 3
    listed = waiting(old)[-2:]
    old.stop()

    node = make_broker("delayed-off")
    ask(node, "restore", tmp_path / "backup")
    with client(node) as both:
        assert both.subscribe("$queue/a", "$queue/b", "$delayed/#") == [1] * 3
        with client(node) as sender:
            topics = ["$queue/a", f"{HOUR}/a", "$delayed/x"]
            assert [sender.publish(topic, b"") for topic in topics] == [0] * 3
        assert [both.message().topic for _ in topics] == topics
    assert until(lambda: values(node, "kept"), "the first is due", 30) == [b"soon"]
    until(lambda: waiting(node) == listed, "the others wait")
    assert node.log_path.read_text().count("set mqtt.emqx.topics=true") == 2
    node.stop()


def test_the_rights_are_those_to_the_topic(secured):
    password, api = secured.add_user("timer"), Api(secured)
    secured.allow("User:timer", "write", "--mqtt", "mine/#")
    secured.allow("User:timer", "write", "--mqtt", "$delayed/#")
    login = {"user": "timer", "password": password}
    with closing(connect(secured, "timer", **login)) as sender:
        assert [sender.publish(f"{HOUR}/{topic}/a", b"") for topic in ("mine", "theirs")] == [0, 0x87]
        assert sender.subscribe("$queue/mine/#") == [0x87]
    for topic, reason in (("theirs/a", 0x87), ("mine/will", 0)):
        with closing(connect(secured, "will", will=(f"{HOUR}/{topic}", b""), **login)) as sender:
            assert sender.reason == reason
    with closing(connect(secured, "root", user=ADMIN, password=secured.admin_password)) as sender:
        assert sender.publish(f"{HOUR}/theirs/a", b"") == 0
    until(lambda: len(waiting(secured)) == 3, "the will waits too")

    secured.allow("User:timer", "alter", "--cluster")
    limited, hidden = Api(secured, basic("timer", password)), waiting(secured, "theirs/a")
    assert {it["topic"] for it in limited.items("/mqtt/delayed")} == {"mine/a", "mine/will"}
    assert limited.post_status("/mqtt/delayed/cancel", id=hidden[0]["id"]) == 404
    secured.allow("User:timer", "read", "--mqtt", "theirs/#")
    assert limited.post_status("/mqtt/delayed/cancel", id=hidden[0]["id"]) == 403
    assert limited.post("/mqtt/delayed/cancel", filter="#")["cancelled"] == 2
    assert waiting(secured) == hidden

    with closing(connect(secured, "timer", **login)) as sender:
        assert sender.publish("$delayed/5/mine/late", b"") == 0
    api.post("/users/remove", name="timer")
    until(lambda: secured.metric("mainstem_mqtt_dropped_total", reason="delayed"), "the drop", 30)
    assert api.records(topic="mine") == []


def test_a_message_needs_write_again_when_it_is_due(secured):
    with closing(Site(secured, "again")) as site:
        user, watcher = site.user("timer", "write", "again/#"), site.subscriber(ADMIN, "again/#")
        sender, api = site.connect(user), Api(secured)
        # One due time, and one lane: the denied message is judged first.
        due = int(time.time()) + 5
        for rest in ("revoked", "kept"):
            sender.store(f"$delayed/{due}/again/{rest}")
        site.deny(user, "write", "again/revoked")
        is_in_time = bool(api.items("/mqtt/delayed", filter="again/revoked")) and time.time() < due
        assert watcher.topics_until("again/kept") == [] or not is_in_time


def test_what_was_accepted_without_security_is_published_with_it(make_broker, make_secured, tmp_path):
    old = make_broker("delayed-open", SETTINGS)
    with client(old) as sender:
        assert sender.publish("$delayed/5/open/a", b"x") == 0
    assert ask(old, "backup", tmp_path / "backup", "--without-records")["delayed"] == 1
    old.stop()
    node = make_secured("delayed-closed", SETTINGS)
    node.cli("restore", tmp_path / "backup")
    until(lambda: Api(node).records(topic="open"), "the message", 30)
    node.stop()


def test_a_restore_gives_no_session_or_delayed_message_of_a_removed_user_to_its_successor(make_secured, tmp_path):
    old = make_secured("successor-old", SETTINGS)
    with closing(Site(old, "heir")) as site:
        user, admin = site.user("timer", "read,write", "heir/#"), site.connect()
        sender = site.connect(user, "kept", clean=False)
        sender.store("heir/retained", retain=True)
        admin.store("heir/zz", retain=True)
        due = int(time.time()) + 8
        sender.store(f"$delayed/{due}/heir/delayed")
        admin.store(f"$delayed/{due + 1}/heir/last")
        Api(old).post("/users/remove", name=user)
        password = old.add_user(user)
        old.cli("backup", tmp_path / "backup", "--without-records")
    old.stop()

    new = make_secured("successor-new", SETTINGS)
    new.cli("restore", tmp_path / "backup")
    with closing(Site(new, "heir")) as site:
        site.passwords[user] = password
        assert site.retained(ADMIN, "heir/#", "heir/zz") == ["heir/retained"]
        assert not site.connect(user, "kept", clean=False).session_present
        until(lambda: not waiting(new), "all are due", 60)
        assert [it["kafka"]["key"]["text"] for it in Api(new).records(topic="heir")] in ([], ["last"])
    new.stop()


def check_ten_thousand(target, entry, kill):
    """`kill` is called while some are published and others wait. Each topic has one delay."""
    count, delays = 10_000, range(2, 10)
    reader = Device(entry, "reader").start(clean=False, expiry=3600)
    reader.subscribe("timers/#", qos=1)
    reader.stop()
    writer, due_ms = Device(entry, "writer"), []
    writer.client.max_inflight_messages_set(500)
    writer.start()
    for number in range(count):
        seconds = delays[number % len(delays)]
        due_ms.append(int(time.time() * 1000) + seconds * 1000)
        writer.send(Message(f"$delayed/{seconds}/timers/{seconds}", b"%d" % number, 1))
    until(lambda: len(writer.acked) == count, "all are acknowledged", 120)
    assert {reason.value for reason in writer.acked.values()} == {0}
    writer.stop()
    until(lambda: 0 < entry.metric(WAITING) < count, "some are published, and others wait")
    kill()
    until(lambda: Api(entry).get("/mqtt/delayed") == {"items": [], "next": None, "unreachable": []}, "none waits", 120)

    stored = [(int(value), key, stamp) for _, _, (_, stamp), key, value in records(target, "timers")]
    assert Counter(number for number, _, _ in stored) == Counter(range(count))
    assert [number for number, _, stamp in stored if stamp < due_ms[number]] == []
    for seconds in delays:
        numbers = [number for number, key, _ in stored if key == b"%d" % seconds]
        assert numbers == sorted(numbers)
    reader.start(clean=False, expiry=3600)
    assert [int(it.payload) for it in reader.expect(count, 120)] == [number for number, _, _ in stored]
    reader.stop()


@pytest.mark.long
def test_ten_thousand_come_once_and_none_early_across_a_kill(make_broker):
    node = make_broker("delayed-kill", SETTINGS, True)

    def kill():
        node.kill()
        node.start()

    check_ten_thousand(node, node, kill)
    node.stop()


@pytest.mark.long
def test_ten_thousand_come_once_and_none_early_across_a_failover(make_cluster, end_cluster):
    cluster = make_cluster("delayed-failover", 3, SETTINGS)
    entry, *others = cluster.nodes.values()
    until(lambda: "__mqtt_delayed" in cluster.admin().list_topics(timeout=10).topics, "the topic", 60)
    cluster.replicas["__mqtt_delayed"] = 3
    cluster.wait_whole("__mqtt_delayed")

    def kill():
        until(lambda: any(it.metric(PUBLISHED) for it in others), "another node publishes")
        max(others, key=lambda it: it.metric(PUBLISHED)).kill()

    check_ten_thousand(cluster, entry, kill)

    cluster.heal()
    with client(entry) as sender:
        assert [sender.publish(f"{HOUR}/left/{number}", b"") for number in range(20)] == [0] * 20
    assert Operator(others[0]).json("delayed", "cancel", "--filter", "#")["cancelled"] == 20
    assert [waiting(node) for node in cluster.nodes.values()] == [[]] * 3
    end_cluster(cluster)
