"""A change in the web console does what its dialog has said, and its result is always shown."""

import re

import pytest
from playwright.sync_api import expect

from harness.api import Api, commit, committed, values
from harness.broker import free_ports
from harness.browser import cell
from harness.secured import ADMIN, basic
from harness.tokens import Issuer
from harness.wait import until

SETTINGS = {"num.partitions": "1"}
RECORD = [{"value": {"text": "x"}}]


@pytest.fixture
def console(visit, broker):
    return visit(broker)


@pytest.fixture(scope="module")
def issuer(tmp_path_factory):
    return Issuer(tmp_path_factory.mktemp("issuer"))


@pytest.fixture(scope="module")
def node(make_secured, issuer):
    node = make_secured("console-dialogs", issuer.settings)
    Api(node).post("/acls/add", acls=[cluster_rule("Role:operator")])
    yield node
    node.stop()


def cluster_rule(principal):
    resource = {"resource": "cluster", "name": "kafka-cluster"}
    return {"principal": principal, "permission": "allow", "operation": "all", **resource}


def add_operator(node, name):
    return Api(node).post("/users/add", name=name, roles=["operator"])["password"]


def log_in(console, node, user, password):
    """Returns a client that uses the tab's session."""
    with console.page.expect_response("**/login") as login:
        console.log_in(user, password)
    return Api(node, {"Authorization": f"Session {login.value.json()['token']}"})


def expect_warning(console, text):
    expect(console.dialog.locator(".step")).to_contain_text(text)


def finish(console, button, fields=None):
    console.submit(button, fields)
    expect(console.dialog).to_have_count(0)


def hold(console, path):
    """Returns the list of the requests to `path`, which wait until the test ends them."""
    held = []
    console.page.route(f"**/api/v1{path}*", lambda route: held.append(route))
    return held


def wait_held(console, held):
    # Playwright runs the handlers of routes only during its own calls.
    until(lambda: console.page.evaluate("0") or held, "the request")
    return held.pop()


def test_publish_offers_the_watched_topic_and_asks_before_it_creates_one(console, broker):
    console.open("/messages", filter="cmd/pump-1")
    console.press("Publish")
    console.dialog.get_by_label("Retain").check()
    finish(console, "Publish", {"Payload": "on"})

    console.open("/messages", filter="cmd/pump-2")
    expect(console.rows("Records")).to_have_count(0)
    console.main.get_by_role("button", name="Publish").first.click()
    expect(console.dialog.get_by_label("MQTT topic")).to_have_value("cmd/pump-2")
    expect(console.dialog.get_by_label("Retain")).not_to_be_checked()

    console.expected.add("404")
    console.dialog.get_by_label("Kafka", exact=True).check()
    console.submit("Publish", {"Kafka topic": "cdm"})
    expect_warning(console, "The topic cdm does not exist")
    assert Api(broker).get_status("/topics/show", name="cdm") == 404
    finish(console, "Create and publish")
    assert len(Api(broker).records(topic="cdm")) == 1


def test_a_reset_commits_the_previewed_offsets_of_all_partitions(console, broker):
    api = Api(broker)
    api.post("/topics/create", name="jobs", partitions=3)
    for partition in range(3):
        api.post("/records/produce", topic="jobs", partition=partition, records=RECORD * 2)
    commit(broker, "workers", "jobs", {0: 1})

    console.open("/groups/show", id="workers")
    console.press("Reset offsets")
    console.submit("Preview", {"Move to": "latest"})
    expect(cell(console.rows("New offsets"), "New offset")).to_have_text(["2"] * 3)
    api.post("/records/produce", topic="jobs", partition=0, records=RECORD)
    finish(console, "Reset")
    assert committed(broker, "workers", "jobs", 3) == [2] * 3

    console.press("Delete offsets")
    console.submit("Preview", {"Topic": "jobs"})
    expect(console.rows("Lost offsets")).to_have_count(3)
    api.post("/groups/reset", id="workers", to="latest")
    console.submit("Delete")
    expect_warning(console, "the preview no longer holds")
    expect(cell(console.rows("Lost offsets"), "Committed")).to_have_text(["3", "2", "2"])


