"""A power cut takes the marker or the records of one of a transaction's two partitions."""

import os

import pytest
from confluent_kafka import KafkaException
from confluent_kafka.admin import AdminClient, NewTopic

from harness.transactional import LIMIT_S, Librdkafka, expect
from harness.wait import let_pass, until

TORN = "mainstem_transaction_torn_timestamp_seconds"


def create(node, names, partitions=2):
    admin = AdminClient({**node.librdkafka(), "log_level": 0})
    topics = [NewTopic(name, partitions, config={"mainstem.flush": "os"}) for name in names]
    for future in admin.create_topics(topics).values():
        future.result(LIMIT_S)


def size_with(node, text):
    """The segment file that holds the text, and its size."""
    files = node.data_dir.glob("log/partitions/*/*/*.log")
    (segment,) = [path for path in files if text.encode() in path.read_bytes()]
    return {segment: segment.stat().st_size}


def cut_power(node, sizes):
    node.kill()
    for segment, size in sizes.items():
        os.truncate(segment, size)
    (node.data_dir / "life.json").unlink()
    node.start()


def test_open_transaction_cannot_commit_without_its_records(make_broker):
    node = make_broker("lost-records", restartable=True)
    create(node, ["t"])
    producer = Librdkafka(node.bootstrap, "t")
    producer.write("t", [(0, "the debit"), (1, "the first credit")])
    sizes = size_with(node, "the first credit")
    producer.send("t", [(1, "the lost credit")])
    cut_power(node, sizes)
    with pytest.raises(KafkaException) as failure:
        producer.commit()
    assert failure.value.args[0].txn_requires_abort()
    producer.abort()
    producer.write("t", [(0, "next")])
    producer.commit()
    expect(node.bootstrap, "t", 2, [(0, "next")])
    assert not node.metric(TORN)


def test_leader_ends_the_transaction_as_its_coordinator_did_or_names_it(make_broker):
    node = make_broker("lost-markers", restartable=True)
    names = ("whole", "continued", "aborted", "torn")
    create(node, names)
    producers, sizes, committed = {}, {}, {}
    for name in names:
        producer = producers[name] = Librdkafka(node.bootstrap, name)
        records = [(0, f"debit of {name}"), (1, f"credit of {name}")]
        producer.write(name, records)
        sizes |= size_with(node, f"credit of {name}")
        if name == "torn":
            producer.send(name, [(1, "lost with the marker")])
        end = producer.abort if name == "aborted" else producer.commit
        end()
        committed[name] = {"aborted": [], "torn": records[:1]}.get(name, records)
    # Applications restart too, which must not make the coordinator forget.
    for name in ("whole", "torn"):
        Librdkafka(node.bootstrap, name)
    node.wait_metric(0, "mainstem_transactions_open")
    let_pass(1, "a completed transaction is stored after 100 ms")
    cut_power(node, sizes)

    # The next transaction's outcome is not the hanging one's.
    producers["aborted"].write("aborted", [(1, "next")])
    producers["aborted"].commit()
    committed["aborted"] = [(1, "next")]
    producers["continued"].write("continued", [(1, "next")])
    producers["continued"].abort()
    until(lambda: node.metric(TORN, transactional_id="torn", partition="torn-1"), "the torn transaction", LIMIT_S)
    for name in names:
        expect(node.bootstrap, name, 2, committed[name])
    assert not any(node.metric(TORN, transactional_id=name) for name in ("whole", "continued", "aborted"))


def test_hanging_transaction_whose_outcome_is_forgotten_does_not_share_the_next_one(make_broker):
    node = make_broker("forgotten-outcome", restartable=True)
    create(node, ["t"], 1)
    create(node, ["wide"], 65)
    producer = Librdkafka(node.bootstrap, "t")
    producer.write("t", [(0, "the aborted record")])
    sizes = size_with(node, "the aborted record")
    producer.abort()
    # So many partitions displace the earlier outcome, and the second transaction stores that.
    for count in (65, 1):
        producer.write("wide", [(index, "filler") for index in range(count)])
        producer.commit()
    node.wait_metric(0, "mainstem_transactions_open")
    cut_power(node, sizes)
    producer.write("t", [(0, "next")])
    producer.commit()
    expect(node.bootstrap, "t", 1, [(0, "next")])
    until(lambda: node.metric(TORN, transactional_id="t", partition="t-0"), "the unknown outcome", LIMIT_S)


@pytest.mark.long
def test_coordinator_names_a_commit_that_a_partition_has_lost_with_its_marker(make_broker):
    node = make_broker("lost-commit", restartable=True)
    names = ("idle", "busy", "undone")
    create(node, names)
    producers, sizes = {}, {}
    for name in names:
        producer = producers[name] = Librdkafka(node.bootstrap, name)
        producer.write(name, [(1, f"first credit of {name}")])
        producer.commit()
        producer.write(name, [(0, "debit")])
        sizes |= size_with(node, f"first credit of {name}")
        producer.send(name, [(1, "lost with the marker")])
        end = producer.abort if name == "undone" else producer.commit
        end()
        # The next epoch's record also stores how the transaction has ended.
        producers[name] = Librdkafka(node.bootstrap, name)
    cut_power(node, sizes)
    until(lambda: node.metric("mainstem_cluster_lossy_seals_total"), "the unclean recovery", LIMIT_S)

    # This outcome replaces the one that the coordinator has kept for the partition.
    producers["busy"].write("busy", [(1, "next")])
    producers["busy"].commit()
    until(lambda: node.metric(TORN, transactional_id="busy", partition="busy-1"), "the replaced commit", LIMIT_S)
    until(lambda: node.metric(TORN, transactional_id="idle", partition="idle-1"), "the latest commit", LIMIT_S)
    assert not node.metric(TORN, transactional_id="undone")
    assert not node.metric(TORN, partition="idle-0")
