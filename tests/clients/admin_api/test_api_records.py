"""`/api/v1/records` gives what a Kafka consumer or an MQTT subscriber gets: each record once, and in order."""

import random
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from confluent_kafka import TopicPartition
from confluent_kafka.admin import AdminClient

from harness import tier, transactional
from harness.api import Api, Tail, as_kafka, to_bytes, values
from harness.kafka_clients import CODECS, Confluent
from harness.records import Record
from harness.wait import until

SETTINGS = {"num.partitions": "1", "log.cleaner.backoff.ms": "100"}
LIMIT_S = 30.0
SMALL_SEGMENTS = {"segment.bytes": "16384"}
START_MS = int(time.time() * 1000) - 60_000


@pytest.fixture(scope="module")
def api(broker):
    return Api(broker)


@pytest.fixture(scope="module")
def kafka(broker):
    return Confluent(broker, broker.directory)


@pytest.fixture(scope="module")
def mixed(broker, api, kafka):
    """The records of the topic `mixed`: three partitions of several segments, in all codecs, 10 ms apart."""
    tier.create_topic(broker, "mixed", 3, SMALL_SEGMENTS)
    noise = random.Random(1)
    for turn, codec in enumerate(CODECS * 2):
        numbers = range(turn * 12, turn * 12 + 12)
        payloads = [noise.randbytes(1400) + bytes(400) for _ in numbers]
        batch = zip(numbers, payloads, strict=True)
        kafka.produce("mixed", [Record(b"%d" % n, v, (("n", b"1"),), START_MS + n * 10) for n, v in batch], codec)
    # Rolls are asynchronous. Each partition has enough for two, even if the first segment has grown above its size.
    until(lambda: all(one["segments"] > 2 for one in api.items("/topics/partitions", name="mixed")), "rolls", LIMIT_S)
    return consumed(kafka, "mixed")


def consumed(kafka, topic):
    return sorted(kafka.consume([topic])[topic], key=lambda record: record.partition)


def assert_reads(api, expected, limits=(1, 4, 1000), **selector):
    for limit in limits:
        assert as_kafka(api.records(**selector, limit=limit)) == expected, limit
        assert as_kafka(reversed(api.records(**selector, limit=limit, direction="backward"))) == expected, limit


@pytest.mark.parametrize("limit", [1, 7, 1000])
def test_pages_merge_partitions_by_time_in_both_directions(api, mixed, limit):
    forward = api.records(topic="mixed", limit=limit)
    assert as_kafka(forward) == mixed
    assert [one["timestamp_ms"] for one in forward] == [START_MS + number * 10 for number in range(120)]
    assert api.records(topic="mixed", limit=limit, direction="backward") == forward[::-1]


def test_one_partition_and_a_filter_read_the_same_log(api, mixed):
    assert_reads(api, [one for one in mixed if one.partition == 2], [5], topic="mixed", partition=2)
    assert_reads(api, mixed, [25], filter="mixed/#")
    assert_reads(api, [one for one in mixed if one.key == b"57"], [1], filter="mixed/57")


@pytest.mark.parametrize("offset", [0, 1, 17, 10**12])
def test_an_offset_splits_a_partition(api, mixed, offset):
    log, where = [one for one in mixed if one.partition == 0], {"topic": "mixed", "partition": 0, "offset": offset}
    assert as_kafka(api.records(**where, limit=9)) == log[offset:]
    assert as_kafka(api.records(**where, limit=9, direction="backward")) == log[:offset][::-1]


@pytest.mark.parametrize("time_ms", [0, START_MS + 550, START_MS + 555, START_MS + 10**9], ids=range(4))
def test_a_time_splits_a_topic(api, mixed, time_ms):
    assert as_kafka(api.records(topic="mixed", time_ms=time_ms)) == [r for r in mixed if r.timestamp >= time_ms]
    before = api.records(topic="mixed", time_ms=time_ms, direction="backward")
    assert as_kafka(reversed(before)) == [one for one in mixed if one.timestamp < time_ms]


