"""The OpenAPI file says what the node does. `harness.api` checks every exchange of the other files against it too."""

import base64
import hashlib
import json
import re
import subprocess
from contextlib import closing

import pytest
from openapi_spec_validator import OpenAPIV31SpecValidator

from harness import openapi, tier
from harness.api import Api
from harness.broker import free_ports
from harness.ruled import RuledClient
from harness.secured import ADMIN
from harness.wait import until

PATHS = openapi.document()["paths"]
# It needs a cluster: test_api_cluster.py calls it.
# A skip needs a blocked link: test_links_mqtt.py has one.
NOT_WALKED = {"/links/skip", "/cluster/remove"}


def test_the_file_is_valid_openapi():
    OpenAPIV31SpecValidator(openapi.document()).validate()


def test_the_node_serves_the_file_and_has_exactly_its_routes(broker):
    api = Api(broker)
    assert api.get("/openapi.yaml") == openapi.FILE.read_text()
    described = set()
    for path, methods in PATHS.items():
        method = "get" if "get" in methods else "post"
        described.add((method.upper(), path, methods[method]["x-needs"]))
    routes = json.loads(broker.get("/api/v1")[2])
    assert {(one["method"], one["path"], one["needs"]) for one in routes} == described
    assert api.get("/") == routes
    for path, methods in PATHS.items():
        for method in ("get", "post"):
            status = api.exchange(method.upper(), f"/api/v1{path}", b"[1, 2" if method == "post" else None)[0]
            assert (status != 405) == (method in methods), (method, path, status)


def test_only_the_routes_for_monitoring_need_no_prefix(broker):
    for path in ("/healthz", "/readyz", "/status", "/metrics"):
        assert broker.get(path)[0] == broker.get(f"/api/v1{path}")[0] == 200, path
    for path in ("/cluster/nodes", "/quotas", "/mqtt/routes", "/mqtt/clients", "/users"):
        assert broker.get(path)[0] == 404, path
    assert [broker.get(path)[0] for path in ("/absent", "/api/v2/status", "/api/v1status")] == [404] * 3


@pytest.mark.parametrize(
    "change",
    [{"extra": 1}, {"next": 5}, {"items": [{"topic": "a", "has_children": True}]}],
    ids=["undocumented", "mistyped", "missing"],
)
def test_the_check_finds_a_wrong_key(change):
    page = {"items": [{"topic": "a", "has_children": True, "retained": None}], "next": None, "unreachable": []}
    openapi.check_response("GET", "/mqtt/retained/tree", 200, openapi.JSON, page)
    with pytest.raises(AssertionError, match="differs from the OpenAPI file"):
        openapi.check_response("GET", "/mqtt/retained/tree", 200, openapi.JSON, page | change)


def test_unknown_parameters_and_bad_pages_are_rejected(secured):
    api = Api(secured)
    api.post("/topics/create", name="known")
    api.post("/groups/reset", id="known", topic="known", to="latest")
    for path, methods in PATHS.items():
        if len(methods) == 1:
            continue
        parameters = openapi.operation("GET", path)["parameters"]
        needed = {one["name"]: 0 if one["name"] == "partition" else "known" for one in parameters if "required" in one}
        needed |= {"topic": "known"} if path.startswith("/records") else {}
        assert api.get_status(path, **needed, unknown="1") == 400, path
        assert api.post_status(path, **{name: str(value) for name, value in needed.items()}, unknown="1") == 400, path
        for name in needed:
            assert api.get_status(path, **{**needed, name: None}) == 400, (path, name)
        for limit in (one["schema"]["maximum"] for one in parameters if one["name"] == "limit"):
            assert api.get_status(path, **needed, limit=limit) == 200, path
            for bad in ({"limit": 0}, {"limit": limit + 1}, {"limit": "-1"}, {"limit": "x"}, {"cursor": "%junk"}):
                assert api.get_status(path, **needed, **bad) == 400, (path, bad)


