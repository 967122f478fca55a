"""Routes: MQTT topics in a Kafka topic and under a key of the operator's choice, on one node and on three."""

import itertools
import json
import subprocess

import pytest
from confluent_kafka.admin import AdminClient, NewTopic

from harness.broker import binary
from harness.device import Device
from harness.kafka_clients import Confluent
from harness.mqtt_clients import Mosquitto, MqttJs, Paho
from harness.records import Message, Record
from harness.wait import until

LIMIT_S = 30
NAMES = (f"r{number}" for number in itertools.count())


class Fleet:
    """One test's view of the nodes. Operator, publishers and subscribers each use another, if there are three."""

    def __init__(self, whole, nodes):
        self.whole, self.nodes, self.name = whole, nodes, next(NAMES)
        self.operator, self.inlet, self.outlet = (nodes * 3)[:3]
        self.topic = f"{self.name}-routed"
        self.kafka = Confluent(whole, self.operator.directory)
        self.devices = []

    def cli(self, *arguments, code=0, node=None):
        node = node or self.operator
        command = [binary(), "mqtt", "route", *map(str, arguments), "--admin", f"{node.host}:{node.ports['admin']}"]
        done = subprocess.run(command, capture_output=True, text=True, timeout=2 * LIMIT_S)
        assert done.returncode == code, f"{arguments}: {done.stdout}{done.stderr}"
        return done.stderr if code else done.stdout

    def json(self, *arguments, node=None):
        return json.loads(self.cli(*arguments, "--json", node=node))

    def add(self, topic_filter, *options, topic=None, code=0):
        return self.cli("add", "--filter", topic_filter, "--topic", topic or self.topic, *options, code=code)

    def remove(self, topic_filter):
        self.cli("remove", "--filter", topic_filter)

    def device(self, node, client_id=None, **options):
        self.devices.append(Device(node, client_id).start(**options))
        assert self.devices[-1].reason == 0
        return self.devices[-1]

    def subscriber(self, *filters):
        device = self.device(self.outlet)
        assert device.subscribe(*filters, qos=1) == [1] * len(filters)
        return device

    def session(self, suffix, *filters):
        device = self.device(self.outlet, f"{self.name}-{suffix}", clean=False, expiry=3600)
        if filters:
            assert device.subscribe(*filters, qos=1) == [1] * len(filters)
        return device

    def publish(self, *messages, **options):
        """Each message is (topic, payload)."""
        device = self.device(self.inlet)
        for topic, payload in messages:
            assert device.publish(topic, payload, **options) == 0
        device.stop()

    def produce(self, topic, *records):
        """Each record is (key, value), or (key, value, the header mqtt.topic)."""
        made = [
            Record(key.encode(), value, tuple(("mqtt.topic", it.encode()) for it in named))
            for key, value, *named in records
        ]
        return self.kafka.produce(topic, made)

    def records(self, topic=None):
        return self.kafka.consume([topic or self.topic])[topic or self.topic]

    def admin(self):
        return AdminClient({"bootstrap.servers": self.whole.bootstrap})

    def create(self, name, partitions=1, config=None):
        admin = self.admin()
        admin.create_topics([NewTopic(name, partitions, config=config or {})])[name].result(LIMIT_S)

    def close(self):
        for device in self.devices:
            device.drop()


def seen(device, count):
    return [(message.topic, message.payload) for message in device.expect(count, LIMIT_S)]


@pytest.fixture(scope="module")
def cluster(request, make_cluster):
    """Each module that imports this has its own, in a directory of its own."""
    made = make_cluster(f"{request.path.stem}-cluster", 3)
    yield made
    made.stop()
    request.session.clusters.remove(made)


@pytest.fixture
def single(broker):
    made = Fleet(broker, [broker])
    yield made
    made.close()


@pytest.fixture
def three(cluster):
    made = Fleet(cluster, cluster.brokers())
    yield made
    made.close()


@pytest.fixture(params=["single", "three"])
def fleet(request):
    return request.getfixturevalue(request.param)


@pytest.mark.parametrize("client_type", [Paho, MqttJs, Mosquitto], ids=lambda it: it.name)
def test_a_subscriber_sees_the_original_topic_from_either_protocol(fleet, client_type, tmp_path):
    subscriber, publisher = client_type(fleet.outlet, tmp_path), client_type(fleet.inlet, tmp_path)
    site = f"/{fleet.name}"
    try:
        subscriber.subscribe([f"{site}/+/device/#"])
        fleet.add(site + "/{s}/device/{d}/{rest...}", "--key", "{d}", "--partitions", 3)
        publisher.publish(Message(f"{site}/a/device/pump/temp", b"21", 1, user=(("unit", "C"),)))
        fleet.produce(fleet.topic, ("pump", b"on", f"{site}/a/device/pump/set"))
        until(lambda: len(subscriber.messages()) >= 2, "both messages", LIMIT_S)
        got = [(it.topic, it.payload, it.user) for it in subscriber.messages()]
    finally:
        subscriber.close()
        publisher.close()
    assert got == [(f"{site}/a/device/pump/temp", b"21", (("unit", "C"),)), (f"{site}/a/device/pump/set", b"on", ())]
    published, produced = fleet.records()
    assert (published.key, published.partition) == (b"pump", produced.partition)
    assert dict(published.headers)["mqtt.topic"] == f"{site}/a/device/pump/temp".encode()


