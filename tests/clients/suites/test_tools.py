"""Apache Kafka's command-line tools against three nodes, with their output checked."""

import json
import re
from contextlib import closing

import pytest
from confluent_kafka import Producer

from harness import process
from harness.cluster_drill import EVENTS, SHARED, ClusterDrill
from harness.secured_cluster import SecuredCluster
from harness.wait import until
from suites.console import PACKAGE, Console

SOFTWARE = "The command-line tools of Apache Kafka 4.3.1"
CHECKS = "The output of each tool on three nodes; leader elections under load"

LIMIT_S = 90.0
T0 = 1_700_000_000_000


@pytest.fixture(scope="module")
def cluster(make_cluster):
    cluster = make_cluster("tools", 3)
    yield cluster
    cluster.stop()


@pytest.fixture(scope="module")
def kafka(cluster):
    with closing(Console(cluster.bootstrap, cluster.directory)) as console:
        yield console


@pytest.fixture
def topic(request, cluster):
    """A topic with the name of the test, and three partitions on all nodes."""
    name = re.sub(r"\W+", "-", request.node.name.removeprefix("test_")).replace("_", "-").strip("-")
    cluster.create_topic(name, 3, config={"retention.ms": "-1"})
    cluster.wait_whole(name)
    return name


def fill(cluster, topic, count):
    """Writes `count` records to each partition, a second apart from T0 on. Returns their values."""
    producer = Producer(cluster.librdkafka() | {"enable.idempotence": True})
    sent, failures = [], []
    for number in range(count):
        for partition in range(3):
            sent.append(str(number * 3 + partition))
            at = {"partition": partition, "timestamp": T0 + number * 1000}
            producer.produce(topic, sent[-1], on_delivery=lambda error, _: failures.append(error), **at)
    assert producer.flush(LIMIT_S) == 0 and not any(failures)
    return sent


def eventually(run, condition):
    """Another broker may answer before it has applied a change. Returns the output that meets the condition."""
    seen = []

    def holds():
        seen.append(run())
        return condition(seen[-1])

    until(holds, lambda: f"the expected output, not:\n{seen[-1]}", LIMIT_S, every_s=0.2)
    return seen[-1]


def fields(line):
    """`Name: value` pairs between tabs."""
    pairs = (field.partition(":") for field in line.strip().split("\t"))
    return {name: value.strip() for name, _, value in pairs}


def partitions(kafka, topic):
    lines = kafka.attempt("topics", "--describe", "--topic", topic).lines
    return [fields(line) for line in lines if "Partition: " in line]


def offsets(kafka, topic, time="latest"):
    return [int(line.split(":")[2]) for line in kafka("get-offsets", "--topic", topic, "--time", time).lines]


def consume(kafka, topic, count, *options):
    reading = ("--topic", topic, "--from-beginning", "--max-messages", count, "--timeout-ms", 60_000)
    return kafka("console-consumer", *reading, *options).lines


# === topics and configs ===


def test_topics(kafka):
    assignment = ("--replica-assignment", "2:3:1,3:1:2")
    created = kafka("topics", "--create", "--topic", "life", *assignment, "--config", "retention.ms=60000")
    assert created.lines == ["Created topic life."]
    assert "already exists" in kafka.fails("topics", "--create", "--topic", "life")
    described = eventually(lambda: partitions(kafka, "life"), lambda rows: len(rows) == 2)
    assert [(row["Leader"], row["Replicas"], row["Isr"], row["Elr"]) for row in described] == [
        ("2", "2,3,1", "2,3,1", ""),
        ("3", "3,1,2", "3,1,2", ""),
    ]
    heading = fields(eventually(lambda: kafka.attempt("topics", "--describe", "--topic", "life"), is_success).lines[0])
    assert (heading["PartitionCount"], heading["ReplicationFactor"]) == ("2", "3")
    assert "retention.ms=60000" in heading["Configs"]
    by_id = eventually(lambda: kafka.attempt("topics", "--describe", "--topic-id", heading["TopicId"]), is_success)
    assert fields(by_id.lines[0]) == heading

    kafka("topics", "--alter", "--topic", "life", "--partitions", 7)
    paged = ("--describe", "--topic", "life", "--partition-size-limit-per-response", 2)
    eventually(lambda: re.findall(r"Partition: (\d)", kafka("topics", *paged).out), lambda it: it == list("0123456"))
    assert "7" in kafka.fails("topics", "--alter", "--topic", "life", "--partitions", 3)
    assert "number of brokers" in kafka.fails("topics", "--create", "--topic", "wide", "--replication-factor", 4)
    assert "life" in kafka("topics", "--list").lines
    kafka("topics", "--delete", "--topic", "life")
    eventually(lambda: kafka("topics", "--list").lines, lambda names: "life" not in names)


