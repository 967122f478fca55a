"""Sparkplug metrics come out under their right names, or under none, as JSON records and in the tools."""

import csv
import json
import random
import time
import zlib
from contextlib import ExitStack, closing

import pytest
from confluent_kafka import Producer

from harness import tier
from harness.api import Api
from harness.command_line import CommandLine
from harness.gateways import Gateways
from harness.mqtt_link import device, retained
from harness.operations import ask
from harness.sparkplug import (
    CERTIFICATES,
    DECODER,
    LIBRARIES,
    LIMIT_S,
    METRICS,
    SKIPPED,
    EdgeNode,
    birth,
    data,
    expect_names,
    field,
    head,
    names_in_tools,
    readings,
    stored,
    wait_checkpoint,
)
from harness.tier_objects import alter
from harness.wait import until
from storage.test_disk_share import DELETED, node  # noqa: F401

SOURCE = "spBv1.0"
QUICK = {"log.retention.check.interval.ms": 100, "log.cleaner.backoff.ms": 100}
SETTINGS = DECODER | QUICK
ALL_DATA = "spBv1.0/+/NDATA/#"


def publish(target, *steps, group="g", qos=1):
    """A text is a birth that gives the alias 1 this name, a number is its value, and bytes are a command's body."""
    with device(target) as client:
        for step in steps:
            if isinstance(step, bytes):
                client.publish(f"spBv1.0/{group}/NCMD/edge", field(5, step), qos)
            elif isinstance(step, str):
                client.publish(f"spBv1.0/{group}/NBIRTH/edge", birth(step), qos)
            else:
                client.publish(f"spBv1.0/{group}/NDATA/edge", data(step), qos)
        client.publish("spBv1.0/STATE/host", b"{}")


def expire(target):
    """Lets retention delete all Sparkplug messages."""
    alter(target, SOURCE, {"retention.ms": "1"})
    until(lambda: Api(target).get("/topics/show", name=SOURCE)["records"] == 0, "retention deletes all", LIMIT_S)
    alter(target, SOURCE, {"retention.ms": "-1"})


def switch_decoder(target, topic):
    target.settings["mqtt.sparkplug.metrics.topic"] = topic
    target.restart()


@pytest.mark.parametrize("library", LIBRARIES)
def test_values_keep_their_types_and_a_will_makes_them_stale(broker, library):
    values = {"Int8": -5, "Int16": -300, "Int32": -70_000, "UInt32": 4_000_000_000, "Int64": -(2**40), "Float": 21.1}
    values |= {"Double": 0.1, "Boolean": True, "String": 'a "é"\n'}
    if library == "pysparkplug":
        values |= {"UInt64": 2**64 - 1, "Int16Array": [-1, 2], "DoubleArray": [0.5], "StringArray": ["a", "b"]}
    metrics = [{"alias": at, "type": name, "value": value} for at, (name, value) in enumerate(values.items())]
    own = {"group": "types", "node": library, "device": "pump"}
    with closing(EdgeNode(library, broker, "types")) as edge:
        edge.send("Birth", None)
        edge.send("Birth", "pump", *(metric | {"name": metric["type"], "value": None} for metric in metrics))
        edge.send("Data", "pump", *metrics)
        until(lambda: len(readings(broker, **own)) == 2 * len(values), "all are decoded", LIMIT_S)
        killed_ms = int(time.time() * 1000)
    good = readings(broker, **own, quality="good", historical=False)
    expected = [(name, name, None) for name in values] + [(name, name, value) for name, value in values.items()]
    assert [(one["name"], one["type"], one["value"]) for one in good] == expected
    stale = until(lambda: readings(broker, **own, quality="stale", value=None), "the will is decoded", LIMIT_S)
    assert sorted(one["name"] for one in stale) == sorted(values)
    assert stale[0]["timestamp"] >= killed_ms


