"""Membership, offsets and configs of share groups, and the other group APIs on them."""

import time
from typing import Any

from ..batches import Record, batch
from ..codec import Message
from ..session import Session
from . import shapes
from .shapes import GROUP, committing, consuming, pairs, stable_member, write
from .share_member import (
    ACCEPT,
    ACKNOWLEDGE,
    BEAT,
    FETCH,
    NO_RECORDS,
    PATIENT_MS,
    REJECT,
    ShareMember,
    ack,
    join,
    joining,
    queue,
)

DESCRIBE = "ShareGroupDescribe v1"
OFFSETS, ALTER, DELETE = "DescribeShareGroupOffsets v1", "AlterShareGroupOffsets v0", "DeleteShareGroupOffsets v0"
# Kafka raises the epochs once more when it has stored the state of a new partition.
NO_EPOCHS = dict.fromkeys(("group_epoch", "assignment_epoch", "member_epoch"), ())
BOUNDS = {
    "share.record.lock.duration.ms": (15_000, 60_000),
    "share.delivery.count.limit": (2, 10),
    "share.partition.max.record.locks": (100, 4000),
    "share.session.timeout.ms": (45_000, 60_000),
    "share.heartbeat.interval.ms": (5000, 15_000),
}
RESET = "share.auto.offset.reset"
CHOICES = (RESET, "share.isolation.level", "share.renew.acknowledge.enable")


def _beat(group: str, member: str, epoch: int, **more: Any) -> Message:
    return {"group_id": group, "member_id": member, "member_epoch": epoch} | more


def _offsets(group: str, topic: str | None = None, *partitions: int) -> Message:
    topics = [{"topic_name": topic, "partitions": list(partitions or [0])}] if topic else None
    return {"groups": [{"group_id": group, "topics": topics}]}


def _altering(group: str, topic: str, offset: int, partition: int = 0) -> Message:
    partitions = [{"partition_index": partition, "start_offset": offset}]
    return {"group_id": group, "topics": [{"topic_name": topic, "partitions": partitions}]}


def _deleting(group: str, *topics: str) -> Message:
    return {"group_id": group, "topics": [{"topic_name": topic} for topic in topics]}


def invalid_share_heartbeats(k: Session) -> None:
    wrong: dict[str, Message] = {
        "empty group id": {"group_id": ""},
        "blank group id": {"group_id": " "},
        "empty member id": {"member_id": ""},
        "member id of 37 characters": {"member_id": "m" * 37},
        "empty rack id": {"rack_id": ""},
        "no subscription": {"subscribed_topic_names": None},
        "no topics": {"subscribed_topic_names": []},
        "epoch -2": {"member_epoch": -2},
        "unknown group": {"member_epoch": 1},
        "leaves an unknown group": {"member_epoch": -1},
    }
    for what, fields in wrong.items():
        k.ask(f"{BEAT}: {what}", **joining("s-invalid", "a", "s-absent") | fields)
    k.ask(f"{DESCRIBE}: unknown and empty group ids", group_ids=["s-invalid", ""])
    k.ask(f"{BEAT}: unknown topic", **joining("s-odd", "a", "s-absent", rack_id="r"))
    k.ask(f"{DESCRIBE}: member without partitions", group_ids=["s-odd"], include_authorized_operations=True)


