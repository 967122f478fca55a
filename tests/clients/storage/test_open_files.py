"""The log keeps to its number of open files, and outlasts a lack of descriptors."""

import resource
from contextlib import suppress
from pathlib import Path

from confluent_kafka import Producer

from harness.tier import LIMIT_S, consume, create_topic, numbered
from harness.wait import until

# A failure of the disk is declared after about 2 s of errors.
SHORTAGE_S = 3


def open_segments(node):
    count = 0
    for descriptor in Path(f"/proc/{node.process.pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            count += descriptor.readlink().match("partitions/*/*/*.log")
    return count


def test_busy_partitions_keep_to_the_number_of_open_files(make_broker):
    node = make_broker("few-files", {"mainstem.open.files.max": 64}, restartable=True)
    create_topic(node, "wide", partitions=120, config={})
    producer = Producer({**node.librdkafka(), "enable.idempotence": True})
    errors = []
    values = numbered(4, size=20)
    for value in values:
        for partition in range(120):
            producer.produce("wide", value, partition=partition, on_delivery=lambda error, _: errors.append(error))
        assert producer.flush(LIMIT_S) == 0
        assert 0 < open_segments(node) <= 64
    assert not any(errors)
    node.kill()
    node.start()
    assert consume(node, "wide", len(values), partition=119) == values
    node.stop()


def test_a_lack_of_descriptors_delays_a_roll_and_is_no_disk_fault(make_broker):
    node = make_broker("no-descriptors", restartable=True)
    create_topic(node, "t", config={"segment.bytes": "1048576"})
    producer = Producer({**node.librdkafka(), "enable.idempotence": True, "batch.size": 100_000})
    errors = []
    values = numbered(2500)
    producer.produce("t", values[0])
    assert producer.flush(LIMIT_S) == 0

    limit = resource.prlimit(node.process.pid, resource.RLIMIT_NOFILE)
    resource.prlimit(node.process.pid, resource.RLIMIT_NOFILE, (3, limit[1]))
    try:
        for value in values[1:]:
            producer.produce("t", value, on_delivery=lambda error, _: errors.append(error))
        assert producer.flush(SHORTAGE_S) > 0
        # On a busy machine, the node may not have filled its first segment yet.
        until(lambda: "out of file descriptors" in node.log_tail(1000), "the log lacks a descriptor", LIMIT_S)
    finally:
        resource.prlimit(node.process.pid, resource.RLIMIT_NOFILE, limit)

    assert producer.flush(LIMIT_S) == 0
    assert not any(errors)
    assert consume(node, "t", len(values)) == values
    assert node.metric("mainstem_log_disk_fault") == 0
    assert " ERROR " not in node.log_tail(1000)
    node.stop()
