"""The web console about the fleet: devices, links and backups, each found from the overview."""

import json
import re
import subprocess

import pytest
from playwright.sync_api import expect

from harness.api import Api, commit
from harness.broker import binary, free_ports
from harness.browser import NARROW, cell
from harness.device import Device
from harness.mqtt_link import publish_all
from harness.scripted_remote import ACCEPT, NOT_AUTHORIZED, ScriptedRemote
from harness.secured import ADMIN
from harness.wait import until

SETTINGS = {"num.partitions": "1"}
HTML = "<img src=x onerror=alert(1)>"
# A node counts the waiting messages of offline devices in the background.
COUNTED_MS = 90_000


@pytest.fixture
def console(visit, broker):
    console = visit(broker)
    console.open("/")
    return console


def sleeper(devices, client_id):
    """A device with a persistent session that has gone offline."""
    device = devices(client_id).start(clean=False, expiry=3600)
    device.subscribe("commands/all", f"commands/{client_id}/#", qos=1)
    device.stop()


def add_link(broker, name, remote, **options):
    Api(broker).post("/links/add", name=name, options={"url": remote.url, "out": [f"{name}/#"], **options}, check=False)


def test_which_devices_are_offline_with_commands_waiting(console, broker, devices):
    devices("awake").start().subscribe("commands/pump/#")
    for client_id in ("idle", "pump", "valve"):
        sleeper(devices, client_id)
    publish_all(broker, "commands/pump/set", ["1", "2", "3"])
    publish_all(broker, "commands/valve/set", ["open"])
    expect(console.tile("Devices online")).to_have_text("Devices online 1 of 4")
    expect(console.tile("Devices offline").locator("strong")).to_have_text("3")
    expect(console.tile("Waiting messages")).to_contain_text("4 for 2 offline devices", timeout=COUNTED_MS)

    console.tile("Waiting messages").click()
    rows = console.rows("Devices")
    expect(cell(rows, "Client id")).to_have_text(["pump", "valve"])
    expect(cell(rows, "Waiting")).to_have_text(["3", "1"])
    expect(cell(rows, "Last disconnect")).to_have_text(["The client disconnected"] * 2)
    tabs = console.main.get_by_role("navigation").get_by_role("link")
    # The two publishers have closed their sockets without a DISCONNECT, and so are lost.
    expect(tabs).to_have_text(["All 4", "Online 1", "Offline 3", "Offline with messages 2", "In trouble 2", "Busiest"])

    console.open("/clients")
    expect(cell(rows, "Client id")).to_have_text(["awake"])
    console.open("/sessions", state="offline")
    expect(cell(rows, "Client id")).to_have_text(["idle", "pump", "valve"])


def test_a_device_shows_what_it_published_and_gets_a_command(console, devices):
    boiler = devices("boiler").start(clean=False, expiry=3600)
    boiler.publish("plant/heat", b"71")
    # The other client's id begins with this one's, and its message names this one.
    devices("boiler-2").start().publish("plant/heat", b"boiler")
    console.open("/devices/show", id="boiler")
    payloads = cell(console.rows("Published"), "Payload")
    expect(payloads).to_have_text(["71"])
    boiler.publish("alarms/boiler", HTML.encode())
    expect(payloads).to_have_text([HTML, "71"])

    boiler.stop()
    sleeper(devices, "boiler")
    console.page.reload()
    expect(console.rows("Subscriptions")).to_have_count(2)
    console.press("Send command")
    expect(console.dialog.get_by_label("Topic")).to_have_value("commands/boiler/command")
    console.submit("Send", {"Topic": "commands/boiler-2/set", "Payload": "off"})
    expect(console.dialog.get_by_role("alert")).to_contain_text("subscriptions matches")
    console.submit("Send", {"Topic": "commands/boiler/set"})
    expect(console.fact("Waiting")).to_have_text("1 message, 3 B")
    (message,) = devices("boiler").start(clean=False).expect(1)
    assert (message.topic, message.payload, message.qos) == ("commands/boiler/set", b"off", 1)

    console.main.get_by_role("link", name="All its messages").click()
    expect(cell(console.rows("Records"), "MQTT")).to_have_text(["alarms/boiler", "plant/heat"])


