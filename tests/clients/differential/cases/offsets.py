"""OffsetCommit, OffsetFetch and OffsetDelete."""

from harness.wait import until

from ..codec import Message
from ..session import LIMIT_S, TIMEOUT_MS, Session
from .shapes import committing, joining, stable_member


def _partitions(topic: str, *indexes: int) -> list[Message]:
    return [{"name": topic, "partition_indexes": list(indexes)}]


def commits_without_members(k: Session) -> None:
    k.topic("commit", 6)
    k.ask("OffsetCommit v2: oldest", **committing("simple", "commit", 5, committed_metadata="m"))
    k.ask("OffsetCommit v4: retention time", retention_time_ms=86_400_000, **committing("simple", "commit", 6, 1))
    k.ask(
        "OffsetCommit v9: Admin.alterConsumerGroupOffsets",
        **committing("simple", "commit", 7, 2, committed_leader_epoch=0),
    )
    k.ask("OffsetCommit v9: null metadata", **committing("simple", "commit", 2**63 - 1, 3, committed_metadata=None))
    k.ask("OffsetCommit v9: negative offset", **committing("simple", "commit", -7, 4))
    k.ask("OffsetCommit v9: longest metadata", **committing("long", "commit", committed_metadata="m" * 4096))
    k.ask("OffsetCommit v9: longest metadata, not ASCII", **committing("long", "commit", committed_metadata="é" * 4096))
    k.ask("OffsetCommit v9: metadata too long", **committing("long", "commit", committed_metadata="m" * 4097))
    k.ask("OffsetCommit v9: unknown topic", **committing("simple", "commit-absent"))
    k.ask("OffsetCommit v9: unknown partition", **committing("simple", "commit", partition=6))
    k.ask("OffsetCommit v9: negative partition", **committing("simple", "commit", partition=-1))
    k.ask("OffsetCommit v9: no topics", group_id="simple")
    k.ask("OffsetCommit v9: empty group id", **committing("", "commit"))
    k.ask("OffsetFetch v7: empty group id", group_id="", topics=None)
    k.ask("DeleteGroups v2: empty group id with offsets", groups_names=[""])
    member = {"generation_id_or_member_epoch": 3, "member_id": "m"}
    for version in (8, 9):
        k.ask(f"OffsetCommit v{version}: member of an unknown group", **member, **committing("absent", "commit"))
    k.ask("OffsetCommit v9: unknown group and topic", **member, **committing("absent", "commit-absent"))
    k.ask("OffsetCommit v9: member of an empty group", **member, **committing("simple", "commit"))
    k.ask("OffsetCommit v9: member id without a generation", member_id="m", **committing("long", "commit"))
    for version in (1, 5, 7):
        k.ask(f"OffsetFetch v{version}: some", group_id="simple", topics=_partitions("commit", 0, 2, 5))
    k.ask("OffsetFetch v2: all", group_id="simple", topics=None)
    k.ask("OffsetFetch v7: none", group_id="simple", topics=[], require_stable=True)
    k.ask("OffsetFetch v7: unknown topic", group_id="simple", topics=_partitions("commit-absent", 0))
    k.ask("OffsetFetch v7: unknown partitions", group_id="simple", topics=_partitions("commit", -1, 6))
    k.ask("OffsetFetch v7: partition twice", group_id="simple", topics=_partitions("commit", 0, 0))
    k.ask("OffsetFetch v1: unknown group", group_id="absent", topics=_partitions("commit", 0))
    everything = [{"group_id": group, "topics": None} for group in ("simple", "absent")]
    k.ask("OffsetFetch v9: Admin.listConsumerGroupOffsets", groups=everything)
    k.ask("OffsetFetch v8: group twice", groups=[{"group_id": "simple", "topics": _partitions("commit", 0)}] * 2)
    k.ask("OffsetFetch v8: no groups", groups=[])
    as_member = {"group_id": "simple", "member_id": "m", "member_epoch": 3, "topics": _partitions("commit", 0)}
    k.ask("OffsetFetch v9: member of the consumer protocol", groups=[as_member])


def commits_of_members(k: Session) -> None:
    k.topic("owned")
    member = stable_member(k, "owners", topic="owned")["member_id"]

    def ask(what: str, generation: int, member_id: str, **more: str) -> None:
        fields = committing("owners", "owned") | more
        k.ask(f"OffsetCommit v9: {what}", generation_id_or_member_epoch=generation, member_id=member_id, **fields)

    ask("member", 1, member)
    ask("wrong generation", 2, member)
    ask("member without a generation", -1, member)
    ask("unknown member", 1, "stranger")
    ask("unknown instance id", 1, member, group_instance_id="i")
    ask("admin in a group with members", -1, "")
    k.call("JoinGroup v9", **joining("owners", member, "owned"))
    ask("before the assignment", 2, member)


def delete_offsets(k: Session) -> None:
    for topic in ("read", "unread"):
        k.topic(topic, 2)
        k.call("OffsetCommit v9", **committing("deleting", topic))

    def ask(what: str, group: str, topic: str, *indexes: int) -> None:
        topics = [{"name": topic, "partitions": [{"partition_index": index} for index in indexes]}]
        k.ask(f"OffsetDelete v0: {what}", group_id=group, topics=topics)

    stable_member(k, "deleting", topic="read")
    stable_member(k, "deleting-connect", protocol_type="connect")
    ask("subscribed topic", "deleting", "read", 0, 1, 2)
    ask("other topic", "deleting", "unread", 0, 1)
    ask("unknown topic", "deleting", "read-absent", 0)
    ask("unknown partitions", "deleting", "unread", -1, 2)
    ask("unknown group", "deleting-absent", "read", 0)
    ask("empty group id", "", "read", 0)
    ask("group of another protocol", "deleting-connect", "read", 0)
    k.ask("OffsetFetch v7: after OffsetDelete", group_id="deleting", topics=None)
    k.call("DeleteTopics v5", topic_names=["read"], timeout_ms=TIMEOUT_MS)
    until(lambda: not k.call("OffsetFetch v7", group_id="deleting", topics=None)["topics"], "no offsets", LIMIT_S)
    k.topic("read")
    k.ask("OffsetFetch v7: recreated topic", group_id="deleting", topics=_partitions("read", 0))