def test_compressed_data_sets_templates_qualities_and_last_values(broker):
    table = {"numOfColumns": 2, "columns": ["n", "s"], "types": ["Int32", "String"], "rows": [[-1, "a"]]}
    motor = {"templateRef": "Motor", "isDefinition": False, "metrics": [{"name": "rpm", "type": "Int16", "value": -2}]}
    level = {"alias": 1, "type": "Int32"}
    with closing(EdgeNode("npm", broker, "rich")) as edge:
        nested = {"name": "T", "type": "DataSet", "value": table}, {"name": "M", "type": "Template", "value": motor}
        edge.send("Birth", None, level | {"name": "Tank #1/a+b", "value": 0}, *nested, algorithm="GZIP")
        bad = {"properties": {"Quality": {"type": "Int32", "value": 0}}}
        edge.send("Data", None, level | bad | {"value": 7}, algorithm="DEFLATE")
        edge.send("Data", None, level | {"value": 3, "isHistorical": True, "timestamp": 1000})
        until(lambda: readings(broker, group="rich", value=3, historical=True, timestamp=1000), "decoded", LIMIT_S)
        alter(broker, METRICS, {"mqtt.retained": "last-value"})
        prefix = f"{METRICS}/rich/npm//"
        last = {topic.removeprefix(prefix): json.loads(text) for topic, text in retained(broker, prefix + "#").items()}
    assert {name: (one["value"], one["quality"]) for name, one in last.items()} == {
        "Tank %231/a%2Bb": (7, "bad"),
        "T": ({"columns": ["n", "s"], "rows": [[-1, "a"]]}, "good"),
        "M": ({"template": "Motor", "metrics": {"rpm": -2}}, "good"),
        "M/rpm": (-2, "good"),
        "bdSeq": (0, "good"),
    }


def test_a_bad_birth_and_a_forged_certificate_give_no_name(broker, devices):
    client = devices().start()
    client.publish(f"{CERTIFICATES}spBv1.0/bad/NBIRTH/edge", birth("Forged"), retain=True)
    publish(broker, 1, "Old", 2, group="bad")
    client.publish("spBv1.0/bad/NBIRTH/edge", b"\xff")
    publish(broker, 3, "New", 4, group="bad")
    expect_names(broker, {2: "Old", 4: "New"}, group="bad")
    assert names_in_tools(Api(broker), "spBv1.0/bad/NDATA/#") == {1: "alias 1", 2: "Old", 3: "alias 1", 4: "New"}
    assert [broker.metric(SKIPPED, reason=reason) for reason in ("bad_payload", "unknown_alias")] == [1, 2]


def test_last_values_outlast_a_partial_template_but_not_a_rebirth_without_them(broker):
    def motor(**values):
        members = [{"name": name, "type": "Int32", "value": value} for name, value in values.items()]
        return {"name": "M", "type": "Template", "value": {"templateRef": "Motor", "metrics": members}}

    def last():
        found = readings(broker, group="parts", type="Int32")
        return {one["name"]: one["value"] or one["quality"] for one in found}

    with closing(EdgeNode("npm", broker, "parts")) as edge:
        edge.send("Birth", None, motor(rpm=1, amp=2))
        edge.send("Data", None, motor(rpm=9))
        until(lambda: last() == {"M/rpm": 9, "M/amp": 2}, "both members have values", LIMIT_S)
        edge.send("Birth", None, motor(rpm=3))
        until(lambda: last() == {"M/rpm": 3, "M/amp": "stale"}, "the omitted member is stale", LIMIT_S)


