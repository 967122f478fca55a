"""What a user of the web console must be able to find: a first step, a name, a view again, a reason and a value."""

import re
import subprocess

import pytest
from playwright.sync_api import expect

from harness.api import Api
from harness.browser import NARROW, cell
from harness.device import Device
from harness.secured import ADMIN, basic
from harness.wait import until

SETTINGS = {"num.partitions": "1"}


@pytest.fixture
def console(visit, broker):
    return visit(broker)


def retain(node, *topics):
    for topic in topics:
        Api(node).post("/mqtt/publish", topic=topic, payload={"text": "on"}, qos=1, retain=True)


def retained(node, topic_filter):
    return [item["topic"] for item in Api(node).items("/mqtt/retained", filter=topic_filter)]


def connect(node, client_id, user, password):
    device = Device(node, client_id)
    device.client.username_pw_set(user, password)
    return device.start()


def as_admin(visit, secured, path, *size):
    console = visit(secured, *size)
    console.open(path)
    console.log_in(ADMIN, secured.admin_password)
    return console


def test_an_empty_node_shows_a_first_step_and_its_backup_in_local_time(visit, make_broker, make_store):
    url = f"file://{make_store('console-empty').root}"
    node = make_broker("console-empty", {"mainstem.backup.url": url, "mainstem.backup.interval.ms": "0"})
    console = visit(node, timezone_id="Asia/Kolkata")
    console.open("/")
    first_step = console.main.locator(".card").filter(has_text="Connect your first device")
    subprocess.run(first_step.locator(".copyable code").first.inner_text(), shell=True, check=True, timeout=60)
    first_step.get_by_role("link", name="Messages").click()
    expect(cell(console.rows("Records"), "Payload")).to_have_text("21.5")
    console.open("/")
    expect(console.fact("Topics")).to_have_text("1")
    expect(console.tile("Devices online")).to_contain_text("of 0")
    expect(first_step).to_have_count(0)

    Api(node).post("/backup/start", to=url)
    until(lambda: Api(node).get("/backup/status")["backup"], "a backup", 60)
    console.open("/backups")
    time = cell(console.rows("Backups"), "Time").inner_text()
    expect(console.main.locator(".sentence")).to_contain_text(f"The newest backup, of {time},")
    console.page.close()
    node.stop()


def test_one_search_finds_any_part_of_a_name_in_any_case(visit, secured):
    ids = ["Hall-KÜHLER-1", "pump-2"]
    devices = [connect(secured, client_id, ADMIN, secured.admin_password) for client_id in ids]
    connect(secured, "roof-kühler-3", ADMIN, "wrong").drop()
    retain(secured, "plant/Kühler/temp", "plant/pump/temp")
    Api(secured).post("/users/add", name="line-Kühler", no_password=True)

    console = as_admin(visit, secured, "/devices", NARROW)
    console.main.get_by_label("Search client ids").fill("kühl")
    expect(cell(console.rows("Devices"), "Client id")).to_have_text(["Hall-KÜHLER-1"])
    expect(cell(console.rows("In trouble, without a session"), "Client id")).to_have_text(["roof-kühler-3"])
    console.open("/retained", search="KÜHL")
    expect(console.main.locator(".leaf")).to_have_text([re.compile("^plant/Kühler/temp")])
    expect(console.main).to_contain_text("1 message")
    console.open("/users", search="kühl")
    expect(cell(console.rows("Users"), "Name")).to_have_text(["line-Kühler"])
    console.open("/topics", search="LANT")
    expect(console.rows("Topics")).to_have_text([re.compile("^plant")])

    found = {"clients": ids[0], "sessions": ids[0], "troubled": "roof-kühler-3", "retained": "plant/Kühler/temp"}
    for listing, name in found.items():
        (line,) = secured.cli("mqtt", listing, "--search", "kühl").stdout.splitlines()
        assert name in line
    for device in devices:
        device.stop()


