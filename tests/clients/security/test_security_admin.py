"""Admin HTTP: logins, rights and limits of every route, and how the commands that use it connect."""

import http.client
import json
import os
import socket
import subprocess
import time
from contextlib import closing

import pytest

from harness.broker import binary, free_ports
from harness.secured import ADMIN, SecuredNode, basic
from harness.wait import until

LOGIN_TIMEOUT_S = 3
SETTINGS = {
    "connection.failed.authentication.delay.ms": 0,
    "mainstem.auth.timeout.ms": LOGIN_TIMEOUT_S * 1000,
    "super.users": "User:root",
}
JSON = {"Content-Type": "application/json"}
FAILED, USAGE = 1, 2


def run(*arguments, stdin="", env=None):
    command = [binary(), *map(str, arguments)]
    return subprocess.run(command, input=stdin, env=env, capture_output=True, text=True, timeout=60, check=False)


def shown(node, *arguments, code=0):
    return json.loads(node.cli(*arguments, "--json", code=code).stdout)


def users(node):
    return {user["name"]: user for user in shown(node, "user", "list")}


def rules(node, principal):
    listed = shown(node, "acl", "list", "--principal", principal)
    return {(rule["permission"], rule["operation"], rule["resource"], rule["name"]) for rule in listed}


def state(node):
    return [node.get(f"/api/v1{path}")[2] for path in ("/users", "/acls", "/quotas", "/bans")]


def post(node, path, body):
    headers = {**basic(ADMIN, node.admin_password), **JSON}
    status, _, answer = node.request("POST", f"/api/v1{path}", headers, json.dumps(body).encode())
    return status, json.loads(answer)


def routes_of(node):
    routes = json.loads(node.get("/", {"Accept": "application/json"})[2])
    return [{**route, "path": f"/api/v1{route['path']}"} for route in routes]


def as_user(node, directory, name, password):
    """The connection options of a user other than the bootstrap user."""
    (directory / name).write_text(f"{password}\r\nsecond line")
    address = f"https://localhost:{node.ports['admin']}"
    return ["--admin", address, "--ca", node.ca, "--login", name, "--login-password-file", directory / name]


def open_tls(node):
    plain = socket.create_connection((node.host, node.ports["admin"]), timeout=30)
    return node.tls_context().wrap_socket(plain, server_hostname="localhost")


def head(method, path, headers):
    lines = [f"{method} {path} HTTP/1.1", "Host: localhost", *(f"{name}: {value}" for name, value in headers.items())]
    return "\r\n".join([*lines, "", ""]).encode()


# === every route ===


def test_no_route_serves_a_caller_without_login_or_rights(secured):
    routes = routes_of(secured)
    needs = {route["path"].removeprefix("/api/v1"): route["needs"] for route in routes}
    assert {path for path in needs if needs[path] is None} == {"/healthz", "/readyz", "/info", "/openapi.yaml"}
    assert {"/metrics", "/status", "/cluster/nodes", "/users/import"} <= needs.keys()
    nobody, reader = (basic(name, secured.add_user(name)) for name in ("walk-nobody", "walk-reader"))
    for resource in ("--topic", "--group", "--transactional-id"):
        secured.allow("User:walk-nobody", "all", resource, "*")
    secured.allow("User:walk-reader", "describe", "--cluster")
    # As in Kafka, the brokers' configs need this too.
    secured.allow("User:walk-reader", "describe-configs", "--cluster")
    strangers = [
        {},
        basic(ADMIN, "wrong"),
        basic(ADMIN, ""),
        basic("walk-unknown", secured.admin_password),
        {"Authorization": "Bearer eyJhbGciOiJub25lIn0.eyJzdWIiOiJhZG1pbiJ9."},
        {"Authorization": "Basic !"},
    ]
    before = state(secured)

    def status(method, path, credentials):
        return secured.request(method, path, {**credentials, **JSON}, b"{}" if method == "POST" else None)[0]

    for route in (route for route in routes if route["needs"]):
        method, path = route["method"], route["path"]
        is_change = method == "POST" and path not in ("/api/v1/login", "/api/v1/logout")
        assert {status(method, path, stranger) for stranger in strangers} == {401}, route
        # Their right depends on the topic in the body: test_least_rights.py has them.
        if path in ("/api/v1/mqtt/publish", "/api/v1/records/produce"):
            assert route["needs"] == "write", route
            continue
        assert route["needs"] == ("alter" if is_change else "describe"), route
        assert status(method, path, nobody) == 403, route
        # No backup or restore has run.
        served = (404,) if path.endswith(("/tier/restore/status", "/backup/status")) else (200, 400)
        # The ranking of topics reads records, which Describe on Cluster does not allow.
        is_denied = is_change or path == "/api/v1/mqtt/top/topics"
        assert status(method, path, reader) in ((403,) if is_denied else served), route
        assert status(method, path, basic(ADMIN, secured.admin_password)) in served, route
        assert {status(other, path, {}) for other in ("HEAD", "GET", "POST", "DELETE")} == {401}, route
        # Without the prefix, `/` is the console.
        if (alias := path.removeprefix("/api/v1")) != "/":
            assert status(method, alias, {}) == 401, route
            assert status(method, alias, reader if is_change else nobody) in (403, 404), route
    for path in ("/absent", "/healthz/", "/healthz/../status", "//status", "/%73tatus"):
        assert [status("GET", path, one) for one in ({}, nobody, reader)] == [401, 403, 404], path
    assert state(secured) == before
    assert [secured.request("GET", path, {})[::2] for path in ("/healthz", "/readyz")] == [
        (200, b"ok\n"),
        (200, b"ready\n"),
    ]
    challenges = secured.request("GET", "/status", {})[1].get_all("WWW-Authenticate")
    assert [challenge.split()[0] for challenge in challenges] == ["Basic", "Bearer"]
    secured.audited(event="login_failed", protocol="admin", principal="User:walk-unknown")
    secured.audited(event="denied", protocol="admin", principal="User:walk-reader")


