"""Transactions with real clients: outcomes, fencing, timeouts, offsets, crashes and fail-over."""

import asyncio
import base64
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from confluent_kafka import KafkaException

from differential.batches import HEADER
from differential.cases.shapes import TOPIC, pairs
from differential.cases.transactor import Transactor
from differential.session import Session
from harness import process
from harness.transactional import LIMIT_S, Aiokafka, Driven, Librdkafka, expect, read
from harness.wait import until

RESTARTABLE = True
PARTITIONS = 3
CLIENTS = ("librdkafka", "java", "aiokafka", "kafkajs")
UNSTABLE_OFFSET_COMMIT = 88


def records(label, each=2):
    return [(partition, f"{label}-{number}") for partition in range(PARTITIONS) for number in range(each)]


@pytest.fixture(scope="module")
def wire(broker):
    return Session(broker.ports["kafka"])


@pytest.fixture
def topic(request, wire):
    """A new topic. Its name also serves as the transactional id and the group id."""
    name = request.node.name.replace("[", "-").rstrip("]")
    wire.topic(name, PARTITIONS)
    return name


@pytest.fixture(scope="module")
def producer_of(broker):
    """A function that starts a producer: producer_of(client, transactional id)."""
    commands = {
        "java": process.java("TransactionDriver", broker.bootstrap),
        "kafkajs": process.node("transactions.js", broker.bootstrap),
    }
    drivers = {}

    def start(client, name):
        if client == "librdkafka":
            return Librdkafka(broker.bootstrap, name)
        if client == "aiokafka":
            return Aiokafka(runner, broker.bootstrap, name)
        if client not in drivers:
            drivers[client] = process.Driver(commands[client], broker.directory / f"{client}.log")
        return Driven(drivers[client], name)

    with asyncio.Runner() as runner:
        yield start
    for driver in drivers.values():
        driver.kill()


def describe(wire, name):
    return wire.call("DescribeTransactions v0", transactional_ids=[name])["transaction_states"][0]


def stable_offsets(wire, group):
    """The error codes and the sum of the committed offsets of the topic that has the group's name."""
    asked = [{"name": group, "partition_indexes": list(range(PARTITIONS))}]
    response = wire.call("OffsetFetch v7", group_id=group, topics=asked, require_stable=True)
    found = [partition for topic in response["topics"] for partition in topic["partitions"]]
    codes = {response["error_code"], *(partition["error_code"] for partition in found)} - {0}
    return codes, sum(max(partition["committed_offset"], 0) for partition in found)


@pytest.mark.parametrize("client", CLIENTS)
def test_only_committed_records_are_read(broker, wire, producer_of, topic, client):
    producer = producer_of(client, topic)
    producer.write(topic, records("first"))
    producer.commit()
    producer.write(topic, records("aborted"))
    producer.abort()
    producer.write(topic, records("last"))
    assert read(broker.bootstrap, topic, PARTITIONS) == records("first")
    assert len(read(broker.bootstrap, topic, PARTITIONS, "read_uncommitted")) == 3 * len(records(""))
    producer.commit()
    expect(broker.bootstrap, topic, PARTITIONS, records("first") + records("last"))
    # Only the Java client uses transaction version 2, which bumps the epoch at each end.
    assert describe(wire, topic)["producer_epoch"] == (3 if client == "java" else 0)


@pytest.mark.parametrize("client", CLIENTS)
def test_a_new_producer_fences_the_old_one(broker, producer_of, topic, client):
    zombie = producer_of(client, topic)
    zombie.write(topic, records("zombie"))
    successor = producer_of(client, topic)
    successor.write(topic, records("successor"))
    with pytest.raises(Exception, match="(?i)fenced|epoch"):
        zombie.commit()
    successor.commit()
    expect(broker.bootstrap, topic, PARTITIONS, records("successor"))


@pytest.mark.parametrize("client", ["librdkafka", "java"])
def test_offsets_commit_and_abort_with_their_records(broker, wire, producer_of, topic, client):
    target, source = f"{topic}-copy", records("source")
    wire.topic(target, PARTITIONS)
    producer = producer_of(client, topic)
    producer.write(topic, source)
    producer.commit()
    for end, wanted in ((producer.commit, 2), (producer.abort, 3), (producer.commit, len(source) - 2)):
        producer.copy(topic, target, wanted)
        assert stable_offsets(wire, topic)[0] == {UNSTABLE_OFFSET_COMMIT}
        end()
    expect(broker.bootstrap, target, PARTITIONS, source)


