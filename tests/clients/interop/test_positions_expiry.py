"""Sessions and committed offsets outlive the records that they wait for, and leaked ones do not fill a node."""

import struct
from contextlib import closing

import pytest
from confluent_kafka import Consumer, TopicPartition

from harness.api import Api
from harness.command_line import CommandLine
from harness.mqtt_link import publish_all, wait_drained
from harness.packet_client import CONNACK, PacketClient, PacketConnection, connect_packet
from harness.scripted_remote import ScriptedRemote
from harness.suspend import Calendar
from harness.tier_objects import delete_records
from harness.wait import until

LIMIT_S = 60.0
YEAR_S = 365 * 86_400
V3_EXPIRY = "mqtt.persistent.client.expiration"
V5_EXPIRY = "mqtt.max.session.expiry.interval"
CHECKS = {"offsets.retention.check.interval.ms": "100"}
# Retention would delete the records for which the readers lag.
KEEP_RECORDS = {"log.retention.ms": "-1", "mqtt.created.topic.retention.ms": "-1"}
DROPPED = "mainstem_mqtt_dropped_total"
LAG = "mainstem_consumer_group_lag_records"
QUOTA_EXCEEDED = 0x97


@pytest.fixture
def calendar(tmp_path, monkeypatch):
    calendar = Calendar(tmp_path)
    monkeypatch.setenv("LD_PRELOAD", str(calendar.library))
    return calendar


def connect(node, client_id, level=4):
    return PacketClient((node.host, node.mqtt_port), client_id, level, clean=False)


def leave(node, client_id, topic_filter=None, level=4):
    """Makes a persistent session, and returns once it is offline."""
    with closing(connect(node, client_id, level)) as client:
        assert client.reason == 0
        client.subscribe(topic_filter or f"commands/{client_id}")
    until(lambda: client_id in sessions(node, online=False), f"{client_id} is offline", LIMIT_S)


def sessions(node, **query):
    return {one["client_id"]: one["expiry_seconds"] for one in Api(node).items("/mqtt/sessions", **query)}


def publish(node, topic, text="x"):
    Api(node).post("/mqtt/publish", topic=topic, payload={"text": text}, qos=1)


def fill(node, topic="events"):
    api = Api(node)
    api.post("/topics/create", name=topic, partitions=1)
    api.post("/records/produce", topic=topic, records=[{"value": {"text": "x"}}] * 10)


def commit(node, group, topic="events"):
    Api(node).post("/groups/reset", id=group, topic=topic, to={"offset": 1})


def groups(node, path="/groups"):
    return {one["id"] for one in Api(node).get(path)["items"]}


def wait_equal(read, expected):
    until(lambda: read() == expected, lambda: f"{expected} instead of {read()}", LIMIT_S)


def test_a_device_and_a_group_continue_after_300_days_and_not_after_a_year(make_broker, calendar):
    node = make_broker("a-year", CHECKS, restartable=True)
    fill(node)
    for name in ("back", "gone"):
        leave(node, name)
        commit(node, name)
    leave(node, "an-hour", level=5)

    calendar.go_to_day(298)
    wait_equal(lambda: set(sessions(node)), {"back", "gone"})
    publish(node, "commands/back", "close")
    calendar.go_to_day(300)
    with closing(connect(node, "back")) as device:
        assert device.session_present
        assert device.message().payload == b"close"
    assert groups(node) == {"back", "gone"}
    Api(node).post("/groups/reset", id="back", topic="events", to="latest")
    wait_equal(lambda: set(sessions(node, online=False)), {"back", "gone"})

    calendar.go_to_day(366)
    wait_equal(lambda: (set(sessions(node)), groups(node)), ({"back"}, {"back"}))


@pytest.mark.parametrize(
    ("name", "settings", "v3_s", "v5_s"),
    [
        ("defaults", {}, YEAR_S, YEAR_S),
        ("v3", {V3_EXPIRY: "800d"}, 800 * 86_400, YEAR_S),
        ("v5", {V5_EXPIRY: "60"}, 60, 60),
        ("both", {V3_EXPIRY: "600", V5_EXPIRY: "60"}, 600, 60),
    ],
)
def test_each_version_gets_the_expiry_of_its_key(make_broker, name, settings, v3_s, v5_s):
    node = make_broker(f"expiry-{name}", settings)
    leave(node, "v3")
    with closing(PacketConnection((node.host, node.mqtt_port), 5)) as client:
        client.send(connect_packet("v5", 5, properties=b"\x11" + struct.pack(">I", 0xFFFF_FFFF)))
        client.expect(CONNACK)
        assert sessions(node) == {"v3": v3_s, "v5": v5_s}


