"""ShareFetch and ShareAcknowledge: sessions, locks, delivery counts and invalid acknowledgements."""

from ..batches import Record, batch
from ..codec import Message
from ..session import TIMEOUT_MS, Session
from .shapes import UNKNOWN_ID, write
from .share_member import (
    ACCEPT,
    ACKNOWLEDGE,
    BRIEF_MS,
    FETCH,
    GAP,
    NO_LEADER,
    NO_RECORDS,
    REJECT,
    RELEASE,
    RENEW,
    ShareMember,
    ack,
    acknowledging,
    queue,
)
from .transactor import Transactor

EXACT = 1
RENEWAL: Message = {"is_renew_ack": True, "max_wait_ms": 0, "min_bytes": 0, "max_bytes": 0, "max_records": 0}


def share_sessions(k: Session) -> None:
    topic = queue(k, "s-session", 2)
    with ShareMember(k, "s-session", topic) as a, ShareMember(k, "s-session", topic, "b") as b:
        for api in (FETCH, ACKNOWLEDGE):
            a.ask(f"{api}: no session", share_session_epoch=1)
            a.ask(f"{api}: closes no session", share_session_epoch=-1)
            for field in ("group_id", "member_id"):
                a.ask(f"{api}: empty {field}", share_session_epoch=1, **{field: ""})
            a.ask(f"{api}: null group_id", share_session_epoch=1, group_id=None)
            a.ask(f"{api}: member id of 37 characters", share_session_epoch=1, member_id="m" * 37)
        a.ask(f"{ACKNOWLEDGE}: cannot open a session", share_session_epoch=0)
        a.ask(f"{FETCH}: acknowledges as it opens a session", ack(0, 0, ACCEPT), share_session_epoch=0)
        a.ask("ShareFetch v1: opens a session")
        for api in (FETCH, ACKNOWLEDGE):
            a.ask(f"{api}: epoch ahead", ack(0, 1, ACCEPT), share_session_epoch=5)
            a.ask(f"{api}: epoch -2", ack(0, 1, ACCEPT), share_session_epoch=-2)
        a.ask("ShareAcknowledge v1: a wrong epoch has changed nothing", ack(0, 0, ACCEPT))
        a.ask(f"{ACKNOWLEDGE}: repeated epoch", ack(1, 1, ACCEPT), share_session_epoch=1)
        a.ask(f"{FETCH}: nothing new", topics=[], max_wait_ms=BRIEF_MS)
        a.ask(f"{FETCH}: nothing new in a named partition", max_wait_ms=BRIEF_MS)
        b.ask(f"{FETCH}: opens a session, all records are held", max_wait_ms=BRIEF_MS)
        a.ask(f"{ACKNOWLEDGE}: closes the session", topics=[], share_session_epoch=-1)
        a.ask(f"{FETCH}: closed session")
        b.ask(f"{FETCH}: a closed session has released its record", topics=[])
        b.connection.close()
        a.epoch = 0
        a.ask(f"{FETCH}: a closed connection has released its record")
        a.epoch = 0
        a.ask(f"{FETCH}: replaces its session", max_wait_ms=BRIEF_MS)
        a.ask(f"{ACKNOWLEDGE}: record of the replaced session", ack(1, 1, ACCEPT))
        forgotten = [{"topic_id": topic, "partitions": [0]}]
        write(k, "s-session", batch())
        a.ask(f"{FETCH}: forgets the partition", topics=[], forgotten_topics_data=forgotten, max_wait_ms=BRIEF_MS)
        a.ask(f"{FETCH}: adds the partition")
        a.ask(f"{FETCH}: acknowledges and closes", ack(2, 2, ACCEPT), share_session_epoch=-1)


def unknown_share_partitions(k: Session) -> None:
    topic = queue(k, "s-unknown", 1)
    with ShareMember(k, "s-unknown", topic) as a:
        for what, id_, partition in (("topic", UNKNOWN_ID, 0), ("partition", topic, 7)):
            a.epoch = 0
            a.ask(f"{FETCH}: unknown {what}", **acknowledging(id_, partition=partition), max_wait_ms=BRIEF_MS)
            acks = acknowledging(id_, ack(0, 0, ACCEPT), partition=partition)
            a.ask(f"{ACKNOWLEDGE}: unknown {what}", **acks)
            a.ask(f"{FETCH}: acknowledges in an unknown {what}", **acks, max_wait_ms=BRIEF_MS)
        a.epoch = 0
        a.ask(f"{FETCH}: no partitions", topics=[], max_wait_ms=BRIEF_MS)
        a.ask(f"{ACKNOWLEDGE}: partition that was never fetched", ack(0, 0, ACCEPT))
        a.ask(f"{FETCH}: unknown group", group_id="s-nobody", share_session_epoch=0, max_wait_ms=1000)
        a.ask(f"{FETCH}: unknown member", member_id="x", share_session_epoch=0)


