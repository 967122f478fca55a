"""What `mainstem user`, `acl`, `quota` and `ban` change and print, and their imports of Mosquitto's files."""

import json
import subprocess
import time
from contextlib import closing
from urllib.parse import urlencode

import pytest

from harness.broker import binary
from harness.packet_client import PacketClient
from harness.secured import ADMIN
from harness.wait import until
from security.test_security_admin import FAILED, SETTINGS, rules, shown, state, users  # noqa: F401

DENIED = 3
BAD_PASSWORD, NOT_AUTHORIZED, BANNED = 0x86, 0x87, 0x8A
NO_SUBSCRIBERS, QUOTA_EXCEEDED = 0x10, 0x97


def connect(node, user, password):
    return PacketClient((node.host, node.ports["mqtt"]), f"of-{user}", 5, user=user, password=password)


def mqtt_login(node, user, password):
    with closing(connect(node, user, password)) as client:
        return client.reason


# === users ===


def test_user_is_added_changed_and_removed(secured):
    added = secured.cli("user", "add", "ann", "--role", "a", "--role", "b")
    (generated,) = added.stdout.splitlines()
    assert added.stderr == 'mainstem: warning: no ACL names these roles yet: "a", "b"\n'
    assert mqtt_login(secured, "ann", generated) == 0
    assert "name=ann roles=a,b credentials=SCRAM-SHA-256,SCRAM-SHA-512\n" in secured.cli("user", "list").stdout
    assert secured.cli("user", "add", "ann", code=FAILED).stdout == ""

    changed = secured.cli("user", "passwd", "ann", "--password-stdin", stdin="pässword\r\nsecond line")
    assert changed.stdout == "changed user ann\n"
    assert [mqtt_login(secured, "ann", one) for one in ("pässword", generated)] == [0, BAD_PASSWORD]
    assert users(secured)["ann"]["roles"] == ["a", "b"]
    assert "line is empty" in secured.cli("user", "passwd", "ann", "--password-stdin", code=FAILED).stderr
    renewed = shown(secured, "user", "passwd", "ann", "--role", "c")["password"]
    assert mqtt_login(secured, "ann", renewed) == 0 and users(secured)["ann"]["roles"] == ["c"]
    secured.cli("user", "passwd", "ann", "--password-stdin", "--no-roles", stdin=renewed)
    assert users(secured)["ann"]["roles"] == []

    assert shown(secured, "user", "remove", "ann")["name"] == "ann"
    assert mqtt_login(secured, "ann", renewed) == BAD_PASSWORD and "ann" not in users(secured)
    for command in ("remove", "passwd"):
        secured.cli("user", command, "ann", code=FAILED)
    until(lambda: any("ann" in one["resource"] for one in secured.audit(operation="remove-user")), "the audit event")
    written = secured.audit_path.read_text() + secured.log_path.read_text()
    assert not [one for one in (generated, renewed, "pässword", secured.admin_password) if one in written]


def test_user_without_a_password_has_only_roles(secured):
    added = shown(secured, "user", "add", "by-certificate", "--no-password", "--role", "r")
    assert added == {"name": "by-certificate", "warnings": ['no ACL names these roles yet: "r"']}
    assert users(secured)["by-certificate"] == {"name": "by-certificate", "roles": ["r"], "credentials": []}
    assert mqtt_login(secured, "by-certificate", "") == BAD_PASSWORD


def test_reserved_users_cannot_be_added(secured):
    for name in (ADMIN, "ANONYMOUS", "*", ""):
        assert secured.cli("user", "add", name, code=FAILED).stdout == ""


