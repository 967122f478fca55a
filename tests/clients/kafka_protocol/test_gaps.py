"""Consumers reach the end offset although no record lies just below it, and nobody produces."""

import asyncio
import subprocess
import time

import aiokafka
import kafka
import pytest
from confluent_kafka import OFFSET_BEGINNING, Consumer, ConsumerGroupTopicPartitions, TopicPartition
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource

from harness import disk, kafka_clients, tier
from harness.api import Api
from harness.broker import Broker, binary
from harness.device import Device
from harness.records import Record
from harness.wait import until
from released import FIXTURES, LIMIT_S
from released.contents import NEVER_S, message_row, record_row, unpack
from released.deployment import Deployment

PATIENT = {"broker.session.timeout.ms": "30000", "replica.stall.max.ms": "30000"}
# Its last segment was lost in an unclean recovery; of the other, compaction has removed the last record.
LOST, EMPTIED = "trimmed", "emptied"
GAP_MIN = 1 << 31
# These read until their position is the end offset, or until the client reports the end of the partition.
READERS = (
    kafka_clients.Kcat,
    kafka_clients.Confluent,
    kafka_clients.Aiokafka,
    kafka_clients.KafkaPython,
    kafka_clients.Java,
)


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    """Three released nodes after all have lost power, and what they held."""
    directory = tmp_path_factory.mktemp("gaps")
    contents = unpack(FIXTURES / "51fa2d1" / "three-nodes-killed.tar.xz", directory)
    with Deployment(directory, contents.nodes, {**contents.settings, **PATIENT}) as deployment:
        for node in deployment.nodes:
            node.forget_boot()
        deployment.start()
        deployment.wait_in_sync()
        assert end_of(deployment, LOST) > GAP_MIN
        contents.topics[EMPTIED] = {"records": empty_the_end(deployment)}
        yield deployment, contents
        deployment.stop()


def empty_the_end(deployment):
    """Writes a topic whose last record is then removed. Returns the rows of what stays."""
    configs = {"min.cleanable.dirty.ratio": "0.001", "segment.ms": "1"}
    deployment.create_topic(EMPTIED, 1, configs)
    now = int(time.time() * 1000)
    # Compaction drops a record without a key in its first pass, which a tombstone outlives.
    records = [Record(b"k", b"stays", (), now), Record(None, b"goes", (), now)]
    for record in records:
        deployment.client.produce(EMPTIED, [record])
    alter(deployment, EMPTIED, "cleanup.policy", "compact")
    until(lambda: len(deployment.records([EMPTIED])[EMPTIED]) == 1, "the last record is removed", 90, every_s=0.2)
    return [record_row(Record(b"k", b"stays", (), now, 0, 0))]


def alter(deployment, topic, key, value):
    entry = ConfigEntry(key, value, incremental_operation=AlterConfigOpType.SET)
    admin, resource = deployment.admin(), ConfigResource("topic", topic, incremental_configs=[entry])
    admin.incremental_alter_configs([resource], request_timeout=LIMIT_S)[resource].result()


def end_of(deployment, topic):
    return deployment.watermarks(topic, 1)[0][1]


def committed(deployment, group, topic):
    admin, wanted = deployment.admin(), ConsumerGroupTopicPartitions(group, [TopicPartition(topic, 0)])
    futures = admin.list_consumer_group_offsets([wanted], request_timeout=LIMIT_S)
    return futures[group].result().topic_partitions[0].offset


@pytest.mark.parametrize("kind", READERS, ids=lambda kind: kind.name)
def test_consumer_reaches_the_end_and_gets_only_what_was_produced(world, kind):
    deployment, contents = world
    client = kind(deployment, deployment.directory)
    try:
        read = client.consume([LOST, EMPTIED, "events"])
    finally:
        client.close()
    for topic, records in read.items():
        wanted = [(row["partition"], row["offset"]) for row in contents.topics[topic]["records"]]
        assert [(record.partition, record.offset) for record in records] == wanted, topic


def commit_by_confluent(deployment, group, topic, end):
    consumer = deployment.consumer(group)
    consumer.assign([TopicPartition(topic, 0, OFFSET_BEGINNING)])

    def is_at_end():
        assert not any(message.error() for message in consumer.consume(1000, 0.1))
        return consumer.position([TopicPartition(topic, 0)])[0].offset == end

    try:
        until(is_at_end, "the position is the end offset", LIMIT_S)
        consumer.commit(asynchronous=False)
    finally:
        consumer.close()


def commit_by_kafka_python(deployment, group, topic, end):
    consumer = kafka.KafkaConsumer(
        bootstrap_servers=deployment.bootstrap,
        group_id=group,
        auto_offset_reset="earliest",
        isolation_level="read_committed",
    )
    partition = kafka.TopicPartition(topic, 0)
    consumer.assign([partition])
    try:
        until(lambda: not consumer.poll(100) and consumer.position(partition) == end, "the end offset", LIMIT_S)
        consumer.commit()
    finally:
        consumer.close()


def commit_by_aiokafka(deployment, group, topic, end):
    async def run():
        async with aiokafka.AIOKafkaConsumer(
            topic,
            bootstrap_servers=deployment.bootstrap,
            group_id=group,
            auto_offset_reset="earliest",
            isolation_level="read_committed",
        ) as consumer:
            while await consumer.position(aiokafka.TopicPartition(topic, 0)) != end:
                await consumer.getmany(timeout_ms=100)
            await consumer.commit()

    asyncio.run(asyncio.wait_for(run(), LIMIT_S))


