"""Client ids from the login, the login in each record, and users from the PROXY header of a real HAProxy."""

import os
import shutil
import socket
import struct
import subprocess
from collections.abc import Iterator
from contextlib import closing

import pytest

from harness.authority import Authority
from harness.broker import free_ports
from harness.gateways import Gateways
from harness.mqtt_auth import Scram, connect, last_words, properties_of
from harness.packet_client import CONNACK, PUBACK, PacketClient, PacketConnection, connect_packet, field
from harness.ruled import Site
from harness.secured import ADMIN, SecuredNode, init
from harness.secured_cluster import SecuredCluster
from harness.wait import until

HOST = "127.0.0.1"
BAD_CLIENT_ID, BAD_LOGIN, NOT_AUTHORIZED, BANNED, TAKEN_OVER = 0x85, 0x86, 0x87, 0x8A, 0x8E
ASSIGNED_CLIENT_ID = 0x12
PASSWORD = "the password of all users"
SIGNATURE = b"\r\n\r\n\0\r\nQUIT\n"
HAPROXY = os.environ.get("HAPROXY") or shutil.which("haproxy") or "/usr/sbin/haproxy"
PROXIED = {"proxy.protocol": "true", "proxy.identity": "true", "proxy.trusted.addresses": HOST}
LISTENERS = {
    "users": {"client.id.override": "%u"},
    "tenants": {"client.id.override": "%u:%c"},
    "balancer": {**PROXIED, "client.id.override": "%u"},
    "encrypted": {**PROXIED, "transport": "tls", "client.auth": "required"},
}
PORTS = dict(zip(LISTENERS, free_ports(len(LISTENERS)), strict=True))
SETTINGS = {
    "mqtt.header.user": "all",
    "mqtt.emqx.topics": "true",
    "mqtt.presence.enable": "true",
    "mqtt.allow.anonymous": "true",
    "connection.failed.authentication.delay.ms": 0,
    **{
        f"mqtt.listeners.{name}.{key}": value
        for name, own in LISTENERS.items()
        for key, value in {"listen": f"{HOST}:{PORTS[name]}", "allow.anonymous": "true", **own}.items()
    },
}


@pytest.fixture(scope="module")
def node(secured: SecuredNode) -> SecuredNode:
    for name in ("ann", "bob", "ann:1"):
        secured.add_user(name, PASSWORD)
    secured.allow("User:*", "read,write", "--mqtt", "own/%c/#")
    secured.allow("User:*", "read,write", "--mqtt", "home/%u/#")
    secured.allow("User:*", "read,write", "--mqtt", "all/#")
    return secured


def login(listener: str, user: str | None, client_id: str, clean: bool = True) -> PacketClient:
    return PacketClient((HOST, PORTS[listener]), client_id, 5, clean, user=user, password=user and PASSWORD)


def has_id(client: PacketConnection, client_id: str) -> bool:
    """Whether the ACLs' `%c` is `client_id`."""
    return client.publish(f"own/{client_id}/x", b"") == 0


def test_users_with_one_client_id_have_a_session_each(node):
    for listener, suffix in (("users", ""), ("tenants", ":esp32")):
        devices = {user: login(listener, user, "esp32", clean=False) for user in ("ann", "bob")}
        for user, device in devices.items():
            assert (device.reason, device.session_present) == (0, False)
            assert has_id(device, user + suffix)
            assert not has_id(device, "esp32")
        again = login(listener, "ann", "esp32", clean=False)
        assert again.session_present
        assert last_words(devices["ann"]) == TAKEN_OVER
        devices["bob"].ping()
        for client in (again, devices["bob"]):
            client.close()


def test_nobody_gets_the_id_of_another_user(node):
    with closing(login("tenants", "ann", "1:2")) as owner:
        assert login("tenants", "ann:1", "2").reason == BAD_CLIENT_ID
        assert [login(listener, None, "ann").reason for listener in ("users", "tenants")] == [NOT_AUTHORIZED] * 2
        plain = PacketClient((HOST, node.ports["mqtt"]), "ann:1:2", 5, user="bob", password=PASSWORD)
        assert plain.reason == NOT_AUTHORIZED
        assert has_id(owner, "ann:1:2")
    assert login("tenants", "ann", "x" * 65_535).reason == BAD_CLIENT_ID


