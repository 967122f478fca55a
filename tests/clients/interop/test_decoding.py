"""Protobuf, Avro and framed JSON in the tools. Google's protobuf, fastavro and jsonschema are the references."""

import base64
import csv
import importlib
import io
import json
import random
import ssl
import struct
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import fastavro
import jsonschema
import pytest
from confluent_kafka.schema_registry import Schema, SchemaReference, SchemaRegistryClient
from google.protobuf import descriptor_pb2, descriptor_pool, json_format, message_factory
from playwright.sync_api import expect

from harness import srfake
from harness.api import Api, to_binary, values
from harness.browser import NARROW, WIDE
from harness.command_line import CommandLine
from harness.gateways import Gateways
from harness.schemas import LIMIT_S, frame, reading, set_schema
from harness.secured import basic
from harness.wait import until

SEVEN = '{"filling":"","number":7}'
AVRO = '{"type":"record","name":"Sample","fields":[{"name":"celsius","type":"double"}]}'
# These bytes begin with five zeros, like a prefix.
DOUBLE = struct.pack("<d", 21.5)


@pytest.fixture(scope="module")
def registry():
    with srfake.running() as url:
        yield url


@pytest.fixture(scope="module")
def api(make_broker, registry):
    node = make_broker("decoding", {"schema.registry.url": registry, "num.partitions": 1})
    yield Api(node)
    node.stop()


def set_file(api, topic, name, text):
    api.post_status("/topics/create", name=topic)
    api.post("/schemas/set", topic=topic, source={"files": [{"name": name, "text": text}]})


def publish(api, topic, payload, **options):
    api.post("/mqtt/publish", topic=topic, payload=to_binary(payload), qos=1, **options)


def encode(api, topic, value):
    return api.post_status("/mqtt/publish", topic=topic, payload={"encode": json.dumps(value)}, qos=1)


def produce(api, topic, *payloads):
    api.post("/records/produce", topic=topic, records=[{"value": to_binary(one)} for one in payloads])


def decoded(api, **selector):
    found = [record.get("decoded") for record in api.records(decode="all", **selector)]
    return [one and json.loads(one["json"]["text"]) for one in found]


def prefix(schema_id):
    return struct.pack(">bI", 0, schema_id)


def test_protobuf_agrees_with_googles_library(api):
    extremes = {"double": [-1e300, 0.1], "float": [-0.25, 21.5], "bool": [False, True], "string": ["", "é\n"]}
    for bits in (32, 64):
        signed = [-(2 ** (bits - 1)), 2 ** (bits - 1) - 1]
        extremes |= {f"{kind}{bits}": signed for kind in ("int", "sint", "sfixed")}
        extremes |= {f"{kind}{bits}": [0, 2**bits - 1] for kind in ("uint", "fixed")}
    file = descriptor_pb2.FileDescriptorProto(name="all.proto", syntax="proto3")
    fields, text = file.message_type.add(name="All").field, ""
    for number, kind in enumerate(extremes, 1):
        fields.add(name=f"one_{kind}", number=number, type=f"TYPE_{kind.upper()}", label="LABEL_OPTIONAL")
        fields.add(name=f"many_{kind}", number=number + 500, type=f"TYPE_{kind.upper()}", label="LABEL_REPEATED")
        text += f"{kind} one_{kind} = {number}; repeated {kind} many_{kind} = {number + 500};"
    message = message_factory.GetMessages([file])["All"]
    set_file(api, "google", "all.proto", f'syntax = "proto3"; message All {{ {text} }}')
    for end in (0, 1):
        value = {f"one_{kind}": both[end] for kind, both in extremes.items()}
        value |= {f"many_{kind}": both for kind, both in extremes.items()}
        publish(api, "google/a", message(**value).SerializeToString())
        assert decoded(api, topic="google")[-1] == value
        assert encode(api, "google/a", value) == 200
        assert message.FromString(values(api.records(topic="google"))[-1]) == message(**value)


