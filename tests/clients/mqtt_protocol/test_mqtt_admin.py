"""`mainstem mqtt` and its routes, on one node and on three. The operator asks the first node."""

import base64
import json
from contextlib import ExitStack, closing

import pytest
from confluent_kafka import Consumer

from harness.device import V311, Device
from harness.mqtt_auth import last_words
from harness.mqtt_clients import Mosquitto, MqttJs, Paho
from harness.mqtt_operator import Operator, Trace
from harness.packet_client import PacketClient, PacketConnection, connect_packet, packet
from harness.records import Message
from harness.wait import until

ADMINISTRATIVE_ACTION = 0x98
USAGE = 2
BYTES = bytes(range(256))


class Site:
    """`far` is the node with the highest id, and so another than the operator's in a cluster."""

    def __init__(self, nodes, stack):
        self.nodes, self.far, self.stack = nodes, nodes[-1], stack
        self.operator = Operator(nodes[0])

    def device(self, client_id, **options):
        device = Device(self.far, client_id, **options)
        self.stack.callback(device.drop)
        return device

    def client(self, client_id, at=-1, **options):
        node = self.nodes[at % len(self.nodes)]
        client = PacketClient((node.host, node.mqtt_port), client_id, 5, **options)
        return self.stack.enter_context(closing(client))


@pytest.fixture(scope="module")
def cluster(request, make_cluster):
    cluster = make_cluster("mqtt-admin", 3)
    yield cluster
    cluster.stop()
    request.session.clusters.remove(cluster)


@pytest.fixture(params=["one", "three"])
def site(request):
    is_single = request.param == "one"
    nodes = [request.getfixturevalue("broker")] if is_single else request.getfixturevalue("cluster").brokers()
    with ExitStack() as stack:
        yield Site(nodes, stack)


@pytest.fixture
def single(broker):
    with ExitStack() as stack:
        yield Site([broker], stack)


def leave(client):
    client.send(packet(0xE0))
    assert client.read() is None


def column(items, name="client_id"):
    return [item[name] for item in items]


def pages(operator, path, **parameters):
    cursor = None
    while True:
        status, page = operator.get(path, cursor=cursor, **parameters)
        assert (status, page["unreachable"]) == (200, [])
        yield page["items"]
        if (cursor := page["next"]) is None:
            return


def outline(events):
    return [(event["kind"], event["packet"]) for event in events]


# === listings ===


def test_clients_of_all_nodes_are_listed_in_pages(site):
    names = [f"list-{number:02}" for number in range(11)]
    for number, name in enumerate(names):
        site.client(name, number)
    site.client("lisp")
    site.client("lit")
    leave(site.client("list-offline", clean=False))
    listed = site.operator.items("clients", "--prefix", "list-")
    assert column(listed) == names
    assert column(listed, "node") == [1 + number % len(site.nodes) for number in range(11)]
    found = [column(page) for page in pages(site.operator, "clients", prefix="list-", limit=4)]
    assert [page for page in found if page] == [names[:4], names[4:8], names[8:]]
    first = site.operator.run("clients", "--prefix", "list-", "--limit", 10)
    assert len(first.stdout.splitlines()) == 10
    rest = site.operator.json("clients", "--prefix", "list-", "--cursor", first.stderr.split()[-1].decode())
    assert column(rest["items"]) == names[10:]
    assert site.operator.items("clients", "--user", "nobody") == []


def test_a_client_is_shown_with_its_connection_and_its_queue(site):
    device = site.device("shown-5", manual_ack=True).start(keepalive=33, receive_maximum=2)
    site.device("shown-3", version=V311, websocket=True).start(keepalive=44)
    device.subscribe("shown/#", qos=1)
    publisher = site.client("publisher-of-shown")
    for _ in range(5):
        publisher.publish("shown/a", b"x")

    def waiting():
        listed = site.operator.get("clients", prefix="shown-")[1]["items"]
        return listed if (listed[1]["in_flight"], listed[1]["queued"]) == (2, 3) else None

    old, new = until(waiting, "two messages in flight and three queued")
    assert (old["protocol"], old["transport"], old["keep_alive_seconds"]) == ("3.1.1", "ws", 44)
    assert (new["protocol"], new["transport"], new["keep_alive_seconds"], new["user"]) == ("5", "tcp", 33, None)
    assert new["address"] == "{}:{}".format(*device.client.socket().getsockname())
    assert new["connected_at_ms"] <= old["connected_at_ms"]
    assert " protocol=3.1.1 transport=ws keep_alive=44 " in site.operator.text("clients", "--prefix", "shown-3")


