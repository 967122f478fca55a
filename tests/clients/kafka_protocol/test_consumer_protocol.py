"""Java and librdkafka consumers with group.protocol=consumer (KIP-848), alone and beside classic members."""

import itertools
from contextlib import closing

import pytest
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewPartitions, NewTopic

from differential.cases.shapes import GROUP, UNKNOWN_ID, consuming, owning, pairs
from differential.session import Session
from harness import transactional
from harness.consumer_group import LIMIT_S, ConsumerGroup
from harness.kafka_clients import Tools
from harness.wait import until

RESTARTABLE = True
SETTINGS = {
    "group.initial.rebalance.delay.ms": "0",
    "group.consumer.heartbeat.interval.ms": "100",
    "group.consumer.min.heartbeat.interval.ms": "100",
    "group.consumer.min.session.timeout.ms": "1000",
}
PARTITIONS = 6
NUMBERS = itertools.count()
CLIENTS = ["librdkafka", pytest.param("java", marks=pytest.mark.long)]
# Java 4.3.1 throws this if it asks for the metadata of a deleted topic by id, also of Apache Kafka. It can then lose a
# heartbeat response, and stops heartbeating.
JAVA_BUG = "Use errorsByTopicId() when managing topic using topic id"
pytestmark = pytest.mark.timeout(240)


@pytest.fixture
def admin(broker):
    return AdminClient({"bootstrap.servers": broker.bootstrap, "log_level": 0})


@pytest.fixture
def group(broker, admin):
    """A group, and a topic of the same name."""
    name = f"consumers-{next(NUMBERS)}"
    admin.create_topics([NewTopic(name, PARTITIONS, 1)])[name].result(LIMIT_S)
    with closing(ConsumerGroup(broker.bootstrap, broker.directory, name)) as made:
        yield made
        made.assert_orderly()


def produce(group, topic=None, count=PARTITIONS):
    """Writes to each partition in turn, and returns the values."""
    producer = Producer({"bootstrap.servers": group.bootstrap, "enable.idempotence": True})
    values = [str(next(NUMBERS)) for _ in range(count)]
    for index, value in enumerate(values):
        producer.produce(topic or group.name, value, partition=index % PARTITIONS)
    assert producer.flush(LIMIT_S) == 0
    return values


def described(node, group):
    (answer,) = Session(node.ports["kafka"]).call("ConsumerGroupDescribe v1", group_ids=[group.name])["groups"]
    return answer


def stable(node, group):
    until(lambda: described(node, group)["group_state"] == "Stable", lambda: described(node, group), LIMIT_S)
    return described(node, group)


def group_type(broker, group):
    listed = Session(broker.ports["kafka"]).call("ListGroups v5")["groups"]
    return next(one["group_type"] for one in listed if one["group_id"] == group.name)


@pytest.mark.parametrize("client", ["librdkafka", "java"])
def test_members_share_the_topics_that_match_as_these_come_grow_and_go(broker, admin, group, client):
    regex, late, topics = f"^{group.name}(-late)?", f"{group.name}-late", {group.name: PARTITIONS}
    first = group.join("first", client, regex)
    group.wait_balanced(topics)
    values = produce(group)
    group.wait_read(values)
    group.join("second", "librdkafka", regex)
    group.wait_balanced(topics)
    assert [(it["event"], len(it["partitions"])) for it in first.changes] == [("assigned", 6), ("revoked", 3)]
    assert broker.metric("mainstem_consumer_group_rebalances_total") >= 2

    for created in admin.create_topics([NewTopic(late, 1, 1), NewTopic(f"{late}r", 1, 1)]).values():
        created.result(LIMIT_S)
    group.wait_balanced(topics | {late: 1})
    admin.create_partitions([NewPartitions(late, PARTITIONS)])[late].result(LIMIT_S)
    group.wait_balanced(topics | {late: PARTITIONS})
    # librdkafka returns to a partition's start if it gets another assignment while it looks that start up.
    firsts = produce(group, late)
    values += firsts
    group.wait_read(values, firsts)
    group.leave("second")
    group.wait_balanced(topics | {late: PARTITIONS})
    seconds = produce(group, late)
    values += produce(group) + seconds
    group.wait_read(values, firsts + seconds)
    admin.delete_topics([late])[late].result(LIMIT_S)
    left = {(group.name, index) for index in range(PARTITIONS)}
    until(
        lambda: first.read().owned == left or JAVA_BUG in first.driver.log_path.read_text(),
        lambda: f"the deleted topic is revoked: {first.changes} {first.driver.log_tail()}",
        LIMIT_S,
    )


@pytest.mark.parametrize("client", CLIENTS)
def test_a_static_member_restarts_without_a_rebalance(broker, group, client):
    other = group.join("other", "librdkafka", group.name, "range")
    before = group.join("static", client, group.name, "range", instance="one")
    group.wait_balanced({group.name: PARTITIONS})
    epoch, owned, changes = stable(broker, group)["group_epoch"], before.owned, len(other.changes)
    assert owned == {(group.name, index) for index in range(3)}
    group.leave("static")
    after = group.join("static", client, group.name, "range", instance="one")
    group.wait_balanced({group.name: PARTITIONS})
    assert (stable(broker, group)["group_epoch"], after.owned, len(other.changes)) == (epoch, owned, changes)