def is_success(output):
    return output.code == 0


@pytest.mark.parametrize(
    ("entity", "key", "value"),
    [
        (("--entity-type", "topics", "--entity-name", "configured"), "retention.bytes", "1234567"),
        (("--entity-type", "brokers", "--entity-name", "2"), "log.retention.bytes", "2345678"),
        (("--entity-type", "brokers", "--entity-default"), "message.max.bytes", "2000000"),
        (("--entity-type", "users", "--entity-name", "alice"), "producer_byte_rate", "1024"),
        (("--entity-type", "clients", "--entity-name", "reader"), "consumer_byte_rate", "2048"),
        (("--entity-type", "ips", "--entity-name", "192.0.2.1"), "connection_creation_rate", "10"),
        (("--entity-type", "groups", "--entity-name", "configured"), "consumer.session.timeout.ms", "50000"),
    ],
    ids=["topic", "broker", "all-brokers", "user", "client", "ip", "group"],
)
def test_configs(kafka, entity, key, value):
    kafka("topics", "--create", "--topic", "configured", "--if-not-exists")
    kafka("configs", *entity, "--alter", "--add-config", f"{key}={value}")
    # Without a name, the tool lists the entities of the type.
    for described in (entity, entity[:2]):
        eventually(lambda it=described: kafka("configs", *it, "--describe").out, lambda out: f"{key}={value}" in out)
    assert key in kafka.fails("configs", *entity, "--alter", "--add-config", f"{key}=soon")
    kafka("configs", *entity, "--alter", "--delete-config", key)
    eventually(lambda: kafka("configs", *entity, "--describe").out, lambda out: f"{key}={value}" not in out)


def test_configs_of_a_broker_and_its_loggers(kafka):
    assert "node.id=3 " in kafka("configs", "--broker", 3, "--describe", "--all").out
    assert "root=" in kafka("configs", "--broker-logger", 3, "--describe").out


# === records ===


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_console_producer_and_consumer(kafka, topic, protocol):
    sent = [f"h:{number}\tkey-{number % 7}\tvalue {number}" for number in range(200)]
    parsed = ("--reader-property", "parse.key=true", "--reader-property", "parse.headers=true")
    kafka("console-producer", "--topic", topic, "--compression-codec", "zstd", *parsed, stdin="\n".join(sent))
    printed = ("--formatter-property", "print.key=true", "--formatter-property", "print.headers=true")
    got = consume(kafka, topic, len(sent), *printed, "--command-property", f"group.protocol={protocol}")

    def by_key(lines):
        return sorted(lines, key=lambda line: line.split("\t")[1])

    assert by_key(got) == by_key(sent)


def test_get_offsets_and_delete_records(cluster, kafka, topic):
    fill(cluster, topic, 10)
    expected = {"latest": 10, "earliest": 0, "max-timestamp": 9, "earliest-local": 0, T0 + 3500: 4}
    assert {time: offsets(kafka, topic, time) for time in expected} == {t: [n] * 3 for t, n in expected.items()}
    deletions = [{"topic": topic, "partition": 0, "offset": 4}, {"topic": topic, "partition": 2, "offset": -1}]
    deleted = kafka("delete-records", "--offset-json-file", kafka.json_file({"version": 1, "partitions": deletions}))
    assert sorted(re.findall(r"-(\d)\tlow_watermark: (\d+)", deleted.out)) == [("0", "4"), ("2", "10")]
    assert offsets(kafka, topic, "earliest") == [4, 0, 10]
    left = kafka("console-consumer", "--topic", topic, "--partition", 0, "--offset", "earliest", "--max-messages", 6)
    assert left.lines == [str(number * 3) for number in range(4, 10)]


def test_log_dirs(cluster, kafka, topic):
    fill(cluster, topic, 100)

    def sizes():
        (described,) = kafka("log-dirs", "--describe", "--topic-list", topic).objects
        found = {}
        for broker in described["brokers"]:
            (directory,) = broker["logDirs"]
            assert (directory["logDir"], directory["error"]) == (str(cluster.nodes[broker["broker"]].data_dir), None)
            found[broker["broker"]] = {one["partition"]: one["size"] for one in directory["partitions"]}
        return found

    found = eventually(sizes, lambda found: found[1] == found[2] == found[3])
    assert sorted(found[1]) == [f"{topic}-{index}" for index in range(3)]
    assert all(size > 100 * len("123") for size in found[1].values())


