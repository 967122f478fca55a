"""A data directory that is put back from a snapshot, while the store keeps what was uploaded since."""

import shutil

import pytest

from harness import tier
from harness.admin_wire import BROKER, Wire
from harness.operations import ask
from harness.tier import LIMIT_S, consume, create_topic, numbered, produce
from harness.tier_objects import Objects, alter, seq_of
from harness.wait import until

# Only local retention makes an upload due, so a test decides when each one happens.
ON_DEMAND = {"mainstem.tier.pack.wait.ms": "3600000"}
# With this delay, a manifest outlives its successor's commit.
SLOW_DELETES = {"log.segment.delete.delay.ms": "3600000", "mainstem.tier.sweep.interval.ms": "3600000"}


def take_snapshot(node, path):
    node.stop()
    shutil.copytree(node.data_dir, path)


def put_back(node, path):
    node.stop()
    shutil.rmtree(node.data_dir)
    shutil.copytree(path, node.data_dir)


def let_retention_pass(node):
    """The third deletion from another topic shows that a whole round of retention has passed."""
    create_topic(node, "clock", config={**tier.KEPT_TOPIC, "retention.ms": "1"})
    for end in (1, 2, 3):
        produce(node, "clock", numbered(1))
        tier.wait_status(node, "clock", lambda row, end=end: row.log_start == end, "has expired")


@pytest.mark.parametrize("deletes", [{}, SLOW_DELETES], ids=["manifest-gone", "manifest-kept"])
def test_nothing_is_deleted_from_a_store_that_is_one_upload_ahead(make_broker, make_store, tmp_path, deletes):
    name = f"one-ahead-{len(deletes)}"
    store = make_store(name)
    node = make_broker(name, store.settings(deletes), restartable=True)
    # Even the active segment is sealed, tiered and dropped as soon as it has a record.
    create_topic(node, "t", config={**tier.KEPT_TOPIC, "local.retention.ms": "1"})
    objects = Objects(node, store, "t")
    first = objects.wait_one_manifest()
    until(lambda: node.metric("mainstem_tier_commits_total"), "the metadata has the manifest too", LIMIT_S)
    take_snapshot(node, tmp_path / "snapshot")
    produce(node.start(), "t", numbered(1))
    tier.wait_dropped(node, "t", 1)
    if not deletes:
        objects.wait_gone(first)
    put_back(node, tmp_path / "snapshot")
    before = objects.keys()
    assert seq_of(before[-1]) == seq_of(first) + 1

    node.settings.update(store.settings({"log.segment.delete.delay.ms": "0"}))
    assert "ahead of the metadata" in tier.wait_degraded(node.start(), "t-0")
    until(lambda: node.metric("mainstem_tier_partitions_ahead") == 1, "the metric shows it", LIMIT_S)
    # The offsets of the lost upload are used again, which must not make it look like a leftover.
    produce(node, "t", numbered(40, 1000))
    assert "ahead of the metadata" in tier.wait_degraded(node.restart(), "t-0")
    node.stop()
    assert objects.keys() == before

    new = make_broker(f"{name}-new", store.settings())
    assert tier.command(new, "restore", "--force").returncode == 0
    assert consume(new, "t", 1) == numbered(1)
    new.stop()


def test_a_lost_commit_that_changed_only_configs_stops_deletions_until_they_are_set_again(
    make_broker, make_store, tmp_path
):
    store = make_store("lost-configs")
    node = make_broker("lost-configs", store.settings(ON_DEMAND | SLOW_DELETES), restartable=True)
    create_topic(node, "t", config=tier.KEPT_TOPIC)
    objects = Objects(node, store, "t")
    seq = seq_of(objects.wait_one_manifest())
    produce(node, "t", numbered(1))
    take_snapshot(node, tmp_path / "snapshot")
    longer = {"retention.ms": "999999999999"}
    alter(node.start(), "t", longer)
    until(lambda: seq_of(objects.keys(".manifest")[-1]) > seq, "the change is in the store", LIMIT_S)
    put_back(node, tmp_path / "snapshot")
    before = objects.keys()

    node.settings.update(store.settings({"log.segment.delete.delay.ms": "0"}))
    assert "ahead of the metadata" in tier.wait_degraded(node.start(), "t-0")
    assert objects.keys() == before

    alter(node, "t", {"retention.ms": "1"})
    let_retention_pass(node)
    assert tier.status(node, "t")[0].log_start == 0

    alter(node, "t", longer)
    until(lambda: not node.status()["degraded"], "the metadata has caught up", LIMIT_S)
    assert consume(node, "t", 1) == numbered(1)
    node.stop()


