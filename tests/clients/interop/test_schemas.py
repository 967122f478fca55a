"""A topic's schema at one node: the commands, checking, and framing with Confluent's serializers."""

import json
import struct
from contextlib import closing

import pytest
from confluent_kafka import Producer
from confluent_kafka.schema_registry import Schema, SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONDeserializer, JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer, ProtobufSerializer
from confluent_kafka.serialization import SerializationContext
from google.protobuf import descriptor_pb2, message_factory, text_format

from harness import srfake
from harness.api import Api
from harness.command_line import CommandLine
from harness.device import V311
from harness.packet_client import PacketClient
from harness.records import Message
from harness.schemas import BAD, LIMIT_S, READING, dead_letters, frame, reading, set_schema, values
from harness.wait import until

INVALID = "mainstem_schema_invalid_messages_total"
# The second message has a longer prefix than the first.
PROTO = 'syntax = "proto3"; message Other {} message Sample { double celsius = 1; }'
DESCRIPTOR = text_format.Parse(
    """name: "sample.proto" syntax: "proto3" message_type {name: "Other"}
    message_type {name: "Sample" field {name: "celsius" number: 1 label: LABEL_OPTIONAL type: TYPE_DOUBLE}}""",
    descriptor_pb2.FileDescriptorProto(),
)
Sample = message_factory.GetMessages([DESCRIPTOR])["Sample"]
AVRO = '{"type":"record","name":"Sample","fields":[{"name":"celsius","type":"double"}]}'
JSON = '{"title":"Sample","type":"object","properties":{"celsius":{"type":"number"}},"required":["celsius"]}'
# These bytes begin with five zeros, like a prefix.
DOUBLE = struct.pack("<d", 21.5)


@pytest.fixture(scope="module")
def registry():
    with srfake.running() as url:
        yield url


@pytest.fixture(scope="module")
def broker(make_broker, registry):
    settings = {"schema.registry.url": registry, "mqtt.emqx.topics": "true", "num.partitions": 1}
    node = make_broker("schemas", settings, restartable=True)
    yield node
    node.stop()


@pytest.fixture
def cli(broker):
    return CommandLine(broker)


def produce(broker, topic, payloads, headers=None, **settings):
    producer, errors = Producer({**broker.librdkafka(), **settings}), []
    for payload in payloads:
        producer.produce(topic, payload, "app", headers=headers, on_delivery=lambda error, _: errors.append(error))
    producer.flush(LIMIT_S)
    assert errors == [None] * len(payloads)


@pytest.mark.parametrize("kind", ["proto", "avsc", "json"])
def test_confluents_serializers_and_devices_understand_each_other(broker, registry, cli, devices, tmp_path, kind):
    client, value, options = SchemaRegistryClient({"url": registry}), {"celsius": 21.5}, []
    if kind == "proto":
        text, bare, value, options = PROTO, b"\x09" + DOUBLE, Sample(celsius=21.5), ["--message", "Sample"]
        serialize, deserialize = ProtobufSerializer(Sample, client), ProtobufDeserializer(Sample)
    elif kind == "avsc":
        text, bare = AVRO, DOUBLE
        serialize, deserialize = AvroSerializer(client, AVRO), AvroDeserializer(client)
    else:
        text, bare = JSON, b'{"celsius":21.5}'
        serialize, deserialize = JSONSerializer(JSON, client), JSONDeserializer(None, schema_registry_client=client)
    file, context = tmp_path / f"sample.{kind}", SerializationContext(kind, "value")
    file.write_text(text)
    device = devices().start()
    device.publish(f"{kind}/before", bare)
    cli.run("schema", "set", kind, "--file", file, *options, "--register", "--frame")
    device.publish(f"{kind}/device", bare)
    device.publish(f"{kind}/device", b"")
    produce(broker, kind, [serialize(value, context)])
    before, *framed = values(broker, kind)
    empty = Sample() if kind == "proto" else None
    assert (before, [deserialize(one, context) for one in framed]) == (bare, [value, empty, value])
    device.subscribe(f"$replay/earliest/{kind}/#")
    device.expect_payloads(bare, bare, b"", bare)


