"""A cluster of the last release upgrades node by node, and changes its formats only after the last."""

import subprocess
from pathlib import Path
from unittest.mock import patch

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from harness import openapi, transactional
from harness.api import Api
from harness.cluster import SECRET, Cluster
from harness.device import Device
from harness.mqtt_operator import Operator
from harness.wait import let_pass, until
from released import LAST_RELEASE, LATEST_LEVEL, LEVELS

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]

NOT_IN_HISTORY = 3


@pytest.fixture(params=[LAST_RELEASE])
def released(request):
    script = Path(__file__).parents[3] / "scripts" / "released-binary"
    built = subprocess.run([script, request.param], stdout=subprocess.PIPE, text=True, check=False)
    if built.returncode == NOT_IN_HISTORY:
        pytest.skip(f"release {request.param} is not in this checkout's history")
    assert built.returncode == 0
    return built.stdout.strip()


def level_supported_by(binary):
    """The feature level of a binary that the fixture `released` has given."""
    return LEVELS[Path(binary).parent.name]


def run_release(node, binary):
    own = node.command
    node.command = lambda: [binary, *own()[1:]]


def upgrade(cluster, node):
    node.stop()
    del node.command
    node.start()
    cluster.wait_formed()
    cluster.wait_whole("events")


def level_of(node):
    return node.cluster_status()["feature_level"]


def produce(cluster, topic, values):
    settings = {"enable.idempotence": True, "batch.num.messages": 500, "log_level": 0}
    producer = Producer({"bootstrap.servers": cluster.bootstrap, **settings})
    errors = []
    for value in values:
        producer.produce(topic, value, on_delivery=lambda error, _: error and errors.append(error))
    assert (producer.flush(60), errors) == (0, [])


def consume(cluster, topic, count):
    consumer = Consumer({"bootstrap.servers": cluster.bootstrap, "group.id": "check"})
    consumer.assign([TopicPartition(topic, 0, 0)])
    found = []

    def is_complete():
        found.extend(message for message in consumer.consume(count, 0.2) if not message.error())
        return len(found) >= count

    until(is_complete, lambda: f"{count} records of {topic}, not {len(found)}", 60, every_s=0)
    consumer.close()
    return found


def exchange_messages(cluster, stage):
    """From every node to a persistent session that moves from node to node, and retained."""
    nodes = cluster.brokers()
    for source, target in zip(nodes, [*nodes[1:], nodes[0]], strict=True):
        payload = f"{stage} from {source.number}".encode()
        publisher = Device(source).start()
        assert publisher.publish("home/state", payload, qos=2, retain=True) == 0
        publisher.stop()
        subscriber = Device(target, "keeper").start(clean=False, expiry=3600)
        assert subscriber.session_present
        subscriber.expect_payloads(payload)
        subscriber.stop()
        late = Device(target).start()
        late.subscribe("home/#")
        until(lambda: payload in [m.payload for m in late.received], "the retained message")  # noqa: B023
        late.stop()