def test_avro_agrees_with_fastavro(api):
    fields = {
        "on": ("boolean", True),
        "small": ("int", -(2**31)),
        "large": ("long", 2**63 - 1),
        "floats": ({"type": "array", "items": "float"}, [21.5, -0.25]),
        "named": ({"type": "map", "values": ["null", "double", "string"]}, {"a": None, "b": 0.1, "c": "é"}),
        "mode": ({"type": "enum", "name": "Mode", "symbols": ["OFF", "ON"]}, "ON"),
        "next": (["null", "All"], None),
    }
    schema = {"type": "record", "name": "a.All", "fields": [{"name": name, "type": fields[name][0]} for name in fields]}
    inner = {name: value for name, (_, value) in fields.items()}
    value, written = {**inner, "next": inner, "floats": []}, io.BytesIO()
    fastavro.schemaless_writer(written, schema, value)
    set_file(api, "avro", "all.avsc", json.dumps(schema))
    assert encode(api, "avro/a", value) == 200
    assert values(api.records(topic="avro")) == [written.getvalue()]
    assert decoded(api, topic="avro") == [value]


def test_protobufs_own_json_agrees_with_googles_library(api):
    fields = {
        "f_port": ("uint64", 2**64 - 1),
        "raw_1st": ("bytes", "-_8"),
        "renamed": ("sint32", -1),
        "sent_at": ("Timestamp", "1969-07-20T21:17:40.5+01:00"),
        "wait": ("Duration", "-1.000000002s"),
        "is_on": ("BoolValue", False),
        "limit": ("Int64Value", "-7"),
        "object": ("Struct", {"fields": {"t": 21.5}, "list": [None, True, "é", {}, []]}),
        "free": ("Value", None),
        "items": ("ListValue", [1, {"number_value": 2}]),
        "mask": ("FieldMask", "fPort,sentAt.nanos"),
        "nothing": ("Empty", {}),
        "packed": ("Any", {"@type": "type.googleapis.com/Command", "other": 5}),
        "packed_wait": ("Any", {"@type": "type.googleapis.com/google.protobuf.Duration", "value": "5s"}),
    }
    pool = descriptor_pool.DescriptorPool()
    file, text = descriptor_pb2.FileDescriptorProto(name="command.proto", syntax="proto3"), 'syntax = "proto3";'
    for name in ("any", "duration", "empty", "field_mask", "struct", "timestamp", "wrappers"):
        imported = importlib.import_module(f"google.protobuf.{name}_pb2").DESCRIPTOR
        pool.AddSerializedFile(imported.serialized_pb)
        file.dependency.append(imported.name)
        text += f'import "{imported.name}";'
    members, text = file.message_type.add(name="Command").field, text + "message Command {"
    for number, (name, (kind, _)) in enumerate(fields.items(), 1):
        if kind.islower():
            members.add(name=name, number=number, type=f"TYPE_{kind.upper()}", label="LABEL_OPTIONAL")
        else:
            kind = f".google.protobuf.{kind}"
            members.add(name=name, number=number, type="TYPE_MESSAGE", type_name=kind, label="LABEL_OPTIONAL")
        text += f"{kind} {name} = {number}" + (' [json_name = "other"];' if name == "renamed" else ";")
    members[2].json_name = "other"
    pool.Add(file)
    message = message_factory.GetMessageClass(pool.FindMessageTypeByName("Command"))
    set_file(api, "own-json", "command.proto", text + "}")
    written = {name: value for name, (_, value) in fields.items()}
    expected = json_format.ParseDict(written, message(), descriptor_pool=pool)
    for value in (written, json_format.MessageToDict(expected, descriptor_pool=pool)):
        assert encode(api, "own-json/a", value) == 200
        assert message.FromString(values(api.records(topic="own-json"))[-1]) == expected


