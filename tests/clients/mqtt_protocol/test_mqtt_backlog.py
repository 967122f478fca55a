"""The limits on a session's backlog, and what subscribers cost that do not read."""

import contextlib
import itertools
import socket
import time
from pathlib import Path

import pytest

from harness.history import Client, create_topic, numbered, produce
from harness.mqtt_clients import Mosquitto, MqttJs, Paho
from harness.packet_client import connect_packet, field, packet
from harness.wait import until

COUNT_MAX, BYTES_MAX, HOUR_MS = 30, 5000, 3_600_000
SETTINGS = {
    "mqtt.max.backlog.messages": COUNT_MAX,
    "mqtt.max.backlog.bytes": BYTES_MAX,
    "mqtt.max.backlog.age.ms": HOUR_MS,
    "mqtt.max.queued.messages": 20,
}
RESTARTABLE = True
LEVELS = (f"b{number}" for number in itertools.count())


@pytest.fixture
def t():
    """The test's own first topic level."""
    return next(LEVELS)


@pytest.fixture(scope="module")
def without_budget(make_broker):
    """A node on which a session gives up its queue as soon as it stalls."""
    node = make_broker("stalled", {"mqtt.max.stalled.bytes": 0})
    yield node
    node.stop()


def skipped(node):
    return node.metric("mainstem_mqtt_dropped_total", reason="backlog_limit")


def go_offline(node, t, name):
    client = Client(node, t, clean=False)
    assert client.subscribe(name) == [1]
    client.leave()


def expect_backlog(node, t, expected, topic="a"):
    client = Client(node, t, clean=False)
    assert client.payloads(len(expected)) == expected
    Client(node).store(f"{t}/{topic}", [b"end"])
    assert client.payloads(1) == [b"end"]
    client.leave()


def test_a_session_comes_back_to_the_newest_of_its_own_messages(broker, t):
    go_offline(broker, t, f"{t}/a")
    publisher = Client(broker)
    for start in range(0, 100, 10):
        publisher.store(f"{t}/a", numbered(start, start + 10))
        publisher.store(f"{t}/other", numbered(0, 50, 1000))
        assert publisher.publish(f"{t}/a", b"not kept for an offline session", qos=0) == 0
    publisher.store(f"{t}/other", [b"stored"])
    broker.restart()
    expect_backlog(broker, t, numbered(100 - COUNT_MAX, 100))
    assert skipped(broker) == 100 - COUNT_MAX
    until(lambda: "backlog_limit" in broker.log_tail(), "the skip is logged")


def test_a_backlog_at_the_limits_is_whole(broker, t):
    go_offline(broker, t, f"{t}/a")
    Client(broker).store(f"{t}/a", numbered(0, COUNT_MAX))
    expect_backlog(broker, t, numbered(0, COUNT_MAX))


