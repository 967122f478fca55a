"""The remote of a link ends with the right retained messages, and a former owner of the link undoes none."""

import json
from contextlib import contextmanager

import pytest

from harness.api import Api
from harness.bad_line import BadLine
from harness.command_line import CommandLine
from harness.device import Device, Message
from harness.kafka_remote import Side
from harness.mqtt_link import (
    LIMIT_S,
    device,
    mosquitto,
    publish_all,
    retained,
    stored,
    wait_drained,
    wait_link,
    wait_retained,
)
from harness.wait import let_pass, until
from links.test_links_mqtt import cli, numbers, url  # noqa: F401 a fixture

# ruff: noqa: F811 the imported fixture is an argument
SETTINGS = {"mqtt.presence.enable": "true"}


def retain(target, values):
    with device(target) as client:
        for topic, payload in values.items():
            client.publish(topic, payload.encode(), retain=True)
    return values


@pytest.mark.parametrize("options", [(), ("--in", "commands"), ("--protocol", "3.1.1")], ids=["out", "both", "3.1.1"])
def test_only_a_remote_that_has_lost_its_session_gets_the_retained_messages_again(broker, cli, tmp_path, options):
    name = f"refill{''.join(options[1:])}"
    with mosquitto(tmp_path) as remote, BadLine(remote.mqtt_port) as line:
        cli.run("link", "add", name, "--url", f"mqtt://{line.address}", "--out", f"{name}/#", *options)
        values = retain(broker, {f"{name}/{number}": "on" for number in range(20)})
        wait_link(broker, name, "all are sent", lambda link: link["sent"] == 20)
        with device(remote) as there:
            there.subscribe(f"{name}/#", retainHandling=2)
            line.cut()
            for payload in ("reconnected", "last"):
                publish_all(broker, f"{name}/event", [payload])
                there.expect_payloads(payload.encode())
        wait_drained(broker, name)
        remote.close()
        values |= retain(broker, {f"{name}/0": "off"})
        remote.start()
        wait_retained(remote, f"{name}/#", values)


def test_a_filter_or_an_address_that_alter_adds_gets_the_retained_messages(broker, cli, tmp_path):
    first, second = retain(broker, {"altered/a/1": "a"}), retain(broker, {"altered/b/1": "b", "added/1": "c"})
    (tmp_path / "new").mkdir()
    with mosquitto(tmp_path) as old, mosquitto(tmp_path / "new") as new:
        cli.run("link", "add", "altered", "--url", url(old), "--out", "altered/a/#")
        wait_retained(old, "#", first)
        cli.run("link", "alter", "altered", "--out", "altered/a/#", "--out", "altered/b/#", "--out", "added/#")
        wait_retained(old, "#", first | second)
        cli.run("link", "alter", "altered", "--url", url(new))
        wait_retained(new, "#", first | second)


def test_updates_and_deletions_of_last_values_are_retained_at_the_remote(broker, cli, tmp_path):
    local = Side(broker.librdkafka())
    local.create("table", config={"mqtt.retained": "last-value"})
    for key in ("updated", "deleted"):
        local.write("table", [b"first"], key=key)
    with mosquitto(tmp_path) as remote:
        cli.run("link", "add", "table", "--url", url(remote), "--out", "table/#")
        wait_retained(remote, "table/#", {"table/updated": "first", "table/deleted": "first"})
        for key, value in {"updated": b"second", "deleted": None, "new": b"third"}.items():
            local.write("table", [value], key=key)
        wait_retained(remote, "table/#", {"table/updated": "second", "table/new": "third"})


def test_the_remote_retains_the_last_event_of_each_device(broker, cli, tmp_path):
    def events():
        found = retained(remote, "site/$presence/#")
        return [json.loads(found.get(f"site/$presence/{name}", "{}")).get("event") for name in ("early", "late")]

    early = Device(broker, "early").start()
    with mosquitto(tmp_path) as remote:
        cli.run("link", "add", "events", "--url", url(remote), "--out", "$presence/#", "--remote-prefix", "site/")
        until(lambda: events() == ["connected", None], events, LIMIT_S)
        early.stop()
        late = Device(broker, "late").start()
        until(lambda: events() == ["disconnected", "connected"], events, LIMIT_S)
        late.stop()


