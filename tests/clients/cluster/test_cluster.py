"""Processes become one cluster: how it forms, what each node knows, who is refused."""

import shutil
import signal
import subprocess

import pytest
from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient

from harness import operations as ops
from harness.api import Api
from harness.broker import STOP_LIMIT_S, Broker, free_ports
from harness.cluster import Cluster
from harness.device import Device
from harness.kafka_clients import Tools
from harness.wait import until

pytestmark = pytest.mark.default_timers

LIMIT_S = 30
FAR_MESSAGES = 600


def ids(text):
    return sorted(int(number) for number in text.split(",") if number)


def round_trip(bootstrap, topic, partition):
    """The newest value of a partition, after one was produced to it."""
    settings = {"bootstrap.servers": bootstrap, "acks": "all", "log_level": 0}
    told = []
    producer = Producer({**settings, "message.timeout.ms": LIMIT_S * 1000})
    answered = lambda error, message: told.append(error or message.offset())  # noqa: E731
    producer.produce(topic, b"data", partition=partition, on_delivery=answered)
    assert producer.flush(LIMIT_S) == 0
    assert isinstance(told[0], int), told
    consumer = Consumer({**settings, "group.id": "nobody", "enable.auto.commit": False})
    consumer.assign([TopicPartition(topic, partition, told[0])])
    message = consumer.poll(LIMIT_S)
    consumer.close()
    assert message is not None and message.error() is None, message and message.error()
    return message.value()


@pytest.fixture(scope="module")
def three(make_cluster):
    return make_cluster("cluster-three", 3)


def test_three_nodes_agree_on_cluster_leader_and_brokers(three):
    seen = [node.cluster_status() for node in three.nodes.values()]
    assert len({status["cluster_id"] for status in seen}) == 1
    assert len({status["leader"] for status in seen}) == 1
    for number, status in enumerate(seen, 1):
        assert status["node_id"] == str(number)
        assert ids(status["voters"]) == ids(status["brokers"]) == [1, 2, 3]


def test_nodes_are_listed_with_their_addresses(three):
    for node in three.nodes.values():
        listed = node.cluster_command("nodes").splitlines()
        rows = [dict(pair.split("=", 1) for pair in line.split()) for line in listed]
        assert {int(r["node"]): r["address"] for r in rows} == {
            n.number: n.peer_address for n in three.nodes.values()
        }
        assert [r["leads"] for r in rows].count("true") == 1


def test_kafka_clients_are_told_of_every_node(three):
    want = {n.number: n.bootstrap for n in three.nodes.values()}
    brokers = three.admin().list_topics(timeout=LIMIT_S).brokers
    assert {number: f"{b.host}:{b.port}" for number, b in brokers.items()} == want


def test_the_cluster_is_degraded_while_a_sealed_segment_has_a_single_copy(three):
    one = three.nodes[1]
    ops.create(one, "single", [1])
    ops.write_history(three, "single", range(5))
    ops.throttle(one, 1)
    try:
        assert ops.reassign(one, "single", [1, 2])["error_code"] == 0
        until(lambda: len(three.topic("single")[0].isrs) == 2, "the open segment has two replicas", LIMIT_S)
        reasons = lambda: Api(one).get("/cluster/health")["reasons"]  # noqa: E731
        until(lambda: "1 partition with a single copy of a sealed segment" in reasons(), reasons, LIMIT_S)
    finally:
        ops.throttle(one, None)
    ops.wait_copied(one, "single", 2)
    assert not any("single copy" in reason for reason in reasons())


def test_a_node_of_another_cluster_is_refused(three, make_broker):
    """It has a cluster of its own already, and now the others as its seeds."""
    other = make_broker("cluster-stranger", restartable=True)
    before = other.status()["cluster_id"]
    other.stop()
    node = three.nodes[1]
    command = [*other.command(), "--node-id", "1", "--cluster-listen", "127.0.0.1:0"]
    command += ["--cluster-seeds", ",".join(three.seeds)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=STOP_LIMIT_S)
    assert done.returncode != 0, done.stderr
    assert before in done.stderr, done.stderr
    assert node.cluster_status()["cluster_id"] != before


