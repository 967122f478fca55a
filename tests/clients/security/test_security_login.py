"""Logins: SCRAM, tokens and key sets, stored users over time, and storms."""

import base64
import contextlib
import hashlib
import http.server
import json
import re
import resource
import socket
import ssl
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness.broker import binary
from harness.mqtt_auth import CONTINUE, DATA, Scram, auth_packet, connect, dial, properties_of
from harness.packet_client import AUTH, CONNACK, connect_packet
from harness.secured import ADMIN, SecuredNode, basic
from harness.secured_cluster import KafkaLogin, SecuredCluster
from harness.tokens import ALGORITHMS, AUDIENCE, Issuer
from harness.wait import until

BAD_CREDENTIALS = 0x86
SERVER_BUSY = 0x89
JWKS_URL = "sasl.oauthbearer.jwks.endpoint.url"
COMPACT_SOON = {"log.roll.ms": 200, "log.cleaner.backoff.ms": 50, "log.cleaner.min.cleanable.ratio": 0.01}


@pytest.fixture(scope="module")
def issuer(tmp_path_factory):
    return Issuer(tmp_path_factory.mktemp("issuer"))


@pytest.fixture(scope="module")
def node(make_secured, issuer):
    settings = {
        "super.users": "User:root;User:unborn",
        "connection.failed.authentication.delay.ms": 10,
        "mainstem.log.level": "debug",
    }
    node = make_secured("login", {**issuer.settings, **settings})
    yield node
    node.stop()


def log_in(node, user, password):
    """The reason code of an MQTT 5 CONNACK."""
    with contextlib.closing(connect(node, "", user=user, password=password)) as client:
        return client.reason


@contextlib.contextmanager
def challenged(node, scram):
    """A connection that has sent client-first, and server-first."""
    with contextlib.closing(dial(node)) as client:
        client.send(scram.connect_packet(""))
        yield client, properties_of(client.expect(AUTH)[1:])[DATA]


def finish(client, scram, final):
    client.send(auth_packet(CONTINUE, scram.method, final))
    return client.expect(CONNACK)[1]


def log_in_by_scram(node, user, password):
    scram = Scram(user, password)
    with challenged(node, scram) as (client, challenge):
        return finish(client, scram, scram.final(challenge))


def salt_of(node, user):
    with challenged(node, Scram(user, "")) as (_, challenge):
        return challenge.split(b",")[1]


def post(node, path, body, login=None):
    """The status of a change through admin HTTP."""
    headers = {**basic(*(login or (ADMIN, node.admin_password))), "Content-Type": "application/json"}
    return node.request("POST", f"/api/v1{path}", headers, json.dumps(body).encode(), limit_s=30)[0]


def imported(name, password):
    salt = b"twelve bytes"
    parts = (base64.b64encode(part).decode() for part in (salt, hashlib.sha512(password.encode() + salt).digest()))
    return {"name": name, "hash": "$6$" + "$".join(parts)}


def compactions(nodes):
    return sum(len(re.findall("partition compacted.*__mainstem_users", node.log_path.read_text())) for node in nodes)


def compact_users(nodes):
    """Changes a user until two compactions have ended, since the first may have begun earlier."""
    for turn in range(2):
        before = compactions(nodes)

        def is_compacted(before=before):
            assert post(nodes[0], "/users/import", {"users": [imported("filler", str(time.time()))]}) == 200
            return compactions(nodes) > before

        until(is_compacted, f"compaction {turn}", 60, 0.1)


# === SCRAM ===


@pytest.mark.parametrize("method", ["SCRAM-SHA-256", "SCRAM-SHA-512"])
def test_a_scram_exchange_cannot_be_replayed(node, method):
    name = f"replay-{method}"
    scram = Scram(name, node.add_user(name), method)
    with challenged(node, scram) as (client, recorded):
        final = scram.final(recorded)
        assert finish(client, scram, final) == 0
    with challenged(node, scram) as (client, challenge):
        assert challenge != recorded
        assert finish(client, scram, final) == BAD_CREDENTIALS
    with challenged(node, scram) as (client, challenge):
        renewed = final.replace(recorded.split(b",")[0], challenge.split(b",")[0])
        assert finish(client, scram, renewed) == BAD_CREDENTIALS
    node.audited(event="login_failed", principal=f"User:{name}")