@pytest.mark.parametrize("protocol", ["5", "3.1.1"])
def test_the_remotes_stale_copy_does_not_overwrite_an_unsent_value(broker, cli, tmp_path, protocol):
    name = f"shadow{protocol}"
    valve, other = f"{name}/valve", f"{name}/other"
    with mosquitto(tmp_path) as remote, BadLine(remote.mqtt_port, delay_s=0.02) as line:
        both = ("--out", f"{name}/#", "--in", f"{name}/#", "--protocol", protocol, "--client-id", "site")
        cli.run("link", "add", name, "--url", f"mqtt://{line.address}", *both)
        wait_retained(broker, f"{name}/#", retain(remote, {valve: "old"}))
        line.cut(stay_down=True)
        # A clean start ends the link's session, so the link subscribes again and is sent the retained messages.
        Device(remote, "site").start().stop()
        values = retain(broker, {valve: "new"}) | retain(remote, {other: "theirs"})
        line.heal()
        wait_retained(remote, f"{name}/#", values)
        publish_all(remote, other, ["last"])
        until(lambda: "last" in stored(broker, name), "all of the remote's messages have arrived")
        assert retained(broker, f"{name}/#") == values


@pytest.mark.parametrize("protocol", ["5", "3.1.1"])
def test_the_state_topic_holds_1_only_while_the_link_is_connected(make_broker, tmp_path, protocol):
    node = make_broker(f"links-state-{protocol}")
    cli, options = CommandLine(node), ("--out", "up", "--state-topic", "sites/7/state", "--protocol", protocol)
    with mosquitto(tmp_path) as remote:
        steps = [
            (lambda: cli.run("link", "add", "a", "--url", url(remote), *options), "1"),
            (lambda: cli.run("link", "pause", "a"), "0"),
            (lambda: cli.run("link", "resume", "a"), "1"),
            (node.kill, "0"),
        ]
        for step, state in steps:
            step()
            wait_retained(remote, "sites/#", {"sites/7/state": state})


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.parametrize(("kind", "way"), [("mqtt", "in"), ("kafka", "in"), ("mqtt", "out"), ("kafka", "out")])
@pytest.mark.default_timers
def test_a_stalled_owner_stores_no_older_value_when_it_wakes(make_cluster, end_cluster, make_broker, kind, way):
    centre = make_broker(f"stalled-{kind}-{way}-centre")
    cluster = make_cluster(f"stalled-{kind}-{way}", 3, {"auto.leader.rebalance.enable": "false"})
    for side in (centre, cluster):
        Side(side.librdkafka()).create("valve")
    address, copied = (url(centre), "valve/#") if kind == "mqtt" else (f"kafka://{centre.bootstrap}", "valve")
    options = {"url": address, way: [copied], "max_messages_per_second": 100}
    Api(cluster.nodes[1]).post("/links/add", name="a", options=options)
    owner = cluster.nodes[wait_link(cluster.nodes[1], "a", "connected", lambda it: it["state"] == "connected")["node"]]
    other = cluster.nodes[owner.number % 3 + 1]
    source, target = (other, centre) if way == "out" else (centre, other)

    # The rate leaves the owner with a backlog in hand.
    publish_all(source, "valve/7", numbers(600))
    until(lambda: stored(target, "valve"), "the link copies", LIMIT_S)
    owner.pause()
    wait_link(other, "a", "another node runs it", lambda link: link["node"] not in (None, owner.number))
    publish_all(source, "valve/7", ["newest"])
    until(lambda: stored(target, "valve")[-1:] == ["newest"], "the new owner has caught up", LIMIT_S, every_s=0.2)
    before = stored(target, "valve")
    owner.resume()
    until(lambda: owner.metric("mainstem_link_up") == 0, "the former owner has ended its link", LIMIT_S)
    let_pass(5, "a former owner would reconnect and send its records")
    assert stored(target, "valve")[len(before) :] in ([], ["newest"])
    assert list(dict.fromkeys(before)) == [*numbers(600), "newest"]
    end_cluster(cluster)


def test_a_live_message_on_a_topic_with_an_unsent_value_arrives_without_replacing_it(broker, cli, tmp_path):
    with mosquitto(tmp_path) as remote, BadLine(remote.mqtt_port, delay_s=0.02) as line:
        cli.run("link", "add", "live", "--url", f"mqtt://{line.address}", "--out", "live/#", "--in", "live/#")
        wait_drained(broker, "live")
        line.cut(stay_down=True)
        values = retain(broker, {"live/valve": "ours"})
        retain(remote, {"live/valve": "theirs"})
        line.heal()
        until(lambda: stored(broker, "live") == ["ours", "theirs"], "the remote's message arrives", LIMIT_S)
        wait_retained(remote, "live/#", values)
        assert retained(broker, "live/#") == values


