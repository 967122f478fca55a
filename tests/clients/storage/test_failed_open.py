"""A partition that fails to open or to roll is reported and retried."""

from concurrent.futures import ThreadPoolExecutor

from harness.tier import LIMIT_S, consume, create_topic, numbered, produce
from harness.wait import until

VALUES = numbered(5)


def has_failed(node):
    return any(line.startswith("partition t-0") for line in node.status()["degraded"])


def test_a_partition_that_fails_to_open_is_a_disk_fault_until_it_opens(make_broker):
    node = make_broker("failed-open", restartable=True)
    create_topic(node, "t", config={})
    produce(node, "t", VALUES)
    node.stop()
    (file,) = (path for path in node.data_dir.glob("log/partitions/*/*/*.log") if VALUES[0] in path.read_bytes())
    aside = file.rename(node.directory / "aside")
    # ELOOP stands in for EIO.
    file.symlink_to(file)
    try:
        node.start()
        assert has_failed(node)
        until(lambda: node.metric("mainstem_log_disk_fault", fault="failed") == 1, "the disk has failed", LIMIT_S)
    finally:
        aside.replace(file)
    until(lambda: not has_failed(node), "the partition is open", LIMIT_S)
    assert consume(node, "t", len(VALUES)) == VALUES
    node.stop()


def test_a_partition_that_fails_to_roll_is_a_disk_fault_until_it_rolls(make_broker):
    node = make_broker("failed-roll", restartable=True)
    create_topic(node, "t", config={"segment.bytes": "1048576"})
    values = numbered(1500)
    produce(node, "t", values[:5])
    (file,) = (path for path in node.data_dir.glob("log/partitions/*/*/*.log") if values[0] in path.read_bytes())
    index = file.with_suffix(".idx.tmp")
    # ENAMETOOLONG stands in for EIO.
    index.symlink_to("x" * 300)
    with ThreadPoolExecutor(1) as pool:
        producing = pool.submit(produce, node, "t", values[5:])
        try:
            until(lambda: has_failed(node), "the roll has failed", LIMIT_S)
            until(lambda: node.metric("mainstem_log_disk_fault", fault="failed") == 1, "the disk has failed", LIMIT_S)
        finally:
            index.unlink()
        producing.result()
    until(lambda: not has_failed(node), "the partition has rolled", LIMIT_S)
    assert consume(node, "t", len(values)) == values
    node.stop()