def test_sessions_and_subscriptions_are_listed_online_and_offline(site):
    away = site.device("fleet-away").start(expiry=600, will=Message("fleet/gone", b"bye", 1), will_delay=300)
    away.subscribe("fleet/+/temp", "fleet/b/#", qos=1, identifier=7, noLocal=True)
    away.drop()
    here = site.client("fleet-here", 0)
    here.subscribe("$share/g/fleet/a/#", "other/#")
    site.client("fleet-idle", 1)
    operator = site.operator
    until(lambda: not operator.get("sessions/show", client_id="fleet-away")[1]["online"], "the session is offline")
    offline, online, idle = operator.items("sessions", "--prefix", "fleet-")
    assert offline == operator.json("sessions", "show", "fleet-away")
    assert (offline["subscriptions"], offline["client"], offline["node"]) == (2, None, len(site.nodes))
    assert offline["expires_at_ms"] == offline["offline_since_ms"] + 600_000
    will = {"topic": "fleet/gone", "qos": 1, "retain": False, "delay_seconds": 300, "payload_bytes": 3}
    assert offline["will"] == will
    assert (online["online"], online["expires_at_ms"], online["client"]["node"]) == (True, None, 1)
    assert idle.keys() == offline.keys()
    assert "\nwill topic=fleet/gone qos=1 " in operator.text("sessions", "show", "fleet-away")

    own = operator.items("subscriptions", "--client", "fleet-away")
    assert column(own, "filter") == ["fleet/+/temp", "fleet/b/#"]
    options = {(one["online"], one["qos"], one["no_local"], one["subscription_id"]) for one in own}
    assert options == {(False, 1, True, 7)}
    matching = [one for page in pages(operator, "subscriptions", topic="fleet/a/temp", limit=1) for one in page]
    assert column(matching, "filter") == ["fleet/+/temp", "$share/g/fleet/a/#"]
    assert operator.items("subscriptions", "--client", "fleet-a") == []


@pytest.mark.long
def test_a_fleet_of_online_and_offline_sessions_is_listed_whole(site):
    names = [f"crowd-{number:04}" for number in range(700)]
    for number, name in enumerate(names):
        client = site.client(name, number, clean=False)
        client.subscribe(f"crowd/{number}")
        if number % 10:
            leave(client)
            client.close()
    sessions = [one for page in pages(site.operator, "sessions", prefix="crowd-", limit=300) for one in page]
    assert column(sessions) == names
    assert column(site.operator.items("clients", "--prefix", "crowd-")) == names[::10]
    assert [name for name in column(site.operator.items("subscriptions")) if name.startswith("crowd-")] == names


def test_many_subscriptions_of_one_client_span_pages(single):
    filters = [f"many/{number:04}" for number in range(700)]
    single.client("many").subscribe(*filters)
    found = list(pages(single.operator, "subscriptions", client_id="many", limit=300))
    assert [len(page) for page in found] == [300, 300, 100]
    assert [one["filter"] for page in found for one in page] == filters


@pytest.mark.long
def test_a_page_ends_after_a_bounded_scan_although_it_is_empty(make_broker):
    node = make_broker("mqtt-admin-scan")
    with ExitStack() as stack:
        site, count = Site([node], stack), 60_000
        client = site.client("scanned")
        for start in range(0, count, 1000):
            topics = [f"scan/{number:05}/a" for number in range(start, start + 1000)]
            client.subscribe(*topics, qos=0)
        publisher = site.client("scan-publisher")
        for start in range(0, count, 1000):
            topics = [f"kept/{number:05}/{'a/x' if number % 2 else 'x/b'}" for number in range(start, start + 1000)]
            publisher.send(b"".join(publisher.publish_packet(one, b"x", qos=0, retain=True) for one in topics))
        publisher.publish("kept/last/a/b", b"x", retain=True)
        until(lambda: node.metric("mainstem_mqtt_retained_messages") == count + 1, "all are retained", 120)
        found = [column(page, "filter") for page in pages(site.operator, "subscriptions", topic="scan/59999/a")]
        assert found == [[], ["scan/59999/a"]]
        # Both levels of this filter occur all over the index, which therefore rules no topic out.
        found = [column(page, "topic") for page in pages(site.operator, "retained", filter="kept/+/a/b")]
        assert found == [[], ["kept/last/a/b"]]
        assert len(set(column(site.operator.items("retained"), "topic"))) == count + 1
    node.stop()


