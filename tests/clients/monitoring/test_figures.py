"""The figures that operators read are true: sizes, lag and rights."""

from contextlib import closing

from confluent_kafka import Consumer, TopicPartition

from differential.cases.shapes import committing
from differential.session import Session
from harness.api import Api, commit
from harness.command_line import CommandLine
from harness.tier_objects import delete_records
from harness.wait import until

SETTINGS = {"num.partitions": "1"}


def fill(api, topic, count):
    api.post("/topics/create", name=topic)
    api.post("/records/produce", topic=topic, records=[{"value": {"text": "x" * 100}}] * count)


def test_the_size_of_a_topic_includes_its_active_segment(broker):
    api = Api(broker)
    fill(api, "sized", 50)
    topic, (partition,) = api.get("/topics/show", name="sized"), api.items("/topics/partitions", name="sized")
    assert topic["sealed_bytes"] == 0
    assert 5_000 < topic["size_bytes"] == partition["size_bytes"] < 10_000
    broker.wait_metric(topic["size_bytes"], "mainstem_topic_size_bytes", topic="sized")
    assert f" size_bytes={topic['size_bytes']}\n" in CommandLine(broker).text("topic", "describe", "sized")


def test_lag_begins_at_the_log_start(broker):
    api = Api(broker)
    fill(api, "trimmed", 50)
    commit(broker, "late", "trimmed", {0: 10})
    delete_records(broker, "trimmed", 47)
    assert api.get("/groups/show", id="late")["lag"] == 3
    assert [(one["start_offset"], one["lag"]) for one in api.items("/groups/offsets", id="late")] == [(47, 3)]
    broker.wait_metric(3, "mainstem_consumer_group_lag_records", group="late")
    broker.wait_metric(3, "mainstem_consumer_group_topic_lag_records", group="late", topic="trimmed")


def test_abandoned_groups_do_not_hide_the_lag_of_a_live_one(make_broker):
    node = make_broker("many-groups", {**SETTINGS, "mainstem.flush": "os"})
    fill(Api(node), "jobs", 50)
    session = Session(node.ports["kafka"])
    for number in range(1000):
        session.call("OffsetCommit v9", **committing(f"console-consumer-{number}", "jobs"))
    commit(node, "workers", "jobs", {0: 10})
    with closing(Consumer({**node.librdkafka(), "group.id": "workers", "enable.auto.commit": False})) as worker:
        worker.subscribe(["jobs"])
        until(lambda: worker.poll(0.1), "the worker has joined")
        node.wait_metric(40, "mainstem_consumer_group_lag_records", group="workers")
    node.stop()


def test_a_partly_readable_filter_is_called_so(secured):
    secured.add_user("pump")
    secured.allow("User:pump", "read", "--mqtt", "sensors/%u/#")
    secured.deny("User:pump", "read", "--mqtt", "sensors/pump/keys/#")

    def check(name):
        return secured.cli("acl", "check", "--principal", "User:pump", "--op", "read", "--mqtt", name, code=None)

    for name, verdict, code in (
        ("#", "partly allowed", 0),
        ("sensors/+/temp", "partly allowed", 0),
        ("sensors/pump/#", "partly allowed", 0),
        ("sensors/pump/temp/+", "allowed", 0),
        ("sensors/other/#", "denied", 3),
    ):
        done = check(name)
        assert (done.stdout.partition(":")[0], done.returncode) == (verdict, code), name
    assert "mqtt:sensors/pump/keys/#" in check("sensors/pump/#").stdout


def test_a_topic_counts_what_enters_and_leaves_by_both_protocols(broker, devices):
    api = Api(broker)
    api.post("/topics/create", name="busy")
    device = devices().start()
    device.subscribe("busy/#", qos=1)
    for _ in range(4):
        device.publish("busy/a", b"12345")
    device.expect(4)
    broker.wait_metric(20, "mainstem_topic_bytes_total", topic="busy", direction="out")
    with closing(Consumer({**broker.librdkafka(), "group.id": "busy", "enable.auto.commit": False})) as consumer:
        consumer.assign([TopicPartition("busy", 0, 0)])
        assert len(consumer.consume(4, 30)) == 4
    broker.wait_metric(4, "mainstem_topic_records_total", topic="busy", direction="in")
    broker.wait_metric(8, "mainstem_topic_records_total", topic="busy", direction="out")
    size = api.get("/topics/show", name="busy")["size_bytes"]
    broker.wait_metric(size, "mainstem_topic_bytes_total", topic="busy", direction="in")

    def has_rates():
        device.publish("busy/a", b"12345")
        return all(CommandLine(broker).json("topic", "describe", "busy", "--rates")["per_second"].values())

    until(has_rates, "all four rates", 30)
