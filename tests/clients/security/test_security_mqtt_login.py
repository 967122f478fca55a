"""Who an MQTT client is: every credential and every rejection on every listener, SCRAM by AUTH, and the
bounds on a connection that has not logged in.
"""

import base64
import contextlib
import json
import subprocess
import threading
import time
import uuid
from pathlib import Path

import paho.mqtt.client as paho
import pytest

from harness import process
from harness.mqtt_auth import (
    ASSIGNED_CLIENT_ID,
    CONTINUE,
    LISTENERS,
    RE_AUTHENTICATE,
    REASON_STRING,
    TLS_LISTENERS,
    Scram,
    auth_packet,
    auth_properties,
    connect,
    dial,
    last_words,
    properties_of,
)
from harness.packet_client import AUTH, CONNACK, PINGRESP, PUBACK, connect_packet, packet
from harness.paho_loop import stop_loop
from harness.tokens import Issuer
from harness.transport import PING, frame_header
from harness.wait import until

PASSWORD = "correct horse battery"
METHODS = ("SCRAM-SHA-256", "SCRAM-SHA-512")
LIMIT_S = 30.0
TIMEOUT_MS = 2000
EVERYWHERE = [(listener, level) for listener in LISTENERS for level in (4, 5)]
everywhere = pytest.mark.parametrize(("listener", "level"), EVERYWHERE)
on_each_listener = pytest.mark.parametrize("listener", LISTENERS)


@pytest.fixture(scope="module")
def issuer(tmp_path_factory):
    return Issuer(tmp_path_factory.mktemp("issuer"))


@pytest.fixture(scope="module")
def node(make_secured, issuer):
    """Everybody may use `home/USER/#`."""
    node = make_secured("mqtt-login", {**issuer.settings, "connection.failed.authentication.delay.ms": 0})
    for user in ("ann", "bob", "banned", "limited"):
        node.add_user(user, PASSWORD)
    node.allow("User:*", "read,write", "--mqtt", "home/%u/#")
    node.cli("ban", "add", "user", "banned")
    node.cli("ban", "add", "client", "banned-id")
    node.cli("quota", "set", "--user", "limited", "max_connections=1")
    yield node
    node.stop()
    assert PASSWORD not in node.log_path.read_text() + node.audit_path.read_text()


@pytest.fixture(scope="module")
def strict(make_secured):
    """With a pattern for client ids, anonymous clients, and little time to log in."""
    settings = {"mqtt.client.id.pattern": "%u:*", "mqtt.allow.anonymous": "true", "mqtt.connect.timeout.ms": TIMEOUT_MS}
    node = make_secured("mqtt-login-strict", settings)
    for user in ("ann", "ann:b"):
        node.add_user(user, PASSWORD)
    node.allow("User:ANONYMOUS", "write", "--mqtt", "public/#")
    yield node
    node.stop()


@pytest.fixture
def name():
    return uuid.uuid4().hex


def login(node, client_id, listener="mqtt", level=5, user="ann", **options):
    client = connect(node, client_id, listener, level, user=user, password=PASSWORD, **options)
    assert client.reason == 0
    return client


def rejection(node, client_id, listener="mqtt", level=5, **options):
    """The code of a CONNACK after which the broker closes."""
    client = connect(node, client_id, listener, level, **options)
    assert client.reason != 0
    assert client.read() is None
    client.close()
    return client.reason


def code(level, v5, v3):
    return v5 if level == 5 else v3


def assert_is(client, user):
    """Only `user` may use its home."""
    assert client.subscribe(f"home/{user}/who", "home/nobody/who") == [1, 0x87 if client.is_v5 else 0x80]
    client.unsubscribe(f"home/{user}/who")
    assert client.publish(f"home/{user}/who", b"me") == 0


# === the table of rejections ===


@pytest.mark.parametrize(("listener", "level"), [(name, level) for name in LISTENERS for level in (3, 4, 5)])
def test_credentials_are_checked(node, issuer, name, listener, level):
    bad, missing = code(level, 0x86, 4), code(level, 0x87, 5)
    assert rejection(node, name, listener, level, user="ann", password="wrong") == bad
    assert rejection(node, name, listener, level, user="unknown", password=PASSWORD) == bad
    assert rejection(node, name, listener, level, user="ann", password=issuer.token("ann", expires_in=-600)) == bad
    assert rejection(node, name, listener, level) == missing
    assert_is(login(node, name, listener, level), "ann")
    assert_is(connect(node, name + "t", listener, level, user="", password=issuer.token("tom")), "tom")