def avro_record(name, **fields):
    return {"type": "record", "name": name, "fields": [{"name": key, "type": kind} for key, kind in fields.items()]}


def test_avros_own_json_agrees_with_fastavro(api):
    schema = avro_record(
        "plant.Command",
        action=[avro_record(name, valve="int") for name in ("Open", "Close")],
        note=["null", "string"],
        raw="bytes",
        mac={"type": "fixed", "name": "Mac", "size": 2},
        levels={"type": "array", "items": ["null", "int", "long", "bytes"]},
    )
    value = {"action": ("plant.Close", {"valve": 7}), "note": "é", "raw": b"abc", "mac": b"\0\xff"}
    value["levels"] = [None, 1, 2**40, b"\x80"]
    text, written = io.StringIO(), io.BytesIO()
    fastavro.json_writer(text, schema, [value])
    fastavro.schemaless_writer(written, schema, value)
    set_file(api, "avro-json", "command.avsc", json.dumps(schema))
    assert encode(api, "avro-json/a", json.loads(text.getvalue())) == 200
    (shown,) = decoded(api, topic="avro-json")
    assert shown["action"] == {"plant.Close": {"valve": 7}}
    assert encode(api, "avro-json/a", shown) == 200
    assert encode(api, "avro-json/a", {**shown, "action": {"valve": 7}}) == 400
    assert values(api.records(topic="avro-json")) == [written.getvalue()] * 2


def test_a_new_like_branch_keeps_the_fields_of_old_commands(api):
    publish(api, "branches/a", b"\0\x0e")
    for names, expected in (
        (["Open"], {"valve": 7}),
        (["Open", "Close"], {"Open": {"valve": 7}}),
        (["Close", "Open"], None),
    ):
        set_file(api, "branches", "c.avsc", json.dumps([avro_record(name, valve="int") for name in names]))
        assert decoded(api, topic="branches") == [expected]


def test_fields_reach_into_a_struct_and_read_a_decimal(visit, api):
    text = 'syntax = "proto3"; import "google/protobuf/struct.proto"; message Up { google.protobuf.Struct object = 1; }'
    set_file(api, "struct", "up.proto", text)
    assert encode(api, "struct/a", {"object": {"t": 21.5}}) == 200
    decimal = {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2}
    meters = [avro_record(name, kwh=decimal) for name in ("In", "Out")]
    set_file(api, "decimal", "r.avsc", json.dumps(avro_record("plant.Reading", flow=meters)))
    publish(api, "decimal/a", b"\x02\x04" + (2150).to_bytes(2, "big"))
    cli, console = CommandLine(api.node), visit(api.node, WIDE)
    for topic, shown, paths in (
        ("struct", {"object": {"fields": {"t": {"number_value": 21.5}}}}, ["object.fields.t.number_value", "object.t"]),
        ("decimal", {"flow": {"plant.Out": {"kwh": "CGY="}}}, ["flow.kwh", "flow.plant.Out.kwh"]),
    ):
        for path in paths:
            assert decoded(api, topic=topic, where=f"{path}>20") == [shown]
            assert api.records(topic=topic, fields=path)[0]["fields"][0]["text"] == "21.5"
            assert api.get("/records/summary", topic=topic, field=path)["items"][0]["numbers"]["max"] == 21.5
        (name,) = shown
        assert list(json.loads(api.records(topic=topic, fields=name)[0]["fields"][0]["text"])) == list(shown[name])
        found = cli.json("topic", "search", topic, "--all-fields")
        assert found["all_fields"] == {paths[0] if topic == "struct" else paths[1]: "21.5"}
        assert set(found["decoded"]) == {"encoding", "json"}
        console.open("/messages", topic=topic, **{"from": "oldest"})
        expect(console.region("Fields").get_by_role("listitem")).to_contain_text([f"{paths[1]}Plot"])


