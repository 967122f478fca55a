"""With `--on-reject`, an inbound message that is too large or invalid blocks the link, or is set aside."""

import os

import pytest

from harness.api import Api
from harness.command_line import CommandLine
from harness.kafka_link import linked
from harness.kafka_remote import Side
from harness.mqtt_link import device, mosquitto, publish_all, retained, stored, wait_drained, wait_link
from harness.scripted_remote import ScriptedRemote
from harness.wait import until
from links.test_links_mqtt import BLOCK, cli, numbers, url, wait_blocked  # noqa: F401 a fixture
from links.test_links_set_aside import SET_ASIDE

# ruff: noqa: F811 the imported fixture is an argument
LARGE = "x" * 6000
SMALL_TOPIC = {"max.message.bytes": "5000"}
SMALL_PACKETS = {"mqtt.max.packet.size": 5000}


def wait_set_aside(node, name, counts):
    """Waits until the link has set aside these numbers of messages by topic. Returns each topic's reason."""

    def is_met(link):
        return {one["topic"]: one["messages"] for one in link.get("set_aside_topics", [])} == counts

    link = wait_link(node, name, f"{counts} are set aside", is_met)
    return {one["topic"]: one["reason"] for one in link.get("set_aside_topics", [])}


def wait_stored(node, topic, values):
    until(lambda: stored(node, topic) == values, lambda: str([value[:20] for value in stored(node, topic)]))


def wait_unhealthy(node, text):
    until(lambda: text in str(Api(node).get("/cluster/health")), lambda: str(Api(node).get("/cluster/health")))


def lift_limit(node, topic):
    Api(node).post("/topics/alter", name=topic, unset=["max.message.bytes"])


def test_a_message_above_the_packet_limit_blocks_until_it_is_skipped(broker, cli, tmp_path):
    with mosquitto(tmp_path) as remote:
        cli.run("link", "add", "packet", "--url", url(remote), "--in", "packet", *BLOCK)
        publish_all(remote, "packet", ["a", "x" * 2_500_000, "b"])
        link = wait_blocked(broker, "packet")
        assert "mqtt.max.packet.size" in link["last_error"] and link["skipped"] == {}
        assert stored(broker, "packet") == ["a"]
        wait_unhealthy(broker, "link packet is blocked")
        cli.run("link", "skip", "packet")
        wait_stored(broker, "packet", ["a", "b"])
        assert cli.json("link", "show", "packet")["skipped"] == {"operator": 1}


def test_a_message_above_the_topics_limit_blocks_until_it_fits(broker, cli, tmp_path):
    Side(broker.librdkafka()).create("fits", config=SMALL_TOPIC)
    with mosquitto(tmp_path) as remote:
        cli.run("link", "add", "fits", "--url", url(remote), "--in", "fits", *BLOCK)
        publish_all(remote, "fits", ["a", LARGE, "b"])
        assert "too large" in wait_blocked(broker, "fits")["last_error"]
        lift_limit(broker, "fits")
        wait_stored(broker, "fits", ["a", LARGE, "b"])


def test_outbound_messages_go_on_while_an_inbound_one_is_blocked(broker, cli, tmp_path):
    with mosquitto(tmp_path) as remote, device(remote) as there:
        there.subscribe("up")
        cli.run("link", "add", "ways", "--url", url(remote), "--in", "down", "--out", "up", "--paused", *BLOCK)
        publish_all(remote, "down", ["x" * 2_500_000, "behind"])
        publish_all(broker, "up", numbers(300))
        cli.run("link", "resume", "ways")
        wait_link(broker, "ways", "all are sent", lambda link: (link["state"], link["sent"]) == ("blocked", 300))
        there.expect_payloads(*(text.encode() for text in numbers(300)))
        assert stored(broker, "down") == []
        cli.run("link", "skip", "ways")
        wait_stored(broker, "down", ["behind"])