def test_the_longest_client_id_does_not_stop_a_listing(single):
    names = ["long" + "é" * 32_000 + suffix for suffix in "ab"]
    for name in names:
        single.client(name)
    cursor = single.operator.json("clients", "--prefix", "long", "--limit", 1)["next"]
    assert column(single.operator.items("clients", "--prefix", "long", "--cursor", cursor)) == names[1:]
    assert single.operator.json("sessions", "show", names[0])["online"]


def test_text_of_users_cannot_control_a_terminal(single):
    single.client('odd a=b "\u202e').publish("odd/\u202e", b"a\nb\x1b[2J", retain=True)
    single.operator.run("publish", "odd/text", "--retain", "-m", "a\nb", "--user-property", "k=\u202e")
    shows = [["retained", "show", topic] for topic in ("odd/\u202e", "odd/text")]
    for command in (["clients"], ["sessions"], ["retained"], *shows):
        for shown in (single.operator.text(*command), single.operator.text(*command, "--json")):
            assert not {"\x1b", "\u202e"} & set(shown), command
    assert single.operator.text("clients", "--prefix", "odd").startswith(r'client_id="odd a=b \"\u{202e}" ')
    assert single.operator.text("retained", "show", "odd/text").endswith('payload="a\\nb"\n')


# === actions ===


def test_kick_closes_the_connection_and_publishes_the_will(site):
    watcher = site.client("kick-watcher", 0)
    watcher.subscribe("kick/#")
    device = site.device("kicked").start(expiry=600, will=Message("kick/5", b"gone", 1))
    device.subscribe("kept/#")
    assert site.operator.json("kick", "kicked") == {"client_id": "kicked", "node": len(site.nodes)}
    device.wait_closed()
    assert watcher.message()[:2] == ("kick/5", b"gone")
    assert "no client with this id is connected" in site.operator.error("kick", "kicked")
    back = site.client("kicked", 1, clean=False)
    assert back.session_present
    site.operator.run("kick", "kicked")
    assert last_words(back) == ADMINISTRATIVE_ACTION
    old = site.device("kicked-3", version=V311).start(will=Message("kick/3", b"gone", 1))
    site.operator.run("kick", "kicked-3")
    old.wait_closed()
    assert watcher.message().topic == "kick/3"
    assert site.far.metric("mainstem_mqtt_disconnects_total", reason="kicked") >= 2


def test_a_client_that_does_not_read_is_kicked(single):
    single.client("deaf").subscribe("deaf/#", qos=0)
    publisher = single.client("loud")
    for _ in range(12):
        publisher.publish("deaf/a", bytes(1 << 20))
    single.operator.run("kick", "deaf")
    assert single.operator.items("clients", "--prefix", "deaf") == []


@pytest.mark.parametrize("state", ["online", "offline"])
def test_a_deleted_session_is_gone_and_its_will_is_published(site, state):
    name, operator = f"deleted-{state}", site.operator
    watcher = site.client(f"watcher-{state}", 0)
    watcher.subscribe(f"{name}/will")
    device = site.device(name).start(expiry=600, will=Message(f"{name}/will", b"gone", 1), will_delay=300)
    device.subscribe(f"{name}/data")
    if state == "offline":
        device.drop()
        until(lambda: not operator.get("sessions/show", client_id=name)[1]["online"], "the session is offline")
    assert operator.text("sessions", "delete", name) == f"deleted the session of {name} at node {len(site.nodes)}\n"
    assert operator.items("sessions", "--prefix", name) == operator.items("subscriptions", "--client", name) == []
    assert watcher.message().payload == b"gone"
    assert "no session has this client id" in operator.error("sessions", "delete", name)
    assert not site.client(name, 1, clean=False).session_present