def test_a_stored_session_keeps_its_expiry_until_it_reconnects(make_broker):
    node = make_broker("stored-expiry", {V3_EXPIRY: "7d"}, restartable=True)
    leave(node, "pump")
    del node.settings[V3_EXPIRY]
    node.restart()
    assert sessions(node) == {"pump": 7 * 86_400}

    leave(node, "pump")
    assert sessions(node) == {"pump": YEAR_S}


def assert_rejects_new_sessions(node):
    with closing(connect(node, "one-too-many", level=5)) as client:
        assert client.reason == QUOTA_EXCEEDED
    with closing(PacketClient((node.host, node.mqtt_port), "clean")) as client:
        assert client.reason == 0
    until(lambda: "mqtt.max.sessions" in str(Api(node).get("/cluster/health")), "the health names the limit", LIMIT_S)


def assert_oldest_dormant_sessions_make_room(nodes, calendar):
    """The nodes have a limit of four sessions."""
    for day, name in enumerate(("returns", "z-oldest", "a-older")):
        calendar.go_to_day(day)
        leave(nodes[day % len(nodes)], name)
    node = nodes[0]
    leave(node, "recent")
    assert_rejects_new_sessions(node)

    calendar.go_to_day(6)
    for name in ("returns", "recent"):
        leave(node, name)
    assert_rejects_new_sessions(node)

    calendar.go_to_day(12)
    wait_equal(lambda: set(sessions(node)), {"returns", "a-older", "recent"})
    leave(node, "new")
    leave(node, "newer")
    assert set(sessions(node)) == {"returns", "recent", "new", "newer"}
    assert_rejects_new_sessions(node)
    assert sum(one.metric("mainstem_mqtt_sessions_expired_total") for one in nodes) == 2


def test_at_the_limit_the_oldest_dormant_sessions_end_and_no_others(make_broker, calendar):
    assert_oldest_dormant_sessions_make_room([make_broker("session-limit", {"mqtt.max.sessions": "4"})], calendar)


@pytest.mark.long
def test_the_limit_counts_and_ends_the_sessions_of_all_nodes(make_cluster, calendar):
    cluster = make_cluster("session-limit-cluster", 3, {"mqtt.max.sessions": "4"})
    assert_oldest_dormant_sessions_make_room(cluster.running(), calendar)


def commit_when_there_is_room(node, group):
    """Retries as a consumer does. A deleted group leaves the list first, and counts until its deletion is stored."""
    request = {"id": group, "topic": "events", "to": {"offset": 1}}
    until(lambda: Api(node).post_status("/groups/reset", **request) == 200, f"{group} has committed", LIMIT_S)


def assert_rejects_new_groups(node):
    with pytest.raises(AssertionError, match="503"):
        commit(node, "one-too-many")


def test_at_the_limit_the_oldest_dormant_groups_are_deleted_for_good(make_broker, calendar):
    node = make_broker("group-limit", {"mainstem.groups.max": "3", **KEEP_RECORDS}, restartable=True)
    fill(node)
    for day, name in enumerate(("returns", "z-oldest", "a-older")):
        calendar.go_to_day(day)
        commit(node, name)
    calendar.go_to_day(6)
    commit(node, "returns")
    assert_rejects_new_groups(node)
    assert groups(node) == {"returns", "z-oldest", "a-older"}

    calendar.go_to_day(12)
    assert_rejects_new_groups(node)
    wait_equal(lambda: groups(node), {"returns", "a-older"})
    commit_when_there_is_room(node, "new")
    wait_equal(lambda: groups(node), {"returns", "new"})
    commit_when_there_is_room(node, "newer")
    assert_rejects_new_groups(node)
    assert groups(node.restart()) == {"returns", "new", "newer"}


def test_nothing_ends_early_if_its_expiry_is_set(make_broker, calendar):
    limits = {"mqtt.max.sessions": "2", "mainstem.groups.max": "1"}
    node = make_broker("set-expiry", {**limits, V3_EXPIRY: "365d", "offsets.retention.minutes": "365d"})
    fill(node)
    commit(node, "old")
    for name in ("old", "older"):
        leave(node, name)

    calendar.go_to_day(100)
    assert_rejects_new_groups(node)
    wait_equal(lambda: Api(node).get("/mqtt/fleet")["dormant"], 2)
    assert_rejects_new_sessions(node)
    assert (set(sessions(node)), groups(node)) == ({"old", "older"}, {"old"})


