"""Brokers and gateways fail while Kafka clients work through gateways only."""

from contextlib import suppress

import pytest

from differential.batches import batch
from differential.cases.shapes import joining, position, records
from harness import read_back
from harness.checker import TopicLog
from harness.cluster_load import JavaLoad, LibrdkafkaLoad
from harness.gateways import Gateways
from harness.kafka_connection import Closed, KafkaConnection, errors, values
from harness.wait import until

PARTITIONS = 6
LIMIT_S = 90
NOT_LEADER, REQUEST_TIMED_OUT, LOAD_IN_PROGRESS, NOT_COORDINATOR = 6, 7, 14, 16
pytestmark = [pytest.mark.timeout(400), pytest.mark.default_timers]


class Load:
    """What the load generators need of a cluster."""

    def __init__(self, gateways):
        self.bootstrap, self.directory = gateways.bootstrap, gateways.cluster.directory
        self.librdkafka, self.java = gateways.librdkafka, gateways.java


def connect(node):
    return KafkaConnection(node.ports["kafka"])


def wait_fetch(wire, topic, codes):
    until(lambda: errors(wire.call("Fetch v12", **position(topic))) == codes, f"Fetch gives {codes}", LIMIT_S)


def test_a_dead_broker_gives_each_api_its_retriable_code_and_no_batch_overtakes(make_cluster):
    cluster = make_cluster("gateway-dead-broker", 1, {"group.initial.rebalance.delay.ms": "0"})
    broker = cluster.nodes[1]
    for topic in ("t", "followed"):
        cluster.create_topic(topic, 1, 1)

    def numbered(number):
        return records("t", batch(producer_id=7, producer_epoch=0, base_sequence=number))

    def has_begun(node, api, count):
        return lambda: node.metric("mainstem_kafka_requests_total", api=api) >= count

    with Gateways(cluster) as gateways:
        gateway = gateways.add()
        with connect(gateway) as wire, connect(gateway) as producer, connect(gateway) as member:
            until(lambda: not errors(wire.call("JoinGroup v3", **joining("g"))), "a member", LIMIT_S)
            joins = broker.metric("mainstem_kafka_requests_total", api="JoinGroup")
            member.send("JoinGroup v3", **joining("g"))
            until(has_begun(broker, "JoinGroup", joins + 1), "a join waits", LIMIT_S)
            assert not errors(producer.call("Produce v12", **numbered(0)))
            wait_fetch(wire, "followed", set())
            broker.pause()
            producer.send("Produce v12", **numbered(1))
            until(has_begun(gateway, "Produce", 2), "the batch is in flight", LIMIT_S)
            broker.kill()
            assert errors(producer.receive()) == {REQUEST_TIMED_OUT}
            assert errors(member.receive()) == {NOT_COORDINATOR}
            unsent = producer.call("Produce v12", **numbered(2))
            assert errors(unsent) == {NOT_LEADER} and not [*values(unsent, "current_leader"), *values(unsent, "host")]
            asked = [{"name": "t", "partitions": [{"timestamp": -1}]}]
            assert errors(wire.call("ListOffsets v7", topics=asked)) == {NOT_LEADER}
            assert errors(wire.call("Fetch v12", **position("t"))) == {NOT_LEADER}
            # The end of a tail without a leader is not the end of the partition.
            wait_fetch(wire, "followed", {NOT_LEADER})
            assert errors(wire.call("Heartbeat v4", group_id="g")) == {NOT_COORDINATOR}
            assert errors(wire.call("DescribeGroups v5", groups=["g"])) == {NOT_COORDINATOR}
            assert errors(wire.call("ListGroups v4")) == errors(wire.call("ListTransactions v1")) == {LOAD_IN_PROGRESS}

            def is_closed():
                with suppress(Closed):
                    assert errors(producer.call("Produce v12", **numbered(2))) == {NOT_LEADER}
                    return False
                return True

            # The later batch must not reach the broker before the failed one.
            broker.launch()
            until(is_closed, "the gateway closes the connection", LIMIT_S)
            for number in (1, 2):
                until(lambda n=number: not errors(wire.call("Produce v12", **numbered(n))), "a retry", LIMIT_S)
            assert list(values(wire.call("ListOffsets v7", topics=asked), "offset")) == [3]
            wait_fetch(wire, "followed", set())
    cluster.kill()