@everywhere
def test_bans_are_checked(node, name, listener, level):
    assert rejection(node, name, listener, level, user="banned", password=PASSWORD) == code(level, 0x8A, 5)
    assert rejection(node, "banned-id", listener, level, user="ann", password=PASSWORD) == code(level, 0x8A, 5)


@everywhere
def test_a_rejected_connect_takes_nothing_over(node, name, listener, level):
    owner = login(node, name, clean=False)
    assert owner.subscribe(f"home/ann/{name}") == [1]
    denied = code(level, 0x87, 5)
    assert rejection(node, name, listener, level, user="ann", password="wrong") == code(level, 0x86, 4)
    assert rejection(node, name, listener, level, user="bob", password=PASSWORD) == denied
    assert rejection(node, name, listener, level, user="ann", password=PASSWORD, will=("home/bob/w", b"x")) == denied
    assert login(node, name + "p").publish(f"home/ann/{name}", b"still here") == 0
    assert owner.message().payload == b"still here"


@everywhere
def test_max_connections_is_checked(node, listener, level):
    # Each case takes over the one connection that the user may have.
    holder = login(node, "limited-1", listener, level, user="limited")
    assert rejection(node, "limited-2", listener, level, user="limited", password=PASSWORD) == code(level, 0x97, 3)
    holder.ping()


@everywhere
def test_the_client_id_pattern_is_checked(strict, name, listener, level):
    against = code(level, 0x85, 2)
    assert rejection(strict, f"bob:{name}", listener, level, user="ann", password=PASSWORD) == against
    assert rejection(strict, f"ann:{name}", listener, level) == against
    login(strict, f"ann:{name}", listener, level).ping()


@everywhere
def test_rules_are_checked(node, name, listener, level):
    client = login(node, name, listener, level)
    assert client.subscribe("home/bob/#") == [code(level, 0x87, 0x80)]
    client.publish("home/bob/x", b"dropped", qos=0)
    client.ping()
    if level == 5:
        assert [client.publish("home/bob/x", b"no", qos) for qos in (1, 2)] == [0x87, 0x87]
    else:
        client.send(client.publish_packet("home/bob/x", b"no"))
        assert client.read() is None


@on_each_listener
def test_an_unknown_method_is_rejected(node, name, listener):
    for method in ("PLAIN", "scram-sha-256"):
        client = dial(node, listener)
        client.send(connect_packet(name, 5, user="ann", password=PASSWORD, properties=auth_properties(method, b"")))
        assert client.expect(CONNACK)[1] == 0x8C


@pytest.mark.long
def test_a_full_hash_queue_is_busy_until_those_who_wait_have_left(make_secured, tmp_path):
    node = make_secured("mqtt-login-busy", {"mainstem.auth.threads": 1, "mqtt.connect.timeout.ms": 600_000})
    salt, digest = (base64.b64encode(bytes(size)).decode() for size in (12, 64))
    (tmp_path / "passwords").write_text(f"slow:$7$1000000${salt}${digest}\n")
    node.cli("user", "import", "--mosquitto", tmp_path / "passwords")
    waiting = []

    def attempt(listener="mqtt", level=5):
        waiting.append(dial(node, listener, level))
        waiting[-1].send(connect_packet("", level, user="slow", password=bytes(65_000)))
        return waiting[-1]

    def answer(listener, level):
        # Every finished hash frees a place, and a client that gets one is not answered.
        for _ in range(4):
            attempt()
        client = attempt(listener, level)
        client.socket.settimeout(1)
        with contextlib.suppress(TimeoutError):
            return client.expect(CONNACK)[1]

    # The queue holds 32 MiB of passwords.
    for _ in range(530):
        attempt()
    for where in EVERYWHERE:
        assert until(lambda where=where: answer(*where), "a CONNACK", LIMIT_S) == code(where[1], 0x89, 3)
    for client in waiting:
        client.close()
    until(lambda: node.metric("mainstem_auth_queue") == 0, "abandoned logins leave the queue")
    node.stop()


def test_a_failure_is_late_audited_and_does_not_tell_which_part_was_wrong(strict, name):
    texts = set()
    for user, password in (("ann", "wrong"), ("ann", None), (name, PASSWORD), ("ANONYMOUS", ""), (None, PASSWORD)):
        began = time.monotonic()
        client = connect(strict, name, user=user, password=password)
        assert client.reason == 0x86
        assert time.monotonic() - began >= 0.099
        texts.add(properties_of(client.connack[2:])[REASON_STRING])
    assert len(texts) == 1
    strict.audited(event="login_failed", protocol="mqtt", principal=f"User:{name}")


