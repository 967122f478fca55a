"""Any node answers for the whole cluster, and says what it could not reach."""

from contextlib import closing

import pytest
from confluent_kafka import Consumer

from harness import operations, tier
from harness.api import Api, Rejected, Tail, as_kafka, commit, committed, values
from harness.device import Device
from harness.gateways import Gateways
from harness.kafka_clients import Confluent
from harness.kafka_connection import KafkaConnection
from harness.records import Record
from harness.wait import until

LIMIT_S = 60.0
SETTINGS = {"group.initial.rebalance.delay.ms": "0"}
ONE = [{"value": {"text": "one"}}]


@pytest.fixture(scope="module")
def cluster(make_cluster):
    return make_cluster("api-cluster", 3, SETTINGS)


@pytest.fixture(scope="module")
def api(cluster):
    """Node 3, which gets no partition of these tests and coordinates none of their groups."""
    return Api(cluster.nodes[3])


def create(cluster, name, *assignments):
    operations.create(cluster.nodes[1], name, *assignments)
    for node in cluster.running():
        until(lambda node=node: Api(node).get_status("/topics/show", name=name) == 200, f"{name} is known")
    api = Api(cluster.nodes[3])
    until(lambda: api.get("/topics/show", name=name)["records"] is not None, f"the leaders have opened {name}")


def group_at(cluster, number, prefix):
    """A group id that this node coordinates."""
    with KafkaConnection(cluster.nodes[1].ports["kafka"]) as connection:

        def find():
            names = (f"{prefix}-{index}" for index in range(50))
            found = ((name, connection.call("FindCoordinator v1", key=name, key_type=0)) for name in names)
            return next((name for name, answer in found if answer["node_id"] == number), None)

        return until(find, f"a group of node {number}", LIMIT_S)


def test_topics_and_records_of_other_nodes(cluster, api):
    create(cluster, "far", [1, 2], [2, 1])
    kafka, tail = Confluent(cluster, cluster.directory), Tail(api, filter="far/#")
    kafka.produce("far", [Record(value[:9], value) for value in tier.numbered(20)], "zstd")
    api.post("/records/produce", topic="far", records=[{"key": {"text": f"{number}"}} for number in range(10)])
    expected = sorted(kafka.consume(["far"])["far"], key=lambda record: record.partition)
    assert len(expected) == 30 and as_kafka(tail.expect(30)) == expected
    assert as_kafka(api.records(topic="far", limit=4)) == expected
    assert as_kafka(reversed(api.records(filter="far/+", limit=4, direction="backward"))) == expected
    assert as_kafka(api.records(topic="far", time_ms=1)) == expected
    first = api.get("/records", topic="far", limit=11)
    assert as_kafka(first["items"] + Api(cluster.nodes[1]).records(topic="far", cursor=first["next"])) == expected
    ends = kafka.end_offsets(["far"])
    assert [
        (one["leader"], one["replicas"], one["end_offset"]) for one in api.items("/topics/partitions", name="far")
    ] == [(one.leader, one.replicas, ends["far", index]) for index, one in sorted(cluster.topic("far").items())]
    (active,) = api.items("/topics/segments", name="far", partition=0)
    assert sorted(one["node"] for one in active["copies"]) == [1, 2]
    assert api.get("/topics/show", name="far")["records"] == 30


def test_a_time_is_found_in_partitions_that_this_node_has_never_read(cluster, api):
    create(cluster, "timed", [1], [2])
    for partition in (0, 1):
        api.post("/records/produce", topic="timed", partition=partition, records=ONE)
    moved = api.post("/groups/reset", id="timed", topic="timed", to={"time_ms": 2**50}, dry_run=True)
    assert [one["offset"] for one in moved["offsets"]] == [1, 1]
    page = api.get("/records", topic="timed", time_ms=1)
    assert (len(page["items"]), page["unavailable"]) == (2, [])


def test_a_topic_can_be_used_as_soon_as_it_is_created(cluster, api):
    assert api.post("/topics/create", name="spread", partitions=6)["replication_factor"] == 3
    for partition in range(6):
        api.post("/records/produce", topic="spread", partition=partition, records=ONE)
    api.post("/records/produce", topic="implied", records=ONE)
    assert [len(api.records(topic=name)) for name in ("spread", "implied")] == [6, 1]
    assert api.post("/cluster/remove", node=2, validate_only=True)["state"] == "active"


