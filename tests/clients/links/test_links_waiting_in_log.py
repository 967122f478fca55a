"""A denied topic that outgrows the bound of set-aside bytes waits in the log, and holds up no other."""

import itertools

import pytest

from harness.command_line import CommandLine
from harness.kafka_link import linked
from harness.kafka_remote import Side
from harness.mqtt_link import device, publish_all, wait_drained, wait_link
from harness.scripted_remote import ACCEPT, NOT_AUTHORIZED, TOO_LARGE, ScriptedRemote
from harness.wait import until
from links.test_links_mqtt import numbers
from links.test_links_set_aside import denying, wait_set_aside

SETTINGS = {"mainstem.link.set.aside.max.bytes": 20_000}
# Enough for several reads of the log.
READINGS = [f"{number:0400}" for number in range(2000)]


@pytest.fixture(scope="module")
def node(make_broker):
    node = make_broker("waiting", SETTINGS, restartable=True)
    yield node
    node.stop()


def out(node, remote, name):
    Side(node.librdkafka()).create(name, 2)
    return linked(node, name, "--url", remote.url, "--out", f"{name}/#", "--no-check")


def test_denied_topics_hold_up_no_other_and_each_goes_on_in_order_across_a_kill(node):
    with ScriptedRemote(denying("site/a", "site/b", "site/c")) as remote, out(node, remote, "site") as link:
        for part in (READINGS[:1000], READINGS[1000:]):
            for topic in ("a", "b", "c", "meter"):
                publish_all(node, f"site/{topic}", part)
        remote.wait_for("site/meter", READINGS[-1])
        wait_set_aside(node, "site", {"site/a": 2000, "site/b": 2000, "site/c": 2000})

        remote.answer = denying("site/b")
        link.run("retry")
        wait_set_aside(node, "site", {"site/b": 2000})
        publish_all(node, "site/a", ["live"])
        remote.wait_for("site/a", "live")
        assert (remote.payloads("site/a"), remote.payloads("site/c")) == ([*READINGS, "live"], READINGS)

        node.kill()
        wait_drained(node.start(), "site")
        remote.answer = denying()
        link.run("retry")
        wait_set_aside(node, "site", {})
        assert remote.last_arrivals()["site/b"] == READINGS
        assert link.show()["skipped"] == {}


def test_a_retry_stops_at_the_next_denial_and_passes_a_picture(node):
    picture = "p" * 3000

    def answer(message):
        if message.payload == picture:
            return TOO_LARGE
        return NOT_AUTHORIZED if message.payload >= READINGS[1500] else ACCEPT

    with ScriptedRemote(denying("partly/a")) as remote, out(node, remote, "partly") as link:
        publish_all(node, "partly/a", [*READINGS[:700], picture, *READINGS[700:]])
        wait_set_aside(node, "partly", {"partly/a": 2001})

        remote.answer = answer
        link.run("retry")
        wait_set_aside(node, "partly", {"partly/a": 501})
        node.restart()
        wait_set_aside(node, "partly", {"partly/a": 501})
        assert remote.payloads("partly/a") == READINGS[:1500]

        remote.answer = denying()
        link.run("retry")
        wait_set_aside(node, "partly", {})
        assert [payload for payload in remote.payloads("partly/a") if payload != picture] == READINGS
        assert remote.payloads("partly/a").count(picture) == 1


def test_a_busy_topic_catches_up_and_keeps_its_retained_value(node):
    with ScriptedRemote(denying("busy/a")) as remote, out(node, remote, "busy") as link, device(node) as meter:
        publish_all(node, "busy/a", READINGS)
        meter.publish("busy/a", b"value", retain=True)
        wait_set_aside(node, "busy", {"busy/a": 2001})
        counter = itertools.count()

        def is_live(shown):
            meter.publish("busy/a", str(next(counter)).encode())
            return "set_aside" not in shown

        remote.answer = denying()
        link.run("retry")
        wait_link(node, "busy", "the topic goes live", is_live)
        later = numbers(next(counter))
        remote.wait_for("busy/a", later[-1])
        assert remote.payloads("busy/a") == [*READINGS, "value", *later]
        assert [message.payload for message in remote.accepted if message.retain] == ["value"]


def test_skip_deletes_the_first_message_in_the_log_or_all(node):
    large = [letter * 15_000 for letter in "abc"]
    with ScriptedRemote(denying("skip/a", "skip/b")) as remote, out(node, remote, "skip") as link:
        for topic in ("skip/a", "skip/b"):
            publish_all(node, topic, large)
        wait_set_aside(node, "skip", {"skip/a": 3, "skip/b": 3})

        remote.answer = denying()
        link.run("skip", "--topic", "skip/a")
        link.run("skip", "--topic", "skip/b", "--all")
        wait_set_aside(node, "skip", {})
        assert (remote.payloads("skip/a"), remote.payloads("skip/b")) == (large[1:], [])
        assert link.show()["skipped"] == {"operator": 4}