def test_an_abandoned_transaction_is_aborted_at_its_timeout(broker, wire, topic):
    before = broker.metric("mainstem_transactions_total", result="timed_out")
    other = Librdkafka(broker.bootstrap, f"{topic}-other")
    idle = Transactor(wire, topic, timeout_ms=1000)
    wire.call("Produce v12", **idle.produce(topic))
    other.write(topic, records("behind"))
    other.commit()
    expect(broker.bootstrap, topic, PARTITIONS, records("behind"))
    assert wire.call("EndTxn v3", **idle.identity(committed=True))["error_code"] == 90
    broker.wait_metric(before + 1, "mainstem_transactions_total", result="timed_out")


def test_no_marker_reaches_a_recreated_topic(wire, topic):
    producer = Transactor(wire, topic)
    wire.call("Produce v12", **producer.produce(topic))
    wire.call("DeleteTopics v5", topic_names=[topic], timeout_ms=30_000)
    wire.topic(topic)
    assert wire.call("EndTxn v5", **producer.identity(committed=True))["error_code"] == 0
    producer.settle()
    latest = [{"name": topic, "partitions": [{"partition_index": 0, "timestamp": -1}]}]
    assert wire.call("ListOffsets v1", replica_id=-1, topics=latest)["topics"][0]["partitions"][0]["offset"] == 0


def test_transactions_survive_a_crash(broker, wire, topic):
    """One is resumed with its saved id and epoch, as by Flink, and one is fenced."""
    resumed, fenced = Transactor(wire, topic), Transactor(wire, f"{topic}-fenced")
    wire.call("Produce v12", **fenced.produce(topic, value=b"fenced"))
    wire.call("Produce v12", **resumed.produce(topic, value=b"resumed"))
    wire.call("TxnOffsetCommit v5", **resumed.txn_offset_commit(topic, topic, 5))
    broker.kill()
    broker.start()
    assert stable_offsets(wire, topic) == ({UNSTABLE_OFFSET_COMMIT}, 0)
    assert resumed.retried("EndTxn v5", **resumed.identity(committed=True))["error_code"] == 0
    # Right behind the outcome, so that the next start writes the markers, or repeats them.
    broker.kill()
    broker.start()
    assert resumed.retried("EndTxn v5", **resumed.identity(committed=True))["error_code"] == 0
    assert read(broker.bootstrap, topic, PARTITIONS) == []
    Transactor(wire, fenced.name)
    expect(broker.bootstrap, topic, PARTITIONS, [(0, "resumed")])
    assert stable_offsets(wire, topic) == (set(), 5)


def test_idle_ids_expire_and_open_transactions_do_not(make_broker):
    interval = "transaction.remove.expired.transaction.cleanup.interval.ms"
    node = make_broker("expiring-ids", {"transactional.id.expiration.ms": "2000", interval: "50"})
    wire = Session(node.ports["kafka"])
    wire.topic("t")

    def begin():
        """On a slow machine the id may expire first."""
        producer = Transactor(wire, "busy")
        wire.call("Produce v12", **producer.produce("t"))
        return producer if producer.state() == "Ongoing" else None

    busy = until(begin, "an open transaction", LIMIT_S)
    idle = Transactor(wire, "idle")
    until(lambda: describe(wire, "idle")["error_code"] == 105, "the idle id expires", LIMIT_S)
    assert busy.state() == "Ongoing"
    assert Transactor(wire, "idle").id != idle.id
    node.stop()


@pytest.mark.long
def test_state_and_offsets_survive_compaction(make_broker):
    node = make_broker("compacted-state", {"log.cleaner.backoff.ms": "50"}, restartable=True)
    wire = Session(node.ports["kafka"])
    wire.topic("g", PARTITIONS)
    producer = Transactor(wire, "compacted")

    def commit_offset(offset, end):
        wire.call("TxnOffsetCommit v5", **producer.txn_offset_commit("g", "g", offset))
        if end is not None:
            producer.epoch = producer.retried("EndTxn v5", **producer.identity(committed=end))["producer_epoch"]

    def compact(topic):
        """Aborts transactions until a further segment of the topic is compacted."""
        configs = pairs({"segment.bytes": "16384", "min.cleanable.dirty.ratio": "0", "delete.retention.ms": "0"})
        resource = {"resource_type": TOPIC, "resource_name": topic, "configs": configs}
        assert wire.call("IncrementalAlterConfigs v1", resources=[resource])["responses"][0]["error_code"] == 0
        partitions = [{"partition": index, "partition_max_bytes": 1 << 20} for index in range(16)]

        def is_compacted():
            for _ in range(20):
                commit_offset(6, False)
            (found,) = wire.call("Fetch v12", topics=[{"topic": topic, "partitions": partitions}])["responses"]
            (used,) = (one for one in found["partitions"] if one["high_watermark"] > 0)
            # Each batch had one record, and takes at least its header.
            return len(used["records"]) < used["high_watermark"] * HEADER.size / 2

        until(is_compacted, f"the compaction of {topic}", LIMIT_S)

    commit_offset(5, True)
    compact("__consumer_offsets")
    compact("__transaction_state")
    commit_offset(7, None)
    node.restart()
    assert producer.retried("EndTxn v5", **producer.identity(committed=False))["error_code"] == 0
    producer.settle()
    assert stable_offsets(wire, "g") == (set(), 5)
    node.stop()