def test_a_second_node_of_the_same_id_is_refused(three, tmp_path):
    twin = type(three.nodes[1])(three, 1, {})
    twin.directory = tmp_path
    twin.data_dir, twin.log_path = tmp_path / "data", tmp_path / "broker.log"
    twin.launch()
    code = twin.process.wait(LIMIT_S)
    assert code != 0, twin.log_tail()
    assert "uses this node's id 1" in twin.log_tail(3), twin.log_tail()
    three.wait_formed()


@pytest.mark.parametrize("copy_lives", [True, False])
def test_a_node_that_was_replaced_by_its_copy_ends_when_it_wakes(tmp_path, copy_lives):
    """Else both would acknowledge at the same offsets of a partition with one replica."""
    cluster = Cluster(tmp_path, 3)
    try:
        cluster.start()
        original = cluster.nodes[3]
        original.pause()
        copy = cluster.nodes[4] = type(original)(cluster, 4, {})
        copy.number = original.number
        shutil.copytree(original.data_dir, copy.data_dir)
        copy.start()
        if not copy_lives:
            copy.kill()
        original.resume()
        assert original.process.wait(LIMIT_S) == 1, original.log_tail()
        told = original.log_path.read_text()
        assert "cluster: node 3 is already running" in told or "has registered as node 3" in told, told
        assert not copy_lives or copy.process.poll() is None, copy.log_tail()
    finally:
        cluster.kill()


def test_the_metadata_leader_is_killed_and_another_leads(three):
    leader = three.controller()
    three.nodes[leader].kill()
    until(lambda: three.controller() != leader, "another leader", LIMIT_S, every_s=0.1)
    three.nodes[leader].start()
    three.wait_formed()


def test_a_stopped_metadata_leader_comes_back_and_disturbs_nobody(three):
    leader = three.controller()
    three.nodes[leader].pause()
    now = until(
        lambda: (one := three.controller()) != leader and one, "another leader", LIMIT_S
    )
    term = three.nodes[now].cluster_status()["term"]
    three.nodes[leader].resume()
    three.wait_formed()
    assert three.controller() == now
    assert three.nodes[leader].cluster_status()["term"] == term


def test_all_nodes_stop_at_once_and_come_back_as_the_same_cluster(three):
    before = three.nodes[1].cluster_status()["cluster_id"]
    for node in three.nodes.values():
        node.process.send_signal(signal.SIGTERM)
    for node in three.nodes.values():
        node.stop()
    three.start()
    assert three.nodes[1].cluster_status()["cluster_id"] == before


def test_a_fourth_node_joins_through_the_seeds(three):
    node = three.add()
    node.start()
    three.wait_formed()
    assert ids(node.cluster_status()["brokers"]) == [1, 2, 3, 4]


def test_a_node_alone_becomes_the_first_of_many(tmp_path):
    """What it had made for a device survives it then."""
    cluster = Cluster(tmp_path, 1)
    first = cluster.nodes[1]
    first.command = lambda: [*Broker.command(first), "--node-id", "1"]
    try:
        first.start()
        device = Device(first).start()
        assert device.publish("alone/a", b"before") == 0
        device.stop()
        first.stop()
        del first.command
        first.start()
        for _ in range(2):
            cluster.add().start()
        cluster.wait_formed()
        ops.wait_copied(first, "alone", 3)
        others = [cluster.nodes[2], cluster.nodes[3]]
        first.kill()
        assert round_trip(others[0].bootstrap, "alone", 0) == b"data"
        settings = {"bootstrap.servers": others[0].bootstrap, "group.id": "nobody"}
        consumer = Consumer({**settings, "log_level": 0})
        consumer.assign([TopicPartition("alone", 0, 0)])
        assert consumer.poll(LIMIT_S).value() == b"before"
        consumer.close()
    finally:
        cluster.kill()


