"""Lowering retention.bytes frees the space of records in the active segment, and keeps the newest."""

from confluent_kafka import Consumer, TopicPartition

from harness.tier import consume, numbered, produce
from harness.tier_objects import alter
from harness.wait import until

LIMIT_BYTES, RECORDS = 200_000, 2000
SETTINGS = {"log.retention.check.interval.ms": 200, "log.cleaner.backoff.ms": 200, "log.segment.delete.delay.ms": 0}


def log_start(cluster):
    consumer = Consumer({**cluster.librdkafka(), "group.id": "unused"})
    try:
        return consumer.get_watermark_offsets(TopicPartition("t", 0), timeout=30)[0]
    finally:
        consumer.close()


def largest_segment(node):
    try:
        return max(path.stat().st_size for path in node.data_dir.glob("log/partitions/*/*/*.log"))
    except FileNotFoundError:
        return largest_segment(node)


def test_lowering_retention_bytes_trims_the_active_segment_on_every_replica(make_cluster, end_cluster):
    cluster = make_cluster("trim", 3, SETTINGS)
    cluster.create_topic("t", 1, config={"min.insync.replicas": "2"})
    produce(cluster, "t", numbered(RECORDS))
    alter(cluster.nodes[1], "t", {"retention.bytes": str(LIMIT_BYTES)})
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