def random_rules(dice, depth):
    choices = {"type": dice.choice(["integer", "string", ["array", "object"]]), "enum": [1, "a", [1, 1.0]]}
    choices |= {"minimum": 1, "exclusiveMaximum": 2.5, "multipleOf": 2, "minLength": 2, "pattern": "^a"}
    choices |= {"maxItems": 1, "uniqueItems": True, "required": ["a"], "dependentRequired": {"a": ["b"]}}
    if depth:
        one, other = random_rules(dice, depth - 1), random_rules(dice, depth - 1)
        choices |= dict.fromkeys(["not", "if", "items", "contains", "propertyNames"], one)
        choices |= dict.fromkeys(["then", "else", "additionalProperties"], other)
        choices |= {name: [one, other] for name in ("allOf", "anyOf", "oneOf", "prefixItems")}
        choices |= {name: {"a": one} for name in ("properties", "patternProperties", "dependentSchemas")}
    return dict(dice.sample(list(choices.items()), 2 + depth))


def test_json_schema_agrees_with_jsonschema(api):
    dice = random.Random(1)
    for _ in range(30):
        rules = random_rules(dice, 2)
        set_file(api, "rules", "rules.json", json.dumps(rules))
        for value in (None, 0, 1.0, 2.5, "a", "ba", [1, 1.0], ["ab"], {"a": 2}, {"ab": "a", "b": []}):
            is_valid = jsonschema.Draft202012Validator(rules).is_valid(value)
            assert encode(api, "rules/a", value) == (200 if is_valid else 400), (rules, value)


@pytest.mark.parametrize("topic", ["bare", "framed"])
def test_every_command_sees_fields_and_pipes_keep_their_bytes(api, topic):
    cli = CommandLine(api.node)
    set_schema(api.node, topic)
    before = frame(api.node, topic) if topic == "framed" else b""
    cli.run("mqtt", "publish", f"{topic}/a", "--encode", "-m", '{"number":7}', "-r", "-q", 1)
    assert "numbr: the schema has no" in cli.error("mqtt", "publish", f"{topic}/a", "--encode", "-m", '{"numbr":7}')
    assert "has no schema" in cli.error("mqtt", "publish", "other/a", "--encode", "-m", "{}")

    consume, subscribe = ("topic", "consume", topic), ("mqtt", "subscribe", f"{topic}/#", "--last", 1, "-n", 1)
    assert cli.run(*consume).stdout == before + reading(7) + b"\n"
    assert cli.run(*subscribe).stdout == reading(7) + b"\n"
    search = ("topic", "search", topic, "--where", "number>6")
    for command in (consume, subscribe, search, ("mqtt", "tree", f"{topic}/#")):
        assert "filling" not in cli.text(*command)
        assert "filling" in cli.text(*command, "--decode", "auto")
        assert SEVEN in cli.on_terminal(*command, columns=200)
    (row,) = csv.DictReader(io.StringIO(cli.text(*search, "--csv", "--all-fields")))
    assert row["number"] == "7"
    assert api.get("/records/summary", topic=topic, field="number")["items"][0]["numbers"]["max"] == 7
    # Released command lines send `auto`, and fail on an encoding that they do not know.
    assert "decoded" not in api.records(topic=topic, decode="auto")[0]

    show = ("mqtt", "retained", "show", f"{topic}/a")
    assert "decoded" not in cli.json(*show)
    assert cli.json(*show, "--decode")["decoded"]["json"]["text"] == SEVEN
    assert "filling" in cli.on_terminal(*show)


def test_a_payload_gets_the_version_that_fits_and_no_prefix_is_guessed(api):
    publish(api, "versions/a", reading(7))
    assert decoded(api, topic="versions") == [{"1": 7}]
    set_schema(api.node, "versions")
    set_file(api, "versions", "new.proto", 'syntax = "proto3"; message Reading { bool on = 3; }')
    for payload in (b"\x18\x01", b"", b"offline", prefix(1) + b"{}"):
        publish(api, "versions/a", payload)
    assert decoded(api, topic="versions") == [json.loads(SEVEN), {"on": True}, None, None, None]
    set_file(api, "zeros", "sample.avsc", AVRO)
    publish(api, "zeros/a", DOUBLE)
    produce(api, "zeros", DOUBLE)
    assert decoded(api, topic="zeros") == [{"celsius": 21.5}] * 2


