"""`--on-reject set-aside`: a rejected message and the later ones of its topic wait, and all others go on."""

import os
import time

import pytest

from harness.api import Api
from harness.bad_line import BadLine
from harness.command_line import CommandLine
from harness.kafka_link import linked
from harness.kafka_remote import Side
from harness.mqtt_link import device, mosquitto, publish_all, stored, wait_drained, wait_link
from harness.scripted_remote import ACCEPT, DISCARD, NOT_AUTHORIZED, QUOTA_EXCEEDED, TOO_LARGE, ScriptedRemote
from harness.wait import let_pass, until
from links.test_links_mqtt import BLOCK, cli, numbers, url, wait_blocked  # noqa: F401 a fixture

# ruff: noqa: F811 the imported fixture is an argument
SET_ASIDE = ("--on-reject", "set-aside")


def denying(*topics):
    return lambda message: NOT_AUTHORIZED if message.topic in topics else ACCEPT


def wait_set_aside(node, name, counts):
    """Waits until the link has no lag, and these numbers of messages by topic. Returns each topic's reason."""

    def is_met(link):
        found = {one["topic"]: one["messages"] for one in link.get("set_aside_topics", [])}
        return (link["state"], link["lag_records"], found) == ("connected", 0, counts)

    link = wait_link(node, name, f"{counts} are set aside", is_met)
    assert link.get("set_aside", 0) == sum(counts.values())
    return {one["topic"]: one["reason"] for one in link.get("set_aside_topics", [])}


def test_a_link_that_blocks_names_the_option_that_frees_it(broker, cli, tmp_path):
    (tmp_path / "acls").write_text("topic readwrite site/pump\n")
    with mosquitto(tmp_path, f"acl_file {tmp_path}/acls") as remote, device(remote) as there:
        there.subscribe("site/pump")
        cli.run("link", "add", "site", "--url", url(remote), "--out", "site/#", *BLOCK)
        publish_all(broker, "site/new", ["denied"])
        assert "--on-reject set-aside" in wait_blocked(broker, "site")["last_error"]
        publish_all(broker, "site/pump", numbers(50))
        cli.run("link", "alter", "site", *SET_ASIDE)
        there.expect_payloads(*(text.encode() for text in numbers(50)))
        assert "not authorized" in wait_set_aside(broker, "site", {"site/new": 1})["site/new"]
        assert "site/new" in cli.text("link", "show", "site")
        broker.wait_metric(1, "mainstem_link_set_aside_records", link="site")


def test_retry_sends_a_topics_messages_before_its_live_ones(broker, cli):
    with ScriptedRemote(denying("retry/a", "retry/b")) as remote:
        cli.run("link", "add", "retry", "--url", remote.url, "--out", "retry/#", "--no-check", *SET_ASIDE)
        for topic in ("retry/a", "retry/b", "retry/fine"):
            publish_all(broker, topic, numbers(150))
        wait_set_aside(broker, "retry", {"retry/a": 150, "retry/b": 150})
        assert remote.payloads("retry/fine") == numbers(150)

        attempts = len(remote.seen)
        cli.run("link", "retry", "retry", "--topic", "retry/a")
        wait_link(broker, "retry", "the remote denies it again", lambda _: len(remote.seen) > attempts)
        publish_all(broker, "retry/fine", ["behind the retry"])
        remote.wait_for("retry/fine", "behind the retry")
        wait_set_aside(broker, "retry", {"retry/a": 150, "retry/b": 150})
        remote.answer = denying()
        publish_all(broker, "retry/b", ["150"])
        wait_set_aside(broker, "retry", {"retry/a": 150, "retry/b": 151})

        assert "retrying 150 set-aside messages" in cli.text("link", "retry", "retry", "--topic", "retry/a")
        publish_all(broker, "retry/a", numbers(300)[150:])
        remote.wait_for("retry/a", "299")
        wait_set_aside(broker, "retry", {"retry/b": 151})
        assert (remote.payloads("retry/a"), remote.payloads("retry/b")) == (numbers(300), [])
        cli.run("link", "retry", "retry")
        wait_set_aside(broker, "retry", {})
        assert (remote.payloads("retry/b"), remote.logins) == (numbers(151), 1)
        assert "has no set-aside messages" in cli.error("link", "retry", "retry", "--topic", "retry/a")


@pytest.mark.parametrize("code", [NOT_AUTHORIZED, QUOTA_EXCEEDED], ids=["denied", "throttled"])
def test_a_retry_sends_nothing_past_a_message_that_fails_again(broker, cli, code):
    name = f"valve{code}"

    def retry_until(condition, what):
        until(lambda: Api(broker).post_status("/links/retry", name=name) and condition(), what, every_s=0.2)

    with ScriptedRemote(lambda message: NOT_AUTHORIZED if message.payload == "bad" else ACCEPT) as remote:
        cli.run("link", "add", name, "--url", remote.url, "--out", name, "--no-check", *SET_ASIDE)
        publish_all(broker, name, ["bad"])
        wait_set_aside(broker, name, {name: 1})
        publish_all(broker, name, ["open", "close"])
        wait_set_aside(broker, name, {name: 3})
        remote.answer = lambda message: code if message.payload == "bad" else ACCEPT
        retry_until(lambda: sum(message.payload == "bad" for message in remote.seen) >= 4, "three more attempts")
        assert remote.payloads(name) == []
        remote.answer = denying()
        retry_until(lambda: remote.accepted, "the first message passes")
        wait_set_aside(broker, name, {})
        assert remote.payloads(name) == ["bad", "open", "close"]


