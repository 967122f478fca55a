"""Each rejection and forced disconnect of a Kafka client is counted and logged, once, with client id and cause."""

import json
import socket

import pytest

from differential.batches import Record, batch
from differential.cases.shapes import committing, joining, named, position, records, stable_member, write
from differential.session import Session
from harness.wait import until

SETTINGS = {"mainstem.log.format": "json", "socket.request.max.bytes": "2000000"}
ERRORS, CLOSED = "mainstem_kafka_request_errors_total", "mainstem_kafka_closed_total"


@pytest.fixture
def k(broker):
    return Session(broker.ports["kafka"])


def lines(broker, client_id):
    """The fields of the log lines about a client, with their level."""
    text = broker.log_path.read_text()
    events = (json.loads(line) for line in text[: text.rfind("\n")].split("\n") if line.startswith("{"))
    fields = (event["fields"] | {"level": event["level"]} for event in events)
    return [line for line in fields if line.get("client_id") == client_id]


def only_line(broker, client_id):
    (line,) = until(lambda: lines(broker, client_id), f"a log line about {client_id}")
    return line


def test_a_rejected_batch_is_logged_with_its_partition_and_cause(broker, k):
    k.topic("small", configs={"max.message.bytes": "100"})
    k.call("Produce v9", client_id="big", **records("small", batch(Record(value=b"v" * 100))))
    line = only_line(broker, "big")
    assert (line["level"], line["reason"], line["resource"]) == ("WARN", "MessageTooLarge", "small-0")
    assert "max.message.bytes" in line["cause"]
    assert broker.metric(ERRORS, api="Produce", code=line["reason"]) == 1


def test_a_request_logs_once_however_many_partitions_fail(broker, k):
    k.topic("wide", 5)
    partitions = [{"partition_index": index, "committed_metadata": "m" * 5000} for index in range(5)]
    k.call("OffsetCommit v9", client_id="wordy", group_id="g\nh", topics=[{"name": "wide", "partitions": partitions}])
    line = only_line(broker, "wordy")
    assert (line["level"], line["reason"], line["resource"]) == ("WARN", "OffsetMetadataTooLarge", "g\nh")
    assert broker.metric(ERRORS, api="OffsetCommit", code=line["reason"]) == 5


@pytest.mark.parametrize(
    ("reason", "what", "fields", "cause"),
    [
        ("refused", "Produce v9", records("absent", batch(), acks=0), "absent-0 with acks=0"),
        ("unsupported", "DescribeDelegationToken v1", {}, "API key 41 version 1"),
        ("malformed", "Metadata v12", {"cut": -4, "topics": named("t")}, "truncated"),
    ],
)
def test_a_forced_disconnect_is_logged_once(broker, k, reason, what, fields, cause):
    before = broker.metric(CLOSED, reason=reason)
    assert k.send(what, client_id=reason, **fields).response() == "connection closed"
    line = only_line(broker, reason)
    assert (line["level"], line["reason"]) == ("WARN", reason)
    assert cause in line["cause"]
    broker.wait_metric(before + 1, CLOSED, reason=reason)


def test_an_oversized_request_names_the_limit(broker, k):
    pending = k.send("ApiVersions v0", client_id="greedy")
    pending.connection.sendall((2_000_001).to_bytes(4, "big") + bytes(8))
    assert "socket.request.max.bytes" in only_line(broker, "greedy")["cause"]
    pending.connection.close()


def test_ordinary_outcomes_do_not_warn(broker, k):
    k.topic("calm")
    me = {"client_id": "calm"}
    first = stable_member(k, "calm")
    second = k.call("JoinGroup v9", **me, **joining("calm"))["member_id"]
    waiting = k.send("JoinGroup v9", **me, **joining("calm", second))
    until(lambda: k.call("Heartbeat v4", **me, **first)["error_code"], "the rebalance begins")
    k.call("JoinGroup v9", **me, **joining("calm", first["member_id"]))
    waiting.response()
    k.call("Metadata v12", **me, topics=named("absent"), allow_auto_topic_creation=False)
    k.call("CreateTopics v7", **me, topics=[{"name": "calm", "num_partitions": 1, "replication_factor": 1}])
    k.call("Fetch v12", **me, **position("calm", current_leader_epoch=1000))
    k.call("Fetch v12", **me, session_id=1, session_epoch=1)
    k.call("Heartbeat v4", **me, **first)
    line = only_line(broker, "calm")
    assert (line["level"], line["reason"]) == ("INFO", "IllegalGeneration")
    for code in ("MemberIdRequired", "RebalanceInProgress", "TopicAlreadyExists", "UnknownLeaderEpoch"):
        assert broker.metric(ERRORS, code=code) >= 1