def test_avro_history_is_not_lost_or_misread_after_a_new_version(api):
    def set_fields(*names, **options):
        schema = {"type": "record", "name": "R", "fields": [{"name": name, "type": "int"} for name in names]}
        source = {"files": [{"name": "r.avsc", "text": json.dumps(schema)}]}
        api.post("/schemas/set", topic="evolved", source=source, register=True, **options)

    publish(api, "evolved/old", b"\x02")
    set_fields("a")
    set_fields("a", "b", frame=True)
    publish(api, "evolved/new", b"\x02\x04", retain=True)
    set_fields("b", "a")
    assert decoded(api, topic="evolved") == [{"a": 1}, {"a": 1, "b": 2}]
    assert "decoded" not in api.get("/mqtt/retained/show", topic="evolved/new", decode=True)


def test_other_ids_are_decoded_through_the_registry(api, registry):
    client = SchemaRegistryClient({"url": registry})
    avro = client.register_schema("sample", Schema(AVRO, "AVRO"))
    client.register_schema("unit", Schema('syntax = "proto3"; enum Unit { C = 0; F = 1; }', "PROTOBUF"))
    text = 'syntax = "proto3"; import "a/unit.proto"; message A {} message B { Unit unit = 1; }'
    proto = client.register_schema("b", Schema(text, "PROTOBUF", [SchemaReference("a/unit.proto", "unit", 1)]))
    produce(api, "foreign", prefix(avro) + DOUBLE, prefix(9999) + DOUBLE)
    produce(api, "foreign", prefix(proto) + b"\x02\x02\x08\x01", prefix(9998) + b'{"a":1}')
    expected = [{"celsius": 21.5}, None, {"unit": "F"}, {"a": 1}]
    until(lambda: decoded(api, topic="foreign") == expected, "the schemas")
    assert decoded(api, topic="foreign", direction="backward") == expected[::-1]
    assert decoded(api, topic="foreign", where="unit=F") == [{"unit": "F"}]

    frame(api.node, "removed")
    publish(api, "removed/a", reading(7))
    api.post("/schemas/remove", topic="removed")
    until(lambda: decoded(api, filter="removed/#") == [json.loads(SEVEN)], "the removed schema")

    produce(api, "many-ids", *(prefix(5000 + number) + DOUBLE for number in range(100)))
    assert decoded(api, topic="many-ids") == [None] * 100
    assert api.get("/records", topic="many-ids", where="celsius>0")["unavailable"]


@contextmanager
def held_registry(certificate):
    """Yields the URL of a registry over TLS, the event that lets it respond, and the requests that it got."""
    released, requests = threading.Event(), []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            requests.append((self.path, self.headers["Authorization"]))
            released.wait(LIMIT_S)
            body = json.dumps({"schema": AVRO}).encode()
            self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))

    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificate)
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"https://localhost:{server.server_port}/base/", released, requests
        finally:
            released.set()
            server.shutdown()