def test_only_the_broker_marks_a_record_and_the_mark_outlives_the_schema(broker, cli, devices):
    framed = frame(broker, "elsewhere") + reading(1)
    foreign, forged = b"\0\0\0\x30\x39\0" + BAD, [("mqtt.framed", b"06")]
    device = devices().start()
    device.publish("marks/1", framed, user=(("mqtt.framed", "06"),))
    produce(broker, "marks", [framed], forged)
    assert frame(broker, "marks") + reading(1) == framed
    counted = broker.metric("mainstem_schema_unframed_records_total")
    for codec in ("none", "zstd"):
        settings = {"compression.type": codec, "enable.idempotence": True}
        produce(broker, "marks", [framed, foreign] * 20, forged, **settings)
    assert broker.metric("mainstem_schema_unframed_records_total") == counted + 40
    cli.run("schema", "remove", "marks")
    produce(broker, "marks", [framed], forged)
    broker.restart()
    reader = devices().start()
    reader.subscribe("$replay/earliest/marks/#")
    reader.expect_payloads(framed, framed, *[reading(1), foreign] * 40, framed)
    assert values(broker, "marks") == [framed, framed, *[framed, foreign] * 40, framed]
    assert cli.json("schema", "show", "elsewhere")["frame"]


def test_a_transaction_with_a_full_batch_is_marked(broker, devices):
    configs = {"max.message.bytes": "2200", "mqtt.retained": "last-value"}
    Api(broker).post("/topics/create", name="full", configs=configs)
    prefix = frame(broker, "full")
    producer = Producer({**broker.librdkafka(), "transactional.id": "full", "batch.size": 2000, "linger.ms": 100})
    producer.init_transactions(LIMIT_S)
    for number, end in ((1, producer.commit_transaction), (2, producer.abort_transaction)):
        producer.begin_transaction()
        for _ in range(200):
            producer.produce("full", prefix + reading(number), "key")
        producer.flush(LIMIT_S)
        end(LIMIT_S)
    assert values(broker, "full") == [prefix + reading(1)] * 200
    until(lambda: Api(broker).items("/mqtt/retained", filter="full/#"), "the last value", LIMIT_S)
    device = devices().start()
    device.subscribe("full/#")
    device.expect_payloads(reading(1))


def test_every_way_of_publishing_is_checked_and_every_subscriber_gets_bare_payloads(broker, cli, devices):
    cli.run("mqtt", "route", "add", "--filter", "site/{device}/#", "--topic", "ways", "--key", "{device}")
    prefix = frame(broker, "ways")
    live, member, absent = devices().start(), devices().start(), devices().start(clean=False, expiry=600)
    live.subscribe("site/#", "ways.invalid/#")
    member.subscribe("$share/workers/site/#")
    absent.subscribe("site/#")
    absent.stop()
    counted, sender = broker.metric(INVALID, action="dead-letter"), devices("sender").start()
    for payload in (reading(1), BAD):
        for qos in (0, 1, 2):
            assert sender.publish("site/a/live", payload, qos) == 0
        assert sender.publish("site/a/kept", payload, retain=True) == 0
        assert sender.publish("$delayed/1/site/a/delayed", payload) == 0
        for qos in (1, 2):
            devices(f"dying-{qos}").start(will=Message("site/a/will", payload, qos)).drop()
        done = cli.run("mqtt", "publish", "site/a/admin", "-q", 1, "--message", payload)
        assert (b"dead letter" in done.stderr) == (payload == BAD)
    until(lambda: len(dead_letters(broker, "ways")) == 8, "eight dead letters", LIMIT_S)
    senders = [("sender", name) for name in ("live", "live", "live", "kept", "delayed")]
    senders += [("dying-1", "will"), ("dying-2", "will"), ("", "admin")]
    assert sorted(dead_letters(broker, "ways")) == sorted((client, f"site/a/{name}") for client, name in senders)
    broker.wait_metric(counted + 8, INVALID, action="dead-letter")
    for subscriber in (live, member):
        subscriber.expect_payloads(*[reading(1)] * 8)
    absent.start(clean=False, expiry=600)
    until(lambda: len(absent.received) >= 7, "the messages of QoS 1 and 2")
    assert {message.payload for message in absent.take()} == {reading(1)}
    assert (values(broker, "ways"), values(broker, "ways.invalid")) == ([prefix + reading(1)] * 8, [BAD] * 8)
    sender.subscribe("site/a/kept")
    sender.expect_payloads(reading(1))
    sender.publish("site/a/kept", b"", retain=True)
    assert Api(broker).items("/mqtt/retained", filter="site/#") == []