def test_the_remotes_stale_copy_does_not_overwrite_a_value_that_is_set_aside(broker, cli, tmp_path):
    with mosquitto(tmp_path) as remote:
        options = ("--out", "aside/#", "--on-reject", "set-aside", "--max-packet-size", 200)
        cli.run("link", "add", "aside", "--url", url(remote), *options)
        retain(remote, {"aside/valve": "old"})
        values = retain(broker, {"aside/valve": "new" * 100})
        wait_link(broker, "aside", "it is set aside", lambda link: link.get("set_aside") == 1)
        cli.run("link", "alter", "aside", "--in", "aside/#")
        assert wait_link(broker, "aside", "the copy is stored", lambda link: link["received"])["skipped"] == {}
        assert "old" in stored(broker, "aside") and retained(broker, "aside/#") == values


def test_a_live_message_right_after_the_subscription_is_not_lost(broker, cli, tmp_path):
    with mosquitto(tmp_path) as remote:
        options = ("--out", "early/#", "--on-reject", "set-aside", "--max-packet-size", 200)
        cli.run("link", "add", "early", "--url", url(remote), *options)
        values = retain(broker, {"early/valve": "ours" * 100})
        wait_link(broker, "early", "it is set aside", lambda link: link.get("set_aside") == 1)
        cli.run("link", "alter", "early", "--in", "early/#")
        publish_all(remote, "early/probe", ["subscribed"])
        wait_link(broker, "early", "it has subscribed", lambda link: link["received"] and link.get("address"))
        retain(remote, {"early/valve": "live"})
        until(lambda: "live" in stored(broker, "early"), "the live message is stored")
        assert retained(broker, "early/#") == values


@pytest.mark.parametrize("kind", ["flagged", "last-value"])
@pytest.mark.parametrize("value", ["new", ""], ids=["value", "deletion"])
def test_the_remotes_messages_do_not_undo_what_the_link_has_yet_to_read(broker, cli, tmp_path, kind, value):
    name = f"unread-{kind}-{len(value)}"
    valve, filters = f"{name}/valve", ("--out", f"{name}/#", "--in", f"{name}/#")
    Side(broker.librdkafka()).create(name, config={"mqtt.retained": kind})
    with mosquitto(tmp_path) as remote:
        cli.run("link", "add", name, "--url", url(remote), *filters, "--client-id", "site")
        wait_drained(broker, name)
        wait_retained(broker, valve, retain(remote, {valve: "old"}))
        cli.run("link", "pause", name)
        before = wait_link(broker, name, "it is paused", lambda link: link["state"] == "paused")["received"]
        # The link reads no further than this backlog, which it needs minutes to send.
        publish_all(broker, f"{name}/backlog", ["x" * 10_000] * 300)
        retain(broker, {valve: value})
        Device(remote, "site").start().stop()
        cli.run("link", "alter", name, "--max-messages-per-second", 1, "--no-check")
        cli.run("link", "resume", name)
        expected = {valve: value} if value else {}
        wait_link(broker, name, "the copy is stored", lambda link: (link["received"] or 0) > before)
        assert retained(broker, valve) == expected
        retain(remote, {valve: "live"})
        wait_link(broker, name, "the live message is stored", lambda link: (link["received"] or 0) > before + 1)
        assert retained(broker, valve) == expected
        cli.run("link", "alter", name, "--reset", "max-messages-per-second", "--no-check")
        wait_retained(remote, valve, expected)
        assert retained(broker, valve) == expected


@pytest.mark.parametrize(("value", "expiry"), [("new", None), ("", None), ("new", 2)], ids=str)
def test_an_unread_last_value_outlasts_messages_without_retain_and_a_restart(broker, cli, tmp_path, value, expiry):
    name = f"restarted-{len(value)}-{expiry}"
    valve, filters = f"{name}/valve", ("--out", f"{name}/#", "--in", f"{name}/#")
    expected = {valve: value} if value else {}
    Side(broker.librdkafka()).create(name, config={"mqtt.retained": "last-value"})
    with mosquitto(tmp_path) as remote:
        cli.run("link", "add", name, "--url", url(remote), *filters, "--max-messages-per-second", 1)
        wait_retained(broker, valve, retain(remote, {valve: "old"}))
        for payload in ("superseded", value):
            publish_all(broker, f"{name}/backlog", ["x" * 10_000] * 150)
            retain(broker, {valve: payload})
        publish_all(remote, valve, ["plain"])
        wait_link(broker, name, "the plain message is stored", lambda link: (link["received"] or 0) >= 2)
        assert retained(broker, valve) == expected
        # The link starts anew, and so forgets that it has stored the site's value again.
        cli.run("link", "alter", name, "--max-messages-per-second", 2, "--no-check")
        with device(broker) as here, device(remote) as there:
            here.subscribe(valve, retainHandling=2)

            def cross():
                there.publish(valve, b"crossing", retain=True, expiry=expiry)
                return here.received

            until(cross, "a crossing message is stored", LIMIT_S, every_s=1)
            if expiry:
                until(lambda: retained(broker, valve) != {valve: "crossing"}, "the message has expired", LIMIT_S)
            cli.run("link", "alter", name, "--reset", "max-messages-per-second", "--no-check")
            wait_drained(broker, name)
            wait_retained(remote, valve, expected)
            wait_retained(broker, valve, expected)
            assert b"superseded" not in [message.payload for message in here.settled()]