def test_groups_of_other_nodes(cluster, api):
    create(cluster, "work", [1])
    api.post("/records/produce", topic="work", records=ONE * 9)
    idle, live = group_at(cluster, 1, "team-idle"), group_at(cluster, 2, "team-live")
    commit(cluster, idle, "work", {0: 2})
    commit(cluster, live, "work", {0: 5})
    with closing(Consumer({**cluster.librdkafka(), "group.id": live, "enable.auto.commit": False})) as consumer:
        consumer.subscribe(["work"])
        assert consumer.poll(LIMIT_S).offset() == 5
        listed = api.items("/groups", search="team-", limit=1)
        assert [(one["id"], one["node"], one["members"], one["lag"]) for one in listed] == [
            (idle, 1, 0, 7),
            (live, 2, 1, 4),
        ]
        assert [one["assignment"] for one in api.items("/groups/members", id=live)] == [{"work": [0]}]
        assert [one["member_id"] for one in api.items("/groups/offsets", id=live)] == [consumer.memberid()]
        assert api.post_status("/groups/reset", id=live, to="latest") == 409
    api.post("/groups/reset", id=idle, to="latest")
    assert committed(cluster, idle, "work", 1) == [9]


def test_a_gateway_answers_too(cluster):
    create(cluster, "edge", [1], [2])
    with Gateways(cluster) as gateways:
        api = Api(gateways.add())
        tail, device = Tail(api, filter="edge/#"), Device(cluster.nodes[2]).start()
        device.publish("edge/a/b", b"kept", retain=True)
        device.stop()
        api.post("/records/produce", topic="edge", records=ONE)
        assert sorted(values(tail.expect(2))) == [b"kept", b"one"]
        api.post("/groups/reset", id="edge", topic="edge", to="earliest")
        assert [one["lag"] for one in api.items("/groups", search="edge")] == [2]
        until(lambda: [one["topic"] for one in api.items("/mqtt/retained/tree", parent="edge")] == ["edge/a"], "edge/a")
        assert sorted(one["node"] for one in api.get("/traffic")["items"]) == [1, 2, 3, api.node.number]
        api.node.stop()


def test_with_a_node_down_the_rest_is_served_and_a_cursor_catches_up(cluster, api):
    create(cluster, "half", [1], [2])
    create(cluster, "safe", [2, 1])
    for topic, partition in (("half", 0), ("half", 1), ("safe", 0)):
        api.post("/records/produce", topic=topic, partition=partition, records=ONE * 2)
    group = group_at(cluster, 2, "moved")
    commit(cluster, group, "half", {0: 1, 1: 1})
    cluster.nodes[2].kill()
    until(lambda: api.get("/topics/show", name="half")["leaderless"] == 1, "node 2 is gone", LIMIT_S)
    until(lambda: api.get("/records", topic="safe")["items"], "the failover of `safe`", LIMIT_S)

    assert api.get("/topics/show", name="half")["records"] is None
    partitions = api.items("/topics/partitions", name="half")
    assert [(one["leader"], one["end_offset"]) for one in partitions] == [(1, 2), (None, None)]
    assert [one["live"] for one in api.items("/topics/segments", name="half", partition=1)[0]["copies"]] == [False]
    page = api.get("/records", topic="half")
    assert [one["partition"] for one in page["items"]] == [0, 0]
    assert [(one["topic"], one["partition"]) for one in page["unavailable"]] == [("half", 1)]
    assert values(api.records(topic="safe", direction="backward")) == [b"one"] * 2
    traffic = api.get("/traffic")
    assert sorted(one["node"] for one in traffic["items"]) == [1, 3]
    assert 2 in [one["node"] for one in traffic["unreachable"]]

    def lags():
        try:
            return [one["lag"] for one in api.items("/groups/offsets", id=group)]
        except Rejected as rejected:
            assert rejected.status == 503

    assert until(lags, "a new coordinator", LIMIT_S) == [1, None]
    assert api.get("/groups/show", id=group)["lag"] is None

    cluster.nodes[2].start()
    until(lambda: api.get("/topics/show", name="half")["records"] == 4, "node 2 is back", LIMIT_S)
    assert [(one["partition"], one["offset"]) for one in api.records(topic="half", cursor=page["next"])] == [
        (1, 0),
        (1, 1),
    ]


def test_a_clean_stop_leaves_a_partition_with_its_only_replica(cluster, api):
    create(cluster, "single", [2])
    api.post("/records/produce", topic="single", records=ONE)
    cluster.nodes[2].stop()
    until(lambda: api.get("/cluster/status")["leaderless"] > 0, "node 2 is gone", LIMIT_S)
    assert [(one["leader"], one["replicas"]) for one in api.items("/topics/partitions", name="single")] == [(None, [2])]

    cluster.nodes[2].start()
    until(lambda: api.get("/topics/show", name="single")["records"] == 1, "node 2 is back", LIMIT_S)
