"""The remote of a link ends with the right retained messages, and a former owner of the link undoes none."""

import json

import pytest

from harness.api import Api
from harness.bad_line import BadLine
from harness.command_line import CommandLine
from harness.device import Device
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
from test_links_mqtt import cli, numbers, url  # noqa: F401 a fixture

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
        wait_link(broker, "aside", "the copy is skipped", lambda link: link["skipped"] == {"stale": 1})
        assert retained(broker, "aside/#") == values