def test_nothing_lies_beyond_the_ends(broker, api, mixed):
    assert api.records(topic="mixed", **{"from": "latest"}) == []
    assert api.records(topic="mixed", direction="backward", **{"from": "earliest"}) == []
    tier.create_topic(broker, "empty", 2, {})
    assert_reads(api, [], [1], topic="empty")
    assert_reads(api, [], [1], filter="nowhere/#")
    assert api.items("/topics", search="nowhere") == []


def test_offset_order_holds_against_timestamps(broker, api, kafka):
    tier.create_topic(broker, "shuffled", 3, {})
    noise = random.Random(2)
    kafka.produce("shuffled", [Record(b"%d" % n, b"v", (), START_MS + noise.randrange(5)) for n in range(30)])
    assert_reads(api, consumed(kafka, "shuffled"), topic="shuffled")


def test_only_committed_records_are_read(broker, api, kafka):
    tier.create_topic(broker, "paid", 2, SMALL_SEGMENTS)
    producer, kept = transactional.Librdkafka(broker.bootstrap, "payer"), []
    for turn, commits in enumerate([False, True, False, False, True, False]):
        records = [(number % 2, f"{turn}-{number}-" + "x" * 2000) for number in range(6)]
        producer.write("paid", records)
        (producer.commit if commits else producer.abort)()
        kept += records if commits else []
    producer.write("paid", [(0, "open")])
    tier.produce(broker, "paid", [b"behind"])
    transactional.expect(broker.bootstrap, "paid", 2, kept)
    assert_reads(api, consumed(kafka, "paid"), topic="paid")
    tail = Tail(api, topic="paid")
    assert tail.read() == []
    producer.commit()
    assert values(tail.expect(2)) == [b"open", b"behind"]


def test_holes_of_compaction_are_passed(broker, api, kafka):
    configs = {**SMALL_SEGMENTS, "cleanup.policy": "compact", "min.cleanable.dirty.ratio": "0.01"}
    tier.create_topic(broker, "compacted", 1, configs)
    noise = random.Random(3)
    for turn, codec in enumerate(CODECS * 2):
        keys = [b"hot-%d" % number for number in range(8)] + [b"once-%d" % turn] * (turn % 3 == 0)
        kafka.produce("compacted", [Record(key, noise.randbytes(1000)) for key in keys], codec)

    def is_compacted():
        runs = broker.metric("mainstem_compaction_runs_total")
        return runs and not broker.metric("mainstem_compaction_dirty_ratio_max")

    def agrees():
        before = consumed(kafka, "compacted")
        forward = as_kafka(api.records(topic="compacted", limit=2))
        backward = as_kafka(api.records(topic="compacted", limit=2, direction="backward"))
        # The cleaner may run once more meanwhile.
        if len(before) > 40 or before != consumed(kafka, "compacted"):
            return False
        assert forward == backward[::-1] == before
        return True

    until(is_compacted, "compaction", LIMIT_S)
    until(agrees, "a compacted log that stays as it is", LIMIT_S)
    assert all(one["mqtt"] is None for one in api.records(topic="compacted"))
    assert api.records(filter="compacted/#") == []


def test_deleted_records_are_gone_also_for_an_old_cursor(broker, api):
    written = tier.numbered(50)
    tier.create_topic(broker, "trimmed", 1, SMALL_SEGMENTS)
    tier.produce(broker, "trimmed", written)
    cursor = api.get("/records", topic="trimmed", limit=2)["next"]
    admin = AdminClient(broker.librdkafka())
    (deleted,) = admin.delete_records([TopicPartition("trimmed", 0, 31)]).values()
    deleted.result(LIMIT_S)
    for start in ({}, {"offset": 3}, {"time_ms": 0}, {"cursor": cursor}):
        assert values(api.records(topic="trimmed", limit=4, **start)) == written[31:], start
    assert values(api.records(topic="trimmed", limit=4, direction="backward")) == written[31:][::-1]


def test_a_tail_follows_a_topic_that_is_created_again(api):
    def write(*texts):
        api.post("/records/produce", topic="again", records=[{"value": {"text": t}} for t in texts])

    write("old", "old")
    tail = Tail(api, filter="again/#")
    api.post("/topics/delete", name="again")
    write("1", "2", "3")
    assert values(tail.expect(3)) == [b"1", b"2", b"3"]


