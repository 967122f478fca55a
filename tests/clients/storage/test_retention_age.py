"""`retention.ms` counts from the time when a record was stored or restored, however old its timestamp is."""

import time
import uuid

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from harness import tier
from harness.backups import records
from harness.operations import ask
from harness.tier import LIMIT_S, create_topic, numbered
from harness.tier_objects import alter
from harness.wait import until
from harness.wrong_clock import WrongClock

CHECKS = {"log.retention.check.interval.ms": "100", "log.cleaner.backoff.ms": "100"}
SMALL_SEGMENTS = {"segment.bytes": "16384"}
VALUES = numbered(60)
MONTH_AGO_MS = int(time.time() - 30 * 86_400) * 1000


def backfill(node, topic, values=VALUES, key=None):
    producer = Producer({**node.librdkafka(), "batch.size": 8000, "max.in.flight": 1})
    for number, value in enumerate(values):
        producer.produce(topic, value, key, timestamp=MONTH_AGO_MS + number)
    assert producer.flush(LIMIT_S) == 0


def values_of(node, topic):
    return [record[-1] for record in records(node, topic)]


def wait_for_retention(node):
    """Returns once retention has visited every partition, which takes the deletions of two checks."""
    witness = f"witness-{uuid.uuid4()}"
    create_topic(node, witness, config={"retention.ms": "1"})
    for _ in range(2):
        backfill(node, witness, [b"gone"])
        until(lambda: not values_of(node, witness), "retention has run", LIMIT_S)


def assert_expires(node, topic):
    alter(node, topic, {"retention.ms": "1"})
    until(lambda: not values_of(node, topic), f"{topic} has expired", LIMIT_S)


@pytest.mark.parametrize("crashes", [False, True])
def test_a_backfill_stays_in_sealed_and_active_segments_and_across_a_restart(make_broker, crashes):
    node = make_broker(f"backfill-{crashes}", CHECKS, restartable=True)
    create_topic(node, "sealed", config=SMALL_SEGMENTS)
    create_topic(node, "active", config={})
    for topic in ("sealed", "active"):
        backfill(node, topic)
    wait_for_retention(node)

    if crashes:
        node.kill()
    else:
        node.stop()
    wait_for_retention(node.start())
    assert values_of(node, "sealed") == values_of(node, "active") == VALUES

    consumer = Consumer({**node.librdkafka(), "group.id": "unused"})
    (found,) = consumer.offsets_for_times([TopicPartition("sealed", 0, MONTH_AGO_MS + 7)], LIMIT_S)
    consumer.close()
    assert found.offset == 7
    node.stop()


def test_a_backfill_stays_after_its_compaction(make_broker):
    node = make_broker("backfill-compacted", CHECKS)
    config = {**SMALL_SEGMENTS, "cleanup.policy": "compact,delete", "min.cleanable.dirty.ratio": "0"}
    create_topic(node, "state", config=config)
    backfill(node, "state", [b"only"], key="quiet")
    backfill(node, "state", key="busy")
    until(lambda: len(values_of(node, "state")) < len(VALUES), "the topic is compacted", LIMIT_S)

    wait_for_retention(node)
    assert values_of(node, "state")[0] == b"only"
    node.stop()


def test_a_backfill_stays_once_only_the_object_store_has_it(make_broker, make_store):
    node = make_broker("backfill-tiered", make_store("backfill").settings())
    create_topic(node, "history")
    backfill(node, "history")
    tier.wait_only_active(node, "history")

    wait_for_retention(node)
    assert values_of(node, "history") == VALUES
    assert_expires(node, "history")
    node.stop()


def test_the_records_of_an_old_backup_stay_after_its_restore(make_broker, make_store):
    url = f"file://{make_store('old-backup').root}"
    source = make_broker("old-backup-source")
    create_topic(source, "orders", config=SMALL_SEGMENTS)
    backfill(source, "orders")
    ask(source, "backup", "--to", url)
    source.stop()

    node = make_broker("old-backup-target", CHECKS, restartable=True)
    ask(node, "restore", "--from", url)
    node.restart()
    wait_for_retention(node)
    assert values_of(node, "orders") == VALUES
    assert_expires(node, "orders")
    node.stop()


def test_the_records_of_an_old_tier_store_stay_after_its_restore(make_broker, make_store, tmp_path):
    store = make_store("old-tier")
    with WrongClock(tmp_path, -30 * 86_400).applied():
        source = make_broker("old-tier-source", store.settings())
    create_topic(source, "history")
    backfill(source, "history")
    tier.wait_tiered(source, "history", len(VALUES))
    source.stop()

    node = make_broker("old-tier-target", store.settings())
    done = tier.command(node, "restore", "--force")
    assert done.returncode == 0, done.stderr
    # Retention leaves a tiered partition alone until its leader has listed the store, which precedes an upload.
    backfill(node, "history")
    tier.wait_tiered(node, "history", len(VALUES) + 1)
    wait_for_retention(node)
    assert values_of(node, "history") == VALUES * 2
    assert_expires(node, "history")
    node.stop()
