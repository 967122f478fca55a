"""Bad input in the web console: hostile text on every page, and pages of other origins."""

import http.server
import threading
from pathlib import Path

import pytest
from playwright.sync_api import expect

from harness.api import Api, commit, to_binary
from harness.browser import NARROW, PAGES, REBOUND, WIDE, cell
from harness.kafka_clients import Confluent
from harness.records import Record

SETTINGS = {"num.partitions": "1", "message.max.bytes": "4000000"}
HTML = '<img src=x onerror="alert(1)"><script>alert(2)<\\script>'
NAME = f"{HTML}\u202egpj.exe&?=%" + "W" * 5000
SHOWN = f"{HTML}\\u{{202e}}gpj.exe&?=%WWW"
MEGABYTE = bytes(range(256)) * 4096
LONG_TOPIC = "t" * 249
# Every way in which a page can send a body to another origin.
FORGERIES = """async ([url, body]) => {
    const send = options => fetch(url, { method: "POST", body, ...options }).catch(() => {});
    await send({ headers: { "Content-Type": "application/json" } });
    await send({ mode: "no-cors", headers: { "Content-Type": "application/json" } });
    await send({ mode: "no-cors", body: new Blob([body], { type: "application/json" }) });
    await send({ mode: "no-cors", referrerPolicy: "no-referrer" });
    navigator.sendBeacon(url, body);
    const form = Object.assign(document.createElement("form"), { action: url, method: "post", enctype: "text/plain" });
    form.append(Object.assign(document.createElement("input"), { name: body.slice(0, -2), value: '"}' }));
    document.body.append(form);
    setTimeout(() => form.submit());
}"""


@pytest.fixture(scope="module")
def hostile(broker):
    """A node with hostile text in a retained message, a route, records and a group."""
    api = Api(broker)
    api.post("/mqtt/routes/add", filter=f"routed/{NAME[:200]}/#", topic=LONG_TOPIC)
    properties = {"content_type": NAME, "user_properties": [[NAME, NAME]]}
    api.post("/mqtt/publish", topic=f"evil/{NAME}", payload={"text": NAME}, qos=1, retain=True, properties=properties)
    records = [
        {"key": to_binary(MEGABYTE), "value": to_binary(MEGABYTE), "headers": [[HTML, to_binary(MEGABYTE)]]},
        {"key": {"text": "bell\x07\x1b[2J\nline"}, "value": {"text": "[" * 400 + "]" * 400}},
    ]
    for record in records:
        api.post("/records/produce", topic=LONG_TOPIC, records=[record])
    # More headers than the admin API produces or shows.
    many = Record(b"many", None, [(f"h{n}", None) for n in range(2000)])
    Confluent(broker, broker.directory).produce(LONG_TOPIC, [many])
    commit(broker, NAME[:200], LONG_TOPIC, {0: 1})
    return broker


@pytest.mark.parametrize("size", [WIDE, NARROW], ids=["wide", "narrow"])
def test_every_page_shows_hostile_text_as_text_and_fits_the_window(visit, hostile, devices, size):
    devices(NAME[:200]).start().subscribe(f"evil/{NAME}")
    console = visit(hostile, size)
    naming = ("/messages", "/groups", "/devices", "/routes")
    places = [(path, {}, SHOWN if path in naming else title) for path, title in PAGES.items()]
    places += [("/topics/show", {"name": LONG_TOPIC, "tab": tab}, LONG_TOPIC) for tab in ("", "segments", "configs")]
    places += [
        ("/groups/show", {"id": NAME[:200]}, SHOWN),
        ("/devices/show", {"id": NAME[:200]}, SHOWN),
        ("/routes", {"test": f"evil/{NAME}"}, SHOWN),
        ("/retained", {"search": "evil", "topic": f"evil/{NAME}"}, SHOWN),
        ("/nowhere", {}, "No such page"),
    ]
    for path, query, text in places:
        console.open(path, **query)
        expect(console.main).to_contain_text(text)
        console.settle()
        shown = console.main.text_content()
        assert "\u202e" not in shown and len(shown) < 20_000, path
        assert console.main.locator("img, script, [role=alert]").count() == 0, path
        assert console.overflow() == 0, path


@pytest.mark.parametrize("size", [WIDE, pytest.param(NARROW, marks=pytest.mark.long)], ids=["wide", "narrow"])
def test_binary_and_large_records_are_escaped_and_cut(visit, hostile, size):
    console = visit(hostile, size)

    def pick(offset):
        console.open("/messages", topic=LONG_TOPIC, at=offset, **{"from": "offset"})
        expect(cell(console.rows("Records").first, "Kafka")).to_contain_text(f"@{offset}")
        console.rows("Records").first.click()

    pick(0)
    payload, kafka = console.region("Payload"), console.region("Kafka view")
    expect(payload).to_contain_text("Cut: the first 64 KiB of 1 MiB.")
    expect(payload.locator("pre")).to_contain_text("0000  00 01 02 03")
    expect(console.fact(HTML, kafka)).to_contain_text("hex 00 01 02")
    assert len(kafka.inner_text()) < 2000 and console.overflow() == 0
    payload.get_by_label("Text").check()
    expect(payload.locator("pre")).to_contain_text("\\x00\\x01\\x02")
    with console.page.expect_download() as download:
        console.press("Download")
    assert Path(download.value.path()).read_bytes() == MEGABYTE

    pick(1)
    expect(console.fact("Key", kafka)).to_have_text("bell\\x07\\x1b[2J\\nline")
    expect(payload).to_contain_text("Not formatted: this JSON has over 32 levels")
    expect(payload.locator("pre")).to_have_text("[" * 400 + "]" * 400)
    assert console.overflow() == 0
    pick(2)
    expect(kafka).to_contain_text("the first 100 of 2000")
    expect(console.main).to_contain_text("A tombstone")


@pytest.fixture
def other_origin():
    """An empty page at another port."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200)
            self.send_header("Content-Type", "text/html")
            self.end_headers()
            self.wfile.write(b"<!doctype html><body>another site")

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def test_another_origin_can_neither_change_nor_read_nor_frame(chromium, broker, other_origin):
    admin, api = f"http://127.0.0.1:{broker.ports['admin']}", Api(broker)
    url = f"{admin}/api/v1/mqtt/publish"
    # The form puts `=` before its value, which must fall inside a JSON string.
    body = '{"payload":{"text":"x"},"qos":1,"topic":"forged/x"}'
    with chromium.new_context() as context:
        page = context.new_page()
        page.goto(other_origin)
        read = "url => fetch(url).then(response => response.text(), () => 'blocked')"
        assert page.evaluate(read, f"{admin}/api/v1/topics") == "blocked"
        frame = "src => void document.body.append(Object.assign(document.createElement('iframe'), { src }))"
        with page.expect_console_message(lambda message: "frame-ancestors" in message.text):
            page.evaluate(frame, f"{admin}/")
        with page.expect_navigation() as submitted:
            page.evaluate(FORGERIES, [url, body])
        assert submitted.value.status == 403

        post = """body => fetch("/api/v1/mqtt/publish", {
            method: "POST", body, headers: { "Content-Type": "application/json" } }).then(it => it.status)"""
        # The open /healthz stands for a page that was loaded before its name was rebound.
        page.goto(f"http://{REBOUND}:{broker.ports['admin']}/healthz")
        assert page.evaluate(post, body) == 403
        assert api.get_status("/topics/show", name="forged") == 404

        page.goto(admin)
        assert page.evaluate(post, body) == 200
        assert len(api.records(topic="forged")) == 1