def test_a_branch_of_retained_messages_is_deleted_as_it_was_counted(console, broker):
    retain(broker, "lamps/hall/1", "lamps/hall/2", "lamps/hall/3", "lamps/roof")
    console.open("/retained", search="lamps/hall/#")
    console.press("Delete by filter")
    console.submit("Count")
    expect(console.dialog).to_contain_text("This deletes 3 retained messages.")

    retain(broker, "lamps/hall/2", "lamps/hall/new")
    console.submit("Delete 3")
    expect(console.dialog).to_contain_text("Deleted 2 of 3 retained messages.")
    assert retained(broker, "lamps/#") == ["lamps/hall/2", "lamps/hall/new", "lamps/roof"]


def test_a_deletion_by_filter_keeps_what_the_caller_may_not_delete(secured):
    path = "/mqtt/retained/delete-matching"
    cleaner = Api(secured, basic("cleaner", secured.add_user("cleaner")))
    secured.allow("User:cleaner", "alter", "--cluster")
    secured.allow("User:cleaner", "read,write", "--mqtt", "yard/open/#")
    secured.deny("User:cleaner", "write", "--mqtt", "yard/open/locked")
    kept = ["yard/hidden", "yard/open/locked"]
    retain(secured, *kept)
    # These are more than one batch.
    device = connect(secured, "yard", ADMIN, secured.admin_password)
    for handle in [device.client.publish(f"yard/open/{n}", "on", 1, retain=True) for n in range(300)]:
        handle.wait_for_publish(60)
    device.stop()

    counted = cleaner.post(path, filter="yard/#", dry_run=True)
    assert (counted["messages"], counted["denied"], len(counted["examples"])) == (300, 1, 5)
    assert cleaner.post_status(path, filter="yard/#") == 400
    assert cleaner.post_status(path, filter="#", plan=counted["plan"]) == 400

    secured.allow("User:cleaner", "write", "--mqtt", "yard/hidden")
    assert cleaner.post_status(path, filter="yard/#", plan=counted["plan"]) == 409
    secured.revoke("User:cleaner", "write", "--mqtt", "yard/hidden")

    plan = counted["plan"]
    while plan:
        plan = cleaner.post(path, filter="yard/#", plan=plan)["plan"]
    assert retained(secured, "yard/#") == kept
    assert cleaner.post(path, filter="yard/#", plan=counted["plan"])["messages"] == 0

    deletion = ("mqtt", "retained", "delete", "--filter", "yard/#")
    assert secured.cli(*deletion).stdout == "deleted 2 retained messages of yard/#\n"
    assert "no retained message matches" in secured.cli(*deletion, code=1).stderr


def test_the_url_holds_the_page_the_order_the_row_filter_and_the_open_branches(console, broker):
    retain(broker, "shelf/a", *(f"bins/{n:02}" for n in range(60)))
    console.open("/retained")
    console.main.get_by_role("button", name=re.compile("^bins")).click()
    console.press("Next")
    console.main.locator(".leaf").filter(has_text=re.compile("^55")).click()
    console.page.reload()
    expect(console.main.locator(".leaf")).to_have_count(10)
    expect(console.main.locator(".leaf[aria-current=true]")).to_have_text(re.compile("^55"))
    console.press("Previous")
    expect(console.main.locator(".leaf")).to_have_count(50)

    Api(broker).post("/topics/create", name="wide", partitions=12)
    console.open("/topics/show", name="wide")
    for _ in range(2):
        console.press("Partition")
    console.main.get_by_label("Filter rows").fill("1")
    console.page.wait_for_url("**rows=1")
    console.page.get_by_role("link", name="Overview").click()
    console.page.go_back()
    expect(console.main.get_by_label("Filter rows")).to_have_value("1")
    expect(cell(console.rows("Partitions"), "Partition").first).to_have_text("11")


