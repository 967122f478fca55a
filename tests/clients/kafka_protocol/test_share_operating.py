"""Kafka's share groups as an operator sees them: commands, the admin API, metrics, gateways and backups."""

from contextlib import contextmanager

import pytest

from differential.cases.shapes import named
from differential.session import Session
from harness import operations as ops
from harness.api import Api
from harness.gateways import Gateways
from harness.kafka_connection import KafkaConnection, errors, values
from harness.operations import LIMIT_S, ask, call, rejection
from harness.wait import until

SETTINGS = {"share.coordinator.state.topic.num.partitions": "2"}
LAG = "mainstem_consumer_group_lag_records"
ACCEPT, COUNT = 1, 10


@pytest.fixture(scope="module")
def cluster(make_cluster):
    cluster = make_cluster("share-operating", 3, SETTINGS)
    yield cluster
    cluster.kill()


@pytest.fixture(scope="module")
def gateway(cluster):
    with Gateways(cluster) as gateways:
        gateways.add()
        yield gateways.nodes[0]


def settled(node, what, **fields):
    last = []

    def response():
        last[:] = [call(node, what, **fields)]
        return not errors(last[0]) and last[0]

    return until(response, lambda: f"{what} succeeds: {last}", LIMIT_S, every_s=0.1)


@contextmanager
def member(node, name, member_id="worker"):
    """A member of the group `name`, which reads the topic `name`."""
    identity = {"group_id": name, "member_id": member_id}
    settled(node, "ShareGroupHeartbeat v1", **identity, subscribed_topic_names=[name])
    yield
    settled(node, "ShareGroupHeartbeat v1", **identity, member_epoch=-1)


def work(node, name, *accepted):
    """Acquires what there is, and accepts these ranges. Returns the acquired offsets."""
    (topic,) = settled(node, "Metadata v12", topics=named(name))["topics"]
    identity = {"group_id": name, "member_id": "worker"}

    def topics(ranges):
        acks = [{"first_offset": first, "last_offset": last, "acknowledge_types": [ACCEPT]} for first, last in ranges]
        partition = {"partition_index": 0, "acknowledgement_batches": acks}
        return [{"topic_id": topic["topic_id"], "partitions": [partition]}]

    with KafkaConnection(node.ports["kafka"], host=node.host) as wire:
        limits = {"max_wait_ms": 500, "min_bytes": 1, "max_records": 500, "batch_size": 500}

        def acquired():
            fetched = wire.call("ShareFetch v2", **identity, **limits, topics=topics([]))
            return list(zip(values(fetched, "first_offset"), values(fetched, "last_offset"), strict=True))

        ranges = until(acquired, "acquired records", LIMIT_S)
        assert not errors(wire.call("ShareAcknowledge v2", **identity, share_session_epoch=-1, topics=topics(accepted)))
    return [offset for first, last in ranges for offset in range(first, last + 1)]


def queue(cluster, node, name):
    """A group without members that is done with offsets 0, 1, 4 and 5 of ten."""
    cluster.create_topic(name, 1)
    ops.write_history(cluster, name, range(COUNT))
    ask(cluster.nodes[1], "group", "config", name, "share.auto.offset.reset=earliest")
    for one in cluster.brokers():
        Api(one).get("/groups/configs", id=name)
    with member(node, name):
        assert work(node, name, (0, 1), (4, 5)) == list(range(COUNT))


def offsets(node, name):
    return [(row["committed"], row["lag"]) for row in Api(node).get("/groups/offsets", id=name)["items"]]


def test_every_view_has_the_same_lag(cluster, gateway):
    queue(cluster, gateway, "seen")
    with member(gateway, "seen", "a"), member(gateway, "seen", "b"):
        for node in cluster.brokers():
            (group,) = Api(node).get("/groups", search="seen")["items"]
            assert (group["group_type"], group["state"], group["members"], group["lag"]) == ("share", "Stable", 2, 6)
        described = ask(gateway, "group", "describe", "seen")
        assert [one["assignment"] for one in described["members"]] == [{"seen": [0]}] * 2
        assert offsets(gateway, "seen") == [(2, 6)]
        assert list(values(settled(gateway, "ShareGroupDescribe v1", group_ids=["seen"]), "member_id")) == ["a", "b"]
        assert "has members" in rejection(gateway, "group", "reset", "seen", "--to", "earliest")
        assert "has members" in rejection(gateway, "group", "delete", "seen", "--topic", "seen")
    groups = [{"group_id": name, "topics": None} for name in ("x", "seen", "y", "z")]
    answer = settled(gateway, "DescribeShareGroupOffsets v1", groups=groups)
    assert list(values(answer, "group_id")) == ["x", "seen", "y", "z"]
    assert (list(values(answer, "start_offset")), list(values(answer, "lag"))) == ([2], [6])
    cluster.nodes[group["node"]].wait_metric(6, LAG, group="seen")
    cut = [{"name": "seen", "partitions": [{"partition_index": 0, "offset": 4}]}]
    settled(gateway, "DeleteRecords v2", topics=cut, timeout_ms=10_000)
    until(lambda: offsets(gateway, "seen") == [(2, 4)], "a lag without the deleted records", LIMIT_S, every_s=0.1)
    cluster.nodes[group["node"]].wait_metric(4, LAG, group="seen")


