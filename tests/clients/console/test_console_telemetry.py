"""Reading telemetry in the web console: search, columns, plot, tree, sorting and export."""

import csv
import io
import json
import math
import re
from pathlib import Path
from urllib.parse import parse_qs

import pytest
from confluent_kafka import Producer
from playwright.sync_api import expect

from harness.api import Api, to_binary
from harness.browser import NARROW, WIDE, cell
from harness.readings import PEAK, START_MS, store_readings
from harness.wait import until

SETTINGS = {"num.partitions": "1"}
MILLION = pytest.param(1_000_000, marks=[pytest.mark.long, pytest.mark.timeout(900)])


@pytest.fixture
def console(visit, broker):
    return visit(broker, timezone_id="UTC")


def publish(broker, topic, payload):
    Api(broker).post("/mqtt/publish", topic=topic, payload=to_binary(payload), qos=1)


def saved(console, button):
    with console.page.expect_download() as download:
        console.press(button, console.dialog)
    return Path(download.value.path()).read_text("utf-8-sig")


@pytest.mark.parametrize("count", [20_000, MILLION])
def test_one_reading_is_found_by_its_value(console, broker, count):
    topic, peak_at = f"many-{count}", count // 3
    store_readings(broker, topic, count, peak_at)
    console.open("/messages", filter=f"{topic}/#")
    console.fill(console.main, {"Where": f"celsius={PEAK}", "Columns": "n"})
    console.press("Show")
    expect(console.main.locator(".state")).to_have_text("Done", timeout=600_000)
    expect(console.main).to_contain_text(f"{count:,} records scanned")
    expect(cell(console.rows("Records"), "n")).to_have_text([str(peak_at)])


def test_a_running_search_is_cancelled_and_continued(console, broker):
    store_readings(broker, "halted", 100, 30)
    console.open("/messages", filter="halted/#")
    searches = re.compile(r"/records\?.*where=")
    console.page.route(searches, lambda _: None)  # The request is never answered.
    console.expected.add("net::ERR_ABORTED")
    console.fill(console.main, {"Where": f"celsius={PEAK}", "Columns": "n"})
    with console.page.expect_request(searches):
        console.press("Show")
    console.press("Stop")
    expect(console.main.locator(".state")).to_have_text("Stopped")
    console.page.unroute(searches)
    console.press("Continue")
    expect(cell(console.rows("Records"), "n")).to_have_text(["30"])


def test_a_temperature_is_plotted_from_history_and_live_until_stopped(console, broker):
    for celsius in (20, 24, 22):
        publish(broker, "rooms/attic", b'{"celsius":%d}' % celsius)
    publish(broker, "rooms/cellar", b'{"celsius":9}')
    console.open("/messages", filter="rooms/#", **{"from": "oldest"})
    console.region("Fields").get_by_role("link", name="Plot").click()
    line, state = console.rows("Lines"), console.main.locator(".state")
    for column, text in {"Line": "rooms/attic", "Min": "20", "Max": "24", "Readings": "3"}.items():
        expect(cell(line, column)).to_have_text(text)
    expect(console.main.locator("canvas")).to_be_visible()
    publish(broker, "rooms/attic", b'{"celsius":30.5}')
    expect(cell(line, "Max")).to_have_text("30.5")

    console.press("Stop")
    expect(state).to_have_text("Stopped")
    publish(broker, "rooms/attic", b'{"celsius":-4}')
    console.press("Continue")
    expect(cell(line, "Min")).to_have_text("-4")
    expect(cell(line, "Readings")).to_have_text("5")


