"""With `mqtt.retained=last-value` keyed records are retained messages, and they go with their Kafka topic."""

import itertools
import random
import subprocess
import threading
import time
from contextlib import contextmanager

import pytest
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, ConfigResource, NewTopic

from harness.admin_wire import TOPIC, Wire
from harness.broker import binary
from harness.device import Device
from harness.history import Client, numbered
from harness.mqtt_clients import Mosquitto, MqttJs, Paho
from harness.records import Message
from harness.ruled import Site
from harness.secured import ADMIN
from harness.wait import until

LIMIT_S = 60
INVALID_CONFIG = 40
LAST_VALUE = {"mqtt.retained": "last-value"}
STORE = "__mqtt_retained"
COUNT = "mainstem_mqtt_retained_messages"
RESTARTABLE = True
# Without a cache, every retained message is read from the log.
SETTINGS = {"mqtt.retained.cache.bytes": "0", "log.cleaner.backoff.ms": "100"}
_numbers = itertools.count(1)


class Table:
    """A Kafka topic of some nodes, with a producer."""

    def __init__(self, nodes, configs=LAST_VALUE, partitions=1, name=None):
        self.nodes, self.name = nodes, name or f"table{next(_numbers)}"
        self.wire = Wire(nodes[0].bootstrap)
        (outcome,) = self.wire.create_topics({self.name: partitions}, configs)
        assert outcome.code == 0, outcome
        self.writer = self.producer()

    def producer(self, **settings):
        servers = ",".join(node.bootstrap for node in self.nodes)
        usual = {"partitioner": "murmur2", "linger.ms": 1, "retry.backoff.ms": 10, "log_level": 0}
        # Otherwise its next metadata request creates a deleted topic again.
        usual["allow.auto.create.topics"] = False
        producer = Producer({"bootstrap.servers": servers, "enable.idempotence": True, **usual, **settings})
        producer.list_topics(self.name, timeout=LIMIT_S)
        return producer

    def transaction(self):
        producer = self.producer(**{"transactional.id": f"writer{next(_numbers)}"})
        producer.init_transactions(LIMIT_S)
        producer.begin_transaction()
        return producer

    def put(self, values, producer=None, **options):
        """Returns when the (key, value) pairs are acknowledged."""
        errors, producer = [], self.writer if producer is None else producer
        for key, value in values.items() if isinstance(values, dict) else values:
            producer.produce(self.name, value, key, on_delivery=lambda error, _: errors.append(error), **options)
        assert producer.flush(LIMIT_S) == 0 and not any(errors), errors

    def configure(self, key, value):
        assert self.wire.alter(TOPIC, self.name, key, value).code == 0

    def delete(self):
        assert self.wire.delete_topics(self.name) == [0]

    def publish(self, key, payload, **options):
        device = Device(self.nodes[-1]).start()
        assert device.publish(f"{self.name}/{key}", payload, **options) == 0
        device.drop()

    def retained(self, node, count=0):
        """What a new subscriber gets as retained, by key; it first waits for `count` messages."""
        device = Device(node).start()
        device.subscribe(f"{self.name}/#", qos=0)
        until(lambda: len(device.received) >= count, lambda: f"{count}, not {len(device.received)}", LIMIT_S)
        messages = [message for message in device.settled() if message.retain]
        device.drop()
        found = {message.topic.removeprefix(f"{self.name}/"): message.payload for message in messages}
        assert len(found) == len(messages), "a topic came twice"
        return found

    def expect(self, values):
        for node in self.nodes:
            assert self.retained(node, len(values)) == values

    def expect_soon(self, values):
        """For what follows a change of the metadata or a commit, which nodes learn of at different times."""
        for node in self.nodes:
            until(lambda node=node: self.retained(node) == values, f"retained: {values}", LIMIT_S)


@contextmanager
def repeating(write):
    """Calls `write` with 1, 2, 3 and so on in the background."""
    stop = threading.Event()

    def run():
        for number in itertools.takewhile(lambda _: not stop.is_set(), itertools.count(1)):
            write(number)

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def operate(node, *words):
    admin = f"{node.host}:{node.ports['admin']}"
    subprocess.run([binary(), "mqtt", *words, "--admin", admin], check=True, capture_output=True)


