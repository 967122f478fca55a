"""Gateways as nodes: their role, bad configuration, and how they join, are replaced and are removed."""

import json
import signal
import subprocess

import pytest
from confluent_kafka import KafkaError, KafkaException
from confluent_kafka.admin import NewTopic

from harness.broker import START_LIMIT_S, binary
from harness.cluster import Cluster
from harness.device import Device
from harness.gateways import Gateways, ids
from harness.wait import let_pass, until

pytestmark = pytest.mark.default_timers

SETTINGS = {"gateway.registration.timeout.ms": "1000"}
BROKERS = [1, 2, 3]
LIMIT_S = 60


@pytest.fixture(scope="module")
def cluster(make_cluster):
    cluster = make_cluster("gateway-nodes", 3, SETTINGS)
    yield cluster
    cluster.kill()


@pytest.fixture
def gateways(cluster):
    with Gateways(cluster) as gateways:
        yield gateways
        for node in gateways.running():
            node.stop()


def wait_forgotten(cluster):
    """No broker has a gateway in its image or in its Raft membership."""
    for node in cluster.running():
        Gateways.wait_listed(node, "gateways", [])
        Gateways.wait_listed(node, "nodes", sorted(cluster.nodes))


def described(cluster, gateway):
    """The gateway's line of `cluster nodes` at a broker, once that shows it as live."""

    def line():
        lines = json.loads(cluster.nodes[1].get("/api/v1/cluster/nodes")[2])
        return next((one for one in lines if one["node"] == gateway.number and one["fenced"] is False), None)

    return until(line, f"gateway {gateway.number} is live", LIMIT_S)


def assert_serves(gateway):
    device = Device(gateway).start()
    device.subscribe("probe/" + device.client_id)
    assert device.publish("probe/" + device.client_id, b"served") == 0
    device.expect_payloads(b"served")
    device.stop()


def failure(node):
    """The last line of a node that must exit with 1."""
    assert node.process.wait(START_LIMIT_S) == 1, node.log_tail()
    node.process = None
    return node.log_tail(1)


def test_a_gateway_shows_its_role_and_stores_nothing(cluster, gateways):
    gateway = gateways.add()
    assert_serves(gateway)
    assert "gateway (serves clients" in gateway.banner()
    status = gateway.status()
    assert (status["roles"], status["partitions"], status["ready"]) == (["gateway"], 0, True)
    assert cluster.nodes[1].status()["roles"] == ["broker", "controller"]
    assert [path.name for path in gateway.data_dir.iterdir()] == ["lock"]
    seen = gateway.cluster_status()
    assert [ids(seen[name]) for name in ("brokers", "voters", "gateways")] == [BROKERS, BROKERS, [gateway.number]]
    line = described(cluster, gateway)
    assert [line[role] for role in ("gateway", "broker", "controller", "voter")] == [True, False, False, False]
    assert (gateway.metric("mainstem_node_is_gateway"), cluster.nodes[1].metric("mainstem_node_is_gateway")) == (1, 0)
    gateway.wait_metric(1, "mainstem_gateways_registered")
    gateway.wait_metric(1, "mainstem_gateways_live")


def test_brokers_neither_name_nor_count_a_gateway(cluster, gateways):
    gateway = gateways.add()
    admin = cluster.admin()
    assert sorted(admin.list_topics(timeout=LIMIT_S).brokers) == BROKERS
    assert sorted(node.id for node in admin.describe_cluster(request_timeout=LIMIT_S).result().nodes) == BROKERS
    for topic, code in [
        (NewTopic("four", 1, 4), KafkaError.INVALID_REPLICATION_FACTOR),
        (NewTopic("assigned", 1, replica_assignment=[[1, gateway.number]]), KafkaError.INVALID_REPLICA_ASSIGNMENT),
    ]:
        with pytest.raises(KafkaException) as raised:
            admin.create_topics([topic], request_timeout=LIMIT_S)[topic.topic].result()
        assert raised.value.args[0].code() == code
    cluster.create_topic("spread", 8, 1)
    cluster.wait_whole("spread")
    assert {replica for one in cluster.topic("spread").values() for replica in one.replicas} == set(BROKERS)


@pytest.mark.parametrize(
    ("roles", "message"),
    [("gateway", "needs cluster.seeds"), ("gateway,broker", "process.roles"), ("controller,gateway", "process.roles")],
)
def test_bad_roles_are_configuration_errors(tmp_path, roles, message):
    command = [binary(), "serve", "--data-dir", "data", "--set", f"process.roles={roles}"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S, cwd=tmp_path)
    assert done.returncode == 2 and message in done.stderr, done
    assert not (tmp_path / "data").exists()


