"""A new user's walk through the console of `mainstem demo`.

With BROKER_SCREENSHOTS=DIRECTORY, each page is saved there in light and dark.
"""

import re

import pytest
from playwright.sync_api import expect

from harness.browser import NARROW, PAGES, WIDE, cell
from harness.demo import TROUBLED

# A node counts the waiting messages of offline devices in the background.
COUNTED_MS = 90_000


def test_the_plot_moves_and_the_overview_leads_to_a_device_that_takes_a_command(visit, demo):
    console = visit(demo)
    console.page.goto(demo.plot_url)
    expect(console.rows("Lines")).to_have_count(5)
    expect(console.main.locator(".state")).to_have_text("Live")
    canvas = console.main.locator("canvas")
    picture = canvas.evaluate("canvas => canvas.toDataURL()")
    readings = cell(console.row("Lines", "berlin/office"), "Readings")
    expect(readings).not_to_have_text(readings.inner_text())
    console.page.wait_for_function("old => document.querySelector('canvas').toDataURL() !== old", arg=picture)

    console.page.get_by_role("link", name="Overview").click()
    # The flapping device comes and goes.
    expect(console.tile("Devices online")).to_contain_text(re.compile(r"19[34] of 20\d"))
    expect(console.main.get_by_role("list", name="Groups with most lag")).to_contain_text("analytics")
    expect(console.tile("Waiting messages")).to_contain_text("18 for 9 offline devices", timeout=COUNTED_MS)
    console.tile("Waiting messages").click()
    expect(console.rows("Devices")).to_have_count(9)
    console.main.get_by_role("link", name="dublin-cellar").click()
    expect(console.rows("Waiting messages")).to_have_count(3)

    console.open("/devices/show", id="berlin-office")
    expect(console.row("Published", "sensors/berlin/office").first).to_contain_text("celsius")
    expect(console.rows("Subscriptions")).to_have_count(1)
    console.press("Send command")
    expect(console.dialog.get_by_label("Topic")).to_have_value("commands/berlin-office")
    console.submit("Send", {"Payload": '{"heat":10}'})
    expect(console.dialog).to_have_count(0)
    expect(console.page.locator(".toast")).to_contain_text("1 online and 0 offline sessions will get it")
    console.open("/messages", filter="commands/berlin-office", text="heat")
    expect(cell(console.rows("Records"), "Payload")).to_have_text('{"heat":10}')
    console.open("/retained", search="status/berlin-office")
    expect(console.main.locator(".leaf .last")).to_contain_text('"online":true')


def test_the_list_of_devices_leads_to_each_verdict(visit, demo):
    console = visit(demo)
    # Some of the devices have no session.
    console.expected.add("404")
    console.open("/")
    concerns = console.main.get_by_role("list", name="Needs attention")
    expect(concerns).to_contain_text(f"{len(TROUBLED)} devices are in trouble", timeout=COUNTED_MS)
    console.open("/devices")
    console.main.get_by_role("link", name="In trouble").click()
    expect(console.rows("Devices in trouble")).to_have_count(len(TROUBLED), timeout=COUNTED_MS)
    console.look("troubled")
    for name, (_, word) in TROUBLED.items():
        console.main.get_by_role("link", name=name).click()
        expect(console.region("Verdict")).to_contain_text(word)
        console.page.go_back()
    console.open("/denials")
    expect(console.main).to_contain_text("gate-2")


@pytest.mark.parametrize("size", [WIDE, NARROW], ids=["wide", "narrow"])
def test_the_flood_is_found_and_a_withheld_command_is_explained(visit, demo, size):
    console = visit(demo, size)
    console.open("/devices")
    console.main.get_by_role("link", name="Busiest").click()
    busiest = console.rows("Busiest devices").first
    expect(busiest).to_contain_text("pump-6", timeout=COUNTED_MS)
    expect(console.rows("Busiest MQTT topics").first).to_contain_text("alarms/pump-6", timeout=COUNTED_MS)
    console.look(f"busiest-{size[0]}")
    address = cell(console.row("Busiest devices", "pump-6"), "Address").text_content()
    console.open("/devices")
    console.main.get_by_role("searchbox", name="Address").fill(address)
    expect(cell(console.rows("Devices"), "Client id")).to_have_text(["pump-6"])
    expect(console.main).to_contain_text("omits offline devices")
    console.look(f"address-{size[0]}")

    console.open("/devices/show", id="valve-5")
    expect(console.rows("Subscriptions")).to_have_count(1)
    console.press("Send command")
    console.submit("Send", {"Topic": "commands/valve-5/open"})
    expect(console.dialog).to_contain_text("No MQTT session will get it.The ACLs withhold it from 'valve-5'.")
    console.look(f"withheld-{size[0]}")


@pytest.mark.parametrize("size", [WIDE, NARROW], ids=["wide", "narrow"])
def test_every_page_loads_and_fits_the_window(visit, demo, size):
    console = visit(demo, size)
    places = [(path, {}, title) for path, title in PAGES.items()]
    places += [
        ("/devices/show", {"id": "dublin-cellar"}, "dublin-cellar"),
        ("/groups/show", {"id": "analytics"}, "analytics"),
        ("/topics/show", {"name": "sensors"}, "sensors"),
    ]
    for path, query, title in places:
        console.open(path, **query)
        expect(console.main.get_by_role("heading", level=1)).to_have_text(title)
        console.settle()
        expect(console.main.get_by_role("alert")).to_have_count(0)
        console.look(f"{title}-{size[0]}")


def test_a_search_finds_a_rejected_device_and_the_sidebar_does_not_deny_security(visit, demo):
    console = visit(demo)
    console.open("/devices", search="gate")
    expect(console.page.locator(".account")).to_contain_text("No login required")
    expect(console.rows("In trouble, without a session")).to_contain_text("the password is wrong")
    console.look("search-rejected")