def invalid_acknowledgements(k: Session) -> None:
    topic = queue(k, "s-wrong", 4, 4, 2)
    with ShareMember(k, "s-wrong", topic) as a, ShareMember(k, "s-wrong", topic, "b") as b:
        a.call(FETCH, max_records=4)
        b.call(FETCH, max_records=4)
        wrong = {
            "first offset after the last": [ack(2, 1, ACCEPT)],
            "overlapping ranges": [ack(0, 2, ACCEPT), ack(1, 3, ACCEPT)],
            "ranges that share an offset": [ack(0, 1, ACCEPT), ack(1, 3, ACCEPT)],
            "descending ranges": [ack(2, 3, ACCEPT), ack(0, 1, ACCEPT)],
            "no type": [ack(0, 1)],
            "too few types": [ack(0, 2, ACCEPT, ACCEPT)],
            "unknown type": [ack(0, 0, 5)],
            "negative type": [ack(0, 0, -1)],
            "renewal without the flag": [ack(0, 0, RENEW)],
            "records of another member": [ack(4, 7, ACCEPT)],
            "own records and another member's": [ack(0, 5, ACCEPT)],
            "a valid range and an invalid one": [ack(0, 1, ACCEPT), ack(4, 4, ACCEPT)],
            "records that nobody has acquired": [ack(8, 9, ACCEPT)],
            "beyond the end": [ack(100, 100, ACCEPT)],
            "up to the highest offset": [ack(0, 2**63 - 1, ACCEPT)],
        }
        for what, acks in wrong.items():
            a.ask(f"{ACKNOWLEDGE}: {what}", *acks)
        a.ask("ShareAcknowledge v1: renewal", ack(0, 0, RENEW))
        a.ask(f"{ACKNOWLEDGE}: no ranges")
        a.ask(f"{FETCH}: overlapping ranges", *wrong["overlapping ranges"])
        a.ask(f"{FETCH}: records of another member", ack(4, 7, ACCEPT), max_wait_ms=BRIEF_MS)
        a.ask(f"{ACKNOWLEDGE}: errors have changed nothing", ack(0, 3, RELEASE))
        a.ask(f"{ACKNOWLEDGE}: released record", ack(0, 0, ACCEPT))
        b.ask(f"{ACKNOWLEDGE}: the other member still holds its records", ack(4, 7, ACCEPT))
        b.ask(f"{ACKNOWLEDGE}: accepted twice", ack(4, 7, ACCEPT))
        a.ask(f"{FETCH}: released records")
        a.call(ACKNOWLEDGE, ack(0, 3, ACCEPT))
        a.ask(f"{ACKNOWLEDGE}: below the start offset", ack(0, 3, ACCEPT))
        a.ask(f"{ACKNOWLEDGE}: across the start offset", ack(6, 9, ACCEPT))


def share_acknowledgements(k: Session) -> None:
    topic = queue(k, "s-acks", 6)
    with ShareMember(k, "s-acks", topic) as a:
        a.call(FETCH)
        a.ask(f"{ACKNOWLEDGE}: a type for each record", ack(0, 4, ACCEPT, RELEASE, REJECT, GAP, RELEASE))
        a.ask(f"{FETCH}: only the released records return")
        a.ask(f"{ACKNOWLEDGE}: renews", ack(1, 1, RENEW), is_renew_ack=True)
        a.ask(f"{ACKNOWLEDGE}: renews a finished record", ack(2, 2, RENEW), is_renew_ack=True)
        write(k, "s-acks", batch(Record(value=b"new"), compression="gzip"))
        a.ask(f"{FETCH}: renews and accepts", ack(4, 5, RENEW, ACCEPT), **RENEWAL)
        a.ask(f"{FETCH}: accepts and fetches", ack(1, 1, ACCEPT), ack(4, 4, ACCEPT))
        a.ask(f"{FETCH}: accepts, nothing new", ack(6, 6, ACCEPT), max_wait_ms=BRIEF_MS)
        waiting = a.send(FETCH)
        write(k, "s-acks", batch())
        k.answer(f"{FETCH}: woken by a record", waiting, NO_LEADER)
        a.ask(f"{FETCH}: renews and asks for records", ack(7, 7, RENEW), is_renew_ack=True)
    configs = {"share.renew.acknowledge.enable": "false", "share.record.lock.duration.ms": "45000"}
    with ShareMember(k, "s-fixed", queue(k, "s-fixed", 1, configs=configs)) as a:
        a.ask(f"{FETCH}: the group's lock duration")
        a.ask(f"{ACKNOWLEDGE}: renewal is disabled", ack(0, 0, RENEW), is_renew_ack=True)


