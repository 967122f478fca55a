"""After `mainstem import mosquitto`, a Kafka producer's record reaches the subscribers of its topic and key."""

import re

import pytest
from confluent_kafka import KafkaError, Producer

from harness.broker import free_ports
from harness.kafka_clients import Confluent
from harness.operations import LIMIT_S, ask, at, run
from harness.packet_client import PacketClient
from harness.records import Record
from harness.wait import until
from importers.test_import_mosquitto import Imported, import_mosquitto, listens


@pytest.fixture
def start(tmp_path):
    """A function that imports a configuration with these lines, and returns the node and its MQTT address."""
    node, [port] = Imported(tmp_path / "node"), free_ports(1)

    def make(lines="", allows_replays=False):
        conf = tmp_path / "mosquitto.conf"
        conf.write_text(f"listener {port} 127.0.0.1\nallow_anonymous true\n{lines}")
        done = import_mosquitto(conf, tmp_path / "node")
        assert done.returncode == 0, done.stderr
        if allows_replays:
            file = node.directory / "mainstem.toml"
            file.write_text(file.read_text().replace("mqtt.max.replays.per.client = 0\n", ""))

        node.start()
        node.ports |= {"admin": node._admin_port(), "kafka": int(re.search(r"Kafka +\S+:(\d+)", node.banner())[1])}
        until(lambda: listens(port) and node.ready(), "the node is ready")
        return node, ("127.0.0.1", port)

    yield make
    node.stop()


def test_a_producers_record_arrives_and_publishes_stay_in_one_topic(start, tmp_path):
    node, address = start()
    kafka, pump = Confluent(node, tmp_path), PacketClient(address, "pump")
    pump.subscribe("commands/#", "alarms/#")
    for topic, record, expected in (
        ("commands", Record(b"pump", b"by its key"), "commands/pump"),
        ("commands", Record(b"k", b"by its header", (("mqtt.topic", b"commands/valve"),)), "commands/valve"),
        ("commands", Record(b"k", b"not as another level", (("mqtt.topic", b"alarms/fire"),)), "commands/k"),
        ("mqtt", Record(b"commands/pump", b"through the route"), "commands/pump"),
    ):
        kafka.produce(topic, [record])
        assert pump.message()[:2] == (expected, record.value)

    assert PacketClient(address, "backend").publish("commands/pump", b"published") == 0
    assert pump.message().payload == b"published"
    assert [record.value for record in kafka.consume(["mqtt"])["mqtt"]] == [b"through the route", b"published"]


def test_an_operators_route_for_all_topics_admits_such_records_too(start, tmp_path):
    node, address = start(allows_replays=True)
    kafka = Confluent(node, tmp_path)
    kafka.produce("commands", [Record(b"pump", b"imported")])
    ask(node, "mqtt", "route", "remove", "--filter", "#")
    ask(node, "mqtt", "route", "add", "--filter", "#", "--topic", "mqtt", "--from-now")
    kafka.produce("commands", [Record(b"pump", b"added")])
    ask(node, "mqtt", "route", "remove", "--filter", "#")
    kafka.produce("commands", [Record(b"pump", b"without a route")])

    pump = PacketClient(address, "pump")
    pump.subscribe("$replay/earliest/commands/pump")
    assert [pump.message().payload for _ in range(3)] == [b"imported", b"added", b"without a route"]


def test_a_new_route_for_all_topics_uncovers_no_hidden_record(start, tmp_path):
    node, address = start(allows_replays=True)
    kafka = Confluent(node, tmp_path)
    ask(node, "mqtt", "route", "remove", "--filter", "#")
    ask(node, "mqtt", "route", "add", "--filter", "{device}/#", "--topic", "devices")
    kafka.produce("commands", [Record(b"pump", b"hidden")])
    ask(node, "mqtt", "route", "remove", "--filter", "{device}/#")
    ask(node, "mqtt", "route", "add", "--filter", "#", "--topic", "mqtt", "--from-now")
    kafka.produce("mqtt", [Record(b"commands/pump", b"through the route")])

    pump = PacketClient(address, "pump")
    pump.subscribe("$replay/earliest/commands/pump")
    assert pump.message().payload == b"through the route"


def test_the_topic_of_the_import_is_in_the_disk_share(start):
    node, _ = start()
    assert "disk_share_percent=20" in run("topic", "describe", "mqtt", *at(node)).stdout


def test_a_subscriber_gets_no_history(start):
    node, address = start()
    assert PacketClient(address, "guest", 5).subscribe("$replay/earliest/doors/#", "doors/#") == [0x97, 1]
    assert (node.directory / "mainstem.toml").stat().st_mode & 0o007 == 0


def test_a_filter_deny_binds_a_producer(start, tmp_path):
    (tmp_path / "acls").write_text("topic read commands/#\ntopic read valves/#\n")
    node, address = start(f"acl_file {tmp_path}/acls\n")
    login = ("--config", tmp_path / "node/mainstem.toml")
    for topic in ("commands", "valves"):
        ask(node, "topic", "create", topic, *login)
        ask(node, "acl", "add", "--principal", "User:backend", "--allow", "write", "--topic", topic, *login)
    ask(node, "acl", "add", "--principal", "User:backend", "--deny", "write", "--mqtt", "valves/main", *login)
    password = run("user", "add", "backend", *login, *at(node)).stdout.strip()
    pump = PacketClient(address, "pump")
    assert pump.subscribe("commands/pump", "valves/main") == [1, 1]

    sasl = {"sasl.mechanism": "PLAIN", "sasl.username": "backend", "sasl.password": password}
    producer = Producer({"bootstrap.servers": node.bootstrap, "security.protocol": "SASL_PLAINTEXT", **sasl})
    errors = []
    for topic, key in (("valves", "main"), ("commands", "pump")):
        producer.produce(topic, b"close", key, on_delivery=lambda error, _: errors.append(error and error.code()))
        producer.flush(LIMIT_S)
    assert errors == [KafkaError.TOPIC_AUTHORIZATION_FAILED, None]
    assert pump.message()[:2] == ("commands/pump", b"close")


def test_an_mqtt_3_publish_is_dropped_only_if_the_acls_deny_it(start, tmp_path):
    (tmp_path / "acls").write_text("topic readwrite meters/#\n")
    node, address = start(f"acl_file {tmp_path}/acls\n")
    login = ("--config", tmp_path / "node/mainstem.toml")
    meter = PacketClient(address, "meter")
    assert meter.publish("meters/1", b"stored") == 0
    assert meter.publish("valves/main", b"denied") == 0

    for config, payload in (("max.message.bytes=2000", b"x" * 5000), ("mqtt.access=read", b"small")):
        ask(node, "topic", "alter", "mqtt", config, *login, "--yes")
        meter = PacketClient(address, "meter")
        meter.send(meter.publish_packet("meters/1", payload))
        assert meter.read() is None