def test_until_ends_a_read_where_the_log_ended_before(api, kafka):
    def write(topic, value):
        kafka.produce(topic, [Record(b"%d/until" % number, value) for number in range(6)])

    api.post("/topics/create", name="growing", partitions=3)
    write("growing", b"before")
    selectors = [{"topic": "growing"}, {"filter": "+/+/until"}]
    ends = [api.get("/records", **selector, limit=1)["tail"] for selector in selectors]
    write("growing", b"after")
    write("younger", b"after")
    for selector, end in zip(selectors, ends, strict=True):
        assert values(api.records(**selector, until=end, limit=2)) == [b"before"] * 6, selector
        for bad in ({"direction": "backward"}, {"wait_ms": 1}, {"until": "junk"}):
            assert api.get_status("/records", **{**selector, "until": end, **bad}) == 400, bad


def test_odd_bytes_survive(api, kafka):
    headers = (("<b>", b"\xff"), ("null", None), ("", b""), ("<b>", b"again"))
    payloads = [None, b"", b"\0\x1b[2J", bytes(range(256)), "<script>ü\u202e\n".encode()]
    kafka.produce("odd", [Record(payload, payload, headers) for payload in payloads])
    assert_reads(api, consumed(kafka, "odd"), [2], topic="odd")
    shown = [one["value"] and sorted(one["value"].keys() & {"text", "base64"}) for one in api.records(topic="odd")]
    assert shown == [None, ["text"], ["base64"], ["base64"], ["text"]]


def test_large_values_are_whole_or_cut_as_asked(broker, api):
    written = [random.Random(number).randbytes(1_000_000) for number in range(11)] + ["ü".encode() * 500_000]
    tier.produce(broker, "large", written, **{"message.max.bytes": 2_000_000})
    assert values(api.records(topic="large")) == written
    assert values(api.records(topic="large", direction="backward")) == written[::-1]
    for offset in (0, 11):
        (one,) = api.get("/records", topic="large", partition=0, offset=offset, limit=1, bytes_max=101)["items"]
        assert (one["value"]["bytes"], one["value"]["truncated"]) == (1_000_000, True)
        assert to_bytes(one["value"]) == written[offset][: 100 if offset else 101]
    assert one["value"]["text"] == "ü" * 50


def test_keys_and_headers_are_cut_too(api, kafka):
    kafka.produce("wide", [Record(b"k" * 9, b"four", (("header", b"value"),) * 1001)])
    (one,) = api.get("/records", topic="wide", bytes_max=4)["items"]
    view = one["kafka"]
    assert one["value"] == {"text": "four", "bytes": 4, "truncated": False}
    assert view["key"] == {"text": "kkkk", "bytes": 9, "truncated": True}
    assert (view["header_count"], len(view["headers"])) == (1001, 1000)
    assert [part["text"] for part in view["headers"][0]] == ["head", "valu"]


def test_a_record_has_both_views(api, kafka, devices):
    fields = {"content_type": "text/plain", "response_topic": "r/1", "payload_format": 1}
    devices().start().publish("both/a", b"1", 2, True, user=(("by", "ann"),), correlation=b"\0", expiry=600, **fields)
    kafka.produce("both", [Record(b"b", b"2", (("content-type", b"text/csv"), ("h", b"v")))])
    published, produced = items = api.records(filter="both/+")
    assert items == api.records(topic="both") and as_kafka(items) == consumed(kafka, "both")
    assert [one["source"] for one in items] == ["mqtt", "kafka"]
    more = {"expiry_seconds": 600, "correlation_data": {"base64": "AA=="}, "user_properties": [["by", "ann"]]}
    assert published["mqtt"] == {"topic": "both/a", "qos": 2, "retain": True, "properties": fields | more}
    view, properties = produced["mqtt"], produced["mqtt"]["properties"]
    assert (view["topic"], view["qos"], view["retain"]) == ("both/b", 1, False)
    assert (properties["content_type"], properties["user_properties"]) == ("text/csv", [["h", "v"]])


