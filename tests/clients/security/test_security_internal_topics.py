"""Internal topics and the admin API give nobody the messages or the name of a denied topic."""

import re
from pathlib import Path

import pytest

from differential.cases.shapes import named
from harness.api import Api
from harness.kafka_connection import KafkaConnection, create_topic, errors, logged_in
from harness.mqtt_link import wait_link
from harness.scripted_remote import NOT_AUTHORIZED, ScriptedRemote
from harness.secured import SecuredNode, basic
from harness.sparkplug import DECODER, stored
from harness.wait import until
from security.test_security_kafka_acls import TOPIC_DENIED, walk_cases, write
from upgrades.test_upgrade import released, run_release  # noqa: F401 a fixture

# ruff: noqa: F811 the imported fixture is an argument
ROOT = Path(__file__).parents[3]
DECLARATIONS = "broker/core/src/internal_topics.rs"
# The name of each internal topic, and the exceptions that its entry makes.
DECLARED = dict(re.findall(r'^    \w+ = "(\w+)"(.*);$', (ROOT / DECLARATIONS).read_text(), re.MULTILINE))
SET_ASIDE = "__link_set_aside"
CHANGES = ("Produce v12", "CreateTopics v7", "DeleteTopics v6", "DeleteRecords v2", "AlterConfigs v2")
# The routes that show names to everyone with Describe on Cluster.
NAMING_ROUTES = {"/metrics", "/acls", "/acls/page", "/denials", "/mqtt/routes"}


@pytest.fixture(scope="module")
def remote():
    with ScriptedRemote(lambda _: NOT_AUTHORIZED) as scripted:
        yield scripted


def add_link(node, remote):
    options = ("--out", "#", "--as", "admin", "--no-check", "--on-reject", "set-aside")
    node.cli("link", "add", "aside", "--url", remote.url, *options)


def publish(node, topic, **options):
    Api(node).post("/mqtt/publish", topic=topic, payload={"text": "secret"}, qos=1, **options)


def add_user_with_all_topics(node):
    password = node.add_user("wide")
    node.allow("User:wide", "all", "--topic", "*")
    node.allow("User:wide", "describe,create", "--cluster")
    return "wide", password


def call(connection, request, topic):
    return errors(connection.call(request, **walk_cases(topic, None, 0)[request.split()[0]][2]))


def test_no_constant_names_an_internal_topic_outside_the_list():
    crates = [ROOT / name for name in ("admin", "broker", "cli", "cluster", "protocols", "src", "storage")]
    sources = (path for crate in crates for path in crate.rglob("*.rs"))
    # The names of some record headers begin with two underscores too.
    constant = re.compile(r'(const|static) (?!HEADER_)\w+: &(\'static )?str =\s*"__')
    assert [str(path.relative_to(ROOT)) for path in sources if constant.search(path.read_text())] == [DECLARATIONS]


def test_no_client_takes_a_reserved_name(broker):
    reserved = [name for name, exceptions in DECLARED.items() if "is_reserved: false" not in exceptions]
    assert SET_ASIDE in reserved
    before = Api(broker).items("/topics")
    with KafkaConnection(broker.ports["kafka"]) as connection:
        for name in reserved:
            connection.call("Metadata v12", topics=named(name), allow_auto_topic_creation=True)
            assert call(connection, "CreateTopics v7", name), name
            assert Api(broker).post_status("/topics/create", name=name) in (400, 409), name
    assert Api(broker).items("/topics") == before


def test_no_acl_opens_a_closed_topic(make_secured, remote):
    node = make_secured("internal-closed", {"mqtt.emqx.topics": "true", **DECODER})
    publish(node, "spBv1.0/ward/NDATA/bed")
    until(lambda: stored(node, "__mqtt_sparkplug"), "the decoder has its topic", 90)
    add_link(node, remote)
    publish(node, "ward/patient")
    wait_link(node, "aside", "the message is set aside", lambda link: link.get("set_aside"))
    internal = {topic["name"] for topic in Api(node).items("/topics", internal=True) if topic["internal"]}
    assert {SET_ASIDE} < internal <= DECLARED.keys()
    login = add_user_with_all_topics(node)
    api = Api(node, basic(*login))
    with logged_in(node, *login) as user, logged_in(node) as admin:
        for name in (name for name, exceptions in DECLARED.items() if "ByAcls" not in exceptions):
            assert call(user, "Fetch v12", name) == {TOPIC_DENIED}, name
            assert [api.get_status(path, topic=name) for path in ("/records", "/records/summary")] == [403] * 2, name
            assert api.records(filter=f"{name}/#") == [], name
            for request in CHANGES:
                assert call(user, request, name) == call(admin, request, name) == {TOPIC_DENIED}, (name, request)
        assert not call(admin, "Fetch v12", SET_ASIDE)


@pytest.mark.long
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("released", ["47fa2cc3"], indirect=True)
def test_a_clients_topic_with_the_name_blocks_the_link_until_a_super_user_deletes_it(request, released, remote):
    node = SecuredNode(request.session.directory / "internal-taken")
    request.session.brokers.append(node)
    run_release(node, released)
    login = add_user_with_all_topics(node.start())
    with logged_in(node, *login) as user:
        create_topic(user, SET_ASIDE)
        write(user, SET_ASIDE, b"mine")
    node.stop()
    del node.command
    add_link(node.start(), remote)
    publish(node, "ward/patient")
    blocked = wait_link(node, "aside", "it is blocked", lambda link: link["state"] == "blocked")
    assert f"mainstem topic delete {SET_ASIDE}" in blocked["last_error"]
    assert [record["value"]["text"] for record in Api(node).records(topic=SET_ASIDE)] == ["mine"]
    with logged_in(node, *login) as user:
        assert call(user, "Fetch v12", SET_ASIDE) == call(user, "DeleteTopics v6", SET_ASIDE) == {TOPIC_DENIED}
    node.cli("topic", "delete", SET_ASIDE, "--yes")
    wait_link(node, "aside", "the message is set aside", lambda link: link.get("set_aside"))