@pytest.mark.parametrize("library", [Paho, MqttJs, Mosquitto])
def test_subscribers_get_a_publish_and_are_listed(site, library, tmp_path):
    subscriber, operator, topic = library(site.far, tmp_path), site.operator, f"sent/{library.name}"
    site.stack.callback(subscriber.close)
    subscriber.subscribe([topic])
    assert column(operator.items("subscriptions", "--topic", topic)) == [f"{subscriber.client_id}-sub"]
    (tmp_path / "payload").write_bytes(BYTES[::-1])
    properties = ["--content-type", "text/plain", "--response-topic", "reply/1", "--correlation-data", "c", "--utf8"]
    properties += ["--user-property", "k=1=2", "--user-property", "k=3", "--expiry", 600]
    assert operator.text("publish", topic, "-m", "-héllo", *properties) == f"published 7 bytes to {topic}\n"
    operator.run("publish", topic, "--qos", 1, "--stdin", stdin=BYTES)
    operator.run("publish", topic, "--qos", 2, "--file", tmp_path / "payload")
    until(lambda: len(subscriber.messages()) == 3, "three messages")
    text, *rest = sorted(subscriber.messages(), key=lambda message: message.qos)
    assert rest == [Message(topic, BYTES, 1), Message(topic, BYTES[::-1], 2)]
    assert (text.payload.decode(), text.content_type, text.response_topic) == ("-héllo", "text/plain", "reply/1")
    assert (text.user, text.payload_format, 0 < text.expiry <= 600) == ((("k", "1=2"), ("k", "3")), 1, True)
    assert text.correlation == (b"c" if library.shows_correlation else None)


def test_a_publish_follows_the_routes(single):
    single.operator.run("route", "add", "--filter", "plant/{d}/{rest...}", "--topic", "routed", "--key", "{d}")
    single.operator.run("publish", "plant/pump/temp", "-m", "21")
    consumer = Consumer({"bootstrap.servers": single.far.bootstrap, "group.id": "g", "auto.offset.reset": "earliest"})
    with closing(consumer):
        consumer.subscribe(["routed"])
        record = consumer.poll(60)
        assert (record.key(), record.value()) == (b"pump", b"21")


def test_retained_messages_are_listed_shown_and_deleted(site):
    operator, publisher = site.operator, site.client("retainer")
    topics = [f"kept/{number}/state" for number in range(5)]
    for topic in (*topics, "kept/0/other"):
        publisher.publish(topic, BYTES, retain=True)
    listed = [one for page in pages(operator, "retained", filter="kept/+/state", limit=2) for one in page]
    assert [(one["topic"], one["qos"], one["payload_bytes"]) for one in listed] == [(one, 1, 256) for one in topics]
    assert "kept/0/other" in column(operator.items("retained", "list"), "topic")
    assert operator.run("retained", "show", topics[0], "--raw").stdout == BYTES
    shown = operator.json("retained", "show", topics[0])
    assert shown["payload"] == {"base64": base64.b64encode(BYTES).decode()}
    assert operator.post("publish", **{**shown, "topic": "kept/copy"})[0] == 200
    operator.run("retained", "delete", topics[0])
    assert "no retained message" in operator.error("retained", "show", topics[0])
    assert "no retained message" in operator.error("retained", "delete", topics[0])
    late = site.client("late")
    late.subscribe(topics[0], "kept/copy")
    assert late.message()[:3] == ("kept/copy", BYTES, True)


