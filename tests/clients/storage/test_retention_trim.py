"""Lowering retention.bytes frees the space of records in the active segment, and keeps the newest."""

from contextlib import ExitStack

import pytest
from confluent_kafka import Consumer, TopicPartition

from harness import tier, transactional
from harness.disk import filled
from harness.tier import consume, create_topic, numbered, produce
from harness.tier_objects import alter
from harness.wait import until

LIMIT_BYTES, RECORDS = 200_000, 2000
LOWERED = {"retention.bytes": str(LIMIT_BYTES)}
# Between a quarter of mainstem.low.space.bytes and all of it.
FULL_BYTES = 40 << 20
SETTINGS = {"log.retention.check.interval.ms": 200, "log.cleaner.backoff.ms": 200, "log.segment.delete.delay.ms": 0}


def log_start(cluster, topic="t"):
    consumer = Consumer({**cluster.librdkafka(), "group.id": "unused"})
    try:
        return consumer.get_watermark_offsets(TopicPartition(topic, 0), timeout=30)[0]
    finally:
        consumer.close()


def largest_segment(node):
    try:
        return max((path.stat().st_size for path in node.data_dir.glob("log/partitions/*/*/*.log")), default=0)
    except FileNotFoundError:
        return largest_segment(node)


def wait_freed(node):
    until(lambda: largest_segment(node) < 1.1 * LIMIT_BYTES, "the large segment leaves the disk", 90)


def wait_full(node):
    until(lambda: node.metric("mainstem_log_disk_fault", fault="full") == 1, "the disk is full", 60)


def wait_trimmed(target, topic="t"):
    """Returns the log start."""
    return until(lambda: log_start(target, topic), f"{topic} is trimmed", 90, every_s=0.2)


