"""Nodes join, are drained and are removed; operations that would lose records or availability are rejected."""

import shutil
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness import operations as ops
from harness.api import Api
from harness.checker import GAP, TopicLog
from harness.cluster_drill import EVENTS
from harness.device import Device
from harness.mqtt_auth import properties_of
from harness.operations import BALANCE_SOON, LIMIT_S, ask, holdings, rejection
from harness.packet_client import CONNACK, DISCONNECT, PacketClient, PacketConnection, connect_packet
from harness.read_back import read
from harness.wait import until

pytestmark = pytest.mark.default_timers

USE_ANOTHER_SERVER, SERVER_REFERENCE = 0x9C, 0x1C
INVALID_REPLICA_ASSIGNMENT = 39
HISTORY = range(600)


def remove(cluster, node, asked):
    """Removes a running node, which must stop by itself."""
    assert ask(asked, "cluster", "remove", node.number)["state"] == "removed"
    assert node.process.wait(LIMIT_S) == 0, node.log_tail()
    node.kill()
    del cluster.nodes[node.number]
    cluster.wait_formed()
    until(lambda: ask(asked, "cluster", "status")["voters"] == sorted(cluster.nodes), "the others vote", LIMIT_S)


def drain_with_clients(cluster, node):
    """Drains a node that has MQTT clients, which follow its Server Reference."""
    keeper = Device(node, "keeper").start(expiry=3600)
    keeper.subscribe("home/#", qos=1)
    client = PacketClient((node.host, node.mqtt_port), "redirected", level=5)
    status = ask(cluster.nodes[1], "cluster", "drain", node.number)
    left = [status[name] for name in ("leaders", "open_segments", "sealed_segments", "mqtt_clients")]
    assert (status["state"], left) == ("drained", [0, 0, 0, 0])
    farewell = client.expect(DISCONNECT)
    client.close()
    assert farewell[0] == keeper.wait_closed() == USE_ANOTHER_SERVER
    others = {f"{it.host}:{it.mqtt_port}": it for it in cluster.brokers() if it is not node}
    target = others[properties_of(farewell[1:])[SERVER_REFERENCE].decode()]
    late = Device(node).start()
    assert late.reason == USE_ANOTHER_SERVER and late.connack[2].ServerReference in others
    late.drop()
    publisher = Device(target).start()
    assert publisher.publish("home/door", b"while away") == 0
    publisher.stop()
    keeper = Device(target, "keeper").start(clean=False, expiry=3600)
    assert keeper.session_present
    keeper.expect_payloads(b"while away")
    keeper.stop()


@pytest.mark.long
@pytest.mark.timeout(800)
def test_a_node_joins_without_copying_history_and_is_removed_under_load(make_cluster, end_cluster):
    cluster = make_cluster("drain-load", 3, BALANCE_SOON)
    first = cluster.nodes[1]
    cluster.create_topic("old", 1, config={"internal.segment.bytes": "16384"})
    cluster.create_topic("home", 1)
    ops.write_history(cluster, "old", HISTORY)
    until(lambda: holdings(first)[1]["sealed_bytes"], "node 1 has a sealed segment", LIMIT_S)
    with ops.under_load(cluster) as drill:
        fourth = cluster.add(BALANCE_SOON).start()
        cluster.wait_formed()
        until(lambda: cluster.led_by(EVENTS, 4), "the new node leads partitions", LIMIT_S, every_s=0.3)
        drill.wait_flowing()
        assert holdings(first)[4]["open_segments"] > 0
        assert not fourth.metric("mainstem_topic_size_bytes", topic="old")
        drain_with_clients(cluster, fourth)
        remove(cluster, fourth, first)
        drill.wait_flowing()
        fourth.launch()
        try:
            assert fourth.process.wait(LIMIT_S) != 0
        finally:
            fourth.kill()
        assert "empty data directory" in fourth.log_tail(5)
    ops.check_history(cluster, "old", HISTORY)
    end_cluster(cluster)


