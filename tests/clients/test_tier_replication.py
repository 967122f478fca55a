"""Replicas of tiered partitions: producer state without local history, nodes that return, and old leader epochs."""

from contextlib import suppress

import pytest
from differential import batches
from differential.cases.shapes import position, records
from harness import tier
from harness.kafka_connection import Closed, KafkaConnection
from harness.packet_client import PUBREC, PacketClient
from harness.wait import until

# Even the active segment is sealed, tiered and dropped as soon as it has a record.
NOTHING_LOCAL = {"remote.storage.enable": "true", "local.retention.ms": "1", "retention.ms": "-1"}
# No leader, not the leader, timed out, not enough replicas before and after the append, unknown partition.
RETRIABLE = {5, 6, 7, 19, 20, 3}
NO_END = 2**63 - 1


@pytest.fixture(scope="module")
def store(make_store):
    return make_store("tier-replication")


@pytest.fixture(scope="module")
def three(make_cluster, store):
    return make_cluster("tier-replication", 3, store.settings())


@pytest.fixture
def cluster(three, store):
    """The module's cluster, with all its nodes and its store up."""
    if not store.root.exists():
        store.start()
    three.heal()
    three.wait_formed()
    return three


def ask_leader(nodes, what, answer_of, **fields):
    """Asks the running nodes in turn until one answers as the leader; returns that node and its answer."""

    def answered():
        for node in (node for node in nodes if node.process):
            with suppress(Closed, OSError), KafkaConnection(node.ports["kafka"]) as connection:
                answer = answer_of(connection.call(what, **fields))
                if answer["error_code"] not in RETRIABLE:
                    assert answer["error_code"] == 0, answer
                    return node, answer
        return None

    return until(answered, f"a leader answers {what}", tier.LIMIT_S, every_s=0.05)


def first_partition(response):
    return response["topics"][0]["partitions"][0]


def latest(nodes, topic):
    """The leader and the end offset."""
    topics = [{"name": topic, "partitions": [{"partition_index": 0, "timestamp": -1}]}]
    node, answer = ask_leader(nodes, "ListOffsets v7", first_partition, replica_id=-1, topics=topics)
    return node, answer["offset"]


class Idempotent:
    """A producer that can send any of its batches again."""

    def __init__(self, nodes, topic):
        self.nodes, self.topic = list(nodes), topic
        with KafkaConnection(self.nodes[0].ports["kafka"]) as connection:

            def issued():
                answer = connection.call("InitProducerId v4", transactional_id=None, transaction_timeout_ms=60_000)
                return answer["error_code"] == 0 and answer

            self.id = until(issued, "a producer id", tier.LIMIT_S)["producer_id"]

    def send(self, sequence):
        """The offset of the batch."""
        batch = batches.batch(producer_id=self.id, producer_epoch=0, base_sequence=sequence)
        answer_of = lambda response: response["responses"][0]["partition_responses"][0]  # noqa: E731
        return ask_leader(self.nodes, "Produce v9", answer_of, **records(self.topic, batch))[1]["base_offset"]


def publish_without_release(node, topic, is_resend=False):
    client = PacketClient((node.host, node.mqtt_port), f"{topic}-device", clean=False)
    assert (client.reason, client.session_present) == (0, is_resend)
    packet = client.publish_packet(f"{topic}/a", b"once", qos=2, number=7)
    client.send(bytes([packet[0] | 8 * is_resend]) + packet[1:])
    client.expect_answers(PUBREC, [7])
    return client


def resend_and_release(node, topic):
    def resent():
        # The session's partition may have lost its leader too.
        with suppress(AssertionError, OSError):
            return publish_without_release(node, topic, is_resend=True)

    client = until(resent, "the session is resumed", tier.LIMIT_S, every_s=0.1)
    client.release([7])
    client.close()


def create(cluster, topic, config, replicas=3):
    cluster.create_topic(topic, 1, replicas, config)
    cluster.wait_whole(topic)
    return cluster.brokers()


