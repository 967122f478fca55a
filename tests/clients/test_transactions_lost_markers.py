"""A power cut takes the marker of one of a transaction's two partitions."""

import os

from confluent_kafka.admin import AdminClient, NewTopic

from harness.transactional import LIMIT_S, Librdkafka, expect
from harness.wait import let_pass, until

TORN = "mainstem_transaction_torn_timestamp_seconds"


def test_leader_ends_the_transaction_as_its_coordinator_did_or_names_it(make_broker):
    node = make_broker("lost-markers", restartable=True)
    admin = AdminClient({**node.librdkafka(), "log_level": 0})
    names = ("whole", "continued", "aborted", "torn")
    for future in admin.create_topics([NewTopic(name, 2, config={"mainstem.flush": "os"}) for name in names]).values():
        future.result(LIMIT_S)
    producers, sizes, committed = {}, {}, {}
    for name in names:
        producer = producers[name] = Librdkafka(node.bootstrap, name)
        records = [(0, f"debit of {name}"), (1, f"credit of {name}")]
        producer.write(name, records)
        files = node.data_dir.glob("log/partitions/*/*/*.log")
        (segment,) = [path for path in files if f"credit of {name}".encode() in path.read_bytes()]
        sizes[segment] = segment.stat().st_size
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
    node.kill()
    for segment, size in sizes.items():
        os.truncate(segment, size)
    (node.data_dir / "life.json").unlink()
    node.start()

    # The next transaction's outcome is not the hanging one's.
    producers["aborted"].write("aborted", [(1, "next")])
    producers["aborted"].commit()
    committed["aborted"] = [(1, "next")]
    producers["continued"].write("continued", [(1, "next")])
    producers["continued"].abort()
    until(lambda: node.metric(TORN, transactional_id="torn", partition="torn-1"), "the torn transaction", LIMIT_S)
    for name in names:
        expect(node.bootstrap, name, 2, committed[name])
    assert node.metric(TORN) == node.metric(TORN, transactional_id="torn")
