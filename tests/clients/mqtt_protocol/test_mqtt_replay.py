"""`$replay/FROM/FILTER`: stored messages in order, then live ones, without a gap or a repeat.

That a message does not come is shown by one that is published after it, and comes.
"""

import itertools
import struct
import threading
import time

import pytest

from harness.admin_wire import Wire
from harness.device import Device
from harness.history import Client, create_topic, numbered, produce
from harness.mqtt_clients import Mosquitto, MqttJs, Paho, PahoV311
from harness.packet_client import PacketClient
from harness.ruled import NOT_AUTHORIZED, Site
from harness.transactional import Librdkafka
from harness.wait import let_pass, until

SETTINGS = {
    "mqtt.max.queued.messages": 50,
    "mqtt.max.subscriber.lag": 300,
    "mqtt.max.replays": 3,
    "mqtt.max.replays.per.client": 2,
}
RESTARTABLE = True
CLIENTS = (PahoV311, Paho, MqttJs, Mosquitto)
HOUR_MS = 3_600_000
INVALID, QUOTA_EXCEEDED = 0x8F, 0x97
LEVELS = (f"r{number}" for number in itertools.count())


@pytest.fixture
def t():
    """The test's own first topic level."""
    return next(LEVELS)


@pytest.fixture
def connect(broker):
    made = []

    def make(*arguments, node=broker, **options):
        made.append(Client(node, *arguments, **options))
        return made[-1]

    yield make
    for client in made:
        client.close()
    until(lambda: broker.metric("mainstem_mqtt_replays") == 0, "no replay is left")


@pytest.fixture(scope="module")
def cluster(request, make_cluster):
    made = make_cluster("replay-cluster", 3, {"mqtt.max.queued.messages": 50})
    yield made
    made.stop()
    request.session.clusters.remove(made)


def now_ms():
    return int(time.time() * 1000)


def history_then_live(kind, publisher, node, t, directory):
    for number in range(6):
        assert publisher.publish(f"{t}/{number % 2}/x", b"%d" % number, qos=number % 3) == 0
    assert publisher.publish(f"{t}/0/other", b"other") == 0
    client = kind(node, directory)
    try:
        client.subscribe([f"$replay/earliest/{t}/+/x"])
        assert publisher.publish(f"{t}/0/x", b"6") == 0
        until(lambda: len(client.messages()) >= 7, "history and one live message")
        found = [(message.topic, message.payload, message.qos) for message in client.messages()]
        # paho and MQTT.js report QoS 2 only when it is released.
        assert sorted(found, key=lambda row: row[1]) == [
            *((f"{t}/{number % 2}/x", b"%d" % number, number % 3) for number in range(6)),
            (f"{t}/0/x", b"6", 1),
        ]
        assert [payload for _, payload, qos in found if qos < 2] == [b"0", b"1", b"3", b"4", b"6"]
    finally:
        client.close()


@pytest.mark.parametrize("kind", CLIENTS, ids=lambda kind: kind.name)
def test_each_client_gets_history_and_then_live_messages(broker, connect, t, tmp_path, kind):
    history_then_live(kind, connect(), broker, t, tmp_path)


@pytest.mark.parametrize("qos", [0, 1])
def test_no_gap_or_repeat_while_publishing_goes_on(connect, t, qos):
    """The history is far longer than the lag at which QoS 0 is shed and a clean session is closed."""
    publisher, client = connect(), connect(window=5)
    publisher.store(f"{t}/a", numbered(0, 1500), qos)
    more = threading.Thread(target=lambda: [publisher.store(f"{t}/a", [each]) for each in numbered(1500, 1700)])
    more.start()
    assert client.subscribe(f"$replay/1h/{t}/#", qos=qos) == [qos]
    assert client.payloads(1700) == numbered(0, 1700)
    more.join()
    publisher.store(f"{t}/a", [b"end"])
    assert client.payloads(1) == [b"end"]


