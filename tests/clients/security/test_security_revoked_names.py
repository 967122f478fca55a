"""`cert revoke` rejects the certificates of a name at every kind of login, except those recorded afterwards."""

import json
from contextlib import closing

import pytest

from harness.api import Api
from harness.broker import free_ports
from harness.gateways import Gateways
from harness.kafka_connection import Closed, KafkaConnection
from harness.mqtt_auth import connect, last_words
from harness.packet_client import PacketClient
from harness.secured import ADMIN, basic
from harness.secured_cluster import SecuredCluster
from security.test_security_revocation import log_in

HOST = "127.0.0.1"
NOT_AUTHORIZED = 0x87
REQUIRED = {"transport": "tls", "client.auth": "required"}
LISTENERS = {
    "old": {"provider": "openssl"},
    "beside": {"user.from": "password"},
    "prefixed": {"principal.mapping.rules": "RULE:^CN=(.*)$/acme-$1/"},
    "subject": {"principal.mapping.rules": "MOSQUITTO_SUBJECT"},
}
PORTS = dict(zip(LISTENERS, free_ports(len(LISTENERS)), strict=True))
SETTINGS = {
    "connection.failed.authentication.delay.ms": 0,
    **{
        f"mqtt.listeners.{name}.{key}": value
        for name, own in LISTENERS.items()
        for key, value in {"listen": f"{HOST}:{PORTS[name]}", **REQUIRED, **own}.items()
    },
}


def encoded(certificate):
    """The Base64 of the certificate in a file of `authority.issue`."""
    return "".join(certificate.read_text().split("-----")[2].split())


def record(node, certificate):
    """Returns whether the certificate had to be recorded."""
    return Api(node).post("/certificates/record", certificate=encoded(certificate))["recorded"]


def dial(node, listener, certificate):
    """An MQTT client at a listener of `LISTENERS`. Only `beside` looks at the password."""
    tls = node.tls_context(certificate)
    return PacketClient((HOST, PORTS[listener]), listener, 5, tls=tls, user=ADMIN, password=node.admin_password)


def admits(node, certificate):
    with closing(connect(node, "", "mqtt_tls", certificate=certificate)) as client:
        assert client.reason in (0, NOT_AUTHORIZED)
        return client.reason == 0


def test_every_listener_closes_and_rejects_the_certificate_but_accepts_a_recorded_one(secured):
    def devices(certificate):
        usual = [connect(secured, name, name, certificate=certificate) for name in ("mqtt_tls", "mqtt_wss")]
        return usual + [dial(secured, listener, certificate) for listener in LISTENERS]

    def kafka(certificate):
        connection = KafkaConnection(secured.ports["ssl"], secured.tls_context(certificate))
        connection.call("ApiVersions v0")
        return connection

    old, new, unrecorded = (secured.authority.issue("CN=pump") for _ in range(3))
    assert not record(secured, old)
    bystander = connect(secured, "bystander", "mqtt_tls", certificate=secured.authority.issue("CN=pump-2"))
    for accepted, replacement in ((old, new), (new, None)):
        connected, producer = devices(accepted), kafka(accepted)
        assert {device.reason for device in connected} == {0}
        done = secured.cli("cert", "revoke", "pump")
        assert done.stdout == "revoked the certificates of pump\n"
        assert "balancer" not in done.stderr
        assert "no user Pump is stored" in secured.cli("cert", "revoke", "Pump").stderr
        assert {last_words(device) for device in connected} == {NOT_AUTHORIZED}
        assert producer.is_closed()
        assert not replacement or record(secured, replacement)
        for rejected in (accepted, unrecorded):
            assert {device.reason for device in devices(rejected)} == {NOT_AUTHORIZED}
            with pytest.raises(Closed):
                kafka(rejected)
    bystander.ping()
    assert "certificate_revoked" in secured.cli("acl", "denials").stdout
    verdict = json.loads(secured.cli("mqtt", "device", "mqtt_tls", "--json").stdout)["verdict"]
    assert "revoked" in verdict["text"]
    secured.audited(operation="revoke-certificates", resource="pump")