def test_a_lost_route_stops_deletions_until_it_is_added_again(make_broker, make_store, tmp_path):
    store = make_store("lost-route")
    node = make_broker("lost-route", store.settings(ON_DEMAND | SLOW_DELETES), restartable=True)
    create_topic(node, "t", config=tier.KEPT_TOPIC)
    objects = Objects(node, store, "t")
    first = objects.wait_one_manifest()
    until(lambda: node.metric("mainstem_tier_commits_total"), "the metadata has the manifest too", LIMIT_S)
    take_snapshot(node, tmp_path / "snapshot")
    # With the store away, one commit has both the route and its settled boundary.
    store.stop()
    add = ("mqtt", "route", "add", "--filter", "site/+/temp", "--topic", "t")
    ask(node.start(), *add)
    store.start()
    until(lambda: objects.keys(".manifest")[-1] != first, "the route is in the store", LIMIT_S)
    put_back(node, tmp_path / "snapshot")
    before = objects.keys()

    node.settings.update(store.settings({"log.segment.delete.delay.ms": "0"}))
    node.start()
    until(lambda: node.metric("mainstem_tier_partitions_ahead") or objects.keys() != before, "a sweep", LIMIT_S)
    assert objects.keys() == before
    until(lambda: "mqtt route add of site/+/temp to t" in node.log_path.read_text(), "the error names it", LIMIT_S)

    ask(node, *add)
    objects.wait_gone(*before)
    node.stop()


@pytest.mark.long
@pytest.mark.parametrize("changed", ["topic", "default"])
def test_an_older_retention_deletes_nothing_before_a_lost_change_is_repeated(
    make_broker, make_store, tmp_path, changed
):
    def set_retention(ms):
        if changed == "topic":
            alter(node, "t", {"retention.ms": ms})
        else:
            assert Wire(node.bootstrap).alter(BROKER, "", "log.retention.ms", ms).code == 0

    store = make_store(f"lost-retention-{changed}")
    node = make_broker(f"lost-retention-{changed}", store.settings(ON_DEMAND | SLOW_DELETES), restartable=True)
    create_topic(node, "t", config=tier.KEPT_TOPIC)
    objects = Objects(node, store, "t")
    seq = seq_of(objects.wait_one_manifest())
    until(lambda: node.metric("mainstem_tier_commits_total"), "the metadata has the manifest too", LIMIT_S)
    produce(node, "t", numbered(1))
    take_snapshot(node, tmp_path / "snapshot")
    node.start()
    set_retention("999999999999")
    until(lambda: seq_of(objects.keys(".manifest")[-1]) > seq, "the change is in the store", LIMIT_S)
    put_back(node, tmp_path / "snapshot")

    store.stop()
    node.start()
    set_retention("1")
    let_retention_pass(node)
    assert tier.status(node, "t")[0].log_start == 0
    store.start()
    assert "ahead of the metadata" in tier.wait_degraded(node, "t-0")
    set_retention("999999999999")
    until(lambda: not node.status()["degraded"], "the metadata has caught up", LIMIT_S)
    assert consume(node, "t", 1) == numbered(1)
    node.stop()


def test_an_unnamed_pack_stays_until_its_segments_are_tiered_again(make_broker, make_store, tmp_path):
    store = make_store("unnamed")
    node = make_broker("unnamed", store.settings(ON_DEMAND | SLOW_DELETES), restartable=True)
    create_topic(node, "t", config=tier.KEPT_TOPIC)
    objects = Objects(node, store, "t")
    objects.wait_one_manifest()
    produce(node, "t", numbered(60))
    # This start seals the active segment, so the snapshot knows all that is uploaded later.
    tier.wait_status(node.restart(), "t", lambda row: row.pending_bytes > 60_000, "has sealed all")
    take_snapshot(node, tmp_path / "snapshot")
    node.settings["mainstem.tier.pack.wait.ms"] = "0"
    tier.wait_tiered(node.start(), "t", 60)
    put_back(node, tmp_path / "snapshot")
    packs, seq = objects.keys(".pack"), seq_of(objects.keys()[-1])

    node.settings.update(store.settings(ON_DEMAND))
    node.start()
    objects.wait_one_manifest(seq - 1)
    # Deletions are in order, so this one follows those of the sweep.
    alter(node, "t", {"retention.ms": "-1"})
    objects.wait_one_manifest(seq)
    assert objects.keys(".pack") == packs and node.status()["degraded"] == []

    alter(node, "t", {"local.retention.bytes": "0"})
    tier.wait_dropped(node, "t", 60)
    objects.wait_gone(*packs)
    assert consume(node, "t", 60) == numbered(60)
    node.stop()