def test_without_a_majority_what_changes_metadata_is_to_be_tried_again(make_cluster, end_cluster):
    cluster = make_cluster("cluster-majority", 3)
    cluster.create_topic("before", 3, 1)
    here = cluster.led_by("before", 1)[0]
    for number in (2, 3):
        cluster.nodes[number].kill()
    assert round_trip(cluster.nodes[1].bootstrap, "before", here) == b"data"
    until(lambda: cluster.nodes[1].cluster_status()["leader"] == "-", "node 1 misses the majority")
    with pytest.raises(KafkaException) as refused:
        cluster.create_topic("meanwhile", 1, 1)
    code = refused.value.args[0].code()
    assert code in (KafkaError.REQUEST_TIMED_OUT, KafkaError.NOT_CONTROLLER), refused.value
    assert cluster.nodes[1].cluster_status()["leader"] == "-"
    assert round_trip(cluster.nodes[1].bootstrap, "before", here) == b"data"
    for number in (2, 3):
        cluster.nodes[number].start()
    cluster.wait_formed()
    cluster.create_topic("after", 1, 1)
    for node in cluster.nodes.values():
        admin = AdminClient({"bootstrap.servers": node.bootstrap, "log_level": 0})
        assert {"before", "after"} <= set(admin.list_topics(timeout=LIMIT_S).topics)
    end_cluster(cluster)


def test_who_does_not_know_the_secret_is_refused_and_both_sides_say_so(make_cluster, end_cluster):
    secret = {"cluster.secret": "what the three of them know"}
    cluster = make_cluster("cluster-secret", 3, secret)
    stranger = cluster.add({"cluster.secret": "what somebody else has heard"})
    stranger.launch()
    logs = [node.log_path for node in cluster.nodes.values()]
    until(
        lambda: all("secret" in log.read_text() for log in (stranger.log_path, logs[0])),
        lambda: f"both sides tell of it:\n{stranger.log_tail(9)}\n{cluster.nodes[1].log_tail(9)}",
        LIMIT_S,
    )
    stranger.kill()
    del cluster.nodes[stranger.number]
    assert ids(cluster.nodes[1].cluster_status()["nodes"]) == [1, 2, 3]
    end_cluster(cluster)


def test_a_first_node_waits_for_the_others_and_says_for_which(tmp_path):
    cluster = Cluster(tmp_path, 3)
    first = cluster.nodes[1]
    first.launch()
    absent = [f"seed {cluster.nodes[number].peer_address} is unreachable" for number in (2, 3)]

    def named():
        text = first.log_path.read_text()
        return any(words in text for words in absent)

    try:
        until(named, first.log_tail, LIMIT_S)
        first.assert_alive()
        assert "is ready" not in first.banner()
        assert first.get("/healthz")[0] == 200, "it is well, and only waits"
        code, _, text = first.get("/readyz")
        assert (code, b"majority" in text) == (503, True), text
        with pytest.raises(AssertionError, match="majority"):
            first.cluster_status()
        for number in (2, 3):
            cluster.nodes[number].launch()
        for node in cluster.nodes.values():
            node.wait_ready()
        cluster.wait_formed()
    finally:
        cluster.kill()


def test_a_node_that_is_gone_is_given_up_with_kafkas_tool(make_cluster, end_cluster):
    cluster = make_cluster("cluster-gone", 3)
    tools = Tools(cluster.nodes[1], cluster.directory)
    unregister = ("org.apache.kafka.tools.ClusterTool", "unregister", "--id", "3")
    try:
        refused = tools.run(*unregister, check=False)
        assert "stop it first" in f"{refused}", refused
        cluster.nodes[3].kill()
        until(lambda: ids(cluster.nodes[1].cluster_status()["fenced"]) == [3], "3 is fenced", LIMIT_S)
        given_up = tools.run(*unregister)
        assert "no longer registered" in f"{given_up}", given_up
    finally:
        tools.close()
    until(lambda: ids(cluster.nodes[1].cluster_status()["voters"]) == [1, 2], "two vote", LIMIT_S)
    cluster.nodes[3].wipe()
    cluster.nodes[3].start()
    cluster.wait_formed()
    end_cluster(cluster)


