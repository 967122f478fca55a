"""A sole broker hides the gap of a power cut until a record follows, and no commit in a gap is out of range."""

from types import SimpleNamespace

import pytest

from backups.test_backup import answered, end_of
from backups.test_backup_store import transactional
from backups.test_restore_gaps import fetched
from differential.cases.shapes import position
from harness import share_workers, tier
from harness.api import Api, commit, committed
from harness.gateways import Gateways
from harness.kafka_connection import values
from harness.operations import LIMIT_S, ask
from harness.tier_objects import alter
from harness.wait import until
from mqtt_protocol.test_mqtt_return import connect, leave, resume, subscribe

RESERVED_MIN = 1 << 14
SETTINGS = {"num.partitions": 1, "log.retention.check.interval.ms": 100}
# The offsets of a batch's attributes and record count, and the flag of a control batch.
ATTRIBUTES_AT, COUNT_AT, CONTROL = 22, 57, 0x20


def report(cluster, count=3):
    """Publishes readings at QoS 0, which makes the leader reserve offsets. Returns the end offset."""
    node = cluster.nodes[1]
    viewer, device = subscribe(node, "viewer", "tele/#", clean=True), connect(node, "device", clean=True)
    for _ in range(count):
        device.publish("tele/1", b"reading", qos=0)
        viewer.message()
    # The reservation is in the metadata log before this later command.
    alter(node, "tele", {"max.message.bytes": "500000"})
    return end_of(cluster, "tele")


def cut_power(cluster):
    """A power cut that happens to lose no byte, which the broker cannot know."""
    for node in cluster.nodes.values():
        node.kill()
        node.forget_boot()
    cluster.heal()


def start(make_cluster, name, count=1, settings=None):
    cluster = make_cluster(name, count, {**SETTINGS, **(settings or {})})
    cluster.create_topic("tele", 1, 1)
    return cluster


def fetch(cluster, offset, **fields):
    return answered(cluster, "Fetch v12", **position("tele", offset), **fields)


def first_batch(cluster, offset):
    """The base offset of the first batch with records that a Fetch returns, which must be no marker."""
    (batches,) = values(fetch(cluster, offset), "records")
    while not int.from_bytes(batches[COUNT_AT : COUNT_AT + 4]):
        batches = batches[12 + int.from_bytes(batches[8:12]) :]
        assert batches, "the response has no record"
    assert not batches[ATTRIBUTES_AT] & CONTROL
    return int.from_bytes(batches[:8])


def resumed_at(cluster, group):
    return committed(cluster, group, "tele", 1)[0]


def test_the_gaps_of_two_power_cuts_show_only_with_the_next_record(make_cluster, end_cluster):
    cluster = start(make_cluster, "hidden-twice")
    node = cluster.nodes[1]
    leave(subscribe(node, "away", "tele/event"))
    for event in (b"first", b"second"):
        end = report(cluster)
        # This group has read records that the power cut loses.
        commit(cluster, "ahead", "tele", {0: end + 5})
        cut_power(cluster)
        cut_power(cluster)
        assert end_of(cluster, "tele") == resumed_at(cluster, "ahead") == end
        assert [fetched(fetch(cluster, offset)) for offset in (end, end + 5)] == [(end, end, False)] * 2
        assert Api(node).items("/topics/partitions", name="tele")[0]["end_offset"] == end
        assert [group["lag"] for group in Api(node).items("/groups")] == [0]

        connect(node, "device", clean=True).publish("tele/event", event)
        new = end_of(cluster, "tele") - 1
        assert new >= end + RESERVED_MIN // 2
        assert resumed_at(cluster, "ahead") == end + 5
        assert first_batch(cluster, end) == first_batch(cluster, end + 5) == new
    away = resume(node, "away")
    assert [away.message().payload for _ in range(2)] == [b"first", b"second"]
    end_cluster(cluster)
    node.verify()


def test_the_gap_shows_at_once_with_several_brokers(make_cluster, end_cluster):
    cluster = start(make_cluster, "hidden-not", 3)
    end = report(cluster)
    commit(cluster, "ahead", "tele", {0: end + 5})
    cut_power(cluster)
    assert end_of(cluster, "tele") > RESERVED_MIN
    assert resumed_at(cluster, "ahead") == end + 5
    end_cluster(cluster)


def test_a_hidden_gap_outlives_retention_also_at_a_gateway(make_cluster, end_cluster):
    cluster = start(make_cluster, "hidden-expired")
    node, end = cluster.nodes[1], report(cluster)
    commit(cluster, "readers", "tele", {0: end})
    cut_power(cluster)
    alter(node, "tele", {"retention.ms": "1"})
    until(lambda: len(Api(node).items("/topics/segments", name="tele", partition=0)) == 1, "retention", LIMIT_S)
    alter(node, "tele", {"retention.ms": "-1"})
    with Gateways(cluster) as gateways:
        gateway = gateways.add()
        targets = (cluster, SimpleNamespace(brokers=lambda: [gateway]))
        for target in targets:
            response = fetch(target, end + 5)
            assert (fetched(response), *values(response, "log_start_offset")) == ((end, end, False), end)
        assert resumed_at(cluster, "readers") == end
        tier.produce(cluster, "tele", [b"new"])
        new = end_of(cluster, "tele") - 1
        until(lambda: fetched(fetch(targets[1], end))[2], "the record at the gateway")
        assert [first_batch(target, end) for target in targets] == [new] * 2
    assert resumed_at(cluster, "readers") == new
    end_cluster(cluster)


def test_transactions_and_share_groups_pass_a_hidden_gap(make_cluster, end_cluster):
    cluster = start(make_cluster, "hidden-transactions")
    stable = report(cluster)
    producer = transactional(cluster.nodes[1], "writer")
    producer.begin_transaction()
    producer.produce("tele", b"open")
    producer.flush(LIMIT_S)
    cut_power(cluster)
    assert fetched(fetch(cluster, stable, isolation_level=1)) == (stable + 1, stable, False)
    share_workers.configure(cluster, "workers")
    with share_workers.Consumer(cluster, "workers", "tele") as worker:
        assert len(worker.accept(stable + 1)) == stable + 1
        until(lambda: share_workers.lag(cluster.brokers(), "workers") == 0, "no lag")
        producer.produce("tele", b"new")
        producer.commit_transaction(LIMIT_S)
        assert [message.value() for message in worker.accept(1)] == [b"new"]
    assert tier.consume(cluster, "tele", 2, stable) == [b"open", b"new"]
    end_cluster(cluster)


@pytest.mark.parametrize(("has_records", "count"), [(True, 3), (False, 1)])
def test_a_restore_resumes_a_commit_in_its_gap_within_the_offsets(make_cluster, tmp_path, has_records, count):
    old = start(make_cluster, f"hidden-old-{count}")
    end = report(old)
    commit(old, "ahead", "tele", {0: end + 5})
    cut_power(old)
    ask(old.nodes[1], "backup", *(["--to", tmp_path] if has_records else [tmp_path / "backup", "--without-records"]))
    old.kill()
    cluster = make_cluster(f"hidden-restored-{count}", count)
    ask(cluster.nodes[1], "restore", *(["--from", tmp_path] if has_records else [tmp_path / "backup"]))
    assert end_of(cluster, "tele") == resumed_at(cluster, "ahead") == end
    tier.produce(cluster, "tele", [b"new"])
    new = end_of(cluster, "tele") - 1
    # Without the old records, the new one is the earliest, and a commit below it would be reset.
    assert resumed_at(cluster, "ahead") == (end + 5 if has_records else new)
    assert first_batch(cluster, end + 5) == new
    cluster.kill()
