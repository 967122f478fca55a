"""A restore hides its gap until the first new record, and an operator can choose the gap."""

from types import SimpleNamespace

import pytest

from backups.test_backup import answered, end_of
from backups.test_backup_store import transactional
from differential.cases.shapes import position
from harness import kafka_clients, tier
from harness.api import Api, commit
from harness.backups import records
from harness.gateways import Gateways
from harness.kafka_connection import errors, values
from harness.mqtt_link import retained
from harness.operations import LIMIT_S, ask, at, call, rejection, run
from harness.tier_objects import alter
from harness.wait import until
from kafka_protocol.test_kafka_offsets import epoch_of
from mqtt_protocol.test_mqtt_return import connect, leave, resume, subscribe
from tiering.test_tier_restore import GAP_MIN, restore, tier_end


@pytest.fixture(scope="module")
def old(make_broker, tmp_path_factory):
    """A backup of `state`, with 3 records, and of `ledger`, where a group stands behind a record and its marker."""
    node, directory = make_broker("gaps-old", {"mqtt.presence.enable": "true"}), tmp_path_factory.mktemp("gaps")
    for topic in ("state", "ledger"):
        tier.create_topic(node, topic, config={})
    tier.produce(node, "state", [b"0", b"1", b"2"])
    producer = transactional(node, "writer")
    producer.begin_transaction()
    producer.produce("ledger", b"old")
    producer.commit_transaction(LIMIT_S)
    until(lambda: records(node, "ledger"), "the marker")
    commit(node, "readers", "ledger", {0: 2})
    ask(node, "backup", "--to", directory)
    found = SimpleNamespace(directory=directory, epoch=epoch_of(node, "state"))
    node.stop()
    return found


def fetched(response):
    """The high watermark and the last stable offset, and whether there are batches."""
    assert not errors(response), response
    (partition,) = response["responses"][0]["partitions"]
    return partition["high_watermark"], partition["last_stable_offset"], bool(partition["records"])


@pytest.mark.parametrize(("gap", "nodes"), [(None, 1), (None, 3), (0, 1), (1000, 3), (1 << 31, 1)])
def test_a_gap_shows_only_with_the_first_new_record(old, make_cluster, end_cluster, tmp_path, gap, nodes):
    cluster = make_cluster(f"gaps-{gap}-{nodes}", nodes, {"mqtt.presence.enable": "true"})
    node, option = cluster.nodes[1], () if gap is None else ("--offset-gap", gap)
    said = run("restore", "--from", old.directory, *option, *at(node)).stderr
    assert "--offset-gap" in said and ("topic ledger: raised the gap" in said) == (gap == 0)
    node.restart()
    assert (end_of(cluster, "state"), end_of(cluster, "ledger")) == (3, 1)
    for topic, offset, end in (("state", 3, 3), ("ledger", 1, 1), ("ledger", 2, 1)):
        assert fetched(answered(cluster, "Fetch v12", **position(topic, offset))) == (end, end, False)
    for reader in (kafka_clients.Confluent, kafka_clients.KafkaPython):
        assert [record.offset for record in reader(cluster, tmp_path).consume(["state"])["state"]] == [0, 1, 2]
    until(lambda: Api(node).items("/topics/partitions", name="state")[0]["end_offset"] == 3, "the API's end")

    tier.create_topic(cluster, "young", config={})
    for topic in ("state", "ledger", "young"):
        tier.produce(cluster, topic, [b"new"])
    firsts = [records(cluster, topic)[-1][1] for topic in ("state", "ledger", "young")]
    assert min(firsts) > GAP_MIN if gap is None else firsts == [3 + gap, max(2, 1 + gap), gap]
    assert end_of(cluster, "state") == firsts[0] + 1
    assert [tier.consume(cluster, "ledger", 1, start) for start in (1, 2)] == [[b"new"]] * 2
    # A coordinator that moves after the restart lists no groups for a moment.
    until(lambda: [group["lag"] for group in Api(node).get("/groups")["items"]] == [1], "the lag")
    # A consumer of the old cluster that had read further goes back.
    asked = [{"topic": "state", "partitions": [{"partition": 0, "leader_epoch": old.epoch}]}]
    assert next(values(answered(cluster, "OffsetForLeaderEpoch v4", topics=asked), "end_offset")) <= firsts[0]
    device = connect(node, "device", clean=True)
    presence = until(lambda: Api(node).records(topic="mqtt.presence"), "a presence record")
    assert presence[0]["offset"] > GAP_MIN
    leave(device)
    end_cluster(cluster)
    node.verify()


