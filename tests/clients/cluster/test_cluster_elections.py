"""Leader elections on request, and the quorum and the replicas as each broker of a cluster describes them."""

import pytest

from differential.batches import Record, batch
from differential.cases.operating import METADATA_LOG
from differential.cases.shapes import named, position, records
from harness.kafka_connection import KafkaConnection, errors, values
from harness.wait import until

pytestmark = pytest.mark.default_timers

LIMIT_S = 60.0
PREFERRED, UNCLEAN = 0, 1
PREFERRED_NOT_AVAILABLE, ELIGIBLE_NOT_AVAILABLE, NOT_NEEDED = 80, 83, 84


def call(node, what, **fields):
    with KafkaConnection(node.ports["kafka"]) as connection:
        return connection.call(what, **fields)


def create(node, name, *assignments, **configs):
    topic = {
        "name": name,
        "num_partitions": -1,
        "replication_factor": -1,
        "assignments": [{"partition_index": n, "broker_ids": ids} for n, ids in enumerate(assignments)],
        "configs": [{"name": key.replace("_", "."), "value": value} for key, value in configs.items()],
    }
    assert not errors(call(node, "CreateTopics v7", topics=[topic], timeout_ms=30_000))


def described(node, name):
    return call(node, "DescribeTopicPartitions v0", topics=named(name))["topics"][0]["partitions"]


def wait_for(node, name, condition, what):
    def holds():
        partitions = described(node, name)
        return partitions and all(map(condition, partitions))

    until(holds, lambda: f"{what}: {described(node, name)}", LIMIT_S, every_s=0.1)


def elect(node, kind, **partitions):
    """(topic, partition) -> its result. Without partitions, elects all."""
    asked = [{"topic": name, "partitions": indexes} for name, indexes in partitions.items()] or None
    response = call(node, "ElectLeaders v2", election_type=kind, topic_partitions=asked, timeout_ms=15_000)
    assert response["error_code"] == 0, response
    topics = response["replica_election_results"]
    return {(topic["topic"], one["partition_id"]): one for topic in topics for one in topic["partition_result"]}


def codes(results):
    return [result["error_code"] for result in results.values()]


def write(node, name, value, partition=0):
    request = records(name, batch(Record(value=value)), partition)
    until(lambda: not errors(call(node, "Produce v12", **request)), f"{name} takes a record", LIMIT_S)


def stored(node, name):
    """The first batches of partition 0."""
    request = position(name)
    until(lambda: not errors(call(node, "Fetch v12", **request)), f"{name} is readable", LIMIT_S)
    return b"".join(values(call(node, "Fetch v12", **request), "records"))


def test_a_preferred_election_gives_a_restarted_broker_its_partitions_back(make_cluster, end_cluster):
    cluster = make_cluster("elections-preferred", 3)
    one, two, three = cluster.brokers()
    create(one, "t", [3, 1, 2], [3, 2, 1], [1, 2, 3], min_insync_replicas="2", retention_ms="-1")
    write(three, "t", b"before")
    three.stop()
    wait_for(one, "t", lambda it: it["leader_id"] in (1, 2), "others lead")
    wait_for(one, "t", lambda it: it["offline_replicas"] == [3] and len(it["replica_nodes"]) == 3, "one is offline")
    assert codes(elect(two, PREFERRED, t=[0, 1, 2])) == [PREFERRED_NOT_AVAILABLE, PREFERRED_NOT_AVAILABLE, NOT_NEEDED]
    three.start()
    wait_for(one, "t", lambda it: len(it["isr_nodes"]) == 3, "all are in sync")
    assert [it["replica_nodes"][0] for it in described(one, "t")] == [3, 3, 1]
    assert 3 not in [it["leader_id"] for it in described(one, "t")]
    # The broker that leads nothing for the moment gets only its share of a new topic.
    new = {"name": "new", "num_partitions": 9, "replication_factor": 3}
    assert not errors(call(one, "CreateTopics v7", topics=[new], timeout_ms=30_000))
    assert [it["leader_id"] for it in described(one, "new")].count(3) <= 4

    assert codes(elect(one, PREFERRED, t=[0, 1, 2])) == [0, 0, NOT_NEEDED]
    assert [it["leader_id"] for it in described(one, "t")] == [3, 3, 1]
    assert b"before" in stored(three, "t")
    assert not [key for key in elect(three, PREFERRED) if key[0] == "t"]

    def sizes(node):
        response = call(node, "DescribeLogDirs v4", topics=[{"topic": "t", "partitions": [0]}])
        return list(values(response, "partition_size"))

    size = len(batch(Record(value=b"before")))
    until(lambda: [sizes(node) for node in cluster.brokers()] == [[size]] * 3, "each broker has the record", LIMIT_S)
    end_cluster(cluster)


