"""A new user's mistakes with rules, names, certificates and files are rejected or explained."""

import json
import re
import signal
import socket
import ssl
import subprocess
from contextlib import closing, contextmanager

import pytest

from harness.broker import binary
from harness.mqtt_auth import Scram, dial
from harness.packet_client import CONNACK, PacketClient
from harness.secured import ADMIN, basic, init
from harness.wait import until
from released import ROOT

SETTINGS = {"connection.failed.authentication.delay.ms": 0}
FAILED, USAGE = 1, 2
BAD_PASSWORD = 0x86
LIMIT_S = 30


def post(node, path, body):
    headers = {**basic(ADMIN, node.admin_password), "Content-Type": "application/json"}
    return node.request("POST", f"/api/v1{path}", headers, json.dumps(body).encode())[0]


def shell(directory, script):
    subprocess.run(["bash", "-ec", script], cwd=directory, check=True, capture_output=True, timeout=LIMIT_S)


def logged(node, text):
    until(lambda: text in node.log_path.read_text(), f"the log says {text!r}")


def login(node, listener="mqtt", **options):
    with closing(PacketClient((node.host, node.ports[listener]), "", 5, **options)) as client:
        return client.reason


def import_users(node, directory, *names):
    shell(directory, ": > passwords;" + "".join(f"mosquitto_passwd -b passwords {name} secret;" for name in names))
    return node.cli("user", "import", "--mosquitto", directory / "passwords").stdout


def roles(node, name):
    users = json.loads(node.get("/api/v1/users")[2])["users"]
    return next(user["roles"] for user in users if user["name"] == name)


def issue_version_1(node, directory):
    """Writes `old.crt` and `client.key` beside the node's CA, and returns a file with both."""
    shell(
        directory,
        f"""cp {node.home}/ca.pem {node.home}/ca.key .
        openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=old -keyout client.key -out csr
        openssl x509 -req -in csr -CA ca.pem -CAkey ca.key -out old.crt
        cat old.crt client.key > old.pem""",
    )
    if b"Version: 1 " not in subprocess.check_output(["openssl", "x509", "-text", "-in", directory / "old.crt"]):
        pytest.skip("this OpenSSL creates no version 1 certificates")
    return directory / "old.pem"


def present_rejected(node, listener, certificate):
    with socket.create_connection((node.host, node.ports[listener]), LIMIT_S) as plain:
        with pytest.raises((ssl.SSLError, ConnectionError)):
            with node.tls_context(certificate).wrap_socket(plain, server_hostname="localhost") as connection:
                connection.recv(1)


@contextmanager
def keystore_replaced(node, contents):
    def write(contents):
        (node.home / "next.pem").write_bytes(contents)
        (node.home / "next.pem").replace(node.home / "node.pem")
        node.process.send_signal(signal.SIGHUP)

    def is_restored():
        return node.cli("ban", "list", code=None).returncode == 0

    good = (node.home / "node.pem").read_bytes()
    write(contents)
    try:
        yield
    finally:
        write(good)
        until(is_restored, "the node's own certificate is served")


def test_a_topic_rule_that_no_topic_can_match_is_rejected(secured):
    secured.add_user("ruled")
    rule = ("--principal", "User:ruled", "--allow", "read", "--topic")
    for *topic, hint in [
        ("sensors/#", "--mqtt"),
        ("a/b", "--mqtt"),
        ("sens*", "--prefixed"),
        ("*", "--prefixed", "without *"),
    ]:
        assert hint in secured.cli("acl", "add", *rule, *topic, code=FAILED).stderr
    acl = {"principal": "User:ruled", "permission": "deny", "operation": "read", "resource": "topic", "name": "a/b"}
    assert [post(secured, path, {"acls": [acl]}) for path in ("/acls/add", "/acls/remove")] == [400, 404]
    for topic in (["*"], ["mqtt:a/#"], ["a.b_c-D1"], [".", "--prefixed"]):
        assert secured.cli("acl", "add", *rule, *topic).stderr == ""


def test_a_doubtful_rule_is_added_with_a_warning(secured):
    for principal, resource, warning in [
        ("User:doubt", ("--mqtt", "$share/g/sensors/#"), "--group mqtt:G"),
        ("User:doubt", ("--topic", "mqtt:$replay/earliest/#"), "replays"),
        ("User:pump-*", ("--topic", "t"), "principal's name"),
        ("User:doubt", ("--group", "app-*"), "--prefixed"),
        ("User:*", ("--group", "*"), None),
    ]:
        done = secured.cli("acl", "add", "--principal", principal, "--allow", "read,write", *resource)
        assert done.stdout == "added 2 ACLs\n"
        assert done.stderr.count(warning) == 1 if warning else done.stderr == ""


def test_a_misspelt_name_is_a_usage_error_but_can_be_removed(secured):
    for command, spelling in [
        ("ban add user User:d2", "`d2`"),
        ("quota set --user User:d2 max_connections=1", "`d2`"),
        ("quota set --user * max_connections=1", "`--user-default`"),
        ("user add User:bob", "`bob`"),
        ("user add bob --role Role:device", "`--role device`"),
        ("user passwd bob --role device,ops", "`--role device --role ops`"),
    ]:
        assert spelling in secured.cli(*command.split(), code=USAGE).stderr
    for path, body, removal in [
        ("/users/add", {"name": "User:bob", "verbatim": True}, "user remove User:bob"),
        ("/users/retire", {"name": "User:d2"}, "ban remove user User:d2"),
        (
            "/quotas/set",
            {"entity": {"user": "*"}, "quotas": {"max_connections": 1}},
            "quota remove --user * max_connections",
        ),
    ]:
        assert post(secured, path, body) == 200
        secured.cli(*removal.split())


