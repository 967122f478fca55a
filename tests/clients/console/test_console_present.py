"""What the console shows is the present state, or says which time it covers."""

import re
import signal
from contextlib import closing

import pytest
from confluent_kafka import Producer
from playwright.sync_api import expect

from harness import history
from harness.api import Api, commit, to_binary
from harness.browser import cell
from harness.command_line import CommandLine
from harness.plain_tab import PlainTab
from harness.ruled import RuledClient
from harness.wait import let_pass, until

SETTINGS = {"num.partitions": "1"}
RESTARTABLE = True
LIMIT_S = 60


@pytest.fixture
def console(visit, broker):
    return visit(broker)


def publish(broker, topic, payload, retain=False):
    Api(broker).post("/mqtt/publish", topic=topic, payload=to_binary(payload), qos=1, retain=retain)


def traced(broker):
    return {trace["client_id"]: trace["remaining_ms"] > 0 for trace in Api(broker).get("/mqtt/traces")["items"]}


def test_a_retained_value_follows_and_only_the_seen_one_is_deleted(console, broker):
    publish(broker, "lamps/hall", b"first", retain=True)
    console.page.clock.install()
    console.open("/retained", topic="lamps/hall")
    expect(console.region("Payload")).to_contain_text("first")
    publish(broker, "lamps/hall", b"second", retain=True)
    console.page.clock.fast_forward(5_000)
    expect(console.region("Payload")).to_contain_text("second")

    console.press("Delete", console.region("Retained message"))
    publish(broker, "lamps/hall", b"third", retain=True)
    console.submit("Delete")
    expect(console.dialog).to_contain_text("A new value has replaced the one that you saw: third")
    assert Api(broker).get("/mqtt/retained/show", topic="lamps/hall")["payload"] == {"text": "third"}
    console.submit("Delete the new value")
    until(lambda: Api(broker).get_status("/mqtt/retained/show", topic="lamps/hall") == 404, "the deletion")


def test_a_tested_route_and_a_search_of_subscriptions_give_the_present_answer(console, broker, devices):
    console.open("/routes", test="site/a")
    expect(console.fact("Kafka topic")).to_have_text("site")
    Api(broker).post("/mqtt/routes/add", filter="site/#", topic="sites")
    console.press("Test")
    expect(console.fact("Kafka topic")).to_have_text("sites")

    console.open("/subscriptions", topic="news/today")
    expect(console.main).to_contain_text(re.compile(r"Nothing matches.*As of \d{4}-"))
    devices("reader").start().subscribe("news/#")
    console.press("Refresh")
    expect(cell(console.rows("Subscriptions"), "Client id")).to_have_text(["reader"])


@pytest.mark.parametrize("unread_s", [1, pytest.param(35, marks=pytest.mark.long)])
def test_a_trace_records_while_its_tab_is_hidden(chromium, broker, devices, unread_s):
    trace = Api(broker).post("/mqtt/traces/start", client_id="unseen", seconds=600)["id"]
    url = f"http://{broker.host}:{broker.ports['admin']}/#/traces?id={trace}"
    with closing(PlainTab(chromium, url)) as tab:
        tab.wait_text("Waiting for packets")
        tab.hide()
        let_pass(unread_s, "nobody reads the trace")
        devices("unseen").start().publish("hidden/tab", b"while hidden")
        tab.show()
        tab.wait_text("while hidden")
        assert "Recording" in tab.text()
    Api(broker).post("/mqtt/traces/stop", id=trace)


def test_traces_are_listed_and_outlast_their_end(console, broker, devices):
    api, brief = Api(broker), devices("brief").start()
    running = api.post("/mqtt/traces/start", client_id="lengthy", seconds=600)["id"]
    api.post("/mqtt/traces/start", client_id="brief", seconds=3)
    brief.publish("brief/words", b"recorded")
    until(lambda: traced(broker) == {"lengthy": True, "brief": False}, lambda: traced(broker))
    listed = CommandLine(broker).text("mqtt", "trace", "--list")
    assert re.search("client_id=lengthy recording=true .*\nclient_id=brief recording=false", listed)

    console.open("/traces")
    expect(cell(console.rows("Traces"), "State")).to_have_text(["Recording", "Ended"])
    console.main.get_by_role("link", name="brief").click()
    expect(console.rows("Packets").last).to_contain_text("recorded")

    # An ended trace gives way to the sixteenth running one.
    others = [api.post("/mqtt/traces/start", client_id="other")["id"] for _ in range(15)]
    assert traced(broker) == {"lengthy": True, "other": True}
    for trace in (running, *others):
        api.post("/mqtt/traces/stop", id=trace)
    console.expected.add("404")
    console.open("/traces", id=running)
    expect(console.main).to_contain_text("The nodes no longer have this trace")


