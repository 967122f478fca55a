"""TLS on every listener, the reload of its files, and the limits on connections before login."""

import contextlib
import signal
import socket
import ssl
import subprocess

import pytest
from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition

from harness.admin_wire import BROKER
from harness.broker import binary
from harness.kafka_connection import KafkaConnection, errors
from harness.packet_client import PacketClient, PacketConnection, connect_packet
from harness.secured import ADMIN, SecuredNode
from harness.wait import until

LIMIT_S = 30.0
# The specification's 5 s, with slack.
RELOAD_LIMIT_S = 15.0
WITHOUT_SECURITY = {
    "mainstem.security.enable": "false",
    "kafka.listeners": "",
    "listener.security.protocol.map": "kafka:SSL",
}
API_VERSIONS = bytes.fromhex("0000000a 0012 0000 00000001 ffff")
INVALID_REQUEST = 42
REFUSED = "mainstem_connections_refused_total"


def prepare(request, name, settings=None):
    """A node with TLS, a CRL and no security, which has not started."""
    node = SecuredNode(request.session.directory / name, {**WITHOUT_SECURITY, **(settings or {})})
    request.session.brokers.append(node)
    node.keystore, node.crl = node.home / "node.pem", node.home / "crl.pem"
    node.crl.write_bytes(node.authority.revocation_list())
    node.settings["mainstem.ssl.crl.location"] = node.crl
    node.settings["kafka.listeners"] = f"anonymous://{node.listener('anonymous')}"
    return node


@pytest.fixture(scope="module")
def node(request):
    node = prepare(request, "tls").start()
    yield node
    node.stop()


def address(node, listener):
    return node.host, node.ports[listener]


def device(node, client_id, certificate=None, listener="mqtt_tls"):
    tls = node.tls_context(certificate)
    return PacketClient(address(node, listener), client_id, tls=tls, websocket=listener == "mqtt_wss")


def handshake(node, listener, context=None):
    plain = socket.create_connection(address(node, listener), LIMIT_S)
    return (context or node.tls_context()).wrap_socket(plain, server_hostname=node.host)


def served_certificate(node):
    with handshake(node, "mqtt_tls", ssl._create_unverified_context()) as connection:
        return connection.getpeercert(binary_form=True)


def is_closed(connection):
    """Waits for the node to close it without sending anything."""
    try:
        return connection.recv(1) == b""
    except (ConnectionError, ssl.SSLError):
        return True


def logged(node, *texts):
    def is_logged():
        return any(all(text in line for text in texts) for line in node.log_path.read_text().splitlines())

    until(is_logged, f"a log line with {texts}", RELOAD_LIMIT_S)


def openssl(directory, arguments):
    subprocess.run(["openssl", *arguments.split()], cwd=directory, check=True, capture_output=True, timeout=LIMIT_S)


@contextlib.contextmanager
def keystore_restored(node):
    contents, certificate = node.keystore.read_bytes(), served_certificate(node)
    yield certificate
    node.keystore.unlink()
    node.keystore.write_bytes(contents)
    node.process.send_signal(signal.SIGHUP)
    until(lambda: served_certificate(node) == certificate, "the first certificate is served again")


def test_the_banner_status_and_metrics_report_tls(node):
    banner, listeners = node.banner(), node.status()["listeners"]
    for text in (f"{node.bootstrap})  SSL", f"wss://{node.listener('mqtt_wss')}/", "Admin           https://"):
        assert text in banner
    assert [listeners[name] for name in ("mqtt_tls", "mqtt_wss")] == [*map(node.listener, ("mqtt_tls", "mqtt_wss"))]
    assert 86_400 < node.metric("mainstem_certificate_expiry_seconds") < 20 * 365 * 86_400
    assert b'listener="admin"' not in node.get("/metrics")[2]


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3], ids=lambda it: it.name)
def test_mqtt_works_over_tls_and_wss(node, version):
    context = node.tls_context()
    context.minimum_version = context.maximum_version = version
    subscriber = PacketClient(address(node, "mqtt_wss"), f"wss-{version}", tls=context, websocket=True)
    publisher = PacketClient(address(node, "mqtt_tls"), f"tls-{version}", tls=context)
    topic, payload = f"both/{version}", bytes(range(256)) * 3000
    assert subscriber.subscribe(topic) == [1]
    assert publisher.publish(topic, payload) == 0
    assert subscriber.message().payload == payload