@pytest.mark.parametrize("command", [("trim", "--before", "latest"), ("delete",)], ids=["trim", "delete"])
def test_messages_that_the_log_has_lost_are_counted(node, command):
    name = command[0]
    with ScriptedRemote(denying(f"{name}/a")) as remote, out(node, remote, name) as link:
        publish_all(node, f"{name}/a", READINGS[:100])
        wait_set_aside(node, name, {f"{name}/a": 100})
        CommandLine(node).run("topic", name, name, *command[1:], "--yes")

        remote.answer = denying()
        link.run("retry")
        wait_set_aside(node, name, {})
        arrived = remote.payloads(f"{name}/a")
        assert 0 < len(arrived) < 100 and arrived == READINGS[: len(arrived)]
        assert link.show()["skipped"] == {"retention": 100 - len(arrived)}


def test_a_loss_is_counted_while_the_topic_is_denied_and_skip_takes_no_later_message(node):
    old, new = "o" * 15_000, "n" * 15_000
    with ScriptedRemote(denying("lost/a", "lost/b")) as remote, out(node, remote, "lost") as link:
        publish_all(node, "lost/a", ["1", old, old])
        publish_all(node, "lost/b", [old])
        wait_set_aside(node, "lost", {"lost/a": 3, "lost/b": 1})
        CommandLine(node).run("topic", "trim", "lost", "--before", "latest", "--yes")
        publish_all(node, "lost/b", [new])
        wait_set_aside(node, "lost", {"lost/a": 3, "lost/b": 2})

        remote.answer = denying("lost/a")
        link.run("skip", "--topic", "lost/b")
        link.run("retry")
        wait_set_aside(node, "lost", {"lost/a": 1})
        assert remote.payloads("lost/b") == [new]
        assert link.show()["skipped"] == {"operator": 1, "retention": 2}


def test_messages_wait_while_the_link_does_not_select_them(node):
    with ScriptedRemote(denying("other/a")) as remote, out(node, remote, "other") as link:
        publish_all(node, "other/a", ["x" * 15_000])
        wait_set_aside(node, "other", {"other/a": 1})

        remote.answer = denying()
        link.run("alter", "--out", "other/b", "--no-check")
        link.run("retry")
        link.wait("the reason", lambda shown: "no longer matches" in str(shown.get("set_aside_topics")))
        publish_all(node, "other/a", ["never selected"])
        wait_drained(node, "other")

        link.run("alter", "--out", "other/#", "--no-check")
        publish_all(node, "other/a", ["selected"])
        wait_set_aside(node, "other", {"other/a": 2})
        link.run("retry")
        wait_set_aside(node, "other", {})
        assert remote.payloads("other/a") == ["x" * 15_000, "selected"]


def test_a_denied_kafka_topic_with_many_keys_holds_up_no_other(node, secured):
    local, remote = Side(node.librdkafka()), Side(secured.librdkafka())
    for topic in ("closed", "open"):
        local.create(topic, 2)
        remote.create(topic, 2)
        secured.allow("User:ANONYMOUS", "describe", "--topic", topic)
        secured.allow("User:ANONYMOUS", "write", "--topic", topic)

    options = ("--url", f"kafka://{secured.listener('anonymous')}", "--out", "closed", "--out", "open")
    with linked(node, "keys", *options) as link:
        link.wait_state("connected")
        secured.revoke("User:ANONYMOUS", "write", "--topic", "closed")
        producer, values = local.producer(), [reading.encode() for reading in READINGS]
        for number, value in enumerate(values):
            producer.produce("closed", value, key=str(number % 500))
        assert producer.flush(60) == 0

        def is_waiting(shown):
            return shown.get("set_aside") and shown["set_aside"] + shown["lag_records"] == 2000

        link.wait("the denied records wait", is_waiting)
        local.write("open", [b"x" * 10_000] * 2000 + [b"last"], key="k")
        remote.wait_for("open", [b"last"])
        shown = link.wait("only they wait", lambda shown: is_waiting(shown) and shown["lag_seconds"])
        assert shown["state"] == "connected"

        node.restart()
        secured.allow("User:ANONYMOUS", "write", "--topic", "closed")
        link.run("retry")
        records = remote.wait_for("closed", values)
        for key in (b"0", b"250", b"499"):
            arrived = [record.value() for record in records if record.key() == key]
            assert list(dict.fromkeys(arrived)) == values[int(key) :: 500]
        until(lambda: "set_aside" not in link.show(), "nothing is set aside")
        assert wait_drained(node, "keys")["skipped"] == {}
