"""A Fetch that reads many partitions from their files fills its byte limits in the order of the request."""

from differential.batches import Record, batch
from differential.cases.shapes import write
from differential.session import Session
from harness.kafka_connection import KafkaConnection
from harness.wait import until

RESTARTABLE = True
# More partitions with a backlog than are read at a time, among empty and short ones.
BATCH_COUNTS = [0, 4, 4, 1, 0, 2, 4, 4, 4, 2, 4, 4, 4, 4, 0, 4]
INDEXES = range(len(BATCH_COUNTS))
BATCHES = [batch(Record(value=bytes([index]) * 40_000)) for index in INDEXES]
SIZE = len(BATCHES[0])
# The base offset, length and leader epoch; the broker sets the first and the last.
PREFIX_BYTES = 16


def expected_counts(max_bytes, partition_max_bytes):
    """KIP-74: whole batches within both limits, and the first one whatever its size."""
    counts = []
    for stored in BATCH_COUNTS:
        fitting = max(0, min(partition_max_bytes, max_bytes - sum(counts) * SIZE)) // SIZE
        counts.append(min(stored, fitting if any(counts) else max(fitting, 1)))
    return counts


def test_each_partition_gets_what_those_before_it_have_left(broker):
    session = Session(broker.ports["kafka"])
    session.topic("wide", len(BATCH_COUNTS))
    for index, count in enumerate(BATCH_COUNTS):
        write(session, "wide", *[BATCHES[index]] * count, partition=index)
    # Empties the tail cache.
    broker.restart()
    with KafkaConnection(broker.ports["kafka"]) as connection:
        for limit in (1, 3 * SIZE + 100, 1 << 20):
            partitions = [{"partition": n, "fetch_offset": 0, "partition_max_bytes": limit} for n in INDEXES]
            topics = [{"topic": "wide", "partitions": partitions}]
            for max_bytes in (1, 5 * SIZE, 14 * SIZE - 1, 30 * SIZE, 50 << 20):

                def served(topics=topics, max_bytes=max_bytes):
                    response = connection.call("Fetch v12", topics=topics, max_bytes=max_bytes, max_wait_ms=0)
                    found = response["responses"][0]["partitions"]
                    return None if any(partition["error_code"] for partition in found) else found

                found = until(served, "every partition is led")
                for partition, count, data in zip(found, expected_counts(max_bytes, limit), BATCHES, strict=True):
                    records = partition["records"] or b""
                    bodies = [records[at + PREFIX_BYTES : at + SIZE] for at in range(0, len(records), SIZE)]
                    assert bodies == [data[PREFIX_BYTES:]] * count, (limit, max_bytes, partition["partition_index"])
