"""The web console at a secured node: login, rights, users, ACLs and denials."""

import subprocess

import pytest
from playwright.sync_api import expect

from harness.api import Api, commit
from harness.broker import binary
from harness.browser import NARROW, PAGES, cell
from harness.device import Device
from harness.secured import ADMIN
from harness.tokens import Issuer


@pytest.fixture(scope="module")
def issuer(tmp_path_factory):
    return Issuer(tmp_path_factory.mktemp("issuer"))


@pytest.fixture(scope="module")
def node(make_secured, issuer):
    node = make_secured("console-secured", issuer.settings)
    node.add_user("viewer", "pässword:of-viewer")
    node.allow("User:viewer", "describe", "--cluster")
    yield node
    node.stop()


def as_admin(console, node, path, **query):
    console.open(path, **query)
    console.log_in(ADMIN, node.admin_password)
    expect(console.page.get_by_role("button", name="Log out")).to_be_visible()


def device_of(node, user, password, client_id=None):
    device = Device(node, client_id)
    device.client.username_pw_set(user, password)
    return device.start()


def test_a_login_opens_the_linked_page_and_a_logout_ends_the_session(visit, node):
    console = visit(node)
    console.expected.add("401")
    console.open("/messages", filter="sensors/#")
    console.log_in(ADMIN, "wrong")
    expect(console.main.get_by_role("alert")).to_be_visible()
    with console.page.expect_response("**/login") as login:
        console.log_in(ADMIN, node.admin_password)
    session = Api(node, {"Authorization": f"Session {login.value.json()['token']}"})
    expect(console.main).to_contain_text("Waiting for messages")
    device = device_of(node, ADMIN, node.admin_password)
    device.publish("sensors/kitchen/temp", b"21.5")
    device.stop()
    expect(console.fact("Topic", console.region("MQTT view"))).to_have_text("sensors/kitchen/temp")
    expect(console.fact("Key", console.region("Kafka view"))).to_have_text("kitchen/temp")

    console.page.reload()
    expect(console.rows("Records")).to_have_count(1)
    stored = "JSON.stringify([{ ...sessionStorage }, { ...localStorage }, document.cookie])"
    assert node.admin_password not in console.page.evaluate(stored)
    assert session.get_status("/topics") == 200
    with console.page.expect_response("**/logout"):
        console.page.get_by_role("button", name="Log out").click()
    expect(console.main.get_by_role("heading")).to_have_text("Log in to Mainstem")
    expect(console.main).not_to_contain_text("has ended")
    assert session.get_status("/topics") == 401


def test_a_token_logs_in_and_a_lapsed_session_asks_again(visit, node, issuer):
    console = visit(node)
    console.open("/acls")
    console.main.get_by_label("Token", exact=True).check()
    console.fill(console.main, {"JSON Web Token": issuer.token("viewer")})
    with console.page.expect_response("**/login") as login:
        console.press("Log in")
    expect(console.row("ACLs", "User:viewer")).to_be_visible()
    console.expected.add("401")
    Api(node, {"Authorization": f"Session {login.value.json()['token']}"}).post("/logout")
    expect(console.main).to_contain_text("Your session has ended")
    console.log_in("viewer", "pässword:of-viewer")
    expect(console.row("ACLs", "User:viewer")).to_be_visible()


def test_without_rights_a_user_is_denied_and_told_why(visit, node):
    Api(node).post("/records/produce", topic="payroll", records=[{"value": {"text": "salaries"}}])
    console = visit(node)
    console.expected.add("403")
    console.open("/topics")
    console.log_in("nobody", node.add_user("nobody"))
    expect(console.main.get_by_role("alert")).to_contain_text("Denied")

    console.log_in("viewer", "pässword:of-viewer")
    expect(console.page.get_by_text("Read-only")).to_be_visible()
    console.settle()
    expect(console.main).not_to_contain_text("payroll")
    console.press("Create topic")
    console.submit("Create", {"Name": "forbidden"})
    expect(console.dialog.get_by_role("alert")).to_contain_text("Denied")
    assert Api(node).get_status("/topics/show", name="forbidden") == 404

    console.open("/messages", topic="payroll")
    expect(console.main.get_by_label("Topic", exact=True)).to_have_value("payroll")
    expect(console.main.get_by_role("alert")).to_contain_text("Denied")
    expect(console.main).not_to_contain_text("salaries")
    console.main.get_by_role("link", name="Why was this denied?").click()
    console.press("Why?", console.row("Recent denials", "payroll").first)
    expect(console.dialog.get_by_role("alert")).to_contain_text("Denied: ")