def test_the_tools_use_no_birth_that_has_ended(make_broker):
    def bd_seq(number):
        return field(2, field(1, b"bdSeq") + bytes([0x58, number]))

    historical = head(1, 11) + field(2, b"\x10\x01\x28\x01\x50\x07")
    steps = {
        "produced": [("NDATA", data(1))],
        "dead": [("NDEATH", bd_seq(0)), ("NDATA", data(2)), ("NDEATH", bd_seq(1)), ("NDATA", data(3))],
        "restarted": [("NDATA", head(seq, 10 + value) + data(value)) for seq, value in ((1, 4), (1, 5), (2, 6))],
        "skipped": [("NDATA", head(seq, 10 + value) + data(value)) for seq, value in ((1, 8), (3, 9), (4, 10))],
        "resent": [("NDATA", historical), ("NBIRTH", head(0, 20) + birth("New")), ("NDATA", historical)],
    }
    target = make_broker("sparkplug-ended")
    with device(target) as client:
        for edge in steps:
            client.publish(f"spBv1.0/g/NBIRTH/{edge}", head(0, 10) + birth("Old") + bd_seq(1))
        producer = Producer({"bootstrap.servers": target.bootstrap})
        producer.produce(SOURCE, birth("New"), "g/NBIRTH/produced")
        assert producer.flush(LIMIT_S) == 0
        for edge, messages in steps.items():
            for kind, payload in messages:
                client.publish(f"spBv1.0/g/{kind}/{edge}", payload)
    names = {1: "New", 2: "Old", 3: "alias 1", 4: "Old", 5: "alias 1", 6: "alias 1"}
    names |= {8: "Old", 9: "alias 1", 10: "alias 1"}
    for direction in ("forward", "backward"):
        assert names_in_tools(Api(target), ALL_DATA, direction=direction, limit=1) == names
    resent = Api(target).records(filter="spBv1.0/g/NDATA/resent", decode="all")
    shown = [json.loads(record["decoded"]["json"]["text"])["earlier"] for record in resent]
    assert shown == [{"Old": [7]}, {"alias 1": [7]}]
    target.stop()


@pytest.mark.parametrize("distance", [0, 6000])
def test_the_tools_tell_a_step_of_the_clock_from_a_repeat(broker, distance):
    """Other records, `distance` at a time, separate the births, the data and the step."""
    group, producer = f"clock{distance}", Producer({"bootstrap.servers": broker.bootstrap})
    received_ms = int(time.time() * 1000)

    def send(edge, kind, seq, time_ms, metrics, later_ms=0):
        payload = bytes([0x18, seq, 0x08, time_ms]) + metrics
        producer.produce(SOURCE, payload, f"{group}/{kind}/{edge}", partition=0, timestamp=received_ms + later_ms)

    def separate():
        for _ in range(distance):
            producer.produce(SOURCE, b"", "STATE/host", partition=0)

    publish(broker, group=group)
    for edge in ("repeated", "twice", "reset"):
        send(edge, "NBIRTH", 0, 10, birth("Old"))
        send(edge, "NDATA", 1, 11, data(1))
    send("reset", "NDATA", 2, 60, data(4))
    send("stepped", "NBIRTH", 0, 10, birth("Flow"))
    separate()
    send("repeated", "NBIRTH", 0, 100, birth("New"))
    send("twice", "NBIRTH", 0, 50, birth("New"))
    send("twice", "NBIRTH", 0, 100, birth("New"))
    send("reset", "NBIRTH", 0, 30, birth("New"))
    send("stepped", "NBIRTH", 0, 100, birth("Flow"))
    separate()
    send("repeated", "NDATA", 1, 11, data(1))
    send("twice", "NDATA", 1, 11, data(1))
    send("reset", "NDATA", 1, 40, data(5), later_ms=10)
    send("stepped", "NDATA", 1, 20, data(2))
    separate()
    send("reset", "NDATA", 2, 70, data(6), later_ms=40)
    send("reset", "NDATA", 2, 60, data(4))
    send("stepped", "NDATA", 2, 22, data(3))
    assert producer.flush(LIMIT_S) == 0
    expect_names(broker, {2: "Flow", 3: "Flow"}, group=group, node="stepped")
    for direction in ("forward", "backward"):
        shown = names_in_tools(Api(broker), f"spBv1.0/{group}/NDATA/stepped", direction=direction, limit=1)
        assert shown == {2: "Flow", 3: "Flow"}

    def last_names(edge, count):
        topic = f"spBv1.0/{group}/NDATA/{edge}"
        return names_in_tools(Api(broker), topic, offset=Api(broker).records(filter=topic)[-count]["offset"])

    shown = [last_names("repeated", 1), last_names("twice", 1), last_names("reset", 3)]
    assert shown == [{1: "alias 1"}, {1: "alias 1"}, {4: "alias 1", 5: "New", 6: "New"}]
    expect_names(broker, {1: "Old", 4: "Old", 5: "New", 6: "New"}, group=group, node="reset")


