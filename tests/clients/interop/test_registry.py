"""What a node sends to a schema registry, and how it reads the registry's responses."""

import importlib
import json
import threading
import urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import unquote

import pytest
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer
from confluent_kafka.schema_registry.json_schema import JSONDeserializer
from confluent_kafka.serialization import SerializationContext, SerializationError
from google.protobuf import json_format, message_factory

from harness import srfake
from harness.api import Api, Rejected, to_binary
from harness.command_line import CommandLine
from harness.schemas import values, varint
from harness.wait import until

WRITTEN = 'syntax = "proto3"; package p; message M { map<string, V> tags = 1; message V {} } // A comment.'
# The files of google/type and google/protobuf that only registries provide.
BUILT_IN = [
    *(f"google.protobuf.{name}" for name in ("api", "source_context", "type")),
    *(f"google.type.{name}" for name in ("calendar_period", "color", "date", "datetime", "dayofweek", "decimal")),
    *(f"google.type.{name}" for name in ("expr", "fraction", "interval", "latlng", "localized_text", "money", "month")),
    *(f"google.type.{name}" for name in ("phone_number", "postal_address", "quaternion", "timeofday")),
]


class ScriptedRegistry(BaseHTTPRequestHandler):
    """Responds with what the server's function `respond` returns for a target and a schema's text."""

    def do_GET(self):
        asked = json.loads(self.rfile.read(int(self.headers["Content-Length"] or 0)) or "{}")
        status, content = self.server.respond(unquote(self.path), asked.get("schema"))
        body = json.dumps(content).encode()
        self.wfile.write(b"HTTP/1.1 %d -\r\nContent-Length: %d\r\n\r\n%s" % (status, len(body), body))

    def do_POST(self):
        self.do_GET()


@pytest.fixture(scope="module")
def scripted(make_broker):
    """Yields a scripted registry, and the API of a node that uses that registry."""
    with ThreadingHTTPServer(("127.0.0.1", 0), ScriptedRegistry) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        node = make_broker("scripted-registry", {"schema.registry.url": f"http://127.0.0.1:{server.server_port}"})
        yield server, Api(node)
        node.stop()
        server.shutdown()


def set_schema(api, topic, source, **options):
    api.post_status("/topics/create", name=topic, partitions=1)
    return api.post("/schemas/set", topic=topic, source=source, **options)


def proto(text, **more):
    return {"files": [{"name": "m.proto", "text": text}], **more}


def produce(api, topic, value):
    api.post_status("/topics/create", name=topic, partitions=1)
    api.post("/records/produce", topic=topic, records=[{"value": to_binary(value)}])


def decoded(api, topic):
    found = [record.get("decoded") for record in api.records(topic=topic, decode="all")]
    return [one and json.loads(one["json"]["text"]) for one in found]


def record(name, **fields):
    return {"type": "record", "name": name, "fields": [{"name": name, "type": kind} for name, kind in fields.items()]}


def test_a_proto_file_is_registered_in_the_first_form_that_its_subject_admits(scripted):
    registry, api = scripted
    spellings = ["repeated .p.M.TagsEntry", "map<string, .p.M.V>", WRITTEN]

    def register(topic, rejections, has_written=False):
        """Returns the positions in `spellings` of the texts that the registry is offered."""
        offered = []

        def respond(target, text):
            if not target.endswith("/versions"):
                return 200 if has_written and text == WRITTEN else 404, {}
            offered.extend(position for position, spelling in enumerate(spellings) if spelling in text)
            status = next(iter(rejections[len(offered) - 1 :]), 200)
            return status, {"id": len(offered), "message": f"offer {len(offered)}"}

        registry.respond = respond
        schema = set_schema(api, topic, proto("\ufeff" + WRITTEN), register=True)
        assert schema["versions"][0]["id"] == len(offered)
        return offered

    assert register("new", []) == [0]
    assert register("of-java", [409]) == [0, 1]
    assert register("strict", [422, 422]) == [0, 1, 2]
    assert register("known", [], has_written=True) == [2]
    with pytest.raises(Rejected, match="409: offer 1"):
        register("incompatible", [409] * 3)
    with pytest.raises(Rejected, match="500: offer 1"):
        register("failing", [500])


