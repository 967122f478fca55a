"""Kafka clients that know only gateways: what they are told, and that every kind of request works."""

import itertools
import json
import socket
from contextlib import closing

import pytest
from confluent_kafka import Producer

from differential.batches import Record as WireRecord
from differential.batches import batch, read
from differential.cases.shapes import committing, joining, named, position, quota, records
from harness import process, tier, transactional
from harness.consumer_group import ConsumerGroup
from harness.gateways import Gateways
from harness.kafka_clients import PRODUCERS, Confluent, Tools
from harness.kafka_connection import KafkaConnection, errors, values
from harness.records import Record
from harness.wait import until

SETTINGS = {
    "group.initial.rebalance.delay.ms": "0",
    "group.consumer.heartbeat.interval.ms": "100",
    "group.consumer.min.heartbeat.interval.ms": "100",
}
PARTITIONS = 6
LIMIT_S = 60
NUMBERS = itertools.count()
OFFSET_OUT_OF_RANGE, INVALID_RECORD, UNKNOWN_LEADER_EPOCH = 1, 87, 75
TOOLS = "org.apache.kafka.tools."
long = pytest.mark.long
pytestmark = pytest.mark.timeout(240)


@pytest.fixture(scope="module")
def store(make_store):
    return make_store("gateway-kafka")


@pytest.fixture(scope="module")
def cluster(make_cluster, store):
    cluster = make_cluster("gateway-kafka", 3, store.settings(SETTINGS))
    yield cluster
    cluster.kill()


@pytest.fixture(scope="module")
def gateways(cluster):
    with Gateways(cluster) as gateways:
        gateways.add()
        gateways.add()
        yield gateways


@pytest.fixture
def wire(gateways):
    """A connection to the first gateway, which takes any request."""
    with connect(gateways.nodes[0]) as connection:
        yield connection


@pytest.fixture
def topic(gateways):
    return create(gateways)


def connect(node, client_id="test"):
    return KafkaConnection(node.ports["kafka"], client_id=client_id)


def settled(connection, what, **fields):
    """The first response without an error."""
    last = []

    def response():
        last[:] = [connection.call(what, **fields)]
        return not errors(last[0]) and last[0]

    return until(response, lambda: f"{what} succeeds: {last}", LIMIT_S)


def ends(topic, partitions=PARTITIONS):
    """Of ListOffsets."""
    asked = [{"partition_index": index, "timestamp": -1} for index in range(partitions)]
    return {"replica_id": -1, "topics": [{"name": topic, "partitions": asked}]}


def create(gateways, partitions=PARTITIONS, config=None):
    """A topic that all gateways can read."""
    name = f"topic-{next(NUMBERS)}"
    tier.create_topic(gateways, name, partitions, {"retention.ms": "-1", **(config or {})}, 3)
    for node in gateways.running():
        with connect(node) as connection:
            settled(connection, "ListOffsets v7", **ends(name, partitions))
    return name


def to_all(topic, data, acks=-1):
    """Of Produce: the same batch for each partition."""
    partitions = [{"index": index, "records": data} for index in range(PARTITIONS)]
    return {"acks": acks, "timeout_ms": 30_000, "topic_data": [{"name": topic, "partition_data": partitions}]}


def by_partition(response, index, field):
    return dict(zip(values(response, index), values(response, field), strict=True))


def offsets(response):
    """The base offsets of the fetched batches."""
    return [one["base_offset"] for data in values(response, "records") for one in read(data or b"")]


def wait_tail(connection, topic, end):
    def has_all():
        return max(values(connection.call("Fetch v12", **position(topic)), "high_watermark")) >= end

    until(has_all, f"the gateway's tail of {topic} ends at {end}", LIMIT_S)


def total(nodes, metric, **labels):
    return sum(node.metric(f"mainstem_{metric}", **labels) for node in nodes)


