"""Bridges, `$` topics and libmosquitto's strictness."""

import getpass
import os
import re
import shutil
import socket
import subprocess
import textwrap

import pytest
from confluent_kafka.admin import AdminClient

from harness.broker import binary, free_ports
from harness.kafka_clients import Confluent
from harness.packet_client import BRIDGE, DISCONNECT, PUBREC, PacketClient, Received, packet
from harness.records import Record
from harness.secured import SecuredNode
from harness.wait import until
from released import ROOT

RESTARTABLE = True
OVERFLOW = "mqtt.messages"


@pytest.fixture
def connect():
    made = []

    def make(address, client_id, **options):
        made.append(PacketClient(address, client_id, **options))
        return made[-1]

    yield make
    for client in made:
        client.close()


@pytest.fixture
def here(broker):
    return broker.host, broker.mqtt_port


@pytest.fixture
def mosquitto(tmp_path):
    """A function that starts Mosquitto with more lines of configuration; its process and its address."""
    started = []

    def start(*lines):
        program = shutil.which("mosquitto", path=os.environ["PATH"] + ":/usr/sbin")
        assert program, "no mosquitto: run scripts/install-clients"
        address = ("127.0.0.1", free_ports(1)[0])
        own = [f"listener {address[1]} {address[0]}", "allow_anonymous true", f"user {getpass.getuser()}"]
        (tmp_path / "mosquitto.conf").write_text("\n".join([*own, *lines, ""]))
        started.append(subprocess.Popen([program, "-c", tmp_path / "mosquitto.conf"], stdin=subprocess.DEVNULL))

        def listens():
            with socket.socket() as probe:
                return probe.connect_ex(address) == 0

        until(listens, "Mosquitto listens")
        return started[-1], address

    yield start
    for process in started:
        process.kill()
        process.wait()


def subscribe_as_published(client, topic_filter):
    """QoS 1 with Retain As Published."""
    assert client.subscribe(topic_filter, qos=0b1001) == [1]


def carry_both_ways(connect, mosquitto, bridged, centre, root, options):
    """The bridge connects to `bridged`; our clients connect to `centre`."""
    watcher, central = connect(centre, f"{root}-watcher"), connect(centre, f"{root}-central", level=5)
    watcher.subscribe("$SYS/broker/connection/+/state")
    central.publish(f"{root}/before", b"kept", retain=True)
    process, edge = mosquitto(f"connection {root}", "address {}:{}".format(*bridged), f"topic {root}/# both{options}")
    while not (state := watcher.message()).topic.endswith(f".{root}/state"):
        pass
    assert state.payload == b"1"
    readers = [connect(address, f"{root}-reader", level=5) for address in (edge, centre)]
    for reader in readers:
        subscribe_as_published(reader, f"{root}/#")
        # At the edge this also shows that the bridge has subscribed.
        assert reader.message() == Received(f"{root}/before", b"kept", retain=True)
    local = connect(edge, f"{root}-local", level=5)
    # An echo would arrive before the next round's message, which travels the same way.
    for round_, retain in enumerate((False, True, False)):
        for name, publisher in (("up", local), ("down", central)):
            sent = Received(f"{root}/{name}/{round_}", name.encode(), retain)
            assert publisher.publish(sent.topic, sent.payload, retain=retain) == 0
            assert [reader.message() for reader in readers] == [sent, sent]
    for address in (edge, centre):
        late = connect(address, f"{root}-late")
        late.subscribe(f"{root}/+/+")
        expected = {Received(f"{root}/{name}/1", name.encode(), retain=True) for name in ("up", "down")}
        assert {late.message(), late.message()} == expected
    process.kill()
    while (will := watcher.message()).topic != state.topic:
        pass
    assert will.payload == b"0"


@pytest.mark.parametrize(("root", "options"), (("site", ""), ("plant", " 1")))
def test_a_mosquitto_bridge_carries_messages_both_ways_once_with_retain_flags(
    broker, here, connect, mosquitto, root, options
):
    carry_both_ways(connect, mosquitto, here, here, root, options)
    stored = Confluent(broker, broker.directory).consume([root])[root]
    assert [record.value for record in stored] == [b"kept", *[b"up", b"down"] * 3]