def test_inbound_messages_get_through_while_an_outbound_one_is_blocked(broker, cli, tmp_path):
    with mosquitto(tmp_path, "message_size_limit 1000") as remote:
        cli.run("link", "add", "once", "--url", url(remote), "--in", "commands", "--out", "pictures", *BLOCK)
        publish_all(broker, "pictures", [LARGE])
        wait_blocked(broker, "once")
        publish_all(remote, "commands", ["first"])
        until(lambda: "first" in stored(broker, "commands"), "a retry brings the command")
        wait_blocked(broker, "once")
        cli.run("link", "skip", "once")
        publish_all(remote, "commands", ["last"])
        wait_stored(broker, "commands", ["first", "last"])


def test_a_qos_0_message_that_the_remote_would_not_resend_does_not_block(broker, cli, tmp_path):
    Side(broker.librdkafka()).create("brief", config=SMALL_TOPIC)
    with mosquitto(tmp_path) as remote:
        cli.run("link", "add", "brief", "--url", url(remote), "--in", "brief", *BLOCK)
        wait_link(broker, "brief", "it connects", lambda link: link["state"] == "connected")
        publish_all(remote, "brief", [LARGE, "b"], qos=0)
        wait_stored(broker, "brief", ["b"])
        assert cli.json("link", "show", "brief")["skipped"] == {"too_large": 1}


def test_set_aside_messages_outlive_a_crash_and_are_stored_in_order(make_broker, tmp_path):
    node = make_broker("inbound-crash", SMALL_PACKETS, restartable=True)
    with mosquitto(tmp_path) as remote:
        CommandLine(node).run("link", "add", "down", "--url", url(remote), "--in", "#", *SET_ASIDE)
        publish_all(remote, "held", ["before", LARGE, *numbers(50)])
        publish_all(remote, "free", ["passes"])
        wait_stored(node, "free", ["passes"])
        assert "mqtt.max.packet.size" in wait_set_aside(node, "down", {"held": 51})["held"]
        wait_unhealthy(node, "link down has set aside 51")

        CommandLine(node).run("link", "retry", "down")
        publish_all(remote, "held", ["50"])
        wait_set_aside(node, "down", {"held": 52})
        assert stored(node, "held") == ["before"]

        node.kill()
        del node.settings["mqtt.max.packet.size"]
        node.start()
        wait_link(node, "down", "they are loaded", lambda link: link.get("set_aside", 0) >= 52)
        CommandLine(node).run("link", "retry", "down")
        publish_all(remote, "held", ["live"])
        until(lambda: stored(node, "held")[-1] == "live", "the topic goes live")
        wait_set_aside(node, "down", {})
    assert list(dict.fromkeys(stored(node, "held"))) == ["before", LARGE, *numbers(51), "live"]
    node.stop()


def test_a_message_of_4_mb_is_set_aside_and_one_of_16_mb_blocks(broker, cli, tmp_path):
    with mosquitto(tmp_path) as remote:
        cli.run("link", "add", "huge", "--url", url(remote), "--in", "huge/#", *SET_ASIDE)
        publish_all(remote, "huge/4", ["x" * 4_000_000])
        wait_set_aside(broker, "huge", {"huge/4": 1})
        publish_all(remote, "huge/16", ["x" * 16_000_000])
        link = wait_blocked(broker, "huge")
        assert "too large to be set aside" in link["last_error"] and link["skipped"] == {}


