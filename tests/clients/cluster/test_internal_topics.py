"""Internal and other compacted topics spread over nodes that join, and restores change their partition counts."""

import json
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from confluent_kafka import Consumer, Producer

from differential.cases.shapes import committing, named
from harness import presence, share_workers, tier
from harness.backups import records
from harness.device import Device
from harness.kafka_connection import errors, values
from harness.operations import BALANCE_SOON, LIMIT_S, ask, at, call, holdings, run
from harness.wait import until

SESSIONS, RETAINED, OFFSETS = "__mqtt_sessions", "__mqtt_retained", "__consumer_offsets"
ALONE = {SESSIONS: 8, RETAINED: 4, OFFSETS: 16}
IN_A_CLUSTER = {SESSIONS: 30, RETAINED: 4, OFFSETS: 30}
# No node is fenced, and no replica leaves the ISR, just because the machine is busy.
PATIENT = {"broker.session.timeout.ms": "30000", "replica.stall.max.ms": "30000"}
PRESENCE = {"mqtt.presence.enable": "true"}
# With this many names, a wrong partition for a kind of key cannot go unnoticed.
NAMES = [f"n{number}" for number in range(12)]


def partitions(node, topic):
    return call(node, "Metadata v12", topics=named(topic))["topics"][0]["partitions"]


def counts(node):
    return {topic: len(partitions(node, topic)) for topic in ALONE}


def coordinated(nodes, what, **fields):
    """The response of the node that coordinates the request's group."""

    def response():
        responses = (call(node, what, **fields) for node in nodes)
        return next((response for response in responses if not errors(response)), None)

    return until(response, f"a response to {what} without errors", LIMIT_S, every_s=0.1)


def publish_to_each(node, payload, retain=False):
    publisher = Device(node, "publisher").start()
    for name in NAMES:
        assert publisher.publish(f"{'state' if retain else 'cmd'}/{name}", payload, retain=retain) == 0
    publisher.stop()


def write_state(nodes):
    """Gives each name a retained message, a committed offset, and a session that has got one message."""
    # The sessions' positions in several partitions are stored as references to offset vectors.
    tier.create_topic(nodes[0], "cmd", partitions=6, config={})
    publish_to_each(nodes[0], b"on", retain=True)
    publish_to_each(nodes[0], b"before the subscription")
    devices = [Device(nodes[-1], name).start(expiry=3600) for name in NAMES]
    for device in devices:
        device.subscribe(f"cmd/{device.client_id}", qos=1)
    publish_to_each(nodes[0], b"received")
    for offset, device in enumerate(devices):
        device.expect_payloads(b"received")
        device.stop()
        # These offsets lie within the topic's records, so a restore's gap moves none of them.
        coordinated(nodes, "OffsetCommit v8", **committing(device.client_id, "state", offset))


def check_state(nodes, *waiting):
    """Everything of `write_state` is there, and each session gets exactly the messages `waiting`."""
    for offset, name in enumerate(NAMES):
        committed = coordinated(nodes, "OffsetFetch v7", group_id=name, topics=None)
        assert list(values(committed, "committed_offset")) == [offset]
        device = Device(nodes[offset % len(nodes)], name).start(clean=False, expiry=3600)
        assert device.session_present
        device.expect_payloads(*waiting)
        device.subscribe(f"state/{name}", qos=1)
        device.expect_payloads(b"on")
        device.unsubscribe(f"state/{name}")
        device.stop()


@contextmanager
def visitors(nodes):
    """New clients keep connecting to each node during the block, and none may be rejected."""
    is_done = threading.Event()

    def visit(node):
        while not is_done.is_set():
            device = Device(node).start()
            assert device.reason == 0
            device.stop()

    with ThreadPoolExecutor(2 * len(nodes)) as pool:
        visits = [pool.submit(visit, node) for node in nodes * 2]
        try:
            yield
        finally:
            is_done.set()
        for future in visits:
            future.result()