def route(node, table, target):
    """Moves the MQTT topics of one table to the Kafka topic of another."""
    operate(node, "route", "add", "--filter", f"{table.name}/#", "--topic", target.name, "--from-now")


@pytest.fixture(scope="module")
def three(make_cluster):
    return make_cluster("last-value", 3, SETTINGS)


@pytest.fixture(params=["one node", "three nodes"])
def nodes(request):
    if request.param == "one node":
        return [request.getfixturevalue("broker")]
    return list(request.getfixturevalue("three").nodes.values())


def test_records_of_either_side_set_and_clear(nodes):
    table = Table(nodes, {**LAST_VALUE, "cleanup.policy": "compact"}, partitions=3)
    table.put([("a", b"old"), ("a", b"kafka"), ("b/c", b"old"), ("tombstone", b"x"), ("empty", b"x"), ("mqtt", b"x")])
    table.put({"zipped": b"z" * 1000, "tombstone": None, "empty": b""}, table.producer(**{"compression.type": "zstd"}))
    table.publish("b/c", b"unflagged")
    table.publish("flagged", b"old", retain=True)
    table.publish("mqtt", b"")
    table.put({"flagged": b"replaced"})
    table.expect({"a": b"kafka", "b/c": b"unflagged", "zipped": b"z" * 1000, "flagged": b"replaced"})


def test_a_subscriber_gets_the_value_that_was_just_acknowledged(nodes):
    table = Table(nodes)
    for number, node in zip(range(6), itertools.cycle(nodes)):
        table.put({"a": b"%d" % number})
        assert table.retained(node) == {"a": b"%d" % number}


def test_a_subscriber_gets_a_retained_publish_that_is_not_acknowledged_yet(broker, devices):
    publisher, subscriber = devices().start(), devices().start()
    for number in range(30):
        topic = f"racing/{number}"
        publisher.send(Message(topic, b"x", 1, True))
        subscriber.subscribe(topic)
        until(lambda topic=topic: any(m.topic == topic for m in subscriber.received), f"{topic}, live or retained")


@pytest.mark.parametrize("side", ["kafka", "mqtt"])
def test_no_retained_value_follows_a_newer_live_one(broker, devices, side):
    table, publisher = Table([broker], LAST_VALUE if side == "kafka" else {}), devices().start()
    topic = f"{table.name}/k"

    def write(number):
        if side == "kafka":
            table.put({"k": b"%d" % number})
        else:
            publisher.publish(topic, b"%d" % number, retain=True)

    with repeating(write):
        for _ in range(6):
            device = devices().start()
            for _ in range(2):
                device.subscribe(topic, qos=1)
                count = len(device.received) + 4
                until(lambda device=device, count=count: len(device.received) >= count, "more values")
            device.drop()
            live = 0
            for message in device.received:
                assert int(message.payload) >= live, [(m.payload, m.retain) for m in device.received]
                live = live if message.retain else int(message.payload)


def test_a_new_route_wins_whatever_timestamps_producers_choose(broker):
    table, target, now_ms = Table([broker]), Table([broker]), int(time.time() * 1000)
    table.put({"ahead": b"old"}, timestamp=now_ms + 1_800_000)
    table.publish("behind", b"old", retain=True)
    table.expect({"ahead": b"old", "behind": b"old"})
    route(broker, table, target)
    table.publish("ahead", b"new", retain=True)
    target.put({f"{table.name}/behind": b"new"}, timestamp=now_ms - 60_000)
    table.expect({"ahead": b"new", "behind": b"new"})


def test_messages_replaced_behind_a_change_of_routes_do_not_return_after_a_restart(broker):
    table, target = Table([broker], {}), Table([broker])
    for key in ("replaced", "cleared", "produced", "tombstone"):
        table.publish(key, b"old", retain=True)
    route(broker, table, target)
    table.publish("replaced", b"new", retain=True)
    table.publish("cleared", b"", retain=True)
    target.put({f"{table.name}/produced": b"new", f"{table.name}/tombstone": None})
    table.expect({"replaced": b"new", "produced": b"new"})

    unrouted = Table([broker], {})
    route(broker, unrouted, Table([broker], {}))
    unrouted.publish("a", b"old", retain=True)
    operate(broker, "route", "remove", "--filter", f"{unrouted.name}/#")
    unrouted.publish("a", b"new", retain=True)
    unrouted.expect({"a": b"new"})

    count = broker.metric(COUNT)
    target.delete()
    unrouted.delete()
    until(lambda: broker.metric(COUNT) == count - 3, "they are deleted")
    broker.restart()
    table.expect({})
    unrouted.expect({})