def test_starting_node_serves_nothing_protected(secured, tmp_path):
    seeds = [f"127.0.0.1:{port}" for port in free_ports(2)]
    cluster = {"cluster.listen": seeds[0], "cluster.seeds": ",".join(seeds), "cluster.secret": "s" * 16}
    node = SecuredNode(tmp_path, cluster, secured.home)
    node.launch()
    try:
        until(lambda: "waiting for metadata" in node.cli("cluster", "status", code=FAILED).stderr, "the admin listener")
        for route in routes_of(secured):
            for credentials in ({}, basic(ADMIN, node.admin_password)):
                status = node.request(route["method"], route["path"], {**credentials, **JSON})[0]
                assert status == (200 if route["path"].endswith(("/healthz", "/info", "/openapi.yaml")) else 503), route
    finally:
        node.kill()


def test_changes_take_only_json_by_post(secured):
    login = basic(ADMIN, secured.admin_password)
    body = json.dumps({"name": "from-a-form"}).encode()
    for route in routes_of(secured):
        if route["method"] == "POST":
            for media_type in ("text/plain", "application/x-www-form-urlencoded", "text/plain; application/json"):
                assert secured.request("POST", route["path"], {**login, "Content-Type": media_type}, body)[0] == 415
            status, headers, _ = secured.request("GET", route["path"], {**login, **JSON}, body)
            assert (status, headers["Allow"]) == (405, "POST")
    assert "from-a-form" not in users(secured)


def test_every_request_of_a_connection_is_checked(secured):
    login = basic("kept-alive", secured.add_user("kept-alive"))

    def status_after(change, credentials):
        secured.allow("User:kept-alive", "describe", "--cluster")
        address, context = secured.listener("admin"), secured.tls_context()
        with closing(http.client.HTTPSConnection(address, context=context)) as connection:
            connection.request("GET", "/status", headers=login)
            first = connection.getresponse()
            assert (first.status, bool(first.read()), first.will_close) == (200, True, False)
            secured.cli(*change.split())
            connection.request("GET", "/status", headers=credentials)
            return connection.getresponse().status

    assert status_after("user list", {}) == 401
    assert status_after("acl remove --principal User:kept-alive --allow describe --cluster", login) == 403
    assert status_after("ban add user kept-alive", login) == 403
    secured.cli("ban", "remove", "user", "kept-alive")
    assert status_after("user remove kept-alive", login) == 401


def test_time_and_memory_are_bounded(secured):
    login = basic(ADMIN, secured.admin_password)
    began = time.monotonic()
    with open_tls(secured) as logged_in, open_tls(secured) as silent, open_tls(secured) as slow:
        logged_in.sendall(head("HEAD", "/status", login))
        assert logged_in.recv(4096).startswith(b"HTTP/1.1 200")
        slow.sendall(b"GET /status HTTP/1.1\r\n")
        huge = {**JSON, "Content-Length": 1 << 40}
        for request, status in [
            (head("GET", "/healthz", {"Padding": "x" * (128 << 10)}), b"431"),
            (head("POST", "/api/v1/users/import", huge), b"401"),
            (head("POST", "/api/v1/users/import", {**huge, **login}), b"413"),
        ]:
            with open_tls(secured) as connection:
                connection.sendall(request)
                assert connection.recv(4096).split()[1] == status
        assert (silent.recv(1), slow.recv(1)) == (b"", b"")
        assert time.monotonic() - began >= LOGIN_TIMEOUT_S - 0.1
        logged_in.sendall(head("HEAD", "/status", login))
        assert logged_in.recv(4096).startswith(b"HTTP/1.1 200")