def test_a_hidden_gap_is_hidden_at_gateways_and_counts_in_backups(old, make_cluster, make_broker, tmp_path):
    cluster = make_cluster("gaps-hidden", 1)
    ask(cluster.nodes[1], "restore", "--from", old.directory)
    with Gateways(cluster) as gateways:
        gateway = gateways.add()
        through = SimpleNamespace(brokers=lambda: [gateway])
        assert end_of(through, "state") == 3
        for offset in (2, 3, 500):
            assert fetched(answered(through, "Fetch v12", **position("state", offset))) == (3, 3, offset == 2)
    ask(cluster.nodes[1], "backup", "--to", tmp_path)
    tier.produce(cluster, "state", [b"lost"])
    lost = records(cluster, "state")[-1][1]
    cluster.kill()
    again = make_broker("gaps-again")
    assert "at most" in rejection(again, "restore", "--from", tmp_path, "--offset-gap", 1 << 60)
    ask(again, "restore", "--from", tmp_path)
    assert fetched(call(again, "Fetch v12", **position("state", lost + 1))) == (3, 3, False)
    tier.produce(again, "state", [b"new"])
    assert records(again, "state")[-1][1] > lost + GAP_MIN
    again.stop()


@pytest.mark.parametrize(("nodes", "is_written"), [(1, False), (3, False), (1, True)])
def test_a_backups_positions_raise_the_gap_of_a_tier_restore(make_cluster, make_store, tmp_path, nodes, is_written):
    name = f"gaps-tier-{nodes}-{is_written}"
    store = make_store(name)
    source = make_cluster(f"{name}-old", nodes, store.settings())
    tier.create_topic(source, "t")
    tier.produce(source, "t", tier.numbered(40))
    tier.wait_only_active(source.nodes[1], "t")
    device = connect(source.nodes[1], "device", clean=True)
    for _ in range(5):
        device.publish("t/door", b"open", retain=True)
    leave(subscribe(source.nodes[1], "keeper", "t/window"))
    ask(source.nodes[1], "backup", tmp_path / "backup", "--without-records")
    source.kill()

    cluster = make_cluster(f"{name}-new", nodes, store.settings())
    node = cluster.nodes[1]
    restore(node, "--offset-gap", "0")
    end = tier_end(node, "t")
    assert end_of(cluster, "t") == end < 45
    if is_written:
        tier.produce(cluster, "t", [b"early"])
        assert "has new records" in rejection(node, "restore", tmp_path / "backup")
    else:
        assert "topic t: raised the gap" in run("restore", tmp_path / "backup", "--offset-gap", 0, *at(node)).stderr
        assert end_of(cluster, "t") == end
        device = connect(node, "device", clean=True)
        device.publish("t/window", b"shut")
        device.publish("t/door", b"shut", retain=True)
        assert resume(node, "keeper").message().payload == b"shut"
        assert retained(node, "t/door") == {"t/door": "shut"}
        tier.produce(cluster, "t", tier.numbered(40))
        tier.wait_dropped(node, "t", 46)
        node.restart()
        assert [record[1] for record in records(cluster, "t")] == [*range(end), *range(45, 87)]
    cluster.kill()
    node.verify()