def test_a_small_payload_yields_a_bounded_output_and_the_rest_is_counted(make_broker):
    target, name, count = make_broker("sparkplug-expansion", DECODER), "n" * 5000, 400
    packed = field(4, b"SPBV1.0_COMPRESSED") + field(5, zlib.compress(data(1) * count))
    publish(target, name)
    with device(target) as client:
        client.publish("spBv1.0/g/NDATA/edge", packed)
    publish(target, 2)
    # A record has the name twice, and a little more, so 1 MiB holds 103 of them.
    target.wait_metric(1 + 103 + 1, "mainstem_mqtt_sparkplug_metrics_total")
    assert target.metric(SKIPPED, reason="too_large") == count - 103
    target.stop()


def test_expanded_bytes_end_a_page_and_no_record_is_skipped(broker, devices):
    client, topic, values = devices().start(), "spBv1.0/packed/NDATA/edge", range(1, 9)
    publish(broker, "Flow", group="packed")
    for value in values:
        body = zlib.compress(data(value) + field(6, bytes(2 << 20)))
        client.client.publish(topic, field(4, b"SPBV1.0_COMPRESSED") + field(5, body), 1)
    expect_names(broker, dict.fromkeys(values, "Flow"), group="packed")
    assert 0 < len(Api(broker).get("/records", filter=topic, decode="all")["items"]) < len(values)
    for direction in ("forward", "backward"):
        assert sorted(names_in_tools(Api(broker), topic, direction=direction)) == list(values)


def test_the_tools_search_and_plot_by_name_without_set_up(make_broker):
    plain = make_broker("sparkplug-plain", QUICK)
    publish(plain, "Flow", 10, 30, "Motor/Temp.1", 90, "Flow", 50)
    cli, where = CommandLine(plain), ("--filter", ALL_DATA)
    found = cli.text("topic", "search", *where, "--where", "metrics.Flow>20", "--fields", "metrics.Flow", "--csv")
    assert sorted(row["metrics.Flow"] for row in csv.DictReader(found.splitlines())) == ["30", "50"]
    assert "=90" in cli.text("topic", "plot", *where, "--field", "metrics.Motor/Temp.1")
    assert '{"metrics":{"Flow":10}}' in cli.text("topic", "consume", *where, "--decode", "auto")
    assert "metrics" in cli.text("mqtt", "retained", "show", f"{CERTIFICATES}spBv1.0/g/NBIRTH/edge", "--decode")
    names = {10: "Flow", 30: "Flow", 90: "Motor/Temp.1", 50: "Flow"}
    assert names_in_tools(Api(plain), ALL_DATA, direction="backward", limit=1) == names

    # The certificate stays, but the deleted messages may have had the gap of a lost rebirth.
    expire(plain)
    publish(plain, 60)
    assert names_in_tools(Api(plain), ALL_DATA) == {60: "alias 1"}
    switch_decoder(plain, METRICS)
    publish(plain, "Level", 70)
    expect_names(plain, {70: "Level"})
    plain.stop()