def test_a_plot_zooms_to_finer_steps_that_include_late_readings(console, broker):
    store_readings(broker, "zoomed", 2_000, 1_900)
    producer = Producer({"bootstrap.servers": broker.bootstrap})
    producer.produce("zoomed", '{"celsius":-7}', "dev-0", timestamp=START_MS + 600_000)
    assert producer.flush(60) == 0
    console.open("/messages", view="plot", filter="zoomed/#", field="celsius")
    line = console.rows("Lines")
    expect(cell(line, "Readings")).to_have_text("2,001")
    expect(console.main).to_contain_text("the mean of each 4.1 s")
    console.drag(console.main, 0.25, 0.35)
    expect(console.main.locator(".state")).to_have_text("Done")
    console.page.mouse.move(0, 0)
    zoom = parse_qs(console.page.url.partition("?")[2])
    since, until = (int(zoom[name][0]) for name in ("since", "until"))
    # The plot is widened to whole steps of 512 ms.
    drawn = range(since // 512 * 512, math.ceil(until / 512) * 512)
    readings = sum(START_MS + second * 1_000 in drawn for second in range(2_000))
    assert 190 < readings < 210
    for column, text in {"Min": "-7", "Max": "26", "Readings": str(readings + 1)}.items():
        expect(cell(line, column)).to_have_text(text)
    console.main.get_by_role("link", name="Reset zoom").click()
    expect(cell(line, "Max")).to_have_text(str(PEAK))


@pytest.mark.parametrize("query", [{}, {"from": "newest"}, {"view": "plot"}], ids=["live", "search", "plot"])
def test_a_misspelt_field_is_named(console, broker, query):
    publish(broker, "spelling/a", b'{"celsius":35}')
    console.open("/messages", filter="spelling/#", where="celsius<30 or celcius>30", **query)
    expect(console.main.locator(".notice.warn")).to_have_text("No record that was read has the field celcius.")


def test_the_tree_has_counts_and_last_values_and_follows(console, broker):
    for payload in (b"1", b"2"):
        publish(broker, "farm/barn/cows", payload)
    console.open("/messages", view="tree", filter="farm/#")
    cows = console.main.locator(".topic-row").filter(has_text="cows")
    expect(cows).to_contain_text("2 messages")
    expect(cows.locator(".last")).to_have_text("2")
    publish(broker, "farm/silo", b"\x81\xa1t\x07")
    expect(console.main.locator(".topic-row").filter(has_text="silo").locator(".last")).to_have_text('{"t":7}')
    expect(console.main.get_by_role("button", name="farm/")).to_contain_text("2 topics, 3 messages")


def test_fields_become_columns_that_sort_and_export(console, broker):
    for payload in (b'{"t":10,"note":"=1+1"}', b"\xa1\x61t\x21", b'{"t":9}'):
        publish(broker, "sheet/a", payload)
    console.open("/messages", filter="sheet/#", **{"from": "oldest"})
    for path in ("t", "note"):
        field = console.region("Fields").get_by_role("listitem").filter(has=console.page.get_by_text(path, exact=True))
        field.get_by_role("link", name="Add column").click()
        expect(cell(console.rows("Records"), path)).to_have_count(3)
    console.press("t")
    expect(cell(console.rows("Records"), "t")).to_have_text(["-2", "9", "10"])
    expect(cell(console.rows("Records").first, "Payload")).to_have_text('CBOR {"t":-2}')

    console.press("Export")
    rows = list(csv.DictReader(io.StringIO(saved(console, "Save as CSV"))))
    assert [(row["t"], row["note"]) for row in rows] == [("10", "'=1+1"), ("-2", ""), ("9", "")]
    records = [json.loads(line) for line in saved(console, "Save as JSON lines").splitlines()]
    assert [record["offset"] for record in records] == [0, 1, 2]


def test_a_range_of_many_pages_is_exported_with_all_fields(console, broker):
    store_readings(broker, "day", 11_000, 0)
    console.open("/messages", filter="day/#")
    console.press("Export")
    console.fill(console.dialog, {"From": "2023-11-14T22:14", "To": "2023-11-15T01:14"})
    rows = list(csv.DictReader(io.StringIO(saved(console, "Save as CSV"))))
    assert [int(row["n"]) for row in rows] == list(range(40, 10_840))
    expect(console.dialog).to_contain_text("Exported 10,800 records")
    console.fill(console.dialog, {"To": "2023-11-14T22:15", "Fields": "n,celcius"})
    saved(console, "Save as CSV")
    expect(console.dialog.locator(".warn")).to_have_text("No record that was read has the field celcius.")
    for width, height in (WIDE, NARROW):
        console.page.set_viewport_size({"width": width, "height": height})
        console.look(f"export-{width}")


def test_a_large_export_streams_into_a_picked_file(console, broker):
    for _ in range(48):
        publish(broker, "bulky/a", b"x" * 900_000)
    console.open("/messages", filter="bulky/#")
    # A headless browser has no dialog for files, so the picker returns a file in the page's own storage.
    picked = "(await navigator.storage.getDirectory()).getFileHandle('picked', { create: true })"
    # The user cancels it the first time.
    cancel = "if (!window.wasCancelled) { window.wasCancelled = true; throw new DOMException('', 'AbortError') }"
    console.page.evaluate(f"() => {{ window.showSaveFilePicker = async () => {{ {cancel}; return {picked} }} }}")
    console.press("Export")
    console.submit("Save as JSON lines")
    for _ in range(2):
        console.dialog.get_by_role("button", name="Choose a file").click(timeout=90_000)
    expect(console.dialog).to_contain_text("Exported 48 records", timeout=90_000)
    offsets = """async () => {
        const text = await (await (await showSaveFilePicker()).getFile()).text();
        return text.trim().split("\\n").map((line) => JSON.parse(line).offset);
    }"""
    assert console.page.evaluate(offsets) == list(range(48))


def test_a_large_export_goes_through_the_disk_without_a_file_picker(console, broker):
    for _ in range(48):
        publish(broker, "bulkier/a", b"x" * 900_000)
    console.open("/messages", filter="bulkier/#")
    console.page.evaluate("delete window.showSaveFilePicker")
    console.press("Export")
    with console.page.expect_download(timeout=90_000) as download:
        console.submit("Save as JSON lines")
    lines = Path(download.value.path()).read_text().splitlines()
    assert [json.loads(line)["offset"] for line in lines] == list(range(48))
    assert len(console.page.evaluate("indexedDB.databases()")) == 1
    console.page.reload()
    until(lambda: not console.page.evaluate("indexedDB.databases()"), "the browser's copy is deleted")


def test_a_list_is_sorted_and_filtered_beyond_its_page(console, broker):
    for n in range(60):
        Api(broker).post("/mqtt/routes/add", filter=f"site-{n}/#", topic="sites")
    console.open("/routes")
    expect(console.rows("Routes")).to_have_count(50)
    for _ in range(2):
        console.press("MQTT filter")
    expect(console.rows("Routes").first).to_contain_text("site-59/#")
    console.main.get_by_label("Filter rows").fill("site-7/")
    expect(console.rows("Routes")).to_have_count(1)


@pytest.mark.long
@pytest.mark.parametrize(("scheme", "size"), [("light", WIDE), ("dark", WIDE), ("light", NARROW)])
def test_each_view_fits_the_window(visit, broker, scheme, size):
    """Leaves a screenshot of each in the node's directory."""
    topic = f"look-{scheme}-{size[0]}"
    store_readings(broker, topic, 2_000, 700)
    console = visit(broker, size, color_scheme=scheme)
    views = {
        "records": {"from": "newest", "where": "celsius>25", "fields": "celsius"},
        "plot": {"field": "celsius"},
        "tree": {},
    }
    marks = {"records": ".records", "plot": "canvas", "tree": ".tree .tree"}
    for view, query in views.items():
        console.open("/messages", view=view, filter=f"{topic}/#", **query)
        expect(console.main.locator(marks[view])).to_be_visible()
        expect(console.main).to_contain_text("2,000 records scanned")
        console.page.screenshot(path=broker.directory / f"{topic}-{view}.png")
        assert console.overflow() == 0, view
