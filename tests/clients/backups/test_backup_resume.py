"""Backups in a store: what a later backup reuses, interrupted jobs, and what a restore adapts."""

import shutil
import subprocess
import time

import pytest
from confluent_kafka import Producer

from harness import tier
from harness.api import Api
from harness.backups import inspect, records
from harness.broker import binary
from harness.operations import LIMIT_S, ask, at, rejection, run
from harness.tier_objects import alter
from harness.wait import until

RATE = "mainstem.backup.bytes.per.second"


def values(target, topic):
    return [record[-1] for record in records(target, topic)]


def attempt(node, *arguments):
    return subprocess.run([binary(), *arguments, *at(node)], capture_output=True, text=True, timeout=LIMIT_S)


def test_a_shorter_default_retention_deletes_no_restored_record(make_broker, make_store):
    node, url = make_broker("kept-source", {"log.retention.ms": "-1"}), f"file://{make_store('kept').root}"
    tier.create_topic(node, "orders", config={})
    producer = Producer({**node.librdkafka(), "log_level": 0})
    producer.produce("orders", b"old", timestamp=int(time.time() - 30 * 86_400) * 1000)
    assert producer.flush(LIMIT_S) == 0
    ask(node, "backup", "--to", url)
    node.stop()
    target = make_broker("kept-target", {"log.retention.check.interval.ms": "100"})
    assert "topic orders: set retention.ms=-1" in run("restore", "--from", url, *at(target)).stderr
    assert values(target, "orders") == [b"old"]
    target.stop()


def test_packs_are_not_reused_for_other_records_at_their_offsets(make_broker, make_store, tmp_path):
    node, url = make_broker("rewound-source", restartable=True), f"file://{make_store('rewound').root}"
    tier.create_topic(node, "orders", config={})
    tier.produce(node, "orders", [b"first"])
    node.stop()
    snapshot = shutil.copytree(node.data_dir, tmp_path / "snapshot")
    tier.produce(node.start(), "orders", [b"undone"])
    ask(node, "backup", "--to", url)
    node.stop()
    shutil.rmtree(node.data_dir)
    shutil.move(snapshot, node.data_dir)
    tier.produce(node.start(), "orders", [b"second"])
    assert "--take-over" in rejection(node, "backup", "--to", url)
    ask(node, "backup", "--to", url, "--take-over")
    node.stop()
    target = make_broker("rewound-target")
    ask(target, "restore", "--from", url)
    assert values(target, "orders") == [b"first", b"second"]
    target.stop()


def test_a_failed_backup_leaves_its_packs_to_the_next(make_broker, make_store):
    node, store = make_broker("failed-backup"), make_store("failed-backup")
    url = f"file://{store.root}"
    tier.create_topic(node, "orders", config={})
    tier.produce(node, "orders", tier.numbered(50))
    # The descriptor, which is written last, cannot be created.
    store.put("backups/index", b"")
    rejection(node, "backup", "--to", url)
    store.delete("backups/index")
    second = ask(node, "backup", "--to", url)
    assert second["transferred_bytes"] == 0 and second["bytes"] > 50_000
    node.stop()
    assert len(inspect("verify", url)) == 1


@pytest.mark.long
def test_a_killed_backup_resumes_within_a_partition(make_broker, make_store):
    node, store = make_broker("resumed-backup", {RATE: "30000000"}, restartable=True), make_store("resumed-backup")
    url = f"file://{store.root}"
    tier.create_topic(node, "orders", config={})
    tier.produce(node, "orders", tier.numbered(1800, size=100_000))
    Api(node).post("/backup/start", to=url)
    until(lambda: any(key.endswith(".manifest") for key in store.objects()), "the first four packs", LIMIT_S)
    node.kill()
    second = ask(node.start(), "backup", "--to", url)
    assert second["transferred_bytes"] < 50_000_000 and second["bytes"] > 180_000_000
    node.stop()
    assert inspect("verify", url)[-1]["id"] == second["id"]


def test_packs_that_another_node_may_be_deleting_are_not_reused(make_broker, make_store):
    node, store = make_broker("late-pruner"), make_store("late-pruner")
    url = f"file://{store.root}"
    tier.create_topic(node, "orders", config={})
    tier.produce(node, "orders", tier.numbered(10))
    ask(node, "backup", "--to", url)
    # The other node has deleted the descriptor, and has not got to the data yet.
    [descriptor] = store.objects("backups/index/")
    doomed = list(store.objects("backups/data/"))
    store.delete(descriptor)
    store.put(f"backups/pruning/{descriptor.split('/')[2]}/1", b"\n")
    second = ask(node, "backup", "--to", url)
    node.stop()
    assert not set(doomed) & set(store.objects("backups/data/"))
    assert store.objects("backups/pruning/") == {}
    assert inspect("verify", url)[-1]["id"] == second["id"]


