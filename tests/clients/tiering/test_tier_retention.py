"""Local and total retention of tiered topics, the sweep, and the deletion of topics."""

import shutil
import uuid

import pytest

from harness import tier
from harness.device import Device
from harness.tier import KEPT_TOPIC, LIMIT_S, consume, create_topic, numbered, produce
from harness.tier_objects import Objects, alter, delete_records, delete_topic, seq_of, wait_all_tiered
from harness.wait import until

# The most that a segment of these topics holds, generously: it may take a few batches past segment.bytes.
SEGMENT_RECORDS_MAX = 64


@pytest.fixture(scope="module")
def store(make_store):
    return make_store("retention")


@pytest.fixture(scope="module")
def node(make_broker, store):
    node = make_broker("retention", store.settings(), restartable=True)
    yield node
    node.stop()


def filled(node, store, topic, count=100, config=tier.TOPIC):
    """A new topic whose sealed segments are all tiered."""
    create_topic(node, topic, config=config)
    produce(node, topic, numbered(count), **{"max.in.flight": 1})
    wait_all_tiered(node, topic, count)
    return Objects(node, store, topic)


def assert_serves(node, topic, start, end):
    assert consume(node, topic, end - start, start) == numbered(end - start, start)


def test_local_retention_by_size_keeps_the_limit_and_deletes_no_record(node, store):
    filled(node, store, "sized", 400, {**KEPT_TOPIC, "local.retention.bytes": "100000"})
    row = tier.wait_dropped(node, "sized", 300 - SEGMENT_RECORDS_MAX)
    assert row.log_start == 0 and row.local_start <= 302
    assert_serves(node, "sized", 0, 400)


def test_local_retention_by_age_seals_the_active_segment(node):
    create_topic(node, "aged", config={"remote.storage.enable": "true", "local.retention.ms": "100"})
    produce(node, "aged", numbered(5))
    row = tier.wait_dropped(node, "aged", 5)
    assert (row.log_start, row.tier_end, row.segments) == (0, 5, 1)
    assert_serves(node, "aged", 0, 5)


def test_total_retention_counts_each_byte_once(node, store):
    # A third of what is kept is both local and tiered.
    objects = filled(node, store, "once", 600, {**KEPT_TOPIC, "local.retention.bytes": "100000"})
    oldest = objects.keys(".pack")[0]
    alter(node, "once", {"retention.bytes": "300000"})
    least = 300 - SEGMENT_RECORDS_MAX
    row = tier.wait_status(node, "once", lambda row: row.log_start >= least, "is trimmed")
    assert row.log_start <= 305
    tier.wait_status(node, "once", lambda row: row.tier_bytes < 380_000, "has a trimmed manifest")
    assert_serves(node, "once", row.log_start, 600)

    alter(node, "once", {"retention.ms": "1"})
    tier.wait_status(node, "once", lambda row: (row.log_start, row.tier_bytes) == (600, 0), "is empty")
    objects.wait_gone(oldest, *objects.keys(".pack"))


def test_released_objects_stay_for_the_delete_delay(node, store):
    objects = filled(node, store, "delayed")
    manifest, packs = objects.wait_one_manifest(), objects.keys(".pack")
    alter(node, "delayed", {"file.delete.delay.ms": "3600000"})
    delete_records(node, "delayed", 100)
    tier.wait_status(node, "delayed", lambda row: row.tier_bytes == 0, "has an empty manifest")
    orphan = objects.key(1, "pack")
    store.put(orphan, b"planted")
    objects.wait_gone(orphan)
    assert {manifest, *packs} <= set(objects.keys())


def test_delete_records_inside_the_store_keeps_the_pack_that_holds_the_log_start(node, store):
    objects = filled(node, store, "cut", 200)
    tier.wait_only_active(node, "cut")
    manifest = objects.wait_one_manifest()
    delete_records(node, "cut", 101)
    objects.wait_one_manifest(seq_of(manifest))
    assert_serves(node, "cut", 101, 200)


def test_the_sweep_deletes_orphans_and_leftovers_but_nothing_foreign(node, store):
    objects = filled(node, store, "swept")
    manifest, packs = objects.wait_one_manifest(), objects.keys(".pack")
    seq = seq_of(manifest)
    orphans = [objects.key(seq, "manifest"), objects.key(1, "page"), objects.key(seq + 1, "pack")]
    orphans.append(f"{packs[0]}.0123456789abcdef.tmp")
    unknown_topic = f"topics/{uuid.uuid4()}/0/{manifest.rsplit('/', 1)[1]}"
    foreign = [f"{objects.prefix}notes.txt", f"{packs[0]}.bak", unknown_topic]
    for key in (*foreign, *orphans):
        store.put(key, b"planted")
    objects.wait_gone(*orphans)
    assert {*foreign, *packs} <= set(store.objects())
    assert_serves(node, "swept", 0, 100)