def test_gateways_name_only_gateways_and_agree(cluster, gateways):
    topic, keys = create(gateways, 24), [f"key-{number}" for number in range(40)]
    ports = {node.number: node.ports["kafka"] for node in gateways.nodes}
    seen = []
    for node in gateways.nodes:
        with connect(node) as connection:
            metadata = connection.call("Metadata v12", topics=named(topic))
            described = connection.call("DescribeCluster v2", endpoint_type=1, include_fenced_brokers=True)
            paged = connection.call("DescribeTopicPartitions v0", topics=named(topic))
            found = [settled(connection, "FindCoordinator v4", key_type=kind, coordinator_keys=keys) for kind in (0, 1)]
        assert by_partition(metadata, "node_id", "port") == by_partition(described, "broker_id", "port") == ports
        assert by_partition(found, "node_id", "port") == ports
        assert metadata["controller_id"] == described["controller_id"] in ports
        leaders = by_partition(metadata, "partition_index", "leader_id")
        assert leaders == by_partition(paged, "partition_index", "leader_id") and set(leaders.values()) == set(ports)
        for response, field in itertools.product((metadata, paged), ("replica_nodes", "isr_nodes")):
            assert by_partition(response, "partition_index", field) == {at: [one] for at, one in leaders.items()}
        seen.append((metadata, found))
    assert seen[0] == seen[1]
    with connect(cluster.nodes[1]) as direct:
        real = settled(direct, "Metadata v12", topics=named(topic))
    assert set(values(real, "node_id")) == set(cluster.nodes)
    assert list(values(real, "leader_epoch")) == list(values(metadata, "leader_epoch"))


@pytest.mark.parametrize(
    "kind", [pytest.param(kind, id=kind.name, marks=[long] * (kind is not Confluent)) for kind in PRODUCERS]
)
def test_each_client_reads_what_it_has_produced(cluster, gateways, topic, kind):
    sent = [Record(b"key-%d" % number, b"value-%d" % number) for number in range(12)]
    fetches = total(cluster.running(), "kafka_requests_total", api="Fetch")
    with closing(kind(gateways.nodes[0], cluster.directory)) as client:
        client.produce(topic, sent)
        found = client.consume([topic])[topic]
    assert sorted((it.key, it.value) for it in found) == sorted((it.key, it.value) for it in sent)
    assert total(cluster.running(), "kafka_requests_total", api="Fetch") == fetches


def test_pipelined_requests_for_several_leaders_keep_their_order(cluster, wire, topic):
    assert len({partition.leader for partition in cluster.topic(topic).values()}) > 1
    producer = wire.call("InitProducerId v4", transactional_id=None, producer_id=-1, producer_epoch=-1)["producer_id"]

    def numbered(number):
        return batch(producer_id=producer, producer_epoch=0, base_sequence=number)

    acks = [(-1, 1, 0)[number % 3] for number in range(40)]
    for number, ack in enumerate(acks):
        wire.send("Produce v9", **to_all(topic, numbered(number), ack))
        if ack == 0:
            wire.in_flight.pop()
    for number in (number for number, ack in enumerate(acks) if ack):
        response = wire.receive()
        assert len(response["responses"]) == 1 and not errors(response)
        assert list(values(response, "index")) == list(range(PARTITIONS))
        assert set(values(response, "base_offset")) == {number}
    # A retry is recognised.
    assert set(values(wire.call("Produce v9", **to_all(topic, numbered(39))), "base_offset")) == {39}
    listed = wire.call("ListOffsets v7", **ends(topic))
    assert list(values(listed, "partition_index")) == list(range(PARTITIONS)) and set(values(listed, "offset")) == {40}
    asked = [{"name": topic, "partition_indexes": list(range(PARTITIONS))}]
    assert list(values(wire.call("DescribeProducers v0", topics=asked), "last_sequence")) == [39] * PARTITIONS


def test_errors_come_back_for_their_partitions_and_close_a_connection_without_acks(gateways, wire):
    topic = create(gateways, 1, {"cleanup.policy": "compact"})
    keyless = batch(WireRecord(), WireRecord(key=None))
    response = wire.call("Produce v12", **to_all(topic, keyless))
    assert by_partition(response, "index", "error_code") == {0: INVALID_RECORD} | dict.fromkeys(range(1, PARTITIONS), 3)
    assert list(values(response, "batch_index")) == [1]
    wire.send("Produce v12", **records(topic, keyless, acks=0))
    assert wire.is_closed()


