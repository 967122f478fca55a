"""The web console in a browser, at a node without security."""

import re
import subprocess
import threading
from datetime import UTC, datetime

import pytest
from playwright.sync_api import expect

from harness.api import Api, commit, committed
from harness.browser import PAGES, cell
from harness.wait import until

SETTINGS = {"num.partitions": "1"}


@pytest.fixture
def console(visit, broker):
    return visit(broker, timezone_id="UTC")


def produce(broker, topic, count, first=0):
    records = [{"key": {"text": "k"}, "value": {"text": f"value-{n}"}} for n in range(first, first + count)]
    Api(broker).post("/records/produce", topic=topic, records=records)


def test_each_toast_stays_for_six_seconds(visit, broker):
    console = visit(broker)
    # The real clipboard answers at an unknown time.
    console.page.add_init_script("navigator.clipboard.writeText = async () => {}")
    clock, toast = console.page.clock, console.page.locator(".toast")
    clock.install(time=0)
    console.open("/bans")
    console.settle()
    clock.pause_at(3_600)
    for _ in range(2):
        console.press("Copy")
        expect(toast).to_have_text("Copied.")
        clock.run_for(5_000)
        expect(toast).to_have_text("Copied.")
    clock.run_for(1_000)
    expect(toast).to_have_count(0)


def test_empty_pages_say_what_to_try(visit, make_broker):
    node = make_broker("console-empty")
    console = visit(node, permissions=["clipboard-read", "clipboard-write"])
    for path, title in list(PAGES.items())[1:]:
        console.open(path)
        expect(console.main.get_by_role("heading", level=1)).to_have_text(title)
        if path == "/configs":
            continue
        expect(console.main.locator(".empty code")).to_have_text(re.compile("^(mainstem|mosquitto_.ub|kcat) "))
    expect(console.page.get_by_role("button", name="Log out")).to_have_count(0)
    console.open("/messages")
    expect(console.main).to_contain_text("Waiting for messages")
    console.press("Copy")
    expect(console.page.get_by_text("Copied.")).to_be_visible()
    subprocess.run(console.page.evaluate("navigator.clipboard.readText()"), shell=True, check=True, timeout=60)
    expect(cell(console.rows("Records"), "Payload")).to_have_text("21.5")

    console.expected |= {"net::ERR_", "503"}
    node.stop()
    expect(console.main.get_by_role("alert")).to_have_text("The node does not answer.")


def test_the_overview_charts_connections_and_throughput(console, devices):
    device = devices().start()
    console.open("/")
    expect(console.fact("Health")).to_have_text("Healthy")
    expect(cell(console.rows("Nodes"), "State")).to_have_text("Up")
    expect(console.main.get_by_role("button", name="Drain")).to_have_count(0)
    expect(console.main).to_contain_text("Nothing needs attention")
    expect(console.fact("MQTT", console.region("Connections"))).to_have_text("1")
    rate = console.fact("MQTT in", console.region("Records per second"))
    until(lambda: device.publish("load/a", b"x") == 0 and rate.inner_text() not in ("–", "0"), "a rate", 30)
    expect(console.main.locator("canvas")).to_have_count(3)
    console.drag(console.region("Connections"), 0.5, 0.99)
    console.press("Reset zoom")
    expect(console.main.get_by_role("radiogroup", name="Time span")).to_be_visible()


@pytest.mark.parametrize("by", ["filter", "topic"])
def test_an_mqtt_publish_arrives_live_in_both_views(console, broker, devices, by):
    topic = f"live-{by}"
    if by == "topic":
        Api(broker).post("/topics/create", name=topic)
    console.open("/messages", **{by: topic if by == "topic" else f"{topic}/+/temp"})
    expect(console.main).to_contain_text("Waiting for messages")
    payload = b'{"id":12345678901234567890,"c":21.5}'
    devices().start().publish(f"{topic}/kitchen/temp", payload, user=(("unit", "celsius"),))

    expect(cell(console.rows("Records"), "MQTT")).to_have_text(f"{topic}/kitchen/temp")
    expect(cell(console.rows("Records"), "Kafka")).to_have_text(f"{topic}-0 @0")
    mqtt, kafka, content = map(console.region, ("MQTT view", "Kafka view", "Payload"))
    for view, facts in (
        (mqtt, {"Topic": f"{topic}/kitchen/temp", "QoS": "1", "unit": "celsius"}),
        (kafka, {"Topic": topic, "Key": "kitchen/temp", "Offset": "0", "unit": "celsius"}),
    ):
        for name, value in facts.items():
            expect(console.fact(name, view)).to_have_text(value)
    assert content.locator("pre").inner_text() == '{\n  "id": 12345678901234567890,\n  "c": 21.5\n}'
    content.get_by_label("Hex").check()
    expect(content).to_contain_text("7b 22 69 64")


