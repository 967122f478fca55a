"""A node that stops while others serve moves its MQTT clients gradually, and serves those that are still there."""

import select
import signal
import socket
from contextlib import ExitStack, closing

import pytest

from harness.gateways import Gateways
from harness.packet_client import DISCONNECT, PacketClient
from harness.wait import until

# At this rate, moving all devices would outlast every wait of these tests.
SETTINGS = {"mqtt.drain.clients.per.second": "1", "mainstem.drain.ms": "600000"}
DEVICES = 100
LIMIT_S = 60
SHUTTING_DOWN = 0x8B


@pytest.fixture(scope="module")
def cluster(make_cluster):
    cluster = make_cluster("paced-stop", 3, SETTINGS)
    cluster.create_topic("paced", 3)
    yield cluster
    cluster.kill()


@pytest.fixture
def connect():
    with ExitStack() as stack:

        def make(node, client_id, **options):
            client = PacketClient((node.host, node.mqtt_port), client_id, level=5, **options)
            assert client.reason == 0
            return stack.enter_context(closing(client))

        yield make


def begin_stop(node, connect):
    """Signals a node that has many devices, and waits until the first is moved. Returns the devices, oldest first."""
    devices = [connect(node, f"idle-{node.number}-{number}") for number in range(DEVICES)]
    node.process.send_signal(signal.SIGTERM)
    assert select.select([device.socket for device in devices], [], [], LIMIT_S)[0]
    return devices


def is_accepting(node):
    try:
        socket.create_connection((node.host, node.mqtt_port), LIMIT_S).close()
    except ConnectionError:
        return False
    return True


def check_served_while_others_move(cluster, node, connect):
    other = cluster.nodes[1]
    backend = connect(other, f"backend-{node.number}")
    backend.subscribe("paced/+/reading")
    devices = [connect(node, f"early-{node.number}-{number}") for number in range(DEVICES)]
    name = f"late-{node.number}"
    late = connect(node, name, clean=False)
    node.process.send_signal(signal.SIGTERM)
    assert select.select([device.socket for device in devices], [], [], LIMIT_S)[0]

    status, _, body = node.get("/readyz")
    assert (status, body) == (503, b"stopping\n")
    until(lambda: not is_accepting(node), "the MQTT listener is closed")
    until(lambda: not cluster.led_by("paced", node.number), "the node leads nothing", LIMIT_S)
    node.process.send_signal(signal.SIGTERM)
    assert late.subscribe(f"paced/{name}/command") == [1]
    assert late.publish(f"paced/{name}/reading", b"21") == 0
    assert backend.message().payload == b"21"
    assert backend.publish(f"paced/{name}/command", b"before") == 0
    assert late.message().payload == b"before"
    late.ping()

    for device in devices:
        device.close()
    assert late.expect(DISCONNECT)[0] == SHUTTING_DOWN
    late.close()
    node.stop()
    assert backend.publish(f"paced/{name}/command", b"after") == 0
    resumed = connect(other, name, clean=False)
    assert resumed.session_present
    assert resumed.message().payload == b"after"


@pytest.mark.long
def test_a_stopping_gateway_serves_the_devices_that_it_has_not_moved(cluster, connect):
    with Gateways(cluster) as gateways:
        check_served_while_others_move(cluster, gateways.add(), connect)


def test_a_stopping_broker_serves_the_devices_that_it_has_not_moved(cluster, connect):
    check_served_while_others_move(cluster, cluster.nodes[3], connect)
    cluster.heal()


def test_a_stop_speeds_up_to_end_within_the_drain_time(cluster, connect):
    with Gateways(cluster) as gateways:
        node = gateways.add({"mainstem.drain.ms": "3000"})
        devices = begin_stop(node, connect)
        for device in devices:
            assert device.expect(DISCONNECT)[0] == SHUTTING_DOWN
            device.close()
        node.stop()


def test_pacing_ends_when_no_other_node_serves(cluster, connect):
    node = cluster.nodes[1]
    devices = begin_stop(node, connect)
    for other in (2, 3):
        cluster.nodes[other].stop()
    for device in reversed(devices):
        assert device.expect(DISCONNECT)[0] == SHUTTING_DOWN
        device.close()
    node.stop()
