"""Every node explains why a device is missing, in the admin API, on the command line and in the console."""

import json
import re
import time
from contextlib import ExitStack, closing

import pytest
from playwright.sync_api import expect

from harness.api import Api
from harness.browser import NARROW, WIDE, cell
from harness.command_line import CommandLine
from harness.gateways import Gateways
from harness.packet_client import CONNACK, PacketConnection, connect_packet
from harness.ruled import RuledClient
from harness.secured import ADMIN, basic
from harness.secured_cluster import SecuredCluster
from harness.wait import until

LIMIT_S = 60
DEVICE = ("device", "a password of the devices")
WRONG = ("device", "an old password")
HTML = "<img src=x onerror=alert(1)>"
LOST = [f"site-lost-{number}" for number in range(6)]
# The state of each troubled device of `fleet`, and a part of the explanation.
EXPECTED = {
    **dict.fromkeys(LOST, ("lost", "closed without a DISCONNECT")),
    "site-flapper": ("flapping", "disconnects in 5 min"),
    "site-narrow": ("withheld", '"commands/site-narrow/#" except "commands/site-narrow"'),
    "site-rotated": ("rejected", 'from 127.0.0.1 as user "device": the password is wrong'),
    "site-stranger": ("rejected", "there is no such user"),
    "site-talker": ("throttled", "mqtt_message_rate"),
    "site-twin": ("shared_id", "connections from 127.0.0.1"),
}
pytestmark = pytest.mark.timeout(240)


def states(api, **query):
    return {one["client_id"]: one["verdict"]["state"] for one in api.items("/mqtt/troubled", **query)}


def wait_states(api, expected, **query):
    until(lambda: states(api, **query) == expected, lambda: states(api, **query), LIMIT_S)


def verdict(api, client_id):
    return api.get("/mqtt/device", client_id=client_id, missing=True)["verdict"]


def counted(api, state):
    (count,) = (one for one in api.get("/mqtt/troubled/summary")["counts"] if one["state"] == state)
    return count["devices"], count["complete"]


def connect(node, client_id, **options):
    client = RuledClient(node, client_id, DEVICE, **options)
    assert client.reason == 0
    return client


def fail(node, client_id, login=WRONG, **options):
    with closing(RuledClient(node, client_id, login, **options)) as client:
        assert client.reason >= 0x80


def lose(node, client_id, **options):
    """Breaks a connection, and waits until the node has noticed."""
    connect(node, client_id, **options).close()
    until(lambda: not Api(node).items("/mqtt/clients", prefix=client_id), "the end of the connection", LIMIT_S)


@pytest.fixture(scope="module")
def nodes(request):
    """Three brokers and a gateway, with presence."""
    cluster = SecuredCluster(request.session.directory / "troubled", 3, {"mqtt.presence.enable": "true"})
    request.session.clusters.append(cluster)
    first = cluster.start().nodes[1]
    first.add_user(*DEVICE)
    first.allow("User:device", "read", "--mqtt", "commands/%c")
    first.allow("User:device", "read,write", "--mqtt", "news/#")
    first.cli("quota", "set", "--client-id", "site-talker", "mqtt_message_rate=1")
    with Gateways(cluster) as gateways:
        yield [*cluster.nodes.values(), gateways.add()]
    cluster.kill()


@pytest.fixture(scope="module")
def fleet(nodes):
    with ExitStack() as stack:

        def stay(node, client_id):
            return stack.enter_context(closing(connect(node, client_id)))

        for number, client_id in enumerate(LOST):
            lose(nodes[number % 4], client_id)
            lose(nodes[number % 4], "site-flapper")
            stay(nodes[number % 4], "site-twin")
        stay(nodes[0], "site-flapper")
        assert stay(nodes[3], "site-narrow").subscribe("commands/site-narrow/#", "news/today") == [1, 1]
        connect(nodes[0], "site-rotated").leave()
        stay(nodes[0], "site-fine")
        for node in nodes[2:]:
            fail(node, "site-rotated")
            fail(node, "site-fine")
        fail(nodes[1], "site-stranger", (HTML, "a guess"))
        talker = stay(nodes[1], "site-talker")
        talker.send(talker.publish_packet("news/chatter", b"x", qos=0) * 500)
        wait_states(Api(nodes[0]), {name: state for name, (state, _) in EXPECTED.items()}, prefix="site-")
        yield nodes