def walk_security(api):
    salt = b"0123456789ab"
    hashed = b"$".join(map(base64.b64encode, (salt, hashlib.sha512(b"secret" + salt).digest()))).decode()
    assert api.post("/users/add", name="ann", roles=["staff"])["password"]
    api.post("/users/passwd", name="ann", password="chosen")
    assert api.post("/users/test", name="ann", password="chosen")["result"] == "allowed"
    api.post("/users/import/apply", users=api.post("/users/import/plan", file={"text": "name\nann"})["users"])
    api.post("/users/import", users=[{"name": "bob", "hash": f"$6${hashed}"}])
    assert len(api.get("/users")["users"]) == 2
    assert api.post("/users/retire", name="bob", dry_run=True)["was_stored"]
    api.post("/users/remove", name="bob")
    rule = {"principal": "User:ann", "permission": "deny", "operation": "read", "resource": "topic", "name": "mqtt:t/a"}
    tried = api.post("/acls/add", acls=[rule], dry_run=True)
    assert tried["closed_topics"] and api.post("/acls/add", acls=[rule]) == tried
    assert api.get("/acls") == api.items("/acls/page") != []
    assert api.get("/acls/check", principal="User:ann", operation="read", resource="mqtt", name="t/a")["acl"]
    api.post("/acls/remove", acls=[rule])
    api.post("/quotas/set", entity={"user": "ann", "client-id": None}, quotas={"mqtt_message_rate": 2.5})
    assert api.get("/quotas")
    api.post("/quotas/remove", entity={"user": "ann", "client-id": None}, keys=["mqtt_message_rate"])
    assert api.post("/warnings", add_ban={"kind": "user", "value": ADMIN})["warnings"]
    api.post("/bans/add", kind="user", value="ann", seconds=60)
    assert api.get("/bans")
    api.post("/bans/remove", kind="user", value="ann")
    [served] = api.get("/certificates")["nodes"]
    assert api.get_status("/certificates/check", name="ann", der=served["der"]) == 409
    issued = "".join(api.node.authority.issue("CN=ann").read_text().split("-----")[2].split())
    assert api.get("/certificates/check", name="ann", der=issued) == {"warnings": []}
    api.post("/certificates/revoke", name="ann")
    assert api.post("/certificates/record", certificate=issued)["recorded"]
    assert api.get("/certificates/revoked") == [{"name": "ann", "reissued": 1}]
    api.post("/login")
    api.post("/logout")


def walk_schemas(api):
    api.post("/mqtt/publish", topic="typed/1", payload={"text": "text"})
    source = {"files": [{"name": "number.json", "text": '{"type":"number"}'}]}
    assert api.post("/schemas/check", topic="typed", source=source, limit=10)["examples"]
    assert [api.post("/schemas/set", topic="typed", source=source, on_invalid="count")] == api.get("/schemas")
    assert api.post("/mqtt/publish", topic="typed/1", payload={"text": "text"})["warning"]
    assert api.get("/schemas/show", topic="typed")["versions"][0]["files"] == source["files"]
    api.post("/schemas/remove", topic="typed")
    api.post("/setup/topic", topic={"name": "declared", "configs": {"retention.ms": "1d"}}, origin="AutoCreated")
    effects = {"drop_older": False, "register": False, "on_invalid": "off", "frame": False}
    assert api.post("/setup/schema", topic="declared", versions=[source], **effects)["changes"]
    assert api.post("/setup/read")["topics"]["declared"]["configs"]["own"] == {"retention.ms": "86400000"}
    api.post("/setup/sync")


