"""Long batches go to followers from the leader's files (decision 0046), also while leaders fail and are cut back."""

import random
import threading

import pytest
from confluent_kafka import Producer

from harness import kafka_clients
from harness.wait import until

pytestmark = pytest.mark.default_timers

TOPIC = "long"
PARTITIONS = 3
LIMIT_S = 90.0
FROM_FILES = "mainstem_peers_sent_from_files_bytes_total"
# Records that are not acknowledged yet, at most; and so many are between two faults.
UNDER_WAY, BETWEEN = 20, 100
RECORDS_MAX = 3000


def value(number):
    """Most are long enough to be sent from a file."""
    draw = random.Random(number)
    return draw.randbytes(draw.randrange(1, 200_000))


class LongLoad(threading.Thread):
    """An idempotent producer that goes on until it is told to end."""

    def __init__(self, cluster):
        super().__init__(daemon=True)
        settings = {"bootstrap.servers": cluster.bootstrap, "enable.idempotence": True, "log_level": 0}
        self.producer = Producer(settings)
        self.places, self.errors, self.is_over = {}, [], False

    def delivered(self, error, message):
        if error:
            self.errors.append(error)
        else:
            self.places[int(message.key())] = (message.partition(), message.offset())

    def run(self):
        for number in range(RECORDS_MAX):
            while len(self.producer) >= UNDER_WAY and not self.is_over:
                self.producer.poll(0.1)
            if self.is_over:
                break
            partition = number % PARTITIONS
            self.producer.produce(TOPIC, value(number), str(number), partition, on_delivery=self.delivered)
        if self.producer.flush(LIMIT_S):
            self.errors.append("not all were answered")

    def goes_on(self):
        wanted = min(len(self.places) + BETWEEN, RECORDS_MAX)
        until(lambda: len(self.places) >= wanted, lambda: f"the load goes on: {self.errors}", LIMIT_S)


def test_long_batches_arrive_whole_while_leaders_fail(make_cluster, end_cluster, tmp_path):
    cluster = make_cluster("cluster-long-batches", 3)
    cluster.create_topic(TOPIC, PARTITIONS, 3, {"min.insync.replicas": "2"})
    cluster.wait_whole(TOPIC)
    load = LongLoad(cluster)
    load.start()
    try:
        load.goes_on()
        assert sum(node.metric(FROM_FILES) for node in cluster.nodes.values()) > 0
        stopped = cluster.nodes[cluster.topic(TOPIC)[0].leader]
        stopped.pause()
        other = next(node for node in cluster.nodes.values() if node is not stopped)
        fenced = lambda: str(stopped.number) in other.cluster_status()["fenced"]  # noqa: E731
        until(fenced, "the stopped node is fenced", LIMIT_S)
        stopped.resume()
        load.goes_on()
        cluster.wait_whole(TOPIC)
        killed = cluster.nodes[cluster.topic(TOPIC)[0].leader]
        killed.kill()
        load.goes_on()
        killed.start()
        cluster.wait_whole(TOPIC)
    finally:
        load.is_over = True
        load.join()
    assert not load.errors
    records = kafka_clients.Confluent(cluster, tmp_path).consume([TOPIC])[TOPIC]
    assert len(records) == len(load.places)
    stored = {int(record.key): (record.partition, record.offset) for record in records}
    # librdkafka reports no offset for a batch that it knows to be stored only because a later one is.
    told = {key: (partition, stored[key][1] if offset is None else offset) for key, (partition, offset) in load.places.items()}
    assert stored == told
    assert all(record.value == value(int(record.key)) for record in records)
    end_cluster(cluster)
    for node in cluster.nodes.values():
        node.verify()