def test_names_travel_safely_and_lists_are_paged(secured):
    names = ["page a/../b?c=d&e#f", "page%2F+", 'page"\\', "page\u202eü"]
    for name in names:
        assert mqtt_login(secured, name, secured.add_user(name)) == 0
    text = secured.cli("user", "list").stdout
    assert 'name="page\\u{202e}ü" ' in text and "\u202e" not in text + secured.cli("user", "list", "--json").stdout
    found, after = [], "page"
    while after is not None:
        page = json.loads(secured.get("/api/v1/users?" + urlencode({"after": after, "limit": 1}))[2])
        found, after = found + [user["name"] for user in page["users"]], page["next"]
    assert found == [name for name in users(secured) if name > "page"] and set(names) <= set(found)
    for name in names:
        secured.cli("user", "remove", name)


# === ACLs ===


def test_acls_are_added_listed_and_removed(secured):
    rule = ["--principal", "Role:lister", "--allow", "read,write", "--topic", "logs-", "--prefixed", "--host", "::1"]
    assert secured.cli("acl", "add", *rule).stdout == "added 2 ACLs\n"
    assert shown(secured, "acl", "add", *rule) == {"added": 0, "existing": 2, "closed_topics": {}}
    line = "principal=Role:lister permission=allow operation=read resource=topic name=logs- pattern=prefixed host=::1\n"
    assert line in secured.cli("acl", "list").stdout
    until(lambda: any("Role:lister write" in one["resource"] for one in secured.audit(event="change")), "the event")
    assert "no such ACL" in secured.cli("acl", "remove", *rule[:-2], code=FAILED).stderr
    assert len(shown(secured, "acl", "remove", *rule)["removed"]) == 2
    secured.cli("acl", "remove", *rule, code=FAILED)

    for resource in (["--group", "g"], ["--transactional-id", "x"], ["--cluster"], ["--mqtt", "a b/%u/#"]):
        secured.allow("Role:lister", "all", *resource)
    for bad in (["read,create", "--mqtt", "a"], ["read", "--mqtt", "a/#/b"]):
        secured.cli("acl", "add", "--principal", "Role:lister", "--allow", *bad, code=FAILED)
    assert {rule[2:] for rule in rules(secured, "Role:lister")} == {
        ("group", "g"),
        ("transactional-id", "x"),
        ("cluster", "kafka-cluster"),
        ("topic", "mqtt:a b/%u/#"),
    }


def test_check_prints_the_deciding_rule(secured):
    secured.add_user("checked", roles=["meters"])
    secured.allow("Role:meters", "read,write", "--mqtt", "meters/%u/%c/#")
    secured.allow("User:checked", "read", "--topic", "meters", "--host", "192.0.2.1")

    def check(operation, *resource, code):
        question = ["--principal", "User:checked", "--op", operation, *resource]
        return secured.cli("acl", "check", *question, code=code).stdout

    assert check("read", "--mqtt", "meters/checked/c/+", "--client-id", "c", code=0).startswith("allowed: allow ")
    assert "mqtt:meters/%u/%c/#" in check("write", "--mqtt", "meters/checked/c/v", "--client-id", "c", code=0)
    assert check("write", "--mqtt", "meters/checked/c/v", "--client-id", "d", code=DENIED).startswith("denied: no ACL")
    check("read", "--topic", "meters", "--host", "192.0.2.1", code=0)
    check("read", "--topic", "meters", "--host", "192.0.2.2", code=DENIED)
    check("describe", "--cluster", code=DENIED)
    check("alter", "--mqtt", "meters", code=FAILED)

    added = secured.cli("acl", "add", "--principal", "User:checked", "--deny", "read", "--mqtt", "meters/key/#").stdout
    assert "over Kafka" in added and "meters" in added.split(": ")[-1]
    decision = json.loads(check("read", "--topic", "meters", "--json", code=DENIED))
    assert (decision["allowed"], decision["acl"]["name"]) == (False, "mqtt:meters/key/#")


# === quotas and bans ===


