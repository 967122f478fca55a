"""The login of a Kafka connection, request by request: SASL's states, re-authentication, and the bounds before it."""

import contextlib
import struct
import time

import pytest

from differential.batches import Record, batch
from differential.cases.shapes import named, position, records
from harness.kafka_connection import (
    Closed,
    KafkaConnection,
    create_topic,
    errors,
    logged_in,
    scram_final,
    scram_first,
    values,
)
from harness.tokens import Issuer
from harness.wait import let_pass

UNSUPPORTED_MECHANISM, ILLEGAL_STATE, FAILED = 33, 34, 58
MECHANISMS = ["PLAIN", "SCRAM-SHA-256", "OAUTHBEARER"]
PASSWORD = "correct horse"
REAUTH_S, LOGIN_S, LOGIN_BYTES_MAX = 2, 3, 65_536


@pytest.fixture(scope="module")
def issuer(tmp_path_factory):
    return Issuer(tmp_path_factory.mktemp("issuer"))


def start(make_secured, name, settings):
    node = make_secured(name, settings)
    for user in ("alice", "bob"):
        node.add_user(user, PASSWORD)
        node.allow(f"User:{user}", "describe", "--topic", user)
    return node


@pytest.fixture(scope="module")
def node(make_secured, issuer):
    node = start(make_secured, "kafka-login", {**issuer.settings, "sasl.enabled.mechanisms": ",".join(MECHANISMS)})
    yield node
    node.stop()


@pytest.fixture(scope="module")
def hurried(make_secured):
    """A node with short times and little request memory."""
    settings = {
        "connections.max.reauth.ms": REAUTH_S * 1000,
        "mainstem.auth.timeout.ms": LOGIN_S * 1000,
        "queued.max.request.bytes": 1 << 20,
    }
    node = start(make_secured, "kafka-login-hurried", settings)
    yield node
    node.stop()


@pytest.fixture
def connection(node):
    with KafkaConnection(node.ports["sasl"]) as connection:
        yield connection


def user_of(connection):
    """Which of the two users the connection is, by the topic that it may describe."""
    found = connection.call("Metadata v12", topics=named("alice", "bob"), allow_auto_topic_creation=False)
    return next((topic["name"] for topic in found["topics"] if topic["error_code"] != 29), None)


def bearer(token):
    return f"n,,\x01auth=Bearer {token}\x01\x01".encode()


@pytest.mark.parametrize("version", [0, 1, 2])
def test_sasl_authenticate_logs_in_once(connection, version):
    assert connection.call("ApiVersions v0")["error_code"] == 0
    response = connection.plain("alice", PASSWORD, version)
    assert (response["error_code"], response.get("session_lifetime_ms", 0)) == (0, 0)
    assert connection.call("SaslHandshake v1", mechanism="PLAIN")["error_code"] == ILLEGAL_STATE
    again = connection.call(f"SaslAuthenticate v{version}", auth_bytes=f"\0bob\0{PASSWORD}".encode())
    assert again["error_code"] == ILLEGAL_STATE
    assert user_of(connection) == "alice"


@pytest.mark.parametrize(("password", "code"), [(PASSWORD, 0), ("wrong", FAILED)])
def test_scram_takes_an_authzid_that_the_last_message_leaves_out_as_franz_go_does(connection, password, code):
    challenge = connection.authenticate("SCRAM-SHA-256", scram_first("bob").replace(b"n,,", b"n,a=bob,"))
    proof = scram_final("bob", password, challenge["auth_bytes"])
    assert connection.call("SaslAuthenticate v2", auth_bytes=proof)["error_code"] == code
    assert code or user_of(connection) == "bob"


def test_handshake_version_0_is_followed_by_raw_tokens(node, connection):
    assert connection.call("SaslHandshake v0", mechanism="SCRAM-SHA-256") == {"error_code": 0, "mechanisms": MECHANISMS}
    connection.send_frame(scram_first("bob"))
    connection.send_frame(scram_final("bob", PASSWORD, connection.read_frame()))
    assert connection.read_frame().startswith(b"v=")
    assert user_of(connection) == "bob"
    for password, expected in ((PASSWORD, contextlib.nullcontext()), ("wrong", pytest.raises(Closed))):
        with KafkaConnection(node.ports["sasl"]) as plain, expected:
            plain.call("SaslHandshake v0", mechanism="PLAIN")
            plain.send_frame(f"\0alice\0{password}".encode())
            assert plain.read_frame() == b""
            assert user_of(plain) == "alice"


