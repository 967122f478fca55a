"""Parked MQTT sessions: offline, they are only their records, with positions in shared offset vectors."""

import itertools
import subprocess
from contextlib import closing

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic, ResourceType

from harness import process
from harness.device import Device
from harness.packet_client import PacketClient, field, packet
from harness.socket_device import DISCONNECT, SocketDevice
from harness.wait import until

RESTARTABLE = True
QUEUE = 8
SETTINGS = {"mqtt.cursor.checkpoint.ms": 100, "mqtt.sessions.partitions": 2, "mqtt.max.queued.messages": QUEUE}
PARTITIONS = 6
LIMIT_S = 45
_topics = itertools.count()


@pytest.fixture(scope="module")
def three(make_cluster):
    return make_cluster("mqtt-fleets", 3, SETTINGS)


@pytest.fixture(params=["one node", "three nodes"])
def nodes(request):
    if request.param == "one node":
        return [request.getfixturevalue("broker")]
    return list(request.getfixturevalue("three").nodes.values())


class Fleet:
    """A topic of several partitions, and a Kafka producer that writes to each."""

    def __init__(self, nodes):
        self.name = f"fleet-{next(_topics)}"
        settings = {"bootstrap.servers": ",".join(node.bootstrap for node in nodes), "log_level": 0}
        self.admin = AdminClient(settings)
        self.admin.create_topics([NewTopic(self.name, PARTITIONS, len(nodes))])[self.name].result(LIMIT_S)
        self.producer = Producer({**settings, "enable.idempotence": True, "linger.ms": 0})
        self.sent = []
        self.move()

    def move(self):
        """Moves the end of every partition, by one to three records."""
        for partition in range(PARTITIONS):
            for _ in range(1 + (len(self.sent) + partition) % 3):
                self.sent.append(b"%d" % len(self.sent))
                self.producer.produce(self.name, self.sent[-1], b"all", partition)
        assert self.producer.flush(LIMIT_S) == 0

    def set_access(self, access):
        entry = ConfigEntry("mqtt.access", access, incremental_operation=AlterConfigOpType.SET)
        resource = ConfigResource(ResourceType.TOPIC, self.name, incremental_configs=[entry])
        self.admin.incremental_alter_configs([resource])[resource].result(LIMIT_S)


def resumed(node, client_id, expiry=600):
    """A connected device; a cluster may ask it to come back while a leader is elected."""
    device = Device(node, client_id)

    def accepted():
        if device.start(clean=False, expiry=expiry).connack and device.reason == 0:
            return True
        device.drop()
        return False

    until(accepted, f"{client_id} is connected", LIMIT_S, every_s=0.2)
    return device


def total(nodes, name, **labels):
    return sum(node.metric(f"mainstem_mqtt_{name}", **labels) for node in nodes)


def wait_parked(nodes):
    until(lambda: total(nodes, "sessions_loaded") == 0, "all sessions are parked", LIMIT_S, every_s=0.1)


def assert_gets_exactly(device, fleet, payloads):
    """A repeat would come before the marker of its partition."""
    for partition in range(PARTITIONS):
        fleet.producer.produce(fleet.name, b"marker", f"to/{device.client_id}", partition)
    assert fleet.producer.flush(LIMIT_S) == 0
    until(lambda: sum(m.payload == b"marker" for m in device.received) == PARTITIONS, "all markers", LIMIT_S)
    assert sorted(m.payload for m in device.take() if m.payload != b"marker") == sorted(payloads)


def leave_one_by_one(nodes, fleet, count):
    """Sessions that subscribe and leave at different offsets; by client id, the first record they miss."""
    left = {}
    for number in range(count):
        device = resumed(nodes[number % len(nodes)], f"{fleet.name}-{number}")
        device.subscribe(f"{fleet.name}/all", f"{fleet.name}/to/{device.client_id}", qos=2)
        first = len(fleet.sent)
        if number % 2:
            fleet.move()
            device.expect(len(fleet.sent) - first, LIMIT_S)
            device.settled()
        device.stop()
        left[device.client_id] = len(fleet.sent)
        fleet.move()
    return left


def assert_resume_exactly(nodes, fleet, left):
    for number, (client_id, first) in enumerate(left.items()):
        device = resumed(nodes[(number + 1) % len(nodes)], client_id)
        assert device.session_present
        assert_gets_exactly(device, fleet, fleet.sent[first:])
        device.stop(SessionExpiryInterval=0)