def test_framing_a_message_behind_a_map_is_warned_of(scripted):
    registry, api = scripted
    registry.respond = lambda *_: (200, {"id": 1})
    for message, is_warned in (("M", False), ("M.V", True)):
        schema = set_schema(api, message, proto(WRITTEN, message=message), register=True, frame=True)
        assert ("behind a map" in str(schema.get("warnings"))) == is_warned


def encode(api, topic, value):
    api.post("/mqtt/publish", topic=f"{topic}/1", payload={"encode": json.dumps(value)}, qos=1)


def column(api, topic, path):
    cells = [record["fields"][0] for record in api.records(topic=topic, fields=path)]
    return [cell and cell["text"] for cell in cells]


def fetch_map(scripted, topic, key_type):
    """Gives `topic` a schema with the map `tags`, as Karapace returns it."""
    registry, api = scripted
    entry = f"message TagsEntry {{ {key_type} key = 1; int32 value = 2; }}"
    text = f'syntax = "proto3"; message M {{ repeated .M.TagsEntry tags = 1; {entry} }}'
    registry.respond = lambda *_: (200, {"id": 90, "version": 1, "schemaType": "PROTOBUF", "schema": text})
    set_schema(api, topic, {"subject": f"{topic}-value"})
    return api


def test_a_registrys_map_is_a_list_of_entries_only_if_a_key_repeats(scripted):
    api = fetch_map(scripted, "tagged", "string")
    repeated = {"tags": [{"key": "a", "value": 3}, {"key": "a", "value": 4}]}
    for value in ({"tags": {"a": 1}}, {"tags": [{"key": "a", "value": 2}]}, repeated):
        encode(api, "tagged", value)

    assert decoded(api, "tagged") == [{"tags": {"a": 1}}, {"tags": {"a": 2}}, repeated]
    assert column(api, "tagged", "tags.a") == ["1", "2", "4"]
    assert column(api, "tagged", "tags.0.value") == [None, None, "3"]
    assert column(api, "tagged", "tags.1.key") == [None, None, "a"]


def test_a_missing_key_is_not_taken_for_a_position(scripted):
    api = fetch_map(scripted, "slots", "int32")
    for tags in ({"0": 1}, {"7": 2}, [{"key": 7, "value": 3}, {"key": 7, "value": 4}]):
        encode(api, "slots", {"tags": tags})

    assert column(api, "slots", "tags.0")[:2] == ["1", None]
    assert column(api, "slots", "tags.7") == [None, "2", "4"]


def test_a_map_of_a_file_keeps_the_last_entry_of_a_key(scripted):
    _, api = scripted
    set_schema(api, "declared", proto('syntax = "proto3"; message M { map<string, int32> tags = 1; }'))
    produce(api, "declared", b"\x0a\x05\x0a\x01a\x10\x01\x0a\x05\x0a\x01a\x10\x02")

    assert decoded(api, "declared") == [{"tags": {"a": 2}}]
    assert column(api, "declared", "tags.0.value") == [None]


def test_uploaded_files_may_name_each_other_by_file_uris(scripted):
    _, api = scripted
    files = [{"name": "a.json", "text": '{"$ref": "file:b.json"}'}, {"name": "b.json", "text": '{"const": 1}'}]
    set_schema(api, "uploaded", {"files": files})

    stored = api.get("/schemas/show", topic="uploaded")["versions"][0]["files"]
    assert stored[0]["text"] == '{"$ref": "b.json"}'


