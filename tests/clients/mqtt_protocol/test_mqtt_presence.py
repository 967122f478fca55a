"""Presence on one node: its records, their MQTT topics, its switch, its rights and its backups."""

import json
import subprocess
from contextlib import closing

import pytest
from confluent_kafka import KafkaError, Producer
from playwright.sync_api import expect

from harness.api import Api
from harness.broker import Broker
from harness.device import V31, V311, Device
from harness.login_service import PASSWORD, LoginService
from harness.mqtt_operator import Operator
from harness.operations import ask
from harness.presence import LIMIT_S, TOPIC, history, story, wait_story
from harness.records import Message
from harness.ruled import NOT_AUTHORIZED, Site
from harness.secured import ADMIN, basic
from harness.wait import until

KEY = "mqtt.presence.enable"
SETTINGS = {KEY: "true"}
EMQX = "$SYS/brokers/+/clients/{}/+"


def told(device, count):
    """Topic, story and RETAIN flag of the next messages."""
    return [(one.topic, *story([json.loads(one.payload)]), one.retain) for one in device.expect(count)]


def switch(node, value):
    return Api(node).post_status("/cluster/configs/alter", set={KEY: value})


def test_a_connection_gives_two_records_with_emqxs_fields(broker, devices):
    devices("fields").start(clean=False, expiry=300, keepalive=45).stop()
    began, ended = wait_story(broker, "fields", "connected", "client")
    both = {"clientid": "fields", "username": None, "ipaddress": "127.0.0.1", "proto_ver": 5, "node": began["node"]}
    both |= {"connected_at": began["ts"], "sockport": broker.mqtt_port, "protocol": "mqtt", "proto_name": "MQTT"}
    own = {"keepalive": 45, "clean_start": False, "expiry_interval": 300, "session_present": False}
    assert began == {"event": "connected", "seq": began["seq"], "ts": began["ts"], **both, **own}
    own = {"disconnected_at": ended["ts"], "reason": "client"}
    assert ended == {"event": "disconnected", "seq": ended["seq"], "ts": ended["ts"], **both, **own}
    api = Api(broker)
    assert api.get("/mqtt/presence", client="fields") == ended
    assert api.get_status("/mqtt/presence", client="nobody") == 404
    devices("fields", V311).start(clean=False).stop()
    devices("fields", V31).start()
    again = wait_story(broker, "fields", *["connected", "client"] * 2, "connected")
    assert [(one["proto_ver"], one["session_present"]) for one in again[2::2]] == [(4, True), (3, False)]
    assert again[-1]["proto_name"] == "MQIsdp"


def test_reasons_have_emqxs_words_on_request(make_broker):
    node = make_broker("presence-reasons", {**SETTINGS, "mqtt.emqx.reasons": "true"})
    Device(node, "words").start().stop()
    first = Device(node, "words").start()
    Device(node, "words").start().drop()
    first.wait_closed()
    wait_story(node, "words", "connected", "normal", "connected", "takenover", "connected", "tcp_closed")
    node.stop()


def test_each_end_has_its_reason_and_rejected_or_assigned_ids_give_nothing(broker, devices):
    devices("").start().stop()
    first = devices("ends").start()
    assert devices("ends").start(will=Message("$presence/ends", b"x")).reason == 0x90
    devices("ends").start().drop()
    first.wait_closed()
    expected = ["connected", "taken_over", "connected", "connection_lost"]
    wait_story(broker, "ends", *expected)
    devices("ends").start()
    Api(broker).post("/mqtt/clients/kick", client_id="ends")
    wait_story(broker, "ends", *expected, "connected", "kicked")
    assert not [client_id for client_id in history(broker) if client_id.startswith("auto")]


def test_mqtt_subscribers_get_the_records_under_both_names(broker, devices):
    client_id, level = "a/b+c#d%", "a%2Fb%2Bc%23d%25"
    own, node = f"$presence/{level}", Api(broker).get("/cluster/nodes")[0]["node"]
    emqx = f"$SYS/brokers/{node}/clients/{level}"
    filters = (own, EMQX.format(level), f"$share/g/{own}", f"$share/g/{EMQX.format(level)}", "#")
    plain, aliased, shared, shared_alias, everything = watchers = [devices("").start() for _ in filters]
    for watcher, topic_filter in zip(watchers, filters, strict=True):
        assert watcher.subscribe(topic_filter, qos=1) == [1]
    devices(client_id).start().stop()
    for watcher in (plain, shared):
        assert told(watcher, 2) == [(own, "connected", False), (own, "client", False)]
    under_alias = [(f"{emqx}/connected", "connected", False), (f"{emqx}/disconnected", "client", False)]
    for watcher in (aliased, shared_alias):
        assert told(watcher, 2) == under_alias
    assert everything.settled() == []

    late = devices("").start()
    late.subscribe(EMQX.format(level), own, qos=1)
    assert told(late, 1) == [(own, "client", True)]
    late.subscribe(f"$replay/1h/{EMQX.format(level)}", qos=1)
    assert told(late, 2) == under_alias
    command = ["mosquitto_sub", "-p", str(broker.mqtt_port), "-h", broker.host, "-t", own, "-C", "1", "-q", "1"]
    retained = subprocess.run(command, capture_output=True, timeout=LIMIT_S, check=True).stdout
    assert json.loads(retained) == history(broker)[client_id][-1]