def test_sessions_that_left_at_different_offsets_resume_exactly(nodes):
    fleet = Fleet(nodes)
    left = leave_one_by_one(nodes, fleet, 6)
    wait_parked(nodes)
    assert total(nodes, "offset_vectors") > 0
    if len(nodes) == 1:
        nodes[0].kill()
        nodes[0].start()
    assert_resume_exactly(nodes, fleet, left)


def test_a_later_subscription_gets_nothing_of_the_backlog_of_an_earlier_one(nodes):
    fleet = Fleet(nodes)
    device = Device(nodes[0], fleet.name, manual_ack=True).start(expiry=600, receive_maximum=1)
    device.subscribe(f"{fleet.name}/held", qos=1)
    for partition in [*range(PARTITIONS)] * 2:
        fleet.producer.produce(fleet.name, b"held", b"held", partition)
    fleet.move()
    device.subscribe(f"{fleet.name}/all", f"{fleet.name}/to/{fleet.name}", qos=1)
    first = len(fleet.sent)
    fleet.move()
    device.drop()
    wait_parked(nodes)
    device = resumed(nodes[-1], fleet.name)
    assert_gets_exactly(device, fleet, [b"held"] * 2 * PARTITIONS + fleet.sent[first:])
    device.stop(SessionExpiryInterval=0)


def mqtt_js(node, client_id, count, *topic_filter):
    command = process.node("mqtt_resume.js", f"mqtt://{node.host}:{node.mqtt_port}", client_id, str(count))
    return [*command, *topic_filter]


def mosquitto_sub(node, client_id, count, topic_filter="unused"):
    command = ["mosquitto_sub", "-h", node.host, "-p", str(node.mqtt_port), "-i", client_id, "-c", "-q", "2"]
    return [*command, "-t", topic_filter, *(["-C", str(count)] if count else ["-E"])]


@pytest.mark.parametrize("client", [mqtt_js, mosquitto_sub])
def test_other_clients_resume_a_parked_session(nodes, client):
    def run(*arguments):
        environment = process.node_environment()
        return subprocess.run(client(*arguments), env=environment, capture_output=True, timeout=LIMIT_S, check=True)

    fleet = Fleet(nodes)
    run(nodes[0], fleet.name, 0, f"{fleet.name}/#")
    until(lambda: total(nodes, "sessions", state="online") == 0, "the client has gone")
    wait_parked(nodes)
    first = len(fleet.sent)
    fleet.move()
    got = run(nodes[-1], fleet.name, len(fleet.sent) - first).stdout.split()
    assert sorted(got) == sorted(fleet.sent[first:])
    Device(nodes[-1], fleet.name).start().stop()


def test_a_client_that_leaves_with_its_subscribe_is_parked(broker):
    for number in range(20):
        leave = packet(0x82, b"\0\1" + field(f"hasty/{number}/#") + b"\1") + DISCONNECT
        with closing(SocketDevice(broker, f"hasty-{number}", clean=False)) as device:
            device.accepted().send(leave)
            device.stream.read()
    until(lambda: total([broker], "sessions", state="offline") >= 20, "all are offline", LIMIT_S)
    wait_parked([broker])


def test_a_parked_session_expires_without_its_client(nodes):
    before = total(nodes, "sessions_expired_total")
    resumed(nodes[0], "expiring", expiry=1).stop()
    until(lambda: total(nodes, "sessions_expired_total") == before + 1, "the session expires", LIMIT_S)
    device = resumed(nodes[-1], "expiring", expiry=0)
    assert not device.session_present
    device.stop()


def test_a_topic_that_was_closed_to_a_session_is_not_delivered_from_its_beginning(broker):
    fleet = Fleet([broker])
    ((client_id, first),) = leave_one_by_one([broker], fleet, 1).items()
    device = resumed(broker, client_id)
    device.expect(len(fleet.sent) - first, LIMIT_S)
    fleet.set_access("none")
    device.settled()
    device.stop()
    wait_parked([broker])
    fleet.set_access("both")
    assert_resume_exactly([broker], fleet, {client_id: len(fleet.sent)})


def test_messages_that_were_queued_when_their_topic_was_closed_come_once(broker):
    fleet = Fleet([broker])
    device = Device(broker, "queued-then-closed", manual_ack=True).start(expiry=600, receive_maximum=1)
    assert device.subscribe(f"{fleet.name}/#", qos=1) == [1]
    for number in range(3):
        fleet.producer.produce(fleet.name, b"queued-%d" % number, b"all", 0)
    assert fleet.producer.flush(LIMIT_S) == 0
    device.expect(1)
    fleet.set_access("none")
    for number in range(2):
        device.ack(number)
        device.expect(1)
    device.ack(2)
    device.settled()
    device.stop()
    wait_parked([broker])
    fleet.set_access("both")
    fleet.producer.produce(fleet.name, b"new", b"all", 0)
    assert fleet.producer.flush(LIMIT_S) == 0
    device = resumed(broker, "queued-then-closed")
    assert [message.payload for message in device.expect(1)] == [b"new"]
    device.stop()


