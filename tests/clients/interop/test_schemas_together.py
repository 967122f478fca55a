"""Schemas with storage, backups, links, a cluster, ACLs and the console."""

import json
import random
import struct

import pytest
from playwright.sync_api import expect

from harness import disk, srfake, tier
from harness.api import Api, to_binary
from harness.broker import Broker
from harness.browser import NARROW, WIDE
from harness.device import Device
from harness.gateways import Gateways
from harness.kafka_link import linked
from harness.mqtt_link import device
from harness.operations import ask
from harness.records import Message
from harness.schemas import BAD, LIMIT_S, READING, dead_letters, frame, reading, set_schema, values
from harness.secured import basic
from harness.tier_objects import alter
from harness.wait import until

PREFIXED = "mainstem_schema_prefixed_records_total"


@pytest.fixture(scope="module")
def registry():
    with srfake.running() as url:
        yield {"schema.registry.url": url}


@pytest.fixture(scope="module")
def framer(make_broker, registry):
    node = make_broker("framed-prefixes", {**registry, "mqtt.emqx.topics": "true", "num.partitions": 1})
    yield node
    node.stop()


def with_id(schema_id, rest):
    return struct.pack(">bI", 0, schema_id) + rest


def decoded(node, topic, **search):
    found = [record.get("decoded") for record in Api(node).records(topic=topic, decode="all", **search)]
    return [one and json.loads(one["json"]["text"]) for one in found]


def set_avro(node, topic, **options):
    fields = [{"name": name, "type": "int"} for name in ("low", "high")]
    file = {"name": "range.avsc", "text": json.dumps({"type": "record", "name": "Range", "fields": fields})}
    Api(node).post_status("/topics/create", name=topic)
    return Api(node).post("/schemas/set", topic=topic, source={"files": [file]}, **options)


def publish(node, topic, *payloads, **options):
    with device(node) as sender:
        for payload in payloads:
            assert sender.publish(topic, payload, **options) == 0


def expect_replay(node, topic, *payloads):
    with device(node) as reader:
        # paho holds a QoS 2 message back until PUBREL, so one of QoS 1 would overtake it.
        reader.subscribe(f"$replay/earliest/{topic}", qos=1)
        reader.expect_payloads(*payloads, limit_s=LIMIT_S)


def test_a_device_gets_a_command_whole_or_unchanged_under_any_id(framer):
    own, command = frame(framer, "commands")[:5], reading(7, b"abc")
    stripped = [own + command, with_id(9000, b"\0" + command)]
    kept = [with_id(9000, rest) for rest in (command, b"\0\x48\x01", b"\x02\x02" + command, b"\0" + BAD)]
    counted = framer.metric(PREFIXED)
    tier.produce(framer, "commands", [*stripped, *kept, command, with_id(9000, b"\0")])
    # This batch is too large to be rebuilt on the connection's task.
    large = reading(8, b"x" * 200_000)
    tier.produce(framer, "commands", [with_id(9000, b"\0" + large)], **{"compression.type": "zstd"})
    expect_replay(framer, "commands/#", command, command, *kept, command, b"", large)
    assert framer.metric(PREFIXED) == counted + len(kept)
    assert decoded(framer, "commands")[0] == {"number": 7, "filling": "YWJj"}


def test_an_empty_message_is_a_reading_unless_it_deletes(framer):
    configs = {"zero": {}, "zero-last": {"mqtt.retained": "last-value"}}
    configs["zero-compact"] = {"cleanup.policy": "compact", "mqtt.access": "both"}
    for topic, config in configs.items():
        Api(framer).post("/topics/create", name=topic, configs=config)
        prefix = frame(framer, topic)
        publish(framer, f"{topic}/1", b"")
        assert values(framer, topic) == [None if config else prefix]
    publish(framer, "zero/1", b"", retain=True)
    Api(framer).post("/mqtt/publish", topic="zero/1", payload={"encode": "{}"}, qos=1)
    publish(framer, "$delayed/1/zero/1", b"")
    until(lambda: len(values(framer, "zero")) == 4, "the delayed message", LIMIT_S)
    for topic, qos in (("zero/1", 1), ("zero/1", 2), ("$delayed/1/zero/1", 1)):
        Device(framer).start(will=Message(topic, b"", qos)).drop()
    until(lambda: len(values(framer, "zero")) == 7, "the wills", LIMIT_S)
    assert values(framer, "zero") == [prefix, None, prefix, prefix, None, None, None]
    assert decoded(framer, "zero", where="number<5") == [{"number": 0, "filling": ""}] * 3
    expect_replay(framer, "zero/#", *[b""] * 7)