# === certificates, tokens, anonymous clients ===


@pytest.mark.parametrize("listener", TLS_LISTENERS)
@pytest.mark.parametrize("level", [4, 5])
def test_a_certificate_names_the_user(node, name, listener, level):
    certificate = node.authority.issue("CN=carl,O=Acme")
    assert_is(connect(node, name, listener, level, certificate, user="ann", password="ignored"), "carl")
    for subject, expected in (("admin", (0x86, 4)), ("ANONYMOUS", (0x86, 4)), ("banned", (0x8A, 5))):
        certificate = node.authority.issue(f"CN={subject}")
        assert rejection(node, name + "x", listener, level, certificate=certificate) == code(level, *expected)


def test_a_token_comes_with_its_subject_or_without_a_name(node, issuer, name):
    token = issuer.token("tom")
    assert_is(connect(node, name, password=token), "tom")
    assert_is(connect(node, name, user="tom", password=token), "tom")
    assert rejection(node, name, user="ann", password=token) == 0x86


def test_only_a_client_without_credentials_is_anonymous(strict, name):
    client = connect(strict, f"ANONYMOUS:{name}")
    assert (client.publish("public/a", b"x"), client.publish("private/a", b"x")) == (0, 0x87)
    assert rejection(strict, "", user="ann", password="wrong") == 0x86
    assert rejection(strict, "", password="wrong") == 0x86


def test_an_assigned_client_id_fits_the_pattern(strict):
    clients = [login(strict, ""), login(strict, ""), connect(strict, "")]
    ids = [properties_of(client.connack[2:])[ASSIGNED_CLIENT_ID].decode() for client in clients]
    assert [each.split(":")[0] for each in ids] == ["ann", "ann", "ANONYMOUS"]
    clients[0].ping()
    login(strict, ids[0])
    assert last_words(clients[0]) == 0x8E


def test_a_name_with_the_separator_has_no_client_id(strict):
    for client_id in ("ann:b:1", ""):
        assert rejection(strict, client_id, user="ann:b", password=PASSWORD) == 0x85


# === enhanced authentication ===


def scram_login(node, client_id, listener="mqtt", method=METHODS[0]):
    client, scram = dial(node, listener), Scram("ann", PASSWORD, method)
    client.send(scram.connect_packet(client_id))
    client.send(scram.answer(client))
    connack = client.expect(CONNACK)
    assert connack[1] == 0
    scram.check_success(connack[2:])
    return client


@on_each_listener
@pytest.mark.parametrize("method", METHODS)
def test_scram_logs_in_and_again_while_other_packets_flow(node, name, listener, method):
    client = scram_login(node, name, listener, method)
    for _ in range(2):
        scram = Scram("ann", PASSWORD, method)
        client.send(auth_packet(RE_AUTHENTICATE, method, scram.first))
        proof = scram.answer(client)
        assert_is(client, "ann")
        client.send(proof)
        success = client.expect(AUTH)
        assert success[0] == 0
        scram.check_success(success[1:])
    client.ping()


@on_each_listener
def test_scram_rejects_a_wrong_password_an_unknown_user_and_a_ban(node, name, listener):
    for user, password, expected in (("ann", "wrong", 0x86), ("unknown", PASSWORD, 0x86), ("banned", PASSWORD, 0x8A)):
        client, scram = dial(node, listener), Scram(user, password)
        client.send(scram.connect_packet(name))
        client.send(scram.answer(client))
        assert client.expect(CONNACK)[1] == expected


def test_scram_and_a_certificate_must_name_the_same_user(node, name):
    for subject, expected in (("ann", 0), ("bob", 0x87)):
        client, scram = dial(node, "mqtt_tls", 5, node.authority.issue(f"CN={subject}")), Scram("ann", PASSWORD)
        client.send(scram.connect_packet(name))
        client.send(scram.answer(client))
        assert client.expect(CONNACK)[1] == expected


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        (auth_packet(CONTINUE, METHODS[1], b"c=biws"), 0x82),
        (auth_packet(RE_AUTHENTICATE, METHODS[0], b"n,,n=ann,r=x"), 0x82),
        (auth_packet(0, METHODS[0], b"c=biws"), 0x82),
        (packet(0xF0, bytes([CONTINUE, 0])), 0x82),
        (packet(0xC0), 0x82),
        (b"\x32", 0x82),
        (b"\xf0\xff\xff\x01", 0x95),
        (auth_packet(CONTINUE, METHODS[0], b"nonsense"), 0x86),
    ],
    ids=["other-method", "again", "success", "no-method", "ping", "publish", "huge", "nonsense"],
)
def test_a_challenge_takes_only_its_answer(node, name, answer, expected):
    client, scram = dial(node), Scram("ann", PASSWORD)
    client.send(scram.connect_packet(name))
    scram.answer(client)
    client.send(answer)
    assert client.expect(CONNACK)[1] == expected
    assert client.read() is None


