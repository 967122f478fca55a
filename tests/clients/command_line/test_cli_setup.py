"""`mainstem export`, `diff` and `apply`."""

import base64
import hashlib
import json
import re
import shlex
import subprocess
import threading
import tomllib
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from itertools import count, product

import pytest

from differential.cases.shapes import acl
from harness import srfake
from harness.api import Api
from harness.broker import binary, free_ports
from harness.command_line import CommandLine
from harness.secured import ADMIN, basic
from harness.secured_cluster import KafkaLogin
from released import ROOT

EXAMPLE = ROOT / "examples" / "fleet" / "setup.toml"
AVRO = '{{"type": "record", "name": "R", "fields": [{{"name": "{}", "type": "int", "default": 0}}]}}'
SCHEMA_FILES = {
    "unit.proto": 'syntax = "proto3";\r\nmessage Unit { string name = 1; } // \'\'\' """ \\ ü\r\n',
    "v1.proto": 'syntax = "proto3"; import "unit.proto"; message A {} message B { Unit unit = 1; }',
    "v2.proto": 'syntax = "proto3"; import "unit.proto"; message A {} message B { Unit unit = 1; int32 n = 2; }',
    "v1.avsc": AVRO.format("a"),
    "v2.avsc": AVRO.format("b"),
    "main.json": '{"type": "object", "properties": {"a": {"$ref": "part.json"}}}',
    "part.json": '{"type": "number", "minimum": 0}',
}
EVERYTHING = """
cluster config log.retention.ms=2d log.cleanup.policy=delete max.connections.per.ip=900 mainstem.flush=os
cluster config log.cleaner.io.max.bytes.per.second=1.7976931348623157E308
topic create orders.eu -p 3 -c retention.bytes=10GB -c cleanup.policy=compact,delete -c min.cleanable.dirty.ratio=0.25
topic protect orders.eu
topic create typed
topic create framed
topic create by-hand
mqtt publish untouched/a --message 1 --qos 1
mqtt publish altered/a --message 1 --qos 1
mqtt publish checked/a --message 1 --qos 1
topic alter altered retention.ms=1h
mqtt route add --filter site/{d}/{rest...} --topic readings --key {d} --partitions 2
mqtt route add --filter site/hall/+ --topic hall --from-now
mqtt route add --filter +/x/y --topic by-hand --from-now
topic alter hall mqtt.access=read retention.ms=1h
schema set typed --file v1.proto --message B
schema set typed --file v2.proto --register --frame --on-invalid reject
schema set framed --file v1.avsc
schema set framed --file v2.avsc --register --frame
schema set checked --file main.json --on-invalid dead-letter
topic alter checked.invalid retention.ms=1h
user add plain --no-password
user add "ann ü.b" --role a --role "b c"
acl add --principal User:* --allow read,write --mqtt sensors/%u/#
acl add --principal Role:a --deny all --topic ord --prefixed --host 10.0.0.1
acl add --principal Role:a --allow read --group g --host ::1
acl add --principal Role:a --allow write,describe --transactional-id tx --prefixed
acl add --principal User:plain --allow describe,idempotent-write --cluster
acl add --principal User:plain --allow describe --metrics
quota set --user-default mqtt_message_rate=2.5 producer_byte_rate=1MB consumer_byte_rate=9e18 max_connections=5
quota set --user plain --client-id-default request_percentage=50 controller_mutation_rate=1
quota set --client-id c max_connections=1
quota set --ip ::ffff:10.0.0.1 connection_creation_rate=3
quota set --ip-default max_connections=900
link add five --url mqtts://REMOTE --out a/# --in b/# --local-prefix l/ --remote-prefix r/ --user u --password-file p \
--remote-ca ca.pem --cert c.pem --key k.pem --alpn x --alpn m --tls-provider openssl --as plain --on-reject set-aside \
--max-messages-per-second 5 --max-bytes-per-second 1MB --max-age 1h --live a/b --live-qos0 --client-id id --qos 2 \
--keep-alive 1m --max-inflight 7 --no-retain --max-packet-size 1kB --state-topic s --round-robin \
--clean-session --tls-server-name box-7 --local-state-topic local/state \
--drop-properties user,content-type --from 2026-01-31T08:00:00Z --paused --no-check
link add three --url mqtt://REMOTE --out c/# --as plain --protocol 3.1.1 --no-bridge-bit --from earliest --no-check
link add kafka --url kafka://REMOTE --in k --as plain --sasl-mechanism oauthbearer --password-file p \
--sasl-extension a=b --create-topics --paused --no-check
"""


