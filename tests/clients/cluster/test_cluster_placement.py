"""Reassignments, racks, fetching from followers, and the takeover of a coordinator, on four brokers in three racks."""

import re
import subprocess

import pytest
from confluent_kafka import Consumer, TopicPartition

from differential.cases.shapes import committing, named
from harness import operations as ops
from harness import process
from harness.cluster import Cluster
from harness.kafka_connection import errors, values
from harness.operations import LIMIT_S, call, reassign, reassignments, wait_replicas
from harness.wait import let_pass, until

RACKS = {1: "a", 2: "a", 3: "b", 4: "c"}
HISTORY = range(400)
UNKNOWN_PARTITION, INVALID_FACTOR, INVALID_ASSIGNMENT, NO_REASSIGNMENT = 3, 38, 39, 85


@pytest.fixture(scope="module")
def cluster(request):
    settings = {
        "mainstem.log.level": "info,mainstem_broker_core::coordinator=debug",
        # The balancer would move the leaders that the tests watch.
        "leader.imbalance.check.interval.seconds": "3600",
    }
    cluster = Cluster(request.session.directory / "placement", len(RACKS), settings)
    request.session.clusters.append(cluster)
    for number, rack in RACKS.items():
        cluster.nodes[number].settings["broker.rack"] = rack
    cluster.start()
    until(lambda: racks(cluster.nodes[1]) == RACKS, "Metadata has the racks", LIMIT_S)
    yield cluster
    cluster.stop()


def racks(node):
    return {broker["node_id"]: broker["rack"] for broker in call(node, "Metadata v12", topics=[])["brokers"]}


def test_replicas_are_spread_over_racks(cluster):
    node = cluster.nodes[1]
    assert {number: row["rack"] for number, row in ops.holdings(node).items()} == RACKS
    topic = {"name": "spread", "num_partitions": 8, "replication_factor": 3}
    assert not errors(call(node, "CreateTopics v7", topics=[topic], timeout_ms=30_000))
    replicas = values(call(node, "Metadata v12", topics=named("spread")), "replica_nodes")
    assert [sorted(RACKS[number] for number in ids) for ids in replicas] == [["a", "b", "c"]] * 8


def test_replicas_move_and_their_number_changes(cluster):
    node = cluster.nodes[1]
    ops.create(node, "moved", [1, 2])
    ops.write_history(cluster, "moved", HISTORY)
    for replicas in ([3, 4], [3, 4, 1], [2]):
        assert reassign(node, "moved", replicas)["error_code"] == 0
        wait_replicas(node, "moved", replicas)
    ops.check_history(cluster, "moved", HISTORY)


def test_a_throttled_reassignment_is_listed_and_cancelled(cluster):
    node = cluster.nodes[1]
    ops.create(node, "cancelled", [1, 2])
    ops.write_history(cluster, "cancelled", HISTORY)
    ops.throttle(node, 1024)
    try:
        assert reassign(node, "cancelled", [1, 3])["error_code"] == 0
        listed = reassignments(cluster.nodes[4])["cancelled"]
        assert (listed["replicas"], listed["adding_replicas"], listed["removing_replicas"]) == ([1, 3, 2], [3], [2])
        assert reassign(node, "cancelled", None)["error_code"] == 0
    finally:
        ops.throttle(node, None)
    wait_replicas(node, "cancelled", [1, 2])
    ops.check_history(cluster, "cancelled", HISTORY)


def test_invalid_reassignments_change_nothing(cluster):
    node = cluster.nodes[1]
    ops.create(node, "fixed", [1, 2], min_insync=2)
    for replicas in ([], [3, 3], [1, 9], [1, -1], [3]):
        result = reassign(node, "fixed", replicas)
        assert result["error_code"] == INVALID_ASSIGNMENT and result["error_message"], replicas
    assert reassign(node, "fixed", None)["error_code"] == NO_REASSIGNMENT
    assert reassign(node, "missing", [1])["error_code"] == UNKNOWN_PARTITION
    assert reassign(node, "fixed", [1, 2, 3], allow_replication_factor_change=False)["error_code"] == INVALID_FACTOR
    assert "fixed" not in reassignments(node)
    wait_replicas(node, "fixed", [1, 2])


def consume_with_librdkafka(cluster, topic, count):
    consumer = Consumer({**cluster.librdkafka(), "group.id": "nearby", "client.rack": "b"})
    consumer.assign([TopicPartition(topic, 0, 0)])
    found = []

    def is_complete():
        found.extend(message.offset() for message in consumer.consume(count, 0.1) if not message.error())
        return len(found) >= count

    try:
        until(is_complete, lambda: f"{count} records, not {len(found)}", LIMIT_S, every_s=0)
    finally:
        consumer.close()
    assert found == list(range(count))


def consume_with_java(cluster, topic, count):
    options = ["--topic", topic, "--partition", "0", "--offset", "earliest", "--max-messages", str(count)]
    options += ["--bootstrap-server", cluster.bootstrap, "--command-property", "client.rack=b"]
    command = process.java("org.apache.kafka.tools.consumer.ConsoleConsumer", *options)
    done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S, check=True)
    assert re.findall(rf"{ops.WRITER}-(\d+)\.", done.stdout) == [str(number) for number in range(count)]


@pytest.mark.parametrize(
    "consume", [consume_with_librdkafka, pytest.param(consume_with_java, marks=pytest.mark.long)]
)
def test_a_follower_in_the_rack_of_a_consumer_serves_it(cluster, consume):
    topic, follower, count = consume.__name__, cluster.nodes[3], 50
    ops.create(cluster.nodes[1], topic, [1, 3], min_insync=2)
    wait_replicas(cluster.nodes[1], topic, [1, 3])
    ops.write_history(cluster, topic, range(count))
    before = follower.metric("mainstem_fetched_records_total", protocol="kafka")
    consume(cluster, topic, count)
    assert follower.metric("mainstem_fetched_records_total", protocol="kafka") >= before + count


def test_a_new_coordinator_reads_only_the_tail(cluster):
    commits, group = 300, "busy"
    ops.create(cluster.nodes[1], "committed", [1, 2, 3])

    def commit(node, offset):
        return not errors(call(node, "OffsetCommit v8", **committing(group, "committed", offset)))

    def coordinator():
        call(cluster.nodes[1], "FindCoordinator v1", key=group, key_type=0)
        return next((node for node in cluster.running() if commit(node, 0)), None)

    def loads():
        text = "".join(node.log_path.read_text() for node in cluster.running())
        lines = [line for line in text.splitlines() if "loaded coordinator state" in line]
        found = [{name: int(value) for name, value in re.findall(r"(records|end)=(\d+)", line)} for line in lines]
        return [load["records"] for load in found if load["end"] > commits]

    first = until(coordinator, "a coordinator", LIMIT_S, every_s=0.1)
    assert all(commit(first, offset) for offset in range(1, commits + 1))
    let_pass(1.0, "followers replay four times a second")
    first.stop()
    assert until(loads, "another node loads the group's partition", LIMIT_S, every_s=0.1)[0] < commits
    successor = cluster.nodes[cluster.coordinator(group)]
    offsets = call(successor, "OffsetFetch v7", group_id=group, topics=None)
    assert list(values(offsets, "committed_offset")) == [commits]
    first.start()
