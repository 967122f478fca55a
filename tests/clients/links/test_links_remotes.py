"""MQTT links to remotes that throttle, lose acknowledgements, limit, deny and echo, and to several addresses."""

import subprocess

import pytest

from harness.bad_line import BadLine
from harness.broker import free_ports
from harness.command_line import CommandLine
from harness.kafka_remote import Side
from harness.mqtt_link import LIMIT_S, device, mosquitto, publish_all, stored, wait_drained, wait_link
from harness.scripted_remote import (
    ACCEPT,
    ACCEPT_SILENTLY,
    CLOSE,
    DISCARD,
    QUOTA_EXCEEDED,
    ScriptedRemote,
    above_rate,
    once,
)
from harness.wait import until
from importers.test_import_mosquitto import listens, run
from links.test_links_mqtt import cli, numbers, wait_blocked  # noqa: F401 a fixture

# ruff: noqa: F811 the imported fixture is an argument
PROPERTIES = {"content-type", "correlation-data", "message-expiry", "payload-format", "response-topic", "unit"}


def fill(node, name, count):
    """Stores `count` messages, in turn on ten MQTT topics. Returns the payloads of each."""
    side = Side(node.librdkafka())
    side.create(name)
    producer = side.producer()
    for number in range(count):
        producer.produce(name, str(number), str(number % 10))
    assert producer.flush(LIMIT_S) == 0
    return {f"{name}/{key}": numbers(count)[key::10] for key in range(10)}


def wait_address(node, name, address):
    wait_link(node, name, f"it is at {address}", lambda link: link.get("address") == address)


@pytest.mark.parametrize(
    ("name", "code", "burst"),
    [("quota", QUOTA_EXCEEDED, 10), pytest.param("discard", DISCARD, 100, marks=pytest.mark.long)],
)
def test_a_throttled_link_slows_down_on_its_one_connection(broker, cli, name, code, burst):
    expected, states = fill(broker, name, 300), set()

    def is_drained(link):
        states.add(link["state"])
        return link["sent"] == 300

    with ScriptedRemote(above_rate(100, burst, code)) as remote:
        cli.run("link", "add", name, "--url", remote.url, "--out", f"{name}/#", "--from", "earliest", "--no-check")
        assert wait_link(broker, name, "all are sent", is_drained)["skipped"] == {}
    assert len(remote.seen) > len(remote.accepted), "the remote has throttled"
    assert remote.last_arrivals() == expected
    assert remote.logins == 1 and states <= {"connecting", "connected"}


@pytest.mark.parametrize(("code", "qos"), [(ACCEPT_SILENTLY, 1), (DISCARD, 1), (DISCARD, 2)])
def test_a_message_without_a_puback_is_sent_again_with_the_later_ones_of_its_topic(broker, cli, code, qos):
    name = f"silent{code}-{qos}"
    expected = fill(broker, name, 200)
    with ScriptedRemote(once("13", code)) as remote:
        options = ("--out", f"{name}/#", "--from", "earliest", "--keep-alive", 2, "--qos", qos, "--no-check")
        cli.run("link", "add", name, "--url", remote.url, *options)
        wait_link(broker, name, "all are sent", lambda link: link["sent"] == 200)
    assert (remote.last_arrivals(), remote.logins) == (expected, 1)


@pytest.mark.long
def test_a_link_without_progress_says_so_in_its_state_in_the_health_and_in_a_gauge(broker, cli):
    def health():
        return subprocess.run(cli.command(["cluster", "health"]), capture_output=True, text=True, check=False).stdout

    with ScriptedRemote(lambda _: DISCARD) as remote:
        cli.run("link", "add", "mute", "--url", remote.url, "--out", "mute")
        publish_all(broker, "mute", ["waits"])
        assert "mute" not in health()
        link = wait_link(broker, "mute", "it is stalled", lambda link: link["state"] == "stalled")
        assert link["address"] == remote.address and link["stalled_seconds"] >= 60 and link["last_error"]
        assert remote.address in cli.text("link", "show", "mute")
        broker.wait_metric(1, "mainstem_link_stalled", link="mute")
        until(lambda: "mute" in health(), health)
        remote.answer = lambda _: ACCEPT
        remote.cut()
        assert "stalled_seconds" not in wait_drained(broker, "mute")
        broker.wait_metric(0, "mainstem_link_stalled", link="mute")
        until(lambda: "mute" not in health(), health)


def test_max_packet_size_keeps_a_large_message_from_an_mqtt_3_remote(broker, cli):
    with ScriptedRemote(lambda message: CLOSE if len(message.payload) > 1000 else ACCEPT) as remote:
        options = ("--out", "sized", "--protocol", "3.1.1", "--max-packet-size", 1000, "--no-check")
        cli.run("link", "add", "sized", "--url", remote.url, *options)
        publish_all(broker, "sized", ["a", "x" * 2000, "b"])
        link = wait_link(broker, "sized", "it blocks", lambda link: link["state"] == "blocked")
        assert "at most 1000 bytes" in link["last_error"]
        assert [message.payload for message in remote.seen] == ["a"]
        remote.answer = lambda _: ACCEPT
        cli.run("link", "alter", "sized", "--reset", "max-packet-size")
        remote.wait_for("sized", "b")
        assert wait_drained(broker, "sized")["skipped"] == {}
    assert remote.last_arrivals() == {"sized": ["a", "x" * 2000, "b"]}