def test_quotas_are_set_listed_and_removed(secured):
    entities = {
        "user=q": ["--user", "q"],
        "user=q client-id=<default>": ["--user", "q", "--client-id-default"],
        'user=<default> client-id="q r"': ["--user", "<default>", "--client-id", "q r"],
    }
    for text, entity in entities.items():
        secured.cli("quota", "set", *entity, "producer_byte_rate=1024", "max_connections=3")
        done = secured.cli("quota", "set", *entity, "max_connections=4")
        assert done.stdout == f"{text} producer_byte_rate=1024 max_connections=4\n"
        assert done.stdout in secured.cli("quota", "list").stdout
    quotas = {"producer_byte_rate": 1024, "max_connections": 4}
    assert {"entity": {"user": "q", "client-id": None}, "quotas": quotas} in shown(secured, "quota", "list")
    secured.audited(event="change", operation="set-quota", resource="user q: max_connections=4")
    for bad in ("producer_byte_rate=-1", "connection_creation_rate=1"):
        secured.cli("quota", "set", "--user", "q", bad, code=FAILED)

    secured.cli("quota", "set", "--ip", "2001:db8:0::1", "connection_creation_rate=10")
    secured.cli("quota", "remove", "--ip", "2001:DB8::1", "connection_creation_rate")
    for entity in entities.values():
        assert shown(secured, "quota", "remove", *entity, "max_connections")["quotas"] == {"producer_byte_rate": 1024}
        secured.cli("quota", "remove", *entity, "max_connections", code=FAILED)
        secured.cli("quota", "remove", *entity, "producer_byte_rate")
    assert secured.cli("quota", "list").stdout == ""


def test_bans_are_added_listed_and_removed(secured):
    password = secured.add_user("outlaw")
    for kind, value in (("user", "outlaw"), ("client", "of-outlaw"), ("ip", secured.host)):
        secured.cli("ban", "add", kind, value)
        assert mqtt_login(secured, "outlaw", password) == BANNED
        assert secured.cli("ban", "list").stdout == f"kind={kind} value={value} seconds_left=-\n"
        secured.cli("ban", "remove", kind, value)
        secured.audited(event="change", operation="remove-ban", resource=f"{kind} {value}")
        assert "not banned" in secured.cli("ban", "remove", kind, value, code=FAILED).stderr
    assert mqtt_login(secured, "outlaw", password) == 0
    ban = shown(secured, "ban", "add", "user", "outlaw", "--for", 1)
    assert ban["seconds_left"] <= 1 and ban["until_ms"] <= (time.time() + 1) * 1000
    until(lambda: shown(secured, "ban", "list") == [], "the end of the ban")


def test_a_default_quota_does_not_lock_the_bootstrap_user_out(secured):
    secured.cli("quota", "set", "--ip", "127.0.0.1", "max_connections=1")
    try:
        with closing(connect(secured, "first", secured.add_user("first"))) as first:
            assert first.reason == 0
            assert mqtt_login(secured, "second", secured.add_user("second")) == QUOTA_EXCEEDED
            assert mqtt_login(secured, ADMIN, secured.admin_password) == 0
    finally:
        secured.cli("quota", "remove", "--ip", "127.0.0.1", "max_connections")


# === imports ===


def password_lines(directory, passwords, kind="sha512-pbkdf2"):
    """The lines that `mosquitto_passwd` writes for these users."""
    path = directory / "made"
    path.write_text("")
    for name, password in passwords.items():
        subprocess.run(["mosquitto_passwd", "-H", kind, "-b", path, name, password], check=True)
    return path.read_text().splitlines()


def imported(node, command, path, text, code=0):
    path.write_bytes(text if isinstance(text, bytes) else text.encode())
    return node.cli(command, "import", "--mosquitto", path, code=code)


def test_imported_users_log_in(secured, tmp_path):
    newer, older = {"hall 2": "first", "zoë": "sécond"}, {"legacy": "third"}
    lines = password_lines(tmp_path, newer) + password_lines(tmp_path, older, "sha512")
    text = "\ufeff" + " \t\r\n\r\n# a comment: with a colon\r\n".join([*lines, lines[0]])
    secured.add_user("legacy", roles=["kept"])
    for replaced in (" (replaced the password of 1 existing user)", ""):
        assert imported(secured, "user", tmp_path / "passwords", text).stdout == f"imported 3 users{replaced}\n"
        for name, password in {**newer, **older}.items():
            assert [mqtt_login(secured, name, one) for one in ("wrong", password)] == [BAD_PASSWORD, 0]
    assert users(secured)["legacy"]["roles"] == ["kept"]
    until(lambda: "SCRAM-SHA-512" in users(secured)["zoë"]["credentials"], "SCRAM credentials after a login")
    assert lines[0].split("$")[-1] not in secured.audit_path.read_text() + secured.log_path.read_text()