def wait_cleaner(node):
    """Retention and the cleaner have seen all topics since this call, because they have trimmed two new ones."""
    for topic in ("first", "second"):
        create_topic(node, topic, config={"remote.storage.enable": "false"})
        produce(node, topic, numbered(RECORDS // 4))
        alter(node, topic, LOWERED)
        wait_trimmed(node, topic)


def begin_transaction(target, name, count):
    """Returns its producer, and its records."""
    producer = transactional.Librdkafka(target.bootstrap, name)
    records = [(0, f"{name} {value.decode()}") for value in numbered(count)]
    producer.write("t", [])
    for first in range(0, count, 5):
        producer.send("t", records[first : first + 5])
    return producer, records


def test_lowering_retention_bytes_trims_the_active_segment_on_every_replica(make_cluster, end_cluster):
    cluster = make_cluster("trim", 3, SETTINGS)
    cluster.create_topic("t", 1, config={"min.insync.replicas": "2"})
    produce(cluster, "t", numbered(RECORDS))
    alter(cluster.nodes[1], "t", LOWERED)
    for node in cluster.brokers():
        until(lambda node=node: LIMIT_BYTES <= largest_segment(node) < 1.1 * LIMIT_BYTES, "the segment shrinks", 60)
    start = log_start(cluster)
    assert 190 <= RECORDS - start <= 220
    cluster.nodes[cluster.topic("t")[0].leader].restart()
    produce(cluster, "t", numbered(10, RECORDS))
    count = RECORDS + 10 - start
    assert consume(cluster, "t", count, start) == numbered(count, start)
    alter(cluster.nodes[1], "t", {"retention.bytes": "0"})
    until(lambda: log_start(cluster) >= RECORDS, "the rest is deleted", 60)
    end_cluster(cluster)


@pytest.mark.long
@pytest.mark.default_timers
def test_too_few_in_sync_replicas_hold_a_trim_back_and_the_log_names_the_remedy(make_cluster, end_cluster):
    cluster = make_cluster("trim-under-min", 3, SETTINGS)
    cluster.create_topic("t", 1, config={"min.insync.replicas": "3"})
    produce(cluster, "t", numbered(RECORDS))
    leader = cluster.nodes[cluster.topic("t")[0].leader]
    follower = next(node for node in cluster.brokers() if node is not leader)
    follower.stop()
    alter(leader, "t", LOWERED)
    until(lambda: "lower the topic's min.insync.replicas" in leader.log_path.read_text(), "the warning", 90)
    assert largest_segment(leader) > 2 * LIMIT_BYTES
    alter(leader, "t", {"min.insync.replicas": "2"})
    wait_freed(leader)
    follower.start()
    end_cluster(cluster)


@pytest.mark.parametrize("is_committed", [True, False])
def test_a_trim_waits_for_an_open_transaction_and_keeps_its_outcome(make_broker, is_committed):
    node = make_broker(f"trim-transaction-{is_committed}", SETTINGS, restartable=True)
    create_topic(node, "t", config={})
    producer, records = begin_transaction(node, "large", 600)
    alter(node, "t", LOWERED)
    wait_cleaner(node)
    assert log_start(node) == 0
    (producer.commit if is_committed else producer.abort)()
    start = wait_trimmed(node)
    wait_freed(node)
    produce(node, "t", [b"after"])
    readable = [*(records[start:] if is_committed else []), (0, "after")]
    transactional.expect(node.bootstrap, "t", 1, readable)
    transactional.expect(node.restart().bootstrap, "t", 1, readable)
    node.stop()


def test_a_tiered_segment_leaves_the_disk_only_once_the_store_has_it(make_broker, make_store):
    store = make_store("trim")
    node = make_broker("trim-tiered", store.settings(SETTINGS), restartable=True)
    create_topic(node, "t", config={"remote.storage.enable": "true"})
    produce(node, "t", numbered(RECORDS))
    tier.wait_up(node)
    store.stop()
    alter(node, "t", LOWERED)
    wait_cleaner(node)
    assert consume(node, "t", RECORDS) == numbered(RECORDS)
    node.stop()
    store.start()
    wait_freed(node.start())
    assert consume(node, "t", RECORDS) == numbered(RECORDS)
    node.stop()


def test_full_disks_are_trimmed_on_every_replica_even_in_an_open_transaction(make_cluster, end_cluster):
    cluster = make_cluster("trim-all-full", 3, {**SETTINGS, "mainstem.journal.bytes": 0}, disks=True)
    cluster.create_topic("t", 1, config={"min.insync.replicas": "3"})
    producer, _ = begin_transaction(cluster, "large", 600)
    with ExitStack() as stack:
        for node in cluster.brokers():
            stack.enter_context(filled(node, FULL_BYTES))
        for node in cluster.brokers():
            wait_full(node)
        alter(cluster, "t", LOWERED)
        for node in cluster.brokers():
            wait_freed(node)
    producer.abort()
    produce(cluster, "t", [b"after"])
    transactional.expect(cluster.bootstrap, "t", 1, [(0, "after")])
    end_cluster(cluster)


@pytest.mark.long
@pytest.mark.parametrize("is_tiered", [False, True])
def test_a_full_disk_is_freed_of_a_partition_that_it_has_handed_over(make_cluster, end_cluster, make_store, is_tiered):
    name = f"trim-handed-over-{is_tiered}"
    store = make_store(name)
    cluster = make_cluster(name, 3, store.settings({**SETTINGS, "mainstem.journal.bytes": 0}), disks=True)
    # An fsync for each batch is slow on a loop device.
    config = {"mainstem.flush": "os", "remote.storage.enable": str(is_tiered).lower()}
    cluster.create_topic("t", 1, replicas=1, config=config)
    produce(cluster, "t", numbered(RECORDS))
    node = cluster.nodes[cluster.topic("t")[0].leader]
    # Otherwise the leader may upload the segment just before it hands over.
    store.stop()
    with filled(node, FULL_BYTES):
        until(lambda: not cluster.led_by("t", node.number), "it hands over", 60, every_s=0.2)
        store.start()
        alter(cluster, "t", LOWERED)
        for one in cluster.brokers():
            wait_freed(one)
        start = 0 if is_tiered else wait_trimmed(cluster)
        assert RECORDS - start >= 190
        assert consume(cluster, "t", RECORDS - start, start) == numbered(RECORDS - start, start)
    end_cluster(cluster)
