"""Authorization of the transaction APIs, in every version: each grant opens exactly what it should."""

from differential.cases.transactor import Transactor
from differential.codec import api_name
from differential.session import Session
from harness.kafka_connection import errors
from harness.wait import until

TOPIC_DENIED, GROUP_DENIED, CLUSTER_DENIED, ID_DENIED = DENIALS = 29, 30, 31, 53
ANONYMOUS = "User:ANONYMOUS"


def requests(p, topic_id):
    """API -> a request for the transactional id, group and topic `x`, and its denials as grants are added."""
    partitions = [{"name": "x", "partition_indexes": [0]}]
    marker = {"producer_id": 10**12, "topics": partitions}
    produce = p.produce("x")
    produce["topic_data"][0]["topic_id"] = topic_id
    stale = {"producer_epoch": 999}
    return {
        "FindCoordinator": ({"key_type": 1, "key": "x", "coordinator_keys": ["x"]}, [ID_DENIED]),
        "DescribeTransactions": ({"transactional_ids": ["x"]}, [ID_DENIED]),
        "InitProducerId": (p.init_producer_id(transaction_timeout_ms=0), [ID_DENIED] * 2),
        "EndTxn": (p.identity(**stale), [ID_DENIED] * 2),
        "AddOffsetsToTxn": (p.identity(group_id="x", **stale), [ID_DENIED] * 2 + [GROUP_DENIED]),
        "TxnOffsetCommit": (p.txn_offset_commit("x", "x", **stale), [ID_DENIED] * 2 + [GROUP_DENIED, TOPIC_DENIED]),
        "DescribeProducers": ({"topics": partitions}, [TOPIC_DENIED] * 4),
        "AddPartitionsToTxn": (p.add_partitions("x"), [ID_DENIED] * 2 + [TOPIC_DENIED] * 3),
        "Produce": (produce, [ID_DENIED] * 2 + [TOPIC_DENIED] * 3),
        "WriteTxnMarkers": ({"markers": [marker]}, [CLUSTER_DENIED] * 6),
    }


GRANTS = (
    ("describe", "--transactional-id", "x"),
    ("write", "--transactional-id", "x"),
    ("read", "--group", "x"),
    ("read", "--topic", "x"),
    ("write", "--topic", "x"),
    ("alter", "--cluster"),
    ("cluster-action", "--cluster"),
)


def test_each_api_needs_what_kafka_demands(secured):
    wire = Session(secured.ports["anonymous"])
    setup = (("all", "--topic", "x"), ("write", "--transactional-id", "x"))
    for grant in setup:
        secured.allow(ANONYMOUS, *grant)
    topic_id = wire.topic("x")
    producer = Transactor(wire, "x")
    until(lambda: not errors(wire.call("ListTransactions v0")), "all transactional ids are loaded")
    for grant in setup:
        secured.revoke(ANONYMOUS, *grant)
    advertised = {api_name(api["api_key"]): api for api in wire.call("ApiVersions v0")["api_keys"]}

    for granted in range(len(GRANTS) + 1):
        if granted:
            secured.allow(ANONYMOUS, *GRANTS[granted - 1])
        for api, (fields, denied) in requests(producer, topic_id).items():
            oldest = {"Produce": 3, "FindCoordinator": 1}.get(api, advertised[api]["min_version"])
            for version in range(oldest, advertised[api]["max_version"] + 1):
                found = errors(wire.call(f"{api} v{version}", **fields)) & set(DENIALS)
                # From version 4 on, the API is for brokers.
                expected = [CLUSTER_DENIED] * 7 if api == "AddPartitionsToTxn" and version >= 4 else denied
                assert found == set(expected[granted : granted + 1]), f"{api} v{version} after {GRANTS[:granted]}"
        assert len(wire.call("ListTransactions v2")["transaction_states"]) == min(granted, 1)
        # A denied partition must not be added, not even by Produce.
        assert granted == 0 or producer.state() == ("Ongoing" if granted >= 5 else "Empty")