def test_from_selects_by_timestamp_in_each_partition(broker, connect, t):
    create_topic(broker, t, 3)
    now = now_ms()
    ages = {b"days": 50 * HOUR_MS, b"hours": 3 * HOUR_MS, b"minutes": HOUR_MS // 6, b"late": 4 * HOUR_MS, b"now": 0}
    produce(broker, t, [(partition, name, now - age) for name, age in ages.items() for partition in range(3)])
    for since, expected in {
        "earliest": list(ages),
        "7d": list(ages),
        "1d": [b"hours", b"minutes", b"late", b"now"],
        "2h": [b"minutes", b"now"],
        "15m": [b"minutes", b"now"],
        "300s": [b"now"],
        now - 3 * HOUR_MS: [b"hours", b"minutes", b"now"],
        now - 3 * HOUR_MS + 1: [b"minutes", b"now"],
    }.items():
        client = connect()
        assert client.subscribe(f"$replay/{since}/{t}/+") == [1]
        found = [client.message() for _ in range(3 * len(expected))]
        for partition in range(3):
            assert [each.payload for each in found if each.topic == f"{t}/{partition}"] == expected, since
        client.leave()
    # What is published after the SUBSCRIBE is live, whatever its timestamp.
    client = connect()
    assert client.subscribe(f"$replay/{now + HOUR_MS}/{t}/0") == [1]
    produce(broker, t, [(0, b"live", now - HOUR_MS)])
    assert client.payloads(1) == [b"live"]


def test_other_subscriptions_neither_repeat_nor_wait(connect, t):
    publisher, client = connect(), connect(window=1)
    publisher.store(f"{t}/a", numbered(0, 400))
    assert client.subscribe(f"{t}/a", f"$replay/earliest/{t}/a") == [1, 1]
    puback, first = client.hold()
    publisher.store(f"{t}/a", [b"live"])
    client.send(puback)
    found = [first, *client.payloads(401)]
    assert found.index(b"live") < 200
    found.remove(b"live")
    assert found == [*numbered(0, 400), b"live"]


def test_each_replay_has_its_own_copy_and_identifier(connect, devices, t):
    publisher, device = connect(), devices().start()
    publisher.store(f"{t}/a", [b"old"])
    for identifier, name in enumerate((f"{t}/a", f"$replay/earliest/{t}/a", f"$replay/1h/{t}/a"), 1):
        assert device.subscribe(name, identifier=identifier) == [2]
    assert [message.payload for message in device.expect(2)] == [b"old"] * 2
    publisher.store(f"{t}/a", [b"new"])
    assert sorted(message.identifiers for message in device.expect(3)) == [(1,), (2,), (3,)]


def test_retained_expired_and_aborted_messages(broker, connect, t):
    publisher, client = connect(), connect()
    assert publisher.publish(f"{t}/a", b"retained", retain=True) == 0
    assert publisher.publish(f"{t}/a", b"expired", properties=struct.pack(">BI", 2, 1)) == 0
    producer = Librdkafka(broker.bootstrap, t)
    for value, end in (("aborted", producer.abort), ("committed", producer.commit)):
        producer.write(t, [(0, value)])
        end()
    let_pass(1, "the message expires")
    assert client.subscribe(f"$replay/earliest/{t}/#") == [1]
    found = [client.message() for _ in range(2)]
    assert [(each.payload, each.retain) for each in found] == [(b"retained", False), (b"committed", False)]
    publisher.store(f"{t}/a", [b"end"])
    assert client.payloads(1) == [b"end"]


def test_a_topic_that_is_created_later_is_followed(connect, t):
    client = connect()
    assert client.subscribe(f"$replay/1h/{t}/#") == [1]
    connect().store(f"{t}/a", numbered(0, 3))
    assert client.payloads(3) == numbered(0, 3)


def test_a_topic_that_is_closed_to_mqtt_has_no_history(broker, connect, t):
    (outcome,) = Wire(broker.bootstrap).create_topics({t: 1}, {"mqtt.access": "write"})
    assert outcome.code == 0
    publisher, client = connect(), connect()
    publisher.store(f"{t}/{t}", [b"closed"])
    assert client.subscribe(f"$replay/earliest/+/{t}") == [1]
    for payload in (b"first", b"second"):
        publisher.store(f"{t}-open/{t}", [payload])
        assert client.payloads(1) == [payload]


def test_unsubscribe_ends_it_and_a_new_subscription_starts_again(connect, t):
    publisher, client, name = connect(), connect(window=1), f"$replay/earliest/{t}/a"
    publisher.store(f"{t}/a", numbered(0, 200))
    assert client.subscribe(f"{t}/end", name) == [1, 1]
    puback, _ = client.hold()
    client.unsubscribe(name)
    client.send(puback)
    publisher.store(f"{t}/a", [b"200"])
    publisher.store(f"{t}/end", [b"end"])
    assert client.payloads(1) == [b"end"]
    assert client.subscribe(name) == [1]
    assert client.payloads(201) == numbered(0, 201)


def test_progress_survives_reconnects_and_a_restart(broker, connect, t):
    name = f"$replay/1h/{t}/#"
    connect().store(f"{t}/a", numbered(0, 300))
    found = []
    for visit in range(3):
        client = connect(t, clean=False, window=1)
        assert client.session_present == (visit > 0)
        if visit == 0:
            assert client.subscribe(name) == [1]
        found += client.payloads(100)
        if visit < 2:
            client.hold()
            assert client.subscribe(name) == [1]
        client.leave()
        if visit == 1:
            broker.restart()
    assert found == numbered(0, 300)
    # Unlike a plain subscription, it also gets the QoS 0 that is published while it is offline.
    connect().store(f"{t}/a", numbered(300, 303), qos=0)
    assert connect(t, clean=False).payloads(3) == numbered(300, 303)


def test_progress_at_qos_0_survives_a_reconnect(connect, t):
    publisher, client = connect(), connect(t, level=4, clean=False)
    publisher.store(f"{t}/a", numbered(0, 100))
    assert client.subscribe(f"$replay/earliest/{t}/a", qos=0) == [0]
    assert client.payloads(100) == numbered(0, 100)
    client.leave()
    publisher.store(f"{t}/a", [b"end"])
    assert connect(t, level=4, clean=False).payloads(1) == [b"end"]


def test_a_crash_repeats_no_qos_0_from_before_a_takeover(make_broker, t):
    node = make_broker("replay-takeover", {"mqtt.cursor.checkpoint.ms": 60_000})
    publisher, first = Client(node), Client(node, t, level=4, clean=False)
    assert first.subscribe(f"$replay/earliest/{t}/a", qos=0) == [0]
    publisher.store(f"{t}/a", [b"may be lost with the connection"])
    first.payloads(1)
    second = Client(node, t, level=4, clean=False)
    node.kill()
    node.start()
    third = Client(node, t, level=4, clean=False)
    third.send(third.publish_packet(f"{t}/a", b"end", 0, 0))
    assert third.payloads(1) == [b"end"]
    for client in (publisher, first, second, third):
        client.close()
    node.stop()


@pytest.mark.parametrize(("level", "code"), [(5, INVALID), (4, 0x80)])
def test_bad_replays_are_rejected_in_suback(connect, t, level, code):
    starts = ("", "+", "yesterday", "1w", "-5", "1.5h", "9" * 20, "9" * 18 + "d")
    bad = [f"$replay/{start}/{t}/a" for start in starts]
    bad += ["$replay", "$replay/#", "$replay/1h", "$replay/1h/", "$replay/1h/a/#/b", "$replay/1h/" + "a" * 5000]
    bad += [f"$share/g/$replay/1h/{t}", f"$replay/1h/$share/g/{t}", f"$replay/1h/$replay/1h/{t}"]
    assert connect(level=level).subscribe(*bad, f"$replay/1h/{t}/a") == [*[code] * len(bad), 1]


def test_the_log_names_a_rejected_filter(make_broker):
    node = make_broker("rejected-filter")
    client = PacketClient((node.host, node.mqtt_port), "careless", level=5)
    assert client.subscribe("good/#", "$replay/yesterday/good/#") == [1, 0x8F]
    until(lambda: 'filter="$replay/yesterday/good/#" filters=1' in node.log_tail(), node.log_tail)
    client.close()


def test_limits_per_session_and_per_node(broker, connect, t):
    connect().store(f"{t}/a", numbered(0, 200))
    names = [f"$replay/{hours}h/{t}/a" for hours in (1, 2, 3)]
    first, second = connect(window=1), connect(window=1)
    assert first.subscribe(*names) == [1, 1, QUOTA_EXCEEDED]
    assert second.subscribe(*names[:2]) == [1, QUOTA_EXCEEDED]
    # One that has caught up does not count for the node.
    assert second.payloads(200) == numbered(0, 200)
    until(lambda: broker.metric("mainstem_mqtt_replays") == 2, "one replay has caught up")
    assert second.subscribe(names[1]) == [1]


def test_it_is_authorized_as_its_filter(secured, t):
    site = Site(secured, t)
    user, admin = site.user("reader", "read", f"{t}/open/#", "$replay/#"), site.connect()
    site.deny(user, "read", f"{t}/open/secret")
    for topic in ("closed", "open/a", "open/secret", "open/end"):
        admin.store(f"{t}/{topic}")
    client = site.connect(user)
    for inner, code in ((f"{t}/closed", NOT_AUTHORIZED), (f"{t}/open/secret", NOT_AUTHORIZED), (f"{t}/#", 1)):
        name = f"$replay/earliest/{inner}"
        assert client.subscribe(name) == [code]
        check = ("acl", "check", "--principal", f"User:{user}", "--op", "read", "--mqtt", name)
        assert (secured.cli(*check, code=None).returncode == 0) == (code == 1)
    assert secured.cli(*check[:-1], f"$replay/soon/{t}/#", code=None).returncode != 0
    assert client.topics_until(f"{t}/open/end") == [f"{t}/open/a"]

    # A Deny applies to history that is queued already.
    client = site.subscriber(user, f"$replay/earliest/{t}/#", window=1)
    held = client.hold()
    site.deny(user, "read", f"{t}/open/end")
    admin.store(f"{t}/open/last")
    client.send(b"\x40\2" + held)
    assert client.topics_until(f"{t}/open/last") == []
    site.close()


def test_each_client_on_a_node_without_a_replica(cluster, connect, tmp_path):
    for kind in CLIENTS:
        t = next(LEVELS)
        cluster.create_topic(t, 1, replicas=1)
        holder = cluster.topic(t)[0].leader
        other = next(node for node in cluster.brokers() if node.number != holder)
        history_then_live(kind, connect(node=cluster.nodes[holder]), other, t, tmp_path)


def test_progress_moves_with_the_session(cluster, connect, t):
    cluster.create_topic(t, 3, replicas=1)
    now = now_ms()
    old = [(partition, b"old", now - 2 * HOUR_MS) for partition in range(3)] * 50
    produce(cluster, t, old + [(number % 3, b"%d" % number, now) for number in range(300)])
    found = []
    for node in cluster.brokers():
        client = connect(t, node=node, clean=False, window=1)
        if not client.session_present:
            assert client.subscribe(f"$replay/1h/{t}/#") == [1]
        found += map(int, client.payloads(100))
        client.leave()
    for partition in range(3):
        assert [number for number in found if number % 3 == partition] == list(range(partition, 300, 3))


def test_a_node_without_a_replica_does_not_fetch_what_is_before_from(cluster, connect, t):
    cluster.create_topic(t, 1, replicas=1)
    holder, now = cluster.topic(t)[0].leader, now_ms()
    other = next(node for node in cluster.brokers() if node.number != holder)
    produce(cluster, t, [(0, bytes(100_000), now - 2 * HOUR_MS)] * 80 + [(0, b"recent", now)])
    before = other.metric("mainstem_peers_received_bytes_total")
    client = connect(node=other)
    assert client.subscribe(f"$replay/1h/{t}/#") == [1]
    assert client.payloads(1) == [b"recent"]
    assert other.metric("mainstem_peers_received_bytes_total") - before < 4_000_000


@pytest.mark.long
def test_qos_2_history_comes_once_across_a_killed_node(cluster, t):
    cluster.create_topic(t, 1)
    first, second, _ = cluster.brokers()
    publisher = Device(second).start()
    for payload in numbered(0, 300):
        assert publisher.publish(f"{t}/a", payload, qos=2) == 0
    publisher.stop()
    client = Client(first, t, clean=False, window=10)
    assert client.subscribe(f"$replay/earliest/{t}/a", qos=2) == [2]
    found, unreleased = [], set()
    receive_qos_2(client, found, unreleased, 100)
    first.kill()
    client.close()
    client = until(lambda: try_connect(second, t), "the session has moved", 60)
    receive_qos_2(client, found, unreleased, 300)
    assert found == numbered(0, 300)
    client.close()
    cluster.heal()


def try_connect(node, client_id):
    try:
        return Client(node, client_id, clean=False, window=10)
    except AssertionError:
        return None


def receive_qos_2(client, found, unreleased, count):
    """The receiver's side of QoS 2, until `found` has `count` payloads."""
    while len(found) < count:
        first, body = client.read()
        if first >> 4 == 3:
            at = 2 + int.from_bytes(body[:2], "big")
            number = body[at : at + 2]
            if number not in unreleased:
                found.append(body[at + 3 :])
            unreleased.add(number)
            client.send(b"\x50\2" + number)
        else:
            unreleased.discard(body[:2])
            client.send(b"\x70\2" + body[:2])