def test_features_of_level_2_work_between_old_and_new_nodes(request, released, end_cluster):
    directory = request.session.directory / f"upgrade-from-{request.node.callspec.id}"
    cluster = Cluster(directory, 3, {"cluster.secret": SECRET})
    request.session.clusters.append(cluster)
    nodes = cluster.brokers()
    for node in nodes:
        run_release(node, released)
    cluster.start()
    for topic, partitions in ("events", 1), ("home", 1), ("payments", 3), ("jobs", 3):
        cluster.create_topic(topic, partitions)
    Operator(nodes[0]).run("route", "add", "--filter", "site/{id}/job", "--topic", "jobs", "--key", "{id}")
    keeper = Device(nodes[0], "keeper").start(expiry=3600)
    keeper.subscribe("home/#")
    keeper.stop()
    settings = {"group.id": "readers", "group.protocol": "consumer", "auto.offset.reset": "earliest", "log_level": 0}
    reader = Consumer({"bootstrap.servers": cluster.bootstrap, **settings})
    reader.subscribe(["events"])
    payer = transactional.Librdkafka(cluster.bootstrap, "payer", timeout_ms=600_000)
    cluster.replicas["__transaction_state"] = 3
    paid = []

    def work(stage):
        values = [f"{stage} {number}".encode() for number in range(1000)]
        produce(cluster, "events", values)
        assert [message.value() for message in reader.consume(len(values), 60)] == values
        exchange_messages(cluster, stage)
        share_jobs(nodes, stage)
        for node in nodes:
            assert "keeper" in [session["client_id"] for session in Operator(node).items("sessions")]
            # The OpenAPI file describes this build, so a released node's response is not checked against it.
            with patch.object(openapi, "check_response"):
                assert len(Api(node).records(topic="payments")) == len(paid)

    work("released")
    for node in nodes:
        assert {level_of(one) for one in nodes} == {str(level_supported_by(released))}
        # The transaction is open while the node is upgraded.
        records = [(partition, f"during the upgrade of node {node.number}") for partition in range(3)]
        payer.write("payments", records)
        upgrade(cluster, node)
        cluster.wait_whole("__transaction_state")
        payer.commit()
        paid += records
        payer.write("payments", [(partition, "aborted") for partition in range(3)])
        payer.abort()
        transactional.expect(cluster.bootstrap, "payments", 3, paid)
        work(f"node {node.number} upgraded")
    until(lambda: {level_of(node) for node in nodes} == {str(LATEST_LEVEL)}, "the latest level", 30)
    reader.close()
    end_cluster(cluster)


def share_jobs(nodes, stage):
    """Every node publishes through the route, and has a member of one share group."""
    workers = [Device(node).start() for node in nodes]
    for worker in workers:
        assert worker.subscribe(f"$share/{stage}/site/+/job", qos=1) == [1]
    jobs = [b"%d" % number for number in range(30)]
    for number, job in enumerate(jobs):
        assert workers[number % len(workers)].publish(f"site/{number}/job", job) == 0
    until(lambda: sum(len(worker.received) for worker in workers) >= len(jobs), "all jobs", 60)
    assert sorted(message.payload for worker in workers for message in worker.received) == sorted(jobs)
    for worker in workers:
        worker.stop()


def test_cluster_upgrades_node_by_node(request, released, end_cluster):
    cluster = Cluster(request.session.directory / "upgrade", 3, {"cluster.secret": SECRET})
    level = str(level_supported_by(released))
    request.session.clusters.append(cluster)
    for node in cluster.brokers():
        run_release(node, released)
    cluster.start()
    for topic in ("events", "home"):
        cluster.create_topic(topic, 1)
    keeper = Device(cluster.nodes[1], "keeper").start(expiry=3600)
    keeper.subscribe("home/#")
    keeper.stop()
    sent = []

    def work(stage):
        values = [f"{stage} {number}".encode() for number in range(1000)]
        produce(cluster, "events", values)
        sent.extend(values)
        assert [message.value() for message in consume(cluster, "events", len(sent))] == sent
        exchange_messages(cluster, stage)

    work("released")
    first, second, last = cluster.brokers()
    for node in (first, second):
        upgrade(cluster, node)
        work(f"node {node.number} upgraded")
        assert level_of(node) == level

    # A node that is down may be of any release. With it down, an upgraded node leads the metadata.
    last.stop()
    until(lambda: first.cluster_status()["leader"] in ("1", "2"), "a new metadata leader", 30)
    let_pass(8, "below the floor, the leader would pass over the silent node after 5 s")
    assert level_of(first) == level
    last.start()
    cluster.wait_formed()
    work("one released follower")
    assert level_of(first) == level

    upgrade(cluster, last)
    until(lambda: {level_of(node) for node in cluster.brokers()} == {str(LATEST_LEVEL)}, "the latest level", 30)
    work("all upgraded")

    joiner = cluster.add({"cluster.secret": SECRET})
    run_release(joiner, released)
    joiner.launch()
    assert joiner.process.wait(60) != 0
    assert f"node 4 supports only level {level}; upgrade it" in joiner.log_tail()
    del cluster.nodes[4]
    end_cluster(cluster)