def test_messages_in_flight_behind_a_rejected_one_are_counted_and_sent_again(broker, cli):
    with ScriptedRemote(lambda message: NOT_AUTHORIZED if message.payload == "0" else ACCEPT) as remote:
        options = ("--out", "flight", "--max-inflight", 100, "--no-check", "--paused")
        cli.run("link", "add", "flight", "--url", remote.url, *options, *SET_ASIDE)
        publish_all(broker, "flight", numbers(3))
        cli.run("link", "resume", "flight")
        wait_set_aside(broker, "flight", {"flight": 3})
        broker.wait_metric(2, "mainstem_link_overtaking_total", link="flight")
        remote.answer = denying()
        cli.run("link", "retry", "flight")
        wait_set_aside(broker, "flight", {})
    assert remote.payloads("flight") == ["1", "2", "0", "1", "2"]


@pytest.mark.parametrize("limit", [(), ("--protocol", "3.1.1", "--max-packet-size", 1000)], ids=["puback", "option"])
def test_skip_deletes_the_first_message_of_a_topic_or_all(broker, cli, limit):
    name = f"skip{len(limit)}"
    first, every = f"{name}/first", f"{name}/all"
    with ScriptedRemote(lambda message: TOO_LARGE if len(message.payload) > 1000 else ACCEPT) as remote:
        cli.run("link", "add", name, "--url", remote.url, "--out", f"{name}/#", "--max-inflight", 1, *SET_ASIDE, *limit)
        for topic in (first, every):
            publish_all(broker, topic, ["before", "x" * 2000, "a", "b"])
        reasons = wait_set_aside(broker, name, {first: 3, every: 3})
        assert ("at most 1000 bytes" if limit else "too large") in reasons[first]
        assert "skipped 1 set-aside" in cli.text("link", "skip", name, "--topic", first)
        assert "skipped 3 set-aside" in cli.text("link", "skip", name, "--topic", every, "--all")
        for topic in (first, every):
            publish_all(broker, topic, ["live"])
            remote.wait_for(topic, "live")
        wait_set_aside(broker, name, {})
        assert wait_drained(broker, name)["skipped"] == {"operator": 4}
    assert (remote.payloads(first), remote.payloads(every)) == (["before", "a", "b", "live"], ["before", "live"])


def test_the_messages_outlive_their_source_a_crash_and_a_restore(make_broker, make_store):
    old, store = make_broker("set-aside-old", restartable=True), f"file://{make_store('set-aside').root}"
    with ScriptedRemote(denying("kept/a")) as remote:
        CommandLine(old).run("link", "add", "kept", "--url", remote.url, "--out", "kept/#", *SET_ASIDE)
        with device(old) as here:
            here.publish("kept/a", b"0", retain=True, content_type="text/plain")
            here.publish("kept/a", b"1")
        wait_set_aside(old, "kept", {"kept/a": 2})
        Api(old).post("/records/delete", topic="kept", before="latest")
        old.kill()
        remote.answer = denying()
        old.start()
        publish_all(old, "kept/a", ["2"])
        wait_set_aside(old, "kept", {"kept/a": 3})
        old.restart()
        wait_set_aside(old, "kept", {"kept/a": 3})
        CommandLine(old).run("backup", "--to", store)
        old.stop()

        new = make_broker("set-aside-new")
        CommandLine(new).run("restore", "--from", store)
        CommandLine(new).run("link", "resume", "kept")
        assert "not authorized" in wait_set_aside(new, "kept", {"kept/a": 3})["kept/a"]
        assert remote.accepted == []
        CommandLine(new).run("link", "retry", "kept")
        wait_set_aside(new, "kept", {})
        new.stop()
    assert remote.payloads("kept/a") == numbers(3)
    assert remote.accepted[0].retain and "content-type" in remote.accepted[0].property_names


def test_a_link_blocks_at_the_bound_and_loses_nothing(make_broker):
    node = make_broker("set-aside-bound", {"mainstem.link.set.aside.max.bytes": 4096})
    payloads = [number.ljust(1000) for number in numbers(10)]
    with ScriptedRemote(denying("full")) as remote:
        CommandLine(node).run("link", "add", "full", "--url", remote.url, "--out", "full", *SET_ASIDE)
        publish_all(node, "full", payloads)
        link = wait_blocked(node, "full")
        assert "mainstem.link.set.aside.max.bytes" in link["last_error"]
        assert 0 < link["set_aside"] <= 4 and link["set_aside"] + link["lag_records"] == 10
        remote.answer = denying()
        CommandLine(node).run("link", "retry", "full")
        remote.wait_for("full", payloads[-1])
        wait_set_aside(node, "full", {})
    assert remote.last_arrivals() == {"full": payloads}
    node.stop()


