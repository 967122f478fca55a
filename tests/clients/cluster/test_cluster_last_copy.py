"""A surplus copy of a sealed segment may be the last sound one, and a range may have no sound copy at all."""

from contextlib import closing

from harness import operations as ops
from harness import tier
from harness.history import Client
from harness.tier import LIMIT_S, consume, numbered, produce
from harness.tier_objects import Objects, alter
from harness.wait import until

VALUES = numbered(60)
SMALL_BATCHES = {"batch.num.messages": 2}


def first_segment(node):
    """The node's file with the first record, if it has one."""
    files = node.data_dir.glob(f"log/partitions/*/0/{0:020}-*.log")
    return next((path for path in files if VALUES[0] in contents(path)), None)


def contents(path):
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return b""


def rotten(data):
    changed = bytearray(data)
    changed[data.index(VALUES[0]) + 500] ^= 4
    return bytes(changed)


def replay(node, last):
    with closing(Client(node)) as client:
        assert client.subscribe("$replay/earliest/t/#") == [1]
        return client.payloads_until(last)


def test_a_copy_is_released_only_after_it_has_repaired_the_one_that_remains(make_cluster, end_cluster):
    cluster = make_cluster("last-copy", 3, {"mainstem.tail.cache.bytes": "0"})
    one, two = cluster.nodes[1], cluster.nodes[2]
    ops.create(one, "t", [1, 2])
    ops.wait_replicas(one, "t", [1, 2])
    produce(cluster, "t", VALUES, **SMALL_BATCHES)
    file = until(lambda: first_segment(two), "node 2 has the first record", LIMIT_S)
    until(lambda: file.with_suffix(".idx").exists(), "node 2 has sealed the segment", LIMIT_S)
    with file.open("r+b") as opened:
        opened.write(rotten(file.read_bytes()))

    assert ops.reassign(one, "t", [2])["error_code"] == 0
    ops.wait_replicas(one, "t", [2])
    assert VALUES[0] in file.read_bytes()
    assert consume(cluster, "t", len(VALUES)) == VALUES
    end_cluster(cluster)


def test_a_node_without_a_replica_skips_what_is_corrupt_in_every_copy_of_the_active_segment(make_cluster, end_cluster):
    cluster = make_cluster("no-sound-copy", 3, {"mainstem.tail.cache.bytes": "0"})
    one, two, three = (cluster.nodes[number] for number in (1, 2, 3))
    ops.create(one, "t", [1, 2])
    ops.wait_replicas(one, "t", [1, 2])
    produce(cluster, "t", VALUES[:4], **{"batch.num.messages": 1})
    intact = {}
    for node in (one, two):
        file = until(lambda node=node: first_segment(node), "it has the first record", LIMIT_S)
        intact[file] = file.read_bytes()
        with file.open("r+b") as opened:
            opened.write(rotten(intact[file]))

    try:
        assert replay(one, VALUES[3]) == VALUES[1:3]
        assert replay(three, VALUES[3]) == VALUES[1:3]
    finally:
        for file, data in intact.items():
            with file.open("r+b") as opened:
                opened.write(data)
    end_cluster(cluster)


def test_a_replica_skips_only_to_where_another_copy_of_the_active_segment_is_sound(make_cluster, end_cluster):
    cluster = make_cluster("shorter-damage", 3, {"mainstem.tail.cache.bytes": "0"})
    one, two, three = (cluster.nodes[number] for number in (1, 2, 3))
    ops.create(one, "t", [1, 2])
    ops.wait_replicas(one, "t", [1, 2])
    produce(cluster, "t", VALUES[:8], **{"batch.num.messages": 1})
    files = [until(lambda it=node: first_segment(it), "it has the first record", LIMIT_S) for node in (one, two)]
    until(lambda: all(VALUES[7] in contents(file) for file in files), "both have all records", LIMIT_S)
    intact = files[0].read_bytes()

    def overwrite(file, data):
        with file.open("r+b") as opened:
            opened.write(data)

    try:
        # Without the first header, node 1 finds no batch before the next entry of its index.
        overwrite(files[0], b"\xff" * 61)
        overwrite(files[1], rotten(intact))
        for node in (one, two, three):
            assert replay(node, VALUES[7]) == VALUES[1:7]
    finally:
        for file in files:
            overwrite(file, intact)
    end_cluster(cluster)


def test_the_last_replica_is_released_only_after_its_corrupt_pack_was_replaced(make_cluster, end_cluster, make_store):
    store = make_store("last-replica")
    cluster = make_cluster("last-replica", 3, store.settings())
    one = cluster.nodes[1]
    ops.create(one, "t", [1])
    ops.wait_replicas(one, "t", [1])
    alter(cluster, "t", {"remote.storage.enable": "true"})
    produce(cluster, "t", VALUES, **SMALL_BATCHES)
    tier.wait_tiered(one, "t", 10)
    objects = Objects(cluster, store, "t")
    pack = next(key for key in objects.keys(".pack") if VALUES[0] in store.get(key))
    store.put(pack, rotten(store.get(pack)))

    assert ops.reassign(one, "t", [2])["error_code"] == 0
    ops.wait_replicas(one, "t", [2])
    assert consume(cluster, "t", len(VALUES)) == VALUES
    end_cluster(cluster)


def test_consumers_pass_a_segment_that_the_remaining_replica_lacks(make_cluster, end_cluster):
    cluster = make_cluster("partly-lost", 3)
    one, two, three = cluster.brokers()
    ops.create(one, "t", [3, 2])
    ops.wait_replicas(one, "t", [3, 2])
    produce(cluster, "t", VALUES, **SMALL_BATCHES)
    file = until(lambda: first_segment(two), "node 2 has the first record", LIMIT_S)
    until(lambda: file.with_suffix(".idx").exists(), "node 2 has sealed the segment", LIMIT_S)
    lost = sum(value in file.read_bytes() for value in VALUES)
    ops.throttle(one, 1)
    two.stop()
    file.unlink()
    two.start()
    cluster.replicas["t"] = 2
    until(lambda: two.metric("mainstem_repair_segments_missing"), "node 2 lacks the segment", LIMIT_S)
    cluster.wait_whole("t")
    three.kill()
    until(lambda: ops.holdings(one)[3]["fenced"], "node 3 is fenced", LIMIT_S, every_s=0.2)
    assert ops.ask(one, "cluster", "remove", 3, "--force")["state"] == "removed"
    del cluster.nodes[3]
    # That ends the copy that waits for the throttle.
    two.restart()

    assert consume(cluster, "t", len(VALUES) - lost) == VALUES[lost:]
    assert two.metric("mainstem_log_damaged_segments") == 1
    end_cluster(cluster)