def test_bad_requests_are_rejected_with_the_reason(single):
    operator, good = single.operator, {"topic": "bad/a", "payload": {"text": "x"}}
    for change, status, reason in [
        ({"topic": "bad/+"}, 400, "topic name"),
        ({"topic": "bad/\x01"}, 400, "topic name invalid"),
        ({"topic": "$SYS/broker/uptime"}, 403, "reserved for the broker"),
        ({"qos": 3}, 400, "QoS"),
        ({"payload": {"base64": "!"}}, 400, "base64"),
        ({"payload": {"text": "x" * 2_000_000}}, 400, "maximum packet size"),
        ({"payload": {"base64": "/w=="}, "properties": {"payload_format": 1}}, 400, "payload format"),
        ({"properties": {"response_topic": "#"}}, 400, "response topic"),
        ({"properties": {"content_type": "x" * 65_536}}, 400, "65535 bytes"),
        ({"properties": {"user_properties": [["a", "\0"]]}}, 400, "U+0000"),
        ({"properties": {"user_properties": [["a", "b"]] * 4097}}, 400, "4096"),
        ({"retian": True}, 400, "unknown field"),
    ]:
        answer = operator.post("publish", **{**good, **change})
        assert (answer[0], reason in answer[1]["error"]) == (status, True), answer
    for path, parameters in [
        ("clients", {"limit": 0}),
        ("clients", {"limit": 10_001}),
        ("sessions", {"limit": "many"}),
        ("sessions", {"cursor": "?"}),
        ("sessions/show", {"client_id": ""}),
        ("subscriptions", {"topic": "a/#"}),
        ("retained", {"filter": "a/#/b"}),
        ("retained", {"filter": "$share/g/a"}),
        ("retained/show", {"topic": "a/+"}),
    ]:
        assert operator.get(path, **parameters)[0] == 400, (path, parameters)
    assert operator.post("traces/start", client_id="a", seconds=3601)[0] == 400
    assert operator.get("traces/events", id="unknown")[0] == 404
    assert operator.get("publish")[0] == 405
    operator.headers = {"Content-Type": "text/plain"}
    assert operator.post("publish", **good)[0] == 415
    for arguments in (
        ["publish", "a"],
        ["publish", "a", "-m", "x", "--stdin"],
        ["clients", "--all", "--limit", 1],
        ["sessions", "--prefix", "a", "delete", "b"],
        ["trace", "a", "--for", 3601],
    ):
        operator.run(*arguments, code=USAGE)


# === traces ===


def test_a_trace_follows_a_client_id_from_node_to_node(site):
    with site.operator.tracing("traced") as trace:
        site.client("not-traced").ping()
        first = site.client("traced", -1, user="ann", password="s3cret", will=("trace/will", b"last words"))
        first.subscribe("trace/in")
        alias = b"\x23\0\1"
        first.publish("trace/out", "€".encode() * 100, qos=2, properties=alias)
        first.publish("", BYTES[:3], properties=alias)
        site.operator.run("publish", "trace/in", "-q", 1, "-m", "hello", "--user-property", "k=v")
        first.message()
        first.ping()
        second = site.client("traced", 0)
        trace.until_closed()
        second.send(packet(0x30, b"\0"))
        events = trace.until_closed(2)
    addresses = dict.fromkeys(column(events, "address"))
    old, new = ([one for one in events if one["address"] == address] for address in addresses)
    exchanges = ["CONNECT CONNACK", "SUBSCRIBE SUBACK", "PUBLISH PUBREC", "PUBREL PUBCOMP", "PUBLISH PUBACK"]
    expected = [step for pair in exchanges for step in zip(("received", "sent"), pair.split(), strict=True)]
    expected += [("sent", "PUBLISH"), ("received", "PUBACK"), ("received", "PINGREQ"), ("sent", "PINGRESP")]
    assert outline(old) == [*expected, ("sent", "DISCONNECT"), ("closed", None)]
    assert (set(column(old, "node")), set(column(new, "node"))) == ({len(site.nodes)}, {1})
    assert [dict(one[-1]["fields"])["reason"] for one in (old, new)] == ["taken_over", "malformed"]
    assert dict(old[0]["fields"])["user_name"] == "ann"
    assert "s3cret" not in str(events)
    assert "last words" not in str(events)
    long, aliased, delivered = (one["message"] for one in old if one["message"])
    assert (long["payload_bytes"], long["payload"]) == (300, {"text": "€" * 85})
    assert (aliased["topic"], aliased["payload"]) == ("trace/out", {"base64": "AAEC"})
    assert (delivered["payload"], delivered["properties"]) == ({"text": "hello"}, [["user_property", "k:v"]])
    assert trace.dropped == 0