def test_a_client_returns_to_its_session_with_the_assigned_id(node):
    with closing(login("tenants", "bob", "", clean=False)) as first:
        assigned = properties_of(first.connack[2:])[ASSIGNED_CLIENT_ID].decode()
        assert has_id(first, f"bob:{assigned}")
    with closing(login("tenants", "bob", assigned, clean=False)) as second:
        assert second.session_present


def test_a_client_without_an_id_is_present_under_its_user_name(node):
    watcher = PacketClient((HOST, node.ports["mqtt"]), "watcher", 5, user=ADMIN, password=node.admin_password)
    with closing(watcher):
        watcher.subscribe("$presence/ann:1")
        with closing(login("users", "ann:1", "")) as device:
            assert properties_of(device.connack[2:])[ASSIGNED_CLIENT_ID] == b"ann:1"
            assert b'"connected"' in watcher.message().payload


def test_a_ban_names_the_id_that_follows_from_a_scram_login(node):
    with closing(PacketConnection((HOST, PORTS["tenants"]), 5)) as device:
        scram = Scram("ann", PASSWORD)
        device.send(scram.connect_packet("late"))
        device.send(scram.answer(device))
        assert device.expect(CONNACK)[1] == 0
        assert has_id(device, "ann:late")
        node.cli("ban", "add", "client", "ann:late")
        assert last_words(device) is not None
    assert [login("tenants", user, "late").reason for user in ("ann", "bob")] == [BANNED, 0]


def users_in(record) -> list[bytes]:
    return [value for name, value in record.headers() if name == "mqtt.user"]


def test_every_record_names_its_login_and_no_subscriber_learns_it(node):
    forged = b"\x26" + field("mqtt.user") + field(ADMIN)
    with closing(login("tenants", "bob", "reader")) as reader:
        reader.subscribe("all/#")
        device = PacketConnection((HOST, PORTS["tenants"]), 5)
        will = {"will": ("all/will", b"x"), "will_retain": False, "will_properties": forged}
        device.send(connect_packet("writer", 5, user="ann", password=PASSWORD, **will))
        assert device.expect(CONNACK)[1] == 0
        for qos in (2, 1, 0):
            assert device.publish("all/one", b"x", qos, properties=forged) == 0
        # Publishes that arrive together are encoded as a burst.
        device.send(b"".join(device.publish_packet("all/many", b"x", 1, n, properties=forged) for n in range(1, 21)))
        device.expect_answers(PUBACK, range(1, 21))
        assert device.publish("$delayed/1/all/later", b"x", properties=forged) == 0
        device.close()
        assert [reader.message().properties for _ in range(25)] == [forged] * 25
    with closing(PacketClient((HOST, node.ports["mqtt"]), "nameless", 5)) as anonymous:
        assert anonymous.publish("all/one", b"x", properties=forged) == 0
    records = Site(node, "named").consume(ADMIN, "all", 26)
    assert [users_in(record) for record in records] == [[b"ann"]] * 25 + [[b"ANONYMOUS"]]


def test_a_gateway_overrides_ids_and_names_logins_as_a_broker_does(request):
    settings = {"mqtt.client.id.override": "%u", "mqtt.header.user": "all", "mqtt.allow.without.acl": "true"}
    cluster = SecuredCluster(request.session.directory / "identity-gateway", 1, settings)
    request.session.clusters.append(cluster)
    broker = cluster.start().nodes[1]
    for name in ("ann", "bob"):
        broker.add_user(name, PASSWORD)
    with Gateways(cluster) as gateways:
        gateway = gateways.add()
        ann, bob = (connect(gateway, "esp32", user=name, password=PASSWORD) for name in ("ann", "bob"))
        assert [device.publish("far/state", b"on") for device in (ann, bob)] == [0, 0]
        assert [users_in(record) for record in Site(broker, "far").consume(ADMIN, "far", 2)] == [[b"ann"], [b"bob"]]
        with closing(connect(broker, "another", user="ann", password=PASSWORD)):
            assert last_words(ann) == TAKEN_OVER
        bob.ping()
        bob.close()
    cluster.kill()


def header(name: str, flags: int = 0x07, result: int = 0) -> bytes:
    details = struct.pack(">BI", flags, result) + b"\x22" + field(name)
    addresses = socket.inet_aton("192.0.2.1") + socket.inet_aton(HOST) + struct.pack(">HH", 40000, 1883)
    return SIGNATURE + b"\x21\x11" + field(addresses + b"\x20" + field(details))


