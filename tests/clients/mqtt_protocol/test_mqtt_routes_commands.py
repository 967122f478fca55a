"""`mainstem mqtt route`: what it prints and what it rejects."""

# ruff: noqa: F811 (tests take the imported fixtures as arguments)

from confluent_kafka import TopicPartition

from harness.wait import until
from mqtt_protocol.test_mqtt_routes import LIMIT_S, cluster, fleet, single, three  # noqa: F401


def test_every_node_lists_a_route_once_it_is_added(fleet):
    route = {"filter": fleet.name + "/{d}", "topic": fleet.topic, "key": "{d}", "partitions": 2, "from_now": False}
    options = ("--topic", fleet.topic, "--key", "{d}", "--partitions", 2)
    assert fleet.json("add", "--filter", route["filter"], *options) == route
    assert [fleet.json("list", node=node)[-1] for node in fleet.nodes] == [route] * len(fleet.nodes)
    line = f"filter={route['filter']} topic={fleet.topic} key={{d}} partitions=2 from_now=false"
    assert fleet.cli("list").splitlines()[-1] == line
    assert fleet.cli("remove", "--filter", route["filter"], node=fleet.outlet) == f"removed {line}\n"
    assert route not in fleet.json("list")
    assert "no route has the filter" in fleet.cli("remove", "--filter", route["filter"], code=1)


def test_the_test_command_says_where_a_topic_goes_and_why(single):
    level = single.name
    single.add(level + "/{s}/{d}", "--key", "{d}@{s}")
    single.create(f"{level}-table", config={"cleanup.policy": "compact"})
    single.create(f"{level}-closed", config={"mqtt.access": "none"})
    for name, rule, topic, key, reason in (
        (f"{level}/a/b", "route", single.topic, "b@a", level + "/{s}/{d} is the first route"),
        (f"{level}/a", "default", level, "a", "the first publish creates the topic"),
        (level, "default", level, None, "no route matches"),
        ("/x y/z", "overflow", "mqtt.messages", "/x y/z", "cannot name a Kafka topic"),
        (f"{level}-table/k", "default", f"{level}-table", "k", "mqtt.access rejects publishes"),
        (f"{level}-closed/k", "overflow", "mqtt.messages", f"{level}-closed/k", "closed to MQTT"),
    ):
        tested = single.json("test", name)
        assert (tested["rule"], tested["topic"], tested["key"]) == (rule, topic, key)
        assert reason in tested["reason"]
    assert single.cli("test", f"{level}/a/b").splitlines()[0] == f"topic={single.topic} key=b@a partition=0 rule=route"
    assert "not a valid MQTT topic" in single.cli("test", "a/#", code=1)
    assert "only the broker" in single.cli("test", "$SYS/x", code=1)
    assert level not in single.admin().list_topics(timeout=LIMIT_S).topics


def test_a_bad_route_is_rejected_with_the_reason_and_changes_nothing(single):
    level, new = single.name, f"{single.name}-new"
    single.add(level + "/{d}/temp")
    single.create(f"{level}-table", config={"cleanup.policy": "compact"})
    single.publish((f"{level}/stored/x", b"x"))
    single.produce(level, ("produced/x", b"x"))
    routes = single.json("list")
    for topic_filter, topic, options, reason in (
        ("", new, (), "1 to 1024 bytes"),
        ("a/{b", new, (), "invalid level"),
        ("a/{rest...}/b", new, (), "must be the last level"),
        ("a/{x}/{x}", new, (), "more than once"),
        ("a/{x}", new, ("--key", "{y}"), "does not name"),
        ("$SYS/#", new, (), "broker's own"),
        ("$share/g/a", new, (), "broker's own"),
        (f"{level}/+/temp", new, ("--from-now",), "the same as"),
        ("a/b", "bad name", (), "not a legal Kafka topic name"),
        ("a/b", "__mqtt_sessions", (), "internal"),
        ("a/b", "__transaction_state", (), "internal"),
        ("a/b", "mqtt.messages", (), "overflow topic"),
        ("a/b", f"{level}-table", (), "closed to MQTT"),
        ("a/b", single.topic, ("--partitions", 7), "has 1 partitions, not 7"),
        ("a/b", new, ("--partitions", 10_001), "between 1 and 10000"),
        (f"{level}/stored/#", new, (), "--from-now"),
        ("{device}/produced/{x}", new, (), f"{level}/produced/x"),
    ):
        assert reason in single.add(topic_filter, *options, topic=topic, code=1), topic_filter
    single.add("a/b", "--partitions", 0, topic=new, code=2)
    assert single.json("list") == routes
    assert new not in single.admin().list_topics(timeout=LIMIT_S).topics
    # Other topics of the same first level have data, but none of this filter.
    single.add(f"{level}/unused/#", topic=new)


def test_a_retained_message_counts_as_stored_data_after_its_record_is_gone(single):
    single.publish((f"{single.name}/x", b"x"), retain=True)
    admin = single.admin()
    for deleted in admin.delete_records([TopicPartition(single.name, 0, -1)]).values():
        deleted.result(LIMIT_S)
    assert "retained message" in single.add(f"{single.name}/#", code=1)


def test_the_banner_and_the_overflow_warning_suggest_a_route(single):
    single.publish((f"/{single.name}", b"x"))
    assert "mainstem mqtt route add" in single.operator.banner()
    until(lambda: "mainstem mqtt route add" in single.operator.log_path.read_text(), "the warning")