def wait_even(node, topic, brokers):
    """Each of the brokers has the same number of a topic's in-sync replicas, and leads about its share."""

    def shares():
        found = partitions(node, topic)
        replicas = Counter(broker for partition in found for broker in partition["isr_nodes"])
        leaders = Counter(partition["leader_id"] for partition in found)
        return len(found), [replicas[broker] for broker in brokers], [leaders[broker] for broker in brokers]

    def is_even():
        count, replicas, leaders = shares()
        return set(replicas) == {3 * count // len(brokers)} and all(
            led > 0 and abs(led - count // len(brokers)) <= 1 for led in leaders
        )

    until(is_even, lambda: f"{topic} is spread evenly: {shares()}", LIMIT_S, every_s=0.3)


@pytest.mark.timeout(400)
def test_compacted_topics_move_to_new_nodes_with_their_history(make_cluster, end_cluster):
    settings = PATIENT | BALANCE_SOON | {"log.cleaner.backoff.ms": "100"}
    cluster = make_cluster("internal-growth", 3, settings)
    first = cluster.nodes[1]
    assert counts(first) == IN_A_CLUSTER
    cluster.create_topic("table", 10, config={"cleanup.policy": "compact", "internal.segment.bytes": "16384"})
    producer = Producer({**cluster.librdkafka(), "enable.idempotence": True, "batch.num.messages": 10, "log_level": 0})
    table = {}
    for number in range(1000):
        key = b"%d" % (number % 300)
        table[key] = b"%0500d" % number
        producer.produce("table", table[key], key)
    assert producer.flush(LIMIT_S) == 0
    write_state(cluster.brokers())
    publish_to_each(first, b"waiting")

    with visitors(cluster.brokers()):
        joined = [cluster.add(settings).start() for _ in range(2)]
        for topic in (SESSIONS, OFFSETS, "table"):
            wait_even(first, topic, cluster.nodes)
    assert {4, 5} <= set().union(*values(partitions(first, RETAINED), "replica_nodes"))

    def has_moved_history():
        sizes = [node.metric("mainstem_topic_size_bytes", topic="table") for node in cluster.brokers()]
        return min(sizes) > max(sizes) / 3 and all(holdings(first)[node.number]["sealed_bytes"] for node in joined)

    until(has_moved_history, "the new nodes have copied the history", LIMIT_S, every_s=0.3)
    first.stop()
    assert {key: value for *_, key, value in records(cluster, "table", 10)} == table
    check_state(cluster.running(), b"waiting")
    first.start()
    end_cluster(cluster)


@pytest.mark.timeout(400)
def test_a_backup_goes_from_a_single_node_to_a_cluster_and_back(make_broker, make_cluster, make_store):
    url = f"file://{make_store('internal-counts').root}"
    source = make_broker("internal-source", PRESENCE)
    assert counts(source) == ALONE
    write_state([source])
    watcher = Device(source, "watcher").start(expiry=3600)
    watcher.subscribe("$presence/late", qos=1)
    watcher.stop()
    publish_to_each(source, b"first")
    online = Device(source, "online").start()
    presence.wait_story(source, "online", "connected")
    before = {name: presence.wait_story(source, name, "connected", "client") for name in NAMES}
    ask(source, "backup", "--to", url)
    online.stop()
    source.stop()

    cluster = make_cluster("internal-target", 3, PATIENT | PRESENCE)
    restored = run("restore", "--from", url, *at(cluster.nodes[2]))
    assert "mqtt.presence: has 30 partitions instead of 8" in restored.stderr
    assert counts(cluster.nodes[1]) == IN_A_CLUSTER
    presence.wait_story(cluster, "online", "connected", "node_lost")
    check_state(cluster.brokers(), b"first")
    for name in NAMES:
        assert presence.wait_story(cluster, name, *["connected", "client"] * 2)[:2] == before[name]
    publish_to_each(cluster.nodes[1], b"second")
    backup = ask(cluster.nodes[1], "backup", "--to", url)
    cluster.kill()

    single = make_broker("internal-single", PRESENCE | {"mqtt.retained.partitions": "3"})
    ask(single, "restore", "--from", url, "--backup", backup["id"])
    assert counts(single) == ALONE | {RETAINED: 3}
    check_state([single], b"second")
    for name in NAMES:
        assert presence.wait_story(single, name, *["connected", "client"] * 3)[:2] == before[name]
    watcher = Device(single, "watcher").start(clean=False, expiry=3600)
    late = Device(single, "late").start()
    assert [json.loads(message.payload)["event"] for message in watcher.expect(1)] == ["connected"]
    watcher.subscribe("$presence/online", qos=1)
    assert [json.loads(message.payload)["reason"] for message in watcher.expect(1)] == ["node_lost"]
    watcher.stop()
    late.stop()
    single.stop()


def back_up_visits(source, url):
    """Each name connects once. The backup has both presence records of each, and the node then stops."""
    for name in NAMES:
        Device(source, name).start().stop()
    for name in NAMES:
        presence.wait_story(source, name, "connected", "client")
    ask(source, "backup", "--to", url)
    source.stop()


def test_a_group_skips_no_presence_record_after_a_restore_into_more_partitions(make_broker, make_store):
    url = f"file://{make_store('presence-group').root}"
    source = make_broker("presence-group-source", PRESENCE | {"mqtt.sessions.partitions": "1"})
    coordinated([source], "OffsetCommit v8", **committing("readers", presence.TOPIC, 0))
    back_up_visits(source, url)
    target = make_broker("presence-group-target", PRESENCE)
    ask(target, "restore", "--from", url)
    consumer = Consumer({**target.librdkafka(), "group.id": "readers", "auto.offset.reset": "latest", "log_level": 0})
    consumer.subscribe([presence.TOPIC])
    clients = []

    def has_all():
        clients.extend(message.key().decode() for message in consumer.consume(100, 0.1) if not message.error())
        return len(clients) >= 2 * len(NAMES)

    try:
        until(has_all, lambda: f"both records of each client: {clients}", LIMIT_S)
    finally:
        consumer.close()
    assert sorted(clients) == sorted(2 * NAMES)
    target.stop()


def test_a_share_group_skips_no_presence_record_after_a_restore_into_other_partitions(make_broker, make_store):
    """The group has a state in only one of eight partitions, whose records the restore spreads over three."""
    url = f"file://{make_store('presence-share').root}"
    source = make_broker("presence-share-source", PRESENCE)
    start = [{"topic_name": presence.TOPIC, "partitions": [{"partition_index": 0, "start_offset": 0}]}]
    coordinated([source], "AlterShareGroupOffsets v0", group_id="readers", topics=start)
    back_up_visits(source, url)
    target = make_broker("presence-share-target", PRESENCE | share_workers.SHORT | {"mqtt.sessions.partitions": "3"})
    ask(target, "restore", "--from", url)
    until(lambda: share_workers.lag([target], "readers") == 2 * len(NAMES), "every record counts as lag")
    with share_workers.Consumer(target, "readers", presence.TOPIC) as consumer:
        clients = [message.key().decode() for message in consumer.accept(2 * len(NAMES))]
    assert sorted(clients) == sorted(2 * NAMES)
    target.stop()


def test_a_backup_file_is_restored_into_other_partition_counts(make_broker, tmp_path):
    file = tmp_path / "cluster.backup"
    keys = ("mqtt.sessions.partitions", "mqtt.retained.partitions", "offsets.topic.num.partitions")
    source = make_broker("internal-file-source", PRESENCE | dict.fromkeys(keys, "30"))
    write_state([source])
    ask(source, "backup", file, "--without-records")
    source.stop()
    target = make_broker("internal-file-target", PRESENCE)
    assert ask(target, "restore", file)["retained"] == len(NAMES)
    assert "nothing is left to resume" in run("restore", file, "--resume", *at(target), code=1).stderr
    assert counts(target) == ALONE
    publish_to_each(target, b"new")
    check_state([target], b"new")
    for name in NAMES:
        presence.wait_story(target, name, "connected", "client")
    target.stop()


def test_a_backup_file_counts_a_clients_message_under_the_name_of_presence(make_broker, tmp_path):
    node = make_broker("presence-name")
    device = Device(node).start()
    assert device.publish("$presence/own", b"on", retain=True) == 0
    device.stop()
    assert ask(node, "backup", tmp_path / "cluster.backup", "--without-records")["retained"] == 1
    node.stop()
