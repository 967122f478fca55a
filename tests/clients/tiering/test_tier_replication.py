"""Replicas of tiered partitions: producer state without local history, nodes that return, and old leader epochs."""

from contextlib import suppress

import pytest
from confluent_kafka import Producer

from differential import batches
from differential.cases.shapes import position, records
from harness import operations as ops
from harness import tier
from harness.kafka_connection import Closed, KafkaConnection
from harness.packet_client import PUBREC, PacketClient
from harness.wait import until

pytestmark = pytest.mark.default_timers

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


def leave_only_a_tail(cluster, topic):
    """Until the only local segment is the active one, with records. Local retention keeps one that has any."""

    def is_left():
        if not any(row.tier_end and row.segments == 1 for row in tier.status(cluster.nodes[1], topic)):
            tier.produce(cluster, topic, [b"committed"])
            return False
        return True

    until(is_left, f"{topic} has one segment", tier.LIMIT_S, every_s=0.2)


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
    leave_only_a_tail(cluster, "recruit")
    stop_store(store, nodes)
    tail = producer.send(1)

    leader, _ = latest(nodes, "recruit")
    leader.kill()
    assert [producer.send(0), producer.send(1), producer.send(2)] == [0, tail, tail + 1]


@pytest.mark.long
def test_a_transaction_that_began_in_dropped_segments_stays_aborted_at_a_recruit(cluster, store):
    nodes = create(cluster, "aborted", {**tier.TOPIC, "min.insync.replicas": "2"}, replicas=2)
    producer = Producer({**cluster.librdkafka(), "transactional.id": "aborted", "batch.size": 8000, "log_level": 0})
    producer.init_transactions(tier.LIMIT_S)
    producer.begin_transaction()
    for value in tier.numbered(40):
        producer.produce("aborted", value, partition=0)
    assert producer.flush(tier.LIMIT_S) == 0
    producer.abort_transaction(tier.LIMIT_S)
    leave_only_a_tail(cluster, "aborted")
    stop_store(store, nodes)

    leader, _ = latest(nodes, "aborted")
    leader.kill()
    tier.produce(cluster, "aborted", [b"committed"])
    store.start()
    # librdkafka reads committed by default.
    assert tier.consume(cluster, "aborted", 1) == [b"committed"]


@pytest.mark.long
def test_a_paused_leader_wakes_after_its_segment_and_later_ones_were_dropped(cluster):
    nodes = create(cluster, "paused", {**tier.TOPIC, "retention.ms": "-1"})
    values = tier.numbered(110)
    tier.produce(cluster, "paused", values[:10])
    paused, _ = latest(nodes, "paused")
    others = [node for node in nodes if node is not paused]
    paused.pause()
    producer = Idempotent(others, "paused")
    assert producer.send(0) == 10
    tier.produce(others[0], "paused", values[10:])
    tier.wait_dropped(others[0], "paused", 80)
    paused.resume()
    cluster.wait_whole("paused")
    directory = directory_of(paused, "paused")
    until(lambda: all(base >= 80 for base in segment_bases(paused, directory)), "its files are removed", tier.LIMIT_S)

    # It is the preferred leader, and must know the producer that it never heard from.
    def leads():
        with KafkaConnection(paused.ports["kafka"]) as connection:
            wanted = [{"topic": "paused", "partitions": [0]}]
            connection.call("ElectLeaders v2", election_type=0, topic_partitions=wanted, timeout_ms=10_000)
        return latest(nodes, "paused")[0] is paused

    until(leads, "the paused node leads again", tier.LIMIT_S, every_s=0.2)
    producer.nodes = [paused]
    assert [producer.send(0), producer.send(1)] == [10, 111]
    assert tier.consume(cluster, "paused", 111) == [*values[:10], b"v", *values[10:]]