def test_every_node_explains_each_device_and_reports_the_waves(fleet):
    for api in map(Api, fleet):
        listed = api.items("/mqtt/troubled", prefix="site-", limit=5)
        assert [one["client_id"] for one in listed] == sorted(EXPECTED)
        for one in listed:
            state, text = EXPECTED[one["client_id"]]
            assert one["verdict"]["state"] == verdict(api, one["client_id"])["state"] == state
            assert text in one["verdict"]["text"]
        waves = {wave["kind"]: wave["count"] for wave in api.get("/mqtt/troubled/summary")["waves"]}
        assert waves == {"losses": 6, "failed_logins": 5, "takeovers": 5}
        assert (counted(api, "lost"), api.get("/mqtt/fleet")["offline"]) == ((6, True), 0)
    until(lambda: api.get("/cluster/health")["verdict"] == "healthy", "a healthy cluster", LIMIT_S)
    assert api.get_status("/mqtt/troubled", state="online") == 400
    until(lambda: sum(node.metric("mainstem_mqtt_lost_devices") for node in fleet) == 6, "the gauge", LIMIT_S)


def test_a_failed_login_changes_neither_an_online_verdict_nor_presence(fleet):
    api = Api(fleet[0])
    assert api.get_status("/mqtt/device", client_id="site-stranger") == 404
    fine = api.get("/mqtt/device", client_id="site-fine")
    assert (fine["verdict"]["state"], fine["last_rejection"]["reason"]) == ("online", "bad_password")
    assert api.get("/mqtt/presence", client="site-fine")["event"] == "connected"
    until(lambda: api.get_status("/mqtt/presence", client="site-stranger") == 404, "no record", LIMIT_S)


def test_the_command_line_explains_each_device(fleet):
    cli = CommandLine(fleet[0], (ADMIN, fleet[0].admin_password))
    listed = cli.on_terminal("mqtt", "troubled", columns=80)
    for client_id, (_, text) in EXPECTED.items():
        assert re.search(f"{client_id} .*{re.escape(text)}", listed), listed
    shown = cli.on_terminal("mqtt", "device", "site-narrow")
    assert shown.startswith("Online, but the ACLs withhold")
    assert re.search(r"news/today +1 +allowed", shown)
    piped = fleet[0].cli("mqtt", "device", "site-stranger", code=1)
    assert (piped.stdout, "no such user" in piped.stderr) == ("", True)
    assert fleet[0].cli("mqtt", "troubled", "--state", "shared_id").stdout.startswith("client_id=site-twin ")
    assert "needs attention: 6 devices were lost" in fleet[0].cli("mqtt", "troubled", "--summary").stdout
    denials = fleet[0].cli("acl", "denials").stdout
    assert "failed_login principal=User:device reason=bad_password" in denials
    assert re.search("^narrowed .*commands/site-narrow/#", denials, re.MULTILINE)
    assert fleet[3].metric("mainstem_narrowed_subscriptions_total") == 1


@pytest.mark.parametrize("size", [WIDE, NARROW], ids=["wide", "narrow"])
@pytest.mark.long
def test_the_overview_leads_to_each_explanation(fleet, visit, size):
    console = visit(fleet[0], size)
    console.expected.add("404")
    console.open("/")
    console.log_in(ADMIN, fleet[0].admin_password)
    expect(console.tile("Devices lost").locator("strong")).to_have_text("6")
    expect(console.main.get_by_role("list", name="Needs attention")).to_contain_text("6 devices were lost")
    console.look(f"trouble-overview-{size[0]}")
    counts = console.main.get_by_role("list", name="Devices in trouble")
    for state, text in dict(EXPECTED.values()).items():
        console.open("/")
        counts.get_by_role("link", name=state.replace("_", " ")).click()
        expect(console.rows("Devices in trouble").last).to_contain_text(text)
    console.open("/devices")
    expect(cell(console.row("In trouble, without a session", "site-lost"), "Client id")).to_have_text(LOST)
    console.look(f"trouble-devices-{size[0]}")
    console.open("/devices", state="troubled")
    expect(console.row("Devices in trouble", "site-stranger")).to_contain_text(HTML)
    console.look(f"trouble-list-{size[0]}")
    for client_id in ("site-rotated", "site-narrow"):
        console.open("/devices/show", id=client_id)
        expect(console.region("Verdict")).to_contain_text(EXPECTED[client_id][1])
        expect(console.main.get_by_role("alert")).to_have_count(0)
        console.look(f"trouble-{client_id}-{size[0]}")
    console.open("/denials")
    expect(console.row("Failed logins", "site-stranger")).to_contain_text("unknown_user")
    console.press("Why?", console.row("Narrowed subscriptions", "site-narrow"))
    expect(console.page.get_by_role("dialog")).to_contain_text("Partly allowed")
    console.page.keyboard.press("Escape")
    console.look(f"trouble-denials-{size[0]}")


