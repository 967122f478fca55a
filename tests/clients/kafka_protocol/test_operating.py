"""What operators' tools ask of one node: log directories, pages of partitions, the quorum and features."""

import os

import pytest
from confluent_kafka import ElectionType, KafkaError, TopicPartition
from confluent_kafka.admin import AdminClient
from kafka import KafkaAdminClient

from differential.batches import Record, batch
from differential.cases.shapes import named, records
from harness.kafka_connection import KafkaConnection, create_topic, errors, values

INVALID_REQUEST, INVALID_UPDATE_VERSION = 42, 95


@pytest.fixture
def wire(broker):
    with KafkaConnection(broker.ports["kafka"]) as connection:
        yield connection


@pytest.fixture
def admin(broker):
    client = KafkaAdminClient(bootstrap_servers=broker.bootstrap)
    yield client
    client.close()


def test_log_dirs_have_the_bytes_of_all_segments_and_the_space_of_the_disk(broker, wire, admin):
    topic = {"name": "sized", "num_partitions": 2, "replication_factor": 1}
    configs = [{"name": "segment.bytes", "value": "16384"}, {"name": "retention.ms", "value": "-1"}]
    assert not errors(wire.call("CreateTopics v7", topics=[topic | {"configs": configs}], timeout_ms=10_000))
    data = batch(Record(value=b"v" * 5000))
    for _ in range(12):
        assert not errors(wire.call("Produce v12", **records("sized", data, 1)))
    ((directory,),) = (described["log_dirs"] for described in admin.describe_log_dirs({"sized": [0, 1]}))
    assert directory["log_dir"] == str(broker.data_dir)
    assert list(values(directory, "partition_size")) == [0, 12 * len(data)]
    disk = os.statvfs(broker.data_dir)
    assert 0 < directory["usable_bytes"] < directory["total_bytes"] == disk.f_blocks * disk.f_frsize


def test_pages_of_any_size_have_each_partition_once(wire):
    counts = {"page-a": 3, "page-b": 1, "page-c": 4}
    for name, count in counts.items():
        create_topic(wire, name, count)
    expected = [(name, index) for name, count in counts.items() for index in range(count)]
    for limit in range(1, len(expected) + 2):
        found, cursor = [], None
        while cursor or not found:
            asked = {"topics": named(*counts), "response_partition_limit": limit, "cursor": cursor}
            page = wire.call("DescribeTopicPartitions v0", **asked)
            rows = [(topic["name"], one["partition_index"]) for topic in page["topics"] for one in topic["partitions"]]
            assert len(rows) == min(limit, len(expected) - len(found))
            found, cursor = found + rows, page["next_cursor"]
        assert found == expected


def test_the_quorum_of_one_node_advances_with_the_metadata(wire, admin):
    def log():
        return admin.describe_metadata_quorum()["topics"][0]["partitions"][0]

    before = log()["high_watermark"]
    create_topic(wire, "quorum")
    after = log()
    assert after["high_watermark"] > before
    (voter,) = after["current_voters"]
    assert (after["leader_id"], voter["replica_id"], after["observers"]) == (1, 1, [])
    assert voter["log_end_offset"] >= after["high_watermark"]


def test_features_are_reported_and_cannot_be_changed(wire, admin):
    features = admin.describe_features()
    assert {"mainstem.version", "metadata.version", "transaction.version"} <= set(features)
    for level, reason in ((1, "never downgrades"), (10, "highest supported level is 9")):
        update = {"feature": "mainstem.version", "max_version_level": level, "upgrade_type": 2 if level == 1 else 1}
        response = wire.call("UpdateFeatures v2", feature_updates=[update])
        assert response["error_code"] == INVALID_UPDATE_VERSION and reason in response["error_message"]
    assert admin.describe_features() == features


def test_config_resources_name_topics_and_brokers(wire, admin):
    create_topic(wire, "listed")
    listed = {kind.lower(): names for kind, names in admin.list_config_resources(["TOPIC", "BROKER"]).items()}
    assert "listed" in listed["topic"] and listed["broker"] == ["1"]


def test_one_replica_needs_no_election(broker, wire):
    create_topic(wire, "alone")
    client = AdminClient(broker.librdkafka())
    for kind in ElectionType:
        (error,) = client.elect_leaders(kind, [TopicPartition("alone", 0)]).result(30).values()
        assert error.code() == KafkaError.ELECTION_NOT_NEEDED
    too_many = [{"topic": "alone", "partitions": list(range(200_001))}]
    assert errors(wire.call("ElectLeaders v2", topic_partitions=too_many)) == {INVALID_REQUEST}
