"""Changes of configs, partitions, records and groups by the command line and the API, judged by Kafka clients."""

import time
from contextlib import closing

import pytest
from confluent_kafka import Consumer, Producer

from harness.admin_wire import BROKER, TOPIC, Wire
from harness.api import Api, commit, committed, values
from harness.command_line import CommandLine
from harness.secured import basic
from harness.wait import until

LIMIT_S = 60.0
SETTINGS = {"num.partitions": "1", "group.initial.rebalance.delay.ms": "0"}
TOPIC_DELETION_DISABLED = 73
FIVE = [{"value": {"text": str(number)}} for number in range(5)]


@pytest.fixture
def cli(broker):
    return CommandLine(broker)


@pytest.fixture
def api(broker):
    return Api(broker)


def value_at(node, kind, name, key):
    return Wire(node.bootstrap).describe(kind, name)[key].value


def test_configs_take_and_show_units(broker, cli, api):
    cli.run("topic", "create", "units", "-c", "retention.ms=30d")
    assert value_at(broker, TOPIC, "units", "retention.ms") == "2592000000"
    assert "older than 7d" in cli.error("topic", "alter", "units", "retention.ms=7d", "--dry-run", code=0)
    assert value_at(broker, TOPIC, "units", "retention.ms") == "2592000000"
    assert cli.text("topic", "alter", "units", "retention.ms=7d", "retention.bytes=10GB").splitlines() == [
        "config=retention.bytes value=10GB source=topic",
        "config=retention.ms value=7d source=topic",
    ]
    assert value_at(broker, TOPIC, "units", "retention.bytes") == "10000000000"
    assert "10GB" in cli.on_terminal("topic", "describe", "units")
    for bad in (
        "retention.ms=10GB",
        "retention.bytes=10G",
        "retention.ms=soon",
        "retension.ms=1",
        "--unset=retension.ms",
    ):
        cli.run("topic", "alter", "units", "segment.ms=1h", bad, code=1)
    assert value_at(broker, TOPIC, "units", "segment.ms") == "604800000"
    cli.run("topic", "alter", "units", code=2)
    unset = api.post("/topics/alter", name="units", unset=["retention.bytes"])
    assert (unset["configs"][0]["display"], unset["warnings"]) == ("unlimited", [])
    assert api.post_status("/topics/alter", name="absent", set={"retention.ms": "1d"}) == 404


def test_retention_cannot_be_applied_to_an_internal_topic(broker, cli):
    until(lambda: cli.items("topic", "list", "--internal", "--search", "__mqtt_sessions"), "the topic", LIMIT_S)
    assert "must stay compact" in cli.error("topic", "alter", "__mqtt_sessions", "cleanup.policy=compact,delete")
    assert "must stay compact" in cli.error("topic", "alter", "__mqtt_sessions", "--unset", "cleanup.policy")
    assert value_at(broker, TOPIC, "__mqtt_sessions", "cleanup.policy") == "compact"


def test_cluster_wait_warns_of_an_only_replica(cli, api):
    api.post("/topics/create", name="alone", partitions=1)
    assert "go offline with it" in cli.error("cluster", "wait", code=0)


def test_a_nodes_own_config_comes_before_the_default_of_all(broker, cli):
    cli.run("cluster", "config", "log.roll.ms=2d")
    cli.run("cluster", "config", "--node", 1, "log.roll.ms=3d")
    assert value_at(broker, BROKER, "1", "log.roll.ms") == "259200000"
    assert "config=log.roll.ms value=2d source=cluster\n" in cli.text("cluster", "config")
    assert "node 1 keeps its own log.roll.ms of 3d" in cli.error("cluster", "config", "log.roll.ms", code=0)
    inherited = cli.text("cluster", "config", "--node", 1, "--unset", "log.roll.ms")
    assert inherited == "config=log.roll.ms value=2d source=cluster\n"
    cli.run("cluster", "config", "--unset", "log.roll.ms")
    assert "restart" in cli.error("cluster", "config", "data.dir=/elsewhere")
    assert "node 9" in cli.error("cluster", "config", "--node", 9)