def test_empty_lists_admit_hidden_entries_and_their_commands_run_once_filled_in(visit, make_secured):
    node = make_secured("console-commands")
    password = node.add_user("viewer")
    node.allow("User:viewer", "describe", "--cluster")
    console = visit(node)

    def run_suggestion(values, more=""):
        command = console.main.locator(".empty code").inner_text()
        for placeholder, value in values.items():
            expect(console.main.locator(".empty p").last).to_contain_text(placeholder)
            command = command.replace(placeholder, str(value))
        command = command.replace("mainstem", binary(), 1) if command.startswith("mainstem ") else command
        return subprocess.run(command + more, shell=True, check=True, stdout=subprocess.PIPE, timeout=60).stdout

    console.open("/topics")
    console.log_in("viewer", password)
    expect(console.main).to_contain_text("No topics that you may describe")
    run_suggestion({"NODE_CONFIG": node.config})
    Api(node).post("/records/produce", topic="sensors", records=[{"value": {"text": "21.5"}}])
    console.open("/groups")
    expect(console.main).to_contain_text("No consumer groups that you may describe")
    assert run_suggestion({"CA_FILE": node.ca, "USER": ADMIN, "PASSWORD": node.admin_password}, " -c 1") == b"21.5\n"

    commit(node, "billing", "sensors", {0: 0})
    node.allow("User:viewer", "describe", "--group", "billing")
    console.open("/groups/show", id="billing")
    expect(console.main).to_contain_text("in topics that you may describe")


def test_who_may_only_subscribe_gets_only_the_mqtt_view(visit, node):
    password = node.add_user("subscriber")
    node.allow("User:subscriber", "describe", "--cluster")
    for topic_filter in ("cameras/gate", "$replay/#"):
        node.allow("User:subscriber", "read", "--mqtt", topic_filter)
    for topic in ("cameras/office", "cameras/gate"):
        Api(node).post("/mqtt/publish", topic=topic, payload={"text": "x" * 5000 + "end"}, qos=1)
    console = visit(node)
    console.open("/messages", filter="cameras/#")
    console.log_in("subscriber", password)
    expect(cell(console.rows("Records"), "MQTT")).to_have_text(["cameras/gate"])
    expect(console.region("Kafka view")).to_contain_text("only by MQTT")
    console.rows("Records").click()
    expect(console.region("Payload")).to_contain_text("xend")


def test_a_devices_denial_is_explained_and_fixed_with_an_acl(visit, node):
    console = visit(node)
    as_admin(console, node, "/users")
    console.press("Add user")
    console.submit("Add", {"Name": "pump", "Roles": "device"})
    console.submit("Add anyway")
    device = device_of(node, "pump", console.dialog.locator("code").inner_text())
    console.submit("Done")
    expect(cell(console.row("Users", "pump"), "Roles")).to_have_text("device")
    assert device.subscribe("plant/pump/set") == [0x87]

    console.open("/denials")
    console.press("Why?", console.row("Recent denials", "plant/pump/set"))
    expect(console.dialog.get_by_role("alert")).to_contain_text("Denied: ")
    console.open("/acls")
    console.press("Add ACL")
    console.submit("Add", {"Principal": "Role:device", "Resource": "mqtt", "Operation": "read", "Name": "plant/%u/#"})
    expect(console.row("ACLs", "Role:device")).to_be_visible()
    assert device.subscribe("plant/pump/set") == [2]

    console.open("/denials")
    console.fill(console.main, {"Principal": "pump", "Resource": "mqtt", "Name": "plant/pump/set"})
    console.press("Check")
    expect(console.main).to_contain_text("Allowed now")
    expect(console.fact("Resource")).to_have_text("mqtt plant/%u/#")

    console.open("/acls")
    console.press("Remove", console.row("ACLs", "Role:device"))
    console.submit("Remove")
    expect(console.row("ACLs", "Role:device")).to_have_count(0)
    console.open("/users")
    console.press("Remove", console.row("Users", "pump"))
    console.submit("Remove")
    console.submit("Remove anyway")
    assert device.wait_closed() == 0x87


def test_the_security_pages_show_hostile_text_in_a_narrow_window(visit, node):
    name = "<svg onload=alert(1)>" + "W" * 100
    device = device_of(node, name, Api(node).post("/users/add", name=name)["password"], name)
    assert device.subscribe(f"{name}/\u202e{'W' * 3000}") == [0x87]
    device.stop()
    node.allow(f"User:{name}", "read", "--group", name)
    console = visit(node, NARROW)
    console.open("/")
    console.log_in(ADMIN, node.admin_password)
    for path in ("/users", "/acls", "/denials"):
        console.page.get_by_role("button", name="Menu").click()
        console.page.get_by_role("navigation").get_by_role("link", name=PAGES[path]).click()
        expect(console.main.get_by_role("heading", level=1)).to_have_text(PAGES[path])
        expect(console.main).to_contain_text(name[:40])
        assert console.overflow() == 0, path
    console.press("Why?", console.row("Recent denials", name[:40]))
    expect(console.dialog).to_contain_text("\\u{202e}")
    expect(console.dialog.get_by_role("alert")).to_contain_text("Denied: ")
    assert console.overflow() == 0
