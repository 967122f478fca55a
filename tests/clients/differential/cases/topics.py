"""CreateTopics, CreatePartitions and DeleteTopics."""

from typing import Any

from ..codec import Message
from ..session import TIMEOUT_MS, Only, Session
from .shapes import UNKNOWN_ID, named, pairs

NO_CONFIGS: Only = {"configs": []}


def _new(name: str, partitions: int = -1, replicas: int = -1, **more: Any) -> Message:
    return {"name": name, "num_partitions": partitions, "replication_factor": replicas} | more


def _placed(placement: dict[int, list[int]]) -> list[Message]:
    return [{"partition_index": index, "broker_ids": brokers} for index, brokers in placement.items()]


def create_topics(k: Session) -> None:
    def ask(case: str, *topics: Message, **more: Any) -> None:
        k.ask(case, only=NO_CONFIGS, **{"topics": list(topics), "timeout_ms": TIMEOUT_MS} | more)

    ask("CreateTopics v2: oldest", _new("new-2", 2, 1))
    ask("CreateTopics v3: defaults too early", _new("new-3"))
    ask("CreateTopics v7: kafka-topics --create", _new("new-7"))
    ask("CreateTopics v7: exists", _new("new-7"))
    ask("CreateTopics v7: validate only", _new("new-unmade", 3, 1), validate_only=True)
    ask("CreateTopics v7: validate only, exists", _new("new-7"), validate_only=True)
    ask("CreateTopics v7: no topics")
    ask("CreateTopics v7: name twice", _new("new-twice"), _new("new-twice"), _new("new-once"))
    ask("CreateTopics v7: illegal names", *map(_new, ("", ".", "..", "a b", "é", "x" * 250)))
    ask("CreateTopics v7: longest name", _new("x" * 249))
    ask("CreateTopics v7: name with a dot", _new("new.dot"))
    ask("CreateTopics v7: colliding name", _new("new_dot"))
    ask("CreateTopics v7: name with two underscores", _new("__new"))
    ask("CreateTopics v7: internal topic", _new("__consumer_offsets"))
    ask("CreateTopics v7: metadata topic", _new("__cluster_metadata"))
    ask("CreateTopics v7: bad partition counts", _new("new-zero", 0), _new("new-negative", -2))
    ask("CreateTopics v7: too many partitions", _new("new-huge", 2**31 - 1), validate_only=True)
    ask("CreateTopics v7: bad replication factors", _new("new-r0", 1, 0), _new("new-r2", 1, 2), _new("new-r-2", 1, -2))
    ask("CreateTopics v7: assignment", _new("new-placed", assignments=_placed({0: [1], 1: [1]})))
    ask("CreateTopics v7: assignment and a count", _new("new-a1", 1, assignments=_placed({0: [1]})))
    ask("CreateTopics v7: assignment and a factor", _new("new-a2", -1, 1, assignments=_placed({0: [1]})))
    ask("CreateTopics v7: assignment to an unknown broker", _new("new-a3", assignments=_placed({0: [9]})))
    ask("CreateTopics v7: assignment with a broker twice", _new("new-a4", assignments=_placed({0: [1, 1]})))
    ask("CreateTopics v7: assignment without brokers", _new("new-a5", assignments=_placed({0: []})))
    ask("CreateTopics v7: assignment with a gap", _new("new-a6", assignments=_placed({0: [1], 2: [1]})))
    ask("CreateTopics v7: unknown config", _new("new-c1", configs=pairs({"nonsense": "1"})))
    ask("CreateTopics v7: null config value", _new("new-c2", configs=pairs({"retention.ms": None})))
    ask("CreateTopics v7: exists, with a bad config", _new("new-7", configs=pairs({"retention.ms": "x"})))
    made = named("new-2", "new-7", "new-unmade", "new-twice", "new-once", "new-placed", "new-c1")
    k.ask("Metadata v12: after CreateTopics", topics=made, allow_auto_topic_creation=False)


def create_partitions(k: Session) -> None:
    k.topic("grow")

    def ask(case: str, count: int, *placement: list[int], name: str = "grow", times: int = 1, **more: bool) -> None:
        assignments = [{"broker_ids": brokers} for brokers in placement] or None
        k.ask(
            case,
            topics=[{"name": name, "count": count, "assignments": assignments}] * times,
            timeout_ms=TIMEOUT_MS,
            **more,
        )

    ask("CreatePartitions v0: oldest", 2)
    ask("CreatePartitions v3: kafka-topics --alter", 3)
    ask("CreatePartitions v3: validate only", 9, validate_only=True)
    ask("CreatePartitions v3: same count", 3)
    ask("CreatePartitions v3: fewer", 1)
    ask("CreatePartitions v3: negative count", -1)
    ask("CreatePartitions v3: unknown topic", 2, name="grow-absent")
    ask("CreatePartitions v3: illegal name", 2, name="a b")
    ask("CreatePartitions v3: topic twice", 4, times=2)
    ask("CreatePartitions v3: too few assignments", 5, [1])
    ask("CreatePartitions v3: assignment to an unknown broker", 4, [9])
    ask("CreatePartitions v3: assignment with a broker twice", 4, [1, 1])
    ask("CreatePartitions v3: assignment without brokers", 4, [])
    ask("CreatePartitions v3: assignment", 4, [1])
    k.ask("Metadata v12: after CreatePartitions", topics=named("grow"))


def delete_topics(k: Session) -> None:
    ids = [k.topic(f"gone-{number}") for number in range(5)]

    def ask(what: str, *topics: Message) -> None:
        k.ask(f"DeleteTopics v6: {what}", topics=list(topics), timeout_ms=TIMEOUT_MS)

    k.ask("DeleteTopics v1: oldest", topic_names=["gone-0"], timeout_ms=TIMEOUT_MS)
    k.ask("DeleteTopics v5: unknown and illegal names", topic_names=["gone-0", "a b", ""], timeout_ms=TIMEOUT_MS)
    k.ask("DeleteTopics v5: name twice", topic_names=["gone-1", "gone-1"], timeout_ms=TIMEOUT_MS)
    ask("kafka-topics --delete", {"name": "gone-2"})
    ask("Admin.deleteTopics by id", {"topic_id": ids[3]})
    ask("unknown id", {"topic_id": UNKNOWN_ID})
    ask("id twice", {"topic_id": ids[4]}, {"topic_id": ids[4]})
    ask("name and id", {"name": "gone-4", "topic_id": ids[4]})
    ask("by name and by id", {"name": "gone-4"}, {"topic_id": ids[4]})
    ask("neither name nor id", {})
    ask("no topics")
    k.ask(
        "Metadata v12: after DeleteTopics",
        topics=named(*(f"gone-{n}" for n in range(5))),
        allow_auto_topic_creation=False,
    )