def test_why_explains_fixed_rules_bans_groups_and_roles(visit, secured):
    password = secured.add_user("worker", roles=["crew"])
    secured.allow("Role:crew", "alter,describe", "--cluster")
    secured.allow("Role:crew", "read", "--mqtt", "jobs/#")
    worker = Api(secured, basic("worker", password))
    assert worker.post_status("/links/remove", name="none") == 403
    assert worker.exchange("POST", "/api/v1/setup/read", b"{}")[0] == 403
    device = connect(secured, "worker-1", "worker", password)
    device.subscribe("$share/pool/jobs/#")
    device.stop()

    console = as_admin(visit, secured, "/denials")
    reasons = {"links": "may change links", "the set-up": "or apply the set-up", "$share/pool": "group mqtt:pool"}
    for resource, reason in reasons.items():
        console.page.keyboard.press("Escape")
        console.press("Why?", console.row("Recent denials", resource))
        expect(console.dialog).to_contain_text(reason)
    console.page.reload()
    console.dialog.get_by_role("link", name="ACLs of User:worker").click()
    expect(console.row("ACLs", "jobs/#")).to_contain_text("Role:crew")

    secured.cli("ban", "add", "user", "worker")
    console.open("/denials", principal="User:worker", operation="read", resource="mqtt", name="jobs/1")
    expect(console.main.get_by_role("alert")).to_contain_text("Denied: user worker is banned")


def test_errors_name_the_fields_of_the_form(console, broker):
    console.expected.add("400")
    error = console.dialog.get_by_role("alert")
    retain(broker, "stored/a")
    console.open("/routes")
    console.press("Add route")
    console.submit("Add", {"MQTT filter": "stored/#", "Kafka topic": "elsewhere"})
    expect(error).to_contain_text("add the route with “From now” to")
    console.open("/links")
    console.press("Add link")
    console.submit("Add", {"Name": "centre", "Remote URL": "tcp://127.0.0.1", "Send": "site/#"})
    expect(error).to_contain_text("“Remote URL” must begin with mqtt://")
    console.open("/topics")
    console.press("Create topic")
    console.submit("Create", {"Name": "huge", "Partitions": "99999999999"})
    expect(error).to_have_text(re.compile("^“Partitions” must be a whole number from"))

    console.open("/quotas")
    console.press("Set quota")
    console.submit("Set", {"User": "ann", "Limit": "10MB"})
    expect(error).to_have_text("“Limit”: the value must be a number")
    console.submit("Set", {"Quota": "producer_byte_rate"})
    console.press("Set quota")
    console.submit("Set", {"User": "ann", "Limit": "0.0001"})
    expect(cell(console.row("Quotas", "mqtt_message_rate"), "Limit")).to_have_text("0.0001")
    expect(cell(console.row("Quotas", "producer_byte_rate"), "Limit")).to_have_text("10,000,000 B/s")


def test_a_nodes_own_config_and_a_long_number_are_visible(visit, broker):
    api = Api(broker)
    api.post("/cluster/configs/alter", node=1, set={"log.retention.ms": "30d"})
    altered = api.post("/cluster/configs/alter", set={"log.retention.ms": "9d"})
    assert altered["notes"] == ["node 1 keeps its own log.retention.ms of 30d"]
    console = visit(broker, (1280, 800))
    console.open("/configs", search="log.retention.ms")
    expect(cell(console.rows("Configs"), "Value").first).to_have_text("9dNode 1 overrides it with 30d")

    reading = '{"count":9007199254740993,"low":-9223372036854775808,"volts":229.75}'
    api.post("/mqtt/publish", topic="meters/hall-2/main", payload={"text": reading}, qos=1)
    console.open("/messages", filter="meters/#", fields="count,low,volts")
    expect(cell(console.rows("Records"), "count")).to_have_text("9007199254740993")
    is_whole = "box => box.scrollWidth <= box.clientWidth && box.clientHeight < 30"
    for column in ("count", "low", "volts"):
        assert cell(console.rows("Records"), column).locator("> div").evaluate(is_whole), column
    console.look("columns")