def test_a_slow_registry_leaves_bytes_in_a_listing_and_makes_a_search_incomplete(make_broker, secured, tmp_path):
    (tmp_path / "login").write_text("user:secret\n")
    with held_registry(secured.home / "node.pem") as (url, released, requests):
        settings = {"url": url, "ca.file": secured.ca, "login.file": tmp_path / "login"}
        api = Api(make_broker("slow-registry", {f"schema.registry.{key}": value for key, value in settings.items()}))
        produce(api, "slow", prefix(1) + DOUBLE)
        assert decoded(api, topic="slow") == [None]
        error = CommandLine(api.node).error("topic", "search", "slow", "--where", "celsius>0")
        assert "incomplete" in error and "schema with id 1" in error
        assert "all_fields" not in api.records(topic="slow", all_fields=True)[0]
        released.set()
        until(lambda: decoded(api, topic="slow") == [{"celsius": 21.5}], "the late schema", LIMIT_S)
    assert set(requests) == {("/base/schemas/ids/1", f"Basic {base64.b64encode(b'user:secret').decode()}")}
    assert decoded(api, topic="slow", where="celsius>0") == [{"celsius": 21.5}]
    api.node.stop()


def test_a_deny_rule_withholds_fields(secured):
    set_schema(secured, "plant")
    for name in ("open", "secret"):
        publish(Api(secured), f"plant/{name}", reading(7), retain=True)
    user = Api(secured, basic("worker", secured.add_user("worker")))
    secured.allow("User:worker", "describe", "--cluster")
    secured.allow("User:worker", "read", "--mqtt", "$replay/#")
    for operation in ("read", "write"):
        secured.allow("User:worker", operation, "--mqtt", "plant/#")
        secured.deny("User:worker", operation, "--mqtt", "plant/secret")
    assert decoded(user, filter="plant/#", where="number=7") == [json.loads(SEVEN)]
    listed = user.items("/mqtt/retained", filter="plant/#", values=True)
    assert [one["topic"] for one in listed if "decoded" in one] == ["plant/open"]
    assert user.get_status("/mqtt/retained/show", topic="plant/secret", decode=True) == 403
    assert [encode(user, f"plant/{name}", {"guess": 1}) for name in ("open", "secret")] == [400, 403]


def test_every_node_and_a_gateway_encode_and_decode(make_cluster, end_cluster):
    cluster = make_cluster("decoding-cluster", 3)
    with Gateways(cluster) as gateways:
        apis = [Api(node) for node in (*cluster.running(), gateways.add())]
        set_schema(apis[0].node, "fleet")
        for number, api in enumerate(apis):
            value = {"filling": "", "number": number}
            until(lambda api=api, value=value: encode(api, "fleet/a", value) == 200, "the schema", LIMIT_S)
            assert decoded(api, filter="fleet/#")[-1] == value
    end_cluster(cluster)


@pytest.mark.parametrize("size", [WIDE, NARROW], ids=["wide", "narrow"])
def test_the_console_encodes_and_shows_fields(visit, api, size):
    topic = f"shown{size[0]}"
    frame(api.node, topic)
    console = visit(api.node, size)
    console.expected.add("400")
    console.open("/messages", filter=f"{topic}/a")
    console.press("Publish")
    console.dialog.get_by_label("Retain").check()
    console.submit("Publish", {"Payload": '{"number":"x"}', "Encoding": "schema"})
    expect(console.dialog).to_contain_text("number: expected an integer")
    console.look(f"encode-{size[0]}")
    console.submit("Publish", {"Payload": '{"number":7}'})
    expect(console.rows("Records")).to_contain_text([f"Protobuf {SEVEN}"])
    console.look(f"decoded-{size[0]}")
    console.open("/retained", search=f"{topic}/#")
    console.main.locator(".leaf").filter(has_text=SEVEN).click()
    expect(console.region("Payload")).to_contain_text('"number": 7')
    console.look(f"decoded-retained-{size[0]}")


def test_bare_avro_that_two_versions_read_differently_has_no_fields(api):
    publish(api, "swapped/a", b"\x02\x04")
    for names, expected in (("ab", {"a": 1, "b": 2}), ("ba", None)):
        schema = {"type": "record", "name": "R", "fields": [{"name": name, "type": "int"} for name in names]}
        set_file(api, "swapped", "r.avsc", json.dumps(schema))
        assert decoded(api, topic="swapped") == [expected]