@pytest.mark.long
def test_a_node_with_an_empty_directory_rejoins_without_copying_history(cluster):
    nodes = create(cluster, "rejoin", tier.KEPT_TOPIC)
    values = tier.numbered(100)
    tier.produce(cluster, "rejoin", values)
    leader, _ = latest(nodes, "rejoin")
    wiped = next(node for node in nodes if node is not leader)
    wiped.kill()
    tier.produce(cluster, "rejoin", tier.numbered(40, 100))
    tier_end = tier.wait_tiered(leader, "rejoin", 100).tier_end

    def is_unregistered():
        with KafkaConnection(leader.ports["kafka"]) as connection:
            connection.call("UnregisterBroker v0", broker_id=wiped.number)
        return str(wiped.number) not in leader.cluster_status()["voters"]

    until(is_unregistered, "the node is unregistered", tier.LIMIT_S, every_s=0.1)
    wiped.wipe()
    wiped.start()
    cluster.wait_whole("rejoin")
    tier.produce(cluster, "rejoin", tier.numbered(40, 140))
    ops.wait_copied(leader, "rejoin", len(nodes))

    def is_settled():
        names = ["mainstem_repair_segments_missing", "mainstem_cluster_under_replicated_partitions"]
        return not any(node.metric(name) for node in nodes for name in names)

    until(is_settled, "nothing is missing or under-replicated", tier.LIMIT_S, every_s=0.1)
    directory = directory_of(leader, "rejoin")
    assert segment_bases(leader, directory)[0] == 0
    assert segment_bases(wiped, directory)[0] >= tier_end
    wiped.verify()
    assert tier.consume(cluster, "rejoin", 100) == values


@pytest.mark.parametrize(
    "config", [pytest.param(tier.TOPIC, id="dropped"), pytest.param(tier.KEPT_TOPIC, id="kept", marks=pytest.mark.long)]
)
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
    if config is tier.TOPIC:
        assert all(base >= 100 for base in segment_bases(down, directory))
    else:
        # It has the oldest segments and the newest, and none between.
        cluster.wait_whole(topic)
        until(lambda: segment_bases(down, directory)[-1] >= 100, "it follows again", tier.LIMIT_S)
        assert segment_bases(down, directory)[0] == 0
        # Only this file tells `log verify` that the gap is no damage.
        saved = down.data_dir / f"log/partitions/{directory}/0/producer-state"
        until(saved.exists, "it has fetched the producer state", tier.LIMIT_S)
    down.verify()
    assert not list(down.data_dir.glob(f"log/trash/*{directory}*"))
    problems = [line for line in down.log_path.read_text()[logged:].splitlines() if "WARN" in line or "ERROR" in line]
    assert not [line for line in problems if topic in line or str(directory) in line]


def test_a_consumer_of_tiered_epochs_is_told_of_no_truncation(cluster):
    nodes = create(cluster, "epochs", tier.TOPIC)
    tier.produce(cluster, "epochs", tier.numbered(100))
    local_start = tier.wait_dropped(nodes[0], "epochs", 70).local_start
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

    for end in (node.kill, node.stop):
        end()
        node.start()
        assert producer.send(0) == 0
    tier.produce(node, "plain", [b"second"])
    store.start()
    assert tier.consume(node, "plain", 2) == [b"first", b"second"]


@pytest.mark.long
def test_the_store_is_the_last_source_of_producer_state(make_broker, make_store):
    store = make_store("tier-replication-last")
    node = make_broker("tier-replication-last", store.settings(), restartable=True)
    producers = {}
    for topic in ("whole", "damaged"):
        tier.create_topic(node, topic, config=NOTHING_LOCAL)
        producers[topic] = Idempotent([node], topic)
        assert producers[topic].send(0) == 0
    for topic in producers:
        until(lambda topic=topic: segment_bases(node, directory_of(node, topic)) == [1], "it is dropped", tier.LIMIT_S)
    (pack,) = (key for key in store.objects(f"topics/{directory_of(node, 'damaged')}") if key.endswith(".pack"))
    store.delete(pack)
    node.stop()
    for state in list(node.data_dir.glob("log/partitions/*/0/producer-state")):
        for path in (state, *state.parent.glob("*.snap")):
            path.unlink()

    # The node starts, and the partitions wait rather than take a retry for a new batch.
    store.stop()
    node.start()
    waiting = "no replica has provided the producer state; retrying partition=whole-0"
    until(lambda: waiting in node.log_path.read_text(), waiting, tier.LIMIT_S)
    store.start()
    assert [producers["whole"].send(0), producers["whole"].send(1)] == [0, 1]
    # What is gone for good does not stop writes for good.
    tier.produce(node, "damaged", [b"next"])
    assert "starting with empty producer state partition=damaged-0" in node.log_path.read_text()