def test_verifiable_producer_and_consumer(kafka, topic):
    produced = kafka("verifiable-producer", "--topic", topic, "--max-messages", 2000, "--repeating-keys", 50).objects
    reading = ("--topic", topic, "--group-id", topic, "--max-messages", 2000, "--verbose")
    consumed = kafka("verifiable-consumer", *reading).objects

    def placed(events, name):
        return sorted((it["partition"], it["offset"], it["key"], it["value"]) for it in events if it["name"] == name)

    assert len(placed(produced, "producer_send_success")) == 2000
    assert placed(consumed, "record_data") == placed(produced, "producer_send_success")
    commits = [event["success"] for event in consumed if event["name"] == "offsets_committed"]
    assert commits and all(commits)


def test_producer_and_consumer_perf_tests(kafka, topic):
    load = ("--topic", topic, "--num-records", 20_000, "--record-size", 100, "--throughput", -1)
    assert kafka("producer-perf-test", *load).lines[-1].startswith("20000 records sent")
    assert sum(offsets(kafka, topic)) == 20_000
    transactional = ("--transactional-id", topic, "--transaction-duration-ms", 100)
    assert kafka("producer-perf-test", *load, *transactional).lines[-1].startswith("20000 records sent")
    heading, row = kafka("consumer-perf-test", "--topic", topic, "--num-records", 40_000, "--timeout", 60_000).lines
    assert dict(zip(heading.split(", "), row.split(", "), strict=True))["data.consumed.in.nMsg"] == "40000"


def test_e2e_latency(kafka, topic):
    done = kafka("e2e-latency", "--topic", topic, "--num-records", 200, "--producer-acks", "all", "--record-size", 64)
    assert "Percentiles: 50th" in done.out and sum(offsets(kafka, topic)) == 200


# === groups ===


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_consumer_groups_and_groups(cluster, kafka, topic, protocol):
    fill(cluster, topic, 10)
    group = ("--group", topic)

    def positions():
        rows = kafka("consumer-groups", "--describe", *group).table
        return sorted((row["PARTITION"], row["CURRENT-OFFSET"], row["LOG-END-OFFSET"], row["LAG"]) for row in rows)

    def reset(*how):
        return kafka.attempt("consumer-groups", "--reset-offsets", *group, "--topic", topic, *how, "--execute")

    options = ("--topic", topic, "--group-id", topic, "--group-protocol", protocol)
    member = process.Driver(kafka.command("verifiable-consumer", *options), cluster.directory / f"{topic}.log")
    try:
        eventually(lambda: kafka("consumer-groups", "--list").lines, lambda groups: topic in groups)
        eventually(lambda: kafka("consumer-groups", "--describe", *group, "--state").out, lambda out: "Stable" in out)
        eventually(positions, lambda rows: rows == [(index, "10", "10", "0") for index in "012"])
        (row,) = kafka("consumer-groups", "--describe", *group, "--members").table
        assert row["#PARTITIONS"] == "3"
        assert {"GROUP": topic, "TYPE": protocol.title(), "PROTOCOL": "consumer"} in kafka("groups", "--list").table
        assert topic in kafka("consumer-groups", "--list", "--state", "stable", "--type", protocol).out
        assert "inactive" in reset("--to-earliest").text
        assert "GroupNotEmptyException" in kafka.attempt("consumer-groups", "--delete", *group).text
    finally:
        member.terminate()
    eventually(lambda: kafka("consumer-groups", "--describe", *group, "--state").out, lambda out: "Empty" in out)

    moves = [
        (("--to-earliest",), 0),
        (("--shift-by", 7), 7),
        (("--to-datetime", "2023-11-14T22:13:22.500Z"), 3),
        (("--to-latest",), 10),
        (("--to-offset", 8), 8),
    ]
    for how, offset in moves:
        assert [row["NEW-OFFSET"] for row in reset(*how).table] == [str(offset)] * 3
        assert positions() == [(index, str(offset), "10", str(10 - offset)) for index in "012"]
    kafka("consumer-groups", "--delete-offsets", *group, "--topic", f"{topic}:1")
    assert [row[0] for row in positions()] == ["0", "2"]
    assert "was successful" in kafka("consumer-groups", "--delete", *group).out
    assert topic not in kafka("consumer-groups", "--list").lines