def test_the_groups_with_most_lag_come_first(console, broker):
    Api(broker).post("/records/produce", topic="orders", records=[{"value": {"text": "x"}}] * 9)
    for group, offset in (("alerts", 7), ("billing", 1), ("current", 9)):
        commit(broker, group, "orders", {0: offset})
    console.page.reload()
    groups = console.main.get_by_role("list", name="Groups with most lag").get_by_role("link")
    expect(groups).to_have_text([re.compile(r"^billing .*8$"), re.compile(r"^alerts .*2$")])
    groups.first.click()
    expect(cell(console.rows("Offsets"), "Lag")).to_have_text("8")


def test_why_a_link_is_stuck(console, broker):
    with ScriptedRemote(lambda message: NOT_AUTHORIZED if message.payload == "secret" else ACCEPT) as remote:
        add_link(broker, "stuck", remote, max_inflight=1, on_reject="block")
        publish_all(broker, "stuck/a", ["secret", "behind"])
        expect(console.tile("Links")).to_contain_text("1 stuck")
        concern = console.main.get_by_role("list", name="Needs attention").get_by_role("link", name="link stuck")
        expect(concern).to_contain_text("is blocked")

        concern.click()
        explanation = console.main.get_by_role("alert")
        expect(explanation).to_contain_text(re.compile("The link is blocked.*stuck-0 offset 0.*not authorized"))
        console.press("Skip record")
        console.submit("Skip")
        remote.wait_for("stuck/a", "behind")
        expect(console.fact("State")).to_have_text("connected")
        expect(console.fact("Skipped: operator")).to_have_text("1")
        console.open("/")
        expect(console.tile("Links")).to_have_text("Links 1 of 1 connected")
        Api(broker).post("/links/remove", name="stuck")


def test_a_node_that_differs_needs_attention(visit, make_cluster, end_cluster):
    cluster = make_cluster("console-differences", 1)
    cluster.add({"delete.topic.enable": "false"}).start()
    console = visit(cluster.nodes[1])
    console.open("/")
    concerns = console.main.get_by_role("list", name="Needs attention")
    expect(concerns).to_contain_text("Node 2 differs from node 1 in delete.topic.enable")
    expect(console.fact("Health")).to_have_text("Degraded")
    console.page.close()
    end_cluster(cluster)


def test_a_link_that_has_never_connected_needs_attention_at_once(console):
    console.expected |= {"400", "404"}
    (port,) = free_ports(1)
    console.open("/links")
    console.press("Add link")
    console.submit("Add", {"Name": "down", "Remote URL": f"mqtt://127.0.0.1:{port}", "Send": "down/#"})
    expect(console.dialog.get_by_role("alert")).to_contain_text('clear "Try the connection first"')
    console.dialog.get_by_label("Try the connection first").uncheck()
    console.submit("Add")
    expect(console.main).to_contain_text("Connection refused")

    console.open("/")
    expect(console.tile("Links")).to_contain_text("1 stuck")
    concern = console.main.get_by_role("list", name="Needs attention").get_by_role("link", name="link down")
    expect(concern).to_contain_text("connected")
    concern.click()
    console.press("Remove")
    console.submit("Remove")
    expect(console.main).to_contain_text("No links")


def test_a_link_is_added_paused_resumed_retried_and_removed(visit, broker):
    console = visit(broker, NARROW)
    console.expected |= {"400", "404"}
    topic = f"site/{HTML}"
    rejected = {"never", "later"}
    with ScriptedRemote(lambda message: NOT_AUTHORIZED if message.payload in rejected else ACCEPT) as remote:
        console.open("/links")
        console.press("Add link")
        console.submit("Add", {"Name": "centre", "Remote URL": "tcp://127.0.0.1", "Send": "site/#\nother/#\n"})
        expect(console.dialog.get_by_role("alert")).to_contain_text("mqtt://")
        console.dialog.get_by_text("Login, prefixes and more").click()
        console.submit("Add", {"Remote URL": remote.url, "Remote prefix": "berlin/"})
        expect(console.fact("State")).to_have_text("connected")
        expect(console.fact("out")).to_have_text("site/# other/#")

        console.press("Pause")
        console.submit("Pause")
        expect(console.main).to_contain_text("The link is paused.")
        publish_all(broker, topic, ["later"])
        publish_all(broker, "site/camera", ["never"])
        console.press("Resume")
        console.submit("Resume")
        expect(console.rows("Set aside")).to_have_count(2)
        assert console.overflow() == 0

        rejected.remove("later")
        console.press("Retry", console.row("Set aside", topic))
        console.submit("Retry")
        remote.wait_for(f"berlin/{topic}", "later")
        expect(cell(console.rows("Set aside"), "Topic")).to_have_text(["site/camera"])
        console.press("Skip")
        console.submit("Skip")
        expect(console.fact("Skipped: operator")).to_have_text("1")

        console.press("Remove")
        console.submit("Remove")
        expect(console.main).to_contain_text("No links")