def test_the_trace_command_prints_a_rejected_connect(site, tmp_path):
    with site.operator.trace_command(tmp_path, "rejected") as out:
        with closing(PacketConnection((site.far.host, site.far.mqtt_port), 5)) as client:
            client.send(connect_packet("rejected", 5, will=("$SYS/will", b"")))
            client.read()
        until(lambda: " closed " in out.read_text(), out.read_text)
    connect, connack, closed = (line.split(" ", 3)[3] for line in out.read_text().splitlines())
    assert connect.startswith("received CONNECT protocol=5 clean_start=true keep_alive=0 will_topic=$SYS/will ")
    assert connack.startswith("sent CONNACK reason_code=0x90 ")
    assert closed == 'closed reason=topic cause="will topic is invalid or not allowed"'


def test_a_trace_ends_by_itself(single):
    trace = Trace(single.operator, single.operator.post("traces/start", client_id="brief", seconds=1)[1]["id"])
    assert single.operator.text("trace", "brief", "--for", 1, "--json") == ""
    single.client("brief").ping()
    assert (trace.read(), trace.cursor) == ([], None)


def test_a_trace_counts_what_it_drops(single):
    client = single.client("chatty")
    with single.operator.tracing("chatty") as trace:
        client.send(client.publish_packet("chatty/a", b"x", qos=0) * 10_500)
        client.ping()
        leave(client)
        events = trace.until_closed()
    assert 0 < len(events) <= 10_000
    assert len(events) + trace.dropped == 10_504


def test_concurrent_traces_are_limited(make_broker):
    node = make_broker("mqtt-admin-traces")
    operator = Operator(node)
    started = [operator.post("traces/start", client_id="a")[1] for _ in range(16)]
    assert {trace["seconds"] for trace in started} == {60}
    assert operator.post("traces/start", client_id="b")[0] == 429
    assert operator.post("traces/stop", id=started[0]["id"])[0] == 200
    assert operator.get("traces/events", id=started[0]["id"])[0] == 404
    assert operator.post("traces/start", client_id="b")[0] == 200
    node.stop()


# === faults ===


def test_a_deletion_and_a_publish_survive_a_kill(make_broker):
    node = make_broker("mqtt-admin-kill", {"mqtt.retained.max.messages": 1}, restartable=True)
    with ExitStack() as stack:
        site = Site([node], stack)
        for name in ("stays", "goes"):
            client = site.client(name, clean=False)
            client.subscribe("durable/#")
            leave(client)
        site.operator.run("sessions", "delete", "goes")
        site.operator.run("publish", "durable/a", "-r", "-m", "kept")
        assert "quota exceeded" in site.operator.error("publish", "durable/b", "-r", "-m", "one too many")
    node.kill()
    operator = Operator(node.start())
    assert [(one["client_id"], one["subscriptions"]) for one in operator.items("sessions")] == [("stays", 1)]
    assert operator.json("retained", "show", "durable/a")["payload"] == {"text": "kept"}
    operator.run("sessions", "delete", "stays")
    assert operator.items("subscriptions") == []
    node.stop()


@pytest.mark.long
def test_a_dead_node_makes_results_partial_and_joins_a_trace_later(cluster):
    with ExitStack() as stack:
        site = Site(cluster.brokers(), stack)
        operator = site.operator
        for number in range(3):
            site.client(f"partial-{number}", number)
        leave(site.client("orphan", clean=False))
        site.far.kill()
        listed = operator.run("clients", "--prefix", "partial-", "--json")
        page = json.loads(listed.stdout)
        assert (column(page["items"]), column(page["unreachable"], "node")) == (["partial-0", "partial-1"], [3])
        assert b"warning: partial result: node 3: " in listed.stderr
        status, failure = operator.post("clients/kick", client_id="partial-2")
        assert (status, "node 3: " in failure["error"]) == (503, True)
        operator.run("kick", "partial-1")
        until(lambda: operator.get("sessions/show", client_id="orphan")[0] == 200, "another node has the session", 60)
        started = operator.post("traces/start", client_id="returns", seconds=600)[1]
        assert column(started["unreachable"], "node") == [3]
        trace = Trace(operator, started["id"])
        site.far.start()
        until(lambda: Operator(site.far).get("traces/events", id=trace.id)[0] == 200, "node 3 finds the trace", 60)
        until(lambda: not operator.get("traces/events", id=trace.id)[1]["unreachable"], "node 3 records", 60)
        leave(site.client("returns"))
        assert set(column(trace.until_closed(), "node")) == {3}