def test_one_node_writes_to_a_store_at_a_time(make_cluster, make_store, end_cluster):
    cluster, store = make_cluster("locked", 3, {RATE: "1000"}), make_store("locked")
    url = f"file://{store.root}"
    for topic in ("large", "empty"):
        cluster.create_topic(topic, 1)
    tier.produce(cluster, "large", tier.numbered(1000))
    Api(cluster.nodes[1]).post("/backup/start", to=url)
    until(lambda: any(".pack." in key for key in store.objects()), "an unfinished pack", LIMIT_S)
    backup = "backup", "--to", url, "--topics", "empty"
    assert "node 1 is writing a backup" in rejection(cluster.nodes[2], *backup)
    cluster.nodes[1].kill()
    cluster.nodes[1].start()
    until(lambda: attempt(cluster.nodes[2], *backup).returncode == 0, "a backup at node 2", LIMIT_S, every_s=0.2)
    assert store.objects("backups/locks/") == {}
    end_cluster(cluster)


def test_tiering_comes_back_paused_and_is_resumed(make_broker, make_store):
    node = make_broker("paused-source", make_store("paused-old").settings())
    url, store = f"file://{make_store('paused').root}", make_store("paused-new")
    tier.create_topic(node, "orders")
    tier.produce(node, "orders", tier.numbered(50))
    tier.wait_dropped(node, "orders")
    ask(node, "backup", "--to", url)
    node.stop()
    target = make_broker("paused-target", store.settings())
    tier.wait_up(target)
    assert "topic orders: tiering is paused" in run("restore", "--from", url, *at(target)).stderr
    assert values(target, "orders") == tier.numbered(50)
    (status,) = tier.status(target, "orders")
    assert status.pending_bytes > 50_000 and store.objects("topics/") == {}
    alter(target, "orders", {"remote.log.copy.disable": "false"})
    tier.wait_dropped(target, "orders", 50)
    assert tier.consume(target, "orders", 50) == tier.numbered(50)
    target.stop()


def test_an_interrupted_restore_is_resumed_with_its_own_backup(make_broker, make_store):
    node, store = make_broker("halted-source"), make_store("halted")
    url, partitions = f"file://{store.root}", 20
    tier.create_topic(node, "orders", partitions, config={})
    producer = Producer({**node.librdkafka(), "log_level": 0})
    for partition in range(partitions):
        producer.produce("orders", b"%d" % partition, partition=partition)
    assert producer.flush(LIMIT_S) == 0
    expected = records(node, "orders", partitions)
    assert len(expected) == partitions
    ask(node, "backup", "--to", url)
    target = make_broker("halted-target", restartable=True)
    api = Api(target)
    api.post("/restore/start", **{"from": url})
    until(lambda: api.get("/topics", search="orders")["items"], "the restored topic", LIMIT_S, every_s=0)
    target.kill()
    tier.produce(node, "orders", [b"later"])
    ask(node, "backup", "--to", url)
    node.stop()
    # It is not ready before the restore has ended.
    target.launch()
    errors = [""]

    def has_ended():
        changed = attempt(target, "restore", "--from", url, "--resume", "--skip-topics", "orders")
        assert changed.returncode == 1, changed.stderr
        done = attempt(target, "restore", "--from", url, "--resume")
        errors.append(done.stderr)
        # The restore may have outrun the kill.
        return done.returncode == 0 or "it has been restored" in done.stderr

    until(has_ended, lambda: f"the end of the restore: {errors[-1]}", LIMIT_S, every_s=0.2)
    target.wait_ready()
    assert records(target, "orders", partitions) == expected
    target.stop()
    target.verify()


def test_the_descriptor_of_a_node_that_lost_its_lock_does_not_count(make_broker, make_store):
    node, store = make_broker("late-descriptor"), make_store("late-descriptor")
    url = f"file://{store.root}"
    tier.create_topic(node, "orders", config={})
    tier.produce(node, "orders", [b"first"])
    ask(node, "backup", "--to", url)
    (descriptor,) = (key for key in store.objects("backups/index/") if key.endswith(".json"))
    store.put(descriptor.removesuffix(".json") + ".pending", b"\n")
    second = ask(node, "backup", "--to", url)
    node.stop()
    assert [backup["id"] for backup in inspect("verify", url)] == [second["id"]]
    assert descriptor not in store.objects()