def test_whether_the_last_backup_is_good(visit, make_broker, make_store):
    root = make_store("console backups'").root
    url = f"file://{root}"
    node = make_broker("console-backups", {"mainstem.backup.url": url, "mainstem.backup.interval.ms": "0"})
    api = Api(node)
    api.post("/records/produce", topic="orders", records=[{"value": {"text": "x"}}])
    console = visit(node)
    console.open("/")
    expect(console.tile("Last backup")).to_contain_text("None yet")
    api.post("/backup/start", to=url)
    backup = until(lambda: api.get("/backup/status")["backup"], "a backup", 60)
    console.page.reload()
    expect(console.tile("Last backup")).to_contain_text("Good")

    console.tile("Last backup").click()
    expect(cell(console.rows("Backups"), "Id")).to_have_text(backup["id"])
    expect(cell(console.rows("Backups"), "Missing records")).to_have_text("None")
    verify = console.main.locator(".copyable code").inner_text().replace("mainstem", binary(), 1)
    assert json.loads(subprocess.check_output(f"{verify} --json", shell=True, timeout=60))

    (descriptor,) = root.glob(f"backups/index/*/{backup['id']}.json")
    descriptor.write_bytes(descriptor.read_bytes()[:-10])
    console.page.reload()
    expect(console.main.get_by_role("alert")).to_contain_text(re.compile(f"^Failed.*{descriptor.name}"))
    console.open("/")
    expect(console.tile("Last backup")).to_contain_text("Failed")
    console.main.get_by_role("list", name="Needs attention").get_by_role("link", name=descriptor.name).click()

    # A store that cannot be listed is not an empty one.
    expect(console.fact("Last full backup")).to_have_text("Unknown")
    expect(console.main).not_to_contain_text("No backups in this store")
    console.page.goto("about:blank")
    node.stop()


def test_a_user_who_may_only_describe_the_cluster_gets_pages_without_errors(visit, secured):
    password = secured.add_user("viewer")
    secured.allow("User:viewer", "describe", "--cluster")
    device = Device(secured, "till")
    device.client.username_pw_set(ADMIN, secured.admin_password)
    device.start().publish("sales/today", b"takings", retain=True)
    console = visit(secured)
    console.expected.add("403")
    console.open("/")
    console.log_in("viewer", password)
    expect(console.tile("Devices online")).to_contain_text("1 of 1")
    pages = [
        ("/", {}, "No groups that you may describe"),
        ("/devices", {}, "till"),
        ("/devices/show", {"id": "till"}, re.compile("may (not )?read")),
        ("/retained", {}, "No retained messages that you may read"),
        ("/links", {}, "No links"),
        ("/backups", {}, "Backups are not set up"),
    ]
    for path, query, text in pages:
        console.open(path, **query)
        expect(console.main).to_contain_text(text)
        console.settle()
        expect(console.main.get_by_role("alert")).to_have_count(0)
        expect(console.main).not_to_contain_text("takings")
    device.stop()


def test_a_device_with_hidden_subscriptions_is_not_said_to_have_none(visit, secured):
    password = secured.add_user("guest")
    secured.allow("User:guest", "describe", "--cluster")
    device = Device(secured, "gate")
    device.client.username_pw_set(ADMIN, secured.admin_password)
    device.start(clean=False, expiry=3600).subscribe("orders/gate", qos=1)
    device.stop()
    api = Api(secured)
    api.post("/mqtt/publish", topic="orders/gate", payload={"text": "open"}, qos=1)
    console = visit(secured)
    console.expected.add("403")
    console.open("/devices/show", id="gate")
    console.log_in("guest", password)
    expect(console.main).to_contain_text("1 subscription that you may not see")
    expect(console.fact("Waiting")).to_have_text("1 message, 4 B")
    expect(console.fact("Listed")).to_have_text("None that you may read")
    console.press("Send command")
    console.submit("Send", {"Topic": "orders/gate", "Payload": "close"})
    expect(console.dialog.get_by_role("alert")).to_contain_text("Denied")
    console.page.goto("about:blank")
    api.post("/mqtt/sessions/delete", client_id="gate")