def test_partitions_are_added_and_records_deleted(cli, api):
    api.post("/records/produce", topic="trimmed", records=FIVE)
    assert "would delete 3 records" in cli.text("topic", "trim", "trimmed", "--before", 3, "--dry-run")
    assert "no record was deleted" in cli.error("topic", "trim", "trimmed", "--before", 6)
    assert len(api.records(topic="trimmed")) == 5
    assert "deleted 3 records" in cli.text("topic", "trim", "trimmed", "--before", 3)
    assert values(api.records(topic="trimmed")) == [b"3", b"4"]
    cli.run("topic", "alter", "trimmed", "--partitions", 3)
    assert api.get("/topics/show", name="trimmed")["partitions"] == 3
    assert "must be higher" in cli.error("topic", "alter", "trimmed", "--partitions", 2)
    cli.run("topic", "create", "table", "-c", "cleanup.policy=compact")
    assert "cleanup.policy" in cli.error("topic", "trim", "table", "--before", "latest")


def test_records_that_arrive_after_a_preview_stay(api):
    api.post("/records/produce", topic="previewed", records=FIVE)
    seen = api.post("/records/delete", topic="previewed", before="latest", dry_run=True)["partitions"]
    api.post("/records/produce", topic="previewed", records=FIVE[:2])
    starts = {str(one["partition"]): one["start_offset"] for one in seen}
    api.post("/records/delete", topic="previewed", before="latest", at_most=starts)
    assert values(api.records(topic="previewed")) == [b"0", b"1"]


def test_the_last_records_are_the_newest_of_more_partitions_than_a_page_scans(broker, cli, api):
    api.post("/topics/create", name="wide", partitions=260)
    producer = Producer(broker.librdkafka())
    began_ms = int(time.time() - 60) * 1000
    for index in range(260):
        producer.produce("wide", str(index), partition=index, timestamp=began_ms + index)
    assert producer.flush(LIMIT_S) == 0
    assert cli.text("topic", "consume", "wide", "--last", 6).split() == [str(index) for index in range(254, 260)]


def test_a_lag_says_how_many_partitions_it_omits(broker, cli, api):
    api.post("/topics/create", name="halves", partitions=2)
    commit(broker, "half", "halves", {0: 0})
    assert api.get("/groups/show", id="half")["uncommitted_partitions"] == 1
    commit(broker, "whole", "halves", {0: 0, 1: 0})
    assert "uncommitted_partitions" not in api.get("/groups/show", id="whole")
    with closing(Consumer({**broker.librdkafka(), "group.id": "half", "enable.auto.commit": False})) as member:
        member.subscribe(["halves"])
        until(lambda: member.poll(0.1) is None and member.assignment(), "an assignment", LIMIT_S)
        assert api.items("/groups", search="half")[0]["uncommitted_partitions"] == 1
        assert "omits 1 partition" in cli.error("group", "describe", "half", code=0)


def test_the_acls_of_a_user_include_those_of_its_roles(secured):
    api = Api(secured)
    api.post("/users/add", name="pump", roles=["pumps"])
    secured.allow("Role:pumps", "read", "--topic", "water")
    secured.allow("Role:fans", "read", "--topic", "air")
    principals = {rule["principal"] for rule in api.items("/acls/page", user="pump")}
    assert principals - {"User:*"} == {"Role:pumps"}


def test_sessions_are_selected_by_state(cli, api, devices):
    devices("stateful").start()
    until(lambda: api.items("/mqtt/sessions", prefix="stateful", online=True), "the session", LIMIT_S)
    assert "stateful" not in cli.text("mqtt", "sessions", "--online", "false")
    assert api.get_status("/mqtt/sessions", online="maybe") == 400


