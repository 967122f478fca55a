"""At the defaults, an ordinary change of a topic or a cluster makes no topic go quiet."""

import tomllib
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from confluent_kafka import KafkaError
from confluent_kafka.admin import AdminClient, NewPartitions

from harness.admin_wire import Wire
from harness.command_line import CommandLine
from harness.mqtt_link import LIMIT_S, publish_all, stored
from harness.packet_client import PacketClient
from harness.wait import until


def test_a_topic_without_a_replication_factor_grows_with_its_cluster(make_cluster, end_cluster):
    cluster = make_cluster("growing", 1)
    cli = CommandLine(cluster.nodes[1])
    cli.run("topic", "create", "fixed", "--replication-factor", 1)
    cli.run("topic", "create", "orders")

    for _ in range(2):
        cluster.add().start()
    cluster.replicas["orders"] = 3
    cluster.wait_whole("orders")
    assert len(cluster.topic("fixed")[0].replicas) == 1
    end_cluster(cluster)


def test_compaction_closes_no_topic_to_its_devices(broker):
    cli, address = CommandLine(broker), broker.mqtt_addresses()[0]
    cli.run("mqtt", "route", "add", "--filter", "routed/#", "--topic", "by-route")
    with closing(PacketClient(address, "sleeper", clean=False)) as sleeper:
        sleeper.subscribe("created/#", "routed/#")

    for level, topic in (("created", "created"), ("routed", "by-route")):
        publish_all(broker, f"{level}/1", ["queued"])
        cli.run("topic", "alter", topic, "cleanup.policy=compact", "--yes")
        publish_all(broker, f"{level}/2", ["later"])
        assert stored(broker, topic) == ["queued", "later"]

    with closing(PacketClient(address, "sleeper", clean=False)) as sleeper:
        topics = sorted(sleeper.message().topic for _ in range(4))
    assert topics == ["created/1", "created/2", "routed/1", "routed/2"]

    exported = tomllib.loads(cli.text("export"))["topics"]
    assert {exported[topic]["configs"]["mqtt.access"] for topic in ("created", "by-route")} == {"both"}


def test_a_topic_that_a_consumer_creates_takes_its_overflowed_level(make_broker):
    node = make_broker("overflowed", {"mqtt.created.topics.max": 1})
    publish_all(node, "first/1", ["fills the limit"])
    publish_all(node, "late/1", ["overflows"])

    until(lambda: Wire(node.bootstrap).auto_create("late") == 0, "the topic is created")
    publish_all(node, "late/1", ["moved"])
    assert "overflows" in stored(node, "mqtt.messages") and stored(node, "late") == ["moved"]
    node.stop()


def test_the_losers_of_a_race_to_add_partitions_get_invalid_partitions(broker):
    admins = [AdminClient(broker.librdkafka()) for _ in range(6)]
    CommandLine(broker).run("topic", "create", "raced")
    for admin in admins:
        admin.list_topics(timeout=LIMIT_S)

    def grow(admin, total):
        error = admin.create_partitions([NewPartitions("raced", total)])["raced"].exception(LIMIT_S)
        return error and error.args[0].code()

    with ThreadPoolExecutor(len(admins)) as pool:
        for total in range(2, 6):
            codes = list(pool.map(grow, admins, [total] * len(admins)))
            assert set(codes) == {None, KafkaError.INVALID_PARTITIONS}
