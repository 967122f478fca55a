"""A new user's walk through the console of `mainstem demo`.

With BROKER_SCREENSHOTS=DIRECTORY, each page is saved there in light and dark.
"""

import pytest
from playwright.sync_api import expect

from harness.browser import NARROW, PAGES, WIDE, cell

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
    expect(console.tile("Devices online")).to_contain_text("188 of 200")
    expect(console.main.get_by_role("list", name="Groups with most lag")).to_contain_text("analytics")
    expect(console.tile("Waiting commands")).to_contain_text("18 for 9 offline devices", timeout=COUNTED_MS)
    console.tile("Waiting commands").click()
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
    console.open("/messages", filter="commands/berlin-office", text="heat")
    expect(cell(console.rows("Records"), "Payload")).to_have_text('{"heat":10}')
    console.open("/retained", search="status/berlin-office")
    expect(console.main.locator(".leaf .last")).to_contain_text('"online":true')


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