def test_streams_application_reset_and_the_offsets_formatter(cluster, kafka, topic):
    fill(cluster, topic, 5)
    internal = "app-store-changelog"
    cluster.create_topic(internal, 1)
    consume(kafka, topic, 15, "--group", "app")
    kafka("streams-application-reset", "--application-id", "app", "--input-topics", topic, "--to-offset", 2)
    rows = kafka("consumer-groups", "--describe", "--group", "app").table
    assert [row["CURRENT-OFFSET"] for row in rows] == ["2"] * 3
    eventually(lambda: kafka("topics", "--list").lines, lambda names: internal not in names)
    reading = ("--topic", "__consumer_offsets", "--from-beginning", "--timeout-ms", 20_000)
    log = kafka("console-consumer", *reading, "--formatter", f"{PACKAGE}.consumer.OffsetsMessageFormatter").out
    assert re.findall(rf'"group":"app","topic":"{topic}".*?"offset":(\d+)', log)[-3:] == ["2"] * 3


# === transactions ===


def test_transactional_message_copier(cluster, kafka, topic):
    sent = fill(cluster, topic, 300)
    cluster.create_topic("copied", 3)
    copying = ("--input-topic", topic, "--input-partition", 0, "--output-topic", "copied", "--consumer-group", topic)
    transactions = ("--transactional-id", topic, "--transaction-size", 20, "--enable-random-aborts")
    kafka("transactional-message-copier", *copying, *transactions, "--use-group-metadata")
    assert consume(kafka, "copied", 300, "--isolation-level", "read_committed") == sent[::3]


def test_transactions(cluster, kafka, topic):
    producer = Producer(cluster.librdkafka() | {"transactional.id": topic, "transaction.timeout.ms": 600_000})
    producer.init_transactions(LIMIT_S)
    producer.begin_transaction()
    producer.produce(topic, "open", partition=1)
    assert producer.flush(LIMIT_S) == 0
    partition = ("--topic", topic, "--partition", 1)

    def described():
        (row,) = kafka("transactions", "describe", "--transactional-id", topic).table
        return row

    def open_at():
        rows = kafka("transactions", "describe-producers", *partition).table
        return [row["CurrentTransactionStartOffset"] for row in rows]

    (listed,) = kafka("transactions", "list", "--transactional-id-pattern", topic).table
    assert (listed["TransactionState"], listed["ProducerId"]) == ("Ongoing", described()["ProducerId"])
    assert (described()["TopicPartitions"], open_at()) == (f"{topic}-1", ["0"])
    assert kafka("transactions", "find-hanging", "--topic", topic, "--max-transaction-timeout", 0).table == []
    kafka("transactions", "forceTerminateTransaction", "--transactionalId", topic)
    eventually(open_at, lambda starts: starts == ["None"])
    assert described()["TransactionState"] != "Ongoing"


def test_share_groups(cluster, kafka, topic):
    group = ("--group", "workers")
    sent = fill(cluster, topic, 10)
    kafka("configs", "--alter", *group, "--add-config", "share.auto.offset.reset=earliest")

    def work(count):
        reading = ("--topic", topic, *group, "--max-messages", count, "--timeout-ms", 60_000)
        return sorted(kafka("console-share-consumer", *reading).lines)

    def positions():
        return [(row["START-OFFSET"], row["LAG"]) for row in kafka("share-groups", "--describe", *group).table]

    assert work(30) == sorted(sent)
    eventually(positions, lambda rows: rows == [("10", "0")] * 3)
    assert "workers" in kafka("share-groups", "--list").lines
    assert {"GROUP": "workers", "TYPE": "Share", "PROTOCOL": "share"} in kafka("groups", "--list").table
    eventually(lambda: kafka("share-groups", "--describe", *group, "--state").out, lambda out: "Empty" in out)
    kafka("share-groups", "--reset-offsets", *group, "--topic", topic, "--to-earliest", "--execute")
    assert positions() == [("0", "10")] * 3
    assert work(30) == sorted(sent)
    assert "Successful" in kafka("share-groups", "--delete-offsets", *group, "--topic", topic).out
    assert "was successful" in kafka("share-groups", "--delete", *group).out
    assert "workers" not in kafka("share-groups", "--list").lines


# === the cluster ===


