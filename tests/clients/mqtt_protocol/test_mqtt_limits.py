"""What CONNACK announces is stored, counts and windows lie above real use, and rejections are reported."""

import os
import threading

import pytest
from confluent_kafka.admin import AdminClient, NewTopic

from harness.device import Device
from harness.kafka_clients import Confluent
from harness.packet_client import DISCONNECT, PUBACK, PUBREC, PacketClient, Received, connect_packet, field, packet
from harness.wait import let_pass, until

RESTARTABLE = True
PACKET_BYTES = 2_000_000
REJECTED = "mainstem_mqtt_rejected_total"
DISCONNECTS = "mainstem_mqtt_disconnects_total"


@pytest.fixture
def connect():
    made = []

    def make(node, client_id, **options):
        made.append(PacketClient((node.host, node.mqtt_port), client_id, **options))
        return made[-1]

    yield make
    for client in made:
        client.close()


@pytest.fixture(scope="module")
def cluster(make_cluster, request):
    cluster = make_cluster("mqtt-limits", 3, {"mqtt.max.packet.size": "268435455", "mqtt.sys.interval": "0"})
    yield cluster
    cluster.stop()
    request.session.clusters.remove(cluster)


def create(where, name, replicas=1, **config):
    admin = AdminClient({"bootstrap.servers": where.bootstrap})
    config = {key.replace("_", "."): value for key, value in config.items()}
    admin.create_topics([NewTopic(name, 1, replicas, config=config)])[name].result(30)


def filling(client, topic, qos, packet_bytes):
    """The payload with which a PUBLISH has exactly `packet_bytes`."""
    payload = os.urandom(packet_bytes)
    return payload[: 2 * packet_bytes - len(client.publish_packet(topic, payload, qos))]


def warnings_of(node, client_id):
    return [line for line in node.log_path.read_text().splitlines() if "WARN" in line and client_id in line]


def carry_largest_packets(connect, where, nodes, root, packet_bytes, kinds):
    """From the first node to subscribers of all, and to a Kafka consumer."""
    readers = [connect(node, f"reader-{number}") for number, node in enumerate(nodes)]
    for reader in readers:
        reader.subscribe(f"{root}/#")
    camera, sent = connect(nodes[0], "c" * 65_535, level=5), []
    for qos, retain in kinds:
        topic = f"{root}/{qos}{retain:d}"
        sent.append(filling(camera, topic, qos, packet_bytes))
        assert camera.publish(topic, sent[-1], qos, retain) == 0
        for reader in readers:
            assert [reader.message() == Received(topic, sent[-1])] == [True], topic
        if retain:
            late = connect(nodes[-1], "late")
            late.subscribe(topic)
            assert [late.message() == Received(topic, sent[-1], retain=True)] == [True]
    stored = Confluent(where, where.directory).consume([root])[root]
    assert [record.value == payload for record, payload in zip(stored, sent, strict=True)] == [True] * len(sent)


ALL_KINDS = ((0, False), (1, False), (2, False), (1, True), (2, True))


@pytest.mark.parametrize("creator", ("mqtt", "kafka"))
def test_the_announced_packet_size_is_stored_and_delivered(broker, connect, creator):
    if creator == "kafka":
        create(broker, "camera-kafka")
    carry_largest_packets(connect, broker, [broker], f"camera-{creator}", PACKET_BYTES, ALL_KINDS)


@pytest.mark.parametrize("replicas", (1, 3))
def test_the_default_packet_size_crosses_a_cluster(cluster, connect, replicas):
    create(cluster, f"camera-{replicas}", replicas)
    nodes = list(cluster.nodes.values())
    carry_largest_packets(connect, cluster, nodes, f"camera-{replicas}", PACKET_BYTES, ALL_KINDS)


def test_a_cluster_announces_no_more_than_it_can_replicate(cluster, connect):
    nodes = list(cluster.nodes.values())
    device = Device(nodes[0]).start()
    announced = device.connack[2].MaximumPacketSize
    device.stop()
    assert announced == 15_000_000
    create(cluster, "largest", 3)
    leader = cluster.admin().list_topics("largest", timeout=30).topics["largest"].partitions[0].leader
    nodes.sort(key=lambda node: node.number == leader)
    carry_largest_packets(connect, cluster, nodes, "largest", announced, [(1, True)])


def test_qos_0_waits_for_the_leader_of_a_new_topic(cluster, connect):
    nodes = list(cluster.nodes.values())
    devices = [connect(node, f"first-{node.number}") for node in nodes]
    topics = [f"fresh{number}" for number in range(40)]
    for topic in topics:
        for device in devices:
            device.publish(topic, b"first", qos=0)
        for device in devices:
            assert device.publish(topic, b"second") == 0
    stored = Confluent(cluster, cluster.directory).consume(topics)
    assert [len(stored[topic]) for topic in topics] == [2 * len(devices)] * len(topics)