def test_records_from_before_a_removed_route_do_not_replace_newer_messages(broker):
    table, target = Table([broker], {}), Table([broker], {})
    table.put({"produced": b"old"}, timestamp=int(time.time() * 1000) - 3_600_000)
    table.publish("cleared", b"old", retain=True)
    route(broker, table, target)
    table.publish("produced", b"new", retain=True)
    table.publish("cleared", b"", retain=True)
    operate(broker, "route", "remove", "--filter", f"{table.name}/#")
    table.put({"later": b"1"})
    table.configure("mqtt.retained", "last-value")
    table.expect_soon({"produced": b"new", "later": b"1"})

    target.delete()
    table.expect_soon({"later": b"1"})
    broker.restart()
    table.expect({"later": b"1"})


def test_a_backlog_in_the_former_topic_does_not_hide_the_retained_message(make_broker):
    node = make_broker("retained-backlog", {"mqtt.max.queued.messages": 8})
    table, subscriber = Table([node], {}), Client(node, "returning", clean=False)
    assert subscriber.subscribe(f"{table.name}/#") == [1]
    subscriber.leave()
    Client(node).store(f"{table.name}/filler", numbered(0, 40))
    table.publish("a", b"old", retain=True)
    route(node, table, Table([node], {}))
    Client(node).publish(f"{table.name}/a", b"new", qos=0, retain=True)
    table.expect_soon({"a": b"new"})

    subscriber = Client(node, "returning", clean=False, window=1)
    puback, _ = subscriber.hold()
    assert subscriber.subscribe(f"{table.name}/#") == [1]
    subscriber.send(puback)
    subscriber.payloads_until(b"new")
    node.stop()


def test_a_retained_message_that_waits_for_the_window_does_not_follow_its_replacement(broker):
    table, subscriber, publisher = Table([broker], {}), Client(broker, window=1), Client(broker)
    for key in "abc":
        table.publish(key, key.encode(), retain=True)
    assert subscriber.subscribe(f"{table.name}/#") == [1]
    puback, _ = subscriber.hold()
    publisher.publish(f"{table.name}/b", b"new", qos=0, retain=True)
    assert subscriber.payloads(1) == [b"new"]
    subscriber.send(puback)
    assert subscriber.payloads(1) == [b"c"]


@pytest.mark.parametrize("kind", [Paho, MqttJs, Mosquitto], ids=lambda kind: kind.name)
def test_every_client_gets_it_with_its_properties(nodes, kind, tmp_path):
    table = Table(nodes)
    table.put({"lamp": b"on"}, headers=[("content-type", "text/plain"), ("unit", "none")])
    client = kind(nodes[-1], tmp_path)
    try:
        client.subscribe([f"{table.name}/+"])
        (message,) = until(client.messages, "the retained message")
    finally:
        client.close()
    assert message == Message(f"{table.name}/lamp", b"on", 1, True, (("unit", "none"),), "text/plain")


def test_existing_records_count_once_it_is_set_and_later_ones_not_once_it_is_unset(nodes):
    table = Table(nodes, {}, partitions=2)
    assert table.wire.describe(TOPIC, table.name)["mqtt.retained"].value == "flagged"
    assert table.wire.alter(TOPIC, table.name, "mqtt.retained", "always").code == INVALID_CONFIG
    unusable = [(None, b"x"), (b"\xff", b"x"), ("a/#", b"x")]
    table.put([("a", b"1"), ("a", b"2"), ("b", b"1"), ("b", None), ("c", b"1"), *unusable])
    table.expect({})
    table.configure("mqtt.retained", "last-value")
    table.expect_soon({"a": b"2", "c": b"1"})

    table.configure("mqtt.retained", "flagged")
    for node in nodes:
        wire = Wire(node.bootstrap)
        until(lambda wire=wire: wire.describe(TOPIC, table.name)["mqtt.retained"].value == "flagged", "it is unset")
    table.put({"a": b"3"})
    table.publish("d", b"flagged", retain=True)
    table.expect({"a": b"2", "c": b"1", "d": b"flagged"})
    table.configure("mqtt.access", "write")
    table.expect_soon({})