def test_the_form_publishes_to_a_real_subscriber_by_both_protocols(console, devices):
    device = devices().start()
    device.subscribe("commands/#")
    console.open("/messages", filter="commands/#")
    console.expected.add("400")
    console.press("Publish")
    console.submit("Publish", {"MQTT topic": "commands/+", "Payload": "open", "User properties": "by=console"})
    expect(console.dialog.get_by_role("alert")).to_be_visible()
    console.submit("Publish", {"MQTT topic": "commands/valve"})
    (message,) = device.expect(1)
    assert (message.topic, message.payload, message.user) == ("commands/valve", b"open", (("by", "console"),))

    expect(console.dialog).to_have_count(0)
    console.press("Publish")
    console.dialog.get_by_label("Kafka", exact=True).check()
    console.submit("Publish", {"Kafka topic": "commands", "Key": "pump", "Encoding": "hex", "Payload": "00 ff"})
    (message,) = device.expect(1)
    assert (message.topic, message.payload) == ("commands/pump", b"\x00\xff")
    expect(cell(console.rows("Records"), "Payload")).to_have_text(["hex 00 ff", "open"])


def test_browsing_pages_from_either_end_an_offset_or_a_time(console, broker):
    produce(broker, "history", 120)
    console.open("/messages")
    first = cell(console.rows("Records").first, "Payload")
    console.fill(console.main, {"Read by": "kafka", "Topic": "history", "Start": "newest"})
    console.press("Show")
    expect(console.rows("Records")).to_have_count(50)
    for button, value in (("Next", "value-69"), ("Next", "value-19"), ("Previous", "value-69")):
        console.press(button)
        expect(first).to_have_text(value)
    console.fill(console.main, {"Start": "offset", "Offset": "17"})
    console.press("Show")
    expect(first).to_have_text("value-17")

    last_ms = Api(broker).get("/records", topic="history", direction="backward", limit=1)["items"][0]["timestamp_ms"]
    second = datetime.fromtimestamp(last_ms // 1000 + 1, UTC)
    until(lambda: datetime.now(UTC) > second, "the next second")
    produce(broker, "history", 1, first=120)
    console.fill(console.main, {"Start": "time", "Time": second.strftime("%Y-%m-%dT%H:%M:%S").removesuffix(":00")})
    console.press("Show")
    expect(first).to_have_text("value-120")
    console.page.go_back()
    expect(console.main.get_by_label("Offset")).to_have_value("17")


def test_the_tail_stays_bounded_under_a_flood_and_holds_still_for_a_click(console, broker):
    produce(broker, "flood", 1)
    console.open("/messages", topic="flood")
    expect(console.rows("Records")).to_have_count(1)
    done = threading.Event()

    def flood():
        while not done.wait(0.05):
            produce(broker, "flood", 500)

    thread = threading.Thread(target=flood)
    thread.start()
    try:
        expect(console.main).to_contain_text("Too fast to list every record")
        expect(console.rows("Records")).to_have_count(100)
        box = console.main.get_by_role("table").bounding_box()
        state = console.main.locator(".state")
        # The list is calm, and a click pauses nothing, whenever the producer stalls.
        x, y = box["x"] + 200, box["y"] + 200
        until(lambda: console.page.mouse.click(x, y) or state.inner_text() == "Paused", "a pause", 30, every_s=0.2)
    finally:
        done.set()
        thread.join()
    produce(broker, "flood", 1, first=-1)
    console.press("Resume")
    expect(cell(console.rows("Records").first, "Payload")).to_have_text("value--1")
    expect(console.rows("Records")).to_have_count(100)


def test_a_topic_is_created_inspected_and_deleted(console, broker):
    console.open("/topics")
    console.press("Create topic")
    console.submit("Create", {"Name": "orders", "Partitions": "3", "Configs": "retention.ms=86400000"})
    expect(console.rows("Partitions")).to_have_count(3)
    console.main.get_by_role("link", name="segments").click()
    expect(cell(console.rows("Segments"), "State")).to_have_text("Active")
    expect(cell(console.rows("Segments"), "Copies")).to_have_text(f"Node {broker.status()['node_id']}, leader")
    Api(broker).post("/records/produce", topic="orders", partition=0, records=[{"value": {"text": "x" * 2000}}])
    expect(cell(console.rows("Segments"), "Size")).to_have_text("2 KiB")
    console.main.get_by_role("link", name="configs").click()
    expect(cell(console.rows("Configs").first, "Value")).to_have_text("1d")

    console.press("Delete")
    console.submit("Delete", {"Type the name to confirm": "order"})
    expect(console.dialog.get_by_role("alert")).to_contain_text("not the name")
    assert Api(broker).get_status("/topics/show", name="orders") == 200
    console.expected.add("404")
    console.submit("Delete", {"Type the name to confirm": "orders"})
    expect(console.main.get_by_role("heading", level=1)).to_have_text("Topics")
    assert Api(broker).get_status("/topics/show", name="orders") == 404


def test_a_groups_lag_is_found_and_reset(console, broker):
    produce(broker, "invoices", 10)
    commit(broker, "billing", "invoices", {0: 3})
    console.open("/groups")
    console.main.get_by_label("Search groups").fill("bill")
    console.page.wait_for_url("**search=bill")
    expect(cell(console.rows("Consumer groups"), "Lag")).to_have_text("7")
    console.main.get_by_role("link", name="billing").click()
    expect(cell(console.rows("Offsets"), "Committed")).to_have_text("3")

    console.press("Reset offsets")
    console.submit("Preview", {"Move to": "offset", "Offset": "8"})
    expect(cell(console.rows("New offsets"), "New offset")).to_have_text("8")
    assert committed(broker, "billing", "invoices", 1) == [3]
    console.submit("Reset")
    expect(cell(console.rows("Offsets"), "Lag")).to_have_text("2")
    assert committed(broker, "billing", "invoices", 1) == [8]
    console.main.get_by_role("link", name="Unread").click()
    expect(cell(console.rows("Records"), "Payload")).to_have_text(["value-8", "value-9"])


def test_a_client_is_found_kicked_and_its_session_deleted(console, devices):
    devices("other").start()
    pump = devices("pump-7").start(clean=False, expiry=3600)
    pump.subscribe("plant/+/set", qos=1)
    console.open("/devices")
    console.main.get_by_label("Search client ids").fill("pump")
    console.page.wait_for_url("**search=pump")
    expect(cell(console.rows("Devices"), "Client id")).to_have_text(["pump-7"])
    console.rows("Devices").get_by_role("link", name="pump-7").click()
    console.press("Kick")
    console.submit("Kick")
    assert pump.wait_closed() == 0x98

    expect(console.fact("State")).to_have_text("Offline")
    expect(cell(console.rows("Subscriptions"), "Filter")).to_have_text("plant/+/set")
    console.expected.add("404")
    console.press("Delete")
    console.submit("Delete")
    expect(console.main.get_by_role("heading", level=1)).to_have_text("Devices")
    assert not devices("pump-7").start(clean=False).session_present


def test_the_retained_tree_opens_level_by_level_and_is_searched(console, broker, devices):
    device = devices().start()
    for room in ("attic", "cellar"):
        device.publish(f"home/{room}/temp", room.encode(), retain=True)
    console.open("/retained")
    only = console.main.get_by_role("button", name="home/ 2 messages")
    expect(only).to_have_attribute("aria-expanded", "true")
    console.press("cellar/ 1 message")
    expect(console.main.locator(".leaf .last")).to_have_text("cellar")
    console.main.get_by_role("button", name="temp").click()
    expect(console.region("Payload").locator("pre")).to_have_text("cellar")
    console.press("Delete")
    console.expected.add("404")
    console.submit("Delete")
    expect(console.dialog).to_have_count(0)
    console.main.get_by_label("Topic or filter").fill("home/+/temp")
    expect(console.main.locator(".leaf .text")).to_have_text(["home/attic/temp", "attic"])


def test_a_route_is_added_tested_and_removed(console):
    console.open("/routes")
    console.press("Add route")
    console.submit("Add", {"MQTT filter": "site/{s}/{d}", "Kafka topic": "telemetry", "Key": "{d}"})
    expect(console.rows("Routes")).to_have_count(1)
    console.fill(console.main, {"MQTT topic to test": "site/berlin/pump"})
    console.press("Test")
    expect(console.fact("Kafka topic")).to_have_text("telemetry")
    expect(console.fact("Key")).to_have_text("pump")
    console.press("Remove")
    console.submit("Remove")
    expect(console.fact("Kafka topic")).to_have_text("site")


def test_the_keyboard_alone_navigates_picks_and_publishes(console, broker, devices):
    produce(broker, "keys", 3)
    device = devices().start()
    device.subscribe("typed")
    keyboard, focused = console.page.keyboard, console.page.locator(":focus")

    def tab_to(target):
        expect(target).to_be_visible()
        until(lambda: keyboard.press("Tab") or target.evaluate("it => it === document.activeElement"), "the focus")

    console.open("/topics", search="keys")
    console.settle()
    keyboard.press("Tab")
    expect(focused).to_have_text("Skip to content")
    keyboard.press("Enter")
    expect(focused).to_have_text("Topics")
    tab_to(console.main.get_by_role("link", name="Messages"))
    keyboard.press("Enter")
    expect(console.main.get_by_role("heading", name="Messages")).to_be_focused()

    publish = console.main.get_by_role("button", name="Publish").first
    tab_to(publish)
    keyboard.press("Enter")
    expect(console.dialog.get_by_label("Kafka topic")).to_be_focused()
    keyboard.press("Escape")
    # The browser hides the dialog at once, but tells the page later.
    expect(console.page.locator("dialog")).to_have_count(0)
    expect(publish).to_be_focused()
    keyboard.press("Enter")
    expect(console.dialog.get_by_label("Kafka topic")).to_be_focused()
    keyboard.press("Shift+Tab")
    keyboard.press("ArrowLeft")
    tab_to(console.dialog.get_by_label("MQTT topic"))
    keyboard.type("typed\n")
    assert device.expect(1)[0].topic == "typed"
    expect(publish).to_be_focused()

    tab_to(console.rows("Records").first.get_by_role("button"))
    keyboard.press("ArrowDown")
    keyboard.press("Enter")
    expect(console.region("Payload").locator("pre")).to_have_text("value-1")
    console.rows("Records").first.locator(".as-kafka").click()
    keyboard.press("ArrowDown")
    expect(console.rows("Records").nth(1).get_by_role("button")).to_be_focused()


def test_the_banner_has_its_address(console, broker):
    assert f"Console         {console.origin}/\n" in broker.banner()


def test_the_theme_follows_the_system_until_one_is_chosen(visit, broker):
    console = visit(broker, color_scheme="dark")
    body, dark, light = console.page.locator("body"), "rgb(15, 19, 23)", "rgb(246, 247, 248)"
    console.open("/")
    expect(body).to_have_css("background-color", dark)
    console.page.get_by_label("Light").check()
    console.page.reload()
    expect(body).to_have_css("background-color", light)


def test_it_works_under_a_path_prefix(console):
    def proxy(route):
        route.fulfill(response=route.fetch(url=route.request.url.replace("/brokers/one/", "/")))

    paths = []
    console.page.on("request", lambda request: paths.append(request.url.removeprefix(console.origin)))
    console.page.route("**/brokers/one/**", proxy)
    console.page.goto(f"{console.origin}/brokers/one/")
    expect(console.fact("Health")).to_have_text("Healthy")
    # The page goes on polling without the proxy.
    console.expected.add("404")
    console.page.unroute_all(behavior="wait")
    console.page.close()
    assert [path for path in paths if not path.startswith("/brokers/one/")] == []


def test_a_controller_only_node_shows_health_and_nodes_without_traffic(visit, make_cluster, end_cluster):
    cluster = make_cluster("console-controller", 1, {"process.roles": "controller"})
    console = visit(cluster.nodes[1])
    console.expected.add("409")
    with console.page.expect_response("**/traffic"):
        console.open("/")
    expect(console.main).to_contain_text("This node is only a controller.")
    expect(console.fact("Health")).to_be_visible()
    expect(console.rows("Nodes")).to_have_count(1)
    expect(console.main.locator(".charts, [role=alert]")).to_have_count(0)
    console.page.goto("about:blank")
    end_cluster(cluster)


@pytest.mark.long
def test_a_dead_node_is_shown(visit, make_cluster):
    cluster = make_cluster("console-cluster", 3)
    (_, alive), (dead_id, dead), _ = cluster.nodes.items()
    Api(alive).post("/topics/create", name="copies", partitions=1, replication_factor=3)
    console = visit(alive)
    console.open("/topics/show", name="copies", tab="segments")
    expect(cell(console.rows("Segments"), "Copies").locator(".badge")).to_have_count(3)
    console.expected.add("503")
    dead.kill()
    console.open("/")
    expect(cell(console.row("Nodes", f"Node {dead_id}"), "State")).to_have_text(re.compile("Fenced|Unreachable"))
    expect(console.main).to_contain_text(f"Node {dead_id} is down")
    expect(console.fact("Health")).not_to_have_text("Healthy")
    expect(console.main).not_to_contain_text("unreachable: node is unreachable")
    console.open("/devices")
    expect(console.main.locator(".total").first).to_have_text("0+")
