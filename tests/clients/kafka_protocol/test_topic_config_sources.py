"""A topic sets only what a user has set. Kafka's tools see the broker's choices as defaults."""

import pytest

from differential.cases.configs import APPEND, DELETE, SET
from differential.cases.shapes import TOPIC, named, pairs
from harness import tier
from harness.api import Api
from harness.broker import Broker
from harness.command_line import CommandLine
from harness.kafka_connection import KafkaConnection, errors
from harness.mqtt_link import publish_all
from harness.operations import LIMIT_S, ask
from harness.wait import until
from released.contents import BACKUP, unpack
from released.write_low_levels import CHOICES, OWN_CONFIGS
from suites.brokers import apache_kafka
from tiering.test_tier_restore import manifests, restore

OWN, DEFAULT = 1, 5
DAY, WEEK, MONTH, YEAR = (str(days * 86_400_000) for days in (1, 7, 30, 365))
# The unlimited `retention.bytes` of a topic in the disk share.
SHARED = str(2**53 - 1)
CHANGES = [
    [(SET, "retention.ms", MONTH)],
    {"segment.ms": "3600000"},
    [(SET, "min.insync.replicas", "2"), (SET, "retention.ms", WEEK), (SET, "retention.bytes", "-1")],
    [(APPEND, "cleanup.policy", "compact")],
    [(DELETE, "min.insync.replicas", None), (DELETE, "retention.bytes", None)],
    {},
]


def call(node, what, **fields):
    with KafkaConnection(int(node.bootstrap.split(":")[1])) as connection:
        return connection.call(what, **fields)


def described(node, topic):
    """The value and the source of each config."""
    resource = {"resource_type": TOPIC, "resource_name": topic, "configuration_keys": None}
    (result,) = call(node, "DescribeConfigs v4", resources=[resource])["results"]
    return {config["name"]: (config["value"], config["config_source"]) for config in result["configs"]}


def own(node, topic):
    return {name: value for name, (value, source) in described(node, topic).items() if source == OWN}


def change(node, topic, changes):
    """A dictionary replaces all configs, and a list changes some."""
    if isinstance(changes, dict):
        what, configs = "AlterConfigs v2", pairs(changes)
    else:
        what = "IncrementalAlterConfigs v1"
        configs = [{"config_operation": operation, "name": key, "value": value} for operation, key, value in changes]
    response = call(node, what, resources=[{"resource_type": TOPIC, "resource_name": topic, "configs": configs}])
    assert not errors(response), response


def create(node, name, replicas, configs):
    """Returns the configs that the response calls the topic's own."""
    topic = {"name": name, "num_partitions": 1, "replication_factor": replicas, "configs": pairs(configs)}
    (created,) = call(node, "CreateTopics v7", topics=[topic], timeout_ms=30_000)["topics"]
    return {config["name"]: config["value"] for config in created["configs"] if config["config_source"] == OWN}


def wait_alike(kafka, node, topic):
    """Kafka applies a change after its response. Only some defaults have other values here."""

    def view(target):
        configs = described(target, topic)
        if configs.get("retention.bytes") == (SHARED, DEFAULT) and topic == "published":
            configs["retention.bytes"] = ("-1", DEFAULT)
        return own(target, topic), [configs.get(key) for key in ("retention.ms", "retention.bytes", "cleanup.policy")]

    until(lambda: described(node, topic) and view(node) == view(kafka), lambda: f"{view(node)} {view(kafka)}", LIMIT_S)


