"""The configs of tiered topics, `mainstem tier status`, and what a node shows of its store."""

import subprocess

import pytest

from harness import tier
from harness.admin_wire import BROKER, DELETE, TOPIC, Wire
from harness.broker import binary, free_ports
from harness.wait import until

INVALID_CONFIG = 40
ENABLE = "remote.storage.enable"
# The default store, in the data directory.
SETTINGS = {**tier.QUICK, "mainstem.tier.new.topics": "true", "log.local.retention.ms": "86400000"}
RESTARTABLE = True


@pytest.fixture
def wire(broker):
    return Wire(broker.bootstrap)


def is_tiered(wire, topic):
    return wire.describe(TOPIC, topic)[ENABLE].value == "true"


def assert_invalid(outcome, text):
    assert outcome.code == INVALID_CONFIG and text in outcome.message, outcome


def test_the_default_store_is_claimed_and_its_metrics_exist(broker):
    tier.wait_up(broker)
    assert broker.status()["cluster_id"] in (broker.data_dir / "tier" / "store.json").read_text()
    assert broker.get("/readyz")[2] == b"ready\n"
    text = broker.get("/metrics")[2].decode()
    for name in ("uploaded_bytes_total", "downloaded_bytes_total", "cache_bytes", "damaged_total"):
        assert f"\nmainstem_tier_{name} " in text
    assert 'mainstem_tier_requests_total{op="delete",result="error"} 0' in text
    assert broker.metric("mainstem_tier_request_seconds_count", op="put") >= 1


@pytest.mark.parametrize(
    ("number", "configs", "text"),
    [
        (1, {"cleanup.policy": "compact"}, "compacted topic cannot be tiered"),
        (2, {"cleanup.policy": "delete,compact"}, "compacted topic cannot be tiered"),
        (3, {"retention.ms": "1000", "local.retention.ms": "1001"}, "must not exceed retention.ms"),
        (4, {"retention.ms": "1000", "local.retention.ms": "-1"}, "must not exceed retention.ms"),
        (5, {"retention.bytes": "1000", "local.retention.bytes": "1001"}, "must not exceed retention.bytes"),
        (6, {"remote.log.copy.disable": "true", "local.retention.bytes": "1"}, "must be -2 or equal"),
    ],
)
def test_what_contradicts_tiering_is_rejected_on_create_and_alter(wire, number, configs, text):
    name = f"contradiction-{number}"
    for validate_only in (True, False):
        assert_invalid(wire.create_topics({name: 1}, {ENABLE: "true", **configs}, validate_only)[0], text)
    # They bind only tiered topics: an earlier release stored such values, with no effect.
    assert wire.create_topics({name: 1}, {ENABLE: "false", **configs})[0].code == 0
    assert_invalid(wire.alter(TOPIC, name, ENABLE, "true"), text)
    assert wire.replace(TOPIC, name, {ENABLE: "true"}).code == 0
    assert_invalid(wire.replace(TOPIC, name, {ENABLE: "true", **configs}), text)


def test_turning_tiering_off_needs_consent_to_the_deletion(wire):
    assert wire.create_topics({"off": 1}, {ENABLE: " TRUE "})[0].code == 0
    for outcome in (
        wire.alter(TOPIC, "off", ENABLE, "false"),
        wire.alter(TOPIC, "off", ENABLE, None, DELETE),
        wire.replace(TOPIC, "off", {"retention.ms": "5000"}),
    ):
        assert_invalid(outcome, "remote.log.delete.on.disable=true")
    assert is_tiered(wire, "off")
    assert wire.alter(TOPIC, "off", "remote.log.delete.on.disable", "true").code == 0
    assert wire.alter(TOPIC, "off", ENABLE, "false").code == 0
    assert not is_tiered(wire, "off")


def test_no_internal_topic_is_tiered_and_no_default_compacts_a_tiered_one(wire):
    assert not is_tiered(wire, "__mqtt_sessions")
    assert_invalid(wire.replace(TOPIC, "__mqtt_sessions", {ENABLE: "true", "cleanup.policy": "delete"}), "internal")
    assert_invalid(wire.alter(TOPIC, "__mqtt_sessions", "cleanup.policy", "delete"), "must stay compact")
    assert_invalid(wire.replace(TOPIC, "__mqtt_sessions", {"retention.ms": "1000"}), "must stay compact")
    assert wire.create_topics({"inherits": 1})[0].code == 0
    assert_invalid(wire.alter(BROKER, "", "log.cleanup.policy", "compact"), "would compact tiered topics")