def test_a_deleted_kafka_topic_takes_its_unsent_last_values_with_it(broker, cli, tmp_path):
    create = ("topic", "create", "recreated", "-c", "mqtt.retained=last-value")
    cli.run(*create)
    with mosquitto(tmp_path) as remote, BadLine(remote.mqtt_port) as line:
        both = ("--out", "recreated/#", "--in", "recreated/#")
        cli.run("link", "add", "recreated", "--url", f"mqtt://{line.address}", *both)
        wait_retained(broker, "recreated/#", retain(remote, {"recreated/valve": "subscribed"}))
        line.cut(stay_down=True)
        values = retain(broker, {"recreated/valve": "ours"})
        retain(remote, {"recreated/valve": "theirs"})
        line.heal()
        wait_retained(remote, "recreated/#", values)
        until(lambda: "theirs" in stored(broker, "recreated"), "the remote's message arrives", LIMIT_S)
        cli.run("topic", "delete", "recreated")
        cli.run(*create)
        wait_retained(broker, "recreated/#", retain(remote, {"recreated/valve": "newest"}))


def test_values_that_both_sides_publish_at_once_end_the_same_on_both(broker, cli, tmp_path):
    with mosquitto(tmp_path) as remote:
        cli.run("link", "add", "race", "--url", url(remote), "--out", "race/#", "--in", "race/#")
        wait_retained(broker, "race/#", retain(remote, {"race/first": "subscribed"}))
        with device(broker) as here, device(remote) as there:
            for number in range(300):
                handle = there.send(Message(f"race/{number}", b"theirs", 1, True))
                let_pass(number % 10 / 5000, "the messages cross at different points")
                here.publish(f"race/{number}", b"ours", retain=True)
                handle.wait_for_publish(LIMIT_S)
        wait_link(broker, "race", "all are received", lambda link: (link["received"] or 0) > 300)
        wait_link(broker, "race", "all are sent", lambda link: (link["sent"] or 0) >= 300)
        wait_retained(broker, "race/#", retained(remote, "race/#"))


def test_a_value_behind_the_remotes_own_deletion_is_retained_during_a_backlog(broker, cli, tmp_path):
    with mosquitto(tmp_path) as remote:
        options = ("--out", "behind/#", "--in", "behind/#", "--max-messages-per-second", 1)
        cli.run("link", "add", "behind", "--url", url(remote), *options)
        wait_retained(broker, "behind/#", retain(remote, {"behind/valve": "old"}))
        publish_all(broker, "behind/backlog", ["x" * 10_000] * 300)
        retain(remote, {"behind/valve": ""})
        wait_retained(broker, "behind/#", {})
        wait_retained(broker, "behind/#", retain(remote, {"behind/valve": "new"}))


def test_a_remote_that_has_lost_its_state_gets_back_the_values_that_came_from_it(broker, cli, tmp_path):
    with mosquitto(tmp_path) as remote:
        cli.run("link", "add", "back", "--url", url(remote), "--out", "back/#", "--in", "back/#")
        wait_drained(broker, "back")
        values = retain(remote, {"back/theirs": "1"}) | retain(broker, {"back/ours": "2"})
        wait_retained(broker, "back/#", values)
        remote.close()
        remote.start()
        wait_retained(remote, "back/#", values)


def wait_at(node, name, address):
    return wait_link(node, name, f"it is at {address}", lambda link: link.get("address") == address)


@contextmanager
def with_standby(node, directory, name, *options):
    """Adds a link to two independent brokers. Yields the first, the line to the first, and the standby."""
    (directory / "standby").mkdir()
    with mosquitto(directory) as first, BadLine(first.mqtt_port) as line, mosquitto(directory / "standby") as standby:
        hosts = f"mqtt://{line.address},{standby.host}:{standby.mqtt_port}"
        CommandLine(node).run("link", "add", name, "--url", hosts, "--out", f"{name}/#", *options)
        wait_at(node, name, line.address)
        yield first, line, standby