def test_a_schema_that_a_header_names_is_not_the_topics(framer):
    set_avro(framer, "named")
    header = ["__value_schema_id", to_binary(b"\1" + bytes(16))]
    records = [{"value": to_binary(bytes([100, 2])), "headers": headers} for headers in ([], [header])]
    Api(framer).post("/records/produce", topic="named", records=records)
    assert decoded(framer, "named") == [{"low": 50, "high": 1}, None]


def test_marks_and_schemas_survive_repacking_tiering_and_a_restore(make_broker, make_store, registry):
    settings = {**make_store("framed-tier").settings(), "log.cleaner.backoff.ms": 100, "mainstem.flush": "os"}
    node, url = make_broker("framed-old", {**registry, **settings}), f"file://{make_store('framed-backup').root}"
    tier.create_topic(node, "kept", config={"segment.bytes": "16384", "mqtt.history.compression": "gzip"})
    prefix = frame(node, "kept")
    payloads = [reading(number, b"x" * 500) for number in range(100)]
    tier.produce(node, "kept", [prefix + payloads[0]])
    publish(node, "kept/1", *payloads[1:], BAD)
    until(lambda: node.metric("mainstem_compaction_repack_segments_total"), "a repacked segment", LIMIT_S)
    alter(node, "kept", tier.TOPIC)
    tier.wait_dropped(node, "kept", 50)
    expect_replay(node, "kept/#", *payloads)
    schema = Api(node).get("/schemas/show", topic="kept")
    ask(node, "backup", "--to", url)
    node.stop()

    # The new node knows no registry.
    restored = make_broker("framed-new")
    ask(restored, "restore", "--from", url)
    assert Api(restored).get("/schemas/show", topic="kept") == schema
    publish(restored, "kept/1", reading(100), BAD)
    Api(restored).post("/schemas/remove", topic="kept")
    expect_replay(restored, "kept/#", *payloads, reading(100))
    assert values(restored, "kept") == [prefix + one for one in (*payloads, reading(100))]
    assert len(dead_letters(restored, "kept")) == 2
    restored.stop()


def test_the_disk_share_bounds_dead_letters_and_keeps_marks(tmp_path, registry):
    if why := disk.unavailable():
        pytest.skip(why)
    volume = disk.Disk(tmp_path, size=256 << 20)
    settings = {"mqtt.created.topics.disk.percent": 1, "log.retention.check.interval.ms": 100}
    node = Broker(tmp_path / "node", {**registry, **settings, "mainstem.journal.bytes": 0})
    node.data_dir = volume.root / "data"
    try:
        publish(node.start(), "thin/first", reading(0))
        frame(node, "thin")
        with device(node) as sender:
            for number in range(8):
                sender.publish("thin/bulk", reading(number, random.randbytes(500_000)), qos=0)
                sender.publish("thin/kept", reading(number))
                sender.publish("thin/bad", BAD + random.randbytes(500_000))
        until(lambda: len(dead_letters(node, "thin")) < 8, "old dead letters go", LIMIT_S, 0.5)
        until(lambda: len(Api(node).records(filter="thin/bulk")) < 8, "old QoS 0 records go", LIMIT_S, 0.5)
        expect_replay(node, "thin/kept", *map(reading, range(8)))
    finally:
        node.kill()
        volume.close()


