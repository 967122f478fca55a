"""Kafka share groups with librdkafka's and Java's share consumers: on one node, on three, and through a gateway."""

import itertools
from collections import Counter
from contextlib import ExitStack
from types import SimpleNamespace

import pytest
from confluent_kafka import AcknowledgeType, KafkaError, KafkaException

from differential.cases.shapes import GROUP, named, pairs
from differential.cases.share_member import acknowledging, joining
from harness import operations, tier, transactional
from harness.device import Device
from harness.gateways import Gateways
from harness.kafka_connection import KafkaConnection, create_topic, errors, values
from harness.share_diagnosis import DiagnosedPool
from harness.share_workers import LIMIT_S, SHORT, Consumer, Pool, configure, lag
from harness.wait import Late, until

SETTINGS = SHORT
RESTARTABLE = True
LOCK = "share.record.lock.duration.ms"
NO_POISON = 1 << 40
NUMBERS = itertools.count()


@pytest.fixture(scope="module")
def cluster(request, make_cluster):
    # A change of leader would release the locks that these tests hold.
    settled = {"auto.leader.rebalance.enable": "false", "auto.replica.rebalance.enable": "false"}
    made = make_cluster("share-cluster", 3, SHORT | settled)
    yield made
    made.stop()
    request.session.clusters.remove(made)


@pytest.fixture(scope="module")
def gateway(cluster):
    with Gateways(cluster) as gateways:
        yield gateways.add()


@pytest.fixture(params=["broker", *(pytest.param(name, marks=pytest.mark.long) for name in ("cluster", "gateway"))])
def site(request):
    return request.getfixturevalue(request.param)


def queue(site, count, configs=None, topic=None):
    """The name of a new topic with `count` records, and of a group that reads it from the start."""
    name = f"jobs-{next(NUMBERS)}"
    configure(site, name, configs)
    tier.create_topic(site, name, config=topic or {})
    tier.produce(site, name, tier.numbered(count, size=200))
    return name


def nodes_of(site):
    return site.brokers() if hasattr(site, "brokers") else [site]


def wait_lag(site, group, wanted):
    nodes = nodes_of(site)
    until(lambda: lag(nodes, group) == wanted, lambda: f"a lag of {wanted}, not {lag(nodes, group)}", LIMIT_S, 0.1)


def offsets(messages):
    return [message.offset() for message in messages]


def deliveries(messages):
    return [(message.offset(), message.delivery_count()) for message in messages]


def test_consumers_hold_different_records_of_one_partition(site):
    name = queue(site, 300, {LOCK: "60000"})
    with ExitStack() as stack:
        first, second = (stack.enter_context(Consumer(site, name, **{"max.poll.records": 10})) for _ in range(2))
        held, others = first.take(), second.take()
        wait_lag(site, name, 300)
        assert second.finish(others) == []
        others += second.accept(300 - len(held) - len(others))
        wait_lag(site, name, len(held))
        assert first.finish(held) == []
    assert sorted(deliveries(held + others)) == [(offset, 1) for offset in range(300)]
    assert sorted(message.value() for message in held + others) == tier.numbered(300, size=200)
    wait_lag(site, name, 0)


def test_a_group_starts_at_the_end_and_gets_what_devices_publish(broker):
    device = Device(broker).start()
    assert device.publish("doors/old", b"old") == 0
    with Consumer(broker, "latest", "doors") as consumer:
        until(lambda: consumer.poll() or lag([broker], "latest") == 0, "the group has its start offset", LIMIT_S)
        assert device.publish("doors/front", b"open") == 0
        assert [(message.key(), message.value()) for message in consumer.accept(1)] == [(b"front", b"open")]
    device.stop()


@pytest.mark.long
def test_a_lagging_leader_starts_a_group_with_its_latest_configs(make_cluster, end_cluster):
    cluster = make_cluster("share-lagging", 3, relayed=True)
    controller = cluster.nodes[cluster.controller()]
    leader = next(node for node in cluster.brokers() if node is not controller)
    operations.create(controller, "jobs", [leader.number])
    producer = transactional.Librdkafka(cluster.bootstrap, "jobs")
    for value, end in (("aborted", producer.abort), ("committed", producer.commit)):
        producer.write("jobs", [(0, value)])
        end()
    transactional.expect(cluster.bootstrap, "jobs", 1, [(0, "committed")])
    (topic,) = values(operations.call(leader, "Metadata v12", topics=named("jobs")), "topic_id")
    configs = pairs({"share.auto.offset.reset": "earliest", "share.isolation.level": "read_committed"})
    resources = [{"resource_type": GROUP, "resource_name": "g", "configs": configs}]
    fields = {"group_id": "g", "member_id": "a", "max_records": 10, "max_wait_ms": 15_000, **acknowledging(topic)}
    cluster.delay(0.2, 0.2)
    with KafkaConnection(leader.ports["kafka"]) as connection:
        assert not errors(operations.call(controller, "IncrementalAlterConfigs v1", resources=resources))
        response = connection.call("ShareFetch v2", **fields)
    assert list(values(response, "acquired_records")) == [[{"first_offset": 2, "last_offset": 2, "delivery_count": 1}]]
    cluster.delay(0.0, 0.0)
    end_cluster(cluster)