@long
def test_requests_and_responses_larger_than_a_message_between_nodes_pass(gateways, wire):
    topic = create(gateways, 1, {"max.message.bytes": str(10 << 20)})
    data = batch(WireRecord(value=b"x" * (9 << 20)))
    twice = records(topic, data) | {"timeout_ms": 60_000}
    twice["topic_data"][0]["partition_data"] *= 2
    assert list(values(wire.call("Produce v9", **twice), "base_offset")) == [0, 1]
    for offset in (0, 1):
        (found,) = values(settled(wire, "Fetch v12", **position(topic, offset)), "records")
        assert found[21:] == data[21:]
    metadata = bytes(range(256)) * 3000
    joined = wire.call("JoinGroup v3", **joining(topic, protocol_type="any", protocols=[{"metadata": metadata}]))
    assert [member["metadata"] for member in joined["members"]] == [metadata]


def test_fetch_keeps_its_limits_its_session_and_its_range(gateways, wire):
    topic, data = create(gateways, 1), batch()
    assert not errors(settled(wire, "Fetch v12", **position(topic)))
    for _ in range(5):
        wire.call("Produce v9", **records(topic, data))
    wait_tail(wire, topic, 5)
    assert offsets(wire.call("Fetch v12", **position(topic, 1))) == [1, 2, 3, 4]
    assert offsets(wire.call("Fetch v12", **position(topic, 1, partition_max_bytes=2 * len(data) + 1))) == [1, 2]
    assert offsets(wire.call("Fetch v12", max_bytes=1, **position(topic, 3))) == [3]
    assert errors(wire.call("Fetch v12", **position(topic, 6))) == {OFFSET_OUT_OF_RANGE}
    assert errors(wire.call("Fetch v12", **position(topic, current_leader_epoch=99))) == {UNKNOWN_LEADER_EPOCH}
    session = wire.call("Fetch v12", session_epoch=0, **position(topic, 5))["session_id"]
    wire.send("Fetch v12", session_id=session, session_epoch=1, min_bytes=2 * len(data), max_wait_ms=50_000)
    with connect(gateways.nodes[1], "other") as other:
        for _ in range(2):
            other.call("Produce v9", **records(topic, data))
    assert offsets(wire.receive()) == [5, 6]
    deleted = wire.call("DeleteRecords v2", topics=[{"name": topic, "partitions": [{"offset": 3}]}], timeout_ms=30_000)
    assert list(values(deleted, "low_watermark")) == [3]
    until(lambda: errors(wire.call("Fetch v12", **position(topic, 2))) == {OFFSET_OUT_OF_RANGE}, "a new start", LIMIT_S)


def test_hundreds_of_waiting_joins_block_nothing_and_end_with_their_clients(cluster, gateways, wire, topic):
    def waiting():
        began = total(cluster.running(), "kafka_requests_total", api="JoinGroup")
        return began - total(cluster.running(), "kafka_request_seconds_count", api="JoinGroup")

    # This member never joins again, so the rebalance does not end.
    first = settled(wire, "JoinGroup v3", **joining(topic))
    before, count = waiting(), 300
    connections = [connect(gateways.nodes[0]) for _ in range(count)]
    for connection in connections:
        connection.send("JoinGroup v3", **joining(topic))
    until(lambda: waiting() - before == count, lambda: f"all wait: {waiting()}", LIMIT_S, every_s=0.1)
    beat = wire.call("Heartbeat v3", group_id=topic, member_id=first["member_id"], generation_id=first["generation_id"])
    assert errors(beat) == {27}
    assert not errors(wire.call("Produce v9", **to_all(topic, batch())))
    for connection in connections:
        connection.socket.close()
    until(lambda: waiting() == before, lambda: f"none waits: {waiting()}", LIMIT_S, every_s=0.1)


