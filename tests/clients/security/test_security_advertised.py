"""A node's certificate gets more names, and an advertised address that clients cannot use is reported."""

import ipaddress
import ssl
import subprocess

import pytest
from cryptography import x509

from harness.api import Api
from harness.broker import START_LIMIT_S
from harness.cluster import Cluster
from harness.gateways import Gateways
from harness.secured import init
from harness.secured_cluster import SecuredCluster
from harness.wait import until
from security.test_security_certificates import USAGE, alternative_names, read, renew

LIMIT_S = 60.0
NAME = "node-2.example"
LACKS = f"the certificate lacks the advertised name {NAME}"
COMMAND = f"mainstem cert renew --host {NAME}"


def wait_reasons(node, count):
    """Returns the reasons of the health, once they are that many and all are advisories."""

    def findings():
        return [one for one in Api(node).get("/cluster/health").get("attention", []) if one["severity"] != "note"]

    def settled():
        found = findings()
        return len(found) == count and all(one.get("advisory") for one in found) and [found]

    [found] = until(settled, lambda: f"{count} advisories, and not {findings()}", LIMIT_S)
    return sorted(one["text"] for one in found)


def advertise(node, host):
    node.settings["kafka.advertise"] = f"{host}:{node.ports['kafka']}"


@pytest.fixture
def alone(request):
    """A secured cluster of one node."""
    cluster = SecuredCluster(request.session.directory / request.node.name, 1)
    request.session.clusters.append(cluster)
    yield cluster.start()
    cluster.kill()


def test_renew_adds_each_name_once_and_keeps_the_key_and_the_other_names(tmp_path):
    init(tmp_path, "--host", "10.0.0.1")
    keystore = tmp_path / "node.pem"
    key, names = read(keystore).public_key(), alternative_names(keystore)
    long_name = ".".join(["a" * 60] * 4)
    hosts = ("Broker.Example", "10.0.0.4", "[fd00::4]", long_name, "10.0.0.4", "10.0.0.1", "localhost")

    for _ in range(2):
        renew(tmp_path, *(word for host in hosts for word in ("--host", host)))
        assert alternative_names(keystore) == [
            x509.DNSName("broker.example"),
            *(x509.IPAddress(ipaddress.ip_address(address)) for address in ("10.0.0.4", "fd00::4")),
            x509.DNSName(long_name),
            *names,
            *map(x509.DNSName, ("10.0.0.4", "fd00::4")),
        ]
    assert read(keystore).public_key() == key

    before = keystore.read_bytes()
    for wrong in (("--host", "a:9092"), ("--host", "0.0.0.0"), ("--host", "a", "--from", keystore)):
        renew(tmp_path, *wrong, code=USAGE)
    assert keystore.read_bytes() == before


def test_a_name_reaches_a_node_without_the_key_of_the_ca_and_is_never_dropped(alone, tmp_path):
    [node] = alone.members
    without, added = tmp_path / "without.pem", tmp_path / "added.pem"
    node.cli("cert", "renew", "--out", added, "--host", NAME)
    node.cli("cert", "renew", "--out", without)
    (node.home / "ca.key").unlink()

    renew(node.home, "--from", added)
    assert x509.DNSName(NAME) in alternative_names(node.home / "node.pem")
    assert "no newer" in renew(node.home, "--from", without, code=1)


def test_a_new_broker_joins_only_once_its_certificate_has_its_advertised_name(alone):
    [first] = alone.members
    new = alone.add()
    advertise(new, NAME)

    done = subprocess.run(new.command(), capture_output=True, text=True, timeout=START_LIMIT_S, check=False)
    assert done.returncode == 1 and LACKS in done.stderr and COMMAND in done.stderr, done.stderr
    assert first.cluster_status()["brokers"] == "1"

    renew(first.home, "--host", NAME)
    new.start()
    served = ssl.get_server_certificate((new.host, new.ports["kafka"]), ca_certs=new.ca)
    names = x509.load_pem_x509_certificate(served.encode()).extensions
    assert x509.DNSName(NAME) in names.get_extension_for_class(x509.SubjectAlternativeName).value
    assert wait_reasons(first, 0) == []


def test_a_member_and_a_gateway_start_without_their_name_and_report_it_until_the_renewal(alone):
    [node] = alone.members
    node.stop()
    advertise(node, NAME)
    node.start()

    with Gateways(alone) as gateways:
        gateways.add()
        reasons = wait_reasons(node, 2)
        assert {reason.split(":")[0] for reason in reasons} == {"Node 1", "Node 101"}
        assert all(LACKS in reason and COMMAND in reason for reason in reasons)
        until(lambda: LACKS in node.log_path.read_text(), "the warning")

        renew(node.home, "--host", NAME)
        assert wait_reasons(node, 0) == []


@pytest.mark.parametrize(
    ("subject", "extension", "count"),
    [
        ("/CN=other.example", "subjectAltName=IP:127.0.0.1", 1),
        (f"/CN={NAME}", "subjectAltName=IP:127.0.0.1,DNS:other.example", 1),
        (f"/CN={NAME}", "subjectAltName=IP:127.0.0.1", 0),
        ("/CN=any", "subjectAltName=IP:127.0.0.1,DNS:*.example.com,DNS:*.plant.example", 0),
    ],
    ids=["other-name", "common-name-is-overruled", "common-name", "wildcard"],
)
def test_a_new_broker_with_another_ca_joins_and_its_names_count_as_for_clients(request, subject, extension, count):
    cluster = SecuredCluster(request.session.directory / f"other-ca-{request.node.callspec.id}", 1)
    request.session.clusters.append(cluster)
    [node] = cluster.members
    certificate, key = node.home / "own.crt", node.home / "own.key"
    command = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]
    command += ["-subj", subject, "-addext", extension, "-addext", "basicConstraints=CA:FALSE"]
    subprocess.run([*command, "-out", certificate, "-keyout", key], check=True, capture_output=True)
    (node.home / "node.pem").write_bytes(certificate.read_bytes() + key.read_bytes())
    node.ca = certificate
    advertise(node, "node.plant.example" if "*" in extension else NAME)

    try:
        node.start()
        assert all(LACKS in reason and "cert renew" not in reason for reason in wait_reasons(node, count))
    finally:
        cluster.kill()


def test_running_brokers_that_advertise_one_address_are_reported(request):
    cluster = Cluster(request.session.directory / "one-address", 3)
    request.session.clusters.append(cluster)
    first, second, third = cluster.brokers()
    second.settings["kafka.advertise"] = first.bootstrap

    try:
        cluster.start()
        assert [reason.split(",")[0] for reason in wait_reasons(third, 2)] == [
            f"Node 1: node 2 advertises {first.bootstrap} too",
            f"Node 2: node 1 advertises {first.bootstrap} too",
        ]

        # The address of a stopped broker is free for its replacement.
        second.stop()
        until(lambda: first.status()["advisories"] == [], "the advisory ends", LIMIT_S)
    finally:
        cluster.kill()
