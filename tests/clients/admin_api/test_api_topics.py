"""Topics, partitions, segments and produce of the admin API, as Kafka and MQTT clients see them."""

import itertools
import random

import pytest
from confluent_kafka import TopicCollection, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource

from harness import tier
from harness.api import Api, as_kafka, to_binary, values
from harness.kafka_clients import Confluent
from harness.records import Record
from harness.wait import until

LIMIT_S = 30.0
ONE = [{"value": {"text": "one"}}]


@pytest.fixture(scope="module")
def broker(make_broker, make_store):
    node = make_broker("api-topics", make_store("api-topics").settings({"num.partitions": "2"}))
    yield node
    node.stop()


@pytest.fixture
def api(broker):
    return Api(broker)


@pytest.fixture
def kafka(broker):
    return Confluent(broker, broker.directory)


@pytest.fixture
def admin(broker):
    return AdminClient(broker.librdkafka())


def test_a_created_topic_is_what_kafka_describes_until_it_is_deleted(api, admin):
    created = api.post("/topics/create", name="orders", partitions=3, configs={"retention.ms": "123456"})
    assert created == api.get("/topics/show", name="orders")
    described = admin.describe_topics(TopicCollection(["orders"]))["orders"].result(LIMIT_S)
    assert (created["partitions"], len(described.partitions), created["replication_factor"]) == (3, 3, 1)
    assert int(created["id"].replace("-", "")[16:], 16) == described.topic_id.get_least_significant_bits() % 2**64
    assert (created["records"], created["leaderless"], created["tiered_bytes"]) == (0, 0, None)
    (configs,) = admin.describe_configs([ConfigResource("topic", "orders")]).values()
    assert {one["name"]: one["value"] for one in created["configs"]} == {
        name: entry.value for name, entry in configs.result(LIMIT_S).items()
    }
    assert [one["name"] for one in created["configs"] if one["source"] == "topic"] == ["retention.ms"]
    assert api.post_status("/topics/create", name="orders") == 409
    assert api.post("/topics/delete", name="orders") == {"name": "orders"}
    assert "orders" not in admin.list_topics(timeout=LIMIT_S).topics
    assert api.post_status("/topics/delete", name="orders") == 404
    for path, more in (("show", {}), ("partitions", {}), ("segments", {"partition": 0})):
        assert api.get_status(f"/topics/{path}", name="orders", **more) == 404
    assert api.post("/topics/create", name="orders")["partitions"] == 2


@pytest.mark.parametrize(
    "change",
    [
        *({"name": name} for name in ("", "..", "<b>", "a/b", "x" * 250)),
        {"partitions": 0},
        {"partitions": 2**31 - 1},
        {"replication_factor": 2},
        {"configs": {"absent": "1"}},
        {"configs": {"retention.ms": "soon"}},
        {"unknown": 1},
    ],
    ids=lambda change: str(change)[:40],
)
def test_a_bad_topic_is_not_created(api, change):
    before = api.items("/topics", internal=True)
    assert api.post_status("/topics/create", **{"name": "bad", **change}) == 400
    assert len(api.items("/topics", internal=True)) == len(before)


def test_topics_are_listed_by_name_with_search_and_pages(api, admin):
    names = [f"list{separator}{number}" for separator in "-.x" for number in range(3)]
    for name in reversed(names):
        api.post("/topics/create", name=name, partitions=1)
    assert [one["name"] for one in api.items("/topics", search="list", limit=2)] == names
    assert [one["name"] for one in api.items("/topics", search="st.", limit=1)] == names[3:6]
    assert api.items("/topics", search="<absent>") == []
    everything = api.items("/topics", internal=True, limit=3)
    assert {one["name"] for one in everything} >= set(admin.list_topics(timeout=LIMIT_S).topics)
    assert any(one["internal"] for one in everything)
    assert api.items("/topics") == [one for one in everything if not one["internal"]]
    assert api.get_status("/topics", internal="maybe") == 400