def test_bad_requests_are_explained(secured):
    rule = {"principal": "User:http", "permission": "allow", "operation": "read", "resource": "topic", "name": "t"}
    for path, body, expected, reason in [
        ("/users/add", {"name": "http", "passwort": "x"}, 400, "unknown field `passwort`"),
        ("/users/add", {"name": "http", "password": "x", "no_password": True}, 400, "exclude"),
        ("/users/remove", {"name": "http"}, 404, ""),
        ("/acls/add", {"acls": [rule, {**rule, "operation": "fly"}]}, 400, "unknown operation `fly`"),
        ("/acls/add", {"acls": [rule, {**rule, "principal": "http"}]}, 400, "User:NAME"),
        ("/quotas/set", {"entity": {"group": "g"}, "quotas": {"max_connections": 1}}, 400, "entity type"),
        ("/bans/add", {"kind": "ip", "value": "localhost"}, 400, "not an IP address"),
    ]:
        status, answer = post(secured, path, body)
        assert status == expected and reason in answer["error"], (path, answer)
        assert answer.get("index") == (1 if "acls" in body else None)
    assert rules(secured, "User:http") == set()
    queries = ("limit=0", "limit=x", "afte=a", "after=%ff")
    assert [secured.get(f"/api/v1/users?{query}")[0] for query in queries] == [400] * 4


def begin_request(node, path, user, password, length):
    """A connection on which the head of a POST has been sent."""
    connection = http.client.HTTPSConnection(node.listener("admin"), context=node.tls_context(), timeout=30)
    connection.request("POST", path, headers={**basic(user, password), **JSON, "Content-Length": str(length)})
    return connection


@pytest.mark.parametrize(
    ("name", "revocation", "status"),
    [
        ("held-a", ("user", "remove", "held-a"), 401),
        ("held-b", ("ban", "add", "user", "held-b"), 401),
        ("held-c", ("acl", "remove", "--principal", "User:held-c", "--allow", "alter", "--cluster"), 403),
    ],
)
def test_a_request_that_is_held_open_does_not_outlive_a_revocation(secured, name, revocation, status):
    password, body = secured.add_user(name), json.dumps({"name": f"{name}-again"}).encode()
    secured.allow(f"User:{name}", "alter", "--cluster")
    with closing(begin_request(secured, "/api/v1/users/add", name, password, len(body))) as connection:
        secured.cli(*revocation)
        connection.send(body)
        assert connection.getresponse().status == status
    assert f"{name}-again" not in users(secured)


def test_guesses_that_do_not_wait_for_their_response_are_audited(secured):
    guesses = 10
    for number in range(guesses):
        with closing(begin_request(secured, "/api/v1/users/add", "impatient", f"guess-{number}", 2)) as connection:
            # A half-close: a reset could discard the request before it is read.
            connection.sock.shutdown(socket.SHUT_WR)
            while connection.sock.recv(4096):
                pass

    def audited():
        return sum(event["count"] for event in secured.audit(event="login_failed", principal="User:impatient"))

    until(lambda: audited() == guesses, lambda: f"{guesses} failed logins, not {audited()}")


def test_the_data_directory_is_closed_to_other_local_users(secured):
    assert secured.data_dir.stat().st_mode & 0o777 == 0o700


# === connection options ===


def test_options_stand_anywhere_and_come_from_the_configuration(secured):
    options = ["--config", secured.config, "--admin", secured.listener("admin"), "--json"]
    for arguments in (
        [*options, "cluster", "status"],
        ["cluster", *options, "status"],
        ["cluster", *options[:2], "status", *options[2:]],
    ):
        assert json.loads(run(*arguments).stdout)["node_id"] == 1
    environment = {**os.environ, "MAINSTEM_ADMIN_LISTEN": f"0.0.0.0:{secured.ports['admin']}"}
    done = run("cluster", "nodes", "--config", secured.config, env=environment)
    assert (done.returncode, done.stderr) == (0, "") and "node=1" in done.stdout


