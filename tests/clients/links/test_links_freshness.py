"""A link sends no stale commands, and a topic that the remote throttles holds up no other."""

import time

import pytest

from harness.command_line import CommandLine
from harness.kafka_remote import Side
from harness.mqtt_link import LIMIT_S, publish_all, stored, wait_drained, wait_link
from harness.scripted_remote import ACCEPT, QUOTA_EXCEEDED, ScriptedRemote
from harness.wait import until
from importers.test_import_mosquitto_bridges import moved, options_by_name
from links.test_links_mqtt import cli, numbers  # noqa: F401 a fixture
from mqtt_protocol.test_mqtt_return import connect

# ruff: noqa: F811 the imported fixture is an argument
OUTAGE = [
    ("set", "set 0", 0, False),
    ("set", "set 1", 1, False),
    ("log", "log 0", 0, False),
    ("log", "log 1", 1, False),
    ("mode", "replaced", 0, True),
    ("mode", "present", 0, True),
]


@pytest.mark.parametrize(
    ("name", "options", "skipped"),
    [
        ("plain", (), set()),
        ("part", ("--live", "part/set"), {"set 0", "set 1"}),
        ("whole", ("--live", "whole/#"), {"set 0", "set 1", "log 0", "log 1", "replaced"}),
        ("zero", ("--live-qos0",), {"set 0", "log 0", "replaced"}),
    ],
)
def test_live_messages_of_an_outage_are_skipped_but_no_present_retained_value(broker, cli, name, options, skipped):
    Side(broker.librdkafka()).create(name)
    hub = connect(broker, "hub", clean=True)
    with ScriptedRemote() as remote:
        cli.run("link", "add", name, "--url", remote.url, "--out", f"{name}/#", *options)
        wait_drained(broker, name)
        remote.is_down = True
        remote.cut()
        wait_link(broker, name, "the outage", lambda link: link["state"] != "connected")
        for topic, payload, qos, retain in OUTAGE:
            hub.publish(f"{name}/{topic}", payload.encode(), qos, retain)
        until(lambda: len(stored(broker, name)) == len(OUTAGE), "all are stored")
        remote.is_down = False
        remote.wait_for(f"{name}/mode", "present")
        hub.publish(f"{name}/set", b"now", qos=0)
        remote.wait_for(f"{name}/set", "now")
        assert wait_drained(broker, name)["skipped"] == ({"not_connected": len(skipped)} if skipped else {})
    expected = [payload for _, payload, *_ in OUTAGE if payload not in skipped]
    assert [message.payload for message in remote.accepted] == [*expected, "now"]


@pytest.mark.parametrize("scheme", ["mqtt", "kafka"])
def test_a_record_beyond_the_maximum_age_is_skipped(broker, cli, make_broker, scheme):
    name, remote, local = f"aged-{scheme}", make_broker(f"aged-{scheme}"), Side(broker.librdkafka())
    for side in (local, Side(remote.librdkafka())):
        side.create(name)
    producer = local.producer()
    for age_s in (7200, 1800, 3700, 0):
        producer.produce(name, str(age_s), timestamp=int((time.time() - age_s) * 1000))
    assert producer.flush(LIMIT_S) == 0
    url = f"{scheme}://{remote.host}:{remote.ports[scheme]}"
    cli.run("link", "add", name, "--url", url, "--out", name, "--from", "earliest", "--max-age", "1h")
    link = wait_link(broker, name, "two are sent", lambda link: (link["sent"] or 0) >= 2)
    assert (stored(remote, name), link["skipped"]) == (["1800", "0"], {"max_age": 2})
    remote.stop()


def throttle_states(message):
    return QUOTA_EXCEEDED if "/state/" in message.topic else ACCEPT


def test_throttled_topics_hold_up_no_other_and_lose_nothing_across_a_kill(make_broker):
    node, states = make_broker("throttled", restartable=True), [f"t/state/{number}" for number in range(5)]
    Side(node.librdkafka()).create("t")
    with ScriptedRemote(throttle_states) as remote:
        CommandLine(node).run("link", "add", "up", "--url", remote.url, "--out", "t/#", "--from", "earliest")
        for topic in states:
            publish_all(node, topic, numbers(3))
        publish_all(node, "t/reading", numbers(3000))
        remote.wait_for("t/reading", "2999")
        assert remote.payloads("t/reading") == numbers(3000)
        node.wait_metric(3000, "mainstem_link_sent_total")
        node.kill()
        remote.answer = lambda _: ACCEPT
        wait_drained(node.start(), "up")
        # A slow run throttles a topic for long enough that it is set aside.
        CommandLine(node).run("link", "retry", "up")
        assert wait_link(node, "up", "all is sent", lambda link: "set_aside" not in link)["skipped"] == {}
    assert remote.last_arrivals() == {"t/reading": numbers(3000), **dict.fromkeys(states, numbers(3))}
    node.stop()


@pytest.mark.long
@pytest.mark.timeout(300)
def test_a_topic_that_is_always_throttled_is_set_aside(broker, cli):
    def is_set_aside(link):
        publish_all(broker, "aside/reading", ["21"])
        return link.get("set_aside")

    with ScriptedRemote(throttle_states) as remote:
        cli.run("link", "add", "aside", "--url", remote.url, "--out", "aside/#", "--on-reject", "set-aside")
        wait_drained(broker, "aside")
        publish_all(broker, "aside/state/1", numbers(3))
        wait_link(broker, "aside", "the topic is set aside", is_set_aside)
        wait_drained(broker, "aside")
        remote.answer = lambda _: ACCEPT
        cli.run("link", "retry", "aside")
        remote.wait_for("aside/state/1", "2")
    assert remote.payloads("aside/state/1") == numbers(3)


def test_a_link_shows_the_granted_session_expiry_and_each_lost_session(broker, cli):
    with ScriptedRemote() as remote:
        remote.connack_properties = b"\x11" + (3600).to_bytes(4)
        cli.run("link", "add", "down", "--url", remote.url, "--in", "commands/#", "--no-check")
        link = wait_link(broker, "down", "it has subscribed", lambda link: link["state"] == "connected")
        assert (link["session_expiry_seconds"], link.get("lost_sessions")) == (3600, None)
        until(lambda: remote.filters, "it has subscribed")
        remote.publish("commands/1", "on")
        until(lambda: stored(broker, "commands"), "a command arrives")
        remote.forget_session()
        broker.wait_metric(1, "mainstem_link_lost_sessions_total", link="down")
        until(lambda: "lost sessions: 1" in cli.text("link", "show", "down"), "the link shows the loss")


@pytest.mark.parametrize(
    ("general", "own", "live", "live_qos0"),
    [
        ("", "", ["W/#"], True),
        ("", "cleansession true", ["W/#", "log/#"], None),
        ("queue_qos0_messages true", "", None, None),
    ],
)
def test_an_imported_bridge_skips_what_mosquitto_would_not_queue(tmp_path, general, own, live, live_qos0):
    topics = "topic N/# in 0\ntopic W/# out 0\ntopic log/# out 1\n"
    with moved(tmp_path, f"{general}\nconnection b\naddress 127.0.0.1:1\n{own}\n{topics}") as (node, _):
        options = options_by_name(node)["b"]
        assert (options.get("live"), options.get("live_qos0")) == (live, live_qos0)
        CommandLine(node).run("link", "alter", "b", "--reset", "live", "--reset", "live-qos0", "--no-check")
        assert not {"live", "live_qos0"} & options_by_name(node)["b"].keys()
    assert "mqtt.qos0.lag.max.ms = 10000" in (tmp_path / "node/mainstem.toml").read_text()