def test_silent_devices_are_listed_whichever_node_they_have_published_at(nodes, visit):
    api = Api(nodes[0])
    names = ("quiet-denied", "quiet-moves", "quiet-never", "quiet-once", "quiet-pings", "quiet-talks")
    clients = {name: connect(nodes[number % 4], name) for number, name in enumerate(names)}

    def published_ms(client_id):
        return api.get("/mqtt/device", client_id=client_id)["last_published_ms"]

    def move(client_id, node):
        clients[client_id].leave()
        clients[client_id] = connect(node, client_id)

    clients["quiet-once"].store("news/1")
    connect(nodes[0], "quiet-gone").leave()
    wait_states(api, dict.fromkeys(names, "silent"), prefix="quiet-", silent_seconds=2, limit=4)

    # Only an accepted publish ends a silence.
    later_ms = time.time() * 1000 - 500
    clients["quiet-pings"].send(b"\xc0\0")
    assert clients["quiet-denied"].publish("forbidden/1", b"x", 1) == 0x87
    clients["quiet-talks"].store("news/1")
    move("quiet-never", nodes[1])
    move("quiet-once", nodes[3])
    move("quiet-moves", nodes[2])
    clients["quiet-moves"].store("news/1")
    move("quiet-moves", nodes[1])

    listed = api.items("/mqtt/troubled", prefix="quiet-", silent_seconds=2)
    still_silent = [one["client_id"] for one in listed if one["verdict"]["at_ms"] < later_ms]
    assert still_silent == ["quiet-denied", "quiet-never", "quiet-once", "quiet-pings"]
    assert published_ms("quiet-once") < later_ms < published_ms("quiet-moves")
    assert published_ms("quiet-never") is None
    assert states(api, prefix="quiet-", silent_seconds=3600) == {}
    assert "silent" not in states(api).values()
    for query in ({"silent_seconds": 0}, {"silent_seconds": 1, "state": "lost"}):
        assert api.get_status("/mqtt/troubled", **query) == 400

    line = nodes[3].cli("mqtt", "troubled", "--silent", "2s", "--search", "ET-ONCE").stdout
    assert re.fullmatch(r"client_id=quiet-once state=silent .* last published \d+ s ago.*\n", line)
    assert "\nlast_publish at=20" in nodes[3].cli("mqtt", "device", "quiet-once").stdout
    assert "\nlast_publish at=-\n" in nodes[3].cli("mqtt", "device", "quiet-pings").stdout
    console = visit(nodes[0])
    console.open("/devices/show", id="quiet-once")
    console.log_in(ADMIN, nodes[0].admin_password)
    expect(console.main).to_contain_text(re.compile(r"Last published\s*20"))

    # The other tests count the lost and the failing devices.
    clients["quiet-denied"].store("news/1")
    for client in clients.values():
        client.leave()


def test_a_viewer_sees_no_filter_that_a_deny_hides(fleet):
    node = fleet[0]
    viewer = Api(node, basic("viewer", node.add_user("viewer")))
    assert {viewer.get_status(path) for path in ("/mqtt/troubled", "/mqtt/troubled/summary")} == {403}
    node.allow("User:viewer", "describe", "--cluster")
    node.allow("User:viewer", "read", "--mqtt", "#")
    node.deny("User:viewer", "read", "--mqtt", "commands/#")
    device = viewer.get("/mqtt/device", client_id="site-narrow")
    assert [one["filter"] for one in device["subscriptions"]] == ["news/today"]
    assert device["verdict"]["text"] == "Online, but the ACLs withhold some topics of one of its subscriptions."
    trace = Api(node).post("/mqtt/traces/start", client_id="site-narrow")["id"]
    for path, query in (("/mqtt/troubled", {}), ("/denials", {}), ("/mqtt/traces/events", {"id": trace})):
        assert ["commands/" in str(api.get(path, **query)) for api in (Api(node), viewer)] == [True, False], path