def test_names_survive_killed_leaders_retention_and_a_rebirth_while_the_decoder_is_behind(make_cluster, end_cluster):
    cluster = make_cluster("sparkplug", 3, SETTINGS)
    gateways = Gateways(cluster)
    with ExitStack() as stack:
        stack.callback(gateways.kill)
        gateway = gateways.add()
        # The decoder cannot go on while the only replica of its output is down.
        cluster.create_topic(METRICS, 1, replicas=1)
        cluster.create_topic(SOURCE, 1)
        host = stack.enter_context(device(gateway))
        host.subscribe(f"{CERTIFICATES}#")
        edges = [stack.enter_context(closing(EdgeNode(library, gateway, "plant"))) for library in LIBRARIES]
        names = {}

        def report(**values):
            for edge in edges:
                edge.report(*values.values())
            names.update({value: name for name, value in values.items()})

        def check():
            for library in LIBRARIES:
                expect_names(gateway, names, node=library)

        def kill_leader(topic):
            victim = until(lambda: cluster.nodes.get(cluster.topic(topic)[0].leader), "a leader", LIMIT_S)
            victim.kill()
            until(lambda: cluster.topic(SOURCE)[0].leader not in (victim.number, -1), "a fail-over", LIMIT_S)
            return victim

        for edge in edges:
            edge.be_born("Flow", "Level")
        host.expect(4, LIMIT_S)
        victim = kill_leader(SOURCE)
        report(Flow=-1, Level=-2)
        victim.start()
        check()
        cluster.wait_whole(SOURCE)
        wait_checkpoint(gateway)
        expire(gateway)

        decoder = cluster.nodes[cluster.topic("__mqtt_sparkplug")[0].leader]
        victim = kill_leader(METRICS)
        report(Flow=-3, Level=-4)
        for edge in edges:
            edge.be_born("Level", "Flow")
        report(Level=-5, Flow=-6)
        host.expect(4, LIMIT_S)
        until(lambda: len(stored(gateway, SOURCE)) == 8, "all messages are stored", LIMIT_S)
        # The next decoder begins behind the new certificates, and the first births are gone.
        decoder.kill()
        for down in {victim, decoder}:
            down.launch()
        for down in {victim, decoder}:
            down.wait_ready()
        check()
        shown = names_in_tools(Api(gateway), "spBv1.0/+/DDATA/npm/#")
        assert shown == {-3: "alias 0", -4: "alias 1", -5: "Level", -6: "Flow"}
    end_cluster(cluster)


def test_aliases_are_unknown_after_retention_took_unread_records(make_broker):
    target = make_broker("sparkplug-retention", SETTINGS)
    publish(target, "Old", 1)
    expect_names(target, {1: "Old"})
    wait_checkpoint(target)
    switch_decoder(target, "")
    publish(target, "Unread")
    expire(target)
    publish(target, 2, "New", 3)
    switch_decoder(target, METRICS)
    expect_names(target, {1: "Old", 3: "New"})
    target.stop()


def test_aliases_are_unknown_after_the_disk_share_took_a_birth_from_the_middle(node):  # noqa: F811
    switch_decoder(node, METRICS)
    publish(node, "Old", 1)
    expect_names(node, {1: "Old"})
    wait_checkpoint(node)
    switch_decoder(node, "")
    publish(node, "Thinned", qos=0)
    publish(node, 2, "New", 3)
    publish(node, *(random.randbytes(100_000) for _ in range(50)), qos=0)
    until(lambda: node.metric(DELETED) > 0, "the share deletes", LIMIT_S)
    assert names_in_tools(Api(node), ALL_DATA)[2] == "alias 1"
    switch_decoder(node, METRICS)
    expect_names(node, {1: "Old", 3: "New"})


def test_aliases_are_unknown_after_the_gap_of_a_power_cut(make_cluster, end_cluster):
    cluster = make_cluster("sparkplug-power", 1, SETTINGS, disks=True)
    target = cluster.nodes[1]
    publish(target, "Old")
    with device(target) as client:
        # Only a QoS 0 message that no acknowledged one follows has its sync deferred.
        client.publish("spBv1.0/g/NDATA/edge", data(1), qos=0)
        expect_names(target, {1: "Old"})
    wait_checkpoint(target)
    cluster.cut_power([target])
    assert list(retained(target.start(), "$sparkplug/#").values()) == [birth("Old").decode()]
    publish(target, 2, "New", 3)
    assert stored(target, SOURCE)[-1]["offset"] > 100
    expect_names(target, {1: "Old", 3: "New"})
    assert names_in_tools(Api(target), ALL_DATA) == {1: "Old", 2: "alias 1", 3: "New"}
    end_cluster(cluster)