def test_a_password_that_changes_during_scram_fails(node):
    scram = Scram("midway", node.add_user("midway"))
    with challenged(node, scram) as (client, challenge):
        node.cli("user", "passwd", "midway")
        assert finish(client, scram, scram.final(challenge)) == BAD_CREDENTIALS


# === tokens ===


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_a_token_of_each_algorithm_logs_in(node, issuer, algorithm):
    assert log_in(node, None, issuer.token("bearer", algorithm)) == 0


def test_cognitos_access_token_names_its_client_instead_of_an_audience(node, issuer):
    assert log_in(node, None, issuer.token("bearer", aud=None, client_id=AUDIENCE, token_use="access")) == 0


def test_forged_tokens_are_rejected(node, issuer):
    def status(token):
        return node.request("GET", "/api/v1/users", {"Authorization": f"Bearer {token}"})[0]

    assert status(issuer.token("root")) == 200
    reserved = {name: issuer.token(name) for name in (ADMIN, "ANONYMOUS", "*", "")}
    for fault, token in {**issuer.forgeries("root"), **reserved}.items():
        assert (log_in(node, None, token), status(token)) == (BAD_CREDENTIALS, 401), fault
    node.audited(event="login_failed", principal="User:root", protocol="admin")


def test_a_new_key_works_at_once_and_a_bad_key_set_changes_nothing(make_secured, tmp_path):
    issuer = Issuer(tmp_path)
    node = make_secured("rotation", issuer.settings)
    old = issuer.token("a")
    issuer.rotate(keep_old=True)
    new = issuer.token("a")
    assert (log_in(node, None, new), log_in(node, None, old)) == (0, 0)

    issuer.path.write_text('{"keys": [')
    until(lambda: "failed to reload the JWKS" in node.log_path.read_text(), "the warning")
    assert str(issuer.path) in node.log_path.read_text()
    assert (log_in(node, None, new), log_in(node, None, old)) == (0, 0)

    issuer.path.write_text(json.dumps({"keys": [{"kty": "RSA", "n": "!"}, *issuer.keys.public()]}))
    until(lambda: log_in(node, None, old) == BAD_CREDENTIALS, "the withdrawn key to fail")
    assert log_in(node, None, new) == 0
    until(lambda: "key 1: `n` is missing" in node.log_path.read_text(), "the warning about the unusable key")

    issuer.publish()
    until(lambda: log_in(node, None, new) == BAD_CREDENTIALS, "the last key to fail")
    node.stop()