def test_only_committed_records_count(nodes):
    table = Table(nodes)
    table.put({"a": b"old", "b": b"old"})
    writer = table.transaction()
    table.put({"a": b"aborted", "b": None}, writer)
    writer.abort_transaction(LIMIT_S)
    writer.begin_transaction()
    table.put({"b": b"committed"}, writer)
    table.put({"c": b"behind"})
    table.expect({"a": b"old", "b": b"old"})

    # One that subscribes meanwhile gets what is held back as it becomes stable.
    device = Device(nodes[-1]).start()
    device.subscribe(f"{table.name}/b", f"{table.name}/c")
    device.expect_payloads(b"old")
    writer.commit_transaction(LIMIT_S)
    device.expect_payloads(b"committed", b"behind")
    device.drop()
    table.expect_soon({"a": b"old", "b": b"committed", "c": b"behind"})


def test_with_read_uncommitted_a_transaction_holds_back_only_its_own_records(broker):
    table = Table([broker], {**LAST_VALUE, "mqtt.isolation": "read_uncommitted"})
    aborted, committed = table.transaction(), table.transaction()
    table.put({"a": b"aborted"}, aborted)
    table.put({"b": b"earlier", "c": b"committed", "d": b"earlier"}, committed)
    table.put({"b": b"later", "d": None})
    table.expect({"b": b"later"})
    aborted.abort_transaction(LIMIT_S)
    committed.commit_transaction(LIMIT_S)
    table.expect_soon({"b": b"later", "c": b"committed"})


def test_deleting_the_topic_deletes_them_and_its_name_starts_empty(nodes):
    table = Table(nodes)
    table.put({"a": b"old", "b": b"old"})
    table.publish("c", b"flagged", retain=True)
    table.expect({"a": b"old", "b": b"old", "c": b"flagged"})
    counts = [node.metric(COUNT) for node in nodes]
    table.delete()
    table = Table(nodes, name=table.name)
    table.put({"a": b"new"}, timestamp=1)
    table.expect_soon({"a": b"new"})
    until(lambda: [node.metric(COUNT) + 2 for node in nodes] == counts, "two fewer", LIMIT_S)


def test_values_and_deletions_survive_a_crash_and_compaction(broker):
    kept, deleted, wire = Table([broker]), Table([broker]), Wire(broker.bootstrap)
    for key, value in {"internal.segment.bytes": "16384", "min.cleanable.dirty.ratio": "0.01"}.items():
        assert wire.alter(TOPIC, STORE, key, value).code == 0
    kept.put({"first": b"1", "cleared": b"1"})
    deleted.put({"a": b"1"})
    deleted.expect({"a": b"1"})
    kept.put({"cleared": None})

    def is_compacted():
        kept.put({f"busy/{number}": b"x" * 5000 for number in range(8)})
        return broker.metric("mainstem_compaction_runs_total") >= 4

    until(is_compacted, "compaction", LIMIT_S)
    values = {"first": b"1", **{f"busy/{number}": b"x" * 5000 for number in range(8)}}
    kept.expect(values)
    kept.put({"last": b"1"})
    deleted.delete()
    broker.kill()
    broker.start()
    kept.expect({**values, "last": b"1"})
    Table([broker], name=deleted.name).expect({})


def test_the_limits_apply(make_broker):
    limits = {"mqtt.retained.max.messages": "3", "mqtt.retained.max.payload.bytes": "10"}
    node = make_broker("last-value-limits", limits)
    table = Table([node])
    table.put([(key, b"1") for key in "dcbae"])
    table.expect({"b": b"1", "c": b"1", "d": b"1"})
    table.put([("b", b"2"), ("c", None), ("f", b"1")])
    table.expect({"b": b"2", "d": b"1", "f": b"1"})
    table.put({"d": b"far too large"})
    table.expect({"b": b"2", "f": b"1"})
    assert node.metric("mainstem_mqtt_dropped_total", reason="retained_limit") == 3
    # Near the limit, clears and new keys do not wait for each other: these would take 5 s each.
    device = Device(node).start()
    with repeating(lambda number: table.put({f"new{number}": b"1"})):
        deadline = time.monotonic() + LIMIT_S
        for _ in range(30):
            assert device.publish(f"{table.name}/none", b"", retain=True) == 0
            assert time.monotonic() < deadline
    device.drop()
    node.stop()


