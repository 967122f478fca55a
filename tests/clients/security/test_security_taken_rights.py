"""A Deny, a removal and a ban take away what they say, and a slip in a name is rejected."""

import itertools
import json
from contextlib import closing

import pytest

from harness.api import Api
from harness.packet_client import DISCONNECT, PacketClient
from harness.ruled import NOT_AUTHORIZED, Site
from harness.secured import ADMIN, basic
from harness.secured_cluster import KafkaLogin

LEVELS = (f"taken{number}" for number in itertools.count())
OVERFLOW = "mqtt.messages"
SESSION_TAKEN_OVER = 0x8E
TOPIC_AUTHORIZATION_FAILED = 29


@pytest.fixture
def site(secured):
    made = Site(secured, next(LEVELS))
    yield made
    made.close()


def is_allowed(node, user, operation, resource, name):
    query = {"principal": f"User:{user}", "operation": operation, "resource": resource, "name": name}
    return Api(node).get("/acls/check", **query)["allowed"]


def deny_topic(node, user, topic):
    """Returns what `acl add` prints."""
    return node.cli("acl", "add", "--principal", f"User:{user}", "--deny", "read,write", "--topic", topic).stdout


def fetch_errors(site, user):
    """The error codes of a Kafka Fetch from the overflow topic."""
    topics = [{"topic": OVERFLOW, "partitions": [{"partition": 0, "fetch_offset": 0, "partition_max_bytes": 1000}]}]
    with KafkaLogin(site.node, user, site.passwords[user]) as connection:
        response = connection.call("Fetch v4", replica_id=-1, max_bytes=1000, topics=topics)
    return {partition["error_code"] for partition in response["responses"][0]["partitions"]}


def set_access(node, topic, access):
    node.cli("topic", "alter", topic, f"mqtt.access={access}")


# === a Deny on a Kafka topic ===


def test_a_topic_deny_covers_its_level_in_the_overflow_topic(site):
    # A level that begins with `_` always overflows.
    node, secret, public = site.node, f"_{site.level}-secret", f"_{site.level}-public"
    user = site.user("reader", "read,write", "#")
    node.allow(f"User:{user}", "read,write", "--topic", OVERFLOW)
    node.allow(f"User:{user}", "describe", "--cluster")
    admin = site.connect()
    for level in (secret, public):
        admin.store(f"{level}/kept", retain=True)
    api = Api(node, basic(user, site.passwords[user]))
    assert api.get_status("/records", topic=OVERFLOW) == 200
    assert fetch_errors(site, user) == {0}

    assert f"closes whole topics to User:{user}: {OVERFLOW}" in deny_topic(node, user, secret)

    reader = site.subscriber(user, "+/live", "+/kept")
    assert reader.message().topic == f"{public}/kept"
    for level in (secret, public):
        admin.store(f"{level}/live")
    admin.store(f"{secret}/live")
    admin.store(f"{public}/live")
    assert [reader.message().topic for _ in range(2)] == [f"{public}/live"] * 2
    assert reader.subscribe(f"{secret}/#") == [NOT_AUTHORIZED]
    assert reader.publish(f"{secret}/forged", b"x") == NOT_AUTHORIZED

    assert api.get_status("/records", topic=OVERFLOW) == 403
    shown = json.dumps(api.get("/records", filter="+/live"))
    assert public in shown and secret not in shown
    assert fetch_errors(site, user) == {TOPIC_AUTHORIZATION_FAILED}
    assert not is_allowed(node, user, "write", "topic", OVERFLOW)


def test_a_topic_deny_closes_the_overflow_topic_only_if_its_level_may_be_there(site):
    node, topic = site.node, site.level
    by_topic, by_filter = site.user("by-topic"), site.user("by-filter")
    admin = site.connect()
    admin.store(f"{topic}/own")
    for user in (by_topic, by_filter):
        node.allow(f"User:{user}", "read", "--topic", "*")
    assert deny_topic(node, by_topic, topic) == "added 2 ACLs\n"
    site.deny(by_filter, "read", f"{topic}/#")

    def readers():
        return [user for user in (by_topic, by_filter) if is_allowed(node, user, "read", "topic", OVERFLOW)]

    assert readers() == [by_topic, by_filter]

    set_access(node, topic, "none")
    admin.store(f"{topic}/overflowed")
    assert readers() == []

    # The message stays in the overflow topic.
    set_access(node, topic, "both")
    admin.store(f"{topic}/own")
    assert readers() == []