@pytest.mark.parametrize("mechanism", ["GSSAPI", "SCRAM-SHA-512", "plain", ""])
def test_a_mechanism_that_is_not_enabled_gets_the_list(connection, mechanism):
    response = connection.call("SaslHandshake v1", mechanism=mechanism)
    assert response == {"error_code": UNSUPPORTED_MECHANISM, "mechanisms": MECHANISMS}
    assert connection.is_closed()


def test_a_wrong_password_and_an_unknown_user_get_the_same_late_answer(node):
    answers = []
    for user in ("alice", "nobody"):
        with KafkaConnection(node.ports["sasl"]) as connection:
            began = time.monotonic()
            answers.append(connection.plain(user, "not-her-password"))
            assert time.monotonic() - began >= 0.1 and connection.is_closed()
    assert answers[0] == answers[1] and answers[0]["error_code"] == FAILED
    node.audited(event="login_failed", protocol="kafka", principal="User:nobody")
    assert "not-her-password" not in node.log_path.read_text() + node.audit_path.read_text()


def test_a_request_behind_a_failed_login_is_not_served(node, connection):
    connection.call("SaslHandshake v1", mechanism="PLAIN")
    connection.send("SaslAuthenticate v2", auth_bytes=b"\0admin\0wrong")
    connection.send("Metadata v12", topics=named("smuggled"))
    assert connection.receive()["error_code"] == FAILED and connection.is_closed()
    with logged_in(node) as admin:
        assert "smuggled" not in values(admin.call("Metadata v12", topics=None), "name")


@pytest.mark.parametrize(
    ("what", "code"), [("SaslHandshake v1", ILLEGAL_STATE), ("ApiVersions v0", ILLEGAL_STATE), ("Metadata v12", None)]
)
def test_only_sasl_authenticate_continues_an_exchange(connection, what, code):
    assert connection.authenticate("SCRAM-SHA-256", scram_first("alice"))["error_code"] == 0
    connection.send(what)
    assert code is None or connection.receive()["error_code"] == code
    assert connection.is_closed()


def test_sasl_authenticate_needs_a_handshake(connection):
    connection.send("SaslAuthenticate v2", auth_bytes=f"\0alice\0{PASSWORD}".encode())
    assert connection.is_closed()


def test_a_certificate_names_the_user_of_an_ssl_listener_only(node):
    certified = node.tls_context(node.authority.issue("CN=alice,O=Acme"))
    clients = [("ssl", certified, "alice"), ("ssl", node.tls_context(), None), ("anonymous", None, None)]
    for listener, tls, user in clients:
        with KafkaConnection(node.ports[listener], tls) as connection:
            assert connection.call("SaslHandshake v1", mechanism="PLAIN")["error_code"] == ILLEGAL_STATE
            assert user_of(connection) == user
    for listener, tls in (("kafka", certified), ("ssl", node.tls_context(node.authority.issue("CN=admin")))):
        with KafkaConnection(node.ports[listener], tls) as connection, pytest.raises(Closed):
            user_of(connection)


def test_the_end_of_a_large_response_arrives_through_tls(node):
    with KafkaConnection(node.ports["kafka"], node.tls_context()) as connection:
        connection.plain("admin", node.admin_password)
        create_topic(connection, "large")
        data = batch(Record(value=bytes(1_000_000)))
        for _ in range(12):
            assert not errors(connection.call("Produce v9", **records("large", data)))
        connection.send("Fetch v12", **position("large", partition_max_bytes=50 << 20))
        let_pass(0.3, "the socket's buffers fill, so that TLS has to keep bytes")
        assert sum(map(len, values(connection.receive(), "records"))) == 12 * len(data)