def test_the_verdict_and_the_trace_follow_the_acls(nodes):
    api = Api(nodes[0])
    with closing(connect(nodes[1], "reader")) as reader:
        assert reader.subscribe("news/local/#") == [1]
        assert verdict(api, "reader")["state"] == "online"
        trace = api.post("/mqtt/traces/start", client_id="reader")["id"]
        rule = ("--principal", "User:device", "--deny", "read", "--mqtt", "news/local/secret")
        nodes[0].cli("acl", "add", *rule)
        wait_states(api, {"reader": "withheld"}, prefix="reader")
        for topic in ("news/local/secret", "news/local/open"):
            api.post("/mqtt/publish", topic=topic, payload={"text": "x"}, qos=1)
        assert reader.message().topic == "news/local/open"

        def unsent():
            events = api.get("/mqtt/traces/events", id=trace)["items"]
            return [event for event in events if ["reason", "acl"] in event["fields"]]

        until(lambda: (unsent()[-1]["message"] or {}).get("topic") == "news/local/secret", unsent)
        assert ["grant", "partly_denied"] in unsent()[0]["fields"]
        nodes[0].cli("acl", "remove", *rule)
        wait_states(api, {}, prefix="reader")
        assert reader.subscribe("closed/#") == [0x87]
        assert verdict(api, "reader")["text"].endswith('every topic of its subscription "closed/#".')
        reader.leave()


def test_trouble_ends_when_a_device_returns_at_another_node_or_is_deleted(nodes):
    api = Api(nodes[0])
    lose(nodes[0], "roamer")
    fail(nodes[1], "roamer", will=("closed/will", 0), login=DEVICE)
    assert "no Write on the will topic" in verdict(api, "roamer")["text"]
    connect(nodes[2], "roamer").leave()
    wait_states(api, {}, prefix="roamer")
    until(lambda: verdict(api, "roamer")["state"] == "offline", "the end of the connection")
    lose(nodes[1], "retired", clean=False)
    until(lambda: api.get("/mqtt/presence", client="retired")["event"] == "disconnected", "the record")
    assert [states(api, prefix="retired", has_session=has) for has in (True, False)] == [{"retired": "lost"}, {}]
    api.post("/mqtt/sessions/delete", client_id="retired")
    assert states(api, prefix="retired") == {}


@pytest.fixture(scope="module")
def checked_topics(nodes, tmp_path_factory):
    """Each of these topics has a schema, and is named for its treatment of invalid payloads."""
    schema = tmp_path_factory.mktemp("troubled-schema") / "object.json"
    schema.write_text('{"type": "object"}')
    for topic in ("count", "dead-letter", "reject"):
        nodes[0].cli("topic", "create", topic, "--partitions", 1)
        nodes[0].cli("schema", "set", topic, "--file", schema, "--on-invalid", topic)
        nodes[0].allow("User:device", "write", "--mqtt", f"{topic}/#")


@pytest.mark.usefixtures("checked_topics")
@pytest.mark.parametrize("qos", [0, 1, 2])
@pytest.mark.parametrize(
    ("level", "cause"), [("closed", "ACLs"), ("count", "schema"), ("dead-letter", "dead letter"), ("reject", "schema")]
)
def test_a_device_is_failing_while_its_publishes_are_denied_or_invalid(nodes, level, cause, qos):
    api, name = Api(nodes[1]), f"mute-{level}-{qos}"
    trace = api.post("/mqtt/traces/start", client_id=name)["id"]
    device = connect(nodes[0], name)

    def state_after(topic, count):
        for _ in range(count):
            if qos:
                device.publish(topic, b"text", qos)
            else:
                device.send(device.publish_packet(topic, b"text", qos=0))
        device.subscribe(f"commands/{name}")
        return verdict(api, name)["state"]

    assert state_after(f"{level}/t", 1) == "failing"
    assert re.search(f'"{level}/t", because .*{cause}', verdict(api, name)["text"])
    events = str(api.get("/mqtt/traces/events", id=trace)["items"])
    assert cause in events and ("'error'" in events) == (level != "closed")
    api.post("/mqtt/traces/stop", id=trace)
    assert [state_after("news/sound", 1), state_after(f"{level}/t", 4)] == ["online", "online"]
    assert state_after(f"{level}/t", 1) == "failing"
    device.leave()
    until(lambda: verdict(api, name)["text"].startswith("Offline"), "the end of the connection")
    assert (states(api, prefix=name), counted(api, "failing")) == ({name: "failing"}, (1, True))
    connect(nodes[2], name).leave()
    wait_states(api, {}, prefix=name)