def test_ids_and_references_belong_to_the_context_of_the_subject(scripted):
    registry, api = scripted

    def stored(schema, **more):
        return {"id": 1, "version": 1, "schema": json.dumps(schema), **more}

    reference = {"name": "U", "subject": "unit", "version": 1}
    responses = {
        "/subjects/:.plant:t-value/versions/latest": stored(record("R", old="int")),
        "/schemas/ids/2": stored(record("R", price="int")),
        "/schemas/ids/2?subject=:.plant:": stored(record("R", unit="U"), references=[reference]),
        "/subjects/:.plant:unit/versions/1": stored({"type": "enum", "name": "U", "symbols": ["C", "F"]}),
    }
    registry.respond = lambda target, _: (200, responses[target])
    set_schema(api, "in-plant", {"subject": ":.plant:t-value"})
    for topic, expected in (("in-default", {"price": 1}), ("in-plant", {"unit": "F"})):
        produce(api, topic, b"\0\0\0\0\2\2")
        until(lambda topic=topic, expected=expected: decoded(api, topic) == [expected], f"the schema of {topic}")


def test_a_version_keeps_its_id_in_a_former_registry(scripted):
    registry, api = scripted
    text = json.dumps(record("R", low="int"))
    for schema_id in (71, 72):
        registry.respond = lambda *_, schema_id=schema_id: (200, {"id": schema_id, "version": 1, "schema": text})
        set_schema(api, "moved", {"subject": "moved-value"}, frame=True)
    registry.respond = lambda *_: (200, {"schema": json.dumps(record("R", price="int"))})
    produce(api, "moved", b"\0\0\0\0\x47\2")
    assert decoded(api, "moved") == [{"low": 1}]
    assert api.records(filter="moved/#")[0]["value"]["bytes"] == 1
    shown = api.get("/schemas/show", topic="moved")
    # The command line of 0.5.0 rejects a version with any other key.
    assert set(shown["versions"][0]) == {"version", "id", "subject", "message", "files"}
    assert shown["former_ids"] == {"1": [71]}


def test_only_the_registrys_own_404_means_that_an_id_is_unknown(scripted):
    registry, api = scripted
    registry.respond = lambda target, _: (404, {"error_code": 40403 if target.endswith("/3") else 404})

    def search(topic):
        return api.get("/records", topic=topic, where="a>0")["unavailable"]

    produce(api, "unknown-id", b"\0\0\0\0\3\2")
    until(lambda: not search("unknown-id"), "a complete search")
    produce(api, "wrong-path", b"\0\0\0\0\4\2")
    until(lambda: "status 404" in str(search("wrong-path")), "an incomplete search")


def test_the_login_is_the_first_line_of_its_file_and_no_proxy_is_used(make_broker, tmp_path, monkeypatch):
    requests = []

    class Recording(ScriptedRegistry):
        def do_GET(self):
            requests.append((self.path, self.headers["Authorization"]))
            super().do_GET()

    with ThreadingHTTPServer(("127.0.0.1", 0), Recording) as server:
        server.respond = lambda *_: (200, {"id": 1, "version": 1, "schema": '"string"'})
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}"
        # The registry doubles as the proxy, to which a client would send a whole URL as the target.
        monkeypatch.setenv("HTTP_PROXY", url)
        for name in ("NO_PROXY", "no_proxy"):
            monkeypatch.delenv(name, raising=False)
        monkeypatch.setattr(urllib.request, "_opener", urllib.request.build_opener(urllib.request.ProxyHandler({})))
        login = tmp_path / "login"
        login.write_text("key:secret\r\n# until March\n", encoding="utf-8-sig")
        node = make_broker("registry-login", {"schema.registry.url": url, "schema.registry.login.file": login})

        set_schema(Api(node), "t", {"subject": "s"})
        CommandLine(node).run("topic", "list")
        assert set(requests) == {("/subjects/s/versions/latest", "Basic a2V5OnNlY3JldA==")}

        login.write_text("key:secret\r\n", encoding="utf-16")
        with pytest.raises(Rejected, match="save it as UTF-8"):
            set_schema(Api(node), "t", {"subject": "s"})
        node.stop()
        server.shutdown()