def share_membership(k: Session) -> None:
    k.topic("s-one")
    group, only = "s-one", {"groups": ["s-one"]}
    first = join(k, group, "a", "s-one")
    k.ask(f"{BEAT}: nothing new", only=NO_EPOCHS, **_beat(group, "a", first))
    k.ask(f"{BEAT}: full request", only=NO_EPOCHS, **joining(group, "a", "s-one", member_epoch=first))
    k.ask(f"{BEAT}: unknown member", **_beat(group, "x", first))
    k.ask(f"{BEAT}: epoch ahead", **_beat(group, "a", first + 1))
    k.ask(f"{BEAT}: second member shares the partition", only=NO_EPOCHS, **joining(group, "b", "s-one"))
    k.ask(f"{BEAT}: first member keeps the partition", only=NO_EPOCHS, **_beat(group, "a", first))
    k.ask(f"{BEAT}: previous epoch after a lost response", only=NO_EPOCHS, **_beat(group, "a", first))
    k.ask(f"{DESCRIBE}: stable", only=NO_EPOCHS, group_ids=[group])
    for kind in ("Share", "consumer"):
        k.ask(f"ListGroups v5: type {kind} of a share group", types_filter=[kind], only=only)
    k.ask("ListGroups v4: stable share group", states_filter=["stable"], only=only)
    k.ask("ListGroups v0: share group", only=only)
    epoch = k.ask(f"{BEAT}: rejoins", only=NO_EPOCHS, **joining(group, "a", "s-one"))["member_epoch"]
    k.ask(f"{BEAT}: unsubscribes", only=NO_EPOCHS, **joining(group, "a", member_epoch=epoch))
    k.ask(f"{BEAT}: unknown member leaves", **_beat(group, "x", -1))
    k.ask(f"{BEAT}: leaves", **_beat(group, "b", -1))
    k.ask("DeleteGroups v2: share group with a member", groups_names=[group])
    k.call(BEAT, **_beat(group, "a", -1))
    k.ask(f"{DESCRIBE}: empty", only=NO_EPOCHS, group_ids=[group])
    k.ask("ListGroups v5: empty share group", only=only)
    k.ask("DeleteGroups v2: empty share group", groups_names=[group])
    k.ask(f"{DESCRIBE}: deleted", group_ids=[group])
    k.ask(f"{OFFSETS}: deleted group", **_offsets(group))


def share_group_ids(k: Session) -> None:
    """An id belongs to one type of group."""
    k.topic("s-ids")
    join(k, "s-share", "a", "s-ids")
    for state in ("share group", "empty share group"):
        k.ask(f"JoinGroup v3: {state}", **shapes.joining("s-share"))
        k.ask(f"ConsumerGroupHeartbeat v1: {state}", **consuming("s-share", "z", "s-ids"))
        k.ask(f"OffsetCommit v9: {state}", **committing("s-share", "s-ids"))
        k.call(BEAT, **_beat("s-share", "a", -1))
    k.ask("OffsetFetch v9: share group", groups=[{"group_id": "s-share", "topics": None}])
    topics = [{"name": "s-ids", "partitions": [{"partition_index": 0}]}]
    k.ask("OffsetDelete v0: share group", group_id="s-share", topics=topics)
    k.ask("Heartbeat v4: share group", group_id="s-share", member_id="a", generation_id=1)
    k.ask("LeaveGroup v5: share group", group_id="s-share", members=[{"member_id": "a"}])
    k.ask("ConsumerGroupDescribe v1: share group", group_ids=["s-share"])
    for version in (5, 6):
        k.ask(f"DescribeGroups v{version}: share group", groups=["s-share"])

    stable_member(k, "s-classic")
    k.call("OffsetCommit v8", **committing("s-offsets", "s-ids"))
    k.call("ConsumerGroupHeartbeat v1", **consuming("s-consumer", "z", "s-ids"))
    others = {"s-classic": "classic group", "s-offsets": "empty classic group", "s-consumer": "consumer group"}
    for group, what in others.items():
        k.ask(f"{BEAT}: {what}", **joining(group, "a", "s-ids"))
        k.ask(f"{DESCRIBE}: {what}", group_ids=[group])
        k.ask(f"{OFFSETS}: {what}", **_offsets(group))
        k.ask(f"{ALTER}: {what}", **_altering(group, "s-ids", 0))
        k.ask(f"{DELETE}: {what}", **_deleting(group, "s-ids"))


