"""`mqtt.history.compression`: repacking makes MQTT history smaller, and no reader sees another difference."""

import json
import struct
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest
from confluent_kafka import Consumer, TopicPartition

from harness import process, tier, transactional
from harness.admin_wire import TOPIC, Wire
from harness.backups import inspect
from harness.history import Client
from harness.operations import ask
from harness.packet_client import PUBREC, field
from harness.tier_objects import alter, delete_records
from harness.wait import until

CODEC = "mqtt.history.compression"
SETTINGS = {"log.cleaner.backoff.ms": "100", "log.segment.delete.delay.ms": "0", "mainstem.flush": "os"}
SMALL = {"segment.bytes": "65536"}
ACTIVE_READINGS_MAX = 500
METRIC = "mainstem_compaction_repack_{}_total"
INVALID_CONFIG = 40
LIMIT_S = 60


def reading(number):
    return b'{"number":%d,"temperature":%.2f,"status":"nominal"}' % (number, 20 + number % 97 / 10)


def publish(node, topic, numbers):
    """One at a time, so that each is a batch; with several devices, QoS 1 and 2, RETAIN and a user property."""
    client = Client(node)
    for number in numbers:
        properties = b"\x26" + field("n") + field(str(number))
        name = f"{topic}/device-{number % 50}"
        assert client.publish(name, reading(number), 1 + (number % 5 == 0), number % 100 == 7, properties) == 0
    client.leave()


def kafka_view(target, topic, start=0):
    """Offset, timestamp, key, value, headers and leader epoch of what `read_committed` gets."""
    settings = {"group.id": "unused", "enable.auto.commit": False, "enable.partition.eof": True, "check.crcs": True}
    consumer = Consumer({**target.librdkafka(), **settings, "fetch.wait.max.ms": 50, "log_level": 0})
    consumer.assign([TopicPartition(topic, 0, start)])
    found = []
    while not (it := consumer.poll(LIMIT_S)).error():
        found.append((it.offset(), it.timestamp(), it.key(), it.value(), it.headers(), it.leader_epoch()))
    consumer.close()
    assert it.error().name() == "_PARTITION_EOF", it.error()
    return found


def replay(node, wanted, count, since="earliest"):
    client = Client(node)
    client.subscribe(f"$replay/{since}/{wanted}")
    found = [client.message() for _ in range(count)]
    client.close()
    return found


def assert_same(messages, topic, records):
    named = [(f"{topic}/{key.decode()}" if key else topic, value) for _, _, key, value, *_ in records]
    assert [(message.topic, message.payload) for message in messages] == named


def segment_files(node):
    try:
        return {path: path.read_bytes() for path in node.data_dir.glob("log/partitions/*/*/*.log")}
    except FileNotFoundError:
        return segment_files(node)


def plain_readings(node):
    """How many are in its files without compression."""
    return sum(content.count(b'"status":"nominal"') for content in segment_files(node).values())


def wait_repacked(node, left=ACTIVE_READINGS_MAX):
    until(lambda: plain_readings(node) <= left, lambda: f"a repack of {plain_readings(node)} readings", LIMIT_S, 0.1)


def leave_subscribed(node, client_id, wanted):
    client = Client(node, client_id, clean=False)
    client.subscribe(wanted)
    client.leave()


def test_both_views_stay_the_same_record_by_record_through_kills_during_a_repack(make_broker):
    node = make_broker("repack-kill", {**SETTINGS, "log.cleaner.io.max.bytes.per.second": "200000"}, restartable=True)
    tier.create_topic(node, "t", config=SMALL)
    leave_subscribed(node, "sleeper", "t/#")
    unreleased = Client(node, "unreleased", clean=False)
    once = unreleased.publish_packet("t/once", b"once", 2, 9)
    unreleased.send(once)
    unreleased.expect(PUBREC)
    producer = transactional.Librdkafka(node.bootstrap, "writer")
    for turn, end in enumerate((producer.abort, producer.commit)):
        producer.write("t", [(0, f"transaction {turn}")])
        publish(node, "t", range(turn * 1000, turn * 1000 + 1000))
        end()
    until(lambda: len(kafka_view(node, "t")) == 2002, "the last marker")
    before, messages = kafka_view(node, "t"), replay(node, "t/#", 2002)
    assert_same(messages, "t", before)

    alter(node, "t", {CODEC: "gzip"})
    # The throttle keeps each new segment unfinished for a while.
    for finished in (0, 1, 0):

        def is_writing(finished=finished):
            is_due = node.metric(METRIC.format("segments")) >= finished
            return is_due and any(node.data_dir.glob("log/partitions/*/*/*.log.tmp"))

        until(lambda: is_writing() or plain_readings(node) <= ACTIVE_READINGS_MAX, "a repack", LIMIT_S)
        node.kill()
        node.verify()
        node.start()
    # Retained messages have a copy of their own.
    wait_repacked(node, 40)
    node.kill()
    node.start()

    unreleased = Client(node, "unreleased", clean=False)
    unreleased.send(bytes([once[0] | 8]) + once[1:])
    assert unreleased.expect(PUBREC) == struct.pack(">H", 9)
    assert kafka_view(node, "t") == before
    assert replay(node, "t/#", len(messages)) == messages
    sleeper = Client(node, "sleeper", clean=False)
    assert [sleeper.message() for _ in messages] == messages
    assert replay(node, "t/device-3", 40) == [it for it in messages if it.topic == "t/device-3"]
    offset, (_, at_ms), *_ = before[1234]
    assert kafka_view(node, "t", offset) == before[1234:]
    later = [it for it in before if it[1][1] >= at_ms]
    assert_same(replay(node, "t/#", len(later), at_ms), "t", later)
    delete_records(node, "t", offset)
    assert_same(replay(node, "t/#", len(before) - 1234), "t", before[1234:])
    node.stop()
    node.verify()