def test_a_mosquitto_bridge_works_across_a_cluster(make_cluster, end_cluster, connect, mosquitto):
    cluster = make_cluster("bridged", 3)
    bridged, centre, _ = cluster.mqtt_addresses()
    carry_both_ways(connect, mosquitto, bridged, centre, "farm", "")
    end_cluster(cluster)


def test_the_migration_guide_runs_as_written(request, connect, mosquitto, tmp_path):
    """With more retained messages than Mosquitto queues. Only paths and addresses are replaced."""
    etc = tmp_path / "etc"
    (etc / "conf.d").mkdir(parents=True)
    (etc / "acl").write_text("user pump\ntopic moved/#\n")
    subprocess.run(["mosquitto_passwd", "-c", "-b", etc / "passwd", "pump", "secret"], check=True)
    own = ["persistence true", f"persistence_location {tmp_path}/"]
    own += [f"password_file {etc}/passwd", f"acl_file {etc}/acl"]
    process, old = mosquitto(*own)
    expected = {Received(f"moved/{number}", b"%d" % number, retain=True) for number in range(1500)}
    device = connect(old, "old-device", user="pump", password="secret")
    for message in expected:
        device.publish(message.topic, message.payload, retain=True)
    process.terminate()
    process.wait()

    def run(commands, options=""):
        script = f'mainstem() {{ "{binary()}" "$@" {options}; }}\n' + commands.replace("/etc/mosquitto", str(etc))
        done = subprocess.run(["bash", "-ec", script], cwd=tmp_path, capture_output=True, text=True, timeout=120)
        assert done.returncode == 0, done.stderr

    page = (ROOT / "docs/start/from-mosquitto.md").read_text()
    guide = page.partition("## Moving step by step")[2].partition("\n## ")[0]
    create, files, bridge, remove = map(textwrap.dedent, re.findall(r"```sh\n(.*?) *```", guide, re.S))
    create, serve = create.replace(" --host mainstem-1", "").rstrip().rsplit("\n", 1)
    run(create)
    # The harness runs this command, with free ports.
    assert serve == "mainstem serve --config node/mainstem.toml"
    node = SecuredNode(request.session.directory / "migrated", home=tmp_path / "node")
    request.session.brokers.append(node)
    node.start()
    admin, new = f"--admin https://{node.listener('admin')}", (node.host, node.ports["mqtt"])
    run(files + bridge.replace("mainstem-1:8883", node.listener("mqtt_tls")), admin)

    large = connect(new, "large", level=5, user="pump", password="secret")
    assert large.publish("moved/large", bytes(3_000_000)) < 0x80
    watcher = connect(new, "watcher", level=5, user="pump", password="secret")
    subscribe_as_published(watcher, "moved/#")
    process, _ = mosquitto(*own, f"include_dir {etc}/conf.d")
    assert {watcher.message() for _ in expected} == expected
    process.terminate()
    process.wait()
    until(lambda: node.metric("mainstem_mqtt_connections") == 2, "the bridge has left", 60)
    run(remove, admin)
    late = connect(new, "late", user="pump", password="secret")
    late.subscribe("moved/#")
    assert {late.message() for _ in expected} == expected
    node.stop()


def test_a_burst_of_qos_2_crosses_a_mosquitto_bridge_whole(here, connect, mosquitto):
    central, numbers = connect(here, "burst-central"), range(1, 501)
    central.publish("burst/ready", b"yes", retain=True)
    _, edge = mosquitto("connection burst", "address {}:{}".format(*here), "topic burst/# in 2")
    reader = connect(edge, "burst-reader")
    reader.subscribe("burst/#", qos=0)
    assert reader.message().topic == "burst/ready"
    central.send(b"".join(central.publish_packet("burst/n", b"%d" % number, 2, number) for number in numbers))
    central.expect_answers(PUBREC, numbers)
    for number in numbers:
        assert reader.message().payload == b"%d" % number


