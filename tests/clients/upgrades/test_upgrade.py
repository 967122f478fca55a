"""A cluster of any release upgrades node by node, and changes its formats only after the last."""

import subprocess
from pathlib import Path
from unittest.mock import patch

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from differential.session import Session
from harness import openapi, transactional
from harness.api import Api
from harness.broker import Broker, binary
from harness.cluster import SECRET, Cluster
from harness.command_line import CommandLine
from harness.device import Device
from harness.gateways import Gateways
from harness.mqtt_operator import Operator
from harness.secured_cluster import SecuredMember
from harness.wait import let_pass, until
from released import FIRST_RELEASE, LATEST_LEVEL, LEVELS, RELEASES

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]

NOT_IN_HISTORY = 3
from_level_1 = pytest.mark.parametrize("released", [FIRST_RELEASE], indirect=True)


@pytest.fixture(params=RELEASES)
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


def first_epoch_after_recreation(cluster):
    admin = cluster.admin()
    admin.delete_topics(["reused"])["reused"].result(30)
    cluster.create_topic("reused", 1)
    cluster.wait_whole("reused")
    produce(cluster, "reused", [b"first"])
    return consume(cluster, "reused", 1)[0].leader_epoch()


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


@pytest.mark.parametrize("released", RELEASES[1:], indirect=True)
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
        # A coordinator of 0.2.0 can forget a commit that arrives while its partition rolls to take the node back.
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


@from_level_1
def test_cluster_upgrades_node_by_node(request, released, end_cluster):
    cluster = Cluster(request.session.directory / "upgrade", 3, {"cluster.secret": SECRET})
    request.session.clusters.append(cluster)
    for node in cluster.brokers():
        run_release(node, released)
    cluster.start()
    for topic in ("events", "reused", "home"):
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
    # With the release, one node falls back from TLS and the other never tries it.
    second.settings["cluster.tls"] = "off"
    first.settings["cluster.tls"] = "prefer"
    for node in (first, second):
        upgrade(cluster, node)
        work(f"node {node.number} upgraded")
        assert first_epoch_after_recreation(cluster) == 0
        assert level_of(node) == "1"
        historian = Device(node).start()
        assert historian.subscribe("$replay/earliest/home/#") == [0x83]
        historian.stop()
        unasked = Operator(node).json("sessions")["unreachable"]
        assert ["upgraded" in one["error"] for one in unasked] == [True, True]
        wire = Session(node.ports["kafka"])
        assert wire.call("FindCoordinator v1", key="x", key_type=1)["error_code"] == 53
        versions = wire.call("ApiVersions v4", client_software_name="test", client_software_version="1")
        finalized = {feature["name"]: feature["max_version_level"] for feature in versions["finalized_features"]}
        assert finalized == {"mainstem.version": 1, "metadata.version": 25}
        assert wire.call("ConsumerGroupHeartbeat v1", group_id="g", member_id="m")["error_code"] == 35
        assert wire.call("ConsumerGroupDescribe v1", group_ids=["g"])["groups"][0]["error_code"] == 35
        group = {"resource_type": 32, "resource_name": "g"}
        assert wire.call("IncrementalAlterConfigs v1", resources=[group])["responses"][0]["error_code"] == 40
        assert wire.call("ElectLeaders v2", topic_partitions=None)["error_code"] == 42
        route = ["mqtt", "route", "add", "--filter", "/a", "--topic", "a"]
        route += ["--admin", f"{node.host}:{node.ports['admin']}"]
        assert "upgrade all nodes" in subprocess.run([binary(), *route], capture_output=True, text=True).stderr

    # A node that is down may be of any release. With it down, an upgraded node leads the metadata.
    last.stop()
    until(lambda: first.cluster_status()["leader"] in ("1", "2"), "a new metadata leader", 30)
    let_pass(2, "the leader tries to raise the level four times a second")
    assert level_of(first) == "1"
    last.start()
    cluster.wait_formed()
    work("one released follower")
    assert level_of(first) == "1"

    last.settings["cluster.tls"] = "prefer"
    upgrade(cluster, last)
    until(lambda: {level_of(node) for node in cluster.brokers()} == {str(LATEST_LEVEL)}, "the latest level", 30)
    work("all upgraded")
    assert first_epoch_after_recreation(cluster) > 0

    joiner = cluster.add({"cluster.secret": SECRET})
    run_release(joiner, released)
    joiner.launch()
    assert joiner.process.wait(60) != 0
    assert "node 4 supports only level 1; upgrade it" in joiner.log_tail()
    del cluster.nodes[4]
    end_cluster(cluster)