@pytest.mark.timeout(300)
def test_configs_and_sources_are_kafkas_after_each_way_to_create_and_alter(make_cluster, end_cluster, tmp_path):
    cluster = make_cluster("sources", 3)
    node = cluster.nodes[1]
    with apache_kafka(tmp_path / "kafka") as kafka:
        for name, replicas, configs in (("usual", -1, {}), ("single", 1, {}), ("set", -1, {"retention.ms": WEEK})):
            assert create(node, name, replicas, configs) == create(kafka, name, replicas, configs) == configs
        others = ["auto", "published", "routed", "typed"]
        call(kafka, "Metadata v12", topics=named(*others), allow_auto_topic_creation=True)
        call(node, "Metadata v12", topics=named("auto"), allow_auto_topic_creation=True)
        publish_all(node, "published/1", ["21"])
        ask(node, "mqtt", "route", "add", "--filter", "site/#", "--topic", "routed")
        ask(node, "topic", "create", "typed")
        for topic in ("usual", "single", "set", *others):
            wait_alike(kafka, node, topic)
            before = described(node, topic) | {"retention.ms": (WEEK, DEFAULT), "retention.bytes": ("-1", DEFAULT)}
            assert before["min.insync.replicas"] == ("1" if topic == "single" else "2", DEFAULT)
            for changes in CHANGES:
                change(kafka, topic, changes)
                change(node, topic, changes)
                wait_alike(kafka, node, topic)
            if topic in ("published", "routed"):
                # One of the changes has added compaction, under which these stay open.
                before["mqtt.access"] = ("both", DEFAULT)
            assert described(node, topic) == before
    end_cluster(cluster)


def shown(node, topic):
    found = Api(node).get("/topics/show", name=topic)
    return found["configs"], found["disk_share_percent"]


def test_an_upgrade_and_a_backup_reclassify_only_the_brokers_values(request, make_broker, tmp_path):
    contents, expected = unpack(CHOICES, tmp_path), OWN_CONFIGS
    node = Broker(tmp_path / "node-1", contents.settings)
    request.session.brokers.append(node)
    node.start()
    before = {topic: shown(node, topic) for topic in expected}
    ask(node, "backup", tmp_path / "upgraded", "--without-records")
    restored = [make_broker(f"sources-{name}") for name in ("old", "upgraded")]
    for target, backup in zip(restored, (BACKUP, "upgraded"), strict=True):
        ask(target, "restore", tmp_path / backup)
    for target in (node, *restored):
        assert {topic: own(target, topic) for topic in expected} == expected
        for topic, configs in expected.items():
            change(target, topic, configs)
        assert {topic: shown(target, topic) for topic in expected} == before
        target.stop()


def test_both_restores_keep_a_users_value_that_equals_the_brokers(make_broker, make_store, tmp_path):
    store, mine = make_store("sources-tier"), {"mqtt.history.compression": "gzip", "segment.ms": "987654321"}
    old = make_broker("sources-tiered", store.settings({"mainstem.tier.new.topics": "true"}))
    tier.wait_up(old)
    publish_all(old, "t/1", ["21"])
    change(old, "t", mine)
    assert (own(old, "t"), described(old, "t")["remote.storage.enable"]) == (mine, ("true", DEFAULT))
    until(lambda: manifests(store, "987654321"), "a manifest has the configs", LIMIT_S)
    ask(old, "backup", tmp_path / "backup", "--without-records")
    old.stop()
    from_file, from_store = make_broker("sources-file"), make_broker("sources-store", store.settings())
    ask(from_file, "restore", tmp_path / "backup", "--without-tier")
    restore(from_store)
    for node, is_tiered in ((from_file, "false"), (from_store, "true")):
        assert own(node, "t") == mine
        change(node, "t", {})
        assert described(node, "t")["remote.storage.enable"] == (is_tiered, DEFAULT)
        node.stop()


UNSETS = {
    "command": lambda node, topic, key: ask(node, "topic", "alter", topic, "--unset", key),
    "incremental": lambda node, topic, key: change(node, topic, [(DELETE, key, None)]),
    "legacy": lambda node, topic, key: change(node, topic, {}),
}


def set_default(node, setting):
    ask(node, "cluster", "config", setting)


def test_an_unset_retention_has_the_longer_of_the_choice_and_the_default(make_broker, tmp_path):
    node = make_broker("unset", {"log.retention.ms": MONTH}, restartable=True)
    for topic, unset in UNSETS.items():
        publish_all(node, f"{topic}/1", ["21"])
        change(node, topic, [(SET, "retention.ms", YEAR)])
        unset(node, topic, "retention.ms")
        assert described(node, topic)["retention.ms"][0] == MONTH and not own(node, topic), topic
    publish_all(node, "omitted/1", ["21"])
    change(node, "omitted", {})
    ask(node, "backup", tmp_path / "backup", "--without-records")
    restored = make_broker("unset-restored", {"log.retention.ms": MONTH})
    ask(restored, "restore", tmp_path / "backup")
    node.restart()
    for target in (node, restored):
        for default, expected in ((YEAR, YEAR), (DAY, WEEK), ("-1", "-1")):
            set_default(target, f"log.retention.ms={default}")
            assert {described(target, topic)["retention.ms"][0] for topic in UNSETS} == {expected}
            assert described(target, "omitted")["retention.ms"] == (WEEK, DEFAULT)
        target.stop()