def walk_mqtt(api):
    api.post("/mqtt/routes/add", filter="site/{s}/#", topic="sites", key="{s}", partitions=2)
    assert api.get("/mqtt/routes") == [api.get("/mqtt/routes/test", topic="site/a/b")["route"]]
    api.post("/mqtt/routes/remove", filter="site/{s}/#")
    trace = api.post("/mqtt/traces/start", client_id="pump", seconds=60)["id"]
    login = (ADMIN, api.node.admin_password)
    with closing(RuledClient(api.node, "pump", login, clean=False, will=("pumps/gone", 60))) as client:
        client.subscribe_as(7, "pumps/set")
        client.subscribe_as(8, "$share/pumps/pumps/jobs")
        until(lambda: api.items("/mqtt/subscriptions/shared"), "the shared subscription")
        client.store("pumps/1", "on")
        properties = {"expiry_seconds": 60, "correlation_data": {"base64": "AAE="}, "user_properties": [["by", "ann"]]}
        api.post("/mqtt/publish", topic="pumps/2", payload={"text": "off"}, qos=1, retain=True, properties=properties)
        for listing in ("clients", "sessions", "devices", "subscriptions", "retained", "retained/tree"):
            assert api.items(f"/mqtt/{listing}")
        assert api.get("/mqtt/fleet")["online"] == api.get("/mqtt/retained/count")["messages"] == 1
        assert api.items("/mqtt/troubled", prefix="pump") == []
        assert api.get("/mqtt/troubled/summary")["counts"]
        assert api.get("/mqtt/sessions/show", client_id="pump")["will"]
        assert api.get("/mqtt/device", client_id="pump")["rights"]["super_user"]
        api.post("/cluster/configs/alter", set={"mqtt.presence.enable": "true"})
        until(lambda: api.get_status("/mqtt/presence", client="pump") == 200, "the record of a connected client")
        api.get("/mqtt/retained/show", topic="pumps/2")
        assert api.get("/mqtt/top/devices", window_ms=100)["items"]
        api.get("/mqtt/top/topics")
        assert api.post("/mqtt/retained/delete-matching", filter="pumps/#", dry_run=True)["messages"] == 1
        api.post("/mqtt/retained/delete", topic="pumps/2")
        api.post("/mqtt/publish", topic="$delayed/3600/pumps/2", payload={"text": "on"})
        api.post("/mqtt/delayed/cancel", id=api.items("/mqtt/delayed")[0]["id"])
        assert api.post("/mqtt/rebalance", run=1)["nodes"]
        api.post("/mqtt/clients/kick", client_id="pump")
    assert any(event["message"] for event in api.get("/mqtt/traces/events", id=trace)["items"])
    assert [one["id"] for one in api.get("/mqtt/traces")["items"]] == [trace]
    api.post("/mqtt/traces/stop", id=trace)
    api.post("/mqtt/sessions/delete", client_id="pump")


def walk_kafka(api):
    api.post("/topics/create", name="kept", configs=tier.KEPT_TOPIC)
    for _ in range(3):
        api.post("/records/produce", topic="kept", records=[{"value": {"text": "x" * 10_000}}])
    tier.wait_tiered(api.node, "kept")
    assert api.get("/tier/status") and api.items("/topics") and api.records(topic="kept")
    assert api.get("/records/summary", topic="kept")["items"]
    api.get("/topics/show", name="kept")
    api.get("/topics/partitions", name="kept")
    api.get("/topics/rates", name="kept")
    api.get("/topics/segments", name="kept", partition=0)
    api.post("/groups/reset", id="readers", topic="kept", to={"offset": 1})
    lists = (api.items("/groups"), api.get("/groups/lagging")["items"])
    listed, lagging = ([(one["id"], one["lag"]) for one in groups] for groups in lists)
    assert listed == lagging != []
    for part in ("show", "members", "offsets"):
        api.get(f"/groups/{part}", id="readers")
    api.post("/groups/offsets/delete", id="readers", topic="kept", dry_run=True)
    api.post("/groups/delete", id="readers", dry_run=True)
    api.post("/topics/delete", name="pumps")


