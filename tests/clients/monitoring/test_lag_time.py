"""Groups and shared subscriptions show the age of their oldest unfinished record, and its trend."""

import re
import time
from contextlib import closing

import pytest
from confluent_kafka import Producer
from playwright.sync_api import expect

from harness import history, share_workers, tier
from harness.api import Api, commit
from harness.browser import NARROW, WIDE, cell
from harness.command_line import CommandLine
from harness.gateways import Gateways
from harness.ruled import RuledClient
from harness.secured import ADMIN, basic
from harness.wait import until

SETTINGS = {"log.cleaner.backoff.ms": "100", "share.coordinator.state.topic.num.partitions": "1"}
LIMIT_S = 90.0
HOUR_S = 3600
SHARED = "/mqtt/subscriptions/shared"
GROUP_GAUGE = "mainstem_consumer_group_lag_seconds"
SHARED_GAUGE = "mainstem_mqtt_share_lag_seconds"


def ago(hours):
    return int((time.time() - hours * HOUR_S - 1) * 1000)


def fill(node, topic, *ages):
    """Appends one record to partition 0 for each age in hours."""
    history.produce(node, topic, [(0, b"job", ago(age)) for age in ages])


def hours(item):
    """The whole hours of a lag time, or None unless the lag time is complete."""
    return item["lag_time"]["seconds"] // HOUR_S if item["lag_time"]["complete"] else None


def group(node, name):
    return Api(node).get("/groups/show", id=name)


def shared(node, topic):
    (found,) = until(lambda: Api(node).get(SHARED, topic=f"{topic}/0")["items"], "the subscription", LIMIT_S)
    return found


def backlog(node, topic):
    found = shared(node, topic)
    return found["waiting"]["messages"] if found["waiting"]["complete"] else None, hours(found)


def becomes(read, expected):
    until(lambda: read() == expected, lambda: f"{expected} instead of {read()}", LIMIT_S, every_s=0.2)


def leave_member(node, name, levels="#"):
    """Creates the shared subscription `name` on the topic `name`, whose member `name` is offline."""
    with closing(history.Client(node, name, clean=False)) as member:
        assert member.subscribe(f"$share/{name}/{name}/{levels}") == [1]
        member.leave()
    becomes(lambda: shared(node, name)["offline_members"], 1)


def stopped_readers(node, name, config=None, partitions=1):
    """Creates a topic with a consumer group and a shared subscription at its start."""
    tier.create_topic(node, name, partitions, config or {})
    commit(node, name, name, dict.fromkeys(range(partitions), 0))
    leave_member(node, name)


def test_the_age_follows_commits_and_the_log_start(broker):
    stopped_readers(broker, "plain")
    assert (hours(group(broker, "plain")), backlog(broker, "plain")) == (0, (0, 0))
    fill(broker, "plain", 9, 7, 5, 3)
    before_ms = ago(0)
    commit(broker, "plain", "plain", {0: 1})
    assert (hours(group(broker, "plain")), backlog(broker, "plain")) == (7, (4, 9))
    assert before_ms <= group(broker, "plain")["last_commit_ms"] <= ago(-1)
    described = CommandLine(broker).on_terminal("group", "describe", "plain")
    assert len(re.findall(r"LAG_TIME.*\n.* 7h", described)) == 2, described
    Api(broker).post("/records/delete", topic="plain", partition=0, before={"offset": 3})
    becomes(lambda: (hours(group(broker, "plain")), backlog(broker, "plain")), (3, (1, 3)))


def test_markers_and_aborted_records_have_no_age(broker):
    stopped_readers(broker, "ledger")
    producer = Producer({**broker.librdkafka(), "transactional.id": "ledger"})
    producer.init_transactions(LIMIT_S)
    for age, end, expected in ((8, producer.abort_transaction, (0, 0)), (4, producer.commit_transaction, (1, 4))):
        producer.begin_transaction()
        producer.produce("ledger", b"entry", "0", timestamp=ago(age))
        producer.flush(LIMIT_S)
        assert hours(group(broker, "ledger")) == age
        end(LIMIT_S)
        becomes(lambda: hours(group(broker, "ledger")), expected[1])
        becomes(lambda: backlog(broker, "ledger"), expected)
    commit(broker, "ledger", "ledger", {0: 3})
    assert (group(broker, "ledger")["lag"], group(broker, "ledger")["lag_time"]["seconds"]) == (0, 0)
    fill(broker, "ledger", 2)
    assert hours(group(broker, "ledger")) == 2