def failed_start(node):
    done = subprocess.run(node.command(), capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode != 0
    return done.stderr


def test_a_bad_key_set_or_password_file_stops_the_start(tmp_path):
    issuer = Issuer(tmp_path)
    node = SecuredNode(tmp_path / "node", issuer.settings)
    issuer.path.write_text('{"keys": []}')
    assert f"{JWKS_URL}: {issuer.path.as_uri()}: no signing key" in failed_start(node)
    (node.home / "admin.password").write_text("\nsecond line\n")
    assert "admin.password: the first line is empty" in failed_start(node)


@contextlib.contextmanager
def key_server(issuer, certificate=None, moved=None):
    """Serves the key set on loopback, over HTTPS with a certificate; yields its URL and the paths asked for.
    It redirects to `moved`, if given, and responds with 503 while the set has no file.
    """
    requests = []

    class Keys(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            requests.append(self.path)
            body = issuer.path.read_bytes() if issuer.path.exists() and not moved else b""
            self.send_response(302 if moved else 200 if body else 503)
            if moved:
                self.send_header("Location", moved)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    with http.server.HTTPServer(("127.0.0.1", 0), Keys) as server:
        if certificate:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(certificate)
            server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield f"{'https' if certificate else 'http'}://127.0.0.1:{server.server_port}/keys", requests
        finally:
            server.shutdown()


def test_keys_come_only_from_a_trusted_https_server_and_are_not_fetched_for_every_token(request, tmp_path, monkeypatch):
    issuer = Issuer(tmp_path)
    node = SecuredNode(tmp_path / "node", issuer.settings)
    request.session.brokers.append(node)
    with key_server(issuer, node.home / "node.pem") as (url, requests):
        node.settings[JWKS_URL] = url
        node.start()
        assert (log_in(node, None, issuer.token("a")), requests) == (SERVER_BUSY, [])
        until(lambda: "failed to load the JWKS" in node.log_path.read_text(), "the warning")
        node.stop()

        monkeypatch.setenv("SSL_CERT_FILE", str(node.ca))
        node.start()
        assert (log_in(node, None, issuer.token("a")), requests) == (0, ["/keys"])
        issuer.rotate()
        began = time.monotonic()
        assert log_in(node, None, issuer.token("a")) == 0
        for number in range(5):
            assert log_in(node, None, issuer.keys.sign("ES256", {"sub": "a"}, kid=str(number))) == BAD_CREDENTIALS
        assert 2 <= len(requests) <= 2 + (time.monotonic() - began) // 10
    node.stop()


def test_an_issuer_behind_a_redirect_may_be_down_at_the_start(request, tmp_path, monkeypatch):
    issuer = Issuer(tmp_path)
    issuer.path.unlink()
    node = SecuredNode(tmp_path / "node", issuer.settings)
    request.session.brokers.append(node)
    monkeypatch.setenv("SSL_CERT_FILE", str(node.ca))
    with key_server(issuer, node.home / "node.pem") as (secure, _), key_server(issuer, moved=secure) as (plain, _):
        node.settings[JWKS_URL] = plain
        node.start()
        until(lambda: "status 503" in node.log_path.read_text(), "the warning")
        assert log_in(node, ADMIN, node.admin_password) == 0
        issuer.publish(issuer.keys)
        assert log_in(node, None, issuer.token("a")) == 0
    node.stop()


# === users ===


def test_alter_on_the_cluster_cannot_take_over_a_super_user(node):
    root, operator = ("root", node.add_user("root")), ("operator", node.add_user("operator"))
    node.allow("User:operator", "alter", "--cluster")
    assert post(node, "/users/add", {"name": "ordinary", "password": "mine"}, operator) == 200
    for path, body in [
        ("/users/passwd", {"name": "root", "password": "mine"}),
        ("/users/passwd", {"name": ADMIN, "password": "mine"}),
        ("/users/remove", {"name": "root"}),
        ("/users/add", {"name": "unborn", "password": "mine"}),
        ("/users/import", {"users": [imported("beside", "mine"), imported("root", "mine")]}),
    ]:
        assert post(node, path, body, operator) == 403, body
    assert {log_in(node, name, "mine") for name in ("root", ADMIN, "unborn", "beside")} == {BAD_CREDENTIALS}
    node.audited(event="denied", principal="User:operator", resource="user root")
    assert post(node, "/users/add", {"name": "unborn", "password": "mine"}, root) == 200
    assert post(node, "/users/passwd", {"name": ADMIN, "password": "mine"}, root) == 403


def test_the_longest_name_and_password_work_over_both_protocols(node):
    name, password = "n" * 1024, "p" * 65_535
    assert post(node, "/users/add", {"name": name, "password": password}) == 200
    assert (log_in(node, name, password), log_in(node, name, password[1:])) == (0, BAD_CREDENTIALS)
    assert log_in_by_scram(node, name, password) == 0
    assert post(node, "/users/passwd", {"name": name, "password": "pä ss"}) == 200
    with KafkaLogin(node, name, "pä ss") as login:
        assert login.code == 0
    assert post(node, "/users/add", {"name": name + "n"}) == 400
    assert post(node, "/users/passwd", {"name": name, "password": password + "p"}) == 400


def test_users_and_false_salts_survive_compaction_and_a_kill(make_secured):
    node = make_secured("durable", COMPACT_SOON)
    passwords = {name: node.add_user(name, roles=["r"]) for name in ("kept", "changed", "removed")}
    assert post(node, "/users/import", {"users": [imported("upgraded", "u"), imported("waiting", "w")]}) == 200
    assert log_in(node, "upgraded", "u") == 0
    until(lambda: log_in_by_scram(node, "upgraded", "u") == 0, "SCRAM credentials")
    node.cli("user", "passwd", "changed", "--password-stdin", stdin="new\n")
    node.cli("user", "remove", "removed")
    salts = [salt_of(node, name) for name in ("nobody", ADMIN)]
    compact_users([node])
    listed = node.cli("user", "list", "--json").stdout
    node.kill()
    (node.home / "admin.password").write_bytes(f"\ufeff{node.admin_password}\r\nignored\r\n".encode())
    node.start()

    assert node.cli("user", "list", "--json").stdout == listed
    assert [salt_of(node, name) for name in ("nobody", ADMIN)] == salts
    assert [log_in(node, *login) for login in passwords.items()] == [0, BAD_CREDENTIALS, BAD_CREDENTIALS]
    assert (log_in(node, "changed", "new"), log_in(node, "waiting", "w")) == (0, 0)
    assert log_in_by_scram(node, "upgraded", "u") == 0
    node.stop()


@pytest.fixture(scope="module")
def cluster(request):
    cluster = SecuredCluster(request.session.directory / "login-cluster", 3, COMPACT_SOON)
    request.session.brokers.extend(cluster.members)
    cluster.start()
    yield cluster.members
    cluster.stop()


def test_racing_changes_at_different_nodes_never_bring_a_password_back(cluster):
    first, second, third = cluster
    names = [f"racer-{number}" for number in range(12)]
    assert post(first, "/users/import", {"users": [imported(name, "old") for name in names]}) == 200
    with ThreadPoolExecutor(3) as pool:
        for number, name in enumerate(names):
            upgrade = pool.submit(log_in, cluster[number % 3], name, "old")
            change = pool.submit(post, second, "/users/passwd", {"name": name, "password": "new"})
            if number % 2:
                assert post(third, "/users/remove", {"name": name}) == 200
            assert upgrade.result() in (0, BAD_CREDENTIALS)
            assert change.result() in ((200, 404) if number % 2 else (200,))
        added = pool.map(lambda node: post(node, "/users/add", {"name": "contested"}), cluster)
        assert sorted(added) == [200, 409, 409]
    for node in cluster:
        # A change returns only when all before it hold on that node.
        assert post(node, "/users/passwd", {"name": "contested"}) == 200
        with ThreadPoolExecutor(len(names)) as pool:
            old, new = ([pool.submit(log_in, node, name, word) for name in names] for word in ("old", "new"))
        assert {login.result() for login in old} == {BAD_CREDENTIALS}
        assert [login.result() for login in new] == [0, BAD_CREDENTIALS] * 6
    assert len({salt_of(node, "nobody") for node in cluster}) == 1


def test_a_node_that_was_away_during_a_removal_and_compaction_never_admits_the_user(cluster):
    *others, away = cluster
    passwords = {name: away.add_user(name) for name in ("left", "stayed")}
    away.stop()
    others[0].cli("user", "remove", "left")
    passwords["came"] = others[1].add_user("came")
    compact_users(others)
    away.start()
    assert [log_in(away, *login) for login in passwords.items()] == [BAD_CREDENTIALS, 0, 0]


@pytest.mark.long
@pytest.mark.default_timers
def test_a_broker_that_cannot_load_users_is_not_ready_and_admits_only_the_bootstrap_user(request):
    cluster = SecuredCluster(request.session.directory / "login-unloaded", 1, {"process.roles": "controller"})
    holder, newcomer = (cluster.add({"process.roles": "broker"}) for _ in range(2))
    request.session.brokers.extend(cluster.nodes.values())
    cluster.members[0].start()
    password = holder.start().add_user("held")
    holder.stop()

    newcomer.launch()
    until(newcomer.banner, "the listeners", 60)
    status, _, body = newcomer.request("GET", "/readyz", {})
    assert status == 503 and b"loading users" in body
    for login, code in [((ADMIN, newcomer.admin_password), 200), (("held", password), 503)]:
        assert newcomer.request("GET", "/api/v1/users", basic(*login))[0] == code
    holder.start()
    newcomer.wait_ready()
    assert log_in(newcomer, "held", password) == 0
    cluster.stop()


def test_no_secret_reaches_the_log_the_audit_log_the_metrics_or_the_disk(node, issuer):
    generated, chosen, wrong = node.add_user("quiet-1"), node.add_user("quiet-2", "chosen-secret"), "wrong-secret"
    hashed = imported("quiet-3", "imported-secret")
    assert post(node, "/users/import", {"users": [hashed]}) == 200
    tokens = [issuer.token("quiet-4"), issuer.token("quiet-5", iss="other")]
    for user, password in [("quiet-1", generated), ("quiet-2", chosen), ("quiet-3", "imported-secret")]:
        assert [log_in(node, user, password), log_in(node, user, wrong)] == [0, BAD_CREDENTIALS]
        with KafkaLogin(node, user, wrong) as login:
            assert login.code == 58
    assert [log_in(node, None, token) for token in tokens] == [0, BAD_CREDENTIALS]
    assert log_in(node, "x" * 60_000, wrong) == BAD_CREDENTIALS
    node.audited(event="login_failed", principal="User:" + "x" * 256)

    command = [binary(), "config", "show", "--config", str(node.config)]
    shown = subprocess.run(command, capture_output=True, timeout=60, check=True).stdout
    visible = node.log_path.read_bytes() + node.audit_path.read_bytes() + node.get("/metrics")[2] + shown
    stored = b"".join(path.read_bytes() for path in node.data_dir.rglob("*.log"))
    assert b"quiet-5" in visible and b"quiet-2" in stored
    assert hashed["hash"][-40:].encode() not in visible
    signatures = [token[-40:] for token in tokens]
    for secret in [generated, chosen, wrong, "imported-secret", node.admin_password, *signatures]:
        assert secret.encode() not in visible + stored, secret


# === storms ===


@pytest.mark.long
def test_ten_thousand_logins_at_once_hold_up_neither_traffic_nor_other_logins(make_secured):
    count, hard = 10_000, resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    patient = {"mqtt.connect.timeout.ms": 120_000, "mainstem.auth.pending.max": 2 * count}
    node = make_secured("storm", {"mainstem.auth.threads": 1, **patient})
    logins = [("generated", node.add_user("generated")), ("chosen", node.add_user("chosen", "chosen"))]
    publisher = connect(node, "publisher", user=ADMIN, password=node.admin_password)
    assert publisher.publish("storm/a", b"first") == 0

    with contextlib.ExitStack() as storm:
        address = (node.host, node.ports["mqtt"])
        clients = [storm.enter_context(socket.create_connection(address, 60, ("127.0.0.2", 0))) for _ in range(count)]
        for number, client in enumerate(clients):
            client.sendall(connect_packet(f"storm-{number}", user=f"storm-{number}", password="wrong"))
        until(lambda: node.metric("mainstem_auth_queue") > count / 2, "a long queue")
        latencies_s = []
        for _ in range(200):
            began = time.monotonic()
            assert publisher.publish("storm/a", b"x") == 0
            latencies_s.append(time.monotonic() - began)
        assert [log_in(node, *login) for login in logins] == [0, 0]
        # All of that has overtaken the storm.
        assert node.metric("mainstem_auth_queue") > count / 10
        print(f"latency: median {sorted(latencies_s)[100]:.4f} s, maximum {max(latencies_s):.4f} s")

    until(lambda: node.metric("mainstem_auth_queue") == 0, "the queue to empty")
    # Clients that left were not hashed, and still count as failures.
    node.audited(event="login_failed", resource="abandoned")
    assert node.metric("mainstem_logins_total", result="failed") == count
    publisher.close()
    node.stop()