def reason_of(client: PacketConnection, first: bytes = b"", **options) -> int | None:
    """The code of CONNACK for a CONNECT with bob's password, or None if the connection is closed."""
    try:
        client.send(first + connect_packet("esp32", 5, user="bob", password=PASSWORD, **options))
        answer = client.read()
    except OSError:
        return None
    return answer and answer[1][1]


def rejections(node: SecuredNode) -> float:
    return node.metric("mainstem_connections_refused_total", reason="proxy_certificate")


def test_a_header_without_a_verified_name_admits_nobody(node):
    before = rejections(node)
    for first, expected in [
        (header("truck-1"), 0),
        (header("truck-1", flags=0x01), None),
        (header("truck-1", result=21), None),
        (b"PROXY TCP4 192.0.2.1 127.0.0.1 40000 1883\r\n", None),
        (SIGNATURE + b"\x20\0\0\0", BAD_LOGIN),
        *((header(name), BAD_LOGIN) for name in ("", ADMIN, "ANONYMOUS", "bob\0x")),
    ]:
        with closing(PacketConnection((HOST, PORTS["balancer"]), 5)) as client:
            assert reason_of(client, first) == expected, first
    until(lambda: rejections(node) == before + 3, "the rejections are counted")


def test_a_name_from_the_header_can_be_revoked(node):
    with closing(PacketConnection((HOST, PORTS["balancer"]), 5)) as client:
        assert reason_of(client, header("truck-2")) == 0
        assert "a balancer ends TLS" in node.cli("cert", "revoke", "truck-2").stderr
        assert last_words(client) == NOT_AUTHORIZED
    with closing(PacketConnection((HOST, PORTS["balancer"]), 5)) as client:
        assert reason_of(client, header("truck-2")) == NOT_AUTHORIZED


@pytest.fixture
def fronts(node, tmp_path) -> Iterator[list[int]]:
    """Two ports of an HAProxy that lets every client through. Behind the second, it uses TLS towards the node."""
    ports = free_ports(2)
    bind = f"ssl crt {node.home}/node.pem ca-file {node.ca} verify optional ca-ignore-err all crt-ignore-err all"
    own = f"ssl verify required ca-file {node.ca} crt {node.authority.issue('CN=balancer')}"
    lines = ["defaults", "mode tcp", "timeout connect 30s", "timeout client 1m", "timeout server 1m"]
    for port, listener, options in ((ports[0], "balancer", "check inter 100ms fall 600"), (ports[1], "encrypted", own)):
        server = f"server node {HOST}:{PORTS[listener]} send-proxy-v2-ssl-cn {options}"
        lines += [f"listen {listener}", f"bind {HOST}:{port} {bind}", server]
    (tmp_path / "haproxy.cfg").write_text("\n".join(lines) + "\n")

    def accepted() -> float:
        return node.metric("mainstem_connections_accepted_total", listener="mqtt.balancer")

    before, rejected = accepted(), rejections(node)
    with subprocess.Popen([HAPROXY, "-db", "-f", tmp_path / "haproxy.cfg"]) as haproxy:
        try:
            until(lambda: accepted() > before + 2, "health checks")
            assert rejections(node) == rejected
            yield ports
        finally:
            haproxy.kill()


def test_haproxy_names_the_user_of_a_verified_certificate(node, fronts, tmp_path):
    assert init(tmp_path / "other").returncode == 0
    stranger = Authority(tmp_path / "other/ca.pem", tmp_path / "other/ca.key", tmp_path / "issued")
    issue = node.authority.issue
    good = issue("CN=truck-7,O=Acme")

    def dial(port, certificate):
        return closing(PacketConnection((HOST, port), 5, node.tls_context(certificate)))

    for port in fronts:
        with dial(port, good) as truck:
            assert reason_of(truck) == 0
            codes = [truck.publish(f"home/{user}/gps", b"") for user in ("truck-7", "bob", "balancer")]
            assert codes == [0, NOT_AUTHORIZED, NOT_AUTHORIZED]
            assert has_id(truck, "truck-7" if port == fronts[0] else "esp32")
    before = rejections(node)
    for certificate in (None, stranger.issue("CN=truck-7"), issue("CN=truck-7", days=-1), issue("O=Acme")):
        with dial(fronts[0], certificate) as client:
            assert reason_of(client) is None
    until(lambda: rejections(node) == before + 4, "the node has rejected them")
    with dial(fronts[0], good) as truck:
        assert reason_of(truck) == 0
        node.cli("ban", "add", "user", "truck-7")
        assert last_words(truck) is not None
    with dial(fronts[0], good) as truck:
        assert reason_of(truck) == BANNED