def test_mqtt_links_carry_bare_payloads_and_kafka_links_framed_ones(make_broker, registry):
    edge, centre = make_broker("framed-edge", registry), make_broker("framed-centre")
    for topic in ("mqtt-out", "mqtt-in", "kafka-out", "kafka-in"):
        prefix = frame(edge, topic)
        Api(centre).post("/topics/create", name=topic, partitions=1)
    mqtt = ["--url", f"mqtt://{centre.host}:{centre.mqtt_port}", "--out", "mqtt-out/#", "--in", "mqtt-in/#"]
    kafka = ["--url", f"kafka://{centre.bootstrap}", "--out", "kafka-out", "--in", "kafka-in", "--from", "earliest"]
    with linked(edge, "mqtt", *mqtt), linked(edge, "kafka", *kafka):
        until(lambda: Api(centre).items("/mqtt/subscriptions"), "the link has subscribed", LIMIT_S)
        publish(edge, "mqtt-out/1", reading(1))
        publish(edge, "kafka-out/1", reading(2))
        publish(centre, "mqtt-in/1", BAD, reading(3))
        tier.produce(centre, "kafka-in", [prefix + reading(4)])
        expect_replay(centre, "mqtt-out/#", reading(1))
        expect_replay(centre, "kafka-out/#", prefix + reading(2))
        for topic, number in (("mqtt-in", 3), ("kafka-in", 4)):
            expect_replay(edge, f"{topic}/#", reading(number))
            assert values(edge, topic) == [prefix + reading(number)]
        large = reading(6, b"x" * 100_000)
        tier.produce(centre, "kafka-in", [with_id(9000, b"\0" + one) for one in (reading(5), large)])
        expect_replay(edge, "kafka-in/#", reading(4), reading(5), large)
        until(lambda: values(edge, "mqtt-in.invalid") == [BAD], "the dead letter", LIMIT_S)
    edge.stop()
    centre.stop()


def test_gateways_and_a_new_leader_frame_while_the_registry_is_down(make_cluster, end_cluster):
    with srfake.running() as url:
        cluster = make_cluster("framed-cluster", 3, {"schema.registry.url": url})
        cluster.create_topic("plant", 1)
        prefix = frame(cluster.nodes[1], "plant")
    with Gateways(cluster) as gateways:
        gateway = gateways.add()
        assert Api(gateway).post_status("/schemas/set", topic="plant", source={"subject": "plant-value"}) == 503
        publish(gateway, "plant/1", reading(1), BAD, qos=2)
        tier.produce(gateways, "plant", [prefix + reading(2)])
        leader = cluster.nodes[cluster.topic("plant")[0].leader]
        dying = Device(leader, "dying").start(will=Message("plant/will", reading(3), 2, True))
        leader.kill()
        dying.drop()
        leader.start()
        cluster.replicas["plant.invalid"] = 3
        for topic in ("plant", "plant.invalid"):
            cluster.wait_whole(topic)
        until(lambda: Api(gateway).items("/mqtt/retained"), "the will", LIMIT_S)
        publish(leader, "plant/1", reading(4), BAD, qos=2)
        payloads = [reading(number) for number in (1, 2, 3, 4)]
        for node in (gateway, *cluster.nodes.values()):
            expect_replay(node, "plant/#", *payloads)
        assert values(gateways, "plant") == [prefix + one for one in payloads]
        assert values(cluster, "plant.invalid") == [BAD, BAD]
    end_cluster(cluster)