def test_cluster_and_broker_api_versions(cluster, kafka):
    assert re.fullmatch(r"Cluster ID: [\w-]{22}", kafka("cluster", "cluster-id").lines[0])
    endpoints = {row["ID"]: f"{row['HOST']}:{row['PORT']}" for row in kafka("cluster", "list-endpoints").table}
    assert endpoints == {str(number): node.bootstrap for number, node in cluster.nodes.items()}
    assert "stop it first" in kafka.fails("cluster", "unregister", "--id", 2)
    versions = kafka("broker-api-versions").out
    for api in ("Produce(0): 0 to 13 [usable: 13]", "Fetch(1): 4 to 18 [usable: 18]", "ShareFetch(78): 1 to 2"):
        assert versions.count(api) == 3


def test_features(kafka):
    levels = dict(re.findall(r"Feature: (\S+).*FinalizedVersionLevel: (\S+)", kafka("features", "describe").out))
    assert levels.pop("metadata.version") == "4.0-IV3"
    assert levels == {"group.version": "1", "mainstem.version": "9", "share.version": "1", "transaction.version": "2"}
    assert "was upgraded to 2" in kafka("features", "upgrade", "--feature", "transaction.version=2").out
    assert "never downgrades" in kafka.fails("features", "disable", "--feature", "transaction.version")
    assert "does not have this feature" in kafka.fails("features", "upgrade", "--feature", "streams.version=1")


def test_metadata_quorum(cluster, kafka):
    status = dict(re.findall(r"(\w+): +(.*)", kafka("metadata-quorum", "describe", "--status").out))
    assert status["LeaderId"] == str(cluster.controller()) and int(status["HighWatermark"]) > 0
    assert kafka("cluster", "cluster-id").lines == [f"Cluster ID: {status['ClusterId']}"]
    assert re.findall(r"CONTROLLER://([^\"]+)", status["CurrentVoters"]) == cluster.seeds
    rows = eventually(
        lambda: kafka("metadata-quorum", "describe", "--replication").table,
        lambda rows: all(row["Lag"] == "0" and int(row["LastCaughtUpTimestamp"]) > T0 for row in rows),
    )
    assert [row["Status"] for row in rows] == ["Leader", "Follower", "Follower"]
    assert len({row["DirectoryId"] for row in rows}) == 3
    assert kafka("metadata-quorum", "describe", "--replication", "--human-readable").out.count("ms ago") == 6


def test_a_stopped_broker_is_shown_and_cannot_be_elected(cluster, kafka):
    kafka("topics", "--create", "--topic", "away", "--replica-assignment", "3:1:2", "--config", "min.insync.replicas=2")
    kafka("topics", "--create", "--topic", "offline", "--replica-assignment", "3")
    eventually(lambda: partitions(kafka, "offline"), bool)
    cluster.nodes[3].stop()
    try:
        eventually(lambda: kafka("topics", "--describe", "--unavailable-partitions").out, lambda out: "offline" in out)
        assert "away" in kafka("topics", "--describe", "--at-min-isr-partitions").out
        assert "away" in kafka("topics", "--describe", "--under-replicated-partitions").out
        states = kafka("cluster", "list-endpoints", "--include-fenced-brokers").table
        assert {row["ID"]: row["STATE"] for row in states} == {"1": "unfenced", "2": "unfenced", "3": "fenced"}
        election = ("leader-election", "--partition", 0, "--election-type")
        assert "broker 3, is offline" in kafka.attempt(*election, "preferred", "--topic", "away").text
        assert "no replica" in kafka.attempt(*election, "unclean", "--topic", "offline").text
    finally:
        cluster.heal()
        cluster.wait_formed()
    eventually(lambda: partitions(kafka, "away")[0]["Isr"], lambda isr: isr.count(",") == 2)
    assert "Successfully completed" in kafka(*election, "preferred", "--topic", "away").out
    assert "already elected" in kafka(*election, "preferred", "--topic", "away").out
    eventually(lambda: partitions(kafka, "away")[0]["Leader"], lambda leader: leader == "3")


def test_leader_elections_under_load_lose_nothing(cluster, kafka):
    def is_preferred(rows):
        return all(row["Leader"] == row["Replicas"].split(",")[0] for row in rows)

    with closing(ClusterDrill(cluster)) as drill:
        for node in cluster.brokers():
            node.stop()
            node.start()
            drill.wait_whole()
            drill.wait_flowing()
            assert not is_preferred(partitions(kafka, EVENTS))
            eventually(lambda: kafka("topics", "--describe", "--under-replicated-partitions").lines, lambda it: not it)
            elected = kafka("leader-election", "--election-type", "preferred", "--all-topic-partitions").out
            for name in (EVENTS, SHARED):
                assert f"{name}-" in elected
                eventually(lambda name=name: partitions(kafka, name), is_preferred)
            drill.wait_flowing()
        print(drill.finish())