def test_no_listing_or_status_names_a_denied_topic(make_secured, make_store, remote):
    settings = {"mqtt.emqx.topics": "true", "mainstem.backup.url": f"file://{make_store('names-backup').root}"}
    node = make_secured("internal-names", make_store("names-tier").settings(settings))
    admin = Api(node)
    admin.post("/topics/create", name="ward-tiered", configs={"remote.storage.enable": "true"})
    add_link(node, remote)
    publish(node, "ward/patient", retain=True)
    publish(node, "$delayed/3600/ward/later")
    wait_link(node, "aside", "the message is set aside", lambda link: link.get("set_aside"))
    admin.post("/links/pause", name="aside")
    for _ in range(40):
        admin.post("/mqtt/publish", topic="ward-gone/x", payload={"text": "x" * 50_000}, qos=1)
    wait_link(node, "aside", "the lag", lambda link: (link["lag_records"] or 0) >= 40)
    admin.post("/topics/delete", name="ward-gone")
    admin.post("/links/resume", name="aside")
    wait_link(node, "aside", "the loss", lambda link: "topic ward-gone was deleted" in (link["last_error"] or ""))
    admin.post("/backup/start", to=settings["mainstem.backup.url"], topics=["ward"])
    until(lambda: admin.get("/backup/status")["backup"], "the backup has ended")

    viewer = basic("viewer", node.add_user("viewer"))
    node.allow("User:viewer", "describe", "--cluster")
    node.deny("User:viewer", "all", "--topic", "*")
    paths = {route["path"] for route in admin.get("/") if route["method"] == "GET"} - NAMING_ROUTES
    paths = (paths - {"/openapi.yaml"}) | {"/links/show?name=aside"}
    # The name of a kind of memory contains the topic's name.
    bodies = {path: node.get(f"/api/v1{path}", viewer)[2].replace(b'"forwarded"', b"") for path in paths}
    assert {path for path, body in bodies.items() if b"ward" in body} == set()
    assert "the topic (hidden) was deleted" in Api(node, viewer).get("/links/show", name="aside")["last_error"]


def test_a_fault_names_a_topic_only_to_those_who_may_describe_it(secured, broker):
    admin, viewer = Api(secured), Api(secured, basic("viewer", secured.add_user("viewer")))
    secured.allow("User:viewer", "describe", "--cluster")
    admin.post("/topics/create", name="ward")
    options = ("--out", "ward", "--as", "viewer", "--no-check")
    secured.cli("link", "add", "denied", "--url", f"kafka://{broker.bootstrap}", *options)
    wait_link(secured, "denied", "it is blocked", lambda link: link["state"] == "blocked")
    for path, key in (("/status", "degraded"), ("/cluster/health", "reasons")):
        (whole,) = admin.get(path)[key]
        assert whole.endswith("the topic ward")
        assert viewer.get(path)[key] == [whole.replace("ward", "(hidden)")]


def test_a_name_is_hidden_as_a_name_and_not_as_a_word(make_secured, broker):
    node = make_secured("internal-words")
    viewer = Api(node, basic("viewer", node.add_user("viewer")))
    node.allow("User:viewer", "describe", "--cluster")
    node.allow("User:viewer", "describe", "--topic", "reader")
    # Both names contain a word of the fault's text, and the hidden one is a part of the other.
    for link, topic in (("first", "read"), ("second", "reader")):
        Api(node).post("/topics/create", name=topic)
        options = ("--out", topic, "--as", "viewer", "--no-check")
        node.cli("link", "add", link, "--url", f"kafka://{broker.bootstrap}", *options)
        wait_link(node, link, "it is blocked", lambda link: link["state"] == "blocked")

    status = viewer.get("/status")
    assert "marked_texts" not in status
    first, second = sorted(status["degraded"])
    assert first.endswith("is not allowed to read the topic (hidden)")
    assert second.endswith("is not allowed to read the topic reader")


def test_unmarked_words_are_shown_only_to_those_who_may_describe_every_topic(make_secured, remote):
    node = make_secured("internal-unmarked")
    viewer = Api(node, basic("viewer", node.add_user("viewer")))
    node.allow("User:viewer", "describe", "--cluster")
    node.allow("User:viewer", "read", "--topic", "*")
    options = ("--out", "#", "--as", "admin", "--no-check", "--on-reject", "block")
    node.cli("link", "add", "out", "--url", remote.url, *options)
    publish(node, "ward/patient")
    whole = wait_link(node, "out", "it is blocked", lambda link: link["state"] == "blocked")["last_error"]
    assert "rejected it" in whole
    shown = viewer.get("/links/show", name="out")
    assert shown["last_error"] == whole
    assert "marked_texts" not in shown

    # The remote's words could name the denied topic.
    node.deny("User:viewer", "describe", "--topic", "other")
    shown = viewer.get("/links/show", name="out")
    assert shown["last_error"].startswith("the message to ward/patient (ward-")
    assert "the remote (details hidden)" in shown["last_error"]
    assert "rejected it" not in shown["last_error"]
    assert shown["blocked_record"] == "(hidden)"