# === removing a user ===


def add_held_device(node, name):
    """Adds a user whose role may read `held/#`, and may not read `secrets/#`, as everybody else may."""
    node.allow(f"User:{name}", "read", "--mqtt", "secrets/#")
    node.allow(f"Role:{name}", "read", "--mqtt", "held/#")
    node.deny(f"Role:{name}", "read", "--mqtt", "secrets/#")
    node.add_user(name, roles=[name])


def granted_by_certificate(node, name):
    """Whether the name's certificate may subscribe to `secrets/#`, and to `held/#`."""
    tls = node.tls_context(node.authority.issue(f"CN={name}"))
    with closing(PacketClient((node.host, node.ports["mqtt_tls"]), "", 5, tls=tls)) as client:
        assert client.reason == 0
        return [code != NOT_AUTHORIZED for code in client.subscribe("secrets/#", "held/#")]


def test_the_denies_of_its_roles_stay_with_a_removed_name_until_it_is_added_again(site):
    node, name = site.node, site.level
    add_held_device(node, name)
    assert granted_by_certificate(node, name) == [False, True]

    node.cli("user", "remove", name)
    assert granted_by_certificate(node, name) == [False, False]
    api = Api(node)
    assert api.get("/users", prefix=name)["users"] == []
    assert api.post_status("/users/remove", name=name) == 404
    listed = api.items("/acls/page", user=name)
    assert [acl["permission"] for acl in listed if acl["principal"] == f"Role:{name}"] == ["deny"]

    node.add_user(name)
    assert granted_by_certificate(node, name) == [True, False]


def test_the_denies_of_a_removed_name_outlast_a_restart_and_a_restore(make_secured, tmp_path):
    source, file = make_secured("removed-source"), tmp_path / "removed.backup"
    add_held_device(source, "pump")
    source.cli("user", "remove", "pump")
    source.kill()
    source.start()
    assert granted_by_certificate(source, "pump") == [False, False]
    assert " users=0 " in source.cli("backup", file, "--without-records").stdout
    source.stop()

    target = make_secured("removed-target")
    target.cli("restore", file)
    assert granted_by_certificate(target, "pump") == [False, False]
    assert Api(target).get("/users")["users"] == []
    target.stop()


def test_the_denies_of_a_removed_name_hold_on_a_cluster_that_is_built_from_an_export(make_secured, tmp_path):
    source, file = make_secured("exported-source"), tmp_path / "setup.toml"
    add_held_device(source, "pump")
    source.cli("user", "remove", "pump")
    file.write_text(source.cli("export").stdout)
    acls = Api(source).get("/acls")
    source.cli("diff", file)
    source.cli("apply", file)
    assert Api(source).get("/acls") == acls
    source.stop()

    target = make_secured("exported-target")
    target.cli("apply", file)
    assert granted_by_certificate(target, "pump") == [False, False]
    assert target.cli("export").stdout == file.read_text()
    target.stop()


# === client ids ===


@pytest.mark.parametrize("session", ["clean", "persistent", "offline"])
def test_a_stored_user_gets_its_name_back_as_a_client_id(site, session):
    t = site.level
    guest, pump = site.user("guest", "read", f"{t}/#"), site.user("pump", "read", f"{t}/#")
    squatter = site.subscriber(guest, f"{t}/guest", client_id=pump, clean=session == "clean")
    if session == "offline":
        squatter.leave()
    site.connect(ADMIN, pump, reason=NOT_AUTHORIZED)

    device = site.connect(pump, pump, clean=False)
    assert not device.session_present
    if session != "offline":
        assert squatter.expect(DISCONNECT)[0] == SESSION_TAKEN_OVER
    event = site.node.audited(event="change", operation="take-client-id", principal=f"User:{pump}")
    assert event["resource"] == f"mqtt-session:{pump} of User:{guest}"

    site.connect(guest, pump, reason=NOT_AUTHORIZED)
    assert device.subscribe(f"{t}/end") == [1]
    admin = site.connect()
    admin.store(f"{t}/guest")
    admin.store(f"{t}/end")
    assert device.topics_until(f"{t}/end") == []