def test_a_birth_that_a_route_has_sent_elsewhere_ends_the_former_names(make_broker):
    target = make_broker("sparkplug-routes", SETTINGS)
    cli, add = CommandLine(target), ("mqtt", "route", "add", "--from-now", "--filter")
    whole = "spBv1.0/{group}/+/{node}/#"
    publish(target, "First", 1)
    expect_names(target, {1: "First"})
    assert cli.run(*add, whole, "--topic", "plants", "--key", "{group}/{node}", "--partitions", 4).stderr == b""
    publish(target, "Routed", 2)
    expect_names(target, {1: "First", 2: "Routed"})
    cli.run("mqtt", "route", "remove", "--filter", whole)
    publish(target, 3, "Back", 4)
    names = {1: "First", 2: "Routed", 4: "Back"}
    expect_names(target, names)
    assert names_in_tools(Api(target), ALL_DATA) == names | {3: "alias 1"}

    assert b"edge node" in cli.run(*add, "spBv1.0/+/NBIRTH/+", "--topic", "births").stderr
    publish(target, "Split", 5)
    target.wait_metric(2, SKIPPED, reason="unknown_alias")
    expect_names(target, names)
    assert names_in_tools(Api(target), ALL_DATA)[5] == "alias 1"
    assert list(retained(target, "$sparkplug/#").values()) == [birth("Split").decode()]
    target.stop()


def test_repacked_tiered_and_restored_history_has_its_names(make_broker, make_store):
    source = make_broker("sparkplug-history", make_store("sparkplug-tier").settings() | QUICK)
    tier.create_topic(source, SOURCE, config={"segment.bytes": "65536", "mqtt.history.compression": "gzip"})
    filler = [b"x" * 500] * 130
    publish(source, "Old", *filler, 1, "New", *filler, 2)
    names, url = {1: "Old", 2: "New"}, f"file://{make_store('sparkplug-backup').root}"
    until(lambda: Api(source).get("/topics/show", name=SOURCE)["size_bytes"] < 100_000, "repacking", LIMIT_S)
    ask(source, "backup", "--to", url)
    alter(source, SOURCE, tier.TOPIC)
    tier.wait_dropped(source, SOURCE)
    switch_decoder(source, METRICS)
    restored = make_broker("sparkplug-restored", DECODER)
    ask(restored, "restore", "--from", url)
    for target in (source, restored):
        expect_names(target, names)
        assert names_in_tools(Api(target), ALL_DATA) == names
        assert list(retained(target, "$sparkplug/#").values()) == [birth("New").decode()]
        publish(target, "Next", 3)
        expect_names(target, names | {3: "Next"})
        target.stop()


@pytest.mark.parametrize("kind", ["mqtt", "kafka"])
def test_a_centre_decodes_what_a_link_brings(make_broker, kind):
    site, centre = make_broker(f"sparkplug-site-{kind}"), make_broker(f"sparkplug-centre-{kind}", DECODER)
    tier.create_topic(centre, SOURCE, config={})
    publish(site, "Old", 1, "New", 2, qos=0)
    url, selected = f"{kind}://{centre.host}:{centre.ports[kind]}", SOURCE if kind == "kafka" else "spBv1.0/#"
    CommandLine(site).run("link", "add", "up", "--url", url, "--out", selected, "--from", "earliest")
    expect_names(centre, {1: "Old", 2: "New"})
    assert names_in_tools(Api(centre), ALL_DATA) == {1: "Old", 2: "New"}
    assert list(retained(centre, "$sparkplug/#").values()) == ([birth("New").decode()] if kind == "mqtt" else [])
    site.stop()
    centre.stop()