@pytest.mark.parametrize("name", ["$presence/{}", EMQX], ids=["own", "emqx"])
def test_a_persistent_session_gets_what_it_has_missed_or_not_acknowledged(broker, devices, name):
    client_id = f"missed-{len(name)}"
    watcher = devices(manual_ack=True).start(clean=False, expiry=300)
    watcher.subscribe(name.format(client_id), qos=1)
    device = devices(client_id).start()
    (unacknowledged,) = told(watcher, 1)
    watcher.stop()
    device.stop()
    again, missed = told(devices(watcher.client_id).start(clean=False, expiry=300), 2)
    assert again == unacknowledged
    assert missed == (again[0].replace("/connected", "/disconnected"), "client", False)


def test_only_the_broker_writes_the_topic(broker, devices):
    assert [devices().start().publish(name, b"x") for name in ("$presence/a", f"{TOPIC}/a")] == [NOT_AUTHORIZED] * 2
    errors = []
    producer = Producer({**broker.librdkafka(), "log_level": 0})
    producer.produce(TOPIC, b"{}", b"a", on_delivery=lambda error, _: errors.append(error.code()))
    producer.flush(LIMIT_S)
    assert errors == [KafkaError.TOPIC_EXCEPTION]
    api = Api(broker)
    assert api.post_status("/records/produce", topic=TOPIC, records=[{"value": {"text": "x"}}]) == 400
    assert api.post_status("/topics/grow", name=TOPIC, partitions=9) == 400
    assert api.post_status("/topics/alter", name=TOPIC, set={"cleanup.policy": "delete"}) == 400
    assert api.post_status("/topics/delete", name=TOPIC) == 400

    watcher = devices("").start()
    watcher.subscribe("$presence/forged", qos=1)
    assert watcher.publish("/creates/the/overflow/topic") == 0
    api.post("/records/produce", topic="mqtt.messages", records=[{"key": {"text": "$presence/forged"}}])
    devices("forged").start()
    assert told(watcher, 1) == [("$presence/forged", "connected", False)]


def test_a_killed_node_reports_its_clients_after_its_restart(make_broker):
    node = make_broker("presence-kill", SETTINGS, restartable=True)
    clients = [Device(node, "clean").start(), Device(node, "kept").start(clean=False, expiry=300)]
    for client in clients:
        wait_story(node, client.client_id, "connected")
    node.kill()
    node.start()
    for client in clients:
        client.drop()
        wait_story(node, client.client_id, "connected", "node_lost")
    last = Device(node, "clean").start()
    node.restart()
    last.drop()
    wait_story(node, "clean", "connected", "node_lost", "connected", "shutdown")
    node.stop()


def test_switching_it_on_reports_who_is_connected_and_offline_clients_expire(make_broker):
    node = make_broker("presence-switch", {"mqtt.presence.retention.ms": 1000})
    api, early, staying = Api(node), Device(node, "early").start(), Device(node, "staying").start()
    assert early.publish("$presence/free") == 0
    assert api.get_status("/mqtt/presence", client="early") == 404
    api.post("/topics/create", name=TOPIC)
    assert switch(node, "true") == 400
    api.post("/topics/delete", name=TOPIC)
    assert switch(node, "true") == 200
    until(lambda: api.get_status("/mqtt/presence", client="early") == 200, "the record of a connected client")
    assert early.publish("$presence/free") == NOT_AUTHORIZED

    assert switch(node, "false") == 200
    assert early.publish("$presence/free") == 0
    early.stop()
    wait_story(node, "early", "connected", "client", None)
    assert api.get_status("/mqtt/presence", client="early") == 404
    assert story(history(node)["staying"]) == ["connected"]

    api.post("/topics/delete", name=TOPIC)
    assert switch(node, "true") == 200
    until(lambda: api.get_status("/mqtt/presence", client="staying") == 200, "its record in the new topic")
    staying.drop()
    node.stop()