def test_other_users_log_in_and_need_rights(secured, tmp_path):
    options = as_user(secured, tmp_path, "operator", secured.add_user("operator", " with: blanks "))
    done = run("user", "list", *options)
    assert done.returncode == FAILED and "User:operator is not allowed to describe" in done.stderr
    secured.allow("User:operator", "alter", "--cluster")
    assert run("user", "add", "by-operator", *options).returncode == 0
    assert "name=by-operator " in run("user", "list", *options).stdout
    secured.audited(event="change", principal="User:operator", protocol="admin")
    secured.add_user("root")
    for change in (["user", "passwd", "root"], ["user", "remove", "root"], ["ban", "add", "user", "root"]):
        done = run(*change, *options)
        assert (done.returncode, done.stdout) == (FAILED, "") and "super user" in done.stderr


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_ca_file_may_have_a_byte_order_mark(secured, tmp_path, encoding):
    marked = tmp_path / "marked.pem"
    marked.write_text(secured.ca.read_text(), encoding=encoding)
    options = as_user(secured, tmp_path, ADMIN, secured.admin_password)
    options[options.index("--ca") + 1] = marked
    assert run("user", "list", *options).returncode == 0


def test_wrong_connection_options_are_explained(secured, tmp_path):
    address = secured.listener("admin")
    wrong = as_user(secured, tmp_path, ADMIN, "not-the-password")
    assert run("init", tmp_path / "other").returncode == 0
    for options, code, reason in [
        (wrong, FAILED, "login failed"),
        (wrong[:4], FAILED, "login required"),
        (wrong[:6], USAGE, "--login-password-file"),
        ([*wrong[:7], tmp_path / "absent"], FAILED, "absent"),
        (["--admin", address], FAILED, "https://"),
        (["--admin", f"https://{address}"], FAILED, "--ca"),
        (["--admin", address, "--ca", tmp_path / "other" / "ca.pem"], FAILED, "not trusted"),
        (["--admin", address, "--config", tmp_path / "other" / "mainstem.toml"], FAILED, "not trusted"),
        (["--admin", address, "--ca", secured.home / "ca.key"], FAILED, "expected certificates"),
        (["--admin", f"http://{address}", "--ca", secured.ca], USAGE, "https://"),
        (["--admin", address, "--config", secured.config, "--login", "bob"], USAGE, "--login-password-file"),
        (["--admin", address, "--config", tmp_path / "absent.toml"], FAILED, "absent.toml"),
    ]:
        done = run("user", "list", *options)
        assert (done.returncode, done.stdout) == (code, ""), (options, done.stderr)
        assert reason in done.stderr and "not-the-password" not in done.stderr, (options, done.stderr)


@pytest.mark.parametrize(
    "line",
    [
        "user",
        "user add",
        "user add a --password-stdin --no-password",
        "user import",
        "acl add --principal alice --allow read --topic t",
        "acl add --principal User:a --topic t",
        "acl add --principal User:a --allow read",
        "acl add --principal User:a --allow read --deny write --topic t",
        "acl add --principal User:a --allow read --topic t --group g",
        "acl add --principal User:a --allow fly --topic t",
        "acl add --principal User:a --allow read --mqtt a --prefixed",
        "acl add --principal User:a --allow read --topic t --host somewhere",
        "acl check --principal User:a --topic t",
        "quota set producer_byte_rate=1",
        "quota set --user a",
        "quota set --user a speed=1",
        "quota set --user a producer_byte_rate",
        "quota set --user a producer_byte_rate=NaN",
        "quota set --user a --ip 192.0.2.1 max_connections=1",
        "ban add group g",
        "ban add ip somewhere",
        "ban add user a --for 0",
    ],
)
def test_wrong_command_line_exits_with_2(secured, line):
    done = secured.cli(*line.split(), code=USAGE)
    assert done.stdout == "" and done.stderr


def test_without_security_only_quotas_are_managed(broker):
    admin = ["--admin", f"{broker.host}:{broker.ports['admin']}"]
    for line in ("user list", "user add a", "acl list", "acl check --principal User:a --op read --cluster", "ban list"):
        done = run(*line.split(), *admin)
        assert done.returncode == FAILED and "security is disabled" in done.stderr, line
    assert run("quota", "set", "--client-id", "c", "producer_byte_rate=5", *admin).returncode == 0
    assert run("quota", "list", *admin).stdout == "client-id=c producer_byte_rate=5\n"
    assert [broker.get(path)[0] for path in ("/metrics", "/status", "/absent")] == [200, 200, 404]