def test_a_bad_token_gets_the_error_challenge_and_then_fails(connection, issuer):
    challenge = connection.authenticate("OAUTHBEARER", bearer(issuer.token("alice", aud="other")))
    assert challenge["error_code"] == 0 and b"invalid_token" in challenge["auth_bytes"]
    assert connection.call("SaslAuthenticate v2", auth_bytes=b"\x01")["error_code"] == FAILED


def test_an_expired_token_closes_a_parked_fetch_unless_it_was_renewed(node, connection, issuer):
    node.allow("User:bob", "read", "--topic", "expiring")
    with logged_in(node) as admin:
        create_topic(admin, "expiring")
    token = bearer(issuer.token("bob", expires_in=3))
    with KafkaConnection(node.ports["sasl"]) as renewed:
        for one in (connection, renewed):
            assert 0 < one.authenticate("OAUTHBEARER", token)["session_lifetime_ms"] <= 3500
        assert renewed.authenticate("OAUTHBEARER", bearer(issuer.token("bob")))["session_lifetime_ms"] > 3_000_000
        connection.send("Fetch v12", min_bytes=1, max_wait_ms=60_000, **position("expiring"))
        assert connection.is_closed()
        let_pass(0.1, "the first token has expired for both")
        assert user_of(renewed) == "bob"


def test_after_the_session_lifetime_only_a_reauthentication_is_served(hurried):
    with logged_in(hurried, "alice", PASSWORD) as late, logged_in(hurried, "alice", PASSWORD) as renewed:
        let_pass(REAUTH_S + 0.1, "the session lifetime")
        assert renewed.plain("alice", PASSWORD)["session_lifetime_ms"] == REAUTH_S * 1000
        assert user_of(renewed) == "alice"
        with pytest.raises(Closed):
            user_of(late)


@pytest.mark.parametrize(
    ("mechanism", "token"),
    [("PLAIN", f"\0bob\0{PASSWORD}".encode()), ("PLAIN", b"\0alice\0wrong"), ("SCRAM-SHA-256", scram_first("alice"))],
    ids=["other user", "wrong password", "other mechanism"],
)
def test_a_reauthentication_that_differs_closes_the_connection(hurried, mechanism, token):
    with logged_in(hurried, "alice", PASSWORD) as connection:
        assert connection.authenticate(mechanism, token)["error_code"] == FAILED
        assert connection.is_closed()


@pytest.mark.parametrize("length", [LOGIN_BYTES_MAX + 1, 100 << 20, 2**31 - 1, -1])
@pytest.mark.parametrize("handshake", [None, 0, 1])
def test_a_large_frame_before_login_is_closed_at_its_length(node, connection, handshake, length):
    if handshake is not None:
        connection.call(f"SaslHandshake v{handshake}", mechanism="PLAIN")
    before = node.metric("mainstem_kafka_closed_total", reason="malformed")
    connection.socket.sendall(struct.pack(">i", length))
    assert connection.is_closed()
    node.wait_metric(before + 1, "mainstem_kafka_closed_total", reason="malformed")


def test_connections_without_login_hold_no_request_memory_and_are_closed_in_time(hurried):
    with contextlib.ExitStack() as stack:
        # Together they claim four times the request memory, and some send nothing at all.
        stalled = [stack.enter_context(KafkaConnection(hurried.ports["sasl"])) for _ in range(70)]
        for connection in stalled[:64]:
            connection.socket.sendall(struct.pack(">i", LOGIN_BYTES_MAX) + bytes(LOGIN_BYTES_MAX - 1))
        admin = stack.enter_context(logged_in(hurried))
        assert not errors(admin.call("Metadata v12", topics=[]))
        # It was served while the others were still there.
        stalled[0].socket.setblocking(False)
        with pytest.raises(BlockingIOError):
            stalled[0].socket.recv(1)
        assert all(connection.is_closed() for connection in stalled[1:])


def test_api_versions_does_not_extend_the_time_to_log_in(hurried):
    deadline = time.monotonic() + LOGIN_S + 15
    with KafkaConnection(hurried.ports["sasl"]) as connection, pytest.raises(Closed):
        while time.monotonic() < deadline:
            connection.call("ApiVersions v0")
            let_pass(0.2, "the time to log in runs out")