def test_the_largest_will_is_published(broker, connect):
    topic, payload = "wills/" + "t" * 65_529, os.urandom(65_535)
    reader = connect(broker, "heir")
    reader.subscribe("wills/#")
    connect(broker, "testator", level=5, will=(topic, payload)).close()
    assert [reader.message() == Received(topic, payload)] == [True]


def test_a_lower_limit_of_the_topic_holds_and_is_reported_once(broker, connect):
    create(broker, "small", max_message_bytes="1000")
    before = broker.metric(REJECTED, type="publish", reason="too_large")
    five, old = connect(broker, "over-five", level=5), connect(broker, "over-old")
    assert five.publish("small/x", bytes(1000)) == 0x97
    assert len(warnings_of(broker, "over-five")) == 1
    assert "too_large" in warnings_of(broker, "over-five")[0]
    assert five.publish("small/x", bytes(1000), qos=0) == 0
    assert five.publish("small/x", bytes(800)) == 0
    old.send(old.publish_packet("small/x", bytes(1000)))
    assert old.read() is None
    broker.wait_metric(before + 3, REJECTED, type="publish", reason="too_large")
    assert not [line for line in warnings_of(broker, "over-old") if "closed" in line]


def test_large_and_many_properties_arrive(broker, connect):
    properties = b"\x09" + field(bytes(65_535)) + b"".join(b"\x26" + field(f"k{n}") + field("v") for n in range(1000))
    reader = connect(broker, "traced", level=5)
    reader.subscribe("traces/#")
    assert connect(broker, "tracer", level=5).publish("traces/a", b"x", properties=properties) == 0
    assert [reader.message() == Received("traces/a", b"x", properties=properties)] == [True]


def test_a_topic_may_be_as_deep_as_in_mosquitto(broker, connect):
    topic = "deep" + "/d" * 200
    reader = connect(broker, "diver")
    assert reader.subscribe(topic) == [1]
    connect(broker, "dropper").publish(topic, b"x")
    assert reader.message().topic == topic


def test_thousands_of_filters_in_one_packet_are_granted_and_kept(broker, connect):
    filters = [f"zigbee/lamp{number}/state" for number in range(10_000)]
    hub = connect(broker, "hub", clean=False)
    assert hub.subscribe(*filters) == [1] * len(filters)
    hub.unsubscribe(*filters[1:5000])
    broker.restart()
    lamp = connect(broker, "lamp")
    for number in (0, 1, 4999, 5000, 9999):
        lamp.publish(filters[number], b"on")
    hub = connect(broker, "hub", clean=False)
    assert [hub.message().topic for _ in range(3)] == [filters[0], filters[5000], filters[9999]]


def test_subscriptions_are_bounded_by_bytes_and_the_client_stays(broker, connect):
    # The memory of a filter goes with its levels.
    filters = ["tree" + "/t" * 199 + f"/{number}" for number in range(3000)]
    client = connect(broker, "forester", level=5)
    codes = client.subscribe(*filters)
    rejected = codes.count(0x97)
    assert 0 < rejected < 1000
    assert codes == [1] * (len(filters) - rejected) + [0x97] * rejected
    assert broker.metric(REJECTED, type="subscribe", reason="quota") == rejected
    assert len(warnings_of(broker, "forester")) == 1
    client.unsubscribe(filters[0], filters[1])
    assert client.subscribe(filters[-1]) == [1]


@pytest.mark.parametrize(("level", "qos"), ((4, 1), (4, 2), (5, 1)))
def test_a_client_that_keeps_no_window_is_slowed_down(broker, connect, level, qos):
    topic, numbers = f"burst{level}{qos}", range(1, 3001)
    client = connect(broker, topic, level=level)
    client.send(b"".join(client.publish_packet(topic, b"%d" % number, qos, number) for number in numbers))
    client.expect_answers(PUBACK if qos == 1 else PUBREC, numbers)
    if qos == 2:
        client.release(numbers)
    stored = Confluent(broker, broker.directory).consume([topic])[topic]
    assert [int(record.value) for record in stored] == list(numbers)


@pytest.mark.parametrize(("level", "retain"), ((4, False), (5, True)))
def test_a_full_window_of_qos_2_is_stored_once_across_a_crash(broker, connect, level, retain):
    topic, numbers = f"exact{level}", range(1, 1025)
    for is_resent in (False, True):
        client = connect(broker, topic, level=level, clean=False)
        assert client.session_present == is_resent
        client.send(b"".join(client.publish_packet(topic, b"%d" % n, 2, n, retain) for n in numbers))
        client.expect_answers(PUBREC, numbers)
        if not is_resent:
            broker.kill()
            broker.start()
    client.release(numbers)
    # The identifiers are free for good.
    broker.kill()
    broker.start()
    assert connect(broker, topic, level=level, clean=False).publish(topic, b"1025", qos=2) == 0
    stored = Confluent(broker, broker.directory).consume([topic])[topic]
    assert [int(record.value) for record in stored] == [*numbers, 1025]