def test_partitions_have_the_offsets_that_kafka_reports(broker, api, admin, kafka):
    tier.create_topic(broker, "spread", 5, {})
    kafka.produce("spread", [Record(b"%d" % number, b"v") for number in range(50)])
    (deleted,) = admin.delete_records([TopicPartition("spread", 1, 3)]).values()
    deleted.result(LIMIT_S)
    ends = kafka.end_offsets(["spread"])
    listed = api.items("/topics/partitions", name="spread", limit=2)
    assert [(one["partition"], one["start_offset"], one["end_offset"]) for one in listed] == [
        (index, 3 if index == 1 else 0, ends["spread", index]) for index in range(5)
    ]
    assert all((one["leader"], one["replicas"], one["isr"]) == (1, [1], [1]) for one in listed)
    assert api.get("/topics/show", name="spread")["records"] == 47
    assert api.get_status("/topics/segments", name="spread", partition=5) == 404


def chain(api, topic):
    """The segments, which must be contiguous from offset 0."""
    segments = api.items("/topics/segments", name=topic, partition=0, limit=2)
    assert all(newer["base_offset"] == older["end_offset"] for newer, older in itertools.pairwise(segments)), segments
    assert (segments[0]["state"], segments[0]["leader"], segments[-1]["base_offset"]) == ("active", 1, 0)
    return segments


def test_sealed_segments_add_up_to_their_partition(broker, api):
    tier.create_topic(broker, "rolled", config={"segment.bytes": "16384"})
    tier.produce(broker, "rolled", tier.numbered(100))

    def between_rolls():
        """The last append may have started a roll."""
        segments = chain(api, "rolled")
        answers = segments[1:], api.items("/topics/partitions", name="rolled"), api.get("/topics/show", name="rolled")
        return len(chain(api, "rolled")) == len(segments) > 4 and answers

    sealed, (partition,), topic = until(between_rolls, "four sealed segments, and no roll")
    assert all(one["state"] == "sealed" for one in sealed)
    for one in sealed:
        assert one["bytes"] > 1000 * (one["end_offset"] - one["base_offset"])
        assert (one["copies"], one["in_store"]) == ([{"node": 1, "complete": True, "live": True}], False)
    assert (partition["segments"], partition["sealed_bytes"]) == (len(sealed) + 1, sum(s["bytes"] for s in sealed))
    assert topic["sealed_bytes"] == partition["sealed_bytes"]


def test_segments_that_are_uploaded_and_kept_are_in_both_places(broker, api):
    tier.create_topic(broker, "kept", config=tier.KEPT_TOPIC)
    tier.produce(broker, "kept", tier.numbered(60))
    tier.wait_status(broker, "kept", lambda row: row.tier_end > 30 and not row.pending_bytes, "is uploaded")
    oldest = chain(api, "kept")[-1]
    assert (oldest["state"], oldest["in_store"], len(oldest["copies"])) == ("sealed", True, 1)


def test_history_that_only_the_store_has_is_one_item_and_can_be_read(broker, api):
    # The large record ends a segment, so no roll is pending after the last three.
    written = tier.numbered(76) + tier.numbered(1, 76, size=20_000) + tier.numbered(3, 77)
    tier.create_topic(broker, "tiered")
    tier.produce(broker, "tiered", written[:77])
    tier.wait_dropped(broker, "tiered", 77)
    tier.produce(broker, "tiered", written[77:])
    status = tier.wait_only_active(broker, "tiered")
    _, stored = chain(api, "tiered")
    assert (stored["state"], stored["copies"], stored["in_store"], stored["epoch"]) == ("tiered", [], True, None)
    assert (stored["end_offset"], stored["bytes"]) == (status.tier_end, status.tier_bytes)
    topic = api.get("/topics/show", name="tiered")
    assert (topic["records"], topic["sealed_bytes"], topic["tiered_bytes"]) == (80, 0, status.tier_bytes)
    assert values(api.records(topic="tiered", limit=13)) == written
    assert values(api.records(topic="tiered", limit=13, direction="backward")) == written[::-1]


