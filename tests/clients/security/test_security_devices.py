"""The TLS of old devices, named MQTT listeners, and keystores as people have them."""

import contextlib
import re
import socket
import ssl
import subprocess

import pytest

from harness.api import Api
from harness.broker import free_ports
from harness.packet_client import PacketClient, connect_packet
from harness.secured import SecuredNode
from harness.wait import until

LIMIT_S = 30.0
ACCEPTED = b"\x20\x02\x00\x00"
KEY = "00112233445566778899aabbccddeeff"
PASSWORD = "secret-of-device"
EC = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
FILES = f"""
openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=ca -keyout ca.key -out ca.crt
openssl req -x509 {EC.replace("256", "521")} -subj /CN=ca521 -keyout ca521.key -out ca521.crt
openssl req -x509 {EC} -subj /CN=device -keyout self.key -out self.crt
cat ca.crt ca521.crt self.crt > trusted.pem
issue() {{
  name=$1 ca=$2 && shift 2
  openssl req -x509 -CA $ca.crt -CAkey $ca.key -keyout $name.key -out $name.crt -addext basicConstraints=CA:FALSE "$@"
}}
issue rsa ca -newkey rsa:2048 -nodes -subj /CN=node -addext subjectAltName=IP:127.0.0.1
issue ec ca {EC} -subj /CN=node -addext subjectAltName=IP:127.0.0.1
issue modern ca {EC} -subj /CN=device
issue p521 ca521 {EC} -subj /CN=device
openssl req {EC} -subj /CN=device -keyout v1.key | openssl x509 -req -CA ca.crt -CAkey ca.key -out v1.crt
openssl pkcs12 -export -in rsa.crt -inkey rsa.key -certfile ca.crt -passout pass:secret -out rsa.p12
openssl pkey -in ec.key -aes128 -passout pass:secret | cat ca.crt ec.crt - > ec.pem
echo device:{KEY} > psk
"""


def listeners(files):
    rules = {"transport": "tls", "principal.mapping.rules": "RULE:^CN=(.*)$/$1/"}
    rsa = {**rules, "keystore.location": files / "rsa.p12", "keystore.password": "secret"}
    ec = {**rules, "keystore.location": files / "ec.pem", "key.password": "secret"}
    certificates = {**ec, "truststore.location": files / "trusted.pem", "client.auth": "required"}
    default = {"rsa": rsa, "ec": ec, "certificates": certificates}
    return {
        **default,
        **{f"old-{name}": {**settings, "provider": "openssl"} for name, settings in default.items()},
        "psk": {"transport": "tls", "provider": "openssl", "psk.file": files / "psk"},
        "list": {**rsa, "provider": "openssl", "ciphers": "AES128-SHA"},
        "all": {**rsa, "provider": "openssl", "ciphers": "ALL:eNULL:@SECLEVEL=0"},
        "one": {"allow.anonymous": "true", "max.connections": "1"},
        "wss": {**ec, "provider": "openssl", "transport": "wss"},
        "both": {**certificates, "user.from": "password"},
        "open": {"allow.anonymous": "true"},
    }


@pytest.fixture(scope="module")
def node(request):
    node = SecuredNode(request.session.directory / "devices")
    request.session.brokers.append(node)
    node.files = node.home / "devices"
    node.files.mkdir()
    subprocess.run(["bash", "-ec", FILES], cwd=node.files, check=True, capture_output=True, timeout=LIMIT_S)
    named = listeners(node.files)
    node.ports.update(zip(named, free_ports(len(named)), strict=True))
    for name, settings in named.items():
        for key, value in {"listen": node.listener(name), **settings}.items():
            node.settings[f"mqtt.listeners.{name}.{key}"] = value
    node.start()
    node.add_user("device", PASSWORD)
    node.allow("User:device", "read,write", "--mqtt", "devices/#")
    yield node
    node.stop()


def run(node, command):
    return subprocess.run(command.split(), cwd=node.files, capture_output=True, timeout=LIMIT_S)