@pytest.mark.parametrize("action", ["count", "dead-letter"])
def test_a_burst_keeps_its_order_around_invalid_messages(broker, action):
    set_schema(broker, action, on_invalid=action)
    prefix = frame(broker, action) if action == "dead-letter" else b""
    counted = broker.metric(INVALID, action=action)
    payloads = [reading(number) if number % 10 > 1 else BAD for number in range(60)]
    with closing(PacketClient(broker.mqtt_addresses()[0], "burst")) as client:
        client.send(b"".join(client.publish_packet(f"{action}/1", one, number=n) for n, one in enumerate(payloads, 1)))
        client.expect_answers(4, range(1, 61))
    assert values(broker, action) == [prefix + one for one in payloads if one != BAD or action == "count"]
    assert broker.metric(INVALID, action=action) == counted + 12


def test_reject_answers_with_a_code_and_stores_nothing(broker, cli, devices):
    set_schema(broker, "strict")
    assert "MQTT 3" in cli.error("schema", "set", "strict", "--on-invalid", "reject", code=0)
    device, old = devices().start(), devices(version=V311).start()
    assert [device.publish(topic, BAD) for topic in ("strict/1", "$delayed/1/strict/1")] == [0x99, 0x99]
    device.publish("strict/1", BAD, qos=2)
    old.send(Message("strict/1", BAD, 1))
    old.wait_closed()
    assert "schema of strict" in cli.error("mqtt", "publish", "strict/1", "--message", BAD)
    assert device.publish("strict/1", reading(1), qos=2) == 0
    assert (values(broker, "strict"), broker.metric(INVALID, action="reject")) == ([reading(1)], 5)


def test_a_payload_gets_the_newest_of_eight_versions_that_fits(broker, registry, cli, devices):
    client, ids = SchemaRegistryClient({"url": registry}), {}
    cli.run("topic", "create", "aged")
    for number in range(1, 10):
        ids[number] = client.register_schema("aged", Schema(json.dumps({"enum": [0, number]}), "JSON"))
    for number in [*ids, 9]:
        cli.run("schema", "set", "aged", "--subject", "aged", "--version", number, *["--frame"] * (number == 1))
    assert [one["version"] for one in cli.json("schema", "show", "aged")["versions"]] == list(range(9, 1, -1))
    device = devices("old").start()
    for payload in (b"0", b"1", b"2"):
        device.publish("aged/1", payload)
    assert values(broker, "aged") == [struct.pack(">bI", 0, ids[9]) + b"0", struct.pack(">bI", 0, ids[2]) + b"2"]
    assert dead_letters(broker, "aged") == [("old", "aged/1")]


def test_check_names_invalid_records_and_imports_travel_through_the_registry(broker, cli, devices, tmp_path):
    (tmp_path / "shared" / "units").mkdir(parents=True)
    (tmp_path / "shared" / "units" / "reading.proto").write_text(READING)
    file = tmp_path / "outer.proto"
    file.write_text('syntax = "proto3"; import "units/reading.proto"; message Outer { Reading inner = 1; }')
    source, valid = ["--file", file, "--include", tmp_path / "shared"], b"\x0a\x02" + reading(1)
    device = devices("tried").start()
    device.publish("tried/1", BAD)
    assert "--include" in cli.error("schema", "check", "tried", "--file", file)
    example, total = cli.run("schema", "check", "tried", *source, code=3).stdout.decode().splitlines()
    assert "offset=0 mqtt_topic=tried/1 client_id=tried error=" in example
    assert total == "checked=1 invalid=1 complete=true"
    assert "has no schema" in cli.error("schema", "show", "tried")
    cli.run("schema", "set", "tried", *source, "--register", "--frame")
    device.publish("tried/1", valid)
    newest = cli.text("schema", "check", "tried", "--subject", "tried-value", "--limit", 1)
    assert newest == "checked=1 invalid=0 complete=false\n"
    assert "units/reading.proto:" in cli.text("schema", "show", "tried")


