"""What the web console changes: configs, partitions, records, groups, users, bans, quotas, traces and drains.

With BROKER_SCREENSHOTS=DIRECTORY, each page is saved there in light and dark.
"""

import pytest
from playwright.sync_api import expect

from harness.admin_wire import BROKER, TOPIC, Wire
from harness.api import Api, commit, committed, values
from harness.browser import NARROW, cell
from harness.kafka_connection import errors
from harness.operations import call
from harness.secured import ADMIN, basic
from harness.wait import until

SETTINGS = {"num.partitions": "1"}
FIVE = [{"value": {"text": str(number)}} for number in range(5)]


@pytest.fixture
def console(visit, broker):
    return visit(broker)


def finish(console, button, fields=None):
    console.submit(button, fields)
    expect(console.dialog).to_have_count(0)


def test_a_retention_is_changed_after_a_warning(console, broker):
    def retention():
        return Wire(broker.bootstrap).describe(TOPIC, "sensors")["retention.ms"].value

    Api(broker).post("/topics/create", name="sensors")
    console.open("/topics/show", name="sensors")
    console.fact("Retention time").get_by_role("link", name="7d").click()
    row = console.rows("Configs").filter(
        has=console.page.locator("td > div > .mono").get_by_text("retention.ms", exact=True)
    )
    expect(cell(row, "Value")).to_have_text("7d")
    console.expected.add("400")
    console.press("Edit", row)
    console.submit("Save", {"Value": "10GB"})
    expect(console.dialog.get_by_role("alert")).to_contain_text("duration")
    console.submit("Save", {"Value": "2d"})
    expect(console.dialog).to_contain_text("deletes records that are older than 2d")
    console.look("edit-config")
    assert retention() == "604800000"
    finish(console, "Save anyway")
    expect(cell(row, "Value")).to_have_text("2d")
    expect(console.fact("Retention time")).to_have_text("2d")
    assert retention() == "172800000"
    console.look("topic-configs")

    console.press("Edit", row)
    console.dialog.get_by_label("Inherit the value instead").check()
    finish(console, "Save")
    assert retention() == "604800000"


def test_a_topic_is_trimmed_grown_reassigned_and_protected(console, broker):
    api = Api(broker)
    api.post("/records/produce", topic="orders", records=FIVE)
    console.open("/topics/show", name="orders")
    console.press("Delete records")
    console.submit("Preview", {"Which records": "offset", "Offset": "3"})
    expect(console.dialog).to_contain_text("This deletes 3 records.")
    console.look("delete-records")
    assert len(api.records(topic="orders")) == 5
    finish(console, "Delete")
    assert values(api.records(topic="orders")) == [b"3", b"4"]

    console.press("Add partitions")
    finish(console, "Add", {"New total": "2"})
    expect(console.rows("Partitions")).to_have_count(2)
    console.press("Reassign")
    console.submit("Preview", {"Change": "replicas", "Node ids": "1"})
    expect(cell(console.rows("New replicas"), "To nodes")).to_have_text(["1", "1"])
    console.look("reassign")
    finish(console, "Reassign")

    console.press("Protect")
    finish(console, "Protect")
    expect(console.main.get_by_role("button", name="Unprotect")).to_be_visible()
    expect(console.main.get_by_role("button", name="Delete", exact=True)).to_have_count(0)
    assert api.post_status("/topics/delete", name="orders") == 400
    console.look("topic")


def test_a_group_loses_offsets_and_is_deleted(console, broker):
    for topic in ("invoices", "refunds"):
        Api(broker).post("/records/produce", topic=topic, records=FIVE)
        commit(broker, "billing", topic, {0: 3})
    console.open("/groups/show", id="billing")
    console.press("Delete offsets")
    console.submit("Preview", {"Topic": "refunds"})
    expect(cell(console.rows("Lost offsets"), "Committed")).to_have_text("3")
    finish(console, "Delete")
    assert committed(broker, "billing", "refunds", 1) == [None]

    console.expected.add("404")
    console.press("Delete")
    expect(console.dialog).to_contain_text("with all its committed offsets")
    console.look("delete-group")
    assert committed(broker, "billing", "invoices", 1) == [3]
    finish(console, "Delete")
    expect(console.main.get_by_role("heading", level=1)).to_have_text("Consumer groups")
    assert Api(broker).get_status("/groups/show", id="billing") == 404