@pytest.mark.parametrize("protocol", ["5", pytest.param("3.1.1", marks=pytest.mark.long)])
def test_an_address_to_which_the_link_returns_ends_with_the_retained_state_of_the_site(make_broker, tmp_path, protocol):
    node = make_broker(f"links-return-{protocol}", restartable=True)
    with with_standby(node, tmp_path, "r", "--in", "r/both/#", "--protocol", protocol) as (first, line, standby):
        values = retain(node, dict.fromkeys(["r/deleted", "r/changed", "r/again", "r/both/ours"], "1"))
        values |= retain(first, dict.fromkeys(["r/both/deleted", "r/both/changed", "r/both/kept"], "1"))
        wait_retained(first, "r/#", values)
        wait_retained(node, "r/#", values)
        # The link acknowledges in order, so the first address does not repeat the values at the return.
        publish_all(first, "r/both/event", ["fence"])
        until(lambda: "fence" in stored(node, "r"), "the link has acknowledged the values", LIMIT_S)
        wait_drained(node, "r")
        line.cut(stay_down=True)
        wait_retained(standby, "r/#", values)

        values |= retain(node, {"r/deleted": "", "r/changed": "2", "r/again": "", "r/both/ours": ""})
        values |= retain(node, {"r/again": "2"})
        wait_drained(node, "r")
        values |= retain(standby, {"r/both/deleted": "", "r/both/changed": "2"})
        values = {topic: value for topic, value in values.items() if value}
        wait_retained(standby, "r/#", values)
        wait_retained(node, "r/#", values)
        node.restart()
        wait_drained(node, "r")
        values |= retain(first, {"r/both/queued": "3"})

        line.heal()
        wait_retained(first, "r/#", values)
        publish_all(first, "r/both/event", ["last"])
        until(lambda: "last" in stored(node, "r"), "all of the remote's messages have arrived", LIMIT_S)
        assert retained(node, "r/#") == values
        link = wait_drained(node, "r")
        assert link["skipped"] == {} and "may retain" not in (link["last_error"] or "")


def test_a_live_value_right_after_a_move_replaces_the_sites_value(broker, cli, tmp_path):
    with with_standby(broker, tmp_path, "moved", "--in", "moved/#") as (first, line, standby):
        wait_retained(first, "moved/#", retain(broker, {"moved/valve": "old"}))
        sent = wait_drained(broker, "moved")["sent"]
        line.cut(stay_down=True)
        wait_at(broker, "moved", f"{standby.host}:{standby.mqtt_port}")
        publish_all(broker, "moved/event", ["behind the site's values"])
        wait_link(broker, "moved", "the event is sent", lambda link: link["lag_records"] == 0 and link["sent"] > sent)
        values = retain(standby, {"moved/valve": "new"})
        let_pass(5, "the rest of the refill would send the older value")
        wait_retained(broker, "moved/#", values)
        assert retained(standby, "moved/#") == values


def test_a_move_between_addresses_of_one_broker_undoes_none_of_its_newer_values(broker, cli, tmp_path):
    with mosquitto(tmp_path) as remote, BadLine(remote.mqtt_port) as first, BadLine(remote.mqtt_port) as second:
        hosts = f"mqtt://{first.address},{second.address}"
        cli.run("link", "add", "one", "--url", hosts, "--out", "one/#", "--in", "one/#")
        wait_at(broker, "one", first.address)
        wait_retained(broker, "one/#", retain(remote, {"one/valve": "0"}))
        for value, (left, entered) in enumerate([(first, second), (second, first)], 1):
            for line in (entered, left):
                line.cut(stay_down=True)
            values = retain(remote, {"one/valve": str(value)})
            entered.heal()
            wait_at(broker, "one", entered.address)
            let_pass(5, "the refill would send the site's older value")
            wait_retained(broker, "one/#", values)
            assert retained(remote, "one/#") == values


def test_a_link_says_when_an_address_has_missed_more_deletions_than_it_keeps(broker, cli, tmp_path):
    topics = [f"many/{number}-{'x' * 200}" for number in range(200)]
    with with_standby(broker, tmp_path, "many") as (_, line, standby):
        line.cut(stay_down=True)
        wait_at(broker, "many", f"{standby.host}:{standby.mqtt_port}")
        retain(broker, dict.fromkeys(topics, ""))
        wait_link(broker, "many", "all are sent", lambda link: (link["sent"] or 0) >= len(topics))
        line.heal()
        assert f"{line.address} may retain messages" in wait_at(broker, "many", line.address)["last_error"]
        until(lambda: "cannot send all retained deletions" in broker.log_tail(), "the log warns")