@pytest.mark.parametrize("client", ["librdkafka", pytest.param("java", marks=pytest.mark.long)])
def test_a_poison_record_is_given_up_at_the_delivery_limit(site, client, tmp_path):
    name = queue(site, 100, {"share.delivery.count.limit": "3"})
    with DiagnosedPool(site, name, tmp_path, poison_every=40) as pool:
        pool.add(client)
        wanted = [(offset, n) for offset in range(100) for n in ((1, 2, 3) if offset % 40 == 0 else (1,))]
        until(lambda: len(pool.events("confirmed")) >= len(wanted), "all deliveries are acknowledged", LIMIT_S)
        wait_lag(site, name, 0)
        assert sorted(delivery[:2] for delivery in pool.events("received")) == wanted


def test_a_consumer_that_hangs_loses_its_records_after_the_lock_duration(site):
    name = queue(site, 1, {LOCK: "1000"})
    with Consumer(site, name) as hanging, Consumer(site, name) as other:
        held = hanging.take()
        # Later locks must not expire on a slow machine.
        configure(site, name, {LOCK: "60000"})
        again = other.take()
        assert (deliveries(held), deliveries(again)) == ([(0, 1)], [(0, 2)])
        (error,) = hanging.finish(held)
        assert error.args[0].code() == KafkaError.INVALID_RECORD_STATE
        other.finish(again, AcknowledgeType.REJECT)


def test_a_killed_consumer_releases_its_records_before_the_lock_expires(site, tmp_path):
    name = queue(site, 1, {LOCK: "60000"})
    with Pool(site.bootstrap, name, tmp_path, NO_POISON, work_ms=600_000) as pool:
        pool.add()
        until(lambda: pool.events("received"), "the worker holds the record", LIMIT_S)
    with Consumer(site, name) as consumer:
        again = until(consumer.poll, "the record returns", 40)
        assert deliveries(again) == [(0, 2)]


@pytest.mark.long
def test_java_renews_a_lock_for_longer_than_its_duration(site, tmp_path):
    name = queue(site, 2, {LOCK: "4000"})
    with DiagnosedPool(site, name, tmp_path, NO_POISON, work_ms=6000) as pool:
        worker = pool.add("java")
        until(
            lambda: pool.events("received"),
            lambda: f"the worker holds the records; the lag is {lag(nodes_of(site), name)}\n{worker.log_tail()}",
            LIMIT_S,
        )
        with Consumer(site, name) as rival:

            def confirmed():
                assert 1 not in offsets(messages := rival.poll())
                rival.finish(messages)
                return pool.events("confirmed")

            assert (1, 1) in [delivery[:2] for delivery in until(confirmed, "the work is done", LIMIT_S)]


@pytest.mark.long
def test_a_stalled_java_worker_leaves_a_diagnosis(gateway, tmp_path):
    name = queue(gateway, 1)
    with pytest.raises(Late), DiagnosedPool(gateway, name, tmp_path, NO_POISON, work_ms=600_000) as pool:
        pool.add("java")
        until(lambda: pool.events("received"), "the worker holds the record", LIMIT_S)
        until(lambda: pool.events("confirmed"), "work that takes ten minutes is done", 0)
    kept = "".join(path.read_text() for path in tmp_path.iterdir())
    assert "failed to collect" not in kept
    wanted = ["Sending SHARE_FETCH", "ShareWorker.work", "'Stable'", "'start_offset': 0", "mainstem_share_group_"]
    assert [text for text in wanted if text not in kept] == []
    assert len(list(tmp_path.glob("node-*.log"))) == 4


def test_locks_survive_the_rolls_of_segments(site):
    name = queue(site, 1, {LOCK: "60000"}, {"segment.bytes": "16384"})
    with Consumer(site, name) as consumer:
        held = consumer.take()
        tier.produce(site, name, tier.numbered(100))
        assert consumer.finish(held) == []
        assert deliveries(consumer.accept(100)) == [(offset, 1) for offset in range(1, 101)]


@pytest.mark.parametrize("isolation", ["read_committed", "read_uncommitted"])
def test_the_isolation_level_decides_on_aborted_records(broker, isolation):
    name = queue(broker, 0, {"share.isolation.level": isolation})
    producer = transactional.Librdkafka(broker.bootstrap, name)
    for value, end in (("first", producer.commit), ("aborted", producer.abort), ("last", producer.commit)):
        producer.write(name, [(0, value)])
        end()
    wanted = [b"first", b"last"] if isolation == "read_committed" else [b"first", b"aborted", b"last"]
    with Consumer(broker, name) as consumer:
        assert [message.value() for message in consumer.accept(len(wanted))] == wanted
        # The group passes the last marker with its next fetch.
        until(lambda: not consumer.poll() and lag([broker], name) == 0, "no lag", LIMIT_S)


