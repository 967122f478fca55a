"""Fetch, ListOffsets, OffsetForLeaderEpoch and DeleteRecords."""

from typing import Any
from uuid import UUID

from ..batches import T0, Record, batch
from ..session import TIMEOUT_MS, Session
from .shapes import UNKNOWN_ID, position, write


def _filled(k: Session, topic: str) -> UUID:
    """Partition 0 gets offsets 0 to 4 in three batches, with the latest timestamp at offset 2. Partition 1 is empty."""
    topic_id: UUID = k.topic(topic, 2)
    at = [Record(timestamp=T0 + delta) for delta in (0, 10, 40, 20, 30)]
    write(k, topic, batch(*at[:2]), batch(*at[2:4], compression="gzip"), batch(at[4]))
    return topic_id


def fetch(k: Session) -> None:
    topic_id = _filled(k, "fetch")
    for version in (4, 5, 7, 11, 12):
        k.ask(f"Fetch v{version}: last batch", **position("fetch", 4))
    for version in (13, 17):
        k.ask(f"Fetch v{version}: by id", **position(topic_id, 4))
    k.ask("Fetch v12: inside a batch", **position("fetch", 3))
    k.ask("Fetch v12: at the end", **position("fetch", 5))
    k.ask("Fetch v12: beyond the end", **position("fetch", 6))
    k.ask("Fetch v12: negative offset", **position("fetch", -1))
    k.ask("Fetch v12: empty partition", max_wait_ms=50, min_bytes=1, **position("fetch", partition=1))
    k.ask("Fetch v12: read_committed", isolation_level=1, **position("fetch", 4))
    k.ask("Fetch v12: read_committed at the end", isolation_level=1, **position("fetch", 5))
    k.ask("Fetch v12: unknown isolation level", isolation_level=2, **position("fetch", 4))
    k.ask("Fetch v12: unknown topic", **position("fetch-absent"))
    k.ask("Fetch v12: unknown partition", **position("fetch", partition=2))
    k.ask("Fetch v12: negative partition", **position("fetch", partition=-1))
    k.ask("Fetch v17: unknown id", **position(UNKNOWN_ID))
    k.ask("Fetch v17: unknown partition by id", **position(topic_id, partition=2))
    k.ask("Fetch v12: no topics")
    for limit in (-1, 0, 1, 100):
        k.ask(f"Fetch v12: partition limit of {limit}", **position("fetch", partition_max_bytes=limit))
    for limit in (-1, 0, 100):
        k.ask(f"Fetch v12: response limit of {limit}", max_bytes=limit, **position("fetch"))
    k.ask("Fetch v12: min_bytes not reached", max_wait_ms=50, min_bytes=1 << 20, **position("fetch", 4))
    k.ask("Fetch v12: negative wait", max_wait_ms=-1, min_bytes=1, **position("fetch", 5))
    k.ask("Fetch v12: current leader epoch", **position("fetch", 4, current_leader_epoch=0))
    k.ask("Fetch v12: future leader epoch", **position("fetch", 4, current_leader_epoch=1000))
    k.ask("Fetch v12: last fetched epoch", **position("fetch", 4, last_fetched_epoch=0))
    k.ask("Fetch v12: last fetched epoch beyond the end", **position("fetch", 9, last_fetched_epoch=0))
    k.ask("Fetch v12: future last fetched epoch", **position("fetch", 4, last_fetched_epoch=1000))
    k.ask("Fetch v11: rack", rack_id="r1", **position("fetch", 4))
    k.ask("Fetch v12: as an unknown replica", replica_id=7, **position("fetch", 4))
    k.ask("Fetch v12: partition twice", topics=position("fetch", 0)["topics"] + position("fetch", 4)["topics"])
    write(k, "fetch", batch(compression="zstd"), partition=1)
    k.ask("Fetch v9: zstd too early", **position("fetch", partition=1))


def fetch_sessions(k: Session) -> None:
    topic_id = _filled(k, "sessions")
    session = k.ask("Fetch v17: opens a session", session_epoch=0, **position(topic_id, 5))["session_id"]
    k.ask("Fetch v17: nothing new", session_id=session, session_epoch=1)
    write(k, "sessions", batch())
    k.ask("Fetch v17: something new", session_id=session, session_epoch=2)
    k.ask("Fetch v17: moves on", session_id=session, session_epoch=3, **position(topic_id, 6))
    k.ask("Fetch v17: adds a partition", session_id=session, session_epoch=4, **position(topic_id, partition=1))
    k.ask("Fetch v17: wrong session epoch", session_id=session, session_epoch=9)
    write(k, "sessions", batch())
    forgotten = [{"topic_id": topic_id, "partitions": [0]}]
    k.ask("Fetch v17: forgets a partition", session_id=session, session_epoch=5, forgotten_topics_data=forgotten)
    k.ask("Fetch v12: names in a session of ids", session_id=session, session_epoch=6)
    k.ask("Fetch v17: closes the session", session_id=session, session_epoch=-1)
    k.ask("Fetch v17: closed session", session_id=session, session_epoch=6)
    k.ask("Fetch v17: epoch without a session", session_epoch=3, **position(topic_id, 7))