def segment_bases(node, topic_directory):
    """The base offsets of a node's segment files of one topic."""
    return sorted(int(path.name[:20]) for path in node.data_dir.glob(f"log/partitions/{topic_directory}/0/*.log"))


def directory_of(node, topic):
    with KafkaConnection(node.ports["kafka"]) as connection:
        return connection.call("Metadata v12", topics=[{"name": topic}])["topics"][0]["topic_id"]


def stop_store(store, nodes):
    store.stop()
    for node in nodes:
        tier.wait_degraded(node)


@pytest.mark.parametrize("is_store_up", [True, False], ids=["store up", "store down"])
def test_retries_are_deduplicated_after_all_history_is_dropped_and_the_leader_is_killed(cluster, store, is_store_up):
    topic = f"dedupe-{is_store_up}"
    nodes = create(cluster, topic, NOTHING_LOCAL)
    producer = Idempotent(nodes, topic)
    assert [producer.send(0), producer.send(1)] == [0, 1]
    publish_without_release(nodes[0], topic).close()
    directory = directory_of(nodes[0], topic)
    for node in nodes:
        until(lambda node=node: segment_bases(node, directory) == [3], "only an empty segment is left", tier.LIMIT_S)
    if not is_store_up:
        stop_store(store, nodes)

    leader, _ = latest(nodes, topic)
    leader.kill()
    assert [producer.send(0), producer.send(1)] == [0, 1]
    resend_and_release(cluster.running()[0], topic)
    assert latest(nodes, topic)[1] == 3
    assert producer.send(2) == 3


def test_a_recruit_copies_a_tail_from_a_follower_without_history_or_store(cluster, store):
    nodes = create(cluster, "recruit", {**tier.TOPIC, "min.insync.replicas": "2", "retention.ms": "-1"}, replicas=2)
    producer = Idempotent(nodes, "recruit")
    assert producer.send(0) == 0
    tier.produce(cluster, "recruit", tier.numbered(40))
    local_start = tier.wait_only_active(nodes[0], "recruit").local_start
    stop_store(store, nodes)
    tail = producer.send(1)
    assert local_start <= tail == 41

    leader, _ = latest(nodes, "recruit")
    leader.kill()
    assert [producer.send(0), producer.send(1), producer.send(2)] == [0, 41, 42]


def test_the_store_is_the_last_source_of_producer_state(cluster, store):
    nodes = create(cluster, "moved", NOTHING_LOCAL, replicas=1)
    producer = Idempotent(nodes, "moved")
    assert producer.send(0) == 0
    tier.wait_dropped(nodes[0], "moved", 1)

    # A node that shuts down hands its empty segment to one that never had the partition.
    leader, _ = latest(nodes, "moved")
    stop_store(store, nodes)
    leader.stop()
    waiting = "cannot become leader yet: no replica has provided the producer state; retrying partition=moved-0"
    until(lambda: any(waiting in node.log_path.read_text() for node in nodes), waiting, tier.LIMIT_S)
    store.start()
    assert [producer.send(0), producer.send(1)] == [0, 1]


def test_a_node_with_an_empty_directory_rejoins_without_copying_history(cluster):
    nodes = create(cluster, "rejoin", tier.KEPT_TOPIC)
    values = tier.numbered(100)
    tier.produce(cluster, "rejoin", values)
    leader, _ = latest(nodes, "rejoin")
    wiped = next(node for node in nodes if node is not leader)
    wiped.kill()
    tier.produce(cluster, "rejoin", tier.numbered(40, 100))
    tier_end = tier.wait_tiered(leader, "rejoin", 100).tier_end
    wiped.wipe()
    wiped.start()
    cluster.wait_whole("rejoin")
    tier.produce(cluster, "rejoin", tier.numbered(40, 140))

    def is_settled():
        names = ["mainstem_repair_segments_missing", "mainstem_cluster_under_replicated_partitions"]
        return not any(node.metric(name) for node in nodes for name in names)

    until(is_settled, "nothing is missing or under-replicated", tier.LIMIT_S, every_s=0.1)
    directory = directory_of(leader, "rejoin")
    assert segment_bases(leader, directory)[0] == 0
    assert segment_bases(wiped, directory)[0] >= tier_end
    wiped.verify()
    assert tier.consume(cluster, "rejoin", 100) == values


