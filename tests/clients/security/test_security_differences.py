"""The health and a metric name a node that admits other clients than the rest, and stall no rolling change."""

import hashlib
import json
import shutil
import tarfile
from contextlib import closing

import pytest

from harness.api import Api
from harness.broker import free_ports
from harness.gateways import Gateways
from harness.mqtt_auth import connect
from harness.secured import ADMIN, init
from harness.secured_cluster import SecuredCluster
from harness.tokens import Issuer
from harness.wait import until

LIMIT_S = 60.0
DIFFERS = "mainstem_cluster_setting_differs"
CRL = "mainstem.ssl.crl.location"
TRUSTSTORE = "ssl.truststore.location"
JWKS = "sasl.oauthbearer.jwks.endpoint.url"
# The files that a node reads only at its start, with their contents on the brokers.
SECRETS = {
    "mainstem.auth.jwt.secret.file": "the secret that signs the tokens of this test",
    "mainstem.auth.http.headers.file": "Authorization: Bearer of-the-login-service",
}


@pytest.fixture(scope="module")
def cluster(request):
    """Two brokers and a controller. Each broker has its own copy of every file, and the controller has none."""
    cluster = SecuredCluster(request.session.directory / "differences", 3)
    request.session.clusters.append(cluster)
    cluster.issuer = Issuer(cluster.directory / "issuer")
    *brokers, controller = cluster.members
    controller.settings["process.roles"] = "controller"
    service = f"http://127.0.0.1:{free_ports(1)[0]}/login?key=of-the-url"
    for node in brokers:
        files = {
            **{key: text.encode() for key, text in SECRETS.items()},
            CRL: node.authority.revocation_list(),
            TRUSTSTORE: node.ca.read_bytes(),
            "mqtt.tls.psk.file": b"pump-1:00ff",
        }
        for key, contents in files.items():
            node.settings[key] = node.directory / key
            node.settings[key].write_bytes(contents)
        shutil.copy(cluster.issuer.path, node.directory / JWKS)
        node.settings |= cluster.issuer.settings | {JWKS: (node.directory / JWKS).resolve().as_uri()}
        node.settings |= {"mainstem.auth.http.url": service, "mqtt.tls.provider": "openssl"}
    yield cluster.start()
    cluster.kill()


@pytest.fixture
def gateways(cluster):
    wait_reasons(cluster, [])
    with Gateways(cluster) as gateways:
        yield gateways
        for node in gateways.running():
            node.stop()


def wait_reasons(cluster, expected):
    def reasons():
        return sorted(Api(cluster.members[0]).get("/cluster/health")["reasons"])

    until(lambda: reasons() == sorted(expected), lambda: f"the reasons are {expected}, not {reasons()}", LIMIT_S)


def of_gateway(*settings, others="nodes 1, 2"):
    return [f"Node 101 differs from {others} in {setting}" for setting in settings]


def test_files_are_compared_by_their_contents_in_force(cluster, tmp_path):
    first, second, _ = cluster.members
    wait_reasons(cluster, [])
    device = first.authority.issue("CN=lost")
    init(tmp_path / "other")
    cluster.issuer.rotate()
    changes = {
        TRUSTSTORE: first.ca.read_bytes() + (tmp_path / "other" / "ca.pem").read_bytes(),
        "mqtt.tls.psk.file": b"pump-1:00fe",
        JWKS: cluster.issuer.path.read_bytes(),
    }

    def change(node):
        # Each node gets a list with its own number and signature.
        for key, contents in {**changes, CRL: node.authority.revocation_list([device])}.items():
            (node.directory / "new").write_bytes(contents)
            (node.directory / "new").replace(node.directory / key)

    change(first)
    pairs = ((1, 2), (2, 1))
    wait_reasons(cluster, [f"Node {a} differs from node {b} in {key}" for a, b in pairs for key in (*changes, CRL)])
    change(second)
    wait_reasons(cluster, [])