def walk_changes(api):
    api.post("/topics/create", name="changed", partitions=1, configs={"remote.storage.enable": "false"})
    api.post("/records/produce", topic="changed", records=[{"value": {"text": "x"}}])
    api.post("/records/delete", topic="changed", before="latest")
    assert api.post("/topics/alter", name="changed", set={"retention.bytes": "10GB"})["warnings"]
    api.post("/topics/reassign", name="changed", to={"replication_factor": 1})
    api.get("/topics/reassignments", name="changed")
    api.get("/groups/configs", id="changed")
    api.post("/groups/configs/alter", name="changed", unset=["consumer.session.timeout.ms"], dry_run=True)
    api.post("/cluster/elect", topic="changed")
    api.get("/cluster/transactions")
    api.post("/topics/grow", name="changed", partitions=2)
    api.post("/topics/delete", name="changed")
    assert api.get("/cluster/configs", node=1)
    api.post("/cluster/configs/alter", set={"log.roll.ms": "1d"}, dry_run=True)


def walk_links(api):
    """It is never connected: nobody listens at its port."""
    options = {"url": f"mqtt://127.0.0.1:{free_ports(1)[0]}", "out": ["up/#"], "as": ADMIN}
    assert api.post("/links/add", name="up", options=options, paused=True, check=False)["notes"]
    api.post("/links/alter", name="up", options={"qos": 2}, check=False)
    assert api.get("/links")[0]["options"] == api.get("/links/show", name="up")["options"] == options | {"qos": 2}
    assert api.get("/links/sites") == {"sites": [], "notes": []}
    assert api.post_status("/links/skip", name="up") == 409
    assert api.post_status("/links/skip", name="up", topic="up/a", all=True) == 409
    assert api.post_status("/links/retry", name="up", topic="up/a") == 409
    assert api.post("/links/rewind", name="up", to_ms=0)["records"] == 0
    for change in ("resume", "retry", "pause", "remove"):
        api.post(f"/links/{change}", name="up")


def walk_restore(api, catalog):
    api.post("/tier/restore", topics=[], force=True)
    until(lambda: api.get("/tier/restore/status")["step"] is None, "the end of the restore")
    assert [one["topic"] for one in api.get("/tier/restore/status")["topics"]] == ["kept"]
    run = api.post("/restore/catalog", catalog=catalog, resume=False, without_tier=True)["run"]
    api.post("/restore/records", run=run)


def test_every_route_answers_as_described(make_secured, make_store):
    settings = make_store("api-walk").settings() | {"mqtt.emqx.topics": "true"}
    api = Api(make_secured("api-walk", settings))
    for path in ("", "openapi.yaml", "info", "healthz", "readyz", "metrics", "status", "traffic", "denials", "backups"):
        api.get(f"/{path}")
    for path in ("status", "nodes", "usage", "history", "health"):
        api.get(f"/cluster/{path}")
    api.post("/cluster/drain", node=1, cancel=True)
    api.get("/cluster/drain/status", node=1)
    api.post("/debug/file", node=1, file="version")
    walk_security(api)
    walk_mqtt(api)
    walk_kafka(api)
    walk_changes(api)
    walk_links(api)
    walk_schemas(api)
    assert api.post("/backup/records", store="users", partition=0, **{"from": 0})["entries"]
    catalog = api.post("/backup/catalog")
    backups = f"file://{make_store('api-walk-backups').root}"
    api.post("/restore/start", **{"from": backups})
    assert "no such backup" in until(lambda: api.get("/backup/status")["error"], "the end of the restore")
    api.post("/backup/start", to=backups)
    until(lambda: api.get("/backup/status")["backup"], lambda: f"a backup: {api.get('/backup/status')}")
    api.node.stop()
    successor = Api(make_secured("api-walk-restored", settings))
    walk_restore(successor, catalog)
    assert PATHS.keys() - api.served - successor.served == NOT_WALKED


def test_the_examples_of_the_manual_run_as_written(broker):
    page = (openapi.FILE.parents[2] / "docs" / "reference" / "api.md").read_text()
    script = re.search(r"```sh\n(.*?)```", page, re.S)[1]
    script = script.replace("9404", str(broker.ports["admin"])).replace("curl ", "curl -sS --noproxy '*' --fail ")
    done = subprocess.run(["bash", "-ec", script], capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
    assert done.stdout.count('"paid"') == 2 and re.search(r'"lag": ?1\b', done.stdout), done.stdout