@pytest.mark.chaos
@pytest.mark.timeout(400)
def test_the_metadata_leader_is_replaced_under_load(make_cluster, end_cluster):
    cluster = make_cluster("drain-leader", 3)
    with ops.under_load(cluster) as drill:
        fourth = cluster.add().start()
        cluster.wait_formed()
        remove(cluster, cluster.nodes[cluster.controller()], fourth)
        drill.wait_flowing()
    end_cluster(cluster)


def test_a_drain_redirects_a_slow_handshake_and_ignores_silent_connections(make_cluster, end_cluster):
    cluster = make_cluster("drain-handshake", 3, {"mqtt.connect.timeout.ms": "120000"})
    one, node = cluster.nodes[1], cluster.nodes[3]
    address = (node.host, node.mqtt_port)
    slow = PacketConnection(address, level=5)
    client = PacketClient(address, "connected", level=5)
    with ThreadPoolExecutor() as pool:
        asked = pool.submit(ask, one, "cluster", "drain", 3, "--no-wait")
        # The drain reaches both connections in the same look.
        assert client.expect(DISCONNECT)[0] == USE_ANOTHER_SERVER
        slow.send(connect_packet("slow", level=5))
        asked.result()
    connack = slow.expect(CONNACK)
    assert connack[1] == USE_ANOTHER_SERVER and SERVER_REFERENCE in properties_of(connack[2:])
    client.close()
    slow.close()

    probes = []

    def is_drained_beside_a_probe():
        probes.append(PacketConnection(address))
        return ask(one, "cluster", "drain", 3, "--no-wait")["state"] == "drained"

    until(is_drained_beside_a_probe, "the drain ends", LIMIT_S, every_s=0.2)
    for probe in probes:
        probe.close()
    assert ask(one, "cluster", "drain", 3, "--cancel")["state"] == "active"
    end_cluster(cluster)


def assert_in_service(node):
    assert ask(node, "cluster", "status")["decommissioning"] == []


def check_one_operation_at_a_time(cluster):
    """The throttle keeps each first operation in progress."""
    one, two = cluster.nodes[1], cluster.nodes[2]
    ops.throttle(one, 1024)
    assert ops.reassign(one, "single", [3])["error_code"] == 0
    assert "topic reassign TOPIC --cancel" in rejection(two, "cluster", "drain", 3)
    assert_in_service(two)
    assert ops.reassign(one, "single", None)["error_code"] == 0
    assert ask(one, "cluster", "drain", 4, "--no-wait")["state"] == "draining"
    assert "wait with `mainstem cluster drain 4`" in rejection(two, "cluster", "drain", 3)
    result = ops.reassign(two, "single", [4, 1])
    assert result["error_code"] == INVALID_REPLICA_ASSIGNMENT and "drain 4 --cancel" in result["error_message"]
    assert (ask(two, "cluster", "status")["decommissioning"], ops.reassignments(two)) == ([4], {})
    assert ask(two, "cluster", "drain", 4, "--cancel")["state"] == "active"
    assert_in_service(two)


def test_unsafe_drains_and_removals_are_rejected(make_cluster, end_cluster):
    cluster = make_cluster("drain-mistakes", 3)
    one = cluster.nodes[1]
    assert "`mainstem cluster nodes`" in rejection(one, "cluster", "drain", 9)
    ops.create(one, "strict", [1, 2, 3], min_insync=3)
    ops.write_history(cluster, "strict", HISTORY)
    for command in ("drain", "remove"):
        message = rejection(one, "cluster", command, 3)
        assert "topic strict" in message and "lower min.insync.replicas" in message
        assert_in_service(one)

    fourth = cluster.add().start()
    cluster.wait_formed()
    ops.create(one, "single", [4])
    ops.write_history(cluster, "single", HISTORY)
    check_one_operation_at_a_time(cluster)

    fourth.kill()
    until(lambda: holdings(one)[4]["fenced"], "node 4 is fenced", LIMIT_S, every_s=0.2)
    message = rejection(one, "cluster", "remove", 4)
    assert "last complete copy" in message and "start and drain it" in message and "--force" in message
    assert 4 in holdings(one)
    assert ask(one, "cluster", "remove", 4, "--force")["state"] == "removed"
    del cluster.nodes[4]
    shutil.rmtree(fourth.directory)
    ops.throttle(one, None)
    cluster.wait_formed()
    # The partition goes on without the records that were given up.
    ops.write_history(cluster, "single", range(10))

    cluster.add().start()
    cluster.wait_formed()
    leader = cluster.nodes[cluster.controller()]
    remove(cluster, leader, next(node for node in cluster.brokers() if node is not leader))
    ops.check_history(cluster, "strict", HISTORY)
    end_cluster(cluster)