def test_a_bad_change_is_explained_and_changes_nothing(broker, cli, tmp_path):
    set_schema(broker, "kept")
    cli.run("topic", "create", "kept.invalid")
    before = cli.json("schema", "list")
    (tmp_path / "broken.proto").write_text('syntax = "proto3";\nmessage Reading {\n  Missing field = 1;\n}')
    (tmp_path / "other.avsc").write_text(AVRO)
    for options, text in (
        (["--file", tmp_path / "broken.proto"], "broken.proto:3"),
        (["--file", tmp_path / "other.avsc"], "another format"),
        (["--subject", "missing"], "404"),
        (["--frame"], "needs a registry's id"),
        (["--frame", "--on-invalid", "count"], "dead-letter or reject"),
        (["--on-invalid", "dead-letter"], "'kept.invalid'"),
    ):
        assert text in cli.error("schema", "set", "kept", *options)
    assert cli.json("schema", "list") == before
    cli.run("topic", "delete", "kept.invalid")
    cli.run("schema", "set", "kept", "--on-invalid", "dead-letter")
    assert "schema" in cli.error("topic", "delete", "kept.invalid")
    for topic in ("kept", "kept.invalid"):
        cli.run("topic", "delete", topic)
    assert "topic=kept " not in cli.text("schema", "list")


def test_registering_covers_older_versions_and_no_subject_of_another_topic(broker, registry, cli, devices):
    api = Api(broker)
    set_schema(broker, "late")
    files = [{"name": "new.proto", "text": 'syntax = "proto3"; import "other-value"; message Reading {}'}]
    files.append({"name": "other-value", "text": 'syntax = "proto3";'})
    api.post("/topics/create", name="importing")
    api.post("/schemas/set", topic="importing", source={"files": files}, register=True)
    subjects = SchemaRegistryClient({"url": registry}).get_subjects()
    assert [name for name in subjects if name.endswith("other-value")] == ["importing-value/other-value"]
    source = {"files": [{"name": "new.proto", "text": 'syntax = "proto3"; message Reading { uint64 number = 1; }'}]}
    versions = api.post("/schemas/set", topic="late", source=source, register=True)["versions"]
    new, old = (struct.pack(">bIb", 0, version["id"], 0) for version in versions)
    produce(broker, "late", [new + reading(1)])
    assert cli.json("schema", "check", "late", "--subject", "late-value")["invalid"] == 0
    cli.run("schema", "set", "late", "--frame")
    # The large payload is checked on another thread, and keeps its place.
    device, large = devices().start(), reading(2, b"x" * 100_000)
    device.send(Message("late/1", large, 1))
    device.publish("late/1", reading(3))
    assert values(broker, "late") == [new + reading(1), old + large, new + reading(3)]


@pytest.mark.parametrize(
    ("name", "text", "error"),
    [
        ("type.avsc", AVRO.replace("Sample", "a.1st"), "`1st` is not a legal name"),
        ("field.avsc", AVRO.replace("celsius", "deg-c"), "`deg-c` is not a legal name"),
        ("union.avsc", '["int", {"type": "int"}]', "the union has `int` twice"),
        ("old.proto", 'message M { optional bool a = 1; reserved "a"; }', "the field has a reserved name"),
    ],
    ids=["type", "field", "union", "reserved"],
)
def test_illegal_names_and_unions_are_rejected_with_their_line(cli, tmp_path, name, text, error):
    cli.run("topic", "create", name)
    (tmp_path / name).write_text("\n" + text)
    assert f"{name}:2: {error}" in cli.error("schema", "set", name, "--file", tmp_path / name)


def test_a_bad_default_is_not_encoded_as_other_bytes(cli, tmp_path):
    file = tmp_path / "default.avsc"
    file.write_text(AVRO.replace('"double"', r'"bytes","default":"\u20ac"'))
    cli.run("topic", "create", "defaults")
    cli.run("schema", "set", "defaults", "--file", file)
    assert "U+00FF" in cli.error("mqtt", "publish", "defaults/1", "--encode", "-m", "{}")