@pytest.mark.long
def test_the_overview_and_the_gauges_ignore_what_is_dormant(make_broker, calendar):
    node = make_broker("dormant", KEEP_RECORDS)
    fill(node)
    for day, name in ((0, "dormant"), (3, "recent")):
        calendar.go_to_day(day)
        leave(node, name)
        publish(node, f"commands/{name}")
        commit(node, name)

    def fleet():
        found = Api(node).get("/mqtt/fleet")
        return found["offline"], found["dormant"], (found["waiting"] or {}).get("messages")

    wait_equal(fleet, (2, 0, 2))
    node.wait_metric(9, LAG, group="dormant")
    calendar.go_to_day(8)
    wait_equal(fleet, (2, 1, 1))
    node.wait_metric(0, LAG, group="dormant")
    node.wait_metric(9, LAG, group="recent")
    assert groups(node, "/groups/lagging") == {"recent"}
    assert Api(node).get("/groups/show", id="dormant")["lag"] == 9


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_a_group_is_dormant_a_week_after_its_last_member_even_with_an_older_commit(make_broker, calendar, protocol):
    node = make_broker(f"quiet-{protocol}", KEEP_RECORDS, restartable=True)
    fill(node)
    settings = {"group.id": "quiet", "group.protocol": protocol, "enable.auto.commit": False}
    with closing(Consumer({**node.librdkafka(), **settings})) as consumer:
        consumer.subscribe(["events"])
        until(lambda: consumer.poll(0.05) or consumer.assignment(), "an assignment", LIMIT_S)
        consumer.commit(offsets=[TopicPartition("events", 0, 1)], asynchronous=False)
        calendar.go_to_day(20)
        assert groups(node, "/groups/lagging") == {"quiet"}
    wait_equal(lambda: Api(node).get("/groups/show", id="quiet")["members"], 0)

    calendar.go_to_day(26)
    assert groups(node, "/groups/lagging") == {"quiet"}
    assert groups(node.restart(), "/groups/lagging") == {"quiet"}
    calendar.go_to_day(28)
    wait_equal(lambda: groups(node, "/groups/lagging"), set())


@pytest.mark.parametrize(
    ("name", "topic_filter", "reason"),
    [
        ("own", "commands/pump", "maybe_missed"),
        ("all", "commands/#", "retention"),
        ("shared-own", "$share/pumps/commands/pump", "maybe_missed"),
        ("shared-all", "$share/pumps/commands/#", "retention"),
    ],
)
def test_deleted_records_count_as_lost_only_for_a_filter_that_matches_them_all(make_broker, name, topic_filter, reason):
    node = make_broker(f"trimmed-{name}", restartable=True)
    publish(node, "commands/valve")
    leave(node, "pump", topic_filter)
    for _ in range(5):
        publish(node, "commands/valve")
    delete_records(node, "commands", -1)
    node.restart()
    publish(node, "commands/pump", "close")

    with closing(connect(node, "pump")) as device:
        assert device.message().payload == b"close"
    node.wait_metric(5, DROPPED, reason=reason)
    assert node.metric(DROPPED) == 5


@pytest.mark.parametrize(("out", "reason"), [("commands/pump", "maybe_missed"), ("commands/#", "retention")])
def test_a_link_reports_a_loss_only_if_it_takes_the_whole_topic(make_broker, out, reason):
    node = make_broker(f"trimmed-link-{reason}")
    publish(node, "commands/valve")
    cli = CommandLine(node)
    with ScriptedRemote() as remote:
        cli.text("link", "add", "site", "--url", remote.url, "--out", out)
        wait_drained(node, "site")
        cli.text("link", "pause", "site")
        until(lambda: node.metric("mainstem_link_paused"), "the link is paused", LIMIT_S)
        # More than a paused link reads ahead.
        publish_all(node, "commands/pump", ["x" * 50_000] * 40)
        delete_records(node, "commands", -1)

        cli.text("link", "resume", "site")
        publish(node, "commands/pump", "close")
        remote.wait_for("commands/pump", "close")
        assert list(wait_drained(node, "site")["skipped"]) == [reason]