@pytest.mark.long
def test_a_broker_cannot_become_a_gateway_and_loses_nothing(tmp_path):
    alone = Cluster(tmp_path, 1)
    broker = alone.nodes[1]
    with Gateways(alone) as gateways:
        try:
            # It waits for the cluster, which it neither founds nor prevents from being founded.
            gateway = gateways.create({"broker.session.timeout.ms": 600, "broker.heartbeat.interval.ms": 100})
            gateway.launch()
            until(lambda: "waiting to bootstrap or join" in gateway.log_tail(), gateway.log_tail, LIMIT_S)
            alone.start()
            gateway.wait_ready()
            assert Device(gateway).start().publish("kept/a", b"kept", retain=True) == 0

            thief = gateways.create(node_id=1)
            thief.launch()
            assert "duplicate node id" in failure(thief)

            broker.stop()
            until(lambda: not gateway.ready(), "a gateway without a cluster is not ready", LIMIT_S)
            broker.settings["process.roles"] = "gateway"
            broker.launch()
            assert "belongs to a broker or controller" in failure(broker)
            del broker.settings["process.roles"]
            broker.start()
            gateway.wait_ready()
            reader = Device(gateway).start()
            reader.subscribe("kept/#")
            reader.expect_payloads(b"kept")
            assert broker.cluster_status()["voters"] == "1"
        finally:
            alone.kill()


@pytest.mark.long
def test_a_killed_gateway_is_replaced_at_any_address_and_leaves_nothing(cluster, gateways):
    term = cluster.nodes[1].cluster_status()["term"]
    gateway = gateways.add()
    incarnations = [described(cluster, gateway)["incarnation"]]

    def replace(successor):
        gateway.kill()
        gateway.wipe()
        successor.start()
        assert_serves(successor)
        incarnations.append(described(gateways.cluster, successor)["incarnation"])
        return successor

    replace(gateway)
    gateway = replace(gateways.create(node_id=gateway.number))
    assert incarnations == sorted(set(incarnations))
    renamed = gateways.create()
    renamed.ports = gateway.ports
    gateway = replace(renamed)
    gateway.kill()
    wait_forgotten(cluster)
    for broker in cluster.running():
        status = broker.cluster_status()
        assert broker.ready() and (status["fenced"], status["term"]) == ("", term)


def test_gateways_that_stop_leave_the_cluster_themselves(cluster, gateways):
    nodes = [gateways.create() for _ in range(4)]
    for node in nodes:
        node.launch()
    for node in nodes:
        node.wait_ready()
    gateways.wait_live()
    for node in nodes:
        node.process.send_signal(signal.SIGTERM)
    for node in nodes:
        node.stop()
        log = node.log_path.read_text()
        assert "gateway left the cluster" in log and "ERROR" not in log, log
    wait_forgotten(cluster)


@pytest.mark.long
def test_a_paused_gateway_is_removed_and_returns_by_itself(cluster, gateways):
    gateway = gateways.add()
    before = described(cluster, gateway)["incarnation"]
    gateway.pause()
    wait_forgotten(cluster)
    gateway.resume()
    gateways.wait_live()
    gateway.wait_ready()
    assert described(cluster, gateway)["incarnation"] == before
    assert_serves(gateway)

    gateway.kill()
    wait_forgotten(cluster)
    dials = [broker.metric("mainstem_peers_dials_failed_total") for broker in cluster.running()]
    assert sum(dials) > 0
    let_pass(1.5, "a node that is still known is dialled every 1.25 s at most")
    assert [broker.metric("mainstem_peers_dials_failed_total") for broker in cluster.running()] == dials


@pytest.mark.long
def test_one_of_two_processes_with_the_same_id_exits_and_says_why(cluster, gateways):
    first, paused = gateways.add(), gateways.add()
    twin = gateways.create(node_id=first.number)
    twin.launch()
    paused.pause()
    successor = gateways.create(node_id=paused.number)
    successor.start()
    paused.resume()
    assert f"node {first.number}" in failure(twin).replace("node id", "node")
    assert f"node {paused.number}" in failure(paused).replace("node id", "node")
    gateways.wait_live()
    for survivor in (first, successor):
        assert described(cluster, survivor)["address"] == survivor.peer_address
        assert_serves(survivor)
