"""One Kafka client cannot starve the others. These tests assert progress and limits, never speed."""

import socket
import struct
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import pytest

from differential import batches
from differential.batches import Record, batch
from differential.cases.shapes import position, records, write
from differential.session import Session, request
from harness.transactional import Librdkafka
from harness.wait import until

POOL_BYTES = 1 << 20
SETTINGS = {"queued.max.request.bytes": str(POOL_BYTES), "mainstem.flush": "os"}
PARKED, WAKEUPS = "mainstem_kafka_parked_fetches", "mainstem_kafka_fetch_wakeups_total"
# Longer than a Session waits for a response.
WAIT_MS = 60_000
FETCHES, APPENDS = 200, 50


@pytest.fixture
def k(broker) -> Iterator[Session]:
    yield Session(broker.ports["kafka"])
    until(lambda: broker.metric(PARKED) == 0, "the end of every fetch")


def park(broker, k, count, min_bytes, **fields):
    pending = [k.send("Fetch v12", max_wait_ms=WAIT_MS, min_bytes=min_bytes, **fields) for _ in range(count)]
    until(lambda: broker.metric(PARKED) == count, f"{count} parked fetches")
    return pending


def partitions(pending):
    return [partition for topic in pending.response()["responses"] for partition in topic["partitions"]]


def fetched(pending):
    """The number of batches in the response."""
    return sum(len(batches.read(partition["records"])) for partition in partitions(pending))


def of_partitions(topic, count):
    wanted = [{"partition": index, "partition_max_bytes": 1 << 20} for index in range(count)]
    return {"topics": [{"topic": topic, "partitions": wanted}]}


def assert_small_client_works(k, topic):
    k.topic(topic)
    write(k, topic, batch())
    assert fetched(k.send("Fetch v12", max_wait_ms=WAIT_MS, min_bytes=1, **position(topic))) == 1


def test_appends_do_not_wake_fetches_that_wait_for_more(broker, k):
    k.topic("trickle")
    before = broker.metric(WAKEUPS)
    pending = park(broker, k, FETCHES, 50_000, **position("trickle"))
    write(k, "trickle", *[batch()] * APPENDS, batch(Record(value=bytes(50_000))))
    assert {fetched(fetch) for fetch in pending} == {APPENDS + 1}
    assert broker.metric(WAKEUPS) - before <= 4 * FETCHES


def test_appends_to_an_open_transaction_do_not_wake_read_committed_fetches(broker, k):
    k.topic("open")
    before = broker.metric(WAKEUPS)
    pending = park(broker, k, FETCHES, 1, isolation_level=1, **position("open"))
    producer = Librdkafka(broker.bootstrap, "open")
    producer.write("open", [(0, "first")])
    write(k, "open", *[batch()] * APPENDS)
    producer.commit()
    assert {fetched(fetch) for fetch in pending} == {APPENDS + 2}
    assert broker.metric(WAKEUPS) - before <= 4 * FETCHES


@pytest.mark.parametrize("written", [(0, 1, 2, 3), (2, 2, 2, 2), (3, 0, 3, 3)])
def test_a_fetch_ends_when_its_partitions_together_have_enough(broker, k, written):
    topic, one = "spread-" + "".join(map(str, written)), batch(Record(value=bytes(10_000)))
    k.topic(topic, 4)
    (pending,) = park(broker, k, 1, 4 * len(one), **of_partitions(topic, 4))
    for partition in written:
        write(k, topic, one, partition=partition)
    assert fetched(pending) == 4


def test_a_fetch_that_has_too_little_notices_a_deleted_topic(broker, k):
    k.topic("doomed")
    before = broker.metric(WAKEUPS)
    (pending,) = park(broker, k, 1, 100_000, **position("doomed"))
    write(k, "doomed", batch())
    until(lambda: broker.metric(WAKEUPS) > before, "a wake-up")
    k.call("DeleteTopics v5", topic_names=["doomed"], timeout_ms=WAIT_MS)
    assert [partition["error_code"] for partition in partitions(pending)] == [3]