@pytest.mark.parametrize("reason", ["session_timeout", "sync_timeout"])
def test_a_member_that_times_out_is_logged(broker, k, reason):
    before = broker.metric("mainstem_consumer_group_members_expired_total")
    timeout = {"session_timeout_ms" if reason == "session_timeout" else "rebalance_timeout_ms": 1000}
    joined = k.call("JoinGroup v3", client_id=reason, **joining(reason, **timeout))
    line = only_line(broker, reason)
    assert (line["reason"], line["group"], line["member"]) == (reason, reason, joined["member_id"])
    broker.wait_metric(before + 1, "mainstem_consumer_group_members_expired_total")


def test_the_connection_limit_and_the_idle_timeout_are_logged(make_broker):
    broker = make_broker("kafka-full", SETTINGS | {"max.connections": "1", "connections.max.idle.ms": "5000"})
    k = Session(broker.ports["kafka"])
    idle = k.send("ApiVersions v0", client_id="sleepy")
    with socket.create_connection(("127.0.0.1", k.port), 30) as late:
        assert late.recv(1) == b""
    line = only_line(broker, "")
    assert (line["level"], line["reason"], line["listener"]) == ("WARN", "limit", "kafka")
    broker.wait_metric(1, "mainstem_connections_refused_total", listener="kafka", reason="limit")
    line = only_line(broker, "sleepy")
    assert (line["level"], line["reason"]) == ("INFO", "idle")
    broker.wait_metric(1, CLOSED, reason="idle")
    idle.connection.close()
    broker.stop()


def test_group_ids_are_bounded_text_in_labels(broker, k):
    k.topic("lagging")
    write(k, "lagging", batch(*[Record()] * 9))
    long = "é" * 16000
    for lag, group in enumerate(["plain group/é", 'a"} 1\nforged 1\r\x1b\0', long + "1", long + "2"], 1):
        k.call("OffsetCommit v9", **committing(group, "lagging", 9 - lag))

    def labels():
        series = [
            line for line in broker.get("/metrics")[2].decode().split("\n") if "consumer_group_lag_records{" in line
        ]
        found = {float(line.rpartition(" ")[2]): line.partition('="')[2].rpartition('"}')[0] for line in series}
        return found.keys() >= {1, 2, 3, 4} and found

    found = until(labels, "the lag of four groups", 60)
    assert found[1] == "plain group/é"
    assert found[2].startswith(r"a\"} 1\\nforged 1\\r\\u{1b}\\u{0}#")
    assert found[3].startswith("é" * 100) and len(found[3].encode()) <= 255
    assert found[3] != found[4]


def test_a_rejected_config_is_logged_by_its_name(broker, k):
    k.topic("strict")
    resource = {"resource_type": 2, "resource_name": "strict", "configs": [{"name": "retention.ms", "value": "soon"}]}
    k.call("IncrementalAlterConfigs v1", client_id="admin", resources=[resource])
    line = only_line(broker, "admin")
    assert (line["level"], line["reason"]) == ("WARN", "InvalidConfig")
    assert "retention.ms" in line["cause"]


def test_an_old_version_is_logged_with_its_request_and_the_cure(broker):
    fetch_v3 = b"\0\1\0\3\0\0\0\1\0\x08Telegraf"
    with socket.create_connection((broker.host, broker.ports["kafka"])) as connection:
        connection.sendall(len(fetch_v3).to_bytes(4) + fetch_v3)
        assert connection.recv(1) == b""
    cause = only_line(broker, "Telegraf")["cause"]
    assert "version 3: Fetch is served in versions 4 to" in cause and "kafka_version" in cause