def test_groups_and_transactions_of_all_coordinators_are_described_and_listed_once(gateways, wire, topic):
    names = sorted(f"{topic}-{number}" for number in range(12))
    for name in names:
        settled(wire, "OffsetCommit v8", generation_id_or_member_epoch=-1, **committing(name, topic, 7))
        settled(wire, "FindCoordinator v3", key_type=1, key=name)
        settled(wire, "InitProducerId v1", transactional_id=name, transaction_timeout_ms=60_000)
    for what, field in (("ListGroups v4", "group_id"), ("ListTransactions v1", "transactional_id")):
        listed = []
        for node in gateways.nodes:
            with connect(node) as connection:
                listed += values(settled(connection, what), field)
        assert sorted(name for name in listed if name in names) == names
    fetched = settled(wire, "OffsetFetch v8", groups=[{"group_id": name, "topics": None} for name in names])
    assert by_partition(fetched, "group_id", "committed_offset") == dict.fromkeys(names, 7)
    described = settled(wire, "DescribeGroups v5", groups=names)
    assert by_partition(described, "group_id", "group_state") == dict.fromkeys(names, "Empty")
    assert list(values(settled(wire, "DescribeTransactions v0", transactional_ids=names), "transactional_id")) == names
    assert list(values(settled(wire, "DeleteGroups v2", groups_names=names), "group_id")) == names


@pytest.mark.parametrize("client", ["librdkafka", pytest.param("java", marks=long)])
@pytest.mark.parametrize("protocol", ["eager", "uniform"])
def test_members_of_a_group_share_a_topic(cluster, gateways, topic, client, protocol):
    with closing(ConsumerGroup(gateways.bootstrap, cluster.directory, topic)) as group:
        for name in ("first", "second"):
            group.join(name, client, topic, protocol)
        group.wait_balanced({topic: PARTITIONS})
        producer = Producer({**gateways.librdkafka(), "enable.idempotence": True})
        sent = [str(number) for number in range(30)]
        for number, value in enumerate(sent):
            producer.produce(topic, value, partition=number % PARTITIONS)
        assert producer.flush(LIMIT_S) == 0
        group.wait_read(sent)
        group.assert_orderly()
        kinds = [kind for node in gateways.nodes for kind in group_types(node, topic)]
        assert kinds == ["consumer" if protocol == "uniform" else "classic"]


def group_types(node, name):
    with connect(node) as connection:
        return [one["group_type"] for one in settled(connection, "ListGroups v5")["groups"] if one["group_id"] == name]


def test_the_coordinator_sees_the_clients_id_and_address(gateways, wire):
    with connect(gateways.nodes[0], "far") as member:
        address = member.socket.getpeername()
        member.socket.close()
        member.socket = socket.create_connection(address, LIMIT_S, ("127.0.0.2", 0))
        settled(member, "JoinGroup v3", **joining("seen"))
    (seen,) = wire.call("DescribeGroups v5", groups=["seen"])["groups"][0]["members"]
    assert (seen["client_id"], seen["client_host"]) == ("far", "/127.0.0.2")


@pytest.mark.parametrize("client", ["librdkafka", pytest.param("java", marks=long)])
def test_a_transactional_loop_copies_each_record_once(request, cluster, gateways, topic, client):
    if client == "java":
        driver = process.Driver(process.java("TransactionDriver", gateways.bootstrap), cluster.directory / "java.log")
        request.addfinalizer(driver.kill)
        producer = transactional.Driven(driver, topic)
    else:
        producer = transactional.Librdkafka(gateways.bootstrap, topic)
    target, source = create(gateways), [(number % PARTITIONS, f"value-{number}") for number in range(12)]
    producer.write(topic, [(0, "aborted")])
    producer.abort()
    producer.write(topic, source)
    producer.commit()
    for end, count in ((producer.commit, 2), (producer.abort, 3), (producer.commit, 10)):
        producer.copy(topic, target, count)
        end()
    transactional.expect(gateways.bootstrap, target, PARTITIONS, source)