def test_bad_password_file_changes_nothing(secured, tmp_path):
    (line,) = password_lines(tmp_path, {"unwanted": "password"})
    hashed = line.split(":")[1]
    # More than one request's worth, before a line that only the node can reject.
    many = "".join(f"unwanted-{number}:{hashed}\n" for number in range(10_001))
    before = state(secured)
    for text, reason in [
        (f"{line}\nbob:hunter2\n", "line 2: the password is in clear text"),
        (f"{line}\n\nbob:{hashed[:-10]}\n", "line 3: "),
        (f"{line}\n".encode("utf-16-le"), "UTF-16"),
        (f"{many}{ADMIN}:{hashed}\n", "line 10002: admin is the bootstrap user"),
    ]:
        errors = imported(secured, "user", tmp_path / "passwords", text, FAILED).stderr
        assert reason in errors and "nothing was imported" in errors
        assert "hunter2" not in errors and hashed[10:30] not in errors
    assert state(secured) == before


def test_imported_rules_grant_what_the_file_gave(secured, tmp_path):
    text = """\ufeff# Before any user: anonymous clients.
topic read public/#

user porter \t
topic readwrite house/front door/#
topic deny house/front door/code
\ttopic  write house/log

pattern rooms/%u/#
""".replace("\n", "\r\n")
    path = tmp_path / "acl"
    before = state(secured)
    for bad in ("topic read rooms/%u", "pattern deny room-%u", "user *", "topic raed a", "topic a/#/b"):
        assert "line 10: " in imported(secured, "acl", path, text + bad, FAILED).stderr
    assert state(secured) == before

    first = imported(secured, "acl", path, text).stdout
    assert first.startswith("added 8 ACLs\n") and "User:porter: house" in first
    assert imported(secured, "acl", path, text).stdout.startswith("added 0 ACLs (8 already existed)\n")
    assert rules(secured, "User:ANONYMOUS") == {("allow", "read", "topic", "mqtt:public/#")}
    assert ("allow", "read", "group", "mqtt:") in rules(secured, "User:*")
    with closing(connect(secured, "porter", secured.add_user("porter"))) as porter:
        for topic in ("house/front door/bell", "house/log", "rooms/porter/t"):
            assert porter.publish(topic, b"x") in (0, NO_SUBSCRIBERS), topic
        for topic in ("house/front door/code", "rooms/other/t", "public/news"):
            assert porter.publish(topic, b"x") == NOT_AUTHORIZED, topic
        assert porter.subscribe("$share/g/rooms/porter/#", "house/log", "public/#") == [1, *[NOT_AUTHORIZED] * 2]


@pytest.mark.long
@pytest.mark.timeout(600)
def test_a_million_users_are_imported_and_listed(make_secured, tmp_path):
    node = make_secured("a-million-users")
    hashed = password_lines(tmp_path, {"device": "password"})[0].split(":")[1]
    path = tmp_path / "passwords"
    path.write_text("".join(f"device-{number:07}:{hashed}\n" for number in range(1_000_000)))
    command = [binary(), "--config", node.config, "--admin", node.listener("admin"), "user"]
    subprocess.run([*command, "import", "--mosquitto", path], check=True, timeout=900)
    assert mqtt_login(node, "device-0999999", "password") == 0
    listed = subprocess.run([*command, "list"], capture_output=True, check=True, timeout=900).stdout.splitlines()
    assert len(listed) == len(set(listed)) == 1_000_000
    node.stop()