@pytest.mark.parametrize("config", [tier.TOPIC, tier.KEPT_TOPIC], ids=["dropped", "kept"])
def test_a_node_that_was_down_has_no_strays_and_no_damage(cluster, config):
    topic = f"down-{len(config)}"
    nodes = create(cluster, topic, config)
    tier.produce(cluster, topic, tier.numbered(40))
    leader, _ = latest(nodes, topic)
    down = next(node for node in nodes if node is not leader)
    down.stop()
    tier.produce(cluster, topic, tier.numbered(100, 40))
    (tier.wait_dropped if config is tier.TOPIC else tier.wait_tiered)(leader, topic, 100)
    directory, logged = directory_of(leader, topic), len(down.log_path.read_text())
    down.start()
    cluster.wait_whole(topic)

    bases = segment_bases(down, directory)
    assert all(base >= 100 for base in bases) if config is tier.TOPIC else bases[0] == 0
    down.verify()
    assert not list(down.data_dir.glob(f"log/trash/*{directory}*"))
    lines = [line for line in down.log_path.read_text()[logged:].splitlines() if topic in line or str(directory) in line]
    assert not [line for line in lines if "WARN" in line or "ERROR" in line]


def test_a_consumer_of_tiered_epochs_is_told_of_no_truncation(cluster):
    nodes = create(cluster, "epochs", tier.TOPIC)
    tier.produce(cluster, "epochs", tier.numbered(100))
    local_start = tier.wait_only_active(nodes[0], "epochs").local_start
    leader, _ = latest(nodes, "epochs")
    leader.kill()

    def fetch(offset, epoch):
        def partition(response):
            return response["responses"][0]["partitions"][0]

        def with_records():
            fields = position("epochs", offset, last_fetched_epoch=epoch, partition_max_bytes=1)
            _, answer = ask_leader(nodes, "Fetch v12", partition, **fields)
            assert answer.get("diverging_epoch", {}).get("epoch", -1) == -1, answer
            return batches.read(answer["records"] or b"")

        return until(with_records, f"records at offset {offset}", tier.LIMIT_S)[0]

    offset, epoch, epochs = 0, -1, set()
    while offset < local_start:
        batch = fetch(offset, epoch)
        assert batch["base_offset"] == offset
        offset, epoch = offset + len(batch["contents"]), batch["leader_epoch"]
        epochs.add(epoch)
        topics = [{"topic": "epochs", "partitions": [{"leader_epoch": epoch}]}]
        _, answer = ask_leader(nodes, "OffsetForLeaderEpoch v4", first_partition, replica_id=-1, topics=topics)
        assert (answer["leader_epoch"], answer["end_offset"]) == (epoch, NO_END)
    assert len(epochs) > 2


def test_one_node_restarts_without_history_or_store(make_broker, make_store):
    store = make_store("tier-replication-one")
    node = make_broker("tier-replication-one", store.settings(), restartable=True)
    for topic in ("idempotent", "plain"):
        tier.create_topic(node, topic, config=NOTHING_LOCAL)
    producer = Idempotent([node], "idempotent")
    assert producer.send(0) == 0
    # Its producer state is empty, which is not the same as unknown.
    tier.produce(node, "plain", [b"first"], **{"enable.idempotence": False})
    for topic in ("idempotent", "plain"):
        tier.wait_dropped(node, topic, 1)
    store.stop()

    for end in (node.kill, node.stop, node.kill):
        end()
        node.start()
        assert producer.send(0) == 0
    tier.produce(node, "plain", [b"second"])
    store.start()
    assert tier.consume(node, "plain", 2) == [b"first", b"second"]