def test_quotas_are_charged_once_at_the_gateway(cluster, gateways, wire, topic):
    assert not errors(wire.call("AlterClientQuotas v1", entries=[quota({"client-id": topic}, producer_byte_rate=1000)]))
    with connect(gateways.nodes[0], topic) as limited:
        response = limited.call("Produce v9", **records(topic, batch(WireRecord(value=b"x" * 100_000))))
    assert not errors(response) and 89_000 <= response["throttle_time_ms"] <= 90_000
    with connect(cluster.nodes[cluster.topic(topic)[0].leader], topic) as direct:
        assert direct.call("Produce v9", **records(topic, batch()))["throttle_time_ms"] == 0


@long
def test_tiered_history_comes_from_the_store_and_not_from_brokers(cluster, gateways):
    topic, sent = create(gateways, 1, tier.TOPIC), tier.numbered(200)
    tier.produce(gateways, topic, sent)
    for node in [*cluster.running(), *gateways.nodes]:
        tier.wait_dropped(node, topic, 150)
    before = [total(nodes, "tier_cache_bytes") for nodes in (cluster.running(), gateways.nodes)]
    assert tier.consume(gateways, topic, len(sent)) == sent
    assert total(cluster.running(), "tier_cache_bytes") == before[0]
    assert total(gateways.nodes, "tier_cache_bytes") - before[1] >= sum(map(len, sent[:150]))


@long
def test_kafkas_tools_work(cluster, gateways, tmp_path):
    topic, ids = "by-tools", [str(node.number) for node in gateways.nodes]
    with closing(Tools(gateways, cluster.directory)) as tools:

        def run(tool, *arguments):
            return tools.run(tool if tool.startswith("kafka.") else TOOLS + tool, *map(str, arguments)).text

        run("TopicCommand", "--create", "--topic", topic, "--partitions", PARTITIONS, "--replication-factor", 3)
        for index in range(PARTITIONS):
            tier.produce(gateways, topic, [b"a", b"b"], index)
        assert run("TopicCommand", "--describe", "--topic", topic).count("Leader: 10") == PARTITIONS
        assert run("TopicCommand", "--describe", "--unavailable-partitions", "--under-replicated-partitions") == ""
        assert sorted(run("GetOffsetShell", "--topic", topic).split()) == [f"{topic}:{n}:2" for n in range(PARTITIONS)]
        reading = ("--topic", topic, "--group", topic, "--from-beginning", "--max-messages", 2 * PARTITIONS)
        assert sorted(run("consumer.ConsoleConsumer", *reading).split()) == ["a"] * PARTITIONS + ["b"] * PARTITIONS
        groups = "consumer.group.ConsumerGroupCommand"
        assert run(groups, "--list").split().count(topic) == 1
        assert run(groups, "--describe", "--group", topic).count(f"{topic} ") >= PARTITIONS
        run(groups, "--reset-offsets", "--group", topic, "--topic", topic, "--to-earliest", "--execute")
        run(groups, "--delete", "--group", topic)
        run("kafka.admin.ConfigCommand", "--alter", "--topic", topic, "--add-config", "retention.ms=7200000")
        assert "node.id=101" in run("kafka.admin.ConfigCommand", "--describe", "--broker", ids[0], "--all")
        cuts = tmp_path / "cuts.json"
        partitions = [{"topic": topic, "partition": index, "offset": 1} for index in range(PARTITIONS)]
        cuts.write_text(json.dumps({"version": 1, "partitions": partitions}))
        assert run("DeleteRecordsCommand", "--offset-json-file", cuts).count("low_watermark: 1") == PARTITIONS
        versions = run("BrokerApiVersionsCommand")
        assert all(f"(id: {one} " in versions for one in ids) and "(id: 1 " not in versions
        assert all(f'"broker":{one}' in run("LogDirsCommand", "--describe") for one in ids)
        run("LeaderElectionCommand", "--election-type", "preferred", "--all-topic-partitions")
        run("TopicCommand", "--delete", "--topic", topic)
