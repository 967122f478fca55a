"""A member of a share group that sends each request by hand, on one connection: a share session ends with it."""

from typing import Any
from uuid import UUID

from harness.wait import until

from ..batches import Record, batch
from ..codec import Message
from ..session import LIMIT_S, Pending, Session
from .shapes import GROUP, pairs, write

BEAT, FETCH, ACKNOWLEDGE = "ShareGroupHeartbeat v1", "ShareFetch v2", "ShareAcknowledge v2"
GAP, ACCEPT, RELEASE, REJECT, RENEW = range(5)
# For a fetch that expects records, and for one that expects none.
PATIENT_MS, BRIEF_MS = 10_000, 100
# Without an error Kafka sends broker 0 and epoch 0, which clients ignore.
NO_LEADER: dict[str, list[int]] = {"current_leader": []}
NO_RECORDS: dict[str, list[int]] = {"records": []}


def joining(group: str, member: str, *topics: str, **more: Any) -> Message:
    """Of the ShareGroupHeartbeat with which a member joins."""
    return {"group_id": group, "member_id": member, "subscribed_topic_names": list(topics)} | more


def ack(first: int, last: int, *types: int) -> Message:
    return {"first_offset": first, "last_offset": last, "acknowledge_types": list(types)}


def acknowledging(topic: UUID, *acks: Message, partition: int = 0) -> Message:
    """Of ShareFetch and ShareAcknowledge."""
    partitions = [{"partition_index": partition, "acknowledgement_batches": list(acks)}]
    return {"topics": [{"topic_id": topic, "partitions": partitions}]}


def configure(k: Session, group: str, configs: dict[str, str]) -> None:
    resource = {"resource_type": GROUP, "resource_name": group, "configs": pairs({**configs})}
    (result,) = k.call("IncrementalAlterConfigs v1", resources=[resource])["responses"]
    assert result["error_code"] == 0, result


def join(k: Session, group: str, member: str, *topics: str, partitions: int = 1) -> int:
    """Returns the member's epoch once it has that many partitions. Kafka assigns one only when its state is stored."""
    state = joining(group, member, *topics)

    def is_assigned() -> bool:
        answer = k.call(BEAT, **state)
        assert answer["error_code"] == 0, answer
        state["member_epoch"] = answer["member_epoch"]
        assigned = (answer["assignment"] or {}).get("topic_partitions", [])
        return sum(len(topic["partitions"]) for topic in assigned) == partitions

    until(is_assigned, f"the assignment of {member} in {group}", LIMIT_S)
    return int(state["member_epoch"])


def queue(k: Session, name: str, *sizes: int, configs: dict[str, str] | None = None) -> UUID:
    """A topic with batches of these sizes, and a group of the same name that reads it from the start."""
    topic: UUID = k.topic(name)
    write(k, name, *(batch(*[Record()] * size) for size in sizes))
    configure(k, name, {"share.auto.offset.reset": "earliest", **(configs or {})})
    return topic


class ShareMember:
    """Joins the group `name`, which reads the topic `name`. It counts the epochs of its session, unless given one."""

    def __init__(self, k: Session, name: str, topic: UUID, member: str = "a") -> None:
        self.k, self.topic, self.epoch = k, topic, 0
        self.identity = {"group_id": name, "member_id": member}
        self.connection = k.connect()
        join(k, name, member, name)

    def __enter__(self) -> "ShareMember":
        return self

    def __exit__(self, *_: object) -> None:
        self.connection.close()

    def send(self, what: str, *acks: Message, **more: Any) -> Pending:
        fields: Message = self.identity | {"share_session_epoch": self.epoch} | acknowledging(self.topic, *acks)
        if what.startswith("ShareFetch"):
            fields |= {"max_wait_ms": PATIENT_MS, "min_bytes": 1, "max_records": 500, "batch_size": 500}
        if "share_session_epoch" not in more:
            self.epoch += 1
        return self.k.send(what, on=self.connection, **fields | more)

    def ask(self, case: str, *acks: Message, **more: Any) -> Message:
        only = NO_LEADER | more.pop("only", {})
        return self.k.answer(case, self.send(case, *acks, **more), only)

    def call(self, what: str, *acks: Message, **more: Any) -> Message:
        response = self.send(what, *acks, **more).response()
        assert isinstance(response, dict) and response["error_code"] == 0, response
        return response
