"""Commands cross an MQTT link: their replies find the way back, and those that have expired do not arrive."""

import time

import pytest

from harness.bad_line import BadLine
from harness.kafka_link import linked
from harness.kafka_remote import Side
from harness.mqtt_link import LIMIT_S, device, stored, wait_drained, wait_link
from harness.scripted_remote import ScriptedRemote
from harness.wait import until

HOUR_S = 3600


@pytest.fixture(scope="module")
def centre(make_broker):
    node = make_broker("commands-centre")
    yield node
    node.stop()


def received(client, count):
    return client.expect(count, LIMIT_S)


def test_a_response_topic_is_translated_if_the_reply_returns_by_the_link(broker, centre):
    options = ["--url", f"mqtt://{centre.host}:{centre.mqtt_port}", "--out", "up/#", "--in", "down/#"]
    options += ["--local-prefix", "plant/", "--remote-prefix", "sites/a/"]
    with linked(broker, "replies", *options), device(broker) as pump, device(centre) as service:
        wait_drained(broker, "replies")
        pump.subscribe("plant/down/#", qos=1)
        service.subscribe("sites/a/up/#", qos=1)

        def ask(requester, responder, topic, translated, unchanged):
            for name in [*translated, *unchanged]:
                requester.publish(topic, b"request", response_topic=name, correlation=b"\xff1")
            requests = received(responder, len(translated) + len(unchanged))
            assert [request.response_topic for request in requests] == [*translated.values(), *unchanged]

            responder.publish(requests[0].response_topic, b"reply", correlation=requests[0].correlation)
            (reply,) = received(requester, 1)
            assert (reply.topic, reply.correlation) == (next(iter(translated)), b"\xff1")

        others = ["sites/a/down/r", "sites/b/up/r", "sites/a", "up/r"]
        ask(service, pump, "sites/a/down/pump", {"sites/a/up/r": "plant/up/r", "sites/a/up": "plant/up"}, others)
        others = ["plant/up/r", "plant", "down/r", "sites/a/down/r"]
        ask(pump, service, "plant/up/pump", {"plant/down/r": "sites/a/down/r"}, others)


def test_a_dropped_response_topic_is_not_sent_in_translation(broker):
    with ScriptedRemote() as remote, device(broker) as pump:
        options = ["--url", remote.url, "--out", "asks/#", "--in", "answers/#", "--remote-prefix", "site/"]
        with linked(broker, "dropping", *options, "--drop-properties", "response-topic"):
            wait_drained(broker, "dropping")
            pump.publish("asks/1", b"request", response_topic="answers/1", correlation=b"1")
            remote.wait_for("site/asks/1", "request")
    assert remote.accepted[0].property_names & {"response-topic", "correlation-data"} == {"correlation-data"}


def test_the_expiry_runs_through_an_outage_in_both_directions(broker, centre):
    Side(centre.librdkafka()).create("orders")
    service = Side(centre.librdkafka()).producer()

    def command(payload, expiry_s):
        service.produce("orders", payload, "pump", headers={"mqtt.expiry": str(expiry_s)})
        assert service.flush(LIMIT_S) == 0

    with BadLine(centre.mqtt_port) as line, device(broker) as pump, device(centre) as watcher:
        with linked(broker, "outage", "--url", f"mqtt://{line.address}", "--in", "orders/#", "--out", "alarms/#"):
            wait_drained(broker, "outage")
            pump.subscribe("orders/#", qos=1)
            watcher.subscribe("alarms/#", qos=1)

            # The centre sends this command into a dead line, so MQTT makes it send the command again.
            line.black_hole()
            command("in flight", 2)
            until(lambda: line.dropped_bytes > 0, "the line has lost something", LIMIT_S)
            line.cut(stay_down=True)
            wait_link(broker, "outage", "the outage", lambda link: link["state"] != "connected")

            began = time.monotonic()
            command("queued", 1)
            command("valid", HOUR_S)
            pump.publish("alarms/pump", b"queued", expiry=1)
            pump.publish("alarms/pump", b"valid", expiry=HOUR_S)
            time.sleep(3)
            line.heal()

            for node, client, topic in ((broker, pump, "orders"), (centre, watcher, "alarms")):
                (message,) = received(client, 1)
                waited_s = time.monotonic() - began
                assert message.payload == b"valid"
                # The outage counts exactly once, and each hop rounds up to a second.
                assert HOUR_S - waited_s - 1 <= message.expiry < HOUR_S
                assert stored(node, topic) == ["valid"]


def test_a_command_that_expires_on_a_hanging_line_is_skipped(broker, centre):
    with BadLine(centre.mqtt_port) as line, device(broker) as pump, device(centre) as service:
        with linked(broker, "hanging", "--url", f"mqtt://{line.address}", "--in", "tasks/#", "--out", "results/#"):
            wait_drained(broker, "hanging")
            pump.subscribe("tasks/#", qos=1)

            line.delay_s = 3
            service.publish("tasks/pump", b"late", expiry=1)
            service.publish("tasks/pump", b"valid", expiry=HOUR_S)
            assert [message.payload for message in received(pump, 1)] == [b"valid"]


def test_a_message_that_expires_while_it_waits_in_the_link_is_skipped(broker):
    def expiry(seconds):
        return b"\x02" + seconds.to_bytes(4)

    options = ("--in", "jobs/#", "--max-messages-per-second", "1", "--no-check")
    with ScriptedRemote() as remote:
        with linked(broker, "paced", "--url", remote.url, *options):
            until(lambda: remote.filters, "the link has subscribed", LIMIT_S)
            remote.publish("jobs/1", "arrives expired", expiry(0))
            for payload in ("first", "second"):
                remote.publish("jobs/1", payload)
            remote.publish("jobs/1", "expires behind them", expiry(1))
            remote.publish("jobs/1", "last", expiry(HOUR_S))

            until(lambda: "last" in stored(broker, "jobs"), "the last message is stored", LIMIT_S, every_s=0.2)
            assert stored(broker, "jobs") == ["first", "second", "last"]
            wait_link(broker, "paced", "both are counted", lambda link: link["skipped"] == {"expired": 2})


def test_add_and_alter_name_the_filters_whose_stale_messages_are_skipped(broker):
    options = ["--out", "meters/#", "--out", "video/#", "--in", "valves/#", "--local-prefix", "plant/"]
    outbound, inbound = "plant/meters/#, plant/video/#", "no option covers the inbound messages of plant/valves/#"
    with ScriptedRemote() as remote, linked(broker, "plain", "--url", remote.url, *options, "--paused") as link:
        assert inbound not in link.run("alter", "--keep-alive", "20")

        altered = link.run("alter", "--live", "video/#", "--live-qos0")
        assert "--live skips the outbound messages of plant/video/# " in altered
        assert f"--live-qos0 skips the outbound QoS 0 messages of {outbound} " in altered
        assert inbound in altered

        added = link.cli.text("link", "add", "aged", "--url", remote.url, *options[:2], "--max-age", "30s", "--paused")
        assert "--max-age skips the outbound records of meters/# that are older than 30 s" in added
        assert "inbound" not in added
