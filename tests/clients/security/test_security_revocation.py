"""A CRL revokes however it spells its issuer, and the health says when a list is rejected or unverified."""

import json
import shutil
import signal
import socket
import ssl
from contextlib import ExitStack, suppress

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.name import _ASN1Type

from harness.api import Api
from harness.authority import Authority
from harness.packet_client import connect_packet
from harness.secured import SecuredNode, init
from harness.wait import until

LIMIT_S = 30.0
ACCEPTED = bytes.fromhex("20020000")
PINGREQ, PINGRESP = bytes.fromhex("c000"), bytes.fromhex("d000")
HEALTHY = {"verdict": "healthy", "reasons": []}
REJECTED = "mainstem_tls_file_rejected"


@pytest.fixture
def start(request):
    """A function that starts a node with an empty CRL, which is `node.crl`."""
    with ExitStack() as stack:

        def started(settings=None):
            node = SecuredNode(request.session.directory / request.node.name, settings)
            request.session.brokers.append(node)
            stack.callback(node.kill)
            node.crl = node.settings["mainstem.ssl.crl.location"] = node.home / "crl.pem"
            node.crl.write_bytes(node.authority.revocation_list())
            return node.start()

        yield started


def replace_crl(node, contents):
    new = node.crl.with_suffix(".new")
    new.write_bytes(contents)
    new.replace(node.crl)
    node.process.send_signal(signal.SIGHUP)


def log_in(node, context, session=None):
    """Returns the connection, or None if the node rejects the device."""
    plain = socket.create_connection((node.host, node.ports["mqtt_tls"]), LIMIT_S)
    with plain, suppress(ssl.SSLError, ConnectionError):
        connection = context.wrap_socket(plain, server_hostname=node.host, session=session)
        connection.sendall(connect_packet(""))
        if connection.recv(len(ACCEPTED)) == ACCEPTED:
            return connection
    return None


def wait_finding(node, text):
    def found():
        health = Api(node).get("/cluster/health")
        return any(text in finding["text"] for finding in health.get("attention", [])) and health

    return until(found, f"a finding with '{text}'", LIMIT_S)


def assert_rolling_change_goes_on(node):
    assert json.loads(node.cli("cluster", "health", "--nodes", "--json").stdout) == HEALTHY
    assert node.get("/readyz")[2] == b"ready\n"
    # The hook of the Helm chart runs this command, and a node of 0.5.0 reads `degraded`.
    node.cli("cluster", "wait", "--timeout", 0)
    assert node.status()["degraded"] == []


def foreign_authority(node):
    """Has the name of the node's CA, and another key."""
    authority = Authority(node.ca, node.home / "ca.key", node.directory / "foreign")
    authority.key = ec.generate_private_key(ec.SECP256R1())
    return authority


@pytest.mark.parametrize("provider", ["rustls", "openssl"])
def test_a_list_revokes_although_it_spells_its_issuer_differently(start, provider):
    node = start({"mqtt.tls.provider": provider})
    issuer = x509.Name(
        x509.NameAttribute(part.oid, f" {part.value.swapcase().replace(' ', '  ')}", _ASN1Type.BMPString)
        for part in node.authority.certificate.subject
    )
    certificate = node.authority.issue("CN=lost")
    lost, other = node.tls_context(certificate), node.tls_context(node.authority.issue("CN=other"))
    connection = log_in(node, lost)
    session = connection.session
    assert log_in(node, lost, session).session_reused

    replace_crl(node, node.authority.revocation_list([certificate], issuer))
    until(lambda: not log_in(node, lost), "the device is rejected", LIMIT_S)
    with suppress(ConnectionError, ssl.SSLError):
        assert connection.recv(1) == b""
    assert not log_in(node, lost, session)
    assert log_in(node, other)
    assert Api(node).get("/cluster/health") == HEALTHY


@pytest.mark.parametrize("provider", ["rustls", "openssl"])
def test_a_ca_that_leaves_the_truststore_loses_its_connections_and_no_other_does(start, provider, tmp_path):
    init(tmp_path)
    other = Authority(tmp_path / "ca.pem", tmp_path / "ca.key", tmp_path)
    truststore = tmp_path / "truststore.pem"
    shutil.copy(tmp_path / "ca.pem", truststore)
    node = start({"mqtt.tls.provider": provider, "ssl.truststore.location": truststore})
    old, new = node.tls_context(other.issue("CN=old")), node.tls_context(node.authority.issue("CN=new"))
    leaving = log_in(node, old)

    truststore.write_bytes(truststore.read_bytes() + node.ca.read_bytes())
    staying = until(lambda: log_in(node, new), "both CAs are trusted", LIMIT_S)
    leaving.sendall(PINGREQ)
    assert leaving.recv(2) == PINGRESP

    truststore.write_bytes(node.ca.read_bytes())
    with suppress(ConnectionError, ssl.SSLError):
        assert leaving.recv(1) == b""
    assert not log_in(node, old)
    staying.sendall(PINGREQ)
    assert staying.recv(2) == PINGRESP


def test_a_list_with_a_garbled_issuer_belongs_to_the_ca_that_has_signed_it(start):
    node = start()
    certificate = node.authority.issue("CN=lost")
    lost, other = node.tls_context(certificate), node.tls_context(node.authority.issue("CN=other"))
    replace_crl(node, node.authority.revocation_list([certificate], x509.Name.from_rfc4514_string("CN=Garbled")))
    until(lambda: not log_in(node, lost), "the device is rejected", LIMIT_S)
    assert log_in(node, other)
    assert Api(node).get("/cluster/health") == HEALTHY


def test_a_rejected_or_unreadable_list_degrades_the_health_until_it_is_repaired(start):
    node = start()
    good = node.crl.read_bytes()
    assert f"\n{REJECTED} 0\n".encode() in node.get("/metrics")[2]
    replace_crl(node, good + foreign_authority(node).revocation_list())
    health = wait_finding(node, "is not signed by that CA")
    assert health["verdict"] == "degraded"
    assert health["reasons"][0].startswith(f"Node 1: failed to reload TLS CRL {node.crl}: ")
    assert node.metric(REJECTED) == 1
    assert_rolling_change_goes_on(node)

    node.crl.unlink()
    assert wait_finding(node, "failed to read it")["verdict"] == "degraded"
    replace_crl(node, good)
    until(lambda: Api(node).get("/cluster/health") == HEALTHY, "the node is healthy", LIMIT_S)
    assert node.metric(REJECTED) == 0


def test_a_list_of_an_unknown_issuer_gets_a_note(start):
    node = start()
    replace_crl(node, foreign_authority(node).revocation_list(issuer=x509.Name.from_rfc4514_string("CN=Factory")))
    health = wait_finding(node, "the CRL of 'CN=Factory' applies unverified")
    assert (health["verdict"], len(health["notes"])) == ("healthy", 1)
    assert node.metric(REJECTED) == 0
    assert_rolling_change_goes_on(node)
