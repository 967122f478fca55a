"""`mainstem backup` and `restore`: what an empty cluster gets back, and what is rejected."""

import json
import urllib.request
from types import SimpleNamespace

import pytest

from differential.cases.shapes import TOPIC, committing, named
from harness import operations as ops
from harness import tier
from harness.api import Api
from harness.device import Device
from harness.kafka_connection import errors, values
from harness.mqtt_auth import connect
from harness.mqtt_operator import Operator
from harness.operations import LIMIT_S, ask, call, rejection
from harness.secured import SecuredNode
from harness.tier_objects import Objects, alter
from harness.wait import until
from released import RELEASES
from upgrades.test_upgrade import released, run_release  # noqa: F401

COUNT, COMMITTED = 20, 7
NOT_AUTHORIZED = 0x87


def topic_names(node):
    topics = call(node, "Metadata v12", topics=None)["topics"]
    return sorted(topic["name"] for topic in topics if not topic["name"].startswith("__"))


def answered(cluster, what, **fields):
    """The response of the node that leads or coordinates what the request names."""

    def response():
        responses = (call(node, what, **fields) for node in cluster.brokers())
        return next((it for it in responses if not errors(it)), None)

    return until(response, f"a response to {what} without errors", LIMIT_S, every_s=0.1)


def end_of(cluster, topic="orders"):
    latest = [{"name": topic, "partitions": [{"partition_index": 0, "timestamp": -1}]}]
    return next(values(answered(cluster, "ListOffsets v1", replica_id=-1, topics=latest), "offset"))


def count_of(node):
    return Api(node).get("/topics", search="orders")["items"][0]["records"]


def state_of(cluster):
    node = cluster.nodes[1]
    (topic,) = answered(cluster, "Metadata v12", topics=named("orders"))["topics"]
    resource = {"resource_type": TOPIC, "resource_name": "orders", "configuration_keys": ["retention.ms"]}
    offsets = answered(cluster, "OffsetFetch v7", group_id="readers", topics=None)
    return {
        "topics": topic_names(node),
        "id": topic["topic_id"],
        "replicas": [len(partition["replica_nodes"]) for partition in topic["partitions"]],
        "config": list(values(answered(cluster, "DescribeConfigs v4", resources=[resource]), "value")),
        "committed": list(values(offsets, "committed_offset")),
        "has_route": "fleet/+/position" in Operator(node).text("route", "list"),
        "quotas": ask(node, "quota", "list"),
    }


@pytest.fixture(scope="module")
def backup(make_cluster):
    """The file, and the state of its cluster, which is destroyed."""
    cluster = make_cluster("backup-source", 3)
    node = cluster.nodes[1]
    cluster.create_topic("orders", 2, config={"retention.ms": "123456789"})
    cluster.create_topic("home", 1)
    ops.write_history(cluster, "orders", range(COUNT))
    Operator(node).run("route", "add", "--filter", "fleet/+/position", "--topic", "orders")
    ask(node, "quota", "set", "--client-id", "meter", "producer_byte_rate=4096")
    call(node, "FindCoordinator v1", key="readers", key_type=0)
    answered(cluster, "OffsetCommit v8", **committing("readers", "orders", COMMITTED))
    publisher = Device(cluster.nodes[2]).start()
    assert publisher.publish("home/door", b"open", retain=True) == 0
    publisher.stop()
    keeper = Device(cluster.nodes[3], "keeper").start(expiry=3600)
    keeper.subscribe("home/window", qos=1)
    keeper.stop()
    state = state_of(cluster)
    assert (end_of(cluster), state["committed"], state["has_route"]) == (COUNT, [COMMITTED], True)
    file = cluster.directory / "cluster.backup"
    ask(node, "backup", file, "--without-records")
    cluster.kill()
    return file, state


@pytest.mark.parametrize("gap", [(), ("--offset-gap", 0)], ids=["default", "no-gap"])
def test_an_empty_cluster_gets_everything_but_the_records(backup, make_cluster, end_cluster, gap):
    file, state = backup
    cluster = make_cluster(f"backup-target-{len(gap)}", 3)
    ask(cluster.nodes[2], "restore", file, *gap)
    until(lambda: state_of(cluster) == state, lambda: f"{state}, not {state_of(cluster)}", LIMIT_S, every_s=0.2)
    publisher = Device(cluster.nodes[3]).start()
    assert publisher.publish("home/window", b"closed") == 0
    publisher.stop()
    keeper = Device(cluster.nodes[1], "keeper").start(clean=False, expiry=3600)
    assert keeper.session_present
    keeper.expect_payloads(b"closed")
    keeper.subscribe("home/door", qos=1)
    assert [(message.payload, message.retain) for message in keeper.expect(1)] == [(b"open", True)]
    keeper.stop()
    end_cluster(cluster)


