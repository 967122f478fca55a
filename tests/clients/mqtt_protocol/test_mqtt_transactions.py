"""MQTT subscribers get what Kafka transactions have committed, and nothing else."""

import itertools

import pytest
from confluent_kafka import Producer

from harness.admin_wire import TOPIC, Wire
from harness.device import Device
from harness.wait import until

LAG_MAX = 200
SETTINGS = {"mqtt.max.subscriber.lag": LAG_MAX, "mqtt.max.queued.messages": 20}
RESTARTABLE = True
LIMIT_S = 60
SMALL_SEGMENTS = {"internal.segment.bytes": "16384"}
HELD_BACK = "mainstem_mqtt_held_back_records"
_ids = itertools.count(1)


class Writer:
    """A transactional librdkafka producer for partition 0 of one topic."""

    def __init__(self, bootstrap, topic):
        self.topic = topic
        self.is_open = False
        settings = {"bootstrap.servers": bootstrap, "transactional.id": f"writer-{next(_ids)}"}
        self.producer = Producer({**settings, "retry.backoff.ms": 10, "linger.ms": 1, "log_level": 0})
        self.producer.init_transactions(LIMIT_S)
        self.producer.list_topics(topic, timeout=LIMIT_S)

    def write(self, *values, key="a"):
        """Returns when the values are in the log, in a transaction that stays open."""
        if not self.is_open:
            self.producer.begin_transaction()
        self.is_open = True
        for value in values:
            self.producer.produce(self.topic, value, key, partition=0)
        assert self.producer.flush(LIMIT_S) == 0
        return self

    def commit(self):
        self.producer.commit_transaction(LIMIT_S)
        self.is_open = False

    def abort(self):
        self.producer.abort_transaction(LIMIT_S)
        self.is_open = False


@pytest.fixture
def topic(broker):
    """A function that creates a topic and returns a writer for it."""

    def create(name, configs=None):
        (outcome,) = Wire(broker.bootstrap).create_topics({name: 1}, configs)
        assert outcome.code == 0, outcome
        return Writer(broker.bootstrap, name)

    return create


def subscribed(devices, name, qos=1, **options):
    device = devices().start(**options)
    assert device.subscribe(name, qos=qos) == [qos]
    return device


def wait_held_back(node, count):
    until(lambda: node.metric(HELD_BACK) == count, lambda: f"{count} held back, not {node.metric(HELD_BACK)}")


def set_isolation(broker, name, level):
    assert Wire(broker.bootstrap).alter(TOPIC, name, "mqtt.isolation", level).code == 0


def numbered(count):
    return [b"%d" % number for number in range(count)]


def test_live_delivery_waits_for_the_commit_and_skips_what_is_aborted(broker, devices, topic):
    writer, publisher = topic("live"), devices().start()
    device = subscribed(devices, "live/#")
    writer.write(b"first")
    publisher.publish("live/b", b"published")
    wait_held_back(broker, 2)
    assert device.settled() == []
    writer.commit()
    device.expect_payloads(b"first", b"published")

    writer.write(b"aborted")
    publisher.publish("live/b", b"behind")
    writer.abort()
    writer.write(b"last").commit()
    device.expect_payloads(b"behind", b"last")
    wait_held_back(broker, 0)


def test_a_commit_waits_for_an_earlier_transaction(broker, devices, topic):
    early, late = topic("interleaved"), Writer(broker.bootstrap, "interleaved")
    device = subscribed(devices, "interleaved/#")
    early.write(b"aborted")
    late.write(b"committed").commit()
    wait_held_back(broker, 3)
    assert device.settled() == []
    early.write(b"aborted").abort()
    device.expect_payloads(b"committed")


def test_a_new_subscription_gets_the_retained_message_and_no_earlier_publish(broker, devices, topic):
    writer, publisher = topic("fresh"), devices().start()
    writer.write(b"before")
    publisher.publish("fresh/b", b"earlier")
    publisher.publish("fresh/c", b"retained", retain=True)
    device = subscribed(devices, "fresh/#")
    device.expect_payloads(b"retained")
    publisher.publish("fresh/b", b"later")
    writer.write(b"after").commit()
    device.expect_payloads(b"before", b"later", b"after")


def interleave(first, second):
    """Leaves a transaction of each open. Between their records lie the end of an earlier one, and a whole one."""
    second.write(b"ended")
    first.write(b"first")
    second.write(b"ended").commit()
    second.write(b"ended").commit()
    second.write(b"second")


@pytest.mark.parametrize("prefix", ["", "$share/g/"], ids=["plain", "shared"])
@pytest.mark.parametrize("restart", [False, True], ids=["connected", "restarted"])
def test_a_new_subscription_gets_open_transactions_whole_and_nothing_else(broker, devices, topic, prefix, restart):
    """I-MQTT-10: a new subscription gets each transaction that is open at its start whole."""
    name = f"whole{next(_ids)}"
    first, second = topic(name), Writer(broker.bootstrap, name)
    interleave(first, second)
    devices().start().publish(f"{name}/b", b"earlier")
    device = subscribed(devices, f"{prefix}{name}/#", clean=False, expiry=600)
    if restart:
        device.stop()
    first.write(b"last").commit()
    second.commit()
    if restart:
        broker.restart()
        device.start(clean=False, expiry=600)
    device.expect_payloads(b"first", b"second", b"last")
    device.stop()