def test_schemas_need_their_rights_and_dead_letters_those_of_the_original(secured):
    admin, user = Api(secured), Api(secured, basic("ann", secured.add_user("ann")))
    admin.post("/mqtt/routes/add", filter="site/#", topic="guarded")
    set_schema(secured, "guarded", on_invalid="dead-letter")
    admin.post("/mqtt/publish", topic="site/secret", payload={"text": BAD.decode()})
    secured.allow("User:ann", "describe,alter", "--cluster")
    assert (user.get("/schemas"), user.get_status("/schemas/show", topic="guarded")) == ([], 403)
    secured.allow("User:ann", "describe-configs", "--topic", "guarded")
    assert user.get("/schemas/show", topic="guarded")["dead_letter_topic"] is None
    assert [user.post_status(f"/schemas/{verb}", topic="guarded") for verb in ("set", "remove")] == [403, 403]
    assert user.post_status("/schemas/check", topic="guarded", limit=1) == 403

    for topic, status in (("guarded.invalid", 403), ("guarded", 200)):
        secured.allow("User:ann", "read", "--topic", topic)
        assert user.get_status("/records", topic="guarded.invalid") == status
    secured.deny("User:ann", "read", "--mqtt", "site/secret")
    assert user.get_status("/records", topic="guarded.invalid") == 403
    admin.post("/mqtt/routes/remove", filter="site/#")
    admin.post("/topics/delete", name="guarded")
    assert user.get_status("/records", topic="guarded.invalid") == 403
    admin.post("/topics/alter", name="guarded.invalid", set={"mqtt.access": "both"})
    assert admin.records(filter="#") == []


@pytest.mark.parametrize("size", [WIDE, NARROW], ids=["wide", "narrow"])
def test_the_console_sets_a_schema_and_lists_invalid_messages(visit, broker, devices, tmp_path, size):
    topic, console, sender = f"shown-{size[0]}", visit(broker, size), devices("<b>pump</b>").start()
    sender.publish(f"{topic}/1", BAD)
    (tmp_path / "reading.proto").write_text(READING)
    (tmp_path / "outer.proto").write_text('syntax = "proto3";\nimport "a/reading.proto";\nmessage O { Reading r = 1; }')
    console.open("/topics/show", name=topic, tab="schema")
    console.press("Set schema")
    console.dialog.get_by_label("Schema file").set_input_files(tmp_path / "outer.proto")
    console.dialog.get_by_label("Imported files").set_input_files(tmp_path / "reading.proto")
    console.look(f"schema-set-{size[0]}")
    console.submit("Set", {"Invalid messages": "Moved to the dead-letter topic"})
    expect(console.dialog).to_contain_text("1 of the newest 1 records are MQTT messages that do not fit")
    console.submit("Done")
    expect(console.fact("Format")).to_have_text("Protobuf")
    sender.publish(f"{topic}/1", BAD)
    console.press("Check records")
    console.submit("Check")
    expect(console.dialog).to_contain_text("Invalid: 1 of all 1 record.")
    console.submit("Done")
    (example,) = Api(broker).post("/schemas/check", topic=topic, limit=1)["examples"]
    expect(console.row("Invalid messages", "<b>pump</b>")).to_contain_text(example["error"])
    console.look(f"schema-{size[0]}")
    console.press("Remove schema")
    console.submit("Remove")
    expect(console.page.get_by_text("No schema")).to_be_visible()


def test_checking_a_subject_needs_the_right_to_set_it(secured):
    user = Api(secured, basic("bea", secured.add_user("bea")))
    set_schema(secured, "probed")
    secured.allow("User:bea", "describe,alter", "--cluster")
    secured.allow("User:bea", "read,describe-configs", "--topic", "probed")
    assert user.post_status("/schemas/check", topic="probed", limit=1) == 200
    assert user.post_status("/schemas/check", topic="probed", limit=1, source={"subject": "other"}) == 403


def test_a_warning_tells_nothing_of_records_without_read(secured):
    user = Api(secured, basic("cy", secured.add_user("cy")))
    set_schema(secured, "unread")
    Api(secured).post("/mqtt/publish", topic="unread/secret", payload={"text": BAD.decode()}, qos=1)
    secured.allow("User:cy", "describe,alter", "--cluster")
    secured.allow("User:cy", "describe,alter-configs", "--topic", "unread")
    (warning,) = user.post("/schemas/set", topic="unread", on_invalid="dead-letter")["warnings"]
    assert "needs Read" in warning and "secret" not in warning