def coordinator_of(cluster, name):
    wire = Session(cluster.running()[0].ports["kafka"])
    return wire.call("FindCoordinator v1", key=name, key_type=1)["node_id"]


def test_an_open_transaction_commits_after_its_coordinator_is_killed(request, make_cluster, end_cluster):
    cluster = make_cluster("transactions", 3)
    cluster.create_topic("t", PARTITIONS)
    producer = Librdkafka(cluster.bootstrap, "moved")
    producer.write("t", records("aborted"))
    producer.abort()
    # Version 2, where each leader adds its partition at the coordinator.
    java = process.Driver(process.java("TransactionDriver", cluster.bootstrap), cluster.directory / "java.log")
    request.addfinalizer(java.kill)
    other = Driven(java, "other")
    other.write("t", records("java"))
    producer.write("t", records("before"))
    first = coordinator_of(cluster, "moved")
    # A replicated coordinator confirms its leadership before a final error.
    stranger = Session(cluster.nodes[first].ports["kafka"])
    ending = {"transactional_id": "moved", "producer_id": 10**12}
    until(lambda: stranger.call("EndTxn v3", **ending)["error_code"] == 49, "INVALID_PRODUCER_ID_MAPPING", LIMIT_S)
    cluster.nodes[first].kill()
    producer.send("t", records("after"))
    producer.commit()
    other.commit()
    assert coordinator_of(cluster, "moved") != first
    expect(cluster.bootstrap, "t", PARTITIONS, records("java") + records("before") + records("after"))
    cluster.nodes[first].start()
    cluster.wait_formed()
    end_cluster(cluster)


def settle(end):
    """Repeats a commit or an abort while its error is retriable. Returns whether it succeeded."""
    while True:
        try:
            end()
        except KafkaException as error:
            if error.args[0].retriable():
                continue
            assert error.args[0].txn_requires_abort(), error
            return False
        return True


@pytest.mark.long
def test_transactions_stay_atomic_while_each_node_is_killed(make_cluster, end_cluster):
    cluster = make_cluster("transactions-killed", 3)
    cluster.create_topic("t", PARTITIONS)
    committed, stopping = [], threading.Event()

    def run(producer):
        number = 0
        while not stopping.is_set():
            number += 1
            producer.client.begin_transaction()
            producer.send("t", records(number))
            if number % 3 and settle(producer.commit):
                committed.extend(records(number))
            else:
                assert settle(producer.abort)

    def progress():
        known = len(committed)
        until(lambda: work.done() and work.result() or len(committed) > known + 100, "more commits", LIMIT_S)

    with ThreadPoolExecutor() as pool:
        work = pool.submit(run, Librdkafka(cluster.bootstrap, "busy"))
        try:
            for node in cluster.nodes.values():
                progress()
                node.kill()
                progress()
                node.start()
                cluster.wait_whole("t")
        finally:
            stopping.set()
        work.result()
    expect(cluster.bootstrap, "t", PARTITIONS, committed)
    end_cluster(cluster)


@pytest.mark.long
def test_kafkas_tools_show_and_abort_a_transaction(broker, wire, topic):
    producer = Transactor(wire, topic)
    wire.call("Produce v12", **producer.produce(topic))
    driver = process.Driver(process.java("Tools"), broker.directory / "tools.log")

    def run(tool, *arguments):
        line = ["--bootstrap-server", broker.bootstrap, *arguments]
        answer = driver.ask(limit_s=90, arguments=line, **{"class": f"org.apache.kafka.tools.{tool}"})
        assert answer["code"] == 0, answer["err"]
        return base64.b64decode(answer["out"]).decode()

    def row(*arguments):
        return run("TransactionsCommand", *arguments).splitlines()[-1].split()

    try:
        assert row("list", "--transactional-id-pattern", topic) == [topic, "1", str(producer.id), "Ongoing"]
        assert row("describe", "--transactional-id", topic)[-1] == f"{topic}-0"
        partition = ("--topic", topic, "--partition", "0")
        assert row("describe-producers", *partition)[-1] == "0"
        run("TransactionsCommand", "abort", *partition, "--start-offset", "0")
        assert row("describe-producers", *partition)[-1] == "None"
        assert "FinalizedVersionLevel: 2" in run("FeatureCommand", "describe")
        formatter = "org.apache.kafka.tools.consumer.TransactionLogMessageFormatter"
        reading = ("--topic", "__transaction_state", "--from-beginning", "--timeout-ms", "8000")
        assert f'"topic":"{topic}"' in run("consumer.ConsoleConsumer", *reading, "--formatter", formatter)
    finally:
        driver.kill()
