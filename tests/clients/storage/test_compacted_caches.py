"""What compaction has removed is served from no cache: not by the leader, a follower or a node without a replica."""

import pytest
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic

from harness.device import Device
from harness.records import Record
from harness.wait import until
from released import LIMIT_S
from released.deployment import Deployment

SETTINGS = {
    "log.cleaner.backoff.ms": "100",
    "log.segment.delete.delay.ms": "0",
    "broker.session.timeout.ms": "30000",
    "replica.stall.max.ms": "30000",
    "mqtt.sys.interval": "0",
}
CONFIGS = {"segment.bytes": "16384", "min.cleanable.dirty.ratio": "0.001", "mqtt.access": "both"}
OLD = [(b"overwritten", b"outdated"), (b"deleted", b"outdated")]
NEW = [(b"overwritten", b"new"), (b"deleted", None)]
# Enough to fill the segment, and the next.
FILLERS = [(b"filler-%d" % number, b"x" * 8000) for number in range(6)]


@pytest.fixture(scope="module")
def deployment(tmp_path_factory):
    with Deployment(tmp_path_factory.mktemp("caches"), 3, SETTINGS) as deployment:
        deployment.start()
        yield deployment
        deployment.stop()


@pytest.mark.parametrize("replicas", [3, 1])
def test_overwritten_and_deleted_values_are_gone_for_all_readers(deployment, replicas):
    topic, admin = f"state{replicas}", deployment.admin()
    admin.create_topics([NewTopic(topic, 1, replicas, config=CONFIGS)], request_timeout=LIMIT_S)[topic].result()
    # A follower caches, and a node without a replica follows the leader, only while somebody subscribes.
    watchers = [subscribed(node, f"watcher-{topic}-{node.number}", topic) for node in deployment.nodes]
    for node in deployment.nodes:
        subscribed(node, f"late-{topic}-{node.number}", topic).stop()
    for key, value in OLD + NEW + FILLERS:
        deployment.client.produce(topic, [Record(key, value)])
    for watcher in watchers:
        watcher.expect(len(OLD + NEW + FILLERS), LIMIT_S)

    entry = ConfigEntry("cleanup.policy", "compact", incremental_operation=AlterConfigOpType.SET)
    resource = ConfigResource("topic", topic, incremental_configs=[entry])
    admin.incremental_alter_configs([resource], request_timeout=LIMIT_S)[resource].result()
    until(
        lambda: [(record.key, record.value) for record in deployment.records([topic])[topic]] == NEW + FILLERS,
        "a Kafka consumer gets only the newest values",
        LIMIT_S,
        every_s=0.2,
    )
    # A node has learned of the compaction once it knows a topic that was created after it.
    later = f"after-{topic}"
    admin.create_topics([NewTopic(later, 1, 3)], request_timeout=LIMIT_S)[later].result()
    for node in deployment.nodes:
        until(lambda node=node: has_compacted(node, later), f"node {node.number} has followed", LIMIT_S)
        late = Device(node, f"late-{topic}-{node.number}").start(clean=False, expiry=3600)
        late.expect_payloads(*(value or b"" for _, value in NEW + FILLERS), limit_s=LIMIT_S)
        late.stop()
    for watcher in watchers:
        watcher.stop()


def has_compacted(node, later):
    """Whether it knows the topic `later`, and has deleted the segments that compaction has replaced."""
    known = AdminClient({"bootstrap.servers": node.bootstrap, "log_level": 0}).list_topics(timeout=LIMIT_S).topics
    try:
        return later in known and not any(b"outdated" in f.read_bytes() for f in node.data_dir.glob("log/**/*.log"))
    except FileNotFoundError:
        return False


def subscribed(node, client_id, topic):
    device = Device(node, client_id).start(expiry=3600)
    assert device.subscribe(f"{topic}/#", qos=1) == [1]
    return device