@from_level_1
def test_node_with_security_waits_for_the_last_upgrade(request, released, end_cluster):
    cluster = Cluster(request.session.directory / "upgrade-to-security", 3, {"cluster.secret": SECRET})
    request.session.clusters.append(cluster)
    for node in cluster.brokers():
        run_release(node, released)
    cluster.start()
    first, *others = cluster.brokers()
    first.stop()
    secured = SecuredMember(first, {"cluster.tls": "prefer"})
    secured.launch()
    until(lambda: "waiting to enable security" in secured.log_tail(), secured.log_tail, 60)
    assert not secured.ready()
    for node in others:
        node.stop()
        del node.command
        node.settings["mainstem.security.enable"] = "false"
        node.launch()
    for node in cluster.brokers():
        node.wait_ready()
    cluster.wait_formed()
    assert level_of(secured) == str(LATEST_LEVEL)
    end_cluster(cluster)


@from_level_1
def test_share_groups_of_single_nodes_become_one_and_lose_nothing(request, released, end_cluster):
    cluster = Cluster(request.session.directory / "upgrade-shares", 3, {"cluster.secret": SECRET})
    request.session.clusters.append(cluster)
    for node in cluster.brokers():
        run_release(node, released)
    cluster.start()
    cluster.create_topic("events", 1)
    first, second, last = cluster.brokers()

    def member(node, group, client_id=None, expiry=None, manual_ack=False):
        device = Device(node, client_id, manual_ack=manual_ack).start(expiry=expiry)
        assert device.subscribe(f"$share/{group}/events/#", qos=1) == [1]
        return device

    def payloads(*devices):
        return [message.payload for device in devices for message in device.received]

    member(last, "offline", "keeper", expiry=3600).stop()
    produce(cluster, "events", [b"released"])
    for node in (first, second):
        upgrade(cluster, node)
    # Below level 2 each node delivers everything.
    online = [member(node, "online") for node in (first, second)]
    silent = member(first, "silent", manual_ack=True)
    produce(cluster, "events", [b"mixed"])
    for device in (*online, silent):
        device.expect_payloads(b"mixed")

    upgrade(cluster, last)

    def groups():
        return sum(node.metric("mainstem_mqtt_share_groups") for node in cluster.brokers())

    def members():
        return sum(node.metric("mainstem_mqtt_share_members") for node in cluster.brokers())

    until(lambda: (groups(), members()) == (2, 3), "each group has one coordinator", 30)
    heir = member(last, "silent")
    silent.drop()
    heir.expect_payloads(b"mixed")
    values = [b"%d" % number for number in range(100)]
    produce(cluster, "events", values)
    until(lambda: set(payloads(*online)) >= set(values), "all messages")
    assert sorted(payloads(*online)) == sorted(values)
    keeper = Device(second, "keeper").start(clean=False, expiry=3600)
    keeper.expect_payloads(b"released", b"mixed", *values)
    for device in (*online, heir, keeper):
        device.stop()
    end_cluster(cluster)


@from_level_1
def test_a_gateway_joins_only_an_upgraded_cluster(request, released, end_cluster):
    cluster = Cluster(request.session.directory / "upgrade-gateway", 1)
    request.session.clusters.append(cluster)
    broker = cluster.nodes[1]
    run_release(broker, released)
    cluster.start()
    with Gateways(cluster) as gateways:
        early = gateways.create()
        early.launch()
        assert early.process.wait(60) == 1
        early.kill()
        assert "gateways need feature level 2" in early.log_tail(1)
        assert broker.cluster_status()["nodes"] == "1"
        broker.stop()
        del broker.command
        broker.start()
        assert Device(gateways.add()).start().publish("home/state", b"upgraded") == 0
    end_cluster(cluster)


@pytest.mark.parametrize("released", ["48b3056b"], indirect=True)
def test_a_released_node_is_not_left_to_misread_a_condition(request, released):
    node = Broker(request.session.directory / "released-where", {"num.partitions": "1"})
    request.session.brokers.append(node)
    run_release(node, released)
    cli = CommandLine(node.start())
    cli.run("topic", "create", "readings")
    cli.run("topic", "produce", "readings", stdin=b'{"celsius": 4}\n{"celsius": 31}\n')
    search = ("topic", "search", "readings", "--where")
    assert cli.json(*search, "celsius>30")["offset"] == 1
    for condition in ("celsius>30 and celsius<50", "celsius>30C"):
        done = cli.run(*search, condition, code=1)
        assert done.stdout == b"" and b"older release" in done.stderr
    node.stop()