def test_a_route_to_dead_letters_is_rejected_with_the_reason(broker, cli):
    set_schema(broker, "closed", on_invalid="dead-letter")
    assert "dead letters" in cli.error("mqtt", "route", "add", "--filter", "shut/#", "--topic", "closed.invalid")


def save(directory, files):
    for name, content in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(content if isinstance(content, str) else json.dumps(content))


def file_names(cli, topic):
    return [file["name"] for file in cli.json("schema", "show", topic)["versions"][0]["files"]]


def test_a_json_schema_brings_the_files_that_it_refers_to(cli, devices, tmp_path):
    url = "https://example.com/units.json"
    properties = {"a": {"$ref": "../a.json"}, "b": {"$ref": "a.json#/b"}, "c": {"$ref": f"{url}#/$defs/c"}}
    files = {
        "own/v2/state.schema": {"properties": properties, "$defs": {"unused": {"$ref": "absent.json"}}},
        "own/a.json": {"const": 1},
        "own/v2/a.json": {"b": {"const": 2}},
        "shared/deep/units.json": {"$id": url, "$defs": {"c": {"$ref": "three.json"}}},
        "shared/deep/three.json": {"const": 3},
        "shared/copy.json": {"$id": url},
    }
    save(tmp_path, files)
    (tmp_path / "shared" / "loop").symlink_to(tmp_path / "shared")
    (tmp_path / "shared" / "endless.json").symlink_to("/dev/zero")
    cli.run("topic", "create", "referring")
    command = ["schema", "set", "referring", "--file", tmp_path / "own/v2/state.schema", "--on-invalid", "reject"]
    assert f"if a file defines {url}, use --include" in cli.error(*command)
    assert "deep/three.json" in cli.error(*command, "--include", tmp_path / "shared", "--register", code=0)
    names = ["v2/state.schema", "a.json", "v2/a.json", url, "https://example.com/three.json"]
    assert file_names(cli, "referring") == names
    device, valid = devices().start(), {"a": 1, "b": 2, "c": 3}
    payloads = [valid, *({**valid, name: 0} for name in valid)]
    assert [device.publish("referring/1", json.dumps(one).encode()) for one in payloads] == [0, 0x99, 0x99, 0x99]


def test_a_file_uri_names_a_sibling_of_the_referring_file(cli, devices, tmp_path):
    files = {
        "state.json": {"properties": {"a": {"$ref": "file:common.json#/a"}, "b": {"$ref": "file:parts/b.json"}}},
        "common.json": {"a": {"const": 1}},
        "parts/b.json": {"$ref": "file:common.json"},
        "parts/common.json": {"const": 2},
    }
    save(tmp_path, files)
    cli.run("topic", "create", "siblings")
    cli.run("schema", "check", "siblings", "--file", tmp_path / "state.json")
    cli.run("schema", "set", "siblings", "--file", tmp_path / "state.json", "--on-invalid", "reject")
    assert file_names(cli, "siblings") == list(files)

    device = devices().start()
    payloads = [b'{"a": 1, "b": 2}', b'{"a": 2}', b'{"b": 1}']
    assert [device.publish("siblings/1", payload) for payload in payloads] == [0, 0x99, 0x99]

    # Older nodes must be able to compile what is stored.
    versions = cli.json("schema", "show", "siblings")["versions"]
    assert "file:" not in json.dumps(versions)

    setup = tmp_path / "setup.toml"
    setup.write_text('version = 1\n[schemas.siblings]\nfile = "state.json"\non_invalid = "reject"\n')
    cli.run("apply", setup)
    assert cli.json("schema", "show", "siblings")["versions"] == versions


def test_a_file_uri_names_no_absolute_path(cli, tmp_path):
    other = str(tmp_path / "other.json")
    for uri in (f"file:{other}", f"file://{other}", "file:" + other.replace("/", "%2F")):
        save(tmp_path, {"root.json": {"$ref": uri}, "other.json": {"const": 1}})
        assert "nothing is fetched" in cli.error("schema", "set", "absent", "--file", tmp_path / "root.json")