def test_an_import_reports_the_passwords_that_it_replaces(secured, tmp_path):
    assert import_users(secured, tmp_path, "first") == "imported 1 user\n"
    secured.cli("user", "add", "bare", "--no-password")
    summary = import_users(secured, tmp_path, "first", "bare", "second")
    assert summary == "imported 3 users (replaced the password of 1 existing user)\n"


def test_a_missing_scram_credential_has_its_own_reason(secured, tmp_path):
    import_users(secured, tmp_path, "hashed")
    for user, reason in (("hashed", "no_scram_credential"), ("absent", "unknown_user")):
        with closing(dial(secured, "mqtt")) as client:
            scram = Scram(user, "secret")
            client.send(scram.connect_packet(user))
            client.send(scram.answer(client))
            assert client.expect(CONNACK)[1] == BAD_PASSWORD
        assert secured.audited(event="login_failed", principal=f"User:{user}")["resource"] == reason


def test_roles_change_without_the_password(secured, tmp_path):
    import_users(secured, tmp_path, "moved")
    keep = ("user", "passwd", "moved", "--keep-password")
    for options, expected in ((["--role", "a", "--role", "b"], ["a", "b"]), (["--no-roles"], [])):
        assert secured.cli(*keep, *options).stdout == "changed user moved\n"
        assert roles(secured, "moved") == expected
        assert login(secured, user="moved", password="secret") == 0
    secured.audited(event="change", operation="set-roles", resource="user moved with roles [a, b]")
    secured.cli(*keep, code=USAGE)
    secured.cli(*keep, "--role", "a", "--no-password", code=USAGE)
    for name in ("absent", ADMIN):
        secured.cli("user", "passwd", name, "--keep-password", "--role", "a", code=FAILED)
    for path, rest in [("passwd", {}), ("passwd", {"roles": [], "password": "p"}), ("add", {"name": "new"})]:
        assert post(secured, f"/users/{path}", {"name": "moved", "keep_password": True, **rest}) == 400


def test_a_version_1_certificate_is_explained_and_the_guide_reissues_it(secured, tmp_path):
    present_rejected(secured, "mqtt_tls", issue_version_1(secured, tmp_path))
    logged(secured, "is not X.509 version 3: reissue it")
    secured.audited(event="login_failed", protocol="mqtt", operation="certificate", resource="not_version_3")
    reissue = re.search(r"```bash\n(.*?)```", (ROOT / "docs" / "start" / "from-mosquitto.md").read_text(), re.S)[1]
    shell(tmp_path, reissue + "cat new.crt client.key > new.pem")
    assert login(secured, "mqtt_tls", tls=secured.tls_context(tmp_path / "new.pem")) == 0


def test_only_a_rejected_certificate_makes_a_handshake_a_failed_login(secured, tmp_path):
    def failed_handshakes():
        return secured.metric("mainstem_connections_refused_total", listener="kafka", reason="tls_handshake")

    # This client does not trust the node.
    with socket.create_connection((secured.host, secured.ports["ssl"]), LIMIT_S) as plain, pytest.raises(ssl.SSLError):
        ssl.create_default_context().wrap_socket(plain, server_hostname="localhost")
    until(lambda: failed_handshakes() == 1, "the handshake has failed")
    shell(tmp_path, f"cat {secured.ca} {secured.home}/ca.key > ca.pem")
    for certificate, reason in [
        (tmp_path / "ca.pem", "ca_certificate"),
        (secured.authority.issue("CN=late", days=-1), "expired"),
    ]:
        present_rejected(secured, "ssl", certificate)
        secured.audited(event="login_failed", protocol="kafka", operation="certificate", resource=reason)
    logged(secured, "is a CA certificate: issue the client one with")
    secured.wait_metric(2, "mainstem_logins_total", protocol="kafka", result="failed")


def test_a_broken_keystore_is_not_called_reloaded_and_commands_name_the_way_out(secured):
    with keystore_replaced(secured, b"broken"):
        logged(secured, "the TLS reload is incomplete")
        assert "reloaded TLS files" not in secured.log_path.read_text().partition("failed to reload")[2]
        assert "--ca" in secured.cli("user", "list", code=FAILED).stderr
        secured.cli("user", "list", "--ca", secured.ca)
    until(lambda: "reloaded TLS files" in secured.log_path.read_text().rpartition("incomplete")[2], "a full reload")


def test_a_version_1_node_certificate_is_warned_of(secured, tmp_path):
    with keystore_replaced(secured, issue_version_1(secured, tmp_path).read_bytes()):
        logged(secured, "the node's certificate is X.509 version 1")


def test_config_check_warns_of_each_unusable_file(tmp_path):
    def warnings():
        done = subprocess.run([binary(), "config", "check", config], capture_output=True, text=True, timeout=LIMIT_S)
        assert (done.returncode, done.stdout) == (0, f"{config}: valid\n")
        return done.stderr.splitlines()

    assert init(tmp_path).returncode == 0
    config = tmp_path / "mainstem.toml"
    assert warnings() == []
    config.write_text(f"mainstem.ssl.crl.location = '{tmp_path}/crl.pem'\n{config.read_text()}")
    (tmp_path / "node.pem").write_text("broken")
    (tmp_path / "admin.password").write_text("\n")
    for line, name in zip(warnings(), ("node.pem", "crl.pem", "admin.password"), strict=True):
        assert line.startswith("warning: ") and f"{tmp_path / name}: " in line