# === bans ===


def test_adding_a_ban_never_shortens_one(site):
    api = Api(site.node)

    def add(**length):
        added = api.post("/bans/add", kind="client", value=site.level, **length)
        assert [ban["until_ms"] for ban in api.get("/bans") if ban["value"] == site.level] == [added["until_ms"]]
        return added["until_ms"]

    hour = add(seconds=3600)
    assert add(seconds=600) == hour
    assert add(seconds=7200) > hour
    assert add() is None
    assert add(seconds=600) is None


# === slips ===


def rule(principal, name="mqtt:a/b", resource="topic"):
    return {"principal": principal, "permission": "deny", "operation": "read", "resource": resource, "name": name}


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/users/add", {"name": "dev-1 "}),
        ("/users/add", {"name": " "}),
        ("/users/add", {"name": "User:dev-1"}),
        ("/users/add", {"name": "dev-1", "roles": [" held"]}),
        ("/users/passwd", {"name": "dev-1", "keep_password": True, "roles": ["held "]}),
        ("/users/import", {"users": [{"name": "dev-1 ", "hash": "$6$" + "A" * 16 + "$" + "A" * 86 + "=="}]}),
        ("/bans/add", {"kind": "user", "value": "User:dev-1"}),
        ("/bans/add", {"kind": "user", "value": "\u00a0dev-1"}),
        ("/bans/add", {"kind": "client", "value": "dev-1 "}),
        ("/acls/add", {"acls": [rule("User:dev-1 ")]}),
        ("/acls/add", {"acls": [rule("User:User:dev-1")]}),
        ("/acls/add", {"acls": [rule("Role:held ")]}),
        ("/acls/add", {"acls": [rule("User:dev-1", "mqtt:a/b ")]}),
        ("/acls/add", {"acls": [rule("User:dev-1", "mqtt: a/b")]}),
        ("/acls/add", {"acls": [rule("User:dev-1", "billing ", "group")]}),
    ],
)
def test_a_slip_is_rejected(secured, path, body):
    status, answer = Api(secured).send("POST", path, {}, body)
    assert status == 400 and "; remove th" in json.dumps(answer), answer


def test_a_name_that_a_session_or_a_connection_has_is_no_slip(site):
    node, api = site.node, Api(site.node)
    offline, of_kafka, certified = f"{site.level}-offline ", f" {site.level}-kafka", f"User:{site.level}"

    site.connect(client_id=offline, clean=False).leave()
    assert api.post_status("/bans/add", kind="client", value=offline.replace("-offline", "")) == 400
    api.post("/bans/add", kind="client", value=offline)
    api.post("/bans/remove", kind="client", value=offline)

    with KafkaLogin(node, ADMIN, node.admin_password) as connection:
        connection.client_id = of_kafka
        connection.call("ApiVersions v0")
        api.post("/bans/add", kind="client", value=of_kafka)

    tls = node.tls_context(node.authority.issue(f"CN={certified}"))
    with closing(PacketClient((node.host, node.ports["mqtt_tls"]), "", 5, tls=tls)) as client:
        assert client.reason == 0
        api.post("/acls/add", acls=[rule(f"User:{certified}")])
        api.post("/bans/add", kind="user", value=certified)


def test_apply_retire_and_removals_take_a_name_as_it_is(site, tmp_path):
    node, api, name = site.node, Api(site.node), f"{site.level} "
    file = tmp_path / "setup.toml"
    file.write_text(f"""version = 1
        acls = [{{ principal = "User:{name}", deny = "read", mqtt = "a/b " }}]
        users."{name}".roles = []""")
    node.cli("apply", file)

    # The name is that of a stored user, and the ACL is not new.
    api.post("/acls/add", acls=[rule(f"User:{name}"), rule(f"User:{name}", "mqtt:a/b ")])
    api.post("/acls/remove", acls=[rule(f"User:{name}", "mqtt:a/b ")])
    api.post("/users/remove", name=name)
    api.post("/users/retire", name=name)
    api.post("/bans/remove", kind="user", value=name)