def test_consume_decodes_and_a_dry_deletion_counts(cli, api):
    api.post("/records/produce", topic="packed", records=[{"value": {"base64": "gaF0Bw=="}}])
    assert "packed with 1 record" in cli.text("topic", "delete", "packed", "--dry-run")
    assert cli.text("topic", "consume", "packed", "--decode", "auto") == '{"t":7}\n'
    cli.run("topic", "protect", "packed")
    assert "protected" in cli.error("topic", "delete", "packed", "--dry-run")


def test_a_group_has_configs(cli, api):
    key = "consumer.session.timeout.ms"
    assert "source=group" in cli.text("group", "config", "slow", f"{key}=1m")
    assert {one["name"]: one["value"] for one in api.get("/groups/configs", id="slow")}[key] == "60000"
    assert "source=group" not in cli.text("group", "config", "slow", "--unset", key)
    cli.run("group", "config", "slow", "--unset", "typo", code=1)
    until(lambda: "does not exist" in cli.error("group", "config", "absent", code=0), "the warning", LIMIT_S)


def test_an_unclean_election_must_be_accepted(cli, api):
    api.post("/records/produce", topic="led", records=FIVE)
    assert cli.text("cluster", "elect", "--topic", "led") == "elected 0 leaders\n"
    assert "only they hold" in cli.error("cluster", "elect", "--unclean", code=2)
    assert api.post_status("/cluster/elect", topic="led", partition=1) == 404


def test_open_transactions_are_listed(broker, cli, api):
    api.post("/topics/create", name="ledger")
    producer = Producer({**broker.librdkafka(), "transactional.id": "teller"})
    producer.init_transactions(LIMIT_S)
    producer.begin_transaction()
    producer.produce("ledger", b"1")
    assert producer.flush(LIMIT_S) == 0
    # The first producer has created the state topic, and a node lists nothing until all its partitions are loaded.
    until(lambda: api.get("/cluster/transactions")["items"], "the open transaction", LIMIT_S)
    assert "transactional_id=teller state=Ongoing" in cli.text("cluster", "transactions")
    producer.commit_transaction(LIMIT_S)
    until(lambda: not api.items("/cluster/transactions"), "no open transaction", LIMIT_S)


def test_nobody_deletes_a_protected_topic(broker, cli):
    cli.run("topic", "create", "vital")
    cli.run("topic", "protect", "vital")
    assert Wire(broker.bootstrap).delete_topics("vital") == [TOPIC_DELETION_DISABLED]
    assert "protected" in cli.error("topic", "delete", "vital")
    cli.run("topic", "protect", "vital", "--off")
    assert Wire(broker.bootstrap).delete_topics("vital") == [0]


def test_a_group_loses_its_offsets_and_is_deleted_once_it_has_no_members(broker, cli, api):
    for topic in ("read", "unread"):
        api.post("/topics/create", name=topic)
        commit(broker, "old", topic, {0: 4})
    with closing(Consumer({**broker.librdkafka(), "group.id": "old", "enable.auto.commit": False})) as member:
        member.subscribe(["read"])
        until(lambda: member.poll(0.1) is None and member.assignment(), "an assignment", LIMIT_S)
        assert "stop its consumers" in cli.error("group", "delete", "old")
        assert "stop its consumers" in cli.error("group", "delete", "old", "--topic", "read")
        assert "topic=unread partition=0 offset=4" in cli.text("group", "delete", "old", "--topic", "unread")
    assert committed(broker, "old", "unread", 1) == [None]
    until(lambda: api.get("/groups/show", id="old")["members"] == 0, "an empty group", LIMIT_S)
    assert "would delete group old with 1 offset" in cli.text("group", "delete", "old", "--dry-run")
    assert committed(broker, "old", "read", 1) == [4]
    cli.run("group", "delete", "old")
    assert api.post_status("/groups/delete", id="old") == 404