def test_reassign_partitions(cluster, kafka):
    assignment = ("--replica-assignment", "1:2,1:2,1:2", "--config", "retention.ms=-1")
    kafka("topics", "--create", "--topic", "moved", *assignment)
    sent = fill(cluster, "moved", 100)
    topics = kafka.json_file({"version": 1, "topics": [{"topic": "moved"}]})
    generated = kafka("reassign-partitions", "--generate", "--topics-to-move-json-file", topics, "--broker-list", "2,3")
    plan = ("--reassignment-json-file", kafka.json_file(json.loads(generated.lines[-1])))
    assert "Successfully started" in kafka("reassign-partitions", "--execute", *plan, "--throttle", 1_000_000).out
    verified = eventually(
        lambda: kafka("reassign-partitions", "--verify", *plan).out, lambda out: out.count("is completed") == 3
    )
    assert "Clearing broker-level throttles" in verified
    assert "No partition reassignments found" in kafka("reassign-partitions", "--list").out
    assert [sorted(row["Replicas"].split(",")) for row in partitions(kafka, "moved")] == [["2", "3"]] * 3
    assert sorted(consume(kafka, "moved", len(sent))) == sorted(sent)


# === what Mainstem does not have ===


def test_tools_of_missing_features_say_so(kafka):
    voter = ("--controller-id", 3, "--controller-directory-id", "AAAAAAAAAAAAAAAAAAAAAg")
    calls = {
        "REMOVE_RAFT_VOTER": ("metadata-quorum", "remove-controller", *voter),
        "STREAMS_GROUP_DESCRIBE": ("streams-groups", "--describe", "--group", "g", "--state"),
    }
    for api, call in calls.items():
        assert f"does not support {api}" in kafka.attempt(*call).text
    metrics = ("--alter", "--name", "m", "--interval", 1000)
    assert "unsupported config resource type 16" in kafka.fails("client-metrics", *metrics)
    assert kafka("client-metrics", "--list").lines == []


# === with security ===


def test_acls_users_and_delegation_tokens(request):
    cluster = SecuredCluster(request.session.directory / "tools-secured", 3)
    request.session.clusters.append(cluster)
    cluster.start()

    def console(name):
        properties = cluster.directory / f"{name}.properties"
        properties.write_text("\n".join(cluster.java()))
        return closing(Console(cluster.bootstrap, cluster.directory, ("--command-config", str(properties))))

    user = ("--entity-type", "users", "--entity-name", "alice")
    rule = ("--allow-principal", "User:alice", "--producer", "--consumer", "--topic", "orders", "--group", "g")
    with console("admin") as admin:
        for name in ("orders", "hidden"):
            admin("topics", "--create", "--topic", name)
        admin("configs", *user, "--alter", "--add-config", "SCRAM-SHA-256=[iterations=8192,password=alice-secret]")
        eventually(lambda: admin("configs", *user, "--describe").out, lambda out: "iterations=8192" in out)
        admin("acls", "--add", *rule)

        def operations():
            return sorted(re.findall(r"User:alice.*operation=(\w+)", admin("acls", "--list", "--topic", "orders").out))

        eventually(operations, lambda found: found == ["CREATE", "DESCRIBE", "READ", "WRITE"])
        assert "does not support DESCRIBE_DELEGATION_TOKEN" in admin.fails("delegation-tokens", "--describe")
        cluster.login = "alice", "alice-secret"
        with console("alice") as alice:
            eventually(lambda: alice.attempt("topics", "--list").lines, lambda names: names == ["orders"])
            alice("console-producer", "--topic", "orders", stdin="one\n")
            assert consume(alice, "orders", 1, "--group", "g") == ["one"]
            for call in (
                ("acls", "--list"),
                ("log-dirs", "--describe"),
                ("metadata-quorum", "describe", "--status"),
                ("features", "upgrade", "--feature", "transaction.version=2"),
                ("leader-election", "--election-type", "preferred", "--all-topic-partitions"),
            ):
                assert re.search("(?i)authoriz", alice.attempt(*call).text), call
            admin("acls", "--remove", "--force", *rule)
            eventually(operations, lambda found: not found)
            eventually(lambda: alice("topics", "--list").lines, lambda names: not names)
        admin("configs", *user, "--alter", "--delete-config", "SCRAM-SHA-256")
    cluster.stop()