@pytest.fixture
def write(tmp_path):
    def save(text, name="setup.toml"):
        (tmp_path / name).write_text(text, newline="")
        return tmp_path / name

    return save


def state(node):
    """What the other commands' routes show, without ids and without the topic that the file omits."""
    api = Api(node)
    names = [topic["name"] for topic in api.items("/topics") if topic["name"] != "untouched"]
    topics = {name: api.get("/topics/show", name=name) for name in names}
    schemas = [api.get("/schemas/show", topic=schema["topic"]) for schema in api.get("/schemas")]
    return {
        "topics": {name: (topic["partitions"], topic["configs"]) for name, topic in topics.items()},
        "schemas": [
            one | {"versions": [version | {"id": bool(version["id"])} for version in one["versions"]]}
            for one in schemas
        ],
        "links": [(link["name"], link["options"], link["state"] == "paused") for link in api.get("/links")],
        "users": [(user["name"], user["roles"]) for user in api.get("/users")["users"]],
        **{path: api.get(path) for path in ("/acls", "/quotas", "/mqtt/routes", "/cluster/configs")},
    }


def test_an_export_rebuilds_every_kind_of_object(make_secured, write, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, text in SCHEMA_FILES.items():
        write(text, name)
    with srfake.running() as registry, srfake.running() as other:
        old = make_secured("setup-exported", {"schema.registry.url": registry})
        new = make_secured("setup-rebuilt", {"schema.registry.url": other})
        lines = EVERYTHING.replace("REMOTE", f"127.0.0.1:{free_ports(1)[0]}").strip().splitlines()
        printed = {line: old.cli(*shlex.split(line)).stdout.strip() for line in lines}
        of_kafka = [acl("User:plain", "x", resource_type=kind, operation=8) for kind in (6, 7)]
        KafkaLogin(old, ADMIN, old.admin_password).call("CreateAcls v3", creations=of_kafka)
        text = old.cli("export").stdout
        assert printed['user add "ann ü.b" --role a --role "b c"'] not in text
        setup = tomllib.loads(text)
        assert setup == json.loads(old.cli("export", "--json").stdout)
        assert "untouched" not in setup["topics"] and setup["topics"]["readings"] == {"partitions": 2}
        assert {"delegation_token", "user"} <= {key for entry in setup["acls"] for key in entry}
        # A new flag of `link add` needs a value in EVERYTHING.
        flags = old.cli("link", "add", "--help").stdout.partition("Connection and output")[0]
        flags = set(re.findall(r"^ +--([a-z0-9-]+)", flags, re.M)) - {"no-check", "remote-ca"} | {"ca"}
        assert {key.replace("_", "-") for link in setup["links"].values() for key in link} == flags

        for name in SCHEMA_FILES:
            (tmp_path / name).unlink()
        everything = ("--prune", "acls,routes,users,quotas,links,schemas,configs")
        file = write(text)
        old.cli("diff", file, *everything)
        assert "add topic orders.eu: partitions=3" in new.cli("diff", file, code=3).stdout
        assert new.cli("export").stdout == "version = 1\n"
        new.cli("apply", file)
        assert new.cli("export").stdout == text
        assert state(new) == state(old)
        file.write_text(text.replace("\n", "\r\n"), "utf-16", newline="")
        new.cli("diff", file, *everything)

        bare = write("version = 1")
        new.cli("apply", bare, "--prune", "users")
        new.cli("apply", bare, "--prune", "acls,quotas,links,schemas,configs")
        new.cli("apply", bare, *everything)
        assert tomllib.loads(new.cli("export").stdout).keys() == {"version", "topics"}
    old.stop()
    new.stop()


def test_records_stay_and_a_rejected_file_changes_nothing(broker, write):
    cli = CommandLine(broker)
    cli.run("topic", "create", "orders", "-p", 2, "-c", "retention.ms=30d")
    cli.run("topic", "produce", "orders", stdin=b"kept\n")
    cli.run("quota", "set", "--user", "ann", "max_connections=1")
    before = cli.text("export")
    start = "version = 1\n[topics.added]\n[topics.orders]\n"
    kept = start + 'configs.retention.ms = "30d"\n'
    for text, code, cause in [
        (start + "partitons = 2", 2, "setup.toml:4: unknown key `partitons`"),
        (kept + "partitions = 1", 1, "setup.toml:3: the topic orders has 2 partitions"),
        (kept + "replication_factor = 2", 1, "topic reassign"),
        (start, 1, "--delete-records"),
        (kept + '[topics."a b"]', 1, "setup.toml:5: topic a b: invalid topic name"),
        (kept + "configs.remote.storage.enable = true", 1, "tiered storage is disabled"),
        (kept + '[schemas.orders]\nsubject = "s"', 1, "schema.registry.url"),
    ]:
        assert cause in cli.error("apply", write(text), "--prune", "quotas", "--yes", code=code)
        assert cli.text("export") == before
    cli.run("cluster", "config", "--node", 1, "log.retention.ms=1h")
    assert "--delete-records" in cli.error("apply", write('configs.log.retention.ms = "30d"\n' + start))
    cli.run("cluster", "config", "--node", 1, "--unset", "log.retention.ms")
    assert "topic delete" in cli.error("apply", write(kept), "--prune", "topics", code=2)
    assert "not in the file, and kept: 1 quota, 1 topic" in cli.text("diff", write("version = 1"))
    code, shown = cli.answered("n", "apply", write(kept), "--prune", "quotas")
    assert code == 1 and "remove quota user ann" in shown and cli.text("export") == before
    plan = cli.json("apply", write(start + "partitions = 3"), "--delete-records")
    assert plan["cluster"] == f"{broker.host}:{broker.ports['admin']}" and len(plan["changes"]) == 2
    cli.run("diff", write(start + "partitions = 3"))
    assert cli.text("topic", "consume", "orders") == "kept\n"


def test_a_stray_blank_in_a_filter_gets_a_warning(broker, write):
    route = '[[routes]]\nfilter = " z/#"\ntopic = "zones"\n'
    link = f'[links.up]\nurl = "mqtt://127.0.0.1:{free_ports(1)[0]}"\nout = ["sensors/+/n "]\n'
    warnings = CommandLine(broker).error("diff", write(f"version = 1\n{route}{link}"), code=3)
    assert '" z/#" has a blank' in warnings and '"sensors/+/n " has a blank' in warnings


def test_an_edited_schema_file_adds_a_version(broker, write):
    cli = CommandLine(broker)
    text = 'version = 1\n[topics.edited]\n[schemas.edited]\nfile = "s.json"\n'
    for kind in ("number", "object"):
        write(f'{{\n"type": "{kind}"}}', "s.json")
        cli.run("apply", write(text))
    write('\ufeff{\r\n"type": "object"}', "s.json")
    cli.run("diff", write(text))
    assert "versions=2 (was 1,2)" in cli.text("apply", write(text + "drop_older = true"))
    assert len(cli.json("schema", "show", "edited")["versions"]) == 1


def test_the_example_sets_up_a_fleet_and_needs_a_super_user(secured, broker):
    secured.cli("apply", EXAMPLE)
    secured.cli("diff", EXAMPLE)
    api = Api(secured)
    pump = Api(secured, basic("pump-1", secured.cli("user", "passwd", "pump-1").stdout.strip()))
    for name, payload, status in [("pump-1", '{"bar": 2}', 200), ("pump-1", "{}", 200), ("pump-2", '{"bar": 3}', 403)]:
        topic = f"site/north/{name}/reading"
        assert pump.post_status("/mqtt/publish", topic=topic, payload={"text": payload}, qos=1) == status
    stored = [secured.cli("topic", "consume", topic).stdout for topic in ("readings", "readings.invalid")]
    assert stored == ['{"bar": 2}\n', "{}\n"]
    secured.allow("User:pump-1", "all", "--cluster")
    schema = {"topic": "t", "versions": [], "drop_older": False, "register": False, "on_invalid": "off", "frame": False}
    bodies = {"read": {}, "sync": {}, "topic": {"topic": {"name": "t"}, "origin": "Admin"}, "schema": schema}
    assert [pump.post_status(f"/setup/{path}", **body) for path, body in bodies.items()] == [403] * 4
    assert api.post("/setup/read")["caller"] == ADMIN
    assert b"users and ACLs of the file are skipped" in CommandLine(broker).run("apply", EXAMPLE).stderr


@contextmanager
def front(node, before_change):
    """Yields a function that runs a command through a proxy, and the paths that it has requested.

    `before_change` decides the fate of each change: `fail`, `kill` once the node has made it, or None.
    """
    api, paths, running = Api(node), [], []

    class Handler(BaseHTTPRequestHandler):
        def forward(self):
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            paths.append(self.path)
            is_change = body and b'"dry_run":true' not in body and not self.path.endswith(("/read", "/sync"))
            fate = before_change(self.path) if is_change else None
            status, answer = 503, b'{"error": "out of order"}'
            if fate != "fail":
                status, _, answer = api.exchange(self.command, self.path, body or None)
            if fate == "kill":
                running[-1].kill()
                return
            self.send_response_only(status)
            self.send_header("Content-Length", str(len(answer)))
            self.end_headers()
            self.wfile.write(answer)

        do_GET = do_POST = forward

    def run(*arguments):
        command = [binary(), *map(str, arguments), "--admin", f"127.0.0.1:{server.server_port}"]
        running.append(subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True))
        printed = running[-1].communicate(timeout=60)[0]
        return running[-1].returncode, printed

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield run, paths
        finally:
            server.shutdown()