@pytest.mark.parametrize(
    ("client", "classic"), [("librdkafka", "eager"), pytest.param("java", "cooperative", marks=pytest.mark.long)]
)
def test_a_group_migrates_to_the_consumer_protocol_and_back_while_it_reads(broker, group, client, classic):
    values = []

    def check(wanted):
        group.wait_balanced({group.name: PARTITIONS})
        assert group_type(broker, group) == wanted
        values.extend(produce(group))
        group.wait_read(values)

    group.join("old", client, group.name, classic)
    check("classic")
    group.join("new", client, group.name)
    check("consumer")
    group.join("late", "librdkafka", group.name, classic)
    check("consumer")
    assert sorted(member["member_type"] for member in stable(broker, group)["members"]) == [0, 0, 1]
    group.leave("old")
    check("consumer")
    group.leave("new")
    check("classic")


def test_a_restart_keeps_epochs_and_assignments_and_a_dead_member_expires(broker, group):
    survivor = group.join("survivor", "librdkafka", group.name)
    group.join("victim", "librdkafka", group.name)
    group.wait_balanced({group.name: PARTITIONS})
    before, changes = stable(broker, group), len(survivor.changes)
    resource = {"resource_type": GROUP, "resource_name": group.name}
    change = resource | {"configs": pairs({"consumer.session.timeout.ms": "4000"})}
    Session(broker.ports["kafka"]).call("IncrementalAlterConfigs v1", resources=[change])
    group.kill("victim")
    broker.kill()
    broker.start()
    assert stable(broker, group) == before
    # Well below the broker's session timeout of 45 s.
    until(lambda: len(survivor.read().owned) == PARTITIONS, "the group's session timeout", 30)
    assert [it["event"] for it in survivor.changes[changes:]] == ["assigned"]
    assert broker.metric("mainstem_consumer_group_members_expired_total") == 1
    group.wait_read(produce(group))


def test_requests_cannot_multiply_memory(broker):
    call = Session(broker.ports["kafka"]).call
    joined = call("ConsumerGroupHeartbeat v1", **consuming("greedy", "a", "absent"))
    assert len(call("ConsumerGroupDescribe v1", group_ids=["greedy"] * 1000)["groups"]) == 1
    owned = owning(UNKNOWN_ID, *range(1_000_001))
    beat = {"group_id": "greedy", "member_id": "a", "member_epoch": joined["member_epoch"]}
    assert "at most 1000000 partitions" in call("ConsumerGroupHeartbeat v1", **beat, **owned)["error_message"]
    assert call("ConsumerGroupHeartbeat v1", **beat | {"member_epoch": -1})["error_code"] == 0


@pytest.mark.long
def test_kafkas_tools_describe_and_configure_a_consumer_group(broker, group):
    group.join("only", "librdkafka", group.name)
    group.wait_balanced({group.name: PARTITIONS})
    with closing(Tools(broker, broker.directory)) as tools:
        command = "org.apache.kafka.tools.consumer.group.ConsumerGroupCommand"
        state = tools.run(command, "--describe", "--state", "--group", group.name).text
        assert state.split()[-3:] == ["uniform", "Stable", "1"]
        assert group.name in tools.run(command, "--list", "--type", "consumer").text
        entity = ("kafka.admin.ConfigCommand", "--entity-type", "groups", "--entity-name", group.name)
        tools.run(*entity, "--alter", "--add-config", "consumer.heartbeat.interval.ms=200")
        assert "consumer.heartbeat.interval.ms=200" in tools.run(*entity, "--describe").text


@pytest.mark.long
def test_records_are_copied_exactly_once_through_rebalances_and_a_coordinator_failover(make_cluster, end_cluster):
    cluster = make_cluster("consumers", 3, SETTINGS)
    topics = {"source": PARTITIONS}
    cluster.create_topic("source", PARTITIONS)
    cluster.create_topic("sink", 1)
    with closing(ConsumerGroup(cluster.bootstrap, cluster.directory, "source")) as group:
        for client in ("java", "librdkafka"):
            group.join(client, client, "source", sink="sink")
            # One at a time: partitions that a member has not yet reported as owned move without a revocation.
            group.wait_balanced(topics)
        coordinator = cluster.nodes[cluster.coordinator(group.name)]
        before = stable(coordinator, group)
        values = produce(group, count=60)
        until(group.values, "the first copy", LIMIT_S)
        coordinator.kill()
        until(lambda: cluster.coordinator(group.name) != coordinator.number, "a new coordinator", LIMIT_S)
        assert stable(cluster.nodes[cluster.coordinator(group.name)], group) == before
        group.join("third", "librdkafka", "source", sink="sink")
        values += produce(group, count=60)
        group.wait_balanced(topics)
        values += produce(group, count=60)
        group.leave("librdkafka")

        def copied():
            return [value for _, value in transactional.read(cluster.bootstrap, "sink", 1)]

        until(lambda: set(group.values()) == set(values), "all records are read", LIMIT_S)
        until(lambda: set(copied()) == set(values), "all records are copied", LIMIT_S)
        assert sorted(copied()) == sorted(values)
        group.assert_orderly()
    coordinator.start()
    cluster.wait_formed()
    end_cluster(cluster)