def test_a_large_fetch_arrives_whole(node):
    settings = {"bootstrap.servers": node.bootstrap, "security.protocol": "SSL", "ssl.ca.location": str(node.ca)}
    values = [bytes([number]) * 900_001 for number in range(20)]
    producer = Producer(settings)
    for value in values:
        producer.produce("large", value, partition=0)
    assert producer.flush(LIMIT_S) == 0
    consumer = Consumer({**settings, "group.id": "large", "max.partition.fetch.bytes": 32 << 20})
    consumer.assign([TopicPartition("large", 0, OFFSET_BEGINNING)])
    received = [message.value() for message in consumer.consume(len(values), LIMIT_S)]
    consumer.close()
    is_same = received == values
    assert is_same, [len(value) for value in received]


@pytest.mark.parametrize(
    ("listener", "sent"),
    [
        ("kafka", API_VERSIONS),
        ("mqtt_tls", connect_packet("plain")),
        ("mqtt_wss", b"GET /mqtt HTTP/1.1\r\n\r\n"),
        ("admin", b"GET /healthz HTTP/1.1\r\n\r\n"),
    ],
    ids=["kafka", "mqtt_tls", "mqtt_wss", "admin"],
)
def test_plain_text_on_a_tls_port_is_closed_and_logged(node, listener, sent):
    with socket.create_connection(address(node, listener), LIMIT_S) as connection:
        connection.sendall(sent)
        assert is_closed(connection)
    logged(node, "plain text on a TLS listener", f"port={node.ports[listener]}")


@pytest.mark.parametrize("listener", ["kafka", "mqtt", "mqtt_ws", "admin"])
def test_tls_on_a_plain_port_is_closed_and_logged(broker, listener):
    with pytest.raises((ssl.SSLError, ConnectionError)):
        handshake(broker, listener, ssl.create_default_context())
    logged(broker, "TLS on a plain text listener", f"port={broker.ports[listener]}")


def test_sighup_does_not_stop_a_node_without_tls(broker):
    broker.process.send_signal(signal.SIGHUP)
    logged(broker, "no TLS files to reload")
    assert broker.ready()


def test_a_swapped_symlink_is_reloaded_and_connections_stay(node):
    connected = device(node, "stays")
    with keystore_restored(node) as first:
        link = node.home / "link"
        link.symlink_to(node.authority.issue("CN=renewed"))
        link.replace(node.keystore)
        until(lambda: served_certificate(node) != first, "the new certificate is served", RELOAD_LIMIT_S)
        connected.ping()


def test_a_kafka_admin_can_set_the_keystore_only_to_the_path_in_use(node):
    def alter(broker_id, path):
        config = {"name": "listener.name.kafka.ssl.keystore.location", "config_operation": 0, "value": str(path)}
        resource = {"resource_type": BROKER, "resource_name": broker_id, "configs": [config]}
        with KafkaConnection(node.ports["kafka"], node.tls_context(), host=node.host) as connection:
            return errors(connection.call("IncrementalAlterConfigs v1", resources=[resource]))

    assert alter("1", node.crl) == {INVALID_REQUEST}
    assert alter("", node.keystore) == {INVALID_REQUEST}
    assert not alter("1", node.keystore)


@pytest.mark.parametrize(
    ("generate", "label"),
    [("genrsa -traditional -out key 2048", "RSA"), ("ecparam -name prime256v1 -genkey -out key", "EC")],
    ids=["pkcs1", "sec1"],
)
def test_sighup_loads_keys_in_the_traditional_formats(node, tmp_path, generate, label):
    openssl(tmp_path, generate)
    openssl(tmp_path, "req -x509 -key key -subj /CN=node -out certificate")
    key, certificate = (tmp_path / "key").read_text(), (tmp_path / "certificate").read_text()
    assert f"BEGIN {label} PRIVATE KEY" in key
    with keystore_restored(node):
        node.keystore.write_text(key + certificate, encoding="utf-8-sig", newline="\r\n")
        node.process.send_signal(signal.SIGHUP)
        until(lambda: served_certificate(node) == ssl.PEM_cert_to_DER_cert(certificate), "it is served")
    logged(node, "SIGHUP: reloading")


def test_a_bad_file_at_a_reload_is_named_and_changes_nothing(node):
    with keystore_restored(node) as first:
        node.keystore.write_bytes(node.keystore.read_bytes()[:-40])
        node.process.send_signal(signal.SIGHUP)
        logged(node, "previous contents stay in force", str(node.keystore), "truncated")
        assert served_certificate(node) == first