def session_records(broker):
    with closing(Consumer({"bootstrap.servers": broker.bootstrap, "group.id": "nobody", "log_level": 0})) as consumer:
        partitions = [TopicPartition("__mqtt_sessions", index) for index in range(2)]
        return sum(consumer.get_watermark_offsets(partition, LIMIT_S)[1] for partition in partitions)


def test_clean_sessions_of_one_node_write_no_record(make_broker):
    node = make_broker("mqtt-fleets-clean", SETTINGS)
    for number in range(10):
        device = Device(node, f"clean-{number % 2}").start()
        device.subscribe("clean/#")
        device.stop()
    # This CONNACK waits for its record, and so for any before it in its partition.
    with closing(PacketClient((node.host, node.mqtt_port), "clean-0", clean=False)):
        assert session_records(node) == 1
    node.stop()


def test_a_clean_session_of_a_cluster_writes_its_claim_and_one_tombstone(make_cluster, end_cluster):
    cluster = make_cluster("mqtt-fleets-claims", 3, SETTINGS)
    nodes = list(cluster.nodes.values())
    for number, node in enumerate(nodes):
        visit(node, f"clean-{number}")
    until(lambda: sum(node.metric("mainstem_mqtt_sessions") for node in nodes) == 0, "the sessions have ended")
    until(lambda: session_records(nodes[0]) >= 2 * len(nodes), "the tombstones are committed")
    assert session_records(nodes[0]) == 2 * len(nodes)
    end_cluster(cluster)


def visit(node, client_id):
    with closing(PacketClient((node.host, node.mqtt_port), client_id)) as client:
        assert (client.reason, client.session_present) == (0, False)
        client.send(b"\xe0\0")
        assert client.read() is None


def test_a_clean_session_that_returns_at_once_keeps_its_claim(make_cluster, end_cluster):
    cluster = make_cluster("mqtt-fleets-returns", 3, SETTINGS)
    first, *others = cluster.nodes.values()

    def has_saved_records():
        before = session_records(first)
        for _ in range(20):
            visit(first, "returning")
        return session_records(first) - before < 20

    until(has_saved_records, "a visit costs less than a record", LIMIT_S)
    for node in [*others, first] * 3:
        visit(node, "returning")
    with closing(PacketClient((first.host, first.mqtt_port), "returning", clean=False)) as client:
        assert (client.reason, client.session_present) == (0, False)
        assert client.subscribe("returning/a") == [1]
        # The tombstones of later sessions show that the round of the last visit has passed.
        before = session_records(first)
        for number in range(8):
            visit(first, f"later-{number}")
        until(lambda: session_records(first) >= before + 2 * 8, "the later sessions are deleted")
        client.ping()
    with closing(PacketClient((others[0].host, others[0].mqtt_port), "returning", clean=False)) as client:
        assert client.session_present
        with closing(PacketClient((first.host, first.mqtt_port), "sender")) as sender:
            assert sender.publish("returning/a", b"kept") == 0
        assert client.message().payload == b"kept"
    end_cluster(cluster)


def test_a_node_of_a_cluster_is_ready_only_with_all_sessions_loaded(make_cluster, end_cluster):
    cluster = make_cluster("mqtt-loading", 3, SETTINGS)
    nodes = list(cluster.nodes.values())
    for number in range(12):
        resumed(nodes[0], f"stored-{number}").stop()
    until(lambda: total(nodes, "sessions", state="offline") == 12, "all are offline", LIMIT_S)
    nodes[-1].restart()
    # The node logs this line as it becomes ready.
    line = "loaded MQTT sessions offline=12 stalled_partitions=0"
    until(lambda: line in nodes[-1].log_path.read_text(), nodes[-1].log_tail, LIMIT_S)
    end_cluster(cluster)