@pytest.mark.parametrize("name", ["seconds", "future"])
def test_an_implausible_timestamp_makes_a_lower_bound(broker, name):
    stopped_readers(broker, name, {"retention.ms": "-1"}, partitions=2)
    history.produce(broker, name, [(1, b"odd", int(time.time()) if name == "seconds" else ago(-0.5))])
    assert " unknown " in CommandLine(broker).on_terminal("group", "list", "--search", name)
    fill(broker, name, 2)
    for lag in (group(broker, name)["lag_time"], shared(broker, name)["lag_time"]):
        assert (lag["seconds"] // HOUR_S, lag["complete"], lag["trend"]) == (2, False, None)
    assert [hours(one) for one in Api(broker).items("/groups/offsets", id=name)] == [2, None]


def test_a_compacted_record_has_no_age(broker):
    config = {"cleanup.policy": "compact", "segment.bytes": "16384", "min.cleanable.dirty.ratio": "0.01"}
    tier.create_topic(broker, "state", 1, config | {"mqtt.access": "both"})
    leave_member(broker, "state")
    for age in (9, 2, 2, 2, 2, 2):
        history.produce(broker, "state", [(0, bytes(10_000), ago(age))])
    becomes(lambda: hours(shared(broker, "state")), 2)
    commit(broker, "state", "state", {0: 0})
    assert hours(group(broker, "state")) == 2


def test_a_share_group_is_as_late_as_its_first_unfinished_record(broker):
    tier.create_topic(broker, "queue", 1, {})
    share_workers.configure(broker, "queue")
    fill(broker, "queue", 9)
    with share_workers.Consumer(broker, "queue") as worker:
        worker.accept(1)
    fill(broker, "queue", 6, 3)
    becomes(lambda: hours(group(broker, "queue")), 6)
    becomes(lambda: broker.metric(GROUP_GAUGE, group="queue") // HOUR_S, 6)


def test_jobs_wait_for_an_offline_member_until_they_are_acknowledged(broker, visit):
    api, cli = Api(broker), CommandLine(broker)
    leave_member(broker, "jobs", "0")
    tier.create_topic(broker, "jobs", 1, {})
    fill(broker, "jobs", 5, 4, 3)
    for topic, qos, properties in (("jobs/0", 0, {}), ("jobs/other", 1, {}), ("jobs/0", 1, {"expiry_seconds": 1})):
        api.post("/mqtt/publish", topic=topic, payload={"text": "x"}, qos=qos, properties=properties)
    becomes(lambda: backlog(broker, "jobs"), (3, 5))
    assert "backlog messages=0 payload_bytes=0 complete=true" in cli.text("mqtt", "device", "jobs")
    assert re.search(r"^shared filter=.* waiting=3 ", cli.text("mqtt", "device", "jobs"), re.MULTILINE)
    assert re.search(r"\$share/jobs/jobs/0 +3 +5h", cli.on_terminal("mqtt", "device", "jobs"))
    (line,) = cli.text("mqtt", "subscriptions", "--shared", "--topic", "jobs/0").splitlines()
    assert " waiting=3 waiting_complete=true " in line and " online=0 offline=1 " in line
    assert [api.get_status(SHARED, **bad) for bad in ({"topic": "a/#"}, {"limit": 0}, {"cursor": "?"})] == [400] * 3

    commit(broker, "jobs", "jobs", {0: 0})
    for size in (WIDE, NARROW):
        console = visit(broker, size)
        for name, path, query, table in (
            ("groups", "/groups", {}, "Consumer groups"),
            ("group", "/groups/show", {"id": "jobs"}, "Offsets"),
            ("member", "/devices/show", {"id": "jobs"}, "Shared subscriptions"),
            ("subscriptions", "/subscriptions", {"topic": "jobs/0"}, "Shared subscriptions"),
        ):
            console.open(path, **query)
            expect(cell(console.row(table, "jobs"), "Behind by")).to_have_text(re.compile(r"^5(\.\d)? h$"))
            console.look(f"lag-{name}-{size[0]}")
        expect(cell(console.rows("Subscriptions"), "Client id")).to_have_text(["jobs"])

    with closing(history.Client(broker, "jobs", clean=False)) as member:
        acks = [member.hold()[0] for _ in range(3)]
        for number, left in ((1, (2, 5)), (0, (1, 3)), (2, (0, 0))):
            member.send(acks[number])
            becomes(lambda: backlog(broker, "jobs"), left)
        device = api.get("/mqtt/device", client_id="jobs")
        assert device["backlog"]["complete"]
        assert [(one["online_members"], one["offline_members"]) for one in device["shared"]] == [(1, 0)]


@pytest.mark.long
def test_a_search_by_topic_finds_rare_subscribers_among_many(make_broker):
    node = make_broker("lag-rare", restartable=True)
    filters = {5: "rare/a", 2000: "rare/+", 2001: "$share/g/rare/#", 2002: "#", 2099: "rare/a"}
    for number in range(2100):
        with closing(history.Client(node, f"device-{number:04}", clean=False)) as client:
            if number in filters:
                client.subscribe(filters[number])
    node.stop()
    with closing(history.Client(node.start(), "online")) as online:
        online.subscribe("+/a")

        def found(limit):
            return [one["filter"] for one in Api(node).items("/mqtt/subscriptions", topic="rare/a", limit=limit)]

        becomes(lambda: [found(limit) for limit in (1, 3, 100)], [[*filters.values(), "+/a"]] * 3)
    node.stop()


def test_a_long_backlog_is_a_lower_bound_with_an_exact_age(broker):
    stopped_readers(broker, "large")
    history.produce(broker, "large", [(0, bytes(100_000), ago(3))] * 80)
    assert backlog(broker, "large") == (None, 3)


def test_the_age_is_found_in_the_store_and_behind_a_gap(make_broker, make_store):
    node = make_broker("lag-tier", make_store("lag-tier").settings(), restartable=True)
    stopped_readers(node, "cold", tier.TOPIC)
    stopped_readers(node, "gap", {"mainstem.flush": "os"})
    for topic in ("cold", "gap"):
        fill(node, topic, 6)
    commit(node, "gap", "gap", {0: 1})
    tier.produce(node, "cold", tier.numbered(100))
    tier.wait_dropped(node, "cold", 60)
    node.kill()
    (node.data_dir / "life.json").unlink()
    fill(node.start(), "gap", 2)
    assert Api(node).items("/groups/offsets", id="gap")[0]["end_offset"] > 1 << 30
    becomes(lambda: [hours(group(node, name)) for name in ("cold", "gap")], [6, 2])
    becomes(lambda: [backlog(node, name) for name in ("cold", "gap")], [(101, 6), (2, 6)])
    node.stop()


def test_a_denied_topic_shows_in_no_lag_time(secured):
    root = Api(secured)
    with closing(RuledClient(secured, "worker", (ADMIN, secured.admin_password))) as worker:
        for number, topic in enumerate(("open", "secret"), 1):
            root.post("/topics/create", name=topic, partitions=1)
            worker.subscribe_as(number, f"$share/w/{topic}/#")
            root.post("/groups/reset", id="both", topic=topic, to="earliest")
        root.post("/records/produce", topic="secret", records=[{"value": {"text": "x"}}])
        until(lambda: group(secured, "both")["lag_time"]["seconds"] > 0, "the record has an age", LIMIT_S)
        viewer = Api(secured, basic("viewer", secured.add_user("viewer")))
        assert viewer.get_status(SHARED) == 403
        for rule in ("--cluster", "--topic *", "--group both"):
            secured.allow("User:viewer", "describe", *rule.split())
        secured.deny("User:viewer", "describe", "--topic", "secret")
        whole, part = (api.get("/groups/show", id="both") for api in (root, viewer))
        assert whole["lag_time"]["seconds"] > part["lag_time"]["seconds"] == 0
        assert part["last_commit_ms"] < whole["last_commit_ms"]
        assert len(root.items(SHARED, limit=1)) == 2
        page = viewer.get(SHARED, limit=1)
        assert page["next"] is None
        for listed in (page["items"], viewer.get("/mqtt/device", client_id="worker")["shared"]):
            assert [one["filter"] for one in listed] == ["$share/w/open/#"]


def test_every_node_shows_the_trend_and_admits_a_missing_leader(make_cluster):
    cluster = make_cluster("lag-cluster", 3)
    with Gateways(cluster) as gateways:
        gateway = gateways.add()
        tier.create_topic(cluster, "work", 3, {}, replicas=1)
        leave_member(gateway, "work")
        history.produce(cluster, "work", [(index, b"job", ago(index + 3)) for index in range(3)])
        for name, offset in (("stopped", 0), ("done", 1)):
            commit(cluster, name, "work", dict.fromkeys(range(3), offset))
        nodes = [*cluster.nodes.values(), gateway]
        for node in nodes:
            becomes(lambda node=node: (hours(group(node, "stopped")), backlog(node, "work")), (5, (3, 5)))

        def trends():
            items = (group(gateway, "stopped"), group(gateway, "done"), shared(gateway, "work"))
            return [item["lag_time"]["trend"] for item in items]

        becomes(trends, ["growing", "steady", "growing"])
        for gauge in (GROUP_GAUGE, SHARED_GAUGE):
            becomes(lambda gauge=gauge: sum(node.metric(gauge) for node in nodes) // HOUR_S, 5)
        commit(cluster, "stopped", "work", {2: 1})
        becomes(lambda: trends()[0], "shrinking")

        coordinator = cluster.nodes[group(gateway, "stopped")["node"]]
        leaders = [cluster.nodes[one["leader"]] for one in Api(gateway).items("/topics/partitions", name="work")]
        next(leader for leader in leaders if leader is not coordinator).kill()
        becomes(lambda: (hours(group(coordinator, "stopped")), backlog(coordinator, "work")), (None, (None, None)))
    cluster.kill()
