"""Compaction in a cluster, as clients and disks see it: every replica gets smaller, and whoever leads
has the newest record of each key.
"""

from harness import kafka_clients
from harness.records import Record
from harness.wait import until

SETTINGS = {"log.cleaner.backoff.ms": "100"}
TOPIC = "compacted"
LIMIT_S = 60.0
KEYS = 50
ROUNDS = 30
ROUNDS_PER_KILL = 5
# The smallest segment, so that there are many.
CONFIGS = {
    "cleanup.policy": "compact",
    "segment.bytes": "16384",
    "min.cleanable.dirty.ratio": "0.01",
    "min.insync.replicas": "2",
    "file.delete.delay.ms": "200",
}


def write(client, newest, rounds):
    """Every key once in each round."""
    for turn in rounds:
        text = b"%d:" % turn + b"x" * 200
        records = [Record(b"%d" % key, text, (), 1_700_000_000_000 + turn) for key in range(KEYS)]
        for record, (_, offset) in zip(records, client.produce(TOPIC, records), strict=True):
            newest[record.key] = (offset, record.value)


def found(client):
    """The newest of each key that can be read."""
    return {record.key: (record.offset, record.value) for record in client.consume([TOPIC])[TOPIC]}


def stored(node):
    """Bytes of batches on the disk of a node."""
    files = (node.data_dir / "log" / "partitions").rglob("*.log")
    sizes = []
    for path in files:
        try:
            sizes.append(path.stat().st_size)
        except FileNotFoundError:
            continue
    return sum(sizes)


def test_replicas_shrink_and_every_leader_has_the_newest_of_each_key(
    make_cluster, end_cluster, tmp_path
):
    cluster = make_cluster("cluster-compaction", 3, SETTINGS)
    cluster.create_topic(TOPIC, 1, 3, CONFIGS)
    client = kafka_clients.Confluent(cluster, tmp_path)
    newest = {}
    write(client, newest, range(ROUNDS))
    written = ROUNDS * KEYS * 200

    def small():
        return all(4 * stored(node) < written for node in cluster.nodes.values())

    def sizes():
        return f"{written} bytes shrink: {[stored(node) for node in cluster.nodes.values()]}"

    until(small, sizes, LIMIT_S, every_s=0.2)
    assert found(client) == newest
    for turn in range(3):
        (partition,) = cluster.topic(TOPIC).values()
        leader = cluster.nodes[partition.leader]
        leader.kill()
        first = ROUNDS + ROUNDS_PER_KILL * turn
        write(client, newest, range(first, first + ROUNDS_PER_KILL))
        assert found(client) == newest
        leader.start()
        cluster.wait_formed()
        cluster.wait_whole(TOPIC)
    until(small, sizes, LIMIT_S, every_s=0.2)
    assert found(client) == newest
    for node in cluster.nodes.values():
        assert node.metric("mainstem_compaction_uncleanable_partitions") == 0
    end_cluster(cluster)
    for node in cluster.nodes.values():
        node.verify()