def test_a_node_with_anonymous_logins_has_a_metric_and_stalls_nothing(cluster, gateways):
    gateway = gateways.add({"mqtt.allow.anonymous": "true"})

    def differs():
        return sum(node.metric(DIFFERS, node="101", setting="mqtt.allow.anonymous") for node in cluster.members)

    until(lambda: differs() == 1, "the metric, before anyone asks for the health", LIMIT_S)
    wait_reasons(cluster, of_gateway("mqtt.allow.anonymous"))
    for node in (gateway, *cluster.members):
        assert node.cli("cluster", "health", code=3).stdout == f"degraded\n  {of_gateway('mqtt.allow.anonymous')[0]}\n"
        assert node.cli("cluster", "health", "--nodes").stdout == "healthy\n"
        assert node.get("/readyz")[2] == b"ready\n"
        assert node.status()["degraded"] == []
    cluster.members[0].cli("cluster", "wait")

    gateway.stop()
    gateway.settings["cluster.intended.differences"] = "mqtt.allow.anonymous"
    gateway.start()
    gateways.wait_live()
    wait_reasons(cluster, [])
    until(lambda: differs() == 0, "the metric ends", LIMIT_S)


def test_a_node_without_security_differs(cluster, gateways):
    plain = {"listener.security.protocol.map": "kafka:SSL", "kafka.listeners": "", "cluster.tls": "require"}
    gateway = gateways.create()
    gateway.settings |= {**plain, "mainstem.security.enable": "false"}
    gateway.start()
    protocol = of_gateway("listener.security.protocol.map[kafka]")
    wait_reasons(cluster, protocol + of_gateway("mainstem.security.enable", others="nodes 1, 2, 3"))


def test_an_extra_listener_differs_only_if_it_admits_anonymous_clients(cluster, gateways):
    closed, opened = (f"127.0.0.1:{port}" for port in free_ports(2))
    listeners = {"closed.listen": closed, "open.listen": opened, "open.allow.anonymous": "true"}
    gateways.add({f"mqtt.listeners.{key}": value for key, value in listeners.items()})
    wait_reasons(cluster, of_gateway("mqtt.listeners.open.allow.anonymous"))


def test_a_gateway_with_a_mount_point_differs_and_confines_its_clients(cluster, gateways):
    first, gateway = cluster.members[0], gateways.add({"mqtt.mount.point": "fleet/%u/"})
    wait_reasons(cluster, of_gateway("mqtt.mount.point"))
    login = {"user": ADMIN, "password": first.admin_password}
    with closing(connect(first, "backend", **login)) as backend, closing(connect(gateway, "device", **login)) as device:
        assert backend.subscribe(f"fleet/{ADMIN}/up") == device.subscribe("down") == [1]
        assert device.publish("up", b"") == 0
        assert backend.message().topic == f"fleet/{ADMIN}/up"
        assert [backend.publish(topic, topic.encode()) for topic in ("down", f"fleet/{ADMIN}/down")] == [0, 0]
        assert device.message()[:2] == ("down", f"fleet/{ADMIN}/down".encode())


def test_other_secrets_are_named_by_their_keys_and_shown_nowhere(cluster, gateways, tmp_path):
    first = cluster.members[0]
    others = {key: f"{text}-of-another-node" for key, text in SECRETS.items()}
    others["mainstem.bootstrap.password.file"] = "another bootstrap password"
    for key, text in others.items():
        (tmp_path / key).write_text(text)
    url = first.settings["mainstem.auth.http.url"] + "-of-another-node"
    gateway = gateways.create({key: tmp_path / key for key in others} | {"mainstem.auth.http.url": url})
    gateway.admin_password = others["mainstem.bootstrap.password.file"]
    gateway.start()
    password = of_gateway("mainstem.bootstrap.password.file", others="nodes 1, 2, 3")
    wait_reasons(cluster, password + of_gateway(*SECRETS, "mainstem.auth.http.url"))

    first.cli("debug", "bundle", tmp_path / "bundle.tar.gz")
    with tarfile.open(tmp_path / "bundle.tar.gz") as bundle:
        files = {file.name: bundle.extractfile(file).read().decode() for file in bundle if file.isfile()}
    assert sum(name.endswith("/status.json") for name in files) == 4
    shown = "".join(files.values()) + json.dumps(Api(first).get("/cluster/health"))
    for secret in (*SECRETS.values(), *others.values(), first.admin_password, "of-the-url"):
        assert secret not in shown
        assert hashlib.sha256(secret.encode()).hexdigest()[:16] not in shown