def test_new_topics_are_tiered_however_they_are_created(broker, wire, devices):
    assert wire.create_topics({"by-admin": 1})[0].code == 0
    # The broker's local retention is longer, and is capped.
    assert wire.create_topics({"brief": 1}, {"retention.ms": "1000"})[0].code == 0
    assert wire.create_topics({"table": 1}, {"cleanup.policy": "compact"})[0].code == 0
    assert wire.create_topics({"opted-out": 1}, {ENABLE: "false"})[0].code == 0
    until(lambda: wire.auto_create("by-metadata") == 0, "the topic is created")
    device = devices()
    device.start()
    device.publish("by-mqtt/a", b"x")
    tiered = {row.topic for row in tier.status(broker)}
    assert {"by-admin", "brief", "by-metadata", "by-mqtt"} <= tiered
    assert tiered.isdisjoint({"table", "opted-out"})
    assert not any(name.startswith("__") for name in tiered)
    assert_invalid(wire.create_topics({"implied": 1}, {"retention.ms": "1", "local.retention.ms": "2"})[0], "exceed")


def test_status_and_gauges_show_what_waits_for_the_store(broker, wire):
    tier.create_topic(broker, "waiting", 2, {**tier.KEPT_TOPIC, "remote.log.copy.disable": "true"})
    tier.produce(broker, "waiting", tier.numbered(50), partition=1)
    tier.wait_status(broker, "waiting", lambda row: row.pending_bytes >= 30_000, "has sealed segments", 1)
    rows = tier.parse_status(tier.command(broker, "status", "--json").stdout)
    empty, written = (row for row in rows if row.topic == "waiting")
    assert empty == ("waiting", 0, 0, 0, 0, 0, 0, 1)
    assert written.segments >= 3 and written.tier_end == 0
    line = "topic=waiting partition=0 log_start=0 local_start=0 tier_end=0 tier_bytes=0 pending_bytes=0 segments=1"
    assert line in tier.command(broker, "status").stdout.splitlines()
    until(lambda: broker.metric("mainstem_tier_pending_bytes", topic="waiting") >= written.pending_bytes, "the gauge")
    assert wire.delete_topics("waiting") == [0]
    until(lambda: b'bytes{topic="waiting"}' not in broker.get("/metrics")[2], "the label is removed", 60)


def test_a_node_without_tiering_rejects_new_tiered_topics_and_reports_old_ones(broker, wire):
    assert wire.create_topics({"before": 1})[0].code == 0
    tier.wait_up(broker)
    broker.settings = {}
    broker.restart()
    tier.wait_degraded(broker, "remote.log.storage.system.enable is false")
    assert_invalid(wire.create_topics({"after": 1}, {ENABLE: "true"})[0], "remote.log.storage.system.enable")
    assert wire.create_topics({"after": 1})[0].code == 0
    assert_invalid(wire.alter(TOPIC, "after", ENABLE, "true"), "remote.log.storage.system.enable")
    assert wire.alter(TOPIC, "before", "retention.ms", "1000").code == 0
    broker.settings = SETTINGS
    tier.wait_up(broker.restart())


def test_the_keys_of_the_store_are_never_shown(make_broker):
    (closed,) = free_ports(1)
    keys = {"mainstem.tier.s3.access.key.id": "dummy-id", "mainstem.tier.s3.secret.access.key": "dummy-secret"}
    store = {"mainstem.tier.url": "s3://bucket", "mainstem.tier.s3.endpoint": f"http://127.0.0.1:{closed}", **keys}
    node = make_broker("tier-secrets", {**tier.QUICK, **store, "mainstem.log.level": "debug"})
    tier.wait_degraded(node, "Connection refused")
    described = Wire(node.bootstrap).describe(BROKER, "1")
    assert described["mainstem.tier.url"].value == "s3://bucket"
    assert all(described[key].sensitive for key in keys)
    show = [binary(), "config", "show", *(f"--set={key}={value}" for key, value in store.items())]
    shown = [subprocess.check_output(show + more, text=True) for more in ([], ["--json"])]
    shown += [repr(described), node.banner(), *(node.get(path)[2].decode() for path in ("/status", "/metrics"))]
    node.stop()
    # The first line is the harness's, with the command.
    shown.append(node.log_path.read_text().partition("\n")[2])
    assert not any("dummy" in text for text in shown)


def test_with_security_readyz_names_only_the_tier_and_status_needs_a_login(make_secured, make_store):
    store = make_store("tier-secured")
    store.stop()
    node = make_secured("tier-secured", store.settings())
    assert tier.wait_degraded(node) == "degraded: tier: see /status"
    assert "the directory does not exist" in node.status()["degraded"][0]
    tier.create_topic(node, "t")
    assert node.cli("tier", "status").stdout.startswith("topic=t partition=0 ")
    assert node.request("GET", "/api/v1/tier/status", {})[0] == 401
    node.stop()