def test_neither_a_second_nor_a_held_enter_passes_a_preview(console, broker):
    Api(broker).post("/records/produce", topic="orders", records=RECORD * 3)
    console.open("/topics/show", name="orders")
    console.press("Delete records")
    console.fill(console.dialog, {"Which records": "offset", "Offset": "2"})
    keyboard, delete = console.page.keyboard, console.dialog.get_by_role("button", name="Delete", exact=True)
    sent = []
    console.page.on("request", lambda request: request.url.endswith("/records/delete") and sent.append(request))

    keyboard.press("Enter")
    expect(console.dialog).to_contain_text("This deletes 2 records.")
    keyboard.down("Enter")
    delete.focus()
    # A key that is down already repeats.
    keyboard.down("Enter")
    keyboard.up("Enter")
    expect(delete).to_have_attribute("aria-disabled", "false")
    assert [request.post_data_json["dry_run"] for request in sent] == [True]

    keyboard.press("Enter")
    expect(console.dialog).to_have_count(0)
    assert len(Api(broker).records(topic="orders")) == 1


def test_a_publish_in_flight_stays_and_a_lost_answer_is_called_unknown(console, broker):
    console.open("/messages", filter="valves/1")
    held = hold(console, "/mqtt/publish")
    console.press("Publish")
    console.submit("Publish", {"Payload": "open"})
    request = wait_held(console, held)
    for name in ("Cancel", "Close"):
        expect(console.dialog.get_by_role("button", name=name)).to_be_disabled()
    for _ in range(3):
        console.page.keyboard.press("Escape")
    expect(console.dialog).to_be_visible()

    console.expected.add("ERR_CONNECTION_RESET")
    Api(broker).post("/mqtt/publish", **request.request.post_data_json)
    request.abort("connectionreset")
    expect_warning(console, "The message may have been sent")
    console.page.keyboard.press("Enter")
    expect(console.dialog.get_by_role("button", name="Send again")).to_have_attribute("aria-disabled", "false")
    finish(console, "Cancel")
    assert not held and values(Api(broker).records(filter="valves/1")) == [b"open"]


# After each change of the page, and before it is painted, this notes whether a change is in flight and whether the
# browser would ask before the tab closes.
WATCH_LEAVING = """() => {
  window.seen = new Set();
  new MutationObserver(() => {
    const isBusy = !!document.querySelector("dialog .cancel:disabled");
    const asks = !dispatchEvent(new Event("beforeunload", { cancelable: true }));
    seen.add(`${isBusy ? "busy" : "idle"} and ${asks ? "asks" : "leaves"}`);
  }).observe(document.body, { subtree: true, childList: true, attributes: true });
}"""


def test_the_browser_asks_before_the_tab_closes_exactly_while_a_change_is_in_flight(console):
    console.open("/messages", filter="valves/2")
    held = hold(console, "/mqtt/publish")
    console.press("Publish")
    console.page.evaluate(WATCH_LEAVING)

    console.expected.add("ERR_CONNECTION_RESET")
    console.submit("Publish", {"Payload": "open"})
    wait_held(console, held).abort("connectionreset")
    expect_warning(console, "The message may have been sent")

    console.submit("Send again")
    wait_held(console, held).continue_()
    expect(console.dialog).to_have_count(0)
    assert console.page.evaluate("[...seen].sort()") == ["busy and asks", "idle and leaves"]


def test_a_filter_with_a_stray_blank_or_comma_gets_a_question(console, broker):
    console.open("/routes")
    console.press("Add route")
    console.submit("Add", {"MQTT filter": " z/#", "Kafka topic": "zones"})
    expect_warning(console, '" z/#" has a blank')
    finish(console, "Add", {"MQTT filter": "z/#"})
    assert [route["filter"] for route in Api(broker).get("/mqtt/routes")] == ["z/#"]

    console.open("/links")
    console.press("Add link")
    link = {"Name": "up", "Remote URL": f"mqtt://127.0.0.1:{free_ports(1)[0]}", "Send": "sensors/+/n \na/#, b/#"}
    console.submit("Add", link)
    expect_warning(console, '"sensors/+/n " has a blank')
    expect_warning(console, '"a/#, b/#" has a comma')
    assert Api(broker).get("/links") == []


