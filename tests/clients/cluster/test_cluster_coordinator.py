"""A coordinator dies that has had many commits: the next one has to read them all, while clients ask."""

import threading

from confluent_kafka import Consumer, ConsumerGroupTopicPartitions, KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient

from harness.wait import until

GROUP, TOPIC = "busy", "committed"
PARTITIONS, COMMITS = 100, 2000
LIMIT_S = 60


class Asker(threading.Thread):
    """Asks for the committed offsets of the group without a pause, and notes every answer."""

    def __init__(self, cluster):
        super().__init__(daemon=True)
        self.consumer = Consumer(
            {"bootstrap.servers": cluster.bootstrap, "group.id": GROUP, "log_level": 0}
        )
        self.answers, self.refusals = [], []
        self.stopping = threading.Event()
        self.start()

    def run(self):
        partitions = [TopicPartition(TOPIC, partition) for partition in range(PARTITIONS)]
        while not self.stopping.is_set():
            try:
                answer = self.consumer.committed(partitions, timeout=1)
                self.answers.append({(one.offset, str(one.error or "")) for one in answer})
            except KafkaException as error:
                self.refusals.append(error.args[0].name())
        self.consumer.close()

    def end(self):
        self.stopping.set()
        self.join(LIMIT_S)


def test_nobody_is_told_that_a_group_has_no_offsets_while_they_are_read(make_cluster, end_cluster):
    cluster = make_cluster("coordinator", 3)
    cluster.create_topic(TOPIC, PARTITIONS, 1)
    # The last of 50 pipelined commits can wait longer than the short socket timeout of `cluster.admin()`.
    admin = AdminClient({**cluster.librdkafka(), "log_level": 0})

    def commit(offset):
        offsets = [TopicPartition(TOPIC, partition, offset) for partition in range(PARTITIONS)]
        wanted = [ConsumerGroupTopicPartitions(GROUP, offsets)]
        return admin.alter_consumer_group_offsets(wanted, request_timeout=LIMIT_S)[GROUP]

    for first in range(1, COMMITS, 50):
        for answered in [commit(offset) for offset in range(first, min(first + 50, COMMITS))]:
            answered.result(LIMIT_S)
    commit(COMMITS).result(LIMIT_S)

    asker = Asker(cluster)
    try:
        until(lambda: asker.answers, "an answer of the first coordinator", LIMIT_S)
        first = cluster.coordinator(GROUP)
        cluster.nodes[first].kill()
        known = len(asker.answers)
        until(lambda: len(asker.answers) > known + 10, lambda: asker.refusals[-9:], LIMIT_S)
        assert cluster.coordinator(GROUP) != first
    finally:
        asker.end()
    assert set.union(*asker.answers) == {(COMMITS, "")}
    cluster.nodes[first].start()
    cluster.wait_formed()
    end_cluster(cluster)