@pytest.mark.parametrize("secret", [{"format": "json", "a": {}}, {"type": "service_account", "a": True}, "x"])
def test_a_ref_uploads_no_file_that_is_no_schema(cli, tmp_path, secret):
    save(tmp_path, {"root.json": {"$ref": "secret.json#/a"}, "secret.json": secret})
    # A node would answer that the topic does not exist.
    assert "not a JSON schema" in cli.error("schema", "set", "absent", "--file", tmp_path / "root.json")


def test_an_avro_schema_brings_the_files_that_define_its_types(broker, registry, cli, devices, tmp_path):
    def record(name, kind):
        return {"type": "record", "name": name, "namespace": "plant", "fields": [{"name": "of", "type": kind}]}

    files = {"a.json": record("A", "B"), "b.avsc": record("B", "plant.C"), "lib/c.avsc": record("C", "int")}
    save(tmp_path, {**files, "lib/old.avsc": record("C", "string")})
    cli.run("topic", "create", "named")
    command = ["schema", "set", "named", "--file", tmp_path / "a.json", "--include", tmp_path / "lib"]
    assert "also defines plant.C" in cli.error(*command)
    (tmp_path / "lib/old.avsc").unlink()
    cli.run(*command, "--register", "--frame")
    assert file_names(cli, "named") == ["a.json", "plant.B.avsc", "plant.C.avsc"]
    devices().start().publish("named/1", b"\x0e")
    deserialize = AvroDeserializer(SchemaRegistryClient({"url": registry}))
    assert deserialize(*values(broker, "named"), SerializationContext("named", "value")) == {"of": {"of": {"of": 7}}}


def test_comments_do_not_count_and_errors_keep_their_lines(broker, cli, tmp_path):
    comments = ("// " + "x" * 96 + "\n") * 3_000
    save(tmp_path, {"long.txt": comments * 4 + READING, "broken.proto": comments + "message M { a }"})
    cli.run("topic", "create", "commented")
    cli.run("schema", "set", "commented", "--file", tmp_path / "long.txt")
    assert "broken.proto:3001:" in cli.error("schema", "set", "commented", "--file", tmp_path / "broken.proto")
    source = {"files": [{"name": "long", "text": comments + READING}]}
    assert Api(broker).post("/schemas/set", topic="commented", source=source)["format"] == "protobuf"


def test_a_stricter_version_warns_until_the_older_one_is_dropped(cli, devices, tmp_path):
    save(tmp_path, {f"{most}.json": {"maximum": most} for most in (100, 500, 900)})
    cli.run("topic", "create", "stricter")
    command, device = ["schema", "set", "stricter", "--file"], devices().start()
    cli.run(*command, tmp_path / "500.json", "--on-invalid", "reject")
    assert "admitted" not in cli.error(*command, tmp_path / "900.json", code=0)
    assert "may still be admitted by version 2 or 1" in cli.error(*command, tmp_path / "100.json", code=0)
    assert device.publish("stricter/1", b"850") == 0
    assert "one on stricter/1" in cli.error("schema", "set", "stricter", "--drop-older", code=0)
    assert device.publish("stricter/1", b"850") == 0x99


def test_a_wrong_message_and_other_traffic_are_warned_of(broker, cli, devices, tmp_path):
    save(tmp_path, {"two.proto": READING + "message Command { uint32 valve = 3; }"})
    device, source = devices().start(), ["mixed", "--file", tmp_path / "two.proto"]
    device.publish("mixed/1/reading", reading(1))
    assert "warning" not in cli.error("schema", "check", *source, code=0)
    assert "knows none of their fields" in cli.error("schema", "check", *source, "--message", "Command", code=0)
    device.publish("mixed/1/status", BAD)
    produce(broker, "mixed", [BAD])
    assert "warning" not in cli.error("schema", "set", *source, "--register", "--on-invalid", "count", code=0)
    warning = cli.error("schema", "set", "mixed", "--on-invalid", "dead-letter", code=0)
    assert "1 of the newest 3 records" in warning and "mixed/1/status" in warning
    assert "mixed/1/status" in cli.error("schema", "set", "mixed", "--frame", code=0)
    changed = cli.error("schema", "set", *source, "--message", "Command", "--register", code=0)
    assert "changes from Reading to Command" in changed