def test_a_small_gap_outlives_retention_and_a_second_restore(old, make_broker, tmp_path):
    node = make_broker("gaps-expired", {"log.retention.check.interval.ms": 100})
    ask(node, "restore", "--from", old.directory, "--offset-gap", 1000)
    alter(node, "state", {"retention.ms": "1"})
    until(lambda: len(Api(node).items("/topics/segments", name="state", partition=0)) == 1, "retention", LIMIT_S)
    alter(node, "state", {"retention.ms": "-1"})
    commit(node, "ahead", "ledger", {0: 5000})
    ask(node, "backup", "--to", tmp_path)
    again = make_broker("gaps-expired-again")
    ask(again, "restore", "--from", tmp_path, "--offset-gap", 0)
    for target in (node, again):
        assert fetched(call(target, "Fetch v12", **position("state", 3))) == (3, 3, False)
        for topic in ("state", "ledger"):
            tier.produce(target, topic, [b"new"])
        assert fetched(call(target, "Fetch v12", **position("state", 3))) == (1004, 1004, True)
        assert tier.consume(target, "state", 1, 3) == [b"new"]
        assert [topic["records"] for topic in Api(target).items("/topics", search="state")] == [1]
    assert records(again, "ledger")[-1][1] == 5000
    node.stop()
    again.stop()


def test_a_tier_restore_keeps_the_gap_before_the_first_record_readable(old, make_broker, make_store):
    store = make_store("gaps-front")
    node = make_broker("gaps-front", store.settings())
    ask(node, "restore", "--from", old.directory, "--offset-gap", 1000)
    tier.create_topic(node, "young")
    tier.produce(node, "young", tier.numbered(40))
    tier.wait_tiered(node, "young", 1001)
    node.stop()
    again = make_broker("gaps-front-again", store.settings())
    restore(again)
    assert fetched(answered(SimpleNamespace(brokers=lambda: [again]), "Fetch v12", **position("young", 7)))
    assert tier.consume(again, "young", 1, 7) == tier.numbered(1)
    assert Api(again).get("/topics/show", name="young")["records"] == tier_end(again, "young") - 1000
    again.stop()


@pytest.mark.parametrize("is_file", [False, True])
def test_an_empty_partition_starts_at_its_end_and_a_share_group_raises_its_gap(make_broker, tmp_path, is_file):
    node = make_broker(f"gaps-empty-{is_file}")
    tier.create_topic(node, "jobs", config={})
    tier.produce(node, "jobs", [b"0", b"1", b"2"])
    trimmed = [{"name": "jobs", "partitions": [{"partition_index": 0, "offset": 3}]}]
    assert not errors(call(node, "DeleteRecords v2", topics=trimmed, timeout_ms=10_000))
    ahead = [{"topic_name": "jobs", "partitions": [{"partition_index": 0, "start_offset": 70}]}]
    until(lambda: not errors(call(node, "AlterShareGroupOffsets v0", group_id="workers", topics=ahead)), "the start")
    ask(node, "backup", *([tmp_path / "backup", "--without-records"] if is_file else ["--to", tmp_path]))
    node.stop()
    again = make_broker(f"gaps-empty-again-{is_file}")
    ask(again, "restore", *([tmp_path / "backup"] if is_file else ["--from", tmp_path]), "--offset-gap", 0)

    def starts(offset):
        fetch = call(again, "Fetch v12", **position("jobs", offset))
        (shown,) = Api(again).items("/topics/partitions", name="jobs")
        return {*values(fetch, "log_start_offset"), shown["start_offset"]}

    before = starts(3)
    tier.produce(again, "jobs", [b"new"])
    assert (before, records(again, "jobs")[0][1]) == ({3}, 70)
    until(lambda: starts(3) == starts(71) == {70}, "the start of the new record")
    assert tier.consume(again, "jobs", 1, 1) == [b"new"]
    again.stop()
