"""The rights of a login on three nodes and through a gateway, and a fleet that logs in at once."""

import json
import resource
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from confluent_kafka import Producer

from harness.device import V5, V311, Device
from harness.gateways import Gateways
from harness.kafka_connection import errors, logged_in
from harness.login_service import PASSWORD, LoginService
from harness.packet_client import connect_packet
from harness.ruled import LIMIT_S, NOT_AUTHORIZED, RuledClient, Site
from harness.secured import ADMIN
from harness.secured_cluster import SecuredCluster
from harness.wait import let_pass, until
from security.test_security_service import ALLOWED, FAILED, RESPONSES, UNAVAILABLE, code, kafka_code, paho_code

pytestmark = pytest.mark.long
FLEET = 10_000
TOPIC_AUTHORIZATION_FAILED, GROUP_AUTHORIZATION_FAILED = 29, 30


@pytest.fixture(scope="module")
def service():
    made = LoginService()
    made.start()
    yield made
    made.stop()


@pytest.fixture(scope="module")
def cluster(request, service):
    settings = {**service.settings, "mainstem.auth.http.cache.ms": 0, "connections.max.reauth.ms": 3_600_000}
    made = SecuredCluster(request.session.directory / "service-cluster", 3, settings)
    request.session.clusters.append(made)
    made.start()
    yield made
    made.stop()
    request.session.clusters.remove(made)


def spread():
    let_pass(1.0, "a change holds on the other nodes within a second")


def test_real_clients_use_their_rights_at_different_nodes(cluster, service):
    first, second, third = cluster.members
    cluster.create_topic("real", 3)
    first.allow("Role:real", "read,write", "--topic", "real")
    service.allow("pump", "allow publish real/${username}", "deny all #")
    service.allow("backend", roles=["real"])
    spread()
    reader = Device(second)
    reader.client.username_pw_set("backend", PASSWORD)
    assert reader.start().subscribe("real/#", qos=1) == [1]
    login = ["-p", str(third.mqtt_port), "-u", "pump", "-P", PASSWORD]
    subprocess.run(["mosquitto_pub", *login, "-t", "real/pump", "-q", "1", "-m", "1"], check=True, timeout=LIMIT_S)
    settings = first.librdkafka("backend", PASSWORD, "PLAIN")
    producer = Producer(settings)
    producer.produce("real", b"2", "k")
    assert producer.flush(LIMIT_S) == 0
    reader.expect(2, LIMIT_S)
    reader.stop()
    command = ["kcat", *(f"-X{key}={value}" for key, value in settings.items()), "-C", "-t", "real", "-e", "-q"]
    assert sorted(subprocess.check_output(command, timeout=LIMIT_S).split()) == [b"1", b"2"]


def test_real_clients_get_the_outcome_of_each_response_at_any_node(cluster, service):
    run = {"capture_output": True, "timeout": LIMIT_S, "check": False}
    for number, (status, body, expected) in enumerate(RESPONSES):
        user, node = f"row-{number}", cluster.members[number % 3]
        service.responses[user] = status, body
        login = ["-p", str(node.mqtt_port), "-u", user, "-P", PASSWORD]
        mosquitto = subprocess.run(["mosquitto_pub", *login, "-V", "311", "-t", "rows", "-n"], **run).returncode
        assert (paho_code(node, user, V5), mosquitto, kafka_code(node, user)) == expected, (status, body[:40])
        assert paho_code(node, user, V311) == expected[0]
        settings = [f"-X{key}={value}" for key, value in node.librdkafka(user, PASSWORD, "PLAIN").items()]
        listed = subprocess.run(["kcat", *settings, "-L", "-m", "15" if expected == ALLOWED else "1"], **run)
        assert (listed.returncode == 0) == (expected == ALLOWED), listed.stderr
        assert expected != FAILED or b"invalid user name or password" not in listed.stderr


def test_a_hanging_service_delays_no_stored_user_at_any_node(cluster, service):
    service.allow("waiting")
    service.open.clear()
    with ThreadPoolExecutor(3) as pool:
        waiting = [pool.submit(code, node, "waiting") for node in cluster.members]
        until(lambda: len(service.calls("waiting")) == 3, "each node calls the service")
        assert [code(node, *cluster.login) for node in cluster.members] == [0] * 3
        assert not any(one.done() for one in waiting)
        assert [one.result() for one in waiting] == [UNAVAILABLE] * 3
    service.open.set()
    assert [code(node, "waiting") for node in cluster.members] == [0] * 3


