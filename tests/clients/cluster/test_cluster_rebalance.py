"""`mainstem mqtt rebalance` evens out the MQTT clients of the brokers, and those of the gateways."""

import json
import select
import subprocess
import time
from collections import Counter
from contextlib import closing

import pytest

from harness.api import Api
from harness.broker import free_ports
from harness.gateways import FIRST_ID, Gateways
from harness.mqtt_auth import properties_of
from harness.mqtt_operator import Operator
from harness.packet_client import DISCONNECT, PacketClient
from harness.wait import let_pass, until

RATE = 40
LIMIT_S = 60
USE_ANOTHER_SERVER, SERVER_REFERENCE = 0x9C, 0x1C


class Fleet:
    """Devices with persistent sessions, which follow a Server Reference, or else go to the last gateway."""

    def __init__(self, cluster):
        self.operator = Operator(cluster.nodes[2])
        self.nodes = list(cluster.nodes.values())
        self.devices = {}
        self.moves = Counter()
        self.is_sticky = False

    def connect(self, node, name):
        client = PacketClient((node.host, node.mqtt_port), name, level=5, clean=False)
        assert client.reason == 0
        self.devices[client.socket] = (node, name, client)
        return client

    def add(self, node, count):
        for number in range(count):
            self.connect(node, f"truck-{node.number}-{number}")

    def reconnect(self, wait_s=0.02):
        for sock in select.select(list(self.devices), [], [], wait_s)[0]:
            node, name, client = self.devices.pop(sock)
            farewell = client.expect(DISCONNECT)
            client.close()
            assert farewell[0] == USE_ANOTHER_SERVER
            reference = properties_of(farewell[1:]).get(SERVER_REFERENCE)
            named = {f"{one.host}:{one.mqtt_port}".encode(): one for one in self.nodes}
            target = named[reference] if node.number < FIRST_ID else self.nodes[-1]
            assert self.connect(node if self.is_sticky else target, name).session_present
            self.moves[name] += 1

    def start(self):
        command = self.operator.command(["rebalance", "--json"])
        return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)

    def finish(self, process, code=0):
        """Keeps the devices connected until the command ends. Returns its report and its standard error."""
        until(lambda: self.reconnect() or process.poll() is not None, "the rebalance ends", LIMIT_S, every_s=0)
        out, err = process.communicate()
        assert process.returncode == code, err
        return json.loads(out), err

    def spread(self):
        counts = Counter(node for node, _, _ in self.devices.values())
        return [counts[node] for node in self.nodes]

    def close(self):
        for _, _, client in self.devices.values():
            client.close()
        until(lambda: Api(self.operator.node).get("/mqtt/fleet")["online"] == 0, "the devices are gone")


@pytest.fixture(scope="module")
def cluster(make_cluster):
    cluster = make_cluster("rebalance", 3, {"mqtt.drain.clients.per.second": str(RATE)})
    yield cluster
    cluster.kill()


@pytest.fixture
def fleet(cluster):
    fleet = Fleet(cluster)
    yield fleet
    fleet.close()


def test_just_enough_devices_move_at_the_rate_and_gateways_keep_theirs(cluster, fleet):
    with Gateways(cluster) as gateways:
        fleet.nodes += [gateways.add(), gateways.add()]
        for node, count in zip(fleet.nodes, (30, 30, 0, 8, 0), strict=True):
            fleet.add(node, count)
        planned = fleet.operator.run("rebalance", "--dry-run")
        lines = planned.stdout.decode().splitlines()
        assert lines[0] == "node=1 role=broker clients_before=30 planned=10 moved=0 clients=30"
        assert lines[3] == "node=101 role=gateway clients_before=8 planned=4 moved=0 clients=8"
        assert lines[5:] == ["would move 24 clients"]
        assert b"publishes their wills and ends their clean sessions" in planned.stderr
        fleet.reconnect()
        assert not fleet.moves

        began = time.monotonic()
        report, warnings = fleet.finish(fleet.start())
        assert time.monotonic() - began >= 24 / RATE
        assert "publishes their wills" in warnings
        assert [node["clients"] for node in report["nodes"]] == fleet.spread() == [20, 20, 20, 4, 4]
        assert report["moved"] == fleet.moves.total() == 24
        cluster.nodes[1].wait_metric(10, "mainstem_mqtt_disconnects_total", reason="rebalanced")
        assert fleet.operator.text("rebalance").endswith("moved 0 clients\n")
        for node in gateways.nodes:
            node.stop()


@pytest.mark.long
def test_it_stops_when_devices_keep_returning(cluster, fleet):
    fleet.is_sticky = True
    fleet.add(cluster.nodes[1], 150)
    report, warnings = fleet.finish(fleet.start(), code=1)
    assert "keep returning to the same nodes" in warnings
    assert report["moved"] == fleet.moves.total() == len(fleet.moves) < 150


@pytest.mark.long
def test_two_commands_at_once_move_no_more_than_one(cluster, fleet):
    fleet.add(cluster.nodes[1], 60)
    first = fleet.start()
    assert select.select(list(fleet.devices), [], [], LIMIT_S)[0]
    second = fleet.start()
    let_pass(1, "the moved devices stay away while the second command starts")
    assert [fleet.finish(process)[0]["moved"] for process in (first, second)] == [40, 0]
    assert fleet.spread() == [20, 20, 20]


@pytest.mark.long
def test_an_interrupted_command_moves_nobody_later_and_can_be_repeated(cluster, fleet):
    fleet.add(cluster.nodes[1], 300)
    process = fleet.start()
    until(lambda: fleet.reconnect() or fleet.moves, "the first move", LIMIT_S)
    process.kill()
    process.communicate()
    # Another run is accepted only once the interrupted one has lost its lease.
    api = Api(cluster.nodes[1])
    until(lambda: api.post_status("/mqtt/rebalance", run=1) == 200, "the lease lapses", LIMIT_S, every_s=0.2)
    fleet.reconnect()
    assert fleet.moves.total() < 200
    fleet.reconnect(wait_s=1)
    fleet.finish(fleet.start())
    assert max(fleet.spread()) - min(fleet.spread()) <= 5


@pytest.mark.long
def test_the_client_of_a_second_listener_is_not_referred_to_a_first_one(cluster):
    (port,) = free_ports(1)
    with Gateways(cluster) as gateways:
        node = gateways.add({"mqtt.listeners.tenant.listen": f"127.0.0.1:{port}"})
        with closing(PacketClient((node.host, port), "tenant", level=5)) as client:
            moves = {"node": node.number, "connected_by_ms": 2**62, "to": [1]}
            until(lambda: Api(node).post_status("/mqtt/rebalance", run=1, disconnect=moves) == 200, "the lease")
            farewell = client.expect(DISCONNECT)
        assert farewell[0] == USE_ANOTHER_SERVER and SERVER_REFERENCE not in properties_of(farewell[1:])
        node.stop()


def test_a_step_is_checked_before_it_moves_anybody(cluster, fleet):
    fleet.add(cluster.nodes[1], 2)
    api = Api(cluster.nodes[1])
    moves = {"node": 1, "connected_by_ms": 2**62, "to": [2]}
    assert api.post_status("/mqtt/rebalance", disconnect=moves) == 400
    for wrong in ({"node": 9}, {"to": [2, 9]}):
        assert api.post_status("/mqtt/rebalance", run=1, disconnect=moves | wrong) == 404
    assert [node["clients"] for node in api.post("/mqtt/rebalance")["nodes"]] == [2, 0, 0]