def test_a_client_may_leave_during_the_exchange(node, name):
    client, scram = dial(node), Scram("ann", PASSWORD)
    client.send(scram.connect_packet(name))
    scram.answer(client)
    client.send(packet(0xE0))
    assert client.read() is None


def test_reauthentication_must_prove_the_same_user(node, name):
    for user, password in (("ann", "wrong"), ("bob", PASSWORD)):
        client, scram = scram_login(node, name), Scram(user, password)
        client.send(auth_packet(RE_AUTHENTICATE, scram.method, scram.first))
        client.send(scram.answer(client))
        assert last_words(client) == 0x87


def test_auth_out_of_turn_is_a_protocol_error(node, name):
    first = Scram("ann", PASSWORD).first
    again = auth_packet(RE_AUTHENTICATE, METHODS[0], first)
    for sent in (auth_packet(CONTINUE, METHODS[0], first), auth_packet(RE_AUTHENTICATE, METHODS[1], first), again * 2):
        client = scram_login(node, name)
        client.send(sent)
        assert last_words(client) == 0x82
    client = login(node, name)
    client.send(again)
    assert last_words(client) == 0x82


# === before the login ===


@on_each_listener
def test_packets_behind_a_login_wait_for_its_result(node, name, listener):
    topic = f"home/ann/{name}"
    watcher = login(node, name + "w")
    watcher.subscribe(topic)
    for password, payload, expected in (("wrong", b"forged", 0x86), (PASSWORD, b"first" * 20_000, 0)):
        client = dial(node, listener)
        client.send(connect_packet(name, 5, user="ann", password=password) + client.publish_packet(topic, payload))
        assert client.expect(CONNACK)[1] == expected
    client.expect_answers(PUBACK, [1])
    client, scram = dial(node, listener), Scram("ann", PASSWORD)
    client.send(scram.connect_packet(name))
    client.send(scram.answer(client) + client.publish_packet(topic, b"second"))
    assert client.expect(CONNACK)[1] == 0
    assert [watcher.message().payload for _ in range(2)] == [b"first" * 20_000, b"second"]


@on_each_listener
def test_a_huge_length_is_closed_at_once(node, listener):
    client = dial(node, listener)
    client.socket.settimeout(8)
    client.send(b"\x10\xff\xff\xff\x7f")
    assert last_words(client) is None


def test_the_time_limit_covers_every_step_of_a_login(strict):
    clients = []
    for listener in LISTENERS:
        silent, partial, challenged = (dial(strict, listener) for _ in range(3))
        partial.send(connect_packet("ann:1", 5)[:-1])
        scram = Scram("ann", PASSWORD)
        challenged.send(scram.connect_packet("ann:1"))
        scram.answer(challenged)
        clients += [silent, partial, challenged]
    chatty, deadline = dial(strict, "mqtt_ws"), time.monotonic() + LIMIT_S
    with contextlib.suppress(ConnectionError):
        while time.monotonic() < deadline:
            chatty.socket.sendall(frame_header(0) * 10_000)
    assert time.monotonic() < deadline, "empty frames keep a connection open"
    assert [last_words(client) for client in clients] == [None] * len(clients)
    strict.wait_metric(len(clients) + 1, "mainstem_mqtt_disconnects_total", reason="connect_timeout")


def mapped_bytes(node):
    """Unlike resident memory, this also counts what is allocated and never written."""
    status = Path(f"/proc/{node.process.pid}/status").read_text()
    return int(status.split("VmData:")[1].split()[0]) << 10