@pytest.mark.parametrize("name", ["offline/#", "narrow/a"])
def test_a_resumed_session_gets_what_is_committed(broker, devices, topic, name):
    """Transactions span sealed segments, of which a narrow filter reads only some batches."""
    level = name.split("/")[0]
    writer, publisher = topic(level, SMALL_SEGMENTS), devices().start()
    device = subscribed(devices, name, clean=False, expiry=600)
    device.stop()

    def write(value):
        for _ in range(3):
            writer.write(value).write(b"x" * 9000, key="filler")
        return writer

    def expect(value, *more):
        count = 3 if level == "narrow" else 6
        got = [message.payload for message in device.expect(count + len(more))]
        assert [payload for payload in got if len(payload) < 9000] == [value] * 3 + list(more)

    write(b"aborted").abort()
    write(b"committed").commit()
    write(b"aborted").abort()
    write(b"open")
    publisher.publish(f"{level}/a", b"not kept", qos=0)
    publisher.publish(f"{level}/a", b"kept")
    device.start(clean=False, expiry=600)
    expect(b"committed")
    wait_held_back(broker, 8)
    assert device.settled() == []

    # The cursor that is stored meanwhile has not passed the open transaction.
    device.stop()
    device.start(clean=False, expiry=600)
    wait_held_back(broker, 8)
    writer.commit()
    expect(b"open", b"kept")


def test_a_share_group_gets_each_committed_record_once(broker, devices, topic):
    writer = topic("shared")
    members = [subscribed(devices, "$share/g/shared/#", clean=False, expiry=600) for _ in range(2)]

    def expect(payloads):
        until(lambda: sum(len(member.received) for member in members) >= len(payloads), "all records")
        assert sorted(m.payload for member in members for m in member.settled()) == sorted(payloads)

    writer.write(b"aborted").abort()
    writer.write(*numbered(100))
    wait_held_back(broker, 100)
    expect([])
    writer.commit()
    expect(numbered(100))

    for member in members:
        member.stop()
    writer.write(b"aborted").abort()
    writer.write(b"committed").commit()
    writer.write(b"open")
    members = [members[0].start(clean=False, expiry=600)]
    expect([b"committed"])
    writer.commit()
    expect([b"open"])


@pytest.mark.parametrize("qos", [0, 1])
def test_a_large_transaction_is_not_subscriber_lag(broker, devices, topic, qos):
    writer = topic(f"large{qos}")
    device = subscribed(devices, f"large{qos}/#", qos=qos)
    values = numbered(5 * LAG_MAX)
    writer.write(*values)
    wait_held_back(broker, len(values))
    writer.commit()
    device.expect_payloads(*values, limit_s=LIMIT_S)


def test_read_uncommitted_delivers_everything_at_once(broker, devices, topic):
    writer = topic("dirty", {"mqtt.isolation": "read_uncommitted"})
    live = subscribed(devices, "dirty/#")
    offline = subscribed(devices, "dirty/#", clean=False, expiry=600)
    offline.stop()
    writer.write(b"aborted")
    live.expect_payloads(b"aborted")
    writer.abort()
    writer.write(b"open")
    live.expect_payloads(b"open")
    offline.start(clean=False, expiry=600).expect_payloads(b"aborted", b"open")
    wait_held_back(broker, 0)
    writer.commit()


def test_the_isolation_level_changes_while_a_transaction_is_open(broker, devices, topic):
    writer = topic("switch")
    online = [subscribed(devices, "switch/#"), subscribed(devices, "$share/g/switch/#")]
    offline = subscribed(devices, "switch/#", clean=False, expiry=600)
    offline.stop()
    writer.write(b"one")
    wait_held_back(broker, 1)
    set_isolation(broker, "switch", "read_uncommitted")
    for device in online:
        device.expect_payloads(b"one")
    wait_held_back(broker, 0)

    set_isolation(broker, "switch", "read_committed")
    wait_held_back(broker, 1)
    writer.write(b"two")
    wait_held_back(broker, 2)
    offline.start(clean=False, expiry=600)
    for device in (*online, offline):
        assert device.settled() == []
    writer.commit()
    for device in online:
        device.expect_payloads(b"two")
    offline.expect_payloads(b"one", b"two")


def test_leader_follower_and_a_node_without_a_replica_agree(make_cluster, end_cluster):
    cluster = make_cluster("mqtt-transactions", 3)
    cluster.create_topic("spread", 1, replicas=2, config=SMALL_SEGMENTS)
    cluster.wait_whole("spread")
    nodes = cluster.brokers()
    live, offline, late = ([Device(node) for node in nodes] for _ in range(3))
    try:
        for device in live + offline:
            assert device.start(clean=False, expiry=600).subscribe("spread/a", qos=1) == [1]
        for device in offline:
            device.stop()
        writer = Writer(cluster.bootstrap, "spread")
        for value, end in ((b"aborted", writer.abort), (b"committed", writer.commit), (b"aborted", writer.abort)):
            writer.write(value).write(b"x" * 17_000, key="filler").write(value)
            end()
        writer.write(b"open")
        for device in offline:
            device.start(clean=False, expiry=600)
        for node in nodes:
            wait_held_back(node, 1)
        for device in live + offline:
            device.expect_payloads(b"committed", b"committed")
        writer.commit()
        for device in live + offline:
            device.expect_payloads(b"open")

        second = Writer(cluster.bootstrap, "spread")
        interleave(writer, second)
        for device in late:
            assert device.start().subscribe("spread/a", qos=1) == [1]
        writer.commit()
        second.commit()
        for device in late:
            device.expect_payloads(b"first", b"second")
    finally:
        for device in live + offline + late:
            device.drop()
    end_cluster(cluster)