def test_a_dead_node_is_removed_without_a_spare_broker_and_replaced_later(make_cluster, end_cluster):
    cluster = make_cluster("drain-no-spare", 3)
    one, dead = cluster.nodes[1], cluster.nodes[3]
    ops.create(one, "assigned", [1, 2, 3], min_insync=2)
    cluster.create_topic("placed", 1, config={"internal.segment.bytes": "16384"})
    topics = ("assigned", "placed")
    for topic in topics:
        ops.write_history(cluster, topic, HISTORY)

    def holders():
        chains = (Api(one).items("/topics/segments", name=topic, partition=0) for topic in topics)
        return {tuple(sorted(copy["node"] for copy in segment["copies"])) for chain in chains for segment in chain}

    dead.kill()
    until(lambda: holdings(one)[3]["fenced"], "node 3 is fenced", LIMIT_S, every_s=0.2)
    assert ask(one, "cluster", "remove", 3)["state"] == "removed"
    del cluster.nodes[3]
    shutil.rmtree(dead.directory)
    until(lambda: holders() == {(1, 2)}, "no segment names node 3", LIMIT_S, every_s=0.2)
    assert ask(one, "cluster", "status")["under_replicated"] >= len(topics)

    new = cluster.add().start()
    cluster.wait_formed()
    until(lambda: holders() == {(1, 2, new.number)}, "the new node has every segment", LIMIT_S, every_s=0.2)
    for topic in topics:
        ops.check_history(cluster, topic, HISTORY)
    end_cluster(cluster)


def test_readers_pass_the_segments_that_only_a_removed_node_had(make_cluster, end_cluster):
    cluster = make_cluster("drain-lost", 3)
    one = cluster.nodes[1]
    fourth = cluster.add().start()
    cluster.wait_formed()
    before, doomed, after = range(300), range(300, 900), range(900, 1200)
    ops.create(one, "single", [1])
    ops.write_history(cluster, "single", before)
    # The open segment moves to node 4 and back, while the throttle keeps sealed ones where they are.
    ops.throttle(one, 1024)
    moved_ms = int(time.time() * 1000) + 1
    for replicas, leader, numbers in (([4], 4, doomed), (None, 1, after)):
        assert ops.reassign(one, "single", replicas)["error_code"] == 0
        until(lambda leader=leader: cluster.led_by("single", leader), f"node {leader} leads", LIMIT_S, every_s=0.2)
        ops.write_history(cluster, "single", numbers)
    fourth.kill()
    until(lambda: holdings(one)[4]["fenced"], "node 4 is fenced", LIMIT_S, every_s=0.2)
    assert ask(one, "cluster", "remove", 4, "--force")["state"] == "removed"
    del cluster.nodes[4]
    shutil.rmtree(fourth.directory)

    log = TopicLog("single", {ops.WRITER: True})
    read(cluster, log)
    log.acknowledged(ops.WRITER, {*before, *after})
    assert set(log.violations.counts) == {GAP}, log.violations
    offsets = [offset for offset, row in enumerate(log.rows[0]) if row]
    topics = [{"name": "single", "partitions": [{"partition_index": 0, "timestamp": moved_ms}]}]
    found = ops.call(one, "ListOffsets v9", replica_id=-1, topics=topics)["topics"][0]["partitions"][0]
    assert (found["error_code"], found["offset"]) == (0, offsets[len(before)])
    subscriber = Device(cluster.nodes[2]).start()
    subscriber.subscribe("$replay/1h/single/#", qos=0)
    subscriber.expect(len(offsets), LIMIT_S)
    subscriber.stop()
    end_cluster(cluster)