def test_a_filter_gives_what_its_subscriber_got(api, kafka, devices):
    api.post("/mqtt/routes/add", filter="site/{s}/{d}", topic="telemetry", key="{d}", partitions=3)
    filters = ["site/#", "site/+/pump", "+/berlin/#", "/+/x", "küche/#", "$aws/#", "telemetry/#", "+/+/x"]
    subscribers = {one: devices().start() for one in filters}
    for one, subscriber in subscribers.items():
        subscriber.subscribe(one)
    names = ["site", "site/berlin", "site/berlin/pump", "site/rome/pump", "site/rome/x", "site/berlin/pump/rpm"]
    names += ["/berlin/x", "küche/berlin", "_own/a/x", "$aws/berlin/x"]
    publisher = devices().start()
    for name in names:
        publisher.publish(name, name.encode())
    kafka.produce("telemetry", [Record(b"site/oslo/pump", b"by key"), Record(b"plain", b"by default")])
    stored = {}
    for (one, subscriber), count in zip(subscribers.items(), [7, 3, 5, 1, 1, 1, 1, 3], strict=True):
        got = sorted((message.topic, message.payload) for message in subscriber.expect(count))
        for direction in ("forward", "backward"):
            items = api.records(filter=one, limit=2, direction=direction)
            assert sorted((item["mqtt"]["topic"], to_bytes(item["value"])) for item in items) == got, one
            stored |= {item["mqtt"]["topic"]: item["topic"] for item in items}
    assert [stored[name] for name in ("site", "site/rome/x", "/berlin/x")] == ["site", "telemetry", "mqtt.messages"]
    assert not any(one["topic"].startswith("__") for one in api.records(filter="+/+/+"))


def test_a_waiting_tail_sees_new_topics_and_nothing_old(api, devices):
    publisher = devices().start()
    publisher.publish("known/live", b"old")
    tail = Tail(api, filter="+/live")
    assert tail.read(50) == []
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(tail.expect, 3)
        for name in ("unborn/live", "known/other", "known/live", "/live"):
            publisher.publish(name, name.encode())
    assert sorted(values(waiting.result())) == [b"/live", b"known/live", b"unborn/live"]
    assert tail.read() == []


def test_a_tail_gets_each_record_once_while_it_is_written(broker, api, kafka):
    tier.create_topic(broker, "busy", 3, SMALL_SEGMENTS)
    tail = Tail(api, topic="busy", limit=7)
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(tail.expect, 100)
        for first in range(0, 100, 10):
            kafka.produce("busy", [Record(value[:9], value) for value in tier.numbered(10, first)])
    assert as_kafka(waiting.result()) == consumed(kafka, "busy")


@pytest.mark.parametrize(
    "change",
    [
        {"filter": "a/#"},
        *({"topic": None, "filter": bad} for bad in ("", "a/#/b", "a+", "a\0")),
        {"topic": None, "filter": "a/#", "partition": 0},
        {"partition": "first"},
        {"direction": "up"},
        {"from": "middle"},
        {"from": "latest", "offset": 1},
        {"offset": 1, "time_ms": 1},
        {"offset": "1.5"},
        {"offset": 2**63},
        {"wait_ms": 30_001},
        {"wait_ms": 10, "direction": "backward"},
        {"bytes_max": -1},
    ],
    ids=str,
)
def test_bad_parameters_are_rejected(api, mixed, change):
    assert api.get_status("/records", **{"topic": "mixed", **change}) == 400


def test_what_does_not_exist_and_misused_cursors_are_rejected(api, mixed):
    assert api.get_status("/records", topic="absent") == 404
    assert api.get_status("/records", topic="mixed", partition=3) == 404
    cursor = api.get("/records", topic="mixed", limit=1)["next"]
    for change in ({"offset": 0}, {"direction": "backward"}, {"cursor": cursor[: len(cursor) // 2]}):
        assert api.get_status("/records", **{"topic": "mixed", "cursor": cursor, **change}) == 400, change


@pytest.mark.parametrize("filter", ["$SYS/#", "$replay/15m/sensors/#", "$share/g/sensors/#"])
def test_a_filter_of_what_is_not_stored_is_rejected(api, filter):
    assert api.get_status("/records", filter=filter) == 400