def share_fetch_limits(k: Session) -> None:
    with ShareMember(k, "s-limits", queue(k, "s-limits", 20, 3, 3, 3, 3, 3, 3, 3)) as a:
        a.ask(f"{FETCH}: exactly 5 records", only=NO_RECORDS, max_records=5, share_acquire_mode=EXACT)
        a.ask(f"{FETCH}: the rest of the batch", only=NO_RECORDS, max_records=5)
        a.ask(f"{FETCH}: whole batches for 4 records", max_records=4)
        a.ask(f"{FETCH}: one byte", max_bytes=1)
        a.ask(f"{FETCH}: ranges of batch_size", batch_size=3, max_records=6)
        a.ask(f"{FETCH}: no records wanted", max_records=0, max_wait_ms=BRIEF_MS)
    configs = {"share.partition.max.record.locks": "100"}
    with ShareMember(k, "s-locks", queue(k, "s-locks", 60, 60, 60, configs=configs)) as a:
        a.ask(f"{FETCH}: up to the limit of locks", only=NO_RECORDS)
        a.ask(f"{FETCH}: at the limit of locks", max_wait_ms=BRIEF_MS)
        a.call(ACKNOWLEDGE, ack(1, 119, ACCEPT))
        a.ask(f"{FETCH}: the first record holds the window", max_wait_ms=BRIEF_MS)
        a.call(ACKNOWLEDGE, ack(0, 0, ACCEPT))
        a.ask(f"{FETCH}: the window has moved", only=NO_RECORDS, max_wait_ms=1000)


def share_delivery_limit(k: Session) -> None:
    with ShareMember(k, "s-poison", queue(k, "s-poison", 4)) as a:
        # Three times together, then in pairs, then singly.
        for number in range(1, 10):
            response = a.ask(f"{FETCH}: always released, fetch {number}", only=NO_RECORDS)
            ranges = response["responses"][0]["partitions"][0]["acquired_records"]
            a.call(ACKNOWLEDGE, *(ack(one["first_offset"], one["last_offset"], RELEASE) for one in ranges))
        a.ask(f"{FETCH}: all are exhausted", max_wait_ms=BRIEF_MS)
        k.ask("DescribeShareGroupOffsets v1: all are exhausted", groups=[{"group_id": "s-poison", "topics": None}])


def share_deleted_records(k: Session) -> None:
    with ShareMember(k, "s-trimmed", queue(k, "s-trimmed", 2, 2, 2)) as a:
        a.call(FETCH, max_records=2)
        topics = [{"name": "s-trimmed", "partitions": [{"partition_index": 0, "offset": 5}]}]
        k.call("DeleteRecords v2", topics=topics, timeout_ms=TIMEOUT_MS)
        a.ask(f"{ACKNOWLEDGE}: deleted records", ack(0, 1, RELEASE))
        # Kafka answers a fetch without records when it finds that the log's start has moved.
        while not (topics := a.call(FETCH)["responses"]) or not topics[0]["partitions"][0]["acquired_records"]:
            assert a.epoch < 10
        a.call(ACKNOWLEDGE, ack(5, 5, RELEASE))
        a.ask(f"{FETCH}: from the start of the log")


def share_transactions(k: Session) -> None:
    name = "s-isolation"
    topic = queue(k, name, configs={"share.isolation.level": "read_committed"})
    aborted, committed = Transactor(k, "s-aborted"), Transactor(k, "s-committed")
    k.call("Produce v12", **aborted.produce(name))
    k.call("Produce v12", **committed.produce(name))
    with ShareMember(k, name, topic) as a:
        a.ask(f"{FETCH}: open transactions", max_wait_ms=BRIEF_MS)
        for producer in (committed, aborted):
            producer.retried("EndTxn v5", **producer.identity(committed=producer is committed))
            producer.settle()
        a.ask(f"{FETCH}: without the aborted record", only=NO_RECORDS)