def test_turning_tiering_off_deletes_the_objects_and_it_can_be_turned_on_again(node, store):
    objects = filled(node, store, "off")
    start = tier.wait_only_active(node, "off").local_start
    alter(node, "off", {"remote.storage.enable": "false", "remote.log.delete.on.disable": "true"})
    objects.wait_gone(*objects.keys())
    produce(node, "off", numbered(100, 100))
    assert objects.keys() == []

    alter(node, "off", {"remote.storage.enable": "true"})
    assert tier.wait_dropped(node, "off", 150).log_start == start
    assert_serves(node, "off", start, 200)


def test_an_outage_stops_local_retention_but_not_total_retention_or_deleting_a_topic(node, store):
    old, _, _ = (filled(node, store, topic, 200) for topic in ("again", "shrunk", "expired"))
    for topic in ("again", "shrunk", "expired"):
        start = tier.wait_only_active(node, topic).local_start
    foreign = f"{old.prefix}notes.txt"
    store.put(foreign, b"planted")
    store.stop()
    try:
        tier.wait_degraded(node)
        alter(node, "shrunk", {"retention.bytes": "100000"})
        least = 100 - SEGMENT_RECORDS_MAX
        assert tier.wait_status(node, "shrunk", lambda row: row.log_start >= least, "is trimmed").log_start <= 102
        alter(node, "shrunk", {"retention.ms": "1"})
        tier.wait_status(node, "shrunk", lambda row: row.log_start == 200, "is empty")
        delete_topic(node, "again")
        create_topic(node, "again")
        # The node then has not listed the store, so only DeleteRecords frees space.
        node.restart()
        produce(node, "again", numbered(100, 1000))
        produce(node, "expired", numbered(100, 200))
        assert [(row.log_start, row.local_start) for row in tier.status(node, "expired")] == [(0, start)]
        delete_records(node, "expired", 280)
        tier.wait_status(node, "expired", lambda row: row.log_start == 280, "is past its tier end")
    finally:
        store.start()
    until(lambda: old.keys() == [foreign], lambda: f"the old prefix is emptied: {old.keys()}", LIMIT_S)
    tier.wait_only_active(node, "again")
    assert consume(node, "again", 100) == numbered(100, 1000)
    produce(node, "expired", numbered(100, 300))
    start = tier.wait_dropped(node, "expired", 350).log_start
    assert_serves(node, "expired", start, 400)


def test_retained_messages_do_not_keep_segments_on_the_disk_for_long(node):
    create_topic(node, "plant")
    device = Device(node).start()
    for value in numbered(100):
        device.publish("plant/valve", value, retain=True)
    device.stop()
    tier.wait_only_active(node, "plant")
    node.kill()
    node.start()
    device = Device(node).start()
    device.subscribe("plant/valve")
    device.expect_payloads(numbered(1, 99)[0])
    device.stop()


@pytest.mark.long
def test_a_follower_that_is_low_on_space_has_tiered_segments_dropped(make_cluster, end_cluster, make_store):
    store = make_store("low-space")
    cluster = make_cluster("low-space", 3, store.settings())
    cluster.create_topic("roomy", 1, config=KEPT_TOPIC)
    cluster.wait_whole("roomy")
    produce(cluster, "roomy", numbered(200))
    leader = cluster.nodes[cluster.topic("roomy")[0].leader]
    assert wait_all_tiered(leader, "roomy", 200).local_start == 0

    follower = next(node for node in cluster.nodes.values() if node is not leader)
    # Appends are still accepted above this limit, and segments are dropped below twice as much.
    follower.settings["mainstem.low.space.bytes"] = str(shutil.disk_usage(store.root).free * 3 // 4)
    follower.restart()
    assert tier.wait_only_active(leader, "roomy").log_start == 0
    assert_serves(cluster, "roomy", 0, 200)

    objects = Objects(cluster, store, "roomy")
    delete_topic(cluster, "roomy")
    until(lambda: not objects.keys(), "the controller empties the prefix", LIMIT_S)
    end_cluster(cluster)