@pytest.mark.long
def test_a_share_group_shows_its_lag_and_loses_its_offsets(console, broker):
    Api(broker).post("/records/produce", topic="jobs", records=FIVE)
    start = [{"topic_name": "jobs", "partitions": [{"partition_index": 0, "start_offset": 3}]}]
    assert not errors(call(broker, "AlterShareGroupOffsets v0", group_id="workers", topics=start))
    console.open("/groups/show", id="workers")
    expect(cell(console.rows("Offsets"), "First unfinished")).to_have_text("3")
    expect(cell(console.rows("Offsets"), "Lag")).to_have_text("2")
    expect(console.main).to_contain_text("share.delivery.count.limit")
    expect(console.main).not_to_contain_text("consumer.session.timeout.ms")
    console.look("share-group")
    console.press("Delete offsets")
    console.submit("Preview", {"Topic": "jobs"})
    finish(console, "Delete")
    assert Api(broker).get("/groups/offsets", id="workers")["items"] == []


def test_a_broker_config_and_a_quota_are_set(console, broker):
    console.open("/configs", search="log.roll.ms")
    console.press("Edit")
    finish(console, "Save", {"Value": "2d"})
    expect(cell(console.rows("Configs"), "Source")).to_have_text("cluster")
    assert Wire(broker.bootstrap).describe(BROKER, "1")["log.roll.ms"].value == "172800000"
    console.look("broker-configs")

    console.open("/quotas")
    console.press("Set quota")
    finish(console, "Set", {"Applies to": "client-id", "Client id": "noisy", "Limit": "2.5"})
    expect(cell(console.rows("Quotas"), "Limit")).to_have_text("2.5")
    assert Api(broker).get("/quotas") == [{"entity": {"client-id": "noisy"}, "quotas": {"mqtt_message_rate": 2.5}}]
    console.look("quotas")
    console.press("Remove")
    finish(console, "Remove")
    assert Api(broker).get("/quotas") == []


def test_a_trace_shows_a_devices_packets_as_text(visit, broker, devices):
    console = visit(broker, NARROW)
    console.open("/traces")
    console.press("Start trace")
    finish(console, "Start", {"Client id": "pump-1", "Seconds": "600"})
    devices("pump-1").start().publish("pumps/1", b"<b>on</b>")
    expect(console.row("Packets", "received PUBLISH")).to_contain_text("pumps/1 <b>on</b>")
    console.look("trace")
    console.expected.add("404")
    console.press("Stop")
    expect(console.main.get_by_text("Ended", exact=True)).to_be_visible()


def test_a_user_gets_roles_a_password_and_a_ban(visit, secured):
    def status(password):
        return Api(secured, basic("ann", password)).get_status("/status")

    old = secured.add_user("ann")
    secured.allow("Role:staff", "describe", "--cluster")
    console = visit(secured)
    console.open("/users")
    console.log_in(ADMIN, secured.admin_password)
    console.press("Roles", console.row("Users", "ann"))
    console.submit("Save", {"Roles": "staff, night"})
    finish(console, "Save anyway")
    until(lambda: status(old) == 200, "the role")
    console.look("users")
    console.press("Password", console.row("Users", "ann"))
    console.submit("Change")
    new = console.dialog.locator("code").inner_text()
    finish(console, "Done")
    until(lambda: status(new) == 200, "the new password")
    assert status(old) == 401

    console.open("/bans")
    console.press("Add ban")
    finish(console, "Ban", {"Kind": "user", "Name or address": "ann"})
    expect(console.rows("Bans")).to_have_count(1)
    until(lambda: status(new) == 403, "the ban")
    console.look("bans")
    console.press("Lift")
    finish(console, "Lift")
    until(lambda: status(new) == 200, "the end of the ban")


@pytest.mark.long
@pytest.mark.timeout(400)
def test_a_node_is_drained_and_put_back(visit, make_cluster, end_cluster):
    cluster = make_cluster("console-drain", 4)
    api, console = Api(cluster.nodes[1]), visit(cluster.nodes[1])
    console.open("/")
    console.press("Drain", console.row("Nodes", "Node 4"))
    finish(console, "Drain")
    expect(console.main).to_contain_text("Node 4 is drained", timeout=180_000)
    console.look("drain")
    console.press("Stop drain")
    finish(console, "Stop drain")
    assert api.get("/cluster/drain/status", node=4)["state"] == "active"
    console.page.goto("about:blank")
    end_cluster(cluster)