def share_offsets(k: Session) -> None:
    group = "s-lag"
    topic = queue(k, group, 4, 6)
    k.topic("s-unread")
    with ShareMember(k, group, topic) as a:
        k.ask(f"{OFFSETS}: before the first fetch", **_offsets(group))
        a.call(FETCH)
        k.ask(f"{OFFSETS}: all acquired", **_offsets(group))
        a.call(ACKNOWLEDGE, ack(0, 1, ACCEPT), ack(4, 6, ACCEPT, REJECT, ACCEPT))
        k.ask(f"{OFFSETS}: finished records do not count as lag", **_offsets(group))
        k.ask("DescribeShareGroupOffsets v0: named partition", **_offsets(group, group))
        k.ask(f"{OFFSETS}: unknown partition", **_offsets(group, group, 7))
        k.ask(f"{OFFSETS}: topic that the group does not read", **_offsets(group, "s-unread"))
        k.ask(f"{OFFSETS}: unknown topic", **_offsets(group, "s-absent"))
        k.ask(f"{OFFSETS}: no topics", groups=[{"group_id": group, "topics": []}])
        k.ask(f"{ALTER}: group with a member", **_altering(group, group, 0))
        k.ask(f"{DELETE}: group with a member", **_deleting(group, group))
        a.call(ACKNOWLEDGE, ack(2, 3, ACCEPT), ack(7, 9, ACCEPT))
    k.call(BEAT, **_beat(group, "a", -1))
    k.ask(f"{OFFSETS}: all finished", **_offsets(group))
    k.ask(f"{ALTER}: back", **_altering(group, group, 5))
    k.ask(f"{OFFSETS}: altered", **_offsets(group))
    k.ask(f"{ALTER}: unknown topic", **_altering(group, "s-absent", 0))
    k.ask(f"{ALTER}: unknown partition", **_altering(group, group, 0, 7))
    k.ask(f"{ALTER}: no topics", group_id=group)
    k.ask(f"{ALTER}: another topic, beyond its end", **_altering(group, "s-unread", 100))
    k.ask(f"{OFFSETS}: beyond the end", **_offsets(group, "s-unread"))
    k.ask(f"{DELETE}: known and unknown topic", **_deleting(group, group, "s-absent"))
    k.ask(f"{DELETE}: again", **_deleting(group, group))
    k.ask(f"{DELETE}: no topics", **_deleting(group))
    k.ask(f"{OFFSETS}: deleted", **_offsets(group, group))
    for name, what in (("s-new", "unknown group"), ("", "empty group id")):
        k.ask(f"{OFFSETS}: {what}", **_offsets(name))
        k.ask(f"{OFFSETS}: {what}, named partition", **_offsets(name, group))
        k.ask(f"{DELETE}: {what}", **_deleting(name, group))
        k.ask(f"{ALTER}: {what}", **_altering(name, group, 3))
    k.ask(f"{DESCRIBE}: created by an offset", only=NO_EPOCHS, group_ids=["s-new"])
    k.ask(f"{OFFSETS}: created by an offset", **_offsets("s-new"))


def share_start_offsets(k: Session) -> None:
    with ShareMember(k, "s-latest", queue(k, "s-latest", 2, configs={RESET: "latest"})) as a:
        # Long enough for Kafka to look up the start offset.
        a.ask(f"{FETCH}: latest skips old records", max_wait_ms=1000)
        write(k, "s-latest", batch(Record(value=b"new")))
        a.ask(f"{FETCH}: latest gets a new record")
    for name, count in (("s-recent", 1), ("s-stale", 0)):
        topic = queue(k, name, 2, configs={RESET: "by_duration:PT1H"})
        write(k, name, *[batch(Record(timestamp=int(time.time() * 1000)))] * count)
        with ShareMember(k, name, topic) as a:
            wait_ms = PATIENT_MS if count else 1000
            a.ask(f"{FETCH}: by duration, {count} recent records", only=NO_RECORDS, max_wait_ms=wait_ms)
    topic = queue(k, "s-start", 4)
    k.ask(f"{ALTER}: inside a batch", **_altering("s-start", "s-start", 2))
    with ShareMember(k, "s-start", topic) as a:
        a.ask(f"{FETCH}: from inside a batch")


def share_group_configs(k: Session) -> None:
    resource: Message = {"resource_type": GROUP, "resource_name": "s-configs"}
    asked = [resource | {"configuration_keys": [*BOUNDS, *CHOICES]}]

    def alter(key: str, value: object) -> None:
        changed = resource | {"configs": pairs({key: str(value)})}
        k.ask(f"IncrementalAlterConfigs v1: {key}={value}", resources=[changed])

    k.ask("DescribeConfigs v4: share group, defaults", resources=asked, include_synonyms=True)
    for key, (low, high) in BOUNDS.items():
        for number in (low - 1, high + 1, high):
            alter(key, number)
    for value in ("none", "by_duration", "by_duration:1h", "by_duration:-PT1H", "by_duration:P1DT2H3M4.5S"):
        alter(RESET, value)
    for value in ("serializable", "read_committed"):
        alter("share.isolation.level", value)
    for value in ("maybe", "false"):
        alter("share.renew.acknowledge.enable", value)
    k.ask("DescribeConfigs v4: share group, set", resources=asked, include_synonyms=True)
    k.ask(f"{BEAT}: the group's interval", **joining("s-configs", "a", "s-absent"))