def s_client(node, listener, options, password=PASSWORD):
    """What it prints until a login is accepted or the node closes the connection."""
    command = f"timeout {LIMIT_S} openssl s_client -connect {node.listener(listener)} -nocommands {options}"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
    with subprocess.Popen(command.split(), cwd=node.files, bufsize=0, **pipes) as client:
        with contextlib.suppress(BrokenPipeError):
            client.stdin.write(connect_packet("modem", user=password and "device", password=password))
        printed = b""
        while ACCEPTED not in printed and (more := client.stdout.read(1 << 16)):
            printed += more
        return printed + client.communicate()[0]


def publishes(node, listener, options):
    """MQTT 5 reports a denied publish, so this also shows who the user is."""
    done = run(node, f"mosquitto_pub -V 5 -h {node.host} -p {node.ports[listener]} -q 1 -t devices/a -m 1 {options}")
    return done.returncode == 0 and not done.stderr


def device(node, listener, certificate=None, **options):
    context = ssl.create_default_context(cafile=node.files / "ca.crt")
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    if certificate:
        context.load_cert_chain(node.files / f"{certificate}.crt", node.files / f"{certificate}.key")
    return PacketClient((node.host, node.ports[listener]), f"{listener}-device", tls=context, **options)


def advised(node, listener):
    advice = f"set mqtt.listeners.{listener}.provider to openssl"
    until(lambda: advice in node.log_path.read_text(), advice)


def test_a_named_listener_counts_as_mqtt_traffic(node):
    def connections():
        (traffic,) = Api(node).get("/traffic")["items"]
        return traffic["mqtt"]["connections"]

    with socket.create_connection((node.host, node.ports["open"]), LIMIT_S) as connection:
        connection.sendall(connect_packet("counted"))
        assert connection.recv(4) == ACCEPTED
        assert connections() >= 1


def test_a_default_listener_names_the_provider_that_a_device_needs(node):
    assert ACCEPTED not in s_client(node, "rsa", "-tls1_2 -cipher AES128-SHA")
    advised(node, "rsa")


@pytest.mark.parametrize(
    ("key", "suite"),
    [
        ("rsa", "ECDHE-RSA-AES128-SHA"),
        ("rsa", "ECDHE-RSA-AES128-SHA256"),
        ("rsa", "DHE-RSA-AES128-SHA"),
        ("rsa", "AES128-SHA"),
        ("rsa", "AES256-GCM-SHA384"),
        ("ec", "ECDHE-ECDSA-AES128-SHA"),
        ("ec", "ECDHE-ECDSA-AES128-SHA256"),
    ],
)
def test_a_legacy_suite_logs_in_only_with_openssl(node, key, suite, tmp_path, monkeypatch):
    if run(node, f"openssl ciphers {suite}").returncode:
        pytest.skip("this build of OpenSSL lacks the suite")
    # mosquitto_pub takes --tls-version as a minimum, and would choose TLS 1.3.
    config = tmp_path / "openssl.cnf"
    config.write_text("openssl_conf=a\n[a]\nssl_conf=b\n[b]\nsystem_default=c\n[c]\nMaxProtocol=TLSv1.2\n")
    monkeypatch.setenv("OPENSSL_CONF", str(config))
    for listener, is_accepted in [(f"old-{key}", True), (key, False)]:
        assert (ACCEPTED in s_client(node, listener, f"-tls1_2 -cipher {suite}")) == is_accepted
        assert publishes(node, listener, f"--cafile ca.crt --ciphers {suite} -u device -P {PASSWORD}") == is_accepted


@pytest.mark.parametrize("kind", ["v1", "self", "p521"])
def test_a_legacy_certificate_logs_in_only_with_openssl(node, kind):
    if kind == "v1" and b"Version: 1 " not in run(node, "openssl x509 -text -in v1.crt").stdout:
        pytest.skip("this OpenSSL creates no version 1 certificates")
    for listener, is_accepted in [("old-certificates", True), ("certificates", False)]:
        for version in ("-tls1_2", "-tls1_3"):
            printed = s_client(node, listener, f"{version} -cert {kind}.crt -key {kind}.key", None)
            assert (ACCEPTED in printed) == is_accepted
        assert publishes(node, listener, f"--cafile ca.crt --cert {kind}.crt --key {kind}.key") == is_accepted


def test_openssl_requires_a_trusted_certificate(node):
    for options in ("", f"-cert {node.home}/node.pem"):
        assert ACCEPTED not in s_client(node, "old-certificates", options)