def test_a_cancelled_will_does_not_return_when_its_client_reconnects_at_once(nodes):
    watcher = Device(nodes[-1]).start()
    watcher.subscribe("hasty-wills/#", qos=1)
    for _ in range(30):
        address = (nodes[0].host, nodes[0].mqtt_port)
        with closing(PacketClient(address, "hasty-will", will=("hasty-wills/a", b"gone"))) as client:
            assert (client.reason, client.session_present) == (0, False)
            client.send(b"\xe0\0")
            assert client.read() is None
    assert watcher.publish("hasty-wills/a", b"marker") == 0
    watcher.expect_payloads(b"marker")
    watcher.stop()


def test_unsubscribing_some_filters_of_a_topic_keeps_the_others(broker):
    fleet = Fleet([broker])
    device = resumed(broker, fleet.name)
    others = [f"{root}/{number}" for root in ("a", fleet.name, "z") for number in range(40)]
    device.subscribe(*others, f"{fleet.name}/all", f"{fleet.name}/to/{fleet.name}", qos=1)
    for some in (others[::2], others[1::2]):
        device.unsubscribe(*some)
    device.stop()
    first = len(fleet.sent)
    fleet.move()
    assert_resume_exactly([broker], fleet, {fleet.name: first})


def test_a_subscription_removed_without_an_expiry_does_not_return(nodes):
    fleet = Fleet(nodes)
    ((client_id, _),) = leave_one_by_one(nodes, fleet, 1).items()
    last = resumed(nodes[0], client_id, expiry=0)
    last.unsubscribe(f"{fleet.name}/all")
    device = resumed(nodes[0], client_id)
    assert not device.session_present
    last.wait_closed()
    device.subscribe(f"{fleet.name}/to/{client_id}", qos=1)
    device.stop()
    wait_parked(nodes)
    fleet.move()
    assert_resume_exactly(nodes, fleet, {client_id: len(fleet.sent)})


def test_a_session_that_is_behind_follows_changes_of_many_subscriptions(broker):
    fleet = Fleet([broker])
    device = Device(broker, fleet.name, manual_ack=True).start(receive_maximum=1)
    device.subscribe(*(f"{fleet.name}/{number}" for number in range(100)), qos=1)

    def produce(*keys):
        for key in keys:
            fleet.producer.produce(fleet.name, key, key, 0)
        assert fleet.producer.flush(LIMIT_S) == 0

    # More than its queue holds, so that it reads the rest from the log, before and after the changes.
    produce(*[b"0"] * 3 * QUEUE)
    for index in range(3 * QUEUE + 2):
        until(lambda count=index: len(device.received) > count, "the next message", LIMIT_S)
        if index == QUEUE + 1:
            device.unsubscribe(f"{fleet.name}/1")
            device.subscribe(f"{fleet.name}/new", qos=1)
            device.subscribe(f"{fleet.name}/2", qos=1, identifier=7)
            produce(b"1", b"2", b"new")
        device.ack(index)
    assert [message.payload for message in device.take()] == [b"0"] * 3 * QUEUE + [b"2", b"new"]
    device.stop()


@pytest.mark.long
def test_parked_sessions_outlive_their_node_and_their_vectors_go_with_them(three):
    nodes = list(three.nodes.values())
    fleet = Fleet(nodes)
    left = leave_one_by_one(nodes, fleet, 6)
    resumed(nodes[0], "orphan", expiry=4).stop()
    wait_parked(nodes)
    others = nodes[1:]
    before = total(others, "sessions_expired_total")
    nodes[0].kill()
    until(lambda: total(others, "sessions_expired_total") == before + 1, "the orphan expires", LIMIT_S)
    assert_resume_exactly(others, fleet, left)
    nodes[0].start()
    until(lambda: total(nodes, "offset_vectors") == 0, "unused vectors are deleted", LIMIT_S, every_s=0.5)
    # The nodes still know those vectors as bases, and must write them again.
    left = leave_one_by_one(nodes, fleet, 3)
    wait_parked(nodes)
    assert_resume_exactly(nodes, fleet, left)


@pytest.mark.long
def test_sessions_of_one_node_move_when_it_grows_into_a_cluster(make_cluster, end_cluster):
    cluster = make_cluster("mqtt-fleets-growing", 1, SETTINGS)
    first = cluster.nodes[1]
    fleet = Fleet([first])
    left = leave_one_by_one([first], fleet, 4)
    online = [Device(first, f"online-{number}").start() for number in range(2)]
    for device in online:
        # The first while the sessions may still have one replica, the second when they have more.
        node = cluster.add(SETTINGS).start()
        resumed(node, device.client_id, expiry=0).stop()
        device.wait_closed()
    cluster.wait_formed()
    assert_resume_exactly([cluster.nodes[2], cluster.nodes[3]], fleet, left)
    end_cluster(cluster)