def test_no_restore_uses_an_offset_again(backup, make_cluster, end_cluster):
    file, _ = backup
    # The old cluster went on after the backup, and so does each restored one.
    position = COUNT + 2
    for name in ("first", "second"):
        cluster = make_cluster(f"backup-gap-{name}", 1)
        node = cluster.nodes[1]
        ask(node, "restore", file)
        node.restart()
        assert end_of(cluster) == COUNT
        # The old cluster may have created this topic after the backup.
        cluster.create_topic("young", 1, 1)
        base = end_of(cluster, "young")
        assert base > position
        ops.write_history(cluster, "orders", range(5))
        for start in (COMMITTED, position):
            assert ops.next_offsets(cluster, "orders", start, 5) == list(range(base, base + 5))
        node.wait_metric(5, "mainstem_consumer_group_lag_records", group="readers")
        assert [group["lag"] for group in Api(node).get("/groups")["items"]] == [5]
        assert count_of(node) == 5
        assert Api(node).get("/topics/partitions", name="orders")["items"][0]["start_offset"] == base
        position = base + 5
        end_cluster(cluster)


@pytest.mark.long
def test_a_store_tells_a_restore_of_the_same_backup_about_the_first(make_broker, make_store, tmp_path):
    store, file = make_store("backup-twice"), tmp_path / "cluster.backup"
    old = make_broker("backup-twice", store.settings())
    tier.create_topic(old, "tiered")
    tier.create_topic(old, "plain", config={})
    Objects(old, store, "tiered").wait_one_manifest()
    ask(old, "backup", file, "--without-records")
    old.stop()
    bases = []
    for name in ("first", "second"):
        node = make_broker(f"backup-twice-{name}", store.settings())
        assert tier.command(node, "restore", "--force").returncode == 0
        ask(node, "restore", file)
        tier.produce(node, "plain", [b"new"])
        bases.append(end_of(SimpleNamespace(brokers=lambda node=node: [node]), "plain"))
        node.stop()
    # The first cluster may have recovered a lost majority.
    assert bases[1] > bases[0] + (1 << 41)


def test_the_gap_of_a_restore_stays_one_when_the_topic_is_tiered(backup, make_broker, make_store):
    node = make_broker("backup-tiered", make_store("backup-tiered").settings())
    ask(node, "restore", backup[0])
    alter(node, "orders", tier.TOPIC)
    records = tier.numbered(50)
    tier.produce(node, "orders", records)
    tier.wait_only_active(node, "orders")
    assert tier.consume(node, "orders", len(records), start=COMMITTED) == records
    assert count_of(node) == len(records)
    assert len(Api(node).records(topic="orders", direction="backward")) == len(records)


def test_damaged_files_and_live_clusters_are_rejected(backup, make_cluster, end_cluster, tmp_path):
    file, _ = backup
    cluster = make_cluster("backup-mistakes", 1)
    node, whole = cluster.nodes[1], file.read_bytes()
    middle = len(whole) // 2
    edited = whole[:middle] + bytes([whole[middle] ^ 1]) + whole[middle + 1 :]
    last_line = whole.rfind(b"\n", 0, -1) + 1
    for content in (b"", whole[:middle], whole[:last_line], edited):
        damaged = tmp_path / "damaged.backup"
        damaged.write_bytes(content)
        assert damaged.name in rejection(node, "restore", damaged)
        assert (topic_names(node), ask(node, "quota", "list")) == ([], [])
    cluster.create_topic("live", 1, 1)
    assert "empty" in rejection(node, "restore", file)
    assert (topic_names(node), ask(node, "quota", "list")) == (["live"], [])
    end_cluster(cluster)