def test_a_quota_that_would_limit_nobody_gets_a_question(console, broker):
    console.open("/quotas")
    console.press("Set quota")
    for name, warning in (("*", "* is no wildcard"), ("User:ann", "begins with User:"), ("ann ", "with a blank")):
        console.submit("Set", {"User": name, "Limit": "5"})
        expect_warning(console, warning)
    assert Api(broker).get("/quotas") == []


def test_a_command_keeps_its_text_when_its_device_goes(console, devices):
    device = devices("fleeting").start()
    device.subscribe("set/fleeting")
    console.open("/devices/show", id="fleeting")
    console.press("Send command")
    console.fill(console.dialog, {"Topic": "set/fleeting", "Payload": "a long command"})
    console.expected.add("404")
    device.stop()
    expect(console.dialog).to_contain_text("has changed or is gone")
    expect(console.dialog.get_by_label("Payload")).to_have_value("a long command")


def test_old_dead_letters_are_announced(console, broker):
    def create():
        api.post("/topics/create", name="typed")
        source = {"files": [{"name": "number.json", "text": '{"type":"number"}'}]}
        return api.post("/schemas/set", topic="typed", source=source, on_invalid="dead-letter")["warnings"]

    api = Api(broker)
    assert create() == []
    console.open("/topics/show", name="typed")
    console.press("Delete")
    console.submit("Delete", {"Type the name to confirm": "typed"})
    expect_warning(console, "dead letters stay in typed.invalid")
    console.expected.add("404")
    finish(console, "Delete anyway")
    [warning] = create()
    assert "typed.invalid exists already" in warning


def test_your_own_generated_password_stays_until_done(visit, node):
    console = visit(node)
    console.open("/users")
    console.log_in("olga", add_operator(node, "olga"))
    console.expected.add("401")
    console.press("Password", console.row("Users", "olga"))
    console.submit("Change")
    expect(console.page.locator("h1")).to_have_text("Log in to Mainstem")
    console.page.keyboard.press("Escape")
    password = console.dialog.locator("code").inner_text()
    finish(console, "Done")
    assert Api(node, basic("olga", password)).get_status("/status") == 200


def test_the_command_lines_warnings_come_before_the_change(visit, node):
    api, console = Api(node), visit(node)
    api.post("/acls/add", acls=[cluster_rule("User:former")])
    api.post("/users/add", name="uplink")
    options = {"url": f"mqtt://127.0.0.1:{free_ports(1)[0]}", "out": ["up/#"], "as": "uplink"}
    api.post("/links/add", name="centre", options=options, paused=True, check=False)
    before = [api.get(path) for path in ("/acls", "/users", "/bans")]

    console.open("/acls")
    console.log_in(ADMIN, node.admin_password)
    console.press("Add ACL")
    console.submit("Add", {"Principal": "Role:opertor", "Permission": "deny", "Resource": "mqtt", "Name": "sensors/*"})
    for warning in ("* in a filter is no wildcard", "no stored user has the role opertor", "closes whole topics"):
        expect_warning(console, warning)
    finish(console, "Cancel")

    console.open("/users")
    console.press("Add user")
    console.submit("Add", {"Name": "former"})
    expect_warning(console, "inherits the existing 1 ACL of User:former")
    finish(console, "Cancel")
    console.press("Remove", console.row("Users", "uplink"))
    console.submit("Remove")
    expect_warning(console, 'blocked in both directions: "centre"')
    finish(console, "Cancel")

    console.open("/bans")
    console.press("Add ban")
    console.submit("Ban", {"Kind": "ip", "Name or address": "127.0.0.1"})
    expect_warning(console, "your own requests come from 127.0.0.1")
    assert [api.get(path) for path in ("/acls", "/users", "/bans")] == before

    assert 'blocked in both directions: "centre"' in node.cli("user", "remove", "uplink").stderr
    assert "inherits the existing 1 ACL" in node.cli("user", "add", "former").stderr