@pytest.mark.parametrize(
    ("key", "strict", "reason"),
    [("max.message.bytes", "5000", "large"), ("message.timestamp.before.max.ms", "600000", "timestamp")],
)
def test_a_kafka_link_sets_a_record_aside_with_the_later_ones_of_its_key(broker, make_broker, key, strict, reason):
    other = make_broker(f"set-aside-{reason}")
    local, remote, bad = Side(broker.librdkafka()), Side(other.librdkafka()), os.urandom(20_000)
    local.create(reason)
    remote.create(reason, config={key: strict})
    with linked(broker, reason, "--url", f"kafka://{other.bootstrap}", "--out", reason, *SET_ASIDE) as link:
        local.write(reason, [b"before"], key="a")
        local.write(reason, [bad], key="a", timestamp=int(time.time() * 1000) - 3_600_000)
        local.write(reason, [b"other key"], key="b")
        local.write(reason, [b"follows"], key="a")
        assert reason in wait_set_aside(broker, reason, {f"{reason}/a": 2})[f"{reason}/a"].lower()
        assert remote.values(reason) == [b"before", b"other key"]
        Api(other).post("/topics/alter", name=reason, unset=[key])
        link.run("retry")
        local.write(reason, [b"live"], key="a")
        remote.wait_for(reason, [b"live"])
        wait_set_aside(broker, reason, {})
    assert remote.values(reason) == [b"before", b"other key", bad, b"follows", b"live"]
    other.stop()


def test_a_kafka_link_sets_aside_what_the_remotes_acls_deny(broker, secured):
    local, remote = Side(broker.librdkafka()), Side(secured.librdkafka())
    for topic in ("open", "closed"):
        local.create(topic)
        remote.create(topic)
    secured.allow("User:ANONYMOUS", "describe", "--topic", "*")
    secured.allow("User:ANONYMOUS", "write", "--topic", "open")
    options = ("--url", f"kafka://{secured.listener('anonymous')}", "--out", "open", "--out", "closed", "--no-check")
    with linked(broker, "acls", *options, *SET_ASIDE) as link:
        for topic in ("closed", "open"):
            local.write(topic, [b"1", b"2"], key="k")
        remote.wait_for("open", [b"1", b"2"])
        assert "TOPIC_AUTHORIZATION_FAILED" in wait_set_aside(broker, "acls", {"closed/k": 2})["closed/k"]
        secured.allow("User:ANONYMOUS", "write", "--topic", "closed")
        link.run("retry", "--topic", "closed/k")
        wait_set_aside(broker, "acls", {})
    assert remote.values("closed") == remote.values("open") == [b"1", b"2"]


def test_a_retried_topic_goes_live_although_its_messages_come_faster_than_a_round_trip(broker, cli):
    with ScriptedRemote(denying("busy")) as remote, BadLine(remote.port, delay_s=0.15) as line, device(broker) as here:
        cli.run("link", "add", "busy", "--url", f"mqtt://{line.address}", "--out", "busy", *SET_ASIDE)
        here.publish("busy", b"0", qos=1)
        wait_set_aside(broker, "busy", {"busy": 1})
        remote.answer = denying()
        for number in range(1, 600):
            here.publish("busy", str(number).encode(), qos=1)
            let_pass(0.05, "the messages come at a steady rate")
            if number == 5:
                Api(broker).post("/links/retry", name="busy")
            if "set_aside" not in Api(broker).get("/links/show", name="busy"):
                break
        assert number < 599
        wait_set_aside(broker, "busy", {})
        assert remote.last_arrivals()["busy"] == numbers(number + 1)


def test_a_retry_goes_on_after_a_restart_of_the_link(broker, cli):
    with ScriptedRemote(denying("again")) as remote:
        cli.run("link", "add", "again", "--url", remote.url, "--out", "again", *SET_ASIDE)
        publish_all(broker, "again", numbers(3))
        wait_set_aside(broker, "again", {"again": 3})
        remote.answer = lambda message: ACCEPT if message.payload == "0" else DISCARD
        cli.run("link", "retry", "again")
        wait_link(broker, "again", "the first has passed", lambda link: link["set_aside"] == 2)
        cli.run("link", "pause", "again")
        remote.answer = denying()
        cli.run("link", "resume", "again")
        wait_set_aside(broker, "again", {})
        assert remote.last_arrivals()["again"] == numbers(3)


def test_a_message_above_the_limit_of_a_mainstem_topic_blocks_or_is_set_aside(broker, cli, make_broker):
    centre = make_broker("small-topic")
    Api(centre).post("/topics/create", name="sized", partitions=1, configs={"max.message.bytes": "2000"})
    cli.run("link", "add", "sized", "--url", url(centre), "--out", "sized/#", *BLOCK)
    publish_all(broker, "sized/a", ["small", "x" * 5000, "behind it"])
    assert "message too large" in wait_blocked(broker, "sized")["last_error"]

    cli.run("link", "alter", "sized", *SET_ASIDE)
    wait_set_aside(broker, "sized", {"sized/a": 2})
    assert set(stored(centre, "sized")) == {"small"}
