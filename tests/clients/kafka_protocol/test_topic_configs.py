"""Topic configs decide what is stored: the codec, the size of a batch, and its timestamps."""

import random
import time

import pytest
from kafka.record.default_records import DefaultRecordBatch, DefaultRecordBatchBuilder

from harness.admin_wire import BROKER, DELETE, TOPIC, Wire
from harness.kafka_clients import Confluent, Java
from released.wire import init_producer_id

RESTARTABLE = True
CODECS = {"uncompressed": 0, "gzip": 1, "snappy": 2, "lz4": 3, "zstd": 4}
MQTT_BATCH = 1 << 14
MESSAGE_TOO_LARGE, INVALID_TIMESTAMP, OUT_OF_ORDER_SEQUENCE_NUMBER = 10, 32, 45
TEXT = b"".join(b'{"device":%d,"temperature":%d}' % (n * 7 % 97, n * n % 311) for n in range(5000))


@pytest.fixture
def wire(broker):
    return Wire(broker.bootstrap)


def create(wire, name, configs):
    (outcome,) = wire.create_topics({name: 1}, configs)
    assert outcome.code == 0, outcome
    return name


def batch(values, codec=0, timestamps=None, producer=(-1, -1), sequence=-1):
    builder = DefaultRecordBatchBuilder(2, codec, False, *producer, sequence, 1 << 30)
    for offset, value in enumerate(values):
        builder.append(offset, timestamps[offset] if timestamps else None, b"k", value, [("h", b"1")])
    return bytes(builder.build())


def attributes(stored):
    return int.from_bytes(stored[21:23])


def values(stored):
    return [record.value for one in stored for record in DefaultRecordBatch(one)]


@pytest.mark.parametrize("name", CODECS)
def test_batches_are_stored_in_the_topics_codec_and_stay_idempotent(broker, wire, name):
    topic = create(wire, f"kafka-{name}", {"compression.type": name})
    producer = init_producer_id(broker.bootstrap)
    sent = [batch([TEXT, b"x"], codec, producer=producer, sequence=2 * codec) for codec in CODECS.values()]
    for _ in ("first", "repeated"):
        assert [wire.produce(topic, one)[1] for one in sent] == [0, 2, 4, 6, 8]
    skipping = batch([TEXT], producer=producer, sequence=11)
    assert wire.produce(topic, skipping)[0].code == OUT_OF_ORDER_SEQUENCE_NUMBER
    stored = wire.fetch(topic)
    assert [attributes(one) for one in stored] == [CODECS[name]] * 5
    assert [one[23:61] for one in stored] == [one[23:61] for one in sent], "timestamps, producer and sequence"
    assert stored[CODECS[name]][16:] == sent[CODECS[name]][16:], "a batch in the topic's codec is not touched"
    assert values(stored) == [TEXT, b"x"] * 5


def test_levels_are_applied_and_clients_read_the_result(broker, wire):
    topics = []
    for codec, weak, strong in [("gzip", 1, 9), ("lz4", 9, 17), ("zstd", -5, 19)]:
        sizes = []
        for level in (weak, strong):
            configs = {"compression.type": codec, f"compression.{codec}.level": str(level)}
            topics.append(create(wire, f"level-{codec}-{level}", configs))
            assert wire.produce(topics[-1], batch([TEXT]))[0].code == 0
            sizes.append(len(wire.fetch(topics[-1])[0]))
        assert sizes[1] < sizes[0], codec
    for kind in (Confluent, Java):
        client = kind(broker, broker.directory)
        try:
            read = client.consume(topics)
        finally:
            client.close()
        assert [[record.value for record in read[topic]] for topic in topics] == [[TEXT]] * 6, client.name


def test_mqtt_publishes_are_compressed_and_keep_qos_and_retain(broker, wire, devices):
    topics = [create(wire, f"mqtt-{name}", {"compression.type": name}) for name in CODECS]
    filters = [f"{topic}/#" for topic in topics]
    live = devices().start()
    live.subscribe(*filters, retainAsPublished=True)
    publisher = devices().start()
    flags = [(0, False), (1, True), (2, False)]
    sent = [(f"{topic}/{qos}", TEXT, qos, retain) for topic in topics for qos, retain in flags]
    for message in sent:
        assert publisher.publish(*message) == 0
    assert sorted((m.topic, m.payload, m.qos, m.retain) for m in live.expect(15)) == sorted(sent)
    live.stop()
    publisher.stop()
    broker.restart()
    for topic, codec in zip(topics, CODECS.values(), strict=True):
        stored = wire.fetch(topic)
        assert {attributes(one) for one in stored} == {MQTT_BATCH | codec}
        assert values(stored) == [TEXT] * 3
    late = devices().start()
    late.subscribe(*filters)
    assert sorted(message.topic for message in late.expect(5)) == sorted(f"{topic}/1" for topic in topics)


def test_a_brokers_compression_type_applies_to_open_partitions(wire, devices):
    topic = create(wire, "by-broker", {})
    publisher = devices().start()
    assert wire.alter(BROKER, "1", "compression.type", "zstd").code == 0
    for _ in ("set", "deleted"):
        assert publisher.publish(topic, TEXT) == 0
        assert wire.produce(topic, batch([TEXT]))[0].code == 0
        assert wire.alter(BROKER, "1", "compression.type", None, DELETE).code == 0
    assert [attributes(one) for one in wire.fetch(topic)] == [MQTT_BATCH | 4, 4, MQTT_BATCH, 0]


def test_max_message_bytes_holds_before_and_after_recompression(wire):
    plain, small = batch([b"a" * 100_000]), batch([b"a" * 100_000], CODECS["gzip"])
    for codec, sent, code in [
        ("uncompressed", small, MESSAGE_TOO_LARGE),
        ("snappy", small, MESSAGE_TOO_LARGE),
        ("zstd", plain, MESSAGE_TOO_LARGE),
        ("lz4", small, 0),
    ]:
        topic = create(wire, f"size-{codec}", {"compression.type": codec, "max.message.bytes": "1000"})
        outcome, _ = wire.produce(topic, sent)
        assert outcome.code == code, codec
        assert code == 0 or "max.message.bytes (1000)" in outcome.message


def test_hard_limit_of_a_batch_is_enforced_and_named(wire):
    topic = create(wire, "huge", {"max.message.bytes": "2147483647"})
    assert wire.produce(topic, batch([random.Random(1).randbytes(3 << 20)]))[0].code == 0
    # The size is checked before the checksum, which would take Python half a minute.
    small, size = batch([b"v"]), 16_773_121
    outcome, _ = wire.produce(topic, (small[:8] + (size - 12).to_bytes(4, "big") + small[12:]).ljust(size, b"\0"))
    assert outcome.code == MESSAGE_TOO_LARGE and "hard limit of 16773120 bytes" in outcome.message


def test_records_without_a_timestamp_have_no_age(wire):
    topic = create(wire, "ageless", {"message.timestamp.before.max.ms": "3600000"})
    now = int(time.time() * 1000)
    for timestamps, code in [([-1], 0), ([-1, now], 0), ([-1, 5], INVALID_TIMESTAMP), ([-2], INVALID_TIMESTAMP)]:
        sent = batch([b"v"] * len(timestamps), timestamps=timestamps)
        assert wire.produce(topic, sent)[0].code == code, timestamps


def test_internal_segment_bytes_is_described_only_where_it_is_set(wire):
    key = "internal.segment.bytes"
    assert key not in wire.describe(TOPIC, create(wire, "usual", {}))
    assert wire.describe(TOPIC, create(wire, "tiny", {key: "1"}))[key].value == "1"