def test_kafkajs_without_plug_ins_reads_the_repacked_topic_of_a_publish(make_broker):
    node = make_broker("repack-kafkajs", {**SETTINGS, "group.initial.rebalance.delay.ms": "0"}, restartable=True)
    publish(node, "created", range(500))
    expected = [[it[0], it[1][1], it[2].decode(), it[3].decode()] for it in kafka_view(node, "created")]
    # A restart seals the segment.
    node.restart()
    until(lambda: node.metric(METRIC.format("segments")), "the repack")
    assert node.metric(METRIC.format("bytes_out")) < node.metric(METRIC.format("bytes_in")) / 5
    command = process.node("plain_consumer.js", node.bootstrap, "created", "500")
    done = subprocess.run(command, capture_output=True, env=process.node_environment(), timeout=LIMIT_S, check=True)
    assert json.loads(done.stdout) == expected

    wire = Wire(node.bootstrap)
    tier.create_topic(node, "kafka", config={"segment.bytes": "16384"})
    assert [wire.describe(TOPIC, name)[CODEC].value for name in ("created", "kafka")] == ["gzip", "none"]
    assert wire.alter(TOPIC, "kafka", CODEC, "snappy").code == INVALID_CONFIG
    tier.produce(node, "kafka", tier.numbered(20))
    alter(node, "kafka", {CODEC: "zstd"})
    until(lambda: node.metric(METRIC.format("skipped")), "the producer's segment is passed over")
    assert node.metric(METRIC.format("segments")) == 1
    node.stop()


def test_segments_are_repacked_before_they_are_tiered(make_broker, make_store):
    store = make_store("repack-tier")
    # The uploader must wake the cleaner.
    node = make_broker("repack-tier", store.settings({**SETTINGS, "log.cleaner.backoff.ms": "3600000"}))
    tier.create_topic(node, "t", config={**tier.TOPIC, **SMALL, CODEC: "lz4"})
    publish(node, "t", range(1500))
    tiered = tier.wait_dropped(node, "t", 1100)
    assert tiered.tier_bytes < 60 * tiered.tier_end
    records = kafka_view(node, "t")
    assert [record[3] for record in records] == [reading(number) for number in range(1500)]
    assert_same(replay(node, "t/#", 1500), "t", records)
    node.stop()


def test_a_repack_during_a_backup_does_not_move_its_cut(make_broker, make_store):
    node = make_broker("repack-backup", {**SETTINGS, "mainstem.backup.bytes.per.second": "60000"})
    store = make_store("repack-backup")
    url = f"file://{store.root}"
    # These partitions are copied first, and slowly.
    tier.create_topic(node, "ahead", 16, config={})
    for partition in range(16):
        tier.produce(node, "ahead", tier.numbered(15), partition)
    tier.create_topic(node, "t", config={**SMALL, CODEC: "gzip"})
    publish(node, "t", range(200))
    with ThreadPoolExecutor() as pool:
        running = pool.submit(ask, node, "backup", "--to", url)
        until(lambda: any("/topics/" in key for key in store.objects()), "the cut")
        publish(node, "t", range(200, 600))
        first = running.result()
    until(lambda: node.metric(METRIC.format("segments")), "the repack")
    second = ask(node, "backup", "--to", url)
    expected = [record[:5] for record in kafka_view(node, "t")]
    node.stop()
    assert len(inspect("verify", url)) == 2
    for backup, count in ((first, 200), (second, 600)):
        restored = make_broker(f"repack-restored-{count}")
        ask(restored, "restore", "--from", url, "--backup", backup["id"])
        assert [record[:5] for record in kafka_view(restored, "t")] == expected[:count]
        restored.stop()


@pytest.mark.long
def test_replicas_copy_the_result_and_serve_it_after_the_leader_is_killed(make_cluster, end_cluster):
    cluster = make_cluster("repack", 3, SETTINGS)
    cluster.create_topic("t", 1, config={**SMALL, "min.insync.replicas": "2"})
    leader = cluster.nodes[cluster.topic("t")[0].leader]
    away, other = (node for node in cluster.brokers() if node is not leader)
    leave_subscribed(other, "sleeper", "t/#")
    publish(other, "t", range(1500))
    before = kafka_view(cluster, "t")
    away.kill()
    # librdkafka keeps waiting for a dead node that the metadata has named as the controller.
    until(lambda: leader.cluster_status()["fenced"], "the killed node is fenced")
    alter(leader, "t", {CODEC: "zstd"})
    wait_repacked(other)
    away.start()
    wait_repacked(away)
    cluster.wait_whole("t")
    leader.kill()
    assert kafka_view(cluster, "t") == before
    assert_same(replay(away, "t/#", 1500), "t", before)
    leader.start()
    sleeper = Client(away, "sleeper", clean=False)
    assert_same([sleeper.message() for _ in before], "t", before)
    end_cluster(cluster)
