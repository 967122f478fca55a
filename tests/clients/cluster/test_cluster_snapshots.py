"""A replica whose data directory is put back from a snapshot that was taken while the node ran."""

import shutil

import pytest

from cluster.test_cluster_elections import LIMIT_S, call, create, described, stored, wait_for
from differential.batches import Record, batch
from differential.cases.shapes import position, records
from harness.kafka_connection import errors, values
from harness.wait import until

pytestmark = pytest.mark.default_timers

GAP = 1 << 32
# A node that is paused for a snapshot keeps its session, which a small journal makes quick to copy.
PATIENT = {"broker.session.timeout.ms": "6000", "replica.stall.max.ms": "30000", "mainstem.journal.bytes": "1048576"}
OLD, NEW = b"before the snapshot", b"after the snapshot"


def start(make_cluster, name, settings=None, **configs):
    """Broker 1 leads `t`, and broker 2 follows."""
    cluster = make_cluster(name, 3, PATIENT | (settings or {}))
    create(cluster.nodes[3], "t", [1, 2], **{"min_insync_replicas": "2", "retention_ms": "-1"} | configs)
    wait_in_sync(cluster.nodes[1])
    return cluster


def wait_in_sync(node):
    wait_for(node, "t", lambda it: it["leader_id"] > 0 and sorted(it["isr_nodes"]) == [1, 2], "both are in sync")


def append(nodes, value, **header):
    """The offset of a record, at whichever of these brokers leads."""
    request = records("t", batch(Record(value=value), **header))

    def offsets():
        responses = (call(node, "Produce v12", **request) for node in nodes)
        return next((list(values(it, "base_offset")) for it in responses if not errors(it)), None)

    return until(offsets, "t takes a record", LIMIT_S, every_s=0.1)[0]


def take_snapshot(node):
    node.pause()
    shutil.copytree(node.data_dir, node.directory / "snapshot")
    node.resume()


def put_back(node):
    node.kill()
    node.wipe()
    (node.directory / "snapshot").rename(node.data_dir)


def roll_back_the_follower(cluster):
    """Only the leader, which is paused, has NEW afterwards."""
    one, two, _ = cluster.brokers()
    take_snapshot(two)
    append([one], NEW)
    one.pause()
    put_back(two)


def test_a_short_replica_waits_for_the_whole_one(make_cluster, end_cluster):
    cluster = start(make_cluster, "snapshot-waits")
    one, two, three = cluster.brokers()
    append([one], OLD)
    roll_back_the_follower(cluster)
    one.kill()
    two.start()

    def waits():
        return any(node.metric("mainstem_controller_seals_waiting", **{"for": "unverified"}) for node in (two, three))

    until(lambda: waits() or described(three, "t")[0]["leader_id"] > 1, "the seal waits or ends", LIMIT_S, every_s=0.1)
    advice = b"their live replicas have crashed; start node 1, or"
    until(lambda: advice in three.get("/readyz")[2], "/readyz names the awaited node", LIMIT_S, every_s=0.1)
    one.start()
    assert append(cluster.brokers(), b"next") == 2
    until(lambda: advice not in three.get("/readyz")[2], "/readyz no longer names it", LIMIT_S, every_s=0.1)
    wait_in_sync(three)
    assert NEW in stored(cluster.nodes[described(three, "t")[0]["leader_id"]], "t")
    end_cluster(cluster)


@pytest.mark.parametrize(
    ("is_killed", "keeps_some"),
    [(True, True), (False, True), *(pytest.param(it, False, marks=pytest.mark.long) for it in (True, False))],
    ids=["killed", "paused", "killed-nothing-kept", "paused-nothing-kept"],
)
def test_a_seal_without_the_whole_replica_reuses_no_offset(make_cluster, end_cluster, is_killed, keeps_some):
    cluster = start(make_cluster, f"snapshot-gap-{is_killed}-{keeps_some}", {"unclean.recovery.timeout.ms": "1000"})
    one, two, three = cluster.brokers()
    if keeps_some:
        append([one], OLD)
    roll_back_the_follower(cluster)
    if is_killed:
        one.kill()
    two.start()
    assert append([two, three], b"next") == GAP
    cluster.heal()
    wait_in_sync(three)

    def set_aside():
        return [path for path in one.data_dir.glob("log/trash/**/*.log") if NEW in path.read_bytes()]

    (path,) = until(set_aside, "the record beyond the end is in the trash", LIMIT_S, every_s=0.1)
    assert OLD not in path.read_bytes()
    assert append(cluster.brokers(), b"last") > GAP
    end_cluster(cluster)


def test_a_follower_without_its_last_sealed_segment_still_knows_the_producers(make_cluster, end_cluster):
    cluster = start(make_cluster, "snapshot-sealed", min_insync_replicas="1", segment_ms="1")
    one, two, three = cluster.brokers()
    producer = {"producer_id": 7, "producer_epoch": 0}

    def roll(times):
        due = described(one, "t")[0]["leader_epoch"] + times
        until(lambda: append([one], b"filler") and described(one, "t")[0]["leader_epoch"] >= due, "it rolls", LIMIT_S)

    def leader_serves_old():
        leader = described(two, "t")[0]["leader_id"]
        fetched = call(cluster.nodes[leader], "Fetch v12", **position("t")) if leader > 1 else {}
        return any(OLD in batches for batches in values(fetched, "records") if batches)

    append([one], OLD, base_sequence=0, **producer)
    # So that the snapshot has all of the segment with OLD.
    roll(1)
    take_snapshot(two)
    offset = append([one], NEW, base_sequence=1, **producer)
    roll(2)
    wait_in_sync(one)
    put_back(two)
    wait_for(one, "t", lambda it: it["isr_nodes"] == [1], "broker 2 has left the ISR")
    two.start()
    wait_in_sync(one)
    one.kill()
    assert append([two, three], NEW, base_sequence=1, **producer) == offset
    until(leader_serves_old, "the leader serves the first record", LIMIT_S, every_s=0.1)
    end_cluster(cluster)


@pytest.mark.parametrize("replicas", [[2], pytest.param([1, 2], marks=pytest.mark.long)], ids=["only", "all"])
def test_replicas_put_back_from_before_a_roll_reuse_no_offset(make_cluster, end_cluster, replicas):
    cluster = make_cluster(f"snapshot-rolled-{len(replicas)}", 3, PATIENT)
    three, nodes = cluster.nodes[3], [cluster.nodes[number] for number in replicas]
    create(three, "t", replicas, min_insync_replicas=str(len(replicas)), retention_ms="-1", segment_ms="1")
    append(nodes, OLD)
    for node in nodes:
        take_snapshot(node)
    epoch = max(described(node, "t")[0]["leader_epoch"] for node in nodes)
    until(lambda: append(nodes, NEW) and described(three, "t")[0]["leader_epoch"] > epoch + 1, "it rolls", LIMIT_S)
    for node in nodes:
        node.pause()
    for node in nodes:
        put_back(node)
    for node in nodes:
        node.start()
    assert append(nodes, b"next") > GAP
    end_cluster(cluster)


def test_the_metadata_leader_sends_again_what_a_node_had_acknowledged(make_cluster, end_cluster):
    cluster = make_cluster("snapshot-metadata", 3, PATIENT)
    controller = cluster.nodes[cluster.controller()]
    node = next(node for node in cluster.brokers() if node is not controller)
    take_snapshot(node)
    create(node, "t", [controller.number])
    wait_for(node, "t", lambda it: it["leader_id"] == controller.number, "the node knows the topic")
    put_back(node)
    node.start()
    assert described(node, "t")
    end_cluster(cluster)