def test_an_interrupted_command_stops_its_trace(broker):
    with CommandLine(broker).running("mqtt", "trace", "watched", "--for", "1h") as command:
        until(lambda: "tracing" in command.err.read_text(), "the trace", LIMIT_S)
        assert "watched" in traced(broker)
        command.process.send_signal(signal.SIGINT)
        assert command.process.wait(LIMIT_S) == 130
    assert "watched" not in traced(broker)


def test_an_interrupted_trace_does_not_wait_for_a_hung_node(broker):
    with CommandLine(broker).running("mqtt", "trace", "hung", "--for", "1h") as command:
        until(lambda: "tracing" in command.err.read_text(), "the trace", LIMIT_S)
        broker.process.send_signal(signal.SIGSTOP)
        try:
            command.process.send_signal(signal.SIGINT)
            # A request times out after 20 s.
            assert command.process.wait(15) == 130
        finally:
            broker.process.send_signal(signal.SIGCONT)
        assert "the trace may go on" in command.err.read_text()


def test_the_command_deletes_only_the_retained_value_that_it_has_asked_about(broker):
    publish(broker, "lamps/roof", b"old", retain=True)
    command = ("mqtt", "retained", "delete", "lamps/roof")
    code, shown = CommandLine(broker).answered(
        "y", *command, meanwhile=lambda: publish(broker, "lamps/roof", b"new", retain=True)
    )
    assert code == 1 and "a new value has arrived" in shown
    assert Api(broker).get("/mqtt/retained/show", topic="lamps/roof")["payload"] == {"text": "new"}


def test_a_group_shows_lost_records_and_no_lag_for_a_marker(console, broker):
    producer = Producer({**broker.librdkafka(), "transactional.id": "ledger"})
    history.create_topic(broker, "ledger", 1)
    producer.init_transactions(LIMIT_S)
    producer.begin_transaction()
    for _ in range(10):
        producer.produce("ledger", b"entry")
    producer.commit_transaction(LIMIT_S)
    commit(broker, "finished", "ledger", {0: 10})
    commit(broker, "overrun", "ledger", {0: 2})
    until(lambda: Api(broker).items("/groups/offsets", id="finished")[0]["end_offset"] == 11, "the marker")
    Api(broker).post("/records/delete", topic="ledger", before={"offset": 8})

    console.open("/groups")
    expect(cell(console.row("Consumer groups", "finished"), "Lag")).to_have_text("0")
    expect(cell(console.row("Consumer groups", "overrun"), "Trend")).to_have_text("May have lost 6")
    console.open("/groups/show", id="overrun")
    expect(console.main).to_contain_text("lost up to 6 records")
    assert b"lost up to 6 records" in CommandLine(broker).run("group", "describe", "overrun").stderr


def test_a_shared_subscription_shows_lost_messages(console, broker, devices):
    publish(broker, "chores/old", b"before the subscription")
    worker = devices("worker").start(clean=False, expiry=600)
    worker.subscribe("$share/workers/chores/#")
    worker.stop()
    for _ in range(5):
        publish(broker, "chores/new", b"chore")
    Api(broker).post("/records/delete", topic="chores", before={"offset": 4})

    console.open("/subscriptions")
    expect(cell(console.row("Shared subscriptions", "workers"), "Trend")).to_have_text("May have lost 3")
    assert " trend=may-have-lost " in CommandLine(broker).text("mqtt", "subscriptions", "--shared")


def test_the_list_of_devices_shows_their_trouble(console, broker, devices):
    for _ in range(5):
        devices("flapper").start().drop()
        until(lambda: not Api(broker).items("/mqtt/clients", prefix="flapper"), "the end of the connection")
    devices("flapper").start()
    devices("steady").start()
    with closing(RuledClient(broker, "outcast", None, will=("$SYS/forged", 0))) as outcast:
        assert outcast.reason >= 0x80

    console.open("/devices")
    expect(cell(console.row("Devices", "flapper"), "State")).to_have_text("Online Flapping")
    expect(cell(console.row("Devices", "steady"), "State")).to_have_text("Online")
    expect(cell(console.row("In trouble, without a session", "outcast"), "State")).to_have_text("Rejected")
    assert re.search("flapper +true .*flapping", CommandLine(broker).on_terminal("mqtt", "sessions"))


def test_after_a_restart_a_plot_resumes_and_a_count_says_what_it_covers(console, broker):
    publish(broker, "boiler/heat", b"70")
    console.expected.update(("net::ERR_", "503"))
    console.open("/messages", view="plot", filter="boiler/#")
    readings, state = cell(console.rows("Lines"), "Readings"), console.main.locator(".state")
    expect(readings).to_have_text("1")
    broker.stop()
    expect(state).to_have_text("Retrying")
    broker.start()
    publish(broker, "boiler/heat", b"71")
    expect(readings).to_have_text("2")
    expect(state).to_have_text("Live")

    console.open("/")
    expect(console.tile("Devices lost")).to_have_text(re.compile(r"0 known for the last [\d.]+ (s|min)$"))
    assert b"lost devices are known only for the last" in CommandLine(broker).run("mqtt", "troubled").stderr