def test_a_resumed_bridge_session_gets_no_echo_and_sees_retain_flags(broker, here, connect):
    bridge = connect(here, "resumed", level=4 | BRIDGE, clean=False)
    bridge.subscribe("resumed/#")
    bridge.publish("resumed/up", b"own", retain=True)
    bridge.send(packet(DISCONNECT << 4))
    assert bridge.read() is None
    broker.restart()
    other = connect(here, "other")
    other.publish("resumed/down", b"missed", retain=True)
    bridge = connect(here, "resumed", level=4 | BRIDGE, clean=False)
    assert bridge.message() == Received("resumed/down", b"missed", retain=True)
    bridge.publish("resumed/up", b"own")
    other.publish("resumed/down", b"live", retain=True)
    assert bridge.message() == Received("resumed/down", b"live", retain=True)


def test_an_applications_dollar_topic_is_an_ordinary_one_that_wildcards_skip(broker, here, connect):
    topic = "$aws/things/pump/shadow/update"
    away = connect(here, "away", clean=False)
    away.subscribe("$aws/#")
    away.close()
    live, everything = connect(here, "live"), connect(here, "everything")
    live.subscribe("$aws/things/+/shadow/update")
    everything.subscribe("+/things/#", "/fence")
    pump = connect(here, "pump", will=(topic, b"gone"))
    assert pump.publish(topic, b"on", qos=2) == 0
    pump.close()
    for reader in (live, connect(here, "away", clean=False)):
        assert [reader.message(), reader.message()] == [Received(topic, b"on"), Received(topic, b"gone")]
    late = connect(here, "late")
    late.subscribe(topic)
    assert late.message() == Received(topic, b"gone", retain=True)
    late.publish("/fence", b"")
    assert everything.message().topic == "/fence"
    stored = Confluent(broker, broker.directory).consume([OVERFLOW])[OVERFLOW]
    assert [record.value for record in stored if record.key == topic.encode()] == [b"on", b"gone"]
    topics = AdminClient({"bootstrap.servers": broker.bootstrap}).list_topics(timeout=30).topics
    assert not [name for name in topics if "$" in name or name == "aws"]


@pytest.mark.parametrize("topic", ("$SYS/broker/version", "$share/g/t", "$replay/1h/t", "$CONTROL/x"))
def test_the_brokers_own_dollar_topics_are_rejected(here, connect, topic):
    assert connect(here, "forger", level=5).publish(topic, b"x") == 0x87


def test_control_characters_from_kafka_do_not_block_libmosquitto(broker, here, connect):
    command = ["mosquitto_sub", "-h", here[0], "-p", str(here[1]), "-V", "5", "-q", "1", "-t", "trace/#"]
    command += ["-c", "-x", "60", "-i", "strict", "-F", "%t %p"]
    publisher = connect(here, "tracer", level=5)
    publisher.publish("trace/k", b"0", retain=True)
    first = subprocess.run([*command, "-C", "1"], capture_output=True, text=True, timeout=30, check=True)
    assert first.stdout == "trace/k 0\n"
    publisher.publish("trace/k", b"", retain=True)
    headers = ("trace", "content-type", "mqtt.response-topic", "mqtt.topic")
    records = [Record(b"k", b"1", ((name, b"trace/line 1\nline 2"),)) for name in headers]
    records += [Record(b"k", b"2", (("a\tb", b"v"), ("c", "\uffff".encode()))), Record(b"a\nb", b"3")]
    Confluent(broker, broker.directory).produce("trace", records)
    publisher.publish("trace/end", b"4")
    with subprocess.Popen([*command, "-W", "30"], stdout=subprocess.PIPE, text=True) as reader:
        lines = []
        for line in reader.stdout:
            lines.append(line.strip())
            if line.startswith("trace/end"):
                break
        reader.kill()
    assert lines[-7:] == [*["trace/k 1"] * 4, "trace/k 2", "trace 3", "trace/end 4"]
    assert broker.metric("mainstem_mqtt_dropped_total", reason="header") >= 5


def test_a_client_id_with_a_line_feed_is_rejected_and_forges_no_log_line(broker, here, connect):
    assert connect(here, "sly\nforged").reason == 2
    broker.wait_metric(1, "mainstem_mqtt_disconnects_total", reason="client_id")
    (line,) = (line for line in broker.log_path.read_text().splitlines() if "forged" in line)
    assert "sly" in line