def test_a_session_that_moves_has_the_rules_of_its_new_login(cluster, service):
    first, second, third = cluster.members
    login, admin = ("mover", PASSWORD), Site(third, "moves").connect()
    service.allow("mover", "allow subscribe moves/#")
    service.allow("thief", is_superuser=True)
    admin.store("moves/first")
    old = RuledClient(first, "mover", login, clean=False)
    assert old.subscribe("moves/#") == [1]
    old.leave()
    for rest in ("secret", "kept"):
        admin.store(f"moves/{rest}")
    assert RuledClient(third, "mover", ("thief", PASSWORD), clean=False).reason == NOT_AUTHORIZED
    service.allow("mover", "allow subscribe moves/kept")
    new = RuledClient(second, "mover", login, clean=False)
    assert (new.session_present, new.topics_until("moves/kept")) == (True, [])


def test_a_gateway_relays_the_rights_of_the_present_login(cluster, service):
    cluster.create_topic("relayed", 1)
    cluster.members[0].allow("Role:relayed", "describe", "--group", "relayed")
    cluster.members[0].allow("User:*", "read", "--topic", "relayed")
    offsets = {"replica_id": -1, "topics": [{"name": "relayed", "partitions": [{"timestamp": -1}]}]}
    with Gateways(cluster) as gateways:
        gateway = gateways.add()
        service.allow("relay", roles=["relayed"])
        connection = logged_in(gateway, "relay", PASSWORD)

        def describe():
            return errors(connection.call("DescribeGroups v3", groups=["relayed"]))

        until(lambda: not describe(), "the role lets it describe the group", LIMIT_S)
        assert errors(connection.call("ListOffsets v1", **offsets)) == set()
        cluster.members[0].deny("Role:shut", "describe", "--topic", "relayed")
        spread()
        service.allow("relay", roles=["shut"])
        assert connection.plain("relay", PASSWORD)["error_code"] == 0
        assert describe() == {GROUP_AUTHORIZATION_FAILED}
        assert errors(connection.call("ListOffsets v1", **offsets)) == {TOPIC_AUTHORIZATION_FAILED}


def test_a_will_and_a_retained_message_outlive_their_node_and_the_service(cluster, service):
    first, second, third = cluster.members
    cluster.create_topic("left", 1)
    service.allow("leaver", "allow publish left/${clientid}/#", "deny all #")
    device = RuledClient(first, "d", ("leaver", PASSWORD), clean=False, will=("left/d/will", 0))
    device.store("left/d/state", retain=True)
    watcher = Site(second, "watcher").subscriber(ADMIN, "left/d/will")
    watcher.socket.settimeout(90)
    calls = len(service.requests)
    first.kill()
    assert watcher.message().topic == "left/d/will"
    assert Site(third, "late").subscriber(ADMIN, "left/d/state").message().retain
    assert len(service.requests) == calls
    first.start()
    cluster.wait_formed()


def storm(nodes):
    """All send their CONNECT before the first reads. Like a device, each comes again until it is admitted."""
    waiting, admitted = range(FLEET), []
    while waiting:
        sockets = {}
        for number in waiting:
            node, name = nodes[number % len(nodes)], f"fleet-{number}"
            sockets[number] = socket.create_connection((node.host, node.mqtt_port), 90)
            sockets[number].sendall(connect_packet(name, user=name, password=PASSWORD))
        waiting = []
        for number, connection in sockets.items():
            connack = b""
            with suppress(ConnectionError):
                connack = connection.recv(4)
            if connack == b"\x20\x02\0\0":
                admitted.append(connection)
                continue
            assert connack in (b"", b"\x20\x02\0\3"), "a device is told that its password is wrong"
            waiting.append(number)
            connection.close()
    for connection in admitted:
        connection.close()


@pytest.mark.parametrize("count", [1, 3])
def test_a_fleet_logs_in_at_once_on_few_connections_to_the_service(cluster, service, count):
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    service.default, service.delay_s = (200, json.dumps({"result": "allow", "acl": {"pub": ["f"]}}).encode()), 0.02
    opened, service.requests = len(service.connections), []
    storm(cluster.members[:count])
    service.default, service.delay_s = (404, b""), 0.0
    assert len({request["username"] for request in service.requests}) == FLEET
    assert len(service.connections) - opened < FLEET / 10