def test_every_broker_describes_the_quorum_of_a_leader_that_serves_no_clients(make_cluster, end_cluster):
    cluster = make_cluster("elections-quorum", 1, {"process.roles": "controller"})
    brokers = [cluster.add({"process.roles": "broker"}).start() for _ in range(2)]
    cluster.wait_formed()

    def members(node):
        response = call(node, "DescribeQuorum v2", topics=[METADATA_LOG])
        assert not errors(response), response
        (log,) = response["topics"][0]["partitions"]
        assert (log["leader_id"], list(values(log["current_voters"], "replica_id"))) == (1, [1])
        assert list(values(response["nodes"], "port")) == [cluster.nodes[1].ports["cluster"]]
        return {it["replica_id"]: it for it in log["current_voters"] + log["observers"]}

    def is_caught_up(node):
        seen = members(node).values()
        return len({it["log_end_offset"] for it in seen}) == 1 and min(values([*seen], "last_caught_up_timestamp")) > 0

    for node in brokers:
        assert list(members(node)) == [1, 2, 3]
        until(lambda node=node: is_caught_up(node), "all have the whole log", LIMIT_S)
    brokers[1].kill()
    create(brokers[0], "t", [2])

    def lags(field):
        seen = members(brokers[0])
        return seen[3][field] < seen[2][field]

    for field in ("log_end_offset", "last_fetch_timestamp", "last_caught_up_timestamp"):
        until(lambda field=field: lags(field), f"{field} of the dead node lags", LIMIT_S)
    end_cluster(cluster)


@pytest.mark.long
def test_an_unclean_election_gives_up_a_broker_only_if_nothing_else_waits_for_it(make_cluster, end_cluster):
    cluster = make_cluster("elections-unclean", 3)
    one, two, three = cluster.brokers()
    create(one, "t", [1, 2], [1, 2], min_insync_replicas="1", retention_ms="-1")
    create(one, "single", [1])
    write(one, "t", b"replicated")
    two.stop()
    wait_for(one, "t", lambda it: it["isr_nodes"] == [1], "broker 2 has left the ISR")
    write(one, "t", b"only on broker 1")
    assert codes(elect(three, UNCLEAN, t=[0])) == [NOT_NEEDED]
    one.kill()
    two.start()
    wait_for(three, "t", lambda it: it["leader_id"] == -1, "nobody leads")
    assert codes(elect(three, PREFERRED, t=[0])) == [PREFERRED_NOT_AVAILABLE]

    def why_rejected(**partitions):
        results = elect(three, UNCLEAN, **partitions)
        assert set(codes(results)) == {ELIGIBLE_NOT_AVAILABLE}
        return results["t", 0]["error_message"]

    # The internal topics need broker 1 too, until they have two other replicas in sync.
    until(lambda: "single-0 waits for it too" in why_rejected(t=[0, 1], single=[0]), "single blocks", LIMIT_S, 0.2)
    assert not errors(call(three, "DeleteTopics v6", topics=named("single"), timeout_ms=30_000))
    until(lambda: "t-1 waits for it too" in why_rejected(t=[0]), "t-1 blocks", LIMIT_S, 0.2)
    until(lambda: codes(elect(three, UNCLEAN, t=[0, 1])) == [0, 0], "both are elected", LIMIT_S, 0.2)

    leader = cluster.nodes[described(three, "t")[0]["leader_id"]]
    write(leader, "t", b"after")
    kept = stored(leader, "t")
    assert b"replicated" in kept and b"only on broker 1" not in kept
    one.start()
    cluster.wait_formed()
    end_cluster(cluster)