def test_produce_partitions_as_kafka_does(api, kafka):
    api.post("/topics/create", name="keyed", partitions=7)
    keys = [random.Random(size).randbytes(size) for size in range(1, 40)]
    produced = api.post("/records/produce", topic="keyed", records=[{"key": to_binary(key)} for key in keys * 2])
    positions = [(one["partition"], one["offset"]) for one in produced["records"]]
    stored = {(one.partition, one.offset): one.key for one in kafka.consume(["keyed"])["keyed"]}
    assert stored == dict(zip(positions, keys * 2, strict=True))
    by_kafka = kafka.produce("keyed", [Record(key, b"") for key in keys])
    assert [partition for partition, _ in by_kafka] == [partition for partition, _ in positions[: len(keys)]]
    unkeyed = api.post("/records/produce", topic="keyed", records=ONE * 20)["records"]
    assert len({one["partition"] for one in unkeyed}) == 1


def test_produced_records_reach_kafka_and_mqtt_clients(api, kafka, devices):
    subscriber = devices().start()
    subscriber.subscribe("fresh/#")
    records = [
        {"key": {"text": "küche"}, "value": to_binary(b"\0\xff"), "headers": [["h", {"text": "1"}], ["h", None]]},
        {"key": {"text": ""}, "value": {"text": ""}},
        {},
    ]
    produced = api.post("/records/produce", topic="fresh", partition=1, records=records)
    positions = [{"partition": 1, "offset": offset} for offset in range(3)]
    assert produced == {"topic": "fresh", "records": positions, "created": True}
    read = kafka.consume(["fresh"])["fresh"]
    assert [(one.key, one.value, one.headers) for one in read] == [
        ("küche".encode(), b"\0\xff", (("h", b"1"), ("h", None))),
        (b"", b"", ()),
        (None, None, ()),
    ]
    assert as_kafka(api.records(topic="fresh")) == read
    assert [one.topic for one in subscriber.expect(3)] == ["fresh/küche", "fresh/", "fresh"]


def test_records_that_fit_are_stored_although_their_sum_does_not(broker, api):
    api.post("/topics/create", name="bulk", partitions=1, configs={"max.message.bytes": "10000"})
    written = tier.numbered(30)
    produced = api.post("/records/produce", topic="bulk", records=[{"value": to_binary(one)} for one in written])
    assert [one["offset"] for one in produced["records"]] == list(range(30))
    assert tier.consume(broker, "bulk", 30) == written


def test_a_rejected_produce_stores_nothing(api):
    configs = {"max.message.bytes": "1000", "cleanup.policy": "compact"}
    api.post("/topics/create", name="strict", partitions=1, configs=configs)
    good = {"key": {"text": "k"}, "value": {"text": "v"}}
    for status, change in [
        (400, {"records": [good, good | {"value": {"text": "x" * 2000}}]}),
        (400, {"records": [good, {"value": {"text": "no key"}}]}),
        (400, {"records": [good, good | {"value": {"base64": "!"}}]}),
        (400, {"records": [good | {"value": "bare"}]}),
        (400, {"records": [good | {"headers": [["h", None]] * 1001}]}),
        (400, {"records": []}),
        (400, {"records": [good] * 10_001}),
        (404, {"partition": 1}),
        (400, {"topic": "not/legal"}),
    ]:
        body = {"topic": "strict", "records": [good]} | change
        assert api.post_status("/records/produce", **body) == status, str(change)[:100]
    assert api.post_status("/records/produce", topic="strict", partition=-1, records=[good]) in (400, 404)
    assert api.get("/topics/show", name="strict")["records"] == 0


def test_produce_creates_no_topic_if_that_is_off(make_broker):
    api = Api(make_broker("api-no-auto-create", {"auto.create.topics.enable": "false"}))
    assert api.post_status("/records/produce", topic="absent", records=ONE) == 404
    assert api.items("/topics", search="absent") == []