def test_claimed_lengths_take_no_memory(node, name):
    # A CONNECT of 311,296 bytes, in a frame of 16 MB.
    start = b"\x10\x80\x80\x13\x00\x04MQTT"
    before = mapped_bytes(node)
    clients = [dial(node, each) for each in LISTENERS for _ in range(10 if each in TLS_LISTENERS else 190)]
    for client in clients:
        client.socket.sendall(frame_header(16_000_000) + start if client.is_websocket else start)
    login(node, name).ping()
    assert mapped_bytes(node) - before < len(clients) * 311_296 / 2
    for client in clients:
        client.close()


# === TLS and real clients ===


@pytest.mark.parametrize("listener", TLS_LISTENERS)
def test_the_end_of_a_large_message_is_flushed(node, name, listener):
    client, payload = login(node, name, listener), bytes(range(256)) * 7000
    client.subscribe(f"home/ann/{name}", qos=0)
    publisher = login(node, name + "p", listener)
    for _ in range(4):
        assert publisher.publish(f"home/ann/{name}", payload) == 0
    assert all(client.message().payload == payload for _ in range(4))


def test_a_websocket_ping_is_answered_under_tls(node, name):
    client = login(node, name, "mqtt_wss")
    client.socket.sendall(frame_header(2, PING) + b"hi")
    assert client.stream.raw.frames.read(4) == b"\x8a\x02hi"
    client.send(packet(0xC0))
    client.expect(PINGRESP)


@pytest.fixture(params=["password", "certificate", "token"])
def credentials(request, node, issuer):
    """Those of ann, as mqtt_login.js takes them."""
    if request.param == "certificate":
        return {"certificate": str(node.authority.issue("CN=ann"))}
    return {"username": "ann", "password": PASSWORD if request.param == "password" else issuer.token("ann")}


@pytest.mark.parametrize(("listener", "version"), [("mqtt_tls", paho.MQTTv311), ("mqtt_wss", paho.MQTTv5)])
def test_paho(node, name, credentials, listener, version):
    transport = "websockets" if listener == "mqtt_wss" else "tcp"
    client = paho.Client(paho.CallbackAPIVersion.VERSION2, name, protocol=version, transport=transport)
    client.tls_set_context(node.tls_context(credentials.get("certificate")))
    client.username_pw_set(credentials.get("username"), credentials.get("password"))
    topic, arrived = f"home/ann/{name}", threading.Event()
    client.on_connect = lambda *_: client.subscribe(topic, 1)
    client.on_subscribe = lambda *_: client.publish(topic, b"hello", 1)
    client.on_message = lambda *_: arrived.set()
    client.connect("localhost", node.ports[listener])
    client.loop_start()
    try:
        assert arrived.wait(LIMIT_S)
    finally:
        client.disconnect()
        stop_loop(client)


def mqtt_js(node, listener, topic, credentials):
    url = f"{'wss' if listener == 'mqtt_wss' else 'mqtts'}://{node.listener(listener)}"
    command = process.node("mqtt_login.js", url, str(node.ca), topic, json.dumps(credentials))
    done = subprocess.run(command, capture_output=True, timeout=LIMIT_S, env=process.node_environment(), check=True)
    return json.loads(done.stdout)


@pytest.mark.parametrize("listener", TLS_LISTENERS)
def test_mqtt_js(node, name, credentials, listener):
    assert mqtt_js(node, listener, f"home/ann/{name}", credentials) == {"payload": "hello"}


def test_mqtt_js_with_scram(node, name):
    topic, credentials = f"home/ann/{name}", {"username": "ann", "password": PASSWORD}
    for listener, method in zip(TLS_LISTENERS, METHODS, strict=True):
        assert mqtt_js(node, listener, topic, {**credentials, "scram": method}) == {"payload": "hello"}
    assert mqtt_js(node, "mqtt_wss", topic, {**credentials, "password": "wrong", "scram": METHODS[0]}) == {"code": 0x86}


def test_mosquitto_clients(node, name, credentials):
    def run(program, *arguments):
        server = ["-h", "localhost", "-p", str(node.ports["mqtt_tls"]), "--cafile", str(node.ca)]
        command = [program, *server, "-t", f"home/ann/{name}", "-q", "1", *arguments]
        return subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S, check=False)

    if certificate := credentials.get("certificate"):
        who = ["--cert", certificate, "--key", certificate]
    else:
        who = ["-u", credentials["username"], "-P", credentials["password"]]
    assert "not authorised" in run("mosquitto_pub", "-m", "no").stderr
    assert run("mosquitto_pub", *who, "-r", "-m", "hello").returncode == 0
    assert run("mosquitto_sub", *who, "-V", "mqttv5", "-C", "1").stdout == "hello\n"