def test_a_logout_ends_the_session_or_says_that_it_has_not(visit, node):
    console = visit(node)
    console.open("/routes")
    session = log_in(console, node, "lou", add_operator(node, "lou"))
    console.expected |= {"ERR_INTERNET_DISCONNECTED", "403"}
    console.page.route("**/logout", lambda route: route.abort("internetdisconnected"), times=1)
    console.press("Log out", console.page)
    expect(console.main.get_by_role("alert")).to_contain_text("has not confirmed the logout")
    assert session.get_status("/status") == 200

    Api(node).post("/acls/add", acls=[cluster_rule("User:lou") | {"permission": "deny"}])
    assert session.get_status("/status") == 403
    console.press("Try again")
    expect(console.main.get_by_role("alert")).to_have_count(0)
    assert session.get_status("/status") == 401


@pytest.mark.long
def test_a_login_by_jwt_ends_with_its_token_and_the_next_returns_to_the_page(visit, node, issuer):
    def present(token):
        console.main.get_by_label("Token", exact=True).check()
        console.fill(console.main, {"JSON Web Token": token})
        console.press("Log in")

    add_operator(node, "jo")
    console = visit(node)
    console.expected.add("401")
    console.open("/acls", search="operator")
    expect(console.main).to_contain_text("Log in to Mainstem")
    # A node accepts a token for 30 s after its expiry, for the skew of clocks.
    token = issuer.token("jo", expires_in=8 - 30)
    present(token)
    expect(console.rows("ACLs")).to_have_count(1)
    console.press("Add ACL")

    expect(console.main).to_contain_text("Your session has ended")
    expect(console.dialog).to_have_count(0)
    present(token)
    expect(console.main.get_by_role("alert")).to_be_visible()
    present(issuer.token("jo"))
    expect(console.main.get_by_label("Search principals and names")).to_have_value("operator")


def test_changes_in_a_cluster_with_a_node_down(visit, make_cluster):
    cluster = make_cluster("console-down", 3)
    api, console = Api(cluster.nodes[1]), visit(cluster.nodes[1])
    api.post("/topics/create", name="copied", partitions=1, replication_factor=3)
    api.post("/topics/create", name="spread", partitions=3, replication_factor=1)
    until(lambda: api.post_status("/groups/reset", id="readers", topic="spread", to="earliest") == 200, "the group")
    leaders = [one["leader"] for one in api.items("/topics/partitions", name="spread")]
    dead = max(leaders)

    console.open("/")
    console.press("Drain", console.row("Nodes", f"Node {dead}"))
    console.submit("Drain")
    expect_warning(console, re.compile(r"leaves \d+ partitions with too few replicas"))
    finish(console, "Cancel")
    assert api.get("/cluster/drain/status", node=dead)["state"] == "active"

    console.expected.add("503")
    cluster.nodes[dead].kill()
    expect(console.main).to_contain_text(f"Node {dead} is down")
    until(lambda: api.get_status("/groups/show", id="readers") == 200, "the group's coordinator")
    console.open("/groups/show", id="readers")
    console.press("Reset offsets")
    console.submit("Preview")
    expect(console.dialog.get_by_role("alert")).to_contain_text("is not available; no offset was changed")
    finish(console, "Cancel")

    console.open("/messages", topic="spread")
    expect(console.main).to_contain_text(f"spread-{leaders.index(dead)}")
    console.open("/messages", topic="copied")
    expect(console.main.get_by_label("Topic", exact=True)).to_have_value("copied")
    console.press("Publish")
    finish(console, "Publish", {"Payload": "still served"})
    expect(cell(console.rows("Records"), "Payload")).to_have_text(["still served"])