def test_the_retained_limits_neither_bind_nor_count_presence(make_broker):
    limits = {"mqtt.retained.max.messages": 2, "mqtt.retained.max.payload.bytes": 10}
    node = make_broker("presence-limit", SETTINGS | limits)
    api, clients = Api(node), []

    def join(name):
        clients.append(Device(node, name).start())
        assert api.get("/mqtt/presence", client=name)["event"] == "connected"

    for name in "abc":
        join(name)
    assert [clients[0].publish(f"own/{number}", b"x", retain=True) for number in range(3)] == [0, 0, 0x97]
    join("d")
    clients[0].subscribe("$presence/#", qos=1)
    assert [one.topic for one in clients[0].expect(4)] == [f"$presence/{name}" for name in "abcd"]
    for client in clients:
        client.drop()
    node.stop()


def test_a_node_does_not_start_with_a_users_topic_of_that_name(make_broker):
    node = make_broker("presence-taken")
    Api(node).post("/topics/create", name=TOPIC)
    node.stop()
    command = Broker(node.directory, SETTINGS).command()
    done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S, check=False)
    assert done.returncode != 0 and "a topic mqtt.presence exists" in done.stderr


def test_reading_needs_the_topic_or_a_filter_rule(secured):
    site = Site(secured, "p")
    whole, own, other = site.user("whole"), site.user("own", "read", "$presence/pump"), site.user("other", "read", "#")
    secured.allow(f"User:{whole}", "read", "--topic", TOPIC)
    secured.allow(f"User:{whole}", "read", "--group", "*")
    secured.allow(f"User:{other}", "read", "--topic", "mqtt.messages")
    secured.allow(f"User:{other}", "describe", "--cluster")
    filters = ("$presence/#", EMQX.format("+"), "$share/g/$presence/#")
    with closing(site):
        assert site.connect(other, "").subscribe(*filters) == [NOT_AUTHORIZED] * 3
        readers = [site.subscriber(whole, one, client_id="") for one in filters]
        narrow = site.subscriber(own, "$presence/#", client_id="")
        site.connect(other, "valve")
        for reader in readers:
            assert json.loads(reader.message().payload)["username"] == other
        site.connect(other, "pump")
        assert narrow.message().topic == "$presence/pump"
        viewer = Api(secured, basic(other, site.passwords[other]))
        assert viewer.get_status("/mqtt/presence", client="pump") == 403

    def may_read(**resource):
        return Api(secured).get("/acls/check", principal=f"User:{whole}", operation="read", **resource)["allowed"]

    assert may_read(resource="topic", name=TOPIC) and may_read(resource="mqtt", name="$presence/pump")
    site.deny(whole, "read", "$presence/pump")
    assert not may_read(resource="topic", name=TOPIC)
    assert not may_read(resource="mqtt", name="$SYS/brokers/1/clients/pump/connected")
    assert may_read(resource="mqtt", name="$SYS/brokers/1/clients/valve/connected")


def test_an_allow_of_the_aliases_does_not_beat_a_deny_under_presence(secured):
    with closing(Site(secured, "a")) as site:
        user = site.user("watcher", "read", "$SYS/#")
        site.deny(user, "read", "$presence/a-hidden")
        watcher = site.subscriber(user, EMQX.format("a-hidden"), EMQX.format("a-seen"), client_id="")
        site.connect(ADMIN, "a-hidden")
        site.connect(ADMIN, "a-seen")
        assert json.loads(watcher.message().payload)["clientid"] == "a-seen"


def test_what_a_client_has_published_under_presence_is_hidden_once_it_is_on(make_broker):
    node = make_broker("presence-forged")
    api, real = Api(node), Device(node, "real").start()
    forged = {"event": "connected", "node": 1, "seq": 0, "ts": 1, "clientid": "forged", "username": None}
    forged |= {"ipaddress": "10.0.0.1", "proto_ver": 5, "connected_at": 1}
    assert real.publish("$presence/forged", json.dumps(forged).encode(), retain=True) == 0
    assert switch(node, "true") == 200
    until(lambda: api.get_status("/mqtt/presence", client="real") == 200, "the record of a connected client")
    assert api.get_status("/mqtt/presence", client="forged") == 404
    for topic_filter in ("$presence/#", "$replay/1h/$presence/#"):
        watcher = Device(node, "").start()
        watcher.subscribe(topic_filter, qos=1)
        assert [one.topic for one in watcher.expect(1)] == ["$presence/real"]
        assert watcher.settled() == []
        watcher.drop()
    real.drop()
    node.stop()