@pytest.mark.long
def test_large_replacements_take_no_memory(make_broker):
    small = str(4 << 20)
    node = make_broker("retained-memory", {"mqtt.retained.cache.bytes": small, "mainstem.tail.cache.bytes": small})
    device = Device(node).start()

    def replace(numbers, payload):
        for number in numbers:
            assert device.publish(f"large/{number}", payload, retain=True) == 0
        return node.metric("mainstem_process_resident_memory_bytes")

    replace(range(130), b"x")
    before = replace(range(30), bytes(1_000_000))
    assert replace(range(30, 130), bytes(1_000_000)) - before < 60_000_000
    device.subscribe("large/0")
    device.expect_payloads(bytes(1_000_000))
    device.drop()
    node.stop()


def test_acls_decide_who_gets_them(secured):
    site = Site(secured, "state")
    reader = site.user("reader", "read", "state/open/#", "state/z")
    admin = AdminClient(secured.librdkafka())
    admin.create_topics([NewTopic("state", 1, config=LAST_VALUE)])["state"].result(LIMIT_S)
    site.connect().store("state/z")
    for key in ("closed/a", "open/a"):
        site.produce(ADMIN, "state", key)
    assert site.retained(ADMIN, "state/#", "state/z") == ["state/closed/a", "state/open/a"]
    assert site.retained(reader, "state/#", "state/z") == ["state/open/a"]
    site.close()


def test_a_producer_does_not_replace_messages_whose_level_goes_to_the_overflow_topic(secured):
    site, admin, compact = Site(secured, "closed"), AdminClient(secured.librdkafka()), {"cleanup.policy": "compact"}
    admin.create_topics([NewTopic("closed", 1, config={**compact, "mqtt.access": "none"})])["closed"].result(LIMIT_S)
    client = site.connect()
    for topic in ("closed/a", "closed/z"):
        client.store(topic, retain=True)
    (altered,) = admin.alter_configs([ConfigResource("topic", "closed", {**compact, **LAST_VALUE})]).values()
    altered.result(LIMIT_S)
    site.produce(ADMIN, "closed", "a")
    assert site.retained(ADMIN, "closed/#", "closed/z") == ["closed/a"]
    site.close()


@pytest.mark.long
def test_they_survive_a_killed_leader_and_a_deletion_reaches_a_node_that_was_down(three):
    nodes = list(three.nodes.values())
    kept, deleted = Table(nodes, partitions=3), Table(nodes)
    deleted.put({"a": b"1"})
    deleted.expect({"a": b"1"})
    victim = three.nodes[three.topic(kept.name)[0].leader]
    kept.put({str(number): b"before" for number in range(300)})
    victim.kill()
    survivors = [node for node in nodes if node is not victim]
    kept.put({str(number): b"after" for number in range(100)})
    values = {str(number): b"after" if number < 100 else b"before" for number in range(300)}
    kept.nodes, deleted.wire = survivors, Wire(survivors[0].bootstrap)
    kept.expect_soon(values)
    deleted.delete()
    three.heal()
    kept.nodes = nodes
    kept.expect_soon(values)
    deleted.expect({})


@pytest.mark.long
def test_many_scattered_messages_come_once_each_also_at_a_node_without_replicas(three):
    table = Table(list(three.nodes.values()))
    values = {f"{number:05}": b"%0100d" % number for number in range(10_000)}
    shuffled = random.Random(1).sample(sorted(values.items()), len(values))
    for at in range(0, len(shuffled), 500):
        table.put(shuffled[at : at + 500])
    table.put({key: b"replaced" for key, _ in shuffled[:500]})
    values.update({key: b"replaced" for key, _ in shuffled[:500]})
    assert table.retained(table.nodes[0], len(values)) == values
    # With small pages, no two entries are read together.
    joined = three.add({**SETTINGS, "mqtt.max.queued.messages": "20"}).start()
    found = table.retained(joined, len(values))
    assert found == values
    assert list(found) != sorted(found), "most are read in the order of the log"