def test_without_a_template_the_key_is_the_topic_and_partitions_are_kafkas(fleet):
    fleet.add("{device}/" + fleet.name + "/{rest...}", "--partitions", 5)
    topics = [f"pump {number}/{fleet.name}/temp" for number in range(10)]
    subscriber = fleet.subscriber(topics[3])
    fleet.publish(*((topic, b"mqtt") for topic in topics))
    stored = {record.key.decode(): record for record in fleet.records()}
    places = fleet.produce(fleet.topic, *((topic, b"kafka") for topic in topics))
    assert [stored[topic].partition for topic in topics] == [partition for partition, _ in places]
    assert [fleet.json("test", topic)["partition"] for topic in topics[:3]] == [it for it, _ in places[:3]]
    assert "mqtt.topic" not in dict(stored[topics[0]].headers)
    assert seen(subscriber, 2) == [(topics[3], b"mqtt"), (topics[3], b"kafka")]


def test_two_routes_into_one_topic_keep_a_devices_order(fleet):
    tele, stat = f"tele-{fleet.name}", f"stat-{fleet.name}"
    for level in (tele, stat):
        fleet.add(level + "/{d}/{rest...}", "--key", "{d}", "--partitions", 4)
    live = fleet.subscriber(f"{tele}/#", f"{stat}/#")
    fleet.session("away", f"{tele}/#", f"{stat}/#").stop()
    sent = [(f"{(tele, stat)[number % 2]}/plug/x", b"%d" % number) for number in range(20)]
    fleet.publish(*sent, qos=2)
    assert seen(live, 20) == sent
    assert seen(fleet.session("away"), 20) == sent
    assert [record.value for record in fleet.records()] == [payload for _, payload in sent]


def test_a_key_with_all_wildcards_reaches_the_device_without_a_header(single):
    single.add(single.name + "/{d}/set", "--key", "id:{d}")
    subscriber = single.subscriber(f"{single.name}/#", f"{single.topic}/#")
    single.produce(single.topic, ("id:7", b"by key"), (f"{single.name}/8/set", b"whole"), ("id:7/x", b"no fit"))
    expected = [f"{single.name}/7/set", f"{single.name}/8/set", f"{single.topic}/id:7/x"]
    assert [topic for topic, _ in seen(subscriber, 3)] == expected


def test_a_publish_to_the_topics_own_level_is_not_taken_for_a_routed_one(single):
    single.add(single.name + "/#")
    subscriber = single.subscriber(f"{single.name}/#", f"{single.topic}/#")
    sent = [(f"{single.topic}/{single.name}/x", b"own"), (f"{single.name}/x", b"routed")]
    single.publish(*sent)
    assert seen(subscriber, 2) == sent
    assert [record.key for record in single.records()] == [f"{single.name}/x".encode()] * 2


def test_a_producer_publishes_only_as_topics_that_route_to_its_kafka_topic(fleet):
    level, other = fleet.name, f"{fleet.name}-other"
    fleet.create(level)
    fleet.add(level + "/routed/{rest...}")
    fleet.add(level + "/elsewhere/{rest...}", topic=other)
    subscriber = fleet.subscriber(f"{level}/#")
    # The last record of each topic is delivered, which shows that those before it are not.
    for topic, foreign, own in ((fleet.topic, "elsewhere", "routed"), (other, "plain", "elsewhere")):
        forged = f"{level}/{foreign}/x"
        fleet.produce(topic, (forged, b"key"), ("k", b"header", forged), (f"{level}/{own}/x", b"last"))
        assert seen(subscriber, 1) == [(f"{level}/{own}/x", b"last")]
    fleet.produce(level, ("routed/x", b"key"), ("k", b"header", f"{level}/routed/x"))
    assert seen(subscriber, 1) == [(f"{level}/k", b"header")]


def test_a_record_that_a_route_hides_is_counted(single):
    def hidden():
        return single.outlet.metric("mainstem_mqtt_dropped_total", reason="routed_elsewhere")

    single.create(single.name)
    single.add(single.name + "/routed/#")
    subscriber, before = single.subscriber(f"{single.name}/#"), hidden()
    single.produce(single.name, ("routed/x", b"hidden"), ("k", b"shown"))
    assert seen(subscriber, 1) == [(f"{single.name}/k", b"shown")]
    until(lambda: hidden() > before, "the record is counted", LIMIT_S)


def test_wills_and_retained_messages_follow_the_route(fleet):
    fleet.add(fleet.name + "/{d}/state", "--key", "{d}", "--partitions", 2)
    state = f"{fleet.name}/pump/state"
    subscriber = fleet.subscriber(state)
    fleet.device(fleet.inlet, will=Message(state, b"gone", 1, True)).drop()
    assert seen(subscriber, 1) == [(state, b"gone")]
    (message,) = fleet.subscriber(f"{fleet.name}/+/state").expect(1, LIMIT_S)
    assert (message.topic, message.payload) == (state, b"gone")
    assert [record.key for record in fleet.records()] == [b"pump"]