def finish_some(site, name):
    """Of records 0 to 5, accepts 0 and 3, rejects 4, and releases the others."""
    kinds = {0: AcknowledgeType.ACCEPT, 3: AcknowledgeType.ACCEPT, 4: AcknowledgeType.REJECT}
    with Consumer(site, name) as consumer:
        seen = Counter()
        while len(seen) < 6:
            for message in consumer.take():
                consumer.client.acknowledge(message, kinds.get(message.offset(), AcknowledgeType.RELEASE))
                seen[message.offset()] += 1
            assert consumer.finish([]) == []
    return [(offset, seen[offset] + 1) for offset in (1, 2, 5)]


def test_acknowledgements_and_delivery_counts_survive_a_kill(broker):
    name = queue(broker, 6, {"share.delivery.count.limit": "10"})
    left = finish_some(broker, name)
    broker.kill()
    broker.start()
    with Consumer(broker, name) as consumer:
        assert deliveries(consumer.accept(3)) == left


def test_a_restored_group_goes_on_where_it_was(make_broker, make_store):
    node, url = make_broker("share-source", SHORT), f"file://{make_store('share-backup').root}"
    name = queue(node, 6, {"share.delivery.count.limit": "10"})
    left = finish_some(node, name)
    operations.ask(node, "backup", "--to", url)
    node.stop()
    restored = make_broker("share-restored", SHORT)
    operations.ask(restored, "restore", "--from", url)
    tier.produce(restored, name, [b"after the gap"])
    with Consumer(restored, name) as consumer:
        *old, new = consumer.accept(4)
    assert (deliveries(old), new.value()) == (left, b"after the gap")
    wait_lag(restored, name, 0)
    restored.stop()


def test_a_reset_delivers_accepted_records_again(broker):
    name = queue(broker, 5)
    with Consumer(broker, name) as consumer:
        consumer.accept(5)
    topics = [{"topic_name": name, "partitions": [{"partition_index": 0, "start_offset": 3}]}]
    with KafkaConnection(broker.ports["kafka"]) as connection:
        until(lambda: not errors(connection.call("AlterShareGroupOffsets v0", group_id=name, topics=topics)), "a reset")
    with Consumer(broker, name) as consumer:
        assert deliveries(consumer.accept(2)) == [(3, 1), (4, 1)]


def test_records_that_only_the_object_store_has_are_delivered(make_broker, make_store):
    node = make_broker("share-tiered", make_store("share-tiered").settings(SHORT))
    tier.wait_up(node)
    name = queue(node, 500, topic=tier.TOPIC)
    tier.wait_dropped(node, name, 300)
    with Consumer(node, name) as consumer:
        first = consumer.take()
        assert consumer.finish(first, AcknowledgeType.RELEASE) == []
        assert sorted(message.value() for message in consumer.accept(500)) == tier.numbered(500, size=200)
    wait_lag(node, name, 0)
    node.stop()


def test_members_and_sessions_are_limited(make_broker):
    node = make_broker("share-limits", {"group.share.max.size": "2", "group.share.max.share.sessions": "2"})
    with ExitStack() as stack:
        connections = {member: stack.enter_context(KafkaConnection(node.ports["kafka"])) for member in "abc"}
        topic = create_topic(connections["a"], "jobs")
        until(lambda: not errors(connections["a"].call("FindCoordinator v1", key="g")), "a coordinator")

        def join(member):
            return errors(connections[member].call("ShareGroupHeartbeat v1", **joining("g", member, "jobs")))

        def open_session(member):
            fields = {"group_id": "g", "member_id": member, "max_records": 1, "batch_size": 1}
            return connections[member].call("ShareFetch v2", **fields, **acknowledging(topic))["error_code"]

        until(lambda: not join("a"), "the first member joins")
        assert [join("b"), join("c")] == [set(), {KafkaError.GROUP_MAX_SIZE_REACHED}]
        assert [open_session(member) for member in "abc"] == [0, 0, 133]
        connections["a"].socket.close()
        until(lambda: open_session("c") == 0, "a closed connection makes room")
    node.stop()


def test_a_consumer_needs_read_on_the_group_and_the_topic(secured):
    name = queue(secured, 1)
    settings = secured.librdkafka("worker", secured.add_user("worker"))
    worker = SimpleNamespace(librdkafka=lambda: settings)

    def denial():
        with Consumer(worker, name) as consumer, pytest.raises(KafkaException) as raised:
            consumer.take()
        return raised.value.args[0].code()

    secured.allow("User:worker", "describe", "--topic", name)
    assert denial() == KafkaError.GROUP_AUTHORIZATION_FAILED
    secured.allow("User:worker", "read", "--group", name)
    assert denial() == KafkaError.TOPIC_AUTHORIZATION_FAILED
    secured.allow("User:worker", "read", "--topic", name)
    with Consumer(worker, name) as consumer:
        assert deliveries(held := consumer.take()) == [(0, 1)]
        secured.revoke("User:worker", "read", "--topic", name)
        (error,) = consumer.finish(held)
        assert error.args[0].code() == KafkaError.TOPIC_AUTHORIZATION_FAILED
