"""Three nodes keep little of a long history, and every kind of client reads all of it from S3.

BROKER_TIER_MB sets the size of the history (200). The nodes keep a twentieth of it.
"""

import hashlib
import os
import random
import subprocess
import threading
import time
from contextlib import suppress

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from harness import history, process, tier
from harness.wait import until

TOPIC = "history"
PARTITIONS = 2
VALUE_BYTES = 10_000
HISTORY_BYTES = int(os.environ.get("BROKER_TIER_MB", 200)) * 10**6
LOCAL_BYTES = HISTORY_BYTES // 20
SEGMENT_BYTES = LOCAL_BYTES // 10
COUNT = HISTORY_BYTES // VALUE_BYTES // PARTITIONS
CACHE_BYTES = 16 << 20
PRODUCE_BYTES_PER_S = 30e6
LIMIT_S = 300


class Digests:
    """Of each partition's values, each followed by a line feed as the console consumer prints it."""

    def __init__(self):
        self.hashes = [hashlib.sha1() for _ in range(PARTITIONS)]

    def add(self, partition, value):
        self.hashes[partition].update(value + b"\n")

    def result(self):
        return [one.hexdigest() for one in self.hashes]


class Peak(threading.Thread):
    """The most bytes that one node has had below a directory of its own."""

    def __init__(self, cluster, directory):
        super().__init__(daemon=True)
        self.roots = [node.data_dir / directory for node in cluster.running()]
        self.bytes, self.done = 0, threading.Event()
        self.start()

    def run(self):
        while not self.done.wait(0.2):
            self.bytes = max(self.bytes, self.now())

    def now(self):
        return max(map(size, self.roots))


def size(root):
    total = 0
    for directory, _, names in os.walk(root):
        for name in names:
            with suppress(FileNotFoundError):
                total += os.stat(os.path.join(directory, name)).st_size
    return total


def produce(cluster):
    producer = Producer({**cluster.librdkafka(), "enable.idempotence": True, "batch.size": 200_000, "linger.ms": 20})
    digests, errors, began = Digests(), [], time.monotonic()
    for number in range(COUNT * PARTITIONS):
        partition, value = number % PARTITIONS, random.randbytes(VALUE_BYTES)
        digests.add(partition, value)
        producer.produce(TOPIC, value, str(partition), partition, lambda error, _: errors.append(error))
        if number % 100 == 0:
            producer.poll(0)
            time.sleep(max(0, began + number * VALUE_BYTES / PRODUCE_BYTES_PER_S - time.monotonic()))
    assert producer.flush(LIMIT_S) == 0
    assert errors == [None] * COUNT * PARTITIONS
    return digests.result()


def read_with_java(cluster):
    found = []
    for partition in range(PARTITIONS):
        arguments = ["--bootstrap-server", cluster.bootstrap, "--topic", TOPIC, "--partition", str(partition)]
        arguments += ["--offset", "earliest", "--max-messages", str(COUNT), "--timeout-ms", "60000"]
        command = process.java("org.apache.kafka.tools.consumer.ConsoleConsumer", *arguments)
        with subprocess.Popen(command, stdout=subprocess.PIPE) as consumer:
            found.append(hashlib.file_digest(consumer.stdout, "sha1").hexdigest())
    return found


def read_with_librdkafka(cluster):
    consumer = Consumer({**cluster.librdkafka(), "group.id": "unused", "auto.offset.reset": "error"})
    consumer.assign([TopicPartition(TOPIC, partition, 0) for partition in range(PARTITIONS)])
    digests = Digests()
    for _ in range(COUNT * PARTITIONS):
        message = consumer.poll(60)
        assert message and not message.error(), message and message.error()
        digests.add(message.partition(), message.value())
    consumer.close()
    return digests.result()


def read_with_session(cluster):
    session = history.Client(cluster.nodes[2], "offline", clean=False)
    assert session.session_present
    digests = Digests()
    for _ in range(COUNT * PARTITIONS):
        message = session.message()
        digests.add(int(message.topic.removeprefix(f"{TOPIC}/")), message.payload)
    session.leave()
    return digests.result()


@pytest.mark.long
@pytest.mark.timeout(4 * LIMIT_S)
def test_clients_read_a_history_of_which_the_nodes_keep_a_twentieth(make_cluster, end_cluster, s3_server):
    settings = {"mainstem.tier.cache.bytes": str(CACHE_BYTES)}
    cluster = make_cluster("history", 3, tier.S3Store(s3_server, "history").settings(settings))
    configs = {"segment.bytes": str(SEGMENT_BYTES), "local.retention.bytes": str(LOCAL_BYTES // PARTITIONS)}
    cluster.create_topic(TOPIC, PARTITIONS, config={"remote.storage.enable": "true", **configs})
    session = history.Client(cluster.nodes[1], "offline", clean=False)
    assert session.subscribe(f"{TOPIC}/#") == [1]
    session.leave()

    local, cache = Peak(cluster, "log/partitions"), Peak(cluster, "tier-cache")
    produced = produce(cluster)
    # Retention deletes whole segments, and never goes below its limit.
    bound = LOCAL_BYTES + PARTITIONS * SEGMENT_BYTES * 3 // 2
    until(lambda: local.now() <= bound, lambda: f"{local.now()} local bytes fall to {bound}", LIMIT_S)
    local.done.set()
    print(f"\nlocal MB on a node: limit {LOCAL_BYTES / 1e6}, peak {local.bytes / 1e6:.0f}, end {local.now() / 1e6:.0f}")

    for read in (read_with_java, read_with_librdkafka, read_with_session):
        began = time.monotonic()
        assert read(cluster) == produced, read.__name__
        print(f"{read.__name__}: {time.monotonic() - began:.0f} s")
    cache.done.set()
    # A walk of the directory is no snapshot: it may count a file and the one that replaces it.
    assert 0 < cache.bytes <= 2 * CACHE_BYTES
    assert not any(node.metric("mainstem_tier_damaged_total") for node in cluster.running())
    end_cluster(cluster)