def list_offsets(k: Session) -> None:
    _filled(k, "list")

    def ask(case: str, timestamp: int, topic: str = "list", times: int = 1, isolation: int = 0, **more: Any) -> None:
        topics = [{"name": topic, "partitions": [{"timestamp": timestamp} | more] * times}]
        k.ask(case, replica_id=-1, isolation_level=isolation, timeout_ms=TIMEOUT_MS, topics=topics)

    special = {"latest": -1, "earliest": -2, "max timestamp": -3, "earliest local": -4, "latest tiered": -5}
    for what, timestamp in special.items():
        ask(f"ListOffsets v10: {what}", timestamp)
        ask(f"ListOffsets v10: {what} of an empty partition", timestamp, partition_index=1)
        ask(f"ListOffsets v1: {what}", timestamp)
    ask("ListOffsets v10: unknown special timestamp", -9)
    for delta in (-1, 10, 11, 40, 41):
        ask(f"ListOffsets v7: {delta} ms after the first record", T0 + delta)
    ask("ListOffsets v7: timestamp 0", 0)
    ask("ListOffsets v7: read_committed", -1, isolation=1)
    ask("ListOffsets v7: unknown isolation level", -1, isolation=2)
    ask("ListOffsets v7: unknown topic", -1, "list-absent")
    ask("ListOffsets v7: unknown partition", -1, partition_index=2)
    ask("ListOffsets v7: partition twice", -1, times=2)
    ask("ListOffsets v7: future leader epoch", -1, current_leader_epoch=1000)
    k.ask("ListOffsets v7: no topics", replica_id=-1)


def leader_epochs(k: Session) -> None:
    _filled(k, "epochs")

    def ask(case: str, epoch: int, topic: str = "epochs", **more: int) -> None:
        k.ask(case, replica_id=-1, topics=[{"topic": topic, "partitions": [{"leader_epoch": epoch} | more]}])

    ask("OffsetForLeaderEpoch v2: current epoch", 0)
    ask("OffsetForLeaderEpoch v4: current epoch", 0, current_leader_epoch=0)
    ask("OffsetForLeaderEpoch v4: current epoch of an empty partition", 0, partition=1)
    ask("OffsetForLeaderEpoch v4: future epoch", 1000)
    ask("OffsetForLeaderEpoch v4: no epoch", -1)
    ask("OffsetForLeaderEpoch v4: future current epoch", 0, current_leader_epoch=1000)
    ask("OffsetForLeaderEpoch v4: unknown topic", 0, "epochs-absent")
    ask("OffsetForLeaderEpoch v4: unknown partition", 0, partition=2)


def delete_records(k: Session) -> None:
    _filled(k, "cut")
    k.topic("cut-compacted", configs={"cleanup.policy": "compact"})

    def ask(case: str, offset: int, topic: str = "cut", partition: int = 0) -> None:
        partitions = [{"partition_index": partition, "offset": offset}]
        k.ask(case, topics=[{"name": topic, "partitions": partitions}], timeout_ms=TIMEOUT_MS)

    def look_up(what: str, timestamp: int) -> None:
        topics = [{"name": "cut", "partitions": [{"timestamp": timestamp}]}]
        k.ask(f"ListOffsets v7: {what} after DeleteRecords", replica_id=-1, topics=topics)

    ask("DeleteRecords v0: nothing", 0)
    ask("DeleteRecords v2: inside a batch", 3)
    k.ask("Fetch v12: below the log start", **position("cut", 2))
    k.ask("Fetch v12: at the log start", **position("cut", 3))
    look_up("earliest", -2)
    look_up("timestamp of a deleted record", T0)
    ask("DeleteRecords v2: below the log start", 1)
    ask("DeleteRecords v2: beyond the end", 6)
    ask("DeleteRecords v2: negative offset", -2)
    ask("DeleteRecords v2: everything", -1)
    ask("DeleteRecords v2: empty partition", -1, partition=1)
    ask("DeleteRecords v2: unknown topic", 0, "cut-absent")
    ask("DeleteRecords v2: unknown partition", 0, partition=2)
    ask("DeleteRecords v2: compacted topic", 0, "cut-compacted")
    ask("DeleteRecords v2: internal topic", 0, "__consumer_offsets")