def test_a_revocation_closes_live_connections_and_rejects_new_ones(node, tmp_path):
    revoked, other = node.authority.issue("CN=revoked"), node.authority.issue("CN=other")
    context = node.tls_context(revoked)
    # Its session is known when the handshake ends.
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    kafka = handshake(node, "kafka", context)
    kafka.sendall(API_VERSIONS)
    assert kafka.recv(65536)
    session = kafka.session
    closing = [kafka, *(device(node, name, revoked, name).socket for name in ("mqtt_tls", "mqtt_wss"))]
    staying = [device(node, "other", other), device(node, "no-certificate")]

    # `openssl ca` writes a version 1 list.
    (tmp_path / "index").touch()
    (tmp_path / "ca.cnf").write_text("[ca]\ndefault_ca=c\n[c]\ndatabase=index\ndefault_md=sha256\n")
    ca = f"ca -config ca.cnf -cert {node.ca} -keyfile {node.home}/ca.key"
    openssl(tmp_path, f"{ca} -revoke {revoked}")
    openssl(tmp_path, f"{ca} -gencrl -crldays 1 -out {node.crl}")
    assert all(map(is_closed, closing))
    for client in staying:
        client.ping()
    with pytest.raises(ssl.SSLError, match="REVOKED"):
        plain = socket.create_connection(address(node, "kafka"), LIMIT_S)
        context.wrap_socket(plain, server_hostname=node.host, session=session)
    logged(node, "TLS handshake failed", "is revoked")


def test_a_bad_file_stops_a_start_and_says_how_to_convert_it(request):
    node = prepare(request, "tls-bad-files")
    openssl(node.home, "pkcs12 -export -in node.pem -out node.p12 -passout pass:secret")
    openssl(node.home, "pkey -in node.pem -aes128 -out encrypted.pem -passout pass:secret")
    for key, name, expected in [
        ("ssl.keystore.location", "node.p12", "openssl pkcs12"),
        ("mainstem.ssl.key.location", "encrypted.pem", "openssl pkey"),
        ("mainstem.ssl.key.location", "ca.key", "does not match"),
        ("ssl.truststore.location", "absent.pem", "failed to read"),
        ("mainstem.ssl.crl.location", "ca.pem", "no revocation list"),
    ]:
        command = [*node.command(), "--set", f"{key}={node.home / name}"]
        done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S)
        assert done.returncode == 1 and f"{node.home / name}: " in done.stderr and expected in done.stderr, done.stderr


def test_config_check_finds_a_bad_mapping_rule(tmp_path):
    file = tmp_path / "mainstem.toml"
    file.write_text("\nssl.principal.mapping.rules = 'DEFAULT,RULE:(/$1/'")
    done = subprocess.run([binary(), "config", "check", file], capture_output=True, text=True, timeout=LIMIT_S)
    assert done.returncode == 2 and f"{file}:2: ssl.principal.mapping.rules: invalid rule 2" in done.stderr


def test_the_oldest_connection_without_a_login_is_closed_on_any_listener(make_secured):
    long_ms = 600_000
    limits = {"mainstem.auth.pending.max": 3, "mainstem.auth.timeout.ms": long_ms, "mqtt.connect.timeout.ms": long_ms}
    node = make_secured("tls-pending", {**limits, "mqtt.ssl.client.auth": "required"})

    def log_in(client_id):
        client = PacketClient(address(node, "mqtt"), client_id, user=ADMIN, password=node.admin_password)
        assert client.reason == 0
        return client

    user = log_in("before")
    # Each handshake completes before the next begins, so their order is known.
    oldest, *others = (handshake(node, listener) for listener in ("kafka", "admin", "kafka"))
    late = log_in("after")
    assert is_closed(oldest)
    others[1].sendall(API_VERSIONS)
    assert others[1].recv(1)
    user.ping()
    late.ping()
    node.wait_metric(1, REFUSED, reason="pending_limit")
    with handshake(node, "mqtt_tls") as without_certificate:
        assert is_closed(without_certificate)
    node.stop()


def test_limits_per_address_and_on_handshakes(request):
    limits = {"max.connections.per.ip": 3, "mainstem.auth.pending.max": 1, "mainstem.auth.timeout.ms": 2000}
    node = prepare(request, "tls-limits", {**limits, "mqtt.connect.timeout.ms": 600_000}).start()

    def wait_for_connections(count):
        until(lambda: node.metric("mainstem_connections") == count, f"{count} connections")

    # Without security and TLS a silent connection is not pending, or the second would close the first.
    silent = [PacketConnection(address(node, "mqtt")) for _ in range(2)]
    wait_for_connections(2)
    kafka = socket.create_connection(address(node, "anonymous"), LIMIT_S)
    wait_for_connections(3)
    assert is_closed(socket.create_connection(address(node, "mqtt_ws"), LIMIT_S))
    node.wait_metric(1, REFUSED, listener="mqtt-ws", reason="ip_limit")
    silent[0].send(connect_packet("silent"))
    assert silent[0].read() == (0x20, b"\0\0")

    kafka.close()
    wait_for_connections(2)
    assert is_closed(socket.create_connection(address(node, "kafka"), LIMIT_S))
    node.wait_metric(1, REFUSED, listener="kafka", reason="tls_timeout")
    node.stop()