def rules(*entries):
    """The ACLs on reading, each given as its principal, its permission and its topic."""
    return "".join('[[acls]]\nprincipal = "{}"\n{} = "read"\ntopic = "{}"\n'.format(*entry) for entry in entries)


def test_an_interrupted_apply_lets_nobody_in_and_finishes_when_repeated(make_secured, write):
    node = make_secured("setup-interrupted")
    api = Api(node)
    write("chosen-secret\n", "new.password")
    link = f'[links.up]\nurl = "mqtt://127.0.0.1:{free_ports(1)[0]}"\nas = "ann"\n'
    shared = [("User:*", "allow", "b"), ("Role:staff", "allow", "a")]
    first = rules(*shared, ("User:ann", "deny", "c")) + link + 'out = "a/#"\n[users]\nann.role = "staff"\ngone = {}\n'
    rest = link + 'out = "b/#"\n[users]\nann.role = "held"\nnew = { role = "held", password_file = "new.password" }\n'
    rest += '[topics.hall]\nconfigs.retention.ms = "1h"\n[[routes]]\nfilter = "site/#"\ntopic = "hall"\n'
    # Early Allows would let ann read d as staff, and a late Deny would let her read e.
    added = [("Role:staff", "allow", "d"), ("User:ann", "allow", "e"), ("User:*", "deny", "e")]
    second = rules(*shared, *added) + rest
    # The Deny must outlast the Allow that it overrides, and both set-ups let ann read b.
    third = rules(("User:ann", "allow", "b"), ("Role:held", "allow", "f")) + rest

    def allowed():
        asked = product(("ann", "new", "gone"), "abcdef")
        check = {"operation": "read", "resource": "topic"}
        return {
            (user, name)
            for user, name in asked
            if api.get("/acls/check", principal=f"User:{user}", name=name, **check)["allowed"]
        }

    node.cli("apply", write("version = 1\n" + first))
    turns = count()
    with front(node, lambda _: ("fail", "kill")[next(turns) % 2]) as (run, _):
        for text in (second, third):
            arguments = (write("version = 1\n" + text), "--prune", "acls,users")
            states = [allowed()]
            while (result := run("apply", *arguments))[0] != 0:
                assert result[0] == -9 or "out of order" in result[1], result
                assert "chosen-secret" not in result[1]
                if result[0] == -9:
                    states.append(allowed())
                    users = {user["name"]: user for user in api.get("/users")["users"]}
                    assert "new" not in users or (users["new"]["roles"] and users["new"]["credentials"])
            assert len(states) > 3 and states[0] != states[-1]
            assert all(state <= states[0] | states[-1] for state in states), states
            assert text is second or all(states[0] & states[-1] <= state for state in states), states
            node.cli("diff", *arguments)
    assert api.post("/users/test", name="new", password="chosen-secret")["result"] == "allowed"
    assert [(link["options"]["out"], link["state"] != "paused") for link in api.get("/links")] == [(["b/#"], True)]
    changed = write("version = 1\n" + link + 'out = "c/#"')
    with front(node, lambda path: "fail" if path.endswith("/alter") else None) as (run, _):
        assert "the link up stays paused" in run("apply", changed)[1]
    missing = write('version = 1\n[topics.late]\n[users.late]\npassword_file = "none"')
    assert "setup.toml:3: user late" in node.cli("apply", missing, code=2).stderr
    assert api.get_status("/topics/show", name="late") == 404
    node.stop()


def test_ten_thousand_users_are_compared_in_a_few_calls(secured, write):
    salt = b"0123456789ab"
    hashed = b"$".join(map(base64.b64encode, (salt, hashlib.sha512(salt).digest()))).decode()
    names = [f"meter-{number}" for number in range(10_000)]
    hashes = write("".join(f"{name}:$6${hashed}\n" for name in names), "passwords")
    secured.cli("user", "import", "--mosquitto", hashes)
    text = secured.cli("export").stdout
    assert hashed not in text
    with front(secured, lambda _: "fail") as (run, paths):
        code, printed = run("diff", write(text.replace("[users.meter-77]", '[users.meter-77]\nroles = ["a"]')))
    assert code == 3 and printed.splitlines()[1:] == ["change user meter-77: roles=a (was -)"], printed
    assert len(paths) < 10