def test_a_node_that_only_votes_holds_nothing_and_serves_no_clients(tmp_path):
    cluster = Cluster(tmp_path, 3)
    voter = cluster.nodes[1]
    voter.settings["process.roles"] = "controller"
    try:
        cluster.start()
        assert "process.roles is controller" in voter.banner()
        status = voter.cluster_status()
        assert (ids(status["voters"]), ids(status["brokers"])) == ([1, 2, 3], [2, 3])
        cluster.create_topic("held", 4, 2)
        parts = cluster.topic("held").values()
        assert {broker for part in parts for broker in part.replicas} == {2, 3}
        assert cluster.admin().list_topics(timeout=LIMIT_S).brokers.keys() == {2, 3}
        with pytest.raises(KafkaException) as refused:
            cluster.create_topic("too-many", 1, 3)
        assert refused.value.args[0].code() == KafkaError.INVALID_REPLICATION_FACTOR
        # With its vote the other broker goes on alone.
        cluster.nodes[2].kill()
        until(lambda: len(cluster.led_by("held", 3)) == 4, "one leads all", LIMIT_S, every_s=0.2)
        assert round_trip(cluster.nodes[3].bootstrap, "held", 0) == b"data"
        voter.restart()
        cluster.nodes[2].start()
        cluster.wait_formed()
    finally:
        cluster.kill()


def test_clients_of_a_named_listener_are_told_its_addresses(tmp_path):
    cluster = Cluster(tmp_path, 3)
    ports = dict(zip(cluster.nodes, free_ports(3), strict=True))
    for number, node in cluster.nodes.items():
        node.settings["kafka.listeners"] = f"EXTERNAL://127.0.0.1:{ports[number]}"
        node.settings["kafka.advertised.listeners"] = f"external://localhost:{ports[number]}"
    try:
        cluster.start()
        cluster.create_topic("named", 3, 3)
        outside = f"localhost:{ports[1]}"
        assert f"advertised as {outside}" in cluster.nodes[1].banner()
        admin = AdminClient({"bootstrap.servers": outside, "log_level": 0})
        brokers = admin.list_topics(timeout=LIMIT_S).brokers
        told = {number: (broker.host, broker.port) for number, broker in brokers.items()}
        assert told == {number: ("localhost", port) for number, port in ports.items()}
        for partition in range(3):
            assert round_trip(outside, "named", partition) == b"data"
    finally:
        cluster.kill()


def test_nodes_that_are_far_from_each_other_keep_their_leader(make_cluster, end_cluster):
    """200 ms there and back, with a jitter of half of it, is less than what elections wait for."""
    cluster = make_cluster("cluster-far", 3, relayed=True)
    cluster.create_topic("far", 3, 3, {"min.insync.replicas": "2"})
    cluster.delay(0.05, 0.15)
    term = cluster.nodes[1].cluster_status()["term"]
    settings = {"bootstrap.servers": cluster.bootstrap, "log_level": 0}
    producer = Producer({**settings, "enable.idempotence": True})
    told = []
    for number in range(FAR_MESSAGES):
        producer.produce(
            "far",
            str(number).encode(),
            partition=number % 3,
            on_delivery=lambda error, message: told.append((error, message.partition(), message.offset())),
        )
        producer.poll(0.01)
    assert producer.flush(LIMIT_S) == 0
    each = range(FAR_MESSAGES // 3)
    assert sorted(told) == [(None, partition, offset) for partition in range(3) for offset in each]
    for partition in range(3):
        consumer = Consumer({**settings, "group.id": "far", "enable.auto.commit": False})
        consumer.assign([TopicPartition("far", partition, 0)])
        values = [consumer.poll(LIMIT_S).value() for _ in each]
        consumer.close()
        assert values == [str(3 * number + partition).encode() for number in each]
    cluster.wait_formed()
    assert cluster.nodes[1].cluster_status()["term"] == term
    end_cluster(cluster)