def test_offsets_are_reset_and_deleted(cluster, gateway):
    queue(cluster, gateway, "moved")
    (moved,) = ask(gateway, "group", "reset", "moved", "--to", "5")["offsets"]
    assert (moved["previous"], moved["offset"], offsets(gateway, "moved")) == (2, 5, [(5, 5)])
    assert work(gateway, "moved") == [5, 6, 7, 8, 9]
    assert "whole topic" in rejection(gateway, "group", "delete", "moved", "--topic", "moved", "--partition", "0")
    ask(gateway, "group", "delete", "moved", "--topic", "moved")
    assert offsets(gateway, "moved") == []
    assert work(gateway, "moved", (0, 8)) == list(range(COUNT))
    ask(gateway, "group", "delete", "moved")
    assert Api(gateway).get_status("/groups/show", id="moved") == 404
    # A client that only fetches leaves state without a group.
    assert work(gateway, "moved", (0, 8)) == list(range(COUNT))
    settled(gateway, "DeleteGroups v2", groups_names=["moved"])
    assert work(gateway, "moved") == list(range(COUNT))


def test_a_share_group_inherits_nothing_from_a_deleted_consumer_group(cluster, gateway):
    name = "reused"
    queue(cluster, gateway, name)
    ask(gateway, "group", "delete", name)
    topics = [{"name": name, "partitions": [{"partition_index": 0, "committed_offset": 1}]}]
    settled(gateway, "OffsetCommit v8", group_id=name, generation_id_or_member_epoch=-1, topics=topics)
    assert work(gateway, name, (0, 8)) == list(range(COUNT))
    settled(gateway, "DeleteGroups v2", groups_names=[name])
    with member(gateway, name):
        assert work(gateway, name) == list(range(COUNT))


@pytest.mark.parametrize("has_records", [True, pytest.param(False, marks=pytest.mark.long)])
def test_a_restored_group_continues_across_the_gap(cluster, gateway, make_cluster, end_cluster, tmp_path, has_records):
    name = f"kept-{has_records}"
    queue(cluster, gateway, name)
    place = f"file://{tmp_path}" if has_records else tmp_path / "cluster.backup"
    ask(cluster.nodes[1], "backup", "--to" if has_records else "--without-records", place)
    target = make_cluster(f"share-{name}", 1)
    node = target.nodes[1]
    ask(node, "restore", *["--from"][:has_records], place)
    left = [2, 3, 6, 7, 8, 9] if has_records else []
    until(lambda: Api(node).get_status("/groups/show", id=name) == 200, "the restored group", LIMIT_S)
    assert (Api(node).get("/groups/show", id=name)["group_type"], offsets(node, name)) == ("share", [(2, len(left))])
    ops.write_history(target, name, range(1))
    assert offsets(node, name) == [(2, len(left) + 1)]
    new = Api(node).get("/groups/offsets", id=name)["items"][0]["end_offset"] - 1
    assert new > 1 << 32
    if left:
        assert work(node, name, (2, 3), (6, 9))[: len(left)] == left
    with member(node, name):
        assert work(node, name, (new, new)) == [new]
    assert offsets(node, name) == [(new + 1, 0)]
    end_cluster(target)


def test_a_share_group_is_assigned_at_most_once_in_its_assignment_interval(broker):
    def set_interval(ms):
        configs = [{"name": "share.assignment.interval.ms", "value": str(ms)}]
        resource = {"resource_type": 32, "resource_name": "paced", "configs": configs}
        return session.call("IncrementalAlterConfigs v1", resources=[resource])["responses"][0]["error_code"]

    def partitions(member):
        fields = {"group_id": "paced", "member_id": member, "subscribed_topic_names": ["paced"]}
        return session.call("ShareGroupHeartbeat v1", **fields)["assignment"]["topic_partitions"]

    session = Session(broker.ports["kafka"])
    session.topic("paced")
    assert (set_interval(15_001), set_interval(15_000)) == (40, 0)
    assert partitions("first") and not partitions("second")
    assert set_interval(0) == 0 and partitions("second")
