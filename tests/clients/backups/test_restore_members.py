"""Members that go on running while their cluster is restored, or loses their groups, join again."""

import shutil
from contextlib import closing

import pytest
from confluent_kafka import Consumer

from differential.cases.shapes import committing
from harness import share_workers, tier
from harness.api import commit
from harness.kafka_connection import errors
from harness.operations import LIMIT_S, ask, call
from harness.wait import until

UNKNOWN_MEMBER_ID = 25
QUICK = {
    **share_workers.SHORT,
    "group.consumer.min.heartbeat.interval.ms": "200",
    "group.consumer.heartbeat.interval.ms": "200",
}


def restore(make_broker, node, *backup):
    """Restores at other addresses, which keeps the clients away, and then gives `node` the restored data."""
    node.stop()
    restored = make_broker(f"{node.directory.name}-restored")
    ask(restored, "restore", *backup)
    restored.stop()
    shutil.rmtree(node.data_dir)
    restored.data_dir.rename(node.data_dir)
    node.start()


def test_a_member_that_the_coordinator_does_not_know_is_told_to_join_again(make_broker, tmp_path):
    node = make_broker("members-unknown", restartable=True)
    tier.create_topic(node, "jobs", config={})
    commit(node, "restored", "jobs", {0: 0})
    ask(node, "backup", tmp_path / "backup", "--without-records")
    restore(make_broker, node, tmp_path / "backup")
    for group in ("restored", "lost"):
        for api in ("ConsumerGroupHeartbeat v1", "ShareGroupHeartbeat v1"):
            assert errors(call(node, api, group_id=group, member_id="a", member_epoch=3)) == {UNKNOWN_MEMBER_ID}
        member = {"member_id": "a", "generation_id_or_member_epoch": 3}
        assert errors(call(node, "OffsetCommit v9", **committing(group, "jobs"), **member)) == {UNKNOWN_MEMBER_ID}
    node.stop()


@pytest.mark.parametrize("is_backup_older", [False, True], ids=["with the groups", "older than the groups"])
def test_running_members_read_and_commit_after_a_restore(make_broker, tmp_path, is_backup_older):
    node = make_broker(f"members-running-{is_backup_older}", QUICK, restartable=True)
    tier.create_topic(node, "jobs", config={})
    tier.produce(node, "jobs", [b"old"])
    share_workers.configure(node, "workers")
    if is_backup_older:
        ask(node, "backup", "--to", tmp_path)
    settings = {"group.id": "readers", "group.protocol": "consumer", "auto.offset.reset": "earliest"}
    settings |= {"enable.auto.commit": False, "reconnect.backoff.max.ms": 200}
    reader = Consumer(node.librdkafka() | settings)
    with closing(reader), share_workers.Consumer(node, "workers", "jobs") as worker:
        lost = []
        reader.subscribe(["jobs"], on_lost=lambda *_: lost.append(True))

        def read():
            message = reader.poll(0.1)
            return message is not None and not message.error() and message.value()

        until(lambda: read() == b"old", "the old record", LIMIT_S)
        reader.commit(asynchronous=False)
        worker.accept(1)
        if not is_backup_older:
            ask(node, "backup", "--to", tmp_path)
        restore(make_broker, node, "--from", tmp_path)
        until(lambda: (read(), lost)[1], "the end of the old membership", LIMIT_S)
        tier.produce(node, "jobs", [b"new"])
        until(lambda: read() == b"new", "the new record", LIMIT_S)
        assert [partition.error for partition in reader.commit(asynchronous=False)] == [None]
        until(lambda: b"new" in [message.value() for message in worker.accept(1)], "the new job", LIMIT_S)
    node.stop()