@pytest.mark.parametrize("commit", [commit_by_confluent, commit_by_kafka_python, commit_by_aiokafka])
@pytest.mark.parametrize("topic", [LOST, EMPTIED])
def test_lag_of_a_group_goes_to_zero(world, commit, topic):
    deployment, _ = world
    group, end = f"{commit.__name__}-{topic}", end_of(deployment, topic)
    commit(deployment, group, topic, end)
    assert committed(deployment, group, topic) == end


def test_mqtt_sessions_get_what_waited_and_nothing_invented(world):
    deployment, contents = world
    devices = []
    for node, session in zip(deployment.nodes, contents.sessions, strict=False):
        device = Device(node, session["client_id"], session["protocol_level"]).start(clean=False, expiry=NEVER_S)
        messages = device.expect(len(session["waiting"]), LIMIT_S)
        assert sorted(message_row(m)["payload"] for m in messages) == sorted(r["payload"] for r in session["waiting"])
        devices.append(device)
    # It is stored behind the gap.
    assert devices[0].publish(contents.sessions[0]["matching_topic"], b"new") == 0
    for device in devices:
        device.expect_payloads(b"new", limit_s=LIMIT_S)
        assert device.settled() == []
        device.stop()


def test_earliest_offset_is_not_inside_a_gap(world):
    deployment, contents = world
    [[_, gap_begins]] = contents.topics["compacted"]["watermarks"]
    end, admin = end_of(deployment, "compacted"), deployment.admin()
    alter(deployment, "compacted", "cleanup.policy", "delete")
    partition = TopicPartition("compacted", 0, gap_begins)

    def is_deleted():
        return not admin.delete_records([partition], request_timeout=LIMIT_S)[partition].exception()

    until(is_deleted, "the records before the gap are deleted", LIMIT_S)
    assert deployment.watermarks("compacted", 1) == [[end, end]]


def test_no_lag_figure_counts_a_gap(make_broker):
    node, count = make_broker("gap-lag", restartable=True), 20_000
    tier.create_topic(node, "jobs", config={"mainstem.flush": "os"})
    worker = Device(node, "worker", manual_ack=True).start(expiry=3600)
    assert worker.subscribe("$share/workers/jobs/#", qos=1) == [1]
    worker.stop()
    tier.produce(node, "jobs", tier.numbered(count, size=200))
    reader = Consumer({**node.librdkafka(), "group.id": "readers"})
    reader.commit(offsets=[TopicPartition("jobs", 0, 5)], asynchronous=False)
    reader.close()
    node.kill()
    (node.data_dir / "life.json").unlink()
    tier.produce(node.start(), "jobs", [b"behind the gap"])

    api = Api(node)
    assert api.get("/topics/partitions", name="jobs")["items"][0]["end_offset"] > GAP_MIN
    assert api.get("/topics", search="jobs")["items"][0]["records"] == count + 1
    node.wait_metric(count - 4, "mainstem_consumer_group_lag_records", group="readers")
    assert [group["lag"] for group in api.get("/groups")["items"]] == [count - 4]
    worker = Device(node, "worker", manual_ack=True).start(clean=False, expiry=3600, receive_maximum=1)
    assert until(lambda: node.metric("mainstem_mqtt_share_lag_records"), "the share group lags", LIMIT_S) <= count + 1
    worker.stop()


def test_a_trim_rejects_an_offset_inside_a_gap(make_broker):
    node = make_broker("gap-trim", restartable=True)
    tier.create_topic(node, "jobs", config={"mainstem.flush": "os"})
    tier.produce(node, "jobs", tier.numbered(10))
    node.kill()
    (node.data_dir / "life.json").unlink()
    tier.produce(node.start(), "jobs", [b"behind the gap"])
    end = Api(node).get("/topics/partitions", name="jobs")["items"][0]["end_offset"]

    def trim(before):
        command = [binary(), "topic", "trim", "jobs", f"--before={before}", "--dry-run"]
        command += ["--admin", f"127.0.0.1:{node.ports['admin']}"]
        return subprocess.run(command, capture_output=True, check=False)

    for before in (11, GAP_MIN, end - 2):
        assert b"lies in a gap" in trim(before).stderr
    assert [trim(before).returncode for before in (0, 10, end - 1, end)] == [0] * 4
    node.stop()


# Some container runtimes mask the directory that names the block devices.
@pytest.mark.parametrize("mask", ["true", "mount -t tmpfs tmpfs /sys/dev/block"], ids=["plain", "masked"])
def test_a_remount_leaves_a_gap_and_a_kill_leaves_none(mask, tmp_path):
    if why := disk.unavailable():
        pytest.skip(why)
    volume, node = disk.Disk(tmp_path), Broker(tmp_path / "node", restartable=True)
    node.data_dir = volume.root / "data"

    def end_after_a_record():
        tier.produce(node, "jobs", [b"job"])
        return Api(node).get("/topics/partitions", name="jobs")["items"][0]["end_offset"]

    try:
        tier.create_topic(node.start(), "jobs", config={"mainstem.flush": "os"})
        assert end_after_a_record() == 1
        node.kill()
        # A restarted container has mounts of its own.
        node.command = lambda: ["unshare", "--mount", "sh", "-ec", f'{mask}; exec "$@"', "sh", *Broker.command(node)]
        node.start()
        assert end_after_a_record() == 2
        node.kill()
        volume.cut_power()
        node.start()
        assert end_after_a_record() > GAP_MIN
    finally:
        node.kill()
        volume.close()