def test_a_logins_denial_keeps_it_out_of_a_share_group_of_aliases(make_secured):
    service = LoginService()
    service.start()
    service.allow("member", "deny subscribe $presence/pump")
    node = make_secured("presence-login", {**SETTINGS, **service.settings})
    node.allow("User:member", "read", "--topic", TOPIC)
    node.allow("User:member", "read", "--group", "*")
    with closing(Site(node, "l")) as site:
        site.passwords["member"] = PASSWORD
        filters = [f"$share/g/{EMQX.format(level)}" for level in ("+", "pump", "valve")]
        assert site.connect("member").subscribe(*filters, qos=1) == [NOT_AUTHORIZED, NOT_AUTHORIZED, 1]
    service.stop()
    node.stop()


@pytest.mark.parametrize("key", ["mqtt.allow.denied.subscription", "mqtt.allow.without.acl"])
def test_a_denied_member_neither_gets_nor_swallows_a_shared_alias(make_secured, key):
    """As under `$presence`, one key lets it join, and the other does not."""
    node = make_secured(f"presence-{key}", {**SETTINGS, key: "true"})
    share, joins = f"$share/g/{EMQX.format('+')}", key == "mqtt.allow.denied.subscription"
    with closing(Site(node, "m")) as site:
        user = site.user("member")
        node.allow(f"User:{user}", "read", "--topic", TOPIC)
        node.allow(f"User:{user}", "read", "--group", "*")
        for hidden in ("pump", "owner"):
            site.deny(user, "read", f"$presence/{hidden}")
        site.subscriber(ADMIN, share, client_id="owner", clean=False).leave()
        member = site.connect(user, "")
        assert member.subscribe("$share/own/$presence/pump", share) == [1 if joins else NOT_AUTHORIZED] * 2
        site.connect(ADMIN, "pump")
        withheld = Api(node).get("/mqtt/presence", client="pump")
        site.connect(ADMIN, "valve")
        if joins:
            assert json.loads(member.message().payload)["clientid"] == "valve"
        owner = site.connect(ADMIN, "owner", clean=False)
        while json.loads(owner.message().payload) != withheld:
            pass
    node.stop()


def test_a_trace_withholds_an_alias_from_who_is_denied_the_topic(secured):
    with closing(Site(secured, "t")) as site:
        user = site.user("tracer", "read", "$SYS/#")
        secured.allow(f"User:{user}", "describe,alter", "--cluster")
        secured.deny(f"User:{user}", "read", "--topic", TOPIC)
        with Operator(secured, (user, site.passwords[user])).tracing("t-watcher") as trace:
            watcher = site.subscriber(ADMIN, EMQX.format("t-seen"), client_id="t-watcher")
            site.connect(ADMIN, "t-seen")
            assert watcher.message().payload
            watcher.leave()
            assert [one["message"]["payload"] for one in trace.until_closed() if one["message"]] == [None]


@pytest.mark.parametrize("has_records", [True, False], ids=["store", "file"])
def test_a_restore_shows_no_client_as_connected(make_broker, make_store, tmp_path, has_records):
    old = make_broker(f"presence-old-{has_records}", SETTINGS)
    device = Device(old, "pump").start(clean=False, expiry=300)
    (before,) = wait_story(old, "pump", "connected")
    assert Api(old).get("/mqtt/presence", client="pump") == before
    place = f"file://{make_store('presence').root}" if has_records else tmp_path / "backup"
    ask(old, "backup", "--to" if has_records else "--without-records", place)
    device.drop()
    old.stop()

    new = make_broker(f"presence-new-{has_records}", SETTINGS)
    ask(new, "restore", *["--from"] * has_records, place)
    restored = ["connected", "node_lost"] * has_records
    records = wait_story(new, "pump", *restored)
    status, last = Api(new).send("GET", "/mqtt/presence", {"client": "pump"})
    assert last == records[-1] if has_records else status == 404
    device = Device(new, "pump").start(clean=False, expiry=300)
    after = wait_story(new, "pump", *restored, "connected")[-1]
    assert after["session_present"] and after["seq"] > before["seq"]
    device.drop()
    new.stop()


def test_the_console_shows_the_last_record(visit, broker, devices):
    devices("shown").start(clean=False, expiry=300).drop()
    wait_story(broker, "shown", "connected", "connection_lost")
    console = visit(broker)
    console.open("/sessions/show", id="shown")
    card = console.main.locator(".card", has=console.page.get_by_role("heading", name="Presence"))
    expect(console.fact("State", card)).to_have_text("Disconnected")
    expect(console.fact("Reason", card)).to_have_text("The connection was lost")