@pytest.mark.parametrize(
    ("suffix", "properties"),
    [("/a", b"\x26\0\1k\0\1\n"), ("/a", b"\x01\x07"), ("/\t", b"")],
    ids=["user", "format", "topic"],
)
def test_an_invalid_message_is_set_aside_and_skip_frees_its_topic(broker, cli, suffix, properties):
    name = f"invalid{len(properties)}"
    with ScriptedRemote() as remote:
        cli.run("link", "add", name, "--url", remote.url, "--in", f"{name}/#", "--no-check", *SET_ASIDE)
        wait_link(broker, name, "it connects", lambda link: link["state"] == "connected")
        remote.publish(name + suffix, "invalid", properties)
        remote.publish("outside", "not wanted", properties)
        remote.publish(f"{name}/b", "passes")
        wait_stored(broker, name, ["passes"])
        wait_set_aside(broker, name, {name + suffix: 1})
        cli.run("link", "skip", name, "--topic", name + suffix)
        remote.publish(f"{name}/a", "live")
        until(lambda: "live" in stored(broker, name), "the topic is live")
        link = cli.json("link", "show", name)
        assert link["skipped"] == {"invalid": 1, "operator": 1} and "set_aside" not in link


def test_a_message_that_cannot_be_set_aside_blocks(make_broker, tmp_path):
    node = make_broker("inbound-obstacle", SMALL_PACKETS | {"mainstem.link.set.aside.max.bytes": 4096})
    with mosquitto(tmp_path) as remote:
        CommandLine(node).run("link", "add", "down", "--url", url(remote), "--in", "down", *SET_ASIDE)
        publish_all(remote, "down", ["a", LARGE, "b"])
        link = wait_blocked(node, "down")
        assert "max.bytes" in link["last_error"] and "set_aside" not in link
        CommandLine(node).run("link", "skip", "down")
        wait_stored(node, "down", ["a", "b"])
    node.stop()


def test_a_retried_message_does_not_replace_a_newer_value_of_a_two_way_topic(broker, cli, tmp_path):
    Side(broker.librdkafka()).create("both", config=SMALL_TOPIC)
    with mosquitto(tmp_path) as remote, device(remote) as there, device(broker) as here:
        cli.run("link", "add", "both", "--url", url(remote), "--in", "both/#", "--out", "both/#", *SET_ASIDE)
        wait_drained(broker, "both")
        for topic in ("both/replaced", "both/kept"):
            there.publish(topic, LARGE.encode(), retain=True)
        wait_set_aside(broker, "both", {"both/replaced": 1, "both/kept": 1})
        here.publish("both/replaced", b"newer", retain=True)
        until(lambda: retained(remote, "both/replaced") == {"both/replaced": "newer"}, "the remote has the value")
        wait_drained(broker, "both")

        lift_limit(broker, "both")
        cli.run("link", "retry", "both")
        wait_set_aside(broker, "both", {})
        assert stored(broker, "both").count(LARGE) == 2
        expected = {"both/replaced": "newer", "both/kept": LARGE}
        assert retained(broker, "both/#") == retained(remote, "both/#") == expected


def test_a_kafka_record_is_set_aside_with_the_later_ones_of_its_key(broker, make_broker):
    other = make_broker("inbound-kafka")
    local, remote, large = Side(broker.librdkafka()), Side(other.librdkafka()), os.urandom(20_000)
    local.create("orders", config=SMALL_TOPIC)
    remote.create("orders")
    with linked(broker, "orders", "--url", f"kafka://{other.bootstrap}", "--in", "orders", *SET_ASIDE) as link:
        remote.write("orders", [b"before"], key="a")
        remote.write("orders", [large, b"follows"], key="a", headers=[("site", b"berlin")])
        remote.write("orders", [b"other key"], key="b")
        local.wait_for("orders", [b"other key"])
        assert "max.message.bytes" in wait_set_aside(broker, "orders", {"orders/a": 2})["orders/a"]

        link.run("pause")
        lift_limit(broker, "orders")
        link.run("resume")
        link.run("retry")
        remote.write("orders", [b"live"], key="a")
        records = local.wait_for("orders", [b"live"])
        wait_set_aside(broker, "orders", {})
        assert link.show()["skipped"] == {}
    assert [record.value() for record in records] == [b"before", b"other key", large, b"follows", b"live"]
    original = remote.read("orders")[1]
    assert (records[2].headers()[:-1], records[2].timestamp()) == (original.headers(), original.timestamp())
    other.stop()