def filled(message):
    """Sets each field to a value of its own. Of a oneof, the last member remains."""
    for field in message.DESCRIPTOR.fields:
        slot = getattr(message, field.name)
        if field.message_type:
            if not field.is_repeated and field.message_type.file == message.DESCRIPTOR.file:
                filled(slot)
            continue
        value = field.enum_type.values[-1].number if field.enum_type else field.number
        value = {field.TYPE_STRING: field.name, field.TYPE_BOOL: True}.get(field.type, value)
        if field.is_repeated:
            slot.append(value)
        else:
            setattr(message, field.name, value)
    return message


def test_built_in_types_agree_with_googles(scripted):
    _, api = scripted
    files = [importlib.import_module(f"{name}_pb2").DESCRIPTOR for name in BUILT_IN]
    messages = [message for file in files for message in file.message_types_by_name.values()]
    enums = [enum for parent in files + messages for enum in parent.enum_types_by_name.values()]
    declarations = [f'import "{file.name}";' for file in files] + ["message M {"]
    payload, expected = b"", {}
    for number, kind in enumerate(messages + enums, 16):
        if kind in enums:
            declarations.append(f"repeated {kind.full_name} f{number} = {number};")
            content = bytes(value.number for value in kind.values)
            expected[f"f{number}"] = [value.name for value in kind.values]
        else:
            declarations.append(f"{kind.full_name} f{number} = {number};")
            value = filled(message_factory.GetMessageClass(kind)())
            content = value.SerializeToString()
            expected[f"f{number}"] = value
        payload += varint(number << 3 | 2) + varint(len(content)) + content
    set_schema(api, "built-in", proto('syntax = "proto3";' + "".join(declarations) + "}"))
    produce(api, "built-in", payload)
    [shown] = decoded(api, "built-in")
    for name, value in expected.items():
        found = shown[name] if isinstance(value, list) else json_format.ParseDict(shown[name], type(value)())
        assert found == value


def test_confluents_deserializers_follow_the_references_of_avro_and_json(make_broker, tmp_path):
    files = {
        "r.avsc": record("p.R", a="A"),
        "a.avsc": record("p.A", b="B"),
        "b.avsc": record("p.B", n="int"),
        "r.json": {"properties": {"a": {"$ref": "parts/a.json"}}},
        "parts/a.json": {"properties": {"b": {"$ref": "b.json"}}},
        "parts/b.json": {"required": ["n"]},
    }
    (tmp_path / "parts").mkdir()
    for name, content in files.items():
        (tmp_path / name).write_text(json.dumps(content), encoding="utf-8-sig")
    value = {"a": {"b": {"n": 1}}}
    with srfake.running() as url:
        node, client = make_broker("references", {"schema.registry.url": url}), SchemaRegistryClient({"url": url})
        api, cli = Api(node), CommandLine(node)
        readers = {"avsc": AvroDeserializer(client), "json": JSONDeserializer(None, schema_registry_client=client)}
        for kind, deserialize in readers.items():
            cli.run("topic", "create", kind)
            cli.run("schema", "set", kind, "--file", tmp_path / f"r.{kind}", "--register", "--frame")
            api.post("/mqtt/publish", topic=f"{kind}/a", payload={"encode": json.dumps(value)}, qos=1)
            [framed] = values(node, kind)
            assert deserialize(framed, SerializationContext(kind, "value")) == value
            assert "checked=1 invalid=0" in cli.text("schema", "check", kind, "--subject", f"{kind}-value")
        with pytest.raises(SerializationError, match="'n' is a required"):
            deserialize(framed.replace(b'"n"', b'"m"'), SerializationContext(kind, "value"))
        node.stop()