def test_a_client_that_writes_before_it_reads_is_heard(broker, connect):
    # More than the sockets hold comes back while the client still writes.
    client, count = connect(broker, "echo"), 300
    client.subscribe("echo", qos=1)
    payload = bytes(100_000)
    client.send(b"".join(client.publish_packet("echo", payload, 1, number + 1) for number in range(count)))
    kinds = [client.read()[0] >> 4 for _ in range(2 * count)]
    assert kinds.count(PUBACK) == count


def test_a_packet_that_takes_longer_than_the_keep_alive_arrives(broker, connect):
    client = connect(broker, "trickle", keep_alive=4)
    whole = client.publish_packet("trickle", bytes(40))
    for byte in whole:
        client.send(bytes([byte]))
        let_pass(7 / len(whole), "the packet takes longer than one and a half keep alives")
    client.expect_answers(PUBACK, [1])


def test_forced_disconnects_name_the_client_and_the_cause(broker, connect):
    def reported(client_id, reason, cause=""):
        (line,) = until(lambda: warnings_of(broker, client_id), f"a warning of {client_id}")
        assert reason in line
        assert cause in line
        until(lambda: broker.metric(DISCONNECTS, reason=reason), f"{reason} is counted")

    connect(broker, "too-big").send(b"\x30\xff\xff\x7f")
    reported("too-big", "packet_too_large", "maximum packet size")
    connect(broker, "twice").send(connect_packet("twice"))
    reported("twice", "protocol_error", "second CONNECT")
    connect(broker, "silent", keep_alive=1)
    reported("silent", "keep_alive")
    assert connect(broker, "bad-will", level=5, will=("$SYS/x", b"")).reason == 0x90
    reported("bad-will", "topic", "will topic")
    polite = connect(broker, "polite")
    polite.send(packet(DISCONNECT << 4))
    assert polite.read() is None
    assert warnings_of(broker, "polite") == []


def test_levels_past_the_topic_limit_warn_once_and_keep_their_route(make_broker, connect):
    broker = make_broker("many-levels", {"mqtt.created.topics.max": "2"}, restartable=True)
    fleet, numbers = connect(broker, "fleet"), range(1, 101)
    fleet.send(b"".join(fleet.publish_packet(f"dev{number}/t", b"1", 1, number) for number in numbers))
    fleet.expect_answers(PUBACK, numbers)
    (warning,) = (line for line in broker.log_path.read_text().splitlines() if "overflow" in line)
    assert "fleet" in warning
    assert "created_topics_limit" in warning
    # The level moves to its new topic, whether its route is recorded by now or not.
    create(broker, "dev99")
    assert fleet.publish("dev99/t", b"2") == 0
    assert broker.metric("mainstem_mqtt_overflow_total") == 98
    broker.stop()
    broker.settings["mqtt.created.topics.max"] = "100"
    broker.start()
    fleet = connect(broker, "fleet")
    for level in ("dev3", "dev98", "dev99", "dev100", "new"):
        assert fleet.publish(f"{level}/t", b"3") == 0
    assert broker.metric("mainstem_mqtt_overflow_total") == 3
    broker.stop()


def test_after_a_crash_a_level_stays_in_the_overflow_topic_unless_its_topic_is_created(make_broker, connect):
    broker = make_broker("lost-routes", {"mqtt.created.topics.max": "0"}, restartable=True)
    fleet, numbers = connect(broker, "fleet"), range(1, 1001)
    fleet.send(b"".join(fleet.publish_packet(f"dev{number:04}/t", b"1", 1, number) for number in numbers))
    fleet.expect_answers(PUBACK, numbers)
    # The routes are recorded in the order of their levels, so the last ones are lost.
    broker.kill()
    broker.settings["mqtt.created.topics.max"] = "100"
    broker.start()
    create(broker, "dev0999")
    fleet = connect(broker, "fleet")
    for level, overflowed in (("dev0999", 0), ("dev1000", 1), ("dev", 1)):
        assert fleet.publish(f"{level}/t", b"2") == 0
        assert broker.metric("mainstem_mqtt_overflow_total") == overflowed, level
    broker.stop()


def test_levels_past_the_route_limit_are_stored(make_broker, connect):
    broker = make_broker("all-routes", {"mqtt.created.topics.max": "0"})
    fleet, numbers = connect(broker, "fleet"), range(1, 10_101)
    data = b"".join(fleet.publish_packet(f"dev{number}/t", b"1", 1, number) for number in numbers)
    writer = threading.Thread(target=fleet.send, args=(data,))
    writer.start()
    fleet.expect_answers(PUBACK, numbers)
    writer.join()
    assert broker.metric("mainstem_mqtt_overflow_total") == len(numbers)
    assert len(warnings_of(broker, "fleet")) == 1
    # A new Kafka topic gets its publishes, whether its level has overflowed or not.
    for level in ("dev10100", "new"):
        create(broker, level)
        assert fleet.publish(f"{level}/t", b"2") == 0
        assert broker.metric("mainstem_mqtt_overflow_total") == len(numbers), level
    broker.kill()