def test_an_unset_retention_keeps_the_records_that_the_choice_would_delete(make_broker):
    node = make_broker("unset-records", {"mqtt.created.topic.retention.ms": 1, "log.retention.check.interval.ms": 100})
    for topic in ("kept", "control"):
        publish_all(node, f"{topic}/1", ["first"])
    ask(node, "topic", "alter", "kept", "--unset", "retention.ms")
    for topic in ("kept", "control", "control"):
        publish_all(node, f"{topic}/1", ["second"])
        until(lambda: Api(node).get("/topics/show", name="control")["records"] == 0, "the choice deletes", LIMIT_S)
    assert CommandLine(node).text("topic", "consume", "kept").endswith("second\n")
    node.stop()


def test_an_unset_size_gets_a_larger_default_and_stays_out_of_the_disk_share(make_broker):
    node = make_broker("unset-size", {"log.retention.bytes": "1000000"})
    publish_all(node, "t/1", ["21"])
    change(node, "t", [(SET, "retention.ms", MONTH)])
    change(node, "t", [(SET, "retention.ms", DAY)])
    set_default(node, "log.retention.bytes=-1")
    assert described(node, "t")["retention.bytes"] == ("1000000", DEFAULT)
    unset = CommandLine(node).text("topic", "alter", "t", "--unset", "retention.bytes")
    assert (unset, shown(node, "t")[1]) == ("config=retention.bytes value=unlimited source=topic\n", None)
    node.stop()


def test_unsetting_a_retention_says_what_stays_and_what_is_lost(make_broker):
    node = make_broker("unset-notes", {"log.retention.ms": DAY})
    api, cli = Api(node), CommandLine(node)
    publish_all(node, "t/1", ["21"])
    chosen = "7d, which the broker has chosen for this topic, because the default of 1d would keep less"
    unset = ("topic", "alter", "t", "--unset", "retention.ms")
    assert f"retention.ms stays at {chosen}" in cli.run(*unset).stderr.decode()
    until(lambda: "a deleted retention has the broker's choice" in node.log_tail(50), "the log says it too")
    change(node, "t", [(SET, "retention.ms", YEAR)])

    def planned(key):
        found = api.post("/topics/alter", name="t", unset=[key], dry_run=True)
        return found["warnings"], found.get("notes")

    lost = "this retention.ms deletes records that are older than"
    assert planned("retention.ms") == ([f"{lost} 7d"], [f"retention.ms returns to {chosen}"])
    set_default(node, f"log.retention.ms={MONTH}")
    assert planned("retention.ms") == ([f"{lost} 30d"], None)
    assert planned("retention.bytes") == ([], ["retention.bytes stays at unlimited, which is the default"])
    assert cli.text(*unset) == "config=retention.ms value=30d source=cluster\n"
    node.stop()


def test_a_tool_that_sends_only_differences_takes_a_topic_out_of_the_disk_share(make_broker):
    node = make_broker("declared")
    api = Api(node)
    create(node, "plain", 1, {})
    for topic in ("declared", "copied"):
        publish_all(node, f"{topic}/1", ["21"])
        assert described(node, topic)["retention.bytes"] == (SHARED, DEFAULT)
        configs, percent = shown(node, topic)
        (size,) = (config for config in configs if config["name"] == "retention.bytes")
        assert (size["value"], size["source"], percent) == ("-1", "default", 20)
    assert described(node, "plain")["retention.bytes"] == ("-1", DEFAULT)
    change(node, "declared", [(SET, "retention.bytes", "-1")])
    assert (described(node, "declared")["retention.bytes"], shown(node, "declared")[1]) == (("-1", OWN), None)
    for topic in ("copied", "plain"):
        assert not api.post("/topics/alter", name=topic, set={"retention.bytes": SHARED})["warnings"]
        assert shown(node, topic)[1] is None
    node.stop()