def test_a_pre_shared_key_names_the_user(node):
    for listener, identity, key, is_accepted in [
        ("psk", "device", KEY, True),
        ("psk", "device", KEY[::-1], False),
        ("psk", "other", KEY, False),
        ("rsa", "device", KEY, False),
    ]:
        for version in ("-tls1_2 -cipher PSK", "-tls1_3"):
            printed = s_client(node, listener, f"{version} -psk {key} -psk_identity {identity}", None)
            assert (ACCEPTED in printed) == is_accepted
        assert publishes(node, listener, f"--psk {key} --psk-identity {identity}") == is_accepted


def test_a_new_pre_shared_key_needs_no_restart(node):
    (node.files / "psk").write_text(f"device:{KEY}\nnew:{KEY}\n")
    until(lambda: ACCEPTED in s_client(node, "psk", f"-psk {KEY} -psk_identity new", None), "the new key works")


def test_a_cipher_list_replaces_the_default(node):
    assert ACCEPTED in s_client(node, "list", "-tls1_2 -cipher AES128-SHA")
    assert ACCEPTED not in s_client(node, "list", "-tls1_2 -cipher ECDHE-RSA-AES128-GCM-SHA256")


def test_no_cipher_list_offers_a_suite_without_authentication_or_encryption(node):
    for suites, is_accepted in [("AES128-SHA", True), ("aNULL", False), ("eNULL", False)]:
        assert (ACCEPTED in s_client(node, "all", f"-tls1_2 -cipher {suites}:@SECLEVEL=0")) == is_accepted


def test_a_listener_keeps_its_own_connection_limit(node):
    first = PacketClient((node.host, node.ports["one"]), "first")
    assert first.reason == 0
    assert run(node, f"mosquitto_pub -h {node.host} -p {node.ports['one']} -t a -m 1").returncode != 0
    refused = re.compile(rb'mainstem_connections_refused_total\{listener="mqtt.one".*\} [1-9]')
    until(lambda: refused.search(node.get("/metrics")[2]), "the second connection is counted as rejected")


def test_a_device_gets_the_small_records_that_it_asks_for(node):
    printed = s_client(node, "old-rsa", "-tls1_2 -maxfraglen 512 -msg")
    headers = re.findall(rb"<<< .*RecordHeader.*\n +\w\w \w\w \w\w (\w\w) (\w\w)", printed)
    assert ACCEPTED in printed and max(int(high + low, 16) for high, low in headers) <= 512 + 64


@pytest.mark.parametrize("listener", ["certificates", "old-certificates"])
@pytest.mark.parametrize("version", ["-tls1_2", "-tls1_2 -no_ticket"])
def test_a_resumed_session_keeps_its_user(node, listener, version, tmp_path):
    s_client(node, listener, f"{version} -cert modern.crt -key modern.key -sess_out {tmp_path}/session", None)
    printed = s_client(node, listener, f"{version} -sess_in {tmp_path}/session", None)
    assert b"Reused" in printed and ACCEPTED in printed


def test_large_messages_pass_openssl_and_its_websocket(node):
    subscriber = device(node, "wss", user="device", password=PASSWORD, websocket=True)
    payload = bytes(range(256)) * 3000
    assert subscriber.subscribe("devices/large") == [1]
    assert device(node, "old-certificates", "modern").publish("devices/large", payload) == 0
    assert subscriber.message().payload == payload


def test_a_listener_may_require_a_certificate_and_a_password(node):
    assert device(node, "both", "modern", user="device", password=PASSWORD).reason == 0
    assert device(node, "both", "modern").reason != 0
    assert ACCEPTED not in s_client(node, "both", "")


def test_only_the_listener_that_says_so_admits_anonymous_clients(node):
    assert PacketClient((node.host, node.ports["open"]), "anonymous").reason == 0
    assert PacketClient((node.host, node.ports["mqtt"]), "anonymous").reason != 0


def test_named_listeners_are_reported_and_others_keep_their_certificate(node):
    assert node.status()["listeners"]["mqtt_named"]["wss"] == {"address": node.listener("wss"), "transport": "wss"}
    assert b'listener="mqtt.psk"' in node.get("/metrics")[2]
    with socket.create_connection((node.host, node.ports["kafka"]), LIMIT_S) as plain:
        node.tls_context().wrap_socket(plain, server_hostname=node.host).close()