def test_a_batch_that_was_overtaken_through_a_new_gateway_is_rejected(make_cluster):
    cluster = make_cluster("gateway-overtaken", 1)
    cluster.create_topic("t", 32, 1)
    with Gateways(cluster) as gateways:
        first, second = gateways.add(), gateways.add()
        with connect(first) as old, connect(second) as new:
            metadata = new.call("Metadata v12", topics=[{"name": "t"}])
            leaders = dict(zip(values(metadata, "partition_index"), values(metadata, "leader_id"), strict=True))
            moved = next(index for index, leader in leaders.items() if leader == second.number)

            def produce(wire, **fields):
                topics = [{"name": "t", "partition_data": [{"index": moved, "records": batch(**fields)}]}]
                response = wire.call("Produce v9", acks=-1, timeout_ms=30_000, topic_data=topics)
                return errors(response) or next(values(response, "base_offset"))

            # A client with an old view is served until it has moved.
            assert [produce(old), produce(old), produce(new)] == [0, 1, 2]
            assert produce(old) == {NOT_LEADER}
            assert produce(new) == 3
            assert produce(old, producer_id=7, producer_epoch=0, base_sequence=0) == 4
    cluster.kill()


def produce_to(wire, index):
    """The offset of the batch, or the error codes."""
    topics = [{"name": "t", "partition_data": [{"index": index, "records": batch()}]}]
    response = wire.call("Produce v9", acks=-1, timeout_ms=30_000, topic_data=topics)
    return errors(response) or next(values(response, "base_offset"))


@pytest.mark.parametrize("case", ["away-and-back", "one-address"])
def test_a_connection_from_before_a_move_cannot_follow_a_later_one(make_cluster, case):
    cluster = make_cluster(f"gateway-{case}", 1)
    cluster.create_topic("t", 32, 1)
    # Nothing connects to the advertised address.
    settings = {"kafka.advertise": cluster.bootstrap} if case == "one-address" else {}
    with Gateways(cluster) as gateways:
        first = gateways.add(settings)
        with connect(first) as old:
            assert not errors(old.call("ApiVersions v0"))
            second = gateways.add(settings)
            with connect(second) as new:
                metadata = new.call("Metadata v12", topics=[{"name": "t"}])
                leaders = zip(values(metadata, "partition_index"), values(metadata, "leader_id"), strict=True)
                moved = next(index for index, leader in leaders if leader == second.number)
                assert [produce_to(old, moved), produce_to(new, moved)] == [0, 1]
            if case == "away-and-back":
                second.stop()
                gateways.wait_live()
            assert produce_to(old, moved) == {NOT_LEADER}
            assert old.is_closed()
        with connect(first) as fresh:
            assert produce_to(fresh, moved) == 2
    cluster.kill()


@pytest.mark.long
def test_idempotent_load_survives_a_dead_broker_a_dead_gateway_and_a_new_one(make_cluster):
    cluster = make_cluster("gateway-load", 3)
    cluster.create_topic("load", PARTITIONS)
    cluster.wait_whole("load")
    with Gateways(cluster) as gateways:
        for _ in range(2):
            gateways.add()
        loads = [kind(Load(gateways), "load", PARTITIONS, 300) for kind in (JavaLoad, LibrdkafkaLoad)]

        def wait_progress():
            """Each producer has a record in each partition acknowledged that it sent from now on."""
            for load, sent in [(load, load.sent_count + 100) for load in loads]:

                def has_progress(load=load, sent=sent):
                    return len({ack.partition for ack in load.acks if ack.number > sent}) == PARTITIONS

                until(has_progress, load.describe, LIMIT_S, every_s=0.1)

        try:
            wait_progress()
            gateways.add()
            wait_progress()
            with connect(gateways.nodes[0]) as wire:
                busiest = next(values(wire.call("Metadata v12", topics=[{"name": "load"}]), "leader_id"))
            next(node for node in gateways.nodes if node.number == busiest).kill()
            wait_progress()
            cluster.nodes[cluster.topic("load")[0].leader].kill()
            wait_progress()
            for load in loads:
                load.stop()
        finally:
            for load in loads:
                load.kill()
        log = TopicLog("load", {load.name: True for load in loads})
        read_back.read(gateways, log)
        for load in loads:
            assert not load.errors and load.acked_count() == load.sent_count, load.describe()
            log.acknowledged(load.name, load.numbers(), load.places())
            log.sent(load.name, load.sent_count)
        assert not log.violations, log.violations
    cluster.kill()