def test_bytes_are_those_of_the_payloads(broker, t):
    go_offline(broker, t, f"{t}/a")
    Client(broker).store(f"{t}/a", numbered(0, 20, BYTES_MAX // 5))
    expect_backlog(broker, t, numbered(15, 20, BYTES_MAX // 5))


def test_age_is_that_of_the_timestamp(broker, t):
    create_topic(broker, t, 1)
    go_offline(broker, t, f"{t}/#")
    now, before = int(time.time() * 1000), skipped(broker)
    produce(broker, t, [(0, b"old", now - 2 * HOUR_MS)] * 100 + [(0, b"young", now - HOUR_MS // 2)])
    expect_backlog(broker, t, [b"young"])
    assert skipped(broker) == before + 100


def test_the_oldest_of_all_partitions_go_first_after_a_move(make_cluster, end_cluster, t):
    cluster = make_cluster("backlog-cluster", 3, SETTINGS)
    cluster.create_topic(t, 3, replicas=1)
    go_offline(cluster.nodes[1], t, f"{t}/#")
    start = int(time.time() * 1000) - 1000
    produce(cluster, t, [(number * number % 7 % 3, b"%d" % number, start + number) for number in range(200)])
    # This node follows the partitions, and knows their ends, before the session comes.
    witness = Client(cluster.nodes[2])
    assert witness.subscribe(f"$replay/earliest/{t}/#") == [1]
    witness.payloads(200)
    client = Client(cluster.nodes[2], t, clean=False)
    assert sorted(map(int, client.payloads(COUNT_MAX))) == list(range(200 - COUNT_MAX, 200))
    assert skipped(cluster.nodes[2]) == 200 - COUNT_MAX
    end_cluster(cluster)


def test_a_connected_session_that_is_behind_skips_too(broker, t):
    publisher, client, witness = Client(broker), Client(broker, window=1), Client(broker)
    publisher.store(f"{t}/a", [b"creates the topic"])
    assert client.subscribe(f"{t}/a") == witness.subscribe(f"{t}/b") == [1]
    publisher.store(f"{t}/a", [b"held"])
    puback, _ = client.hold()
    publisher.store(f"{t}/a", numbered(0, 200))
    publisher.store(f"{t}/b", [b"dispatched"])
    witness.payloads(1)
    client.send(puback)
    assert client.payloads(COUNT_MAX) == numbered(200 - COUNT_MAX, 200)


@pytest.mark.parametrize("kind", [Paho, MqttJs, Mosquitto], ids=lambda kind: kind.name)
def test_a_replay_is_not_limited(broker, t, tmp_path, kind):
    Client(broker).store(f"{t}/a", numbered(0, 100, 100))
    client = kind(broker, tmp_path)
    try:
        client.subscribe([f"$replay/earliest/{t}/a"])
        until(lambda: len(client.messages()) >= 100, "all history")
        assert [message.payload for message in client.messages()] == numbered(0, 100, 100)
    finally:
        client.close()


@pytest.mark.parametrize("name", ["{}/a", "$replay/1h/{}/a"])
@pytest.mark.parametrize("qos", [0, 1])
def test_a_subscriber_that_stalls_loses_and_repeats_nothing(without_budget, t, name, qos):
    """12 MB are more than the sockets hold."""
    publisher, client, payloads = Client(without_budget), Client(without_budget), numbered(0, 1500, 8000)
    client.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65536)
    assert client.subscribe(name.format(t), qos=qos) == [qos]
    publisher.store(f"{t}/a", [*payloads, b"end"])
    assert client.payloads_until(b"end") == payloads
    client.close()


def anonymous_mb(node):
    lines = Path(f"/proc/{node.process.pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("RssAnon:")) / 1000


def never_reading(node, client_id, qos):
    """A subscriber of `feed/all` whose socket buffers hold less than 100 kB."""
    connection = socket.socket()
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1400)
    connection.connect(node.mqtt_addresses()[0])
    connection.sendall(connect_packet(client_id) + packet(0x82, b"\0\1" + field("feed/all") + bytes([qos])))
    assert connection.recv(9, socket.MSG_WAITALL)[-1] == qos
    return connection


@pytest.mark.long
@pytest.mark.parametrize("qos", [0, 1])
def test_1000_subscribers_that_never_read_add_under_50_mb(make_broker, qos):
    node = make_broker(f"never-read-{qos}", {"mqtt.write.stall.ms": 600_000})
    publisher, reader, payloads = Client(node), Client(node), numbered(0, 3000, 1000)
    publisher.store("feed/all", [b"creates the topic"])
    assert reader.subscribe("feed/all", qos=qos) == [qos]
    before = anonymous_mb(node)
    with contextlib.ExitStack() as subscribers:
        for number in range(1000):
            subscribers.enter_context(never_reading(node, f"idle-{number}", qos))
        publisher.store("feed/all", payloads)
        assert reader.payloads(len(payloads)) == payloads
        assert node.metric("mainstem_mqtt_connections") == 1002
        assert anonymous_mb(node) - before < 50
    node.stop()