def test_a_mapped_user_can_be_revoked_and_reissued(secured):
    for listener, user in (("prefixed", "acme-valve"), ("subject", "CN=valve")):
        old, new = (secured.authority.issue("CN=valve") for _ in range(2))
        secured.cli("cert", "revoke", user)
        assert record(secured, new)
        assert [dial(secured, listener, one).reason for one in (old, new)] == [NOT_AUTHORIZED, 0]
        assert admits(secured, old)


def test_only_a_super_user_revokes_or_reissues_a_super_user(secured):
    password = secured.add_user("operator")
    secured.allow("User:operator", "alter", "--cluster")
    operator = Api(secured, basic("operator", password))
    assert operator.post_status("/certificates/revoke", name=ADMIN) == 403
    secured.cli("cert", "revoke", ADMIN)
    certificate = encoded(secured.authority.issue(f"CN={ADMIN}"))
    assert operator.post_status("/certificates/record", certificate=certificate) == 403
    assert {operator.post_status("/certificates/revoke", name=name) for name in ("", "*", "x" * 1025)} == {400}
    assert {operator.post_status("/certificates/record", certificate=text) for text in ("", "!", "AAAA")} == {400}


@pytest.mark.parametrize("provider", ["rustls", "openssl"])
def test_a_tls_session_does_not_outlast_the_revocation(make_secured, provider):
    node = make_secured(f"revoked-names-{provider}", {"mqtt.tls.provider": provider})
    context = node.tls_context(node.authority.issue("CN=lost"))
    session = log_in(node, context).session
    assert log_in(node, context, session).session_reused
    node.cli("cert", "revoke", "lost")
    assert not log_in(node, context, session)
    if provider == "rustls":
        node.cli("cert", "issue", "lost", "--out", node.directory / "replacement.pem")
        context.load_cert_chain(node.directory / "replacement.pem")
        assert log_in(node, context, session)
    node.stop()


def test_backups_keep_revocations_but_do_not_undo_a_later_one(make_secured, make_store, tmp_path):
    source, file = make_secured("revoked-names-source"), tmp_path / "backup"
    store = f"file://{make_store('revoked-names-backups').root}"
    old, new, overtaken = (source.authority.issue(f"CN={name}") for name in ("pump", "pump", "valve"))
    source.cli("backup", "--to", store)
    for name, certificate in (("pump", new), ("valve", overtaken)):
        source.cli("cert", "revoke", name)
        assert record(source, certificate)
    source.cli("backup", file, "--without-records")
    source.cli("backup", "--to", store)
    source.stop()
    for kind, backup in (("file", [file]), ("store", ["--from", store])):
        target = make_secured(f"revoked-names-{kind}", {"ssl.truststore.location": source.ca})
        target.cli("cert", "revoke", "valve")
        target.cli("restore", *backup)
        assert [admits(target, one) for one in (old, new, overtaken)] == [False, True, False]
        target.stop()


def test_a_gateway_and_a_node_that_was_down_reject_the_certificate(tmp_path):
    cluster = SecuredCluster(tmp_path, 3)
    try:
        first, _, absent = cluster.start().members
        certificate = first.authority.issue("CN=pump")
        with Gateways(cluster) as gateways:
            port = free_ports(1)[0]
            balancer = {"listen": f"{HOST}:{port}", "proxy.protocol": "true", "allow.plaintext": "true"}
            gateway = gateways.add({f"mqtt.listeners.balancer.{key}": value for key, value in balancer.items()})
            device = connect(gateway, "pump", "mqtt_tls", certificate=certificate)
            assert device.reason == 0
            absent.stop()
            done = first.cli("cert", "revoke", "pump")
            assert f"a balancer ends TLS for an MQTT listener of node {gateway.number}" in done.stderr
            assert last_words(device) == NOT_AUTHORIZED
            assert not admits(gateway, certificate)
            absent.start()
            assert not admits(absent, certificate)
    finally:
        cluster.kill()