@pytest.mark.usefixtures("checked_topics")
@pytest.mark.parametrize(("level", "cause"), [("closed", "ACLs"), ("reject", "schema")])
def test_an_mqtt_3_device_is_failing_after_a_rejection_has_closed_its_connection(nodes, level, cause):
    api, name = Api(nodes[1]), f"old-{level}"
    with closing(PacketConnection((nodes[0].host, nodes[0].ports["mqtt"]), 4)) as device:
        device.send(connect_packet(name, 4, True, user=DEVICE[0], password=DEVICE[1]))
        assert device.expect(CONNACK)[1] == 0
        device.publish("news/sound", b"text")
        device.send(device.publish_packet(f"{level}/t", b"text", 1, 7))
        assert device.read() is None
    until(lambda: not api.items("/mqtt/clients", prefix=name), "the end of the connection")
    assert states(api, prefix=name) == {name: "failing"}
    assert re.search(f'"{level}/t", because .*{cause}', verdict(api, name)["text"])


def leave_traces(nodes, name):
    """Gives a new user two persistent sessions, a lost device and three retained messages. One stays online."""
    login = (name, nodes[0].add_user(name))
    nodes[0].allow(f"User:{name}", "write", "--mqtt", "left/#")

    def log_in(node, client_id, **options):
        def attempt():
            client = RuledClient(node, client_id, login, **options)
            return client if client.reason == 0 else client.close()

        return until(attempt, "the login", LIMIT_S)

    lost = log_in(nodes[-1], f"{name}-lost")
    until(lambda: lost.publish(f"left/{name}/lost", b"x", retain=True) == 0, "the ACL")
    lost.close()
    asleep = log_in(nodes[len(nodes) // 2], f"{name}-asleep", clean=False, will=(f"left/{name}/will", 3600))
    until(lambda: asleep.publish(f"left/{name}/asleep", b"x", retain=True) == 0, "the ACL")
    asleep.close()
    online = PacketConnection((nodes[0].host, nodes[0].ports["mqtt"]), 4)
    will = {"will": (f"left/{name}/will", b"will"), "will_retain": True}
    online.send(connect_packet(f"{name}-online", 4, False, user=name, password=login[1], **will))
    assert online.expect(CONNACK)[1] == 0
    for topic in ("online", "replaced"):
        online.publish(f"left/{name}/{topic}", b"x", retain=True)
    api = Api(nodes[0])
    api.post("/mqtt/publish", topic=f"left/{name}/replaced", payload={"text": "foreign"}, qos=1, retain=True)
    wait_states(api, {f"{name}-asleep": "lost", f"{name}-lost": "lost"}, prefix=name)
    return online


def assert_retired(node, name):
    api = Api(node)
    assert [one["topic"] for one in api.items("/mqtt/retained", filter=f"left/{name}/#")] == [f"left/{name}/replaced"]
    assert (api.items("/mqtt/sessions", prefix=name), states(api, prefix=name)) == ([], {})
    assert f"value={name} seconds_left=-" in node.cli("ban", "list").stdout
    records = node.cli("topic", "consume", "--filter", f"left/{name}/#").stdout
    assert sorted(records.splitlines()) == ["foreign", "x", "x", "x", "x"]


def test_a_retirement_clears_only_what_the_name_has_left(nodes):
    cli = nodes[1].cli
    with closing(leave_traces(nodes, "sold")), closing(connect(nodes[2], "sold")) as namesake:
        found = {"name": "sold", "was_stored": True, "sessions": 2, "retained": 3, "unreachable": []}
        assert json.loads(cli("user", "retire", "sold", "--dry-run", "--json").stdout) == found
        assert "sold" not in cli("ban", "list").stdout
        assert json.loads(cli("user", "retire", "sold", "--json").stdout) == found
        namesake.ping()
        namesake.leave()
    until(lambda: not Api(nodes[0]).items("/mqtt/sessions", prefix="sold"), "the end of the other user's session")
    for node in nodes:
        assert_retired(node, "sold")
    cli("ban", "add", "user", "sold", "--for", "1h")
    again = cli("user", "retire", "sold")
    assert again.stdout == "banned user sold\ncleared 0 persistent sessions and 0 retained messages\n"
    assert "nothing is stored" in again.stderr
    assert_retired(nodes[1], "sold")
    assert "ban remove" in cli("user", "add", "sold").stderr
    for name, problem in ((ADMIN, "super user"), ("*", "user name"), ("ANONYMOUS", "ANONYMOUS")):
        assert problem in cli("user", "retire", name, code=1).stderr


def test_a_retired_device_stays_cleared_after_a_crash(make_secured):
    node = make_secured("troubled-retired", {"mqtt.presence.enable": "true"})
    node.add_user(*DEVICE)
    with closing(leave_traces([node], "stolen")):
        lose(node, "witness")
        until(lambda: Api(node).get("/mqtt/presence", client="witness")["event"] == "disconnected", "the record")
        node.cli("user", "retire", "stolen")
    node.kill()
    node.start()
    wait_states(Api(node), {"witness": "lost"})
    assert_retired(node, "stolen")
    node.stop()


def test_a_removal_warns_of_other_logins(nodes):
    nodes[0].add_user("plain")
    removed = nodes[0].cli("user", "remove", "plain")
    assert removed.stdout == "removed user plain\n"
    assert "a certificate can still log plain in" in removed.stderr


def test_the_clean_sessions_of_a_failed_node_are_lost(nodes):
    api = Api(nodes[0])
    with closing(connect(nodes[2], "orphan")):
        nodes[2].kill()
    until(lambda: api.get("/mqtt/troubled", prefix="orphan", state="lost")["items"], "the loss", LIMIT_S)
    assert "its node failed" in verdict(api, "orphan")["text"]
    assert not counted(api, "lost")[1]
    unfinished = nodes[0].cli("user", "retire", DEVICE[0], code=1).stderr
    assert api.get("/users", prefix=DEVICE[0])["users"]
    assert "node 3 has not done its part" in unfinished and "repeat the command" in unfinished


@pytest.mark.default_timers
def test_a_failed_login_gives_no_verdict_while_the_node_of_the_device_is_silent(request):
    cluster = SecuredCluster(request.session.directory / "troubled-silent", 3)
    request.session.clusters.append(cluster)
    first, _, silent = cluster.start().nodes.values()
    first.add_user(*DEVICE)
    until(lambda: Api(silent).get("/users", prefix=DEVICE[0])["users"], "the user at the device's node", LIMIT_S)
    with closing(connect(silent, "pump")):
        fail(first, "pump")
        assert verdict(Api(first), "pump")["state"] == "online"
        silent.pause()
        status, body = Api(first).send("GET", "/mqtt/device", {"client_id": "pump", "missing": True})
        assert (status, "node 3" in body["error"]) == (503, True), body
    cluster.kill()


def test_made_up_client_ids_evict_no_real_device(make_secured, visit):
    node = make_secured("troubled-flood", {"connection.failed.authentication.delay.ms": "0"})
    node.add_user(*DEVICE)
    api = Api(node)
    lose(node, "real-lost")
    connect(node, "real-rotated").leave()
    fail(node, "real-rotated")
    fail(node, "made-up")
    for number in range(80):
        fail(node, str(number).rjust(60_000, "x"), None)
    assert "evicted" in node.cli("mqtt", "troubled", "--prefix", "made").stderr
    assert not api.get("/mqtt/troubled", state="lost")["evicted"]
    console = visit(node)
    console.open("/devices", state="troubled", search="real")
    console.log_in(ADMIN, node.admin_password)
    expect(console.main).to_contain_text("Devices may be missing")
    console.look("trouble-evicted")
    console.page.close()
    assert api.get_status("/mqtt/device", client_id="made-up", missing=True) == 404
    assert states(api, prefix="real") == {"real-lost": "lost", "real-rotated": "rejected"}
    assert (counted(api, "lost"), counted(api, "rejected")[1]) == ((1, True), False)
    node.stop()


@pytest.mark.parametrize("has_emqx_reasons", ["false", "true"])
def test_disconnects_survive_a_restart_with_presence(make_broker, has_emqx_reasons):
    settings = {"mqtt.presence.enable": "true", "mqtt.emqx.reasons": has_emqx_reasons}
    node = make_broker(f"troubled-restart-{has_emqx_reasons}", settings, restartable=True)
    for client_id in ("lost", "returned", ""):
        lose(node, client_id)
    connect(node, "returned").leave()
    assert states(Api(node)) == {"lost": "lost"}
    before = Api(node).get("/mqtt/device", client_id="lost")["disconnects"]
    node.restart()
    api = Api(node)
    wait_states(api, {"lost": "lost"})
    lost_s = time.time() - before[0]["at_ms"] / 1000
    assert api.get("/mqtt/troubled/summary")["covered_seconds"] >= int(lost_s)
    assert api.get("/mqtt/device", client_id="lost", missing=True)["disconnects"] == before
    query = {"client_id": "returned", "missing": True}
    until(lambda: "the client disconnected" in str(api.send("GET", "/mqtt/device", query)), "why")
    node.stop()