def test_an_interrupted_restore_is_resumed_and_not_backed_up(backup, make_cluster, end_cluster, tmp_path):
    file, state = backup
    cluster = make_cluster("backup-interrupted", 1)
    node, other = cluster.nodes[1], tmp_path / "other.backup"
    ask(node, "backup", other, "--without-records")
    # Only the first request of a restore.
    begin = json.loads(file.read_bytes().splitlines()[-2]) | {"resume": False, "without_tier": False}
    url = f"http://{node.host}:{node.ports['admin']}/api/v1/restore/catalog"
    request = urllib.request.Request(url, json.dumps(begin).encode(), {"Content-Type": "application/json"})
    urllib.request.urlopen(request, timeout=LIMIT_S).close()
    assert "finish the restore" in rejection(node, "backup", tmp_path / "partial.backup")
    assert "--resume" in rejection(node, "restore", file)
    assert "another backup" in rejection(node, "restore", other, "--resume")
    ask(node, "restore", file, "--resume")
    state = state | {"replicas": [1, 1]}
    until(lambda: state_of(cluster) == state, lambda: f"{state}, not {state_of(cluster)}", LIMIT_S, every_s=0.2)
    end_cluster(cluster)


def test_a_restored_user_keeps_its_permissions_and_its_session(make_secured, tmp_path):
    source, file = make_secured("backup-secured-source"), tmp_path / "secured.backup"
    password = source.add_user("alice")
    source.allow("User:alice", "read,write", "--mqtt", "home/#")
    source.cli("quota", "set", "--user", "alice", "max_connections=5")
    client = connect(source, "alice", clean=False, level=4, user="alice", password=password)
    assert client.subscribe("home/#") == [1]
    assert client.publish("home/door", b"before", qos=0) == 0
    assert client.message().payload == b"before"
    client.close()
    listed = [source.cli(kind, "list").stdout for kind in ("acl", "quota")]
    source.cli("backup", file, "--without-records")
    assert password.encode() not in file.read_bytes() and file.stat().st_mode & 0o077 == 0
    source.stop()

    target = make_secured("backup-secured-target")
    target.cli("restore", file)
    client = connect(target, "alice", clean=False, level=4, user="alice", password=password)
    assert (client.reason, client.session_present) == (0, True)
    other = connect(target, "other", user="alice", password=password)
    assert other.publish("office/door", b"denied") == NOT_AUTHORIZED
    assert other.publish("home/door", b"after") == 0
    assert client.message().payload == b"after"
    assert [target.cli(kind, "list").stdout for kind in ("acl", "quota")] == listed
    client.close()
    other.close()
    target.stop()


def restore_retained_of_a_replaced_user(source, target, file, roles=("family",)):
    """Returns the warnings of the restore, and whether the removed user's message is withheld after it."""
    source.add_user("alice")
    password = source.add_user("carol", roles=["family"])
    source.allow("Role:family", "write", "--mqtt", "home/#")
    client = connect(source, "carol", user="carol", password=password)
    assert client.publish("home/door", b"open", retain=True) == 0
    client.close()
    until(lambda: "home/door" in source.cli("mqtt", "retained").stdout, "the retained message", LIMIT_S)
    source.cli("user", "remove", "carol")
    source.add_user("carol", roles=roles)
    source.cli("backup", file, "--without-records")
    source.stop()
    warnings = target.cli("restore", file).stderr
    until(lambda: "home/door" in target.cli("mqtt", "retained").stdout, "the restored message", LIMIT_S)
    listed = target.cli("mqtt", "retained").stdout
    target.stop()
    return warnings, "withheld=true" in listed


@pytest.mark.parametrize("level", [8, 9])
def test_a_removed_users_retained_messages_stay_withheld_or_in_force(make_secured, tmp_path, level):
    source = make_secured(f"backup-replaced-source{level}", {"mainstem.feature.level.max": level})
    target = make_secured(f"backup-replaced-target{level}")
    # The new user's roles neither uncover the message, nor are they needed for it.
    roles = ["family"] if level == 8 else []
    warnings, is_withheld = restore_retained_of_a_replaced_user(source, target, tmp_path / "replaced.backup", roles)
    assert is_withheld == (level == 8) and "carol" not in warnings


@pytest.mark.long
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("released", RELEASES[1:2], indirect=True)
def test_a_restore_names_the_users_that_a_release_confuses(request, released, make_secured, tmp_path):  # noqa: F811
    source = SecuredNode(tmp_path / "source")
    request.session.brokers.append(source)
    # The release does not know this key, which the present `init` writes.
    config = tmp_path / "source" / "home" / "mainstem.toml"
    config.write_text("".join(line for line in config.read_text().splitlines(True) if "header.format" not in line))
    run_release(source, released)
    target = make_secured("backup-released-target")
    warnings, _ = restore_retained_of_a_replaced_user(source.start(), target, tmp_path / "released.backup")
    assert "1 user (such as carol)" in warnings