def test_parked_fetches_hold_no_memory_for_records(broker, k):
    k.topic("held")
    one = batch(Record(value=bytes(POOL_BYTES // 16)))
    write(k, "held", *[one] * 8)
    pending = park(broker, k, 4, 9 * len(one), **position("held"))
    assert fetched(k.send("Fetch v12", **position("held"))) == 8
    write(k, "held", one)
    # They compete for the memory once they are woken, and each gets at least one batch.
    assert all(fetched(fetch) for fetch in pending)


def test_large_fetches_park_in_half_of_the_request_memory_and_the_rest_are_answered(broker, k):
    k.topic("wide")
    padded = position("wide") | {"rack_id": "r" * 30_000, "forgotten_topics_data": [{"topic": "t" * 30_000}] * 3}
    answered = broker.metric("mainstem_kafka_request_seconds_count", api="Fetch")
    pending = [k.send("Fetch v12", max_wait_ms=WAIT_MS, min_bytes=1, **padded) for _ in range(20)]

    def are_settled():
        count = broker.metric("mainstem_kafka_request_seconds_count", api="Fetch")
        return count - answered + broker.metric(PARKED) == len(pending)

    until(are_settled, "each fetch to be parked or answered")
    parked = broker.metric(PARKED)
    write(k, "wide", batch(Record(value=bytes(POOL_BYTES // 4))))
    # Each has 120,000 bytes, of which 64 KiB are its connection's own.
    assert 1 <= parked <= POOL_BYTES // 2 // 54_000
    assert sum(fetched(fetch) for fetch in pending) == parked


def test_small_requests_pass_while_unfinished_ones_hold_all_request_memory(broker, k):
    with ExitStack() as streams:
        for _ in range(4):
            stream = streams.enter_context(socket.create_connection(("127.0.0.1", k.port), 0.3))
            # Until the broker stops reading, or has all but the last byte.
            try:
                stream.sendall(struct.pack(">i", 8 * POOL_BYTES + 1) + bytes(8 * POOL_BYTES))
            except TimeoutError:
                continue
        assert_small_client_works(k, "beside-unfinished")


@contextmanager
def unread_response(broker, k, topic):
    """It holds all memory for records."""
    k.topic(topic, configs={"max.message.bytes": "16000000"})
    write(k, topic, batch(Record(value=bytes(15_000_000))))
    before = broker.metric("mainstem_kafka_request_seconds_count", api="Fetch")
    unread = k.send("Fetch v12", **position(topic, partition_max_bytes=16_000_000))
    until(lambda: broker.metric("mainstem_kafka_request_seconds_count", api="Fetch") > before, "the response")
    with unread.connection:
        yield
        assert fetched(unread) == 1


@pytest.mark.long
def test_consumers_go_on_while_unread_responses_hold_all_memory_for_records(broker, k):
    with unread_response(broker, k, "unread"):
        assert_small_client_works(k, "beside-unread")


@pytest.mark.long
def test_a_fetch_that_gets_no_memory_for_records_still_waits_for_its_min_bytes(broker, k):
    k.topic("short")
    one = batch(Record(value=bytes(POOL_BYTES // 16)))
    write(k, "short", one, one)
    with unread_response(broker, k, "beside-short"):
        (pending,) = park(broker, k, 1, 3 * len(one), **position("short"))
        write(k, "short", one)
        assert fetched(pending) == 1


def test_pipelined_large_and_compressed_batches_keep_their_order(broker, k):
    k.topic("bulk", configs={"max.message.bytes": "16000000"})
    large = Record(value=bytes(3_000_000))
    kinds = [batch(large), batch(), batch(large, compression="gzip"), batch(compression="gzip")]
    codec = request("Produce v9")
    frames = [codec.request(1, "bulk", records("bulk", data)) for data in kinds] * 10
    with socket.create_connection(("127.0.0.1", k.port), 40) as stream, stream.makefile("rb") as responses:
        stream.sendall(b"".join(struct.pack(">i", len(frame)) + frame for frame in frames))
        for offset in range(len(frames)):
            response = codec.response(responses.read(int.from_bytes(responses.read(4))))
            (answer,) = response["responses"][0]["partition_responses"]
            assert (answer["error_code"], answer["base_offset"]) == (0, offset)