def test_each_change_needs_the_right_of_its_kafka_request(secured):
    admin, user = Api(secured), Api(secured, basic("ops", secured.add_user("ops")))
    admin.post("/records/produce", topic="t", records=FIVE)
    admin.post("/groups/reset", id="g", topic="t", to="earliest")
    secured.allow("User:ops", "alter", "--cluster")
    secured.allow("User:ops", "delete", "--group", "h")
    admin.post("/groups/reset", id="h", topic="t", to="earliest")
    for path, body, right in (
        ("/topics/reassign", {"name": "t", "to": {"replicas": [1]}, "dry_run": True}, ("describe", "--topic", "t")),
        ("/topics/alter", {"name": "t", "set": {"segment.ms": "1d"}}, ("alter-configs", "--topic", "t")),
        ("/records/delete", {"topic": "t", "before": "latest"}, ("delete", "--topic", "t")),
        ("/topics/grow", {"name": "t", "partitions": 2}, ("alter", "--topic", "t")),
        ("/groups/offsets/delete", {"id": "h", "topic": "t"}, ("read", "--topic", "t")),
        ("/groups/delete", {"id": "g"}, ("delete", "--group", "g")),
        ("/cluster/configs/alter", {"set": {"log.roll.ms": "1d"}}, ("alter-configs", "--cluster")),
    ):
        assert user.post_status(path, **body) == 403, path
        secured.allow("User:ops", *right)
        user.post(path, **body)


def test_any_node_changes_what_other_nodes_hold(make_cluster, end_cluster):
    cluster = make_cluster("changes", 3, SETTINGS)
    api, cli = Api(cluster.nodes[3]), CommandLine(cluster.nodes[3])

    def is_on(*nodes):
        (partition,) = api.items("/topics/partitions", name="moved")
        is_settled = partition["end_offset"] is not None and not api.items("/topics/reassignments", name="moved")
        return is_settled and sorted(partition["isr"]) == list(nodes)

    api.post("/topics/create", name="moved", replication_factor=1)
    until(lambda: api.get("/topics/show", name="moved")["records"] == 0, "a leader", LIMIT_S)
    api.post("/records/produce", topic="moved", records=FIVE)
    for bad in (("--replicas", "1,1"), ("--replicas", 9), ("--replication-factor", 4), ("--cancel",)):
        cli.run("topic", "reassign", "moved", *bad, "--dry-run", code=1)
    cli.run("topic", "reassign", "moved", "--replicas", 1)
    until(lambda: is_on(1), "the move", LIMIT_S)
    trim = {"topic": "moved", "before": {"offset": 2}}
    until(lambda: api.post_status("/records/delete", **trim) == 200, "the deletion at the leader", LIMIT_S)
    cli.run("topic", "reassign", "moved", "--replication-factor", 3)
    until(lambda: is_on(1, 2, 3), "three replicas", LIMIT_S)
    until(lambda: api.get("/topics/show", name="moved")["replication_factor"] == 3, "the new factor", LIMIT_S)
    until(lambda: api.get("/topics/show", name="moved")["records"] == 3, "the three last records", LIMIT_S)

    def min_insync(name):
        configs = api.get("/topics/show", name=name)["configs"]
        return next(config["value"] for config in configs if config["name"] == "min.insync.replicas")

    until(lambda: min_insync("moved") == "2", "three replicas require two", LIMIT_S)
    cli.run("topic", "create", "explicit", "-r", 3)
    cli.run("topic", "create", "weak", "-r", 3, "-c", "min.insync.replicas=1")
    assert (min_insync("explicit"), min_insync("weak")) == ("2", "1")

    cli.run("cluster", "config", "--node", 2, "max.connections=5000")
    assert value_at(cluster.nodes[2], BROKER, "2", "max.connections") == "5000"
    assert "config=max.connections value=5000 source=broker\n" in cli.text("cluster", "config", "--node", 2)
    end_cluster(cluster)
