"""Records, Plot, Tree and Export show one search, which selects by each record's timestamp and is held by the URL."""

import json
import time
from pathlib import Path

import pytest
from playwright.sync_api import expect

from harness import history, tier
from harness.api import Api, to_binary, values
from harness.browser import NARROW, cell
from harness.command_line import CommandLine

SETTINGS = {"num.partitions": "1"}
AGES_MIN = [200, 30, 1_500, 10]


@pytest.fixture
def console(visit, broker):
    return visit(broker, timezone_id="UTC")


def minutes_ago(minutes):
    return int((time.time() - minutes * 60) * 1000)


@pytest.fixture(scope="module")
def disordered(broker):
    """A topic whose records are out of order. Each value is its age in minutes."""
    history.produce(broker, "disordered", [(0, b"%d" % age, minutes_ago(age)) for age in AGES_MIN])
    return "disordered"


def go_to(console, view):
    console.main.get_by_role("navigation").get_by_role("link", name=view).click()


def payloads(console):
    return cell(console.rows("Records"), "Payload")


def exported(console):
    console.press("Export")
    with console.page.expect_download() as download:
        console.submit("Save as JSON lines")
    console.press("Close", console.dialog)
    return [json.loads(line)["value"]["text"] for line in Path(download.value.path()).read_text().splitlines()]


def expect_in_every_view(console, wanted):
    expect(payloads(console)).to_have_text(wanted)
    go_to(console, "plot")
    console.press("Show")
    expect(cell(console.rows("Lines"), "Readings")).to_have_text(str(len(wanted)))
    assert exported(console) == wanted
    go_to(console, "tree")
    expect(console.main.locator(".topic-row")).to_contain_text(f"{len(wanted)} message")
    console.press("Show")
    go_to(console, "records")
    expect(payloads(console)).to_have_text(wanted)


def test_a_time_selects_by_timestamp_except_for_a_consumer(broker, disordered):
    assert values(Api(broker).records(topic=disordered, time_ms=minutes_ago(60), limit=1)) == [b"30", b"10"]
    commands = CommandLine(broker)
    found = commands.text("topic", "search", disordered, "--from", "1h", "--json").splitlines()
    assert values(map(json.loads, found)) == [b"30", b"10"]
    assert commands.text("topic", "plot", disordered, "--field", ".", "--from", "1h").count("count=1") == 2
    assert commands.text("topic", "consume", disordered, "--from", "1h").split() == ["30", "1500", "10"]


def test_every_view_shows_the_same_time_range(console, disordered):
    console.open("/messages", topic=disordered)
    console.fill(console.main, {"Start": "1h"})
    console.press("Show")
    expect_in_every_view(console, ["30", "10"])

    console.open("/messages", topic=disordered, at=minutes_ago(300), to=minutes_ago(20), **{"from": "time"})
    expect_in_every_view(console, ["200", "30"])


def test_every_view_keeps_the_whole_search(console, devices):
    pump, valve = devices("pump").start(), devices("valve").start()
    pump.publish("plant/flow", b"70")
    time_ms = Api(pump.broker).records(filter="plant/#")[0]["timestamp_ms"] + 1
    for device, payload in ((valve, b"71"), (pump, b"5"), (pump, b"72"), (pump, b"80"), (pump, b"73")):
        device.publish("plant/flow", payload)

    search = {"from": "time", "at": time_ms, "where": ".>10", "text": "7", "client_id": "pump"}
    console.open("/messages", filter="plant/#", **search)
    expect_in_every_view(console, ["72", "73"])
    console.region("Fields").get_by_role("link", name="Plot").click()
    expect(cell(console.rows("Lines"), "Readings")).to_have_text("2")


def test_a_text_is_found_as_the_list_shows_it(console, broker):
    escaped, cbor, other = rb'{"room":"K\u00fcche"}', b"\xa1\x64room\x66" + "Küche".encode(), rb'{"room":"K\\u00fcche"}'
    for payload in (escaped, cbor, other):
        Api(broker).post("/mqtt/publish", topic="house/a", payload=to_binary(payload), qos=1)
    for text in ("Küche", '"room":"Küche"'):
        assert values(Api(broker).records(filter="house/#", text=text)) == [escaped, cbor]
    console.open("/messages", filter="house/#", text="Küche", **{"from": "oldest"})
    expect(console.rows("Records")).to_have_count(2)


@pytest.mark.parametrize("source", [{"topic": "shelf"}, {"filter": "shelf/#"}], ids=["kafka", "mqtt"])
def test_a_link_has_the_page_the_order_and_the_record(visit, console, broker, source):
    if not Api(broker).items("/topics", search="shelf"):
        history.produce(broker, "shelf", [(0, b"item-%d" % n, minutes_ago(60 - n)) for n in range(53)])
    console.open("/messages", **source, **{"from": "oldest"})
    console.press("Next")
    for _ in range(2):
        console.press("Time")
    console.row("Records", "item-51").click()

    colleague = visit(broker)
    colleague.page.goto(console.page.url)
    console.open("/topics")
    console.page.go_back()
    for tab in (colleague, console):
        expect(payloads(tab)).to_have_text(["item-52", "item-51", "item-50"])
        expect(tab.region("Payload")).to_contain_text("item-51")


def test_a_link_has_the_pause_and_the_open_branches(console, broker):
    records = [{"key": {"text": f"bed/{n}"}, "value": {"text": "dry"}} for n in range(101)]
    Api(broker).post("/records/produce", topic="garden", records=records)
    console.open("/messages", filter="garden/#")
    console.press("Pause")
    console.page.reload()
    expect(console.rows("Records")).to_have_count(100)
    expect(console.main.locator(".state")).to_have_text("Paused")

    go_to(console, "tree")
    for name in ("garden/", "bed/", "Show more"):
        console.main.get_by_role("button", name=name).click()
    console.page.reload()
    expect(console.main.locator(".topic-row")).to_have_count(101)


def test_a_link_to_a_missing_record_says_so(visit, broker, disordered):
    phone = visit(broker, NARROW)
    phone.open("/messages", topic=disordered, record=f"{disordered}-0@99")
    expect(phone.dialog.get_by_role("alert")).to_contain_text("The record of this link cannot be read")


def test_a_search_covers_records_that_only_the_object_store_has(visit, make_broker, make_store):
    node = make_broker("console-tiered", make_store("console-tiered").settings())
    tier.create_topic(node, "cold")
    tier.produce(node, "cold", [b'{"n":%d,"pad":"%s"}' % (n, b"x" * 1000) for n in range(60)])
    tier.wait_dropped(node, "cold", 10)

    console = visit(node)
    console.open("/messages", topic="cold", range="1h", where="n<3", fields="n", field="n", record="cold-0@1")
    expect(cell(console.rows("Records"), "n")).to_have_text(["0", "1", "2"])
    expect(console.fact("Offset")).to_have_text("1")
    assert [json.loads(value)["n"] for value in exported(console)] == [0, 1, 2]
    go_to(console, "plot")
    expect(cell(console.rows("Lines"), "Max")).to_have_text("2")
    console.page.close()
    node.stop()
