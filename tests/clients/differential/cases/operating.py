"""DescribeLogDirs, ElectLeaders, DescribeTopicPartitions, DescribeQuorum, ListConfigResources, UpdateFeatures, and
the versions of Produce and Fetch that name topics by id."""

from typing import Any

from ..batches import batch
from ..codec import Message
from ..session import TIMEOUT_MS, Only, Session
from .shapes import BROKER, BROKER_LOGGER, TOPIC, UNKNOWN_ID, named, position, records, write

METADATA_LOG: Message = {"topic_name": "__cluster_metadata", "partitions": [{"partition_index": 0}]}


def produce_by_id(k: Session) -> None:
    topic_id = k.topic("by-id", 2)
    k.ask("Produce v13: one record", **records(topic_id, batch()))
    k.ask("Produce v13: unknown id", **records(UNKNOWN_ID, batch()))
    k.ask("Produce v13: id of zero", acks=1, topic_data=[{"partition_data": [{"index": 0, "records": batch()}]}])
    k.ask("Produce v13: unknown partition", **records(topic_id, batch(), 2))
    k.ask("Produce v13: wrong checksum", **records(topic_id, batch(crc=1)))
    k.ask("Produce v13: acks=0 and an unknown id", **records(UNKNOWN_ID, batch(), acks=0))
    both = records(UNKNOWN_ID, batch())["topic_data"] + records(topic_id, batch(), 1)["topic_data"]
    k.ask("Produce v13: known and unknown id", acks=1, topic_data=both)
    k.ask("Fetch v18: by id", **position(topic_id))
    k.ask("Fetch v18: high watermark of a follower", **position(topic_id, 1, high_watermark=0))
    k.call("DeleteTopics v6", topics=named("by-id"), timeout_ms=TIMEOUT_MS)
    k.aliases[topic_id] = "<id of the deleted topic>"
    k.topic("by-id")
    k.ask("Produce v13: id of a topic that was created again", **records(topic_id, batch()))


def log_dirs(k: Session) -> None:
    k.topic("dirs", 3)
    write(k, "dirs", batch(), batch(), partition=1)
    only: Only = {"log_dir": [], "total_bytes": [], "usable_bytes": []}

    def ask(case: str, *topics: tuple[str, list[int]]) -> None:
        k.ask(case, only=only, topics=[{"topic": name, "partitions": indexes} for name, indexes in topics])

    for version in (1, 2, 3, 4):
        ask(f"DescribeLogDirs v{version}: two partitions", ("dirs", [0, 1]))
    k.ask("DescribeLogDirs v4: all", only={**only, "topics": ["dirs"]}, topics=None)
    ask("DescribeLogDirs v4: no topics")
    ask("DescribeLogDirs v4: no partitions", ("dirs", []))
    ask("DescribeLogDirs v4: unknown topic and partitions", ("dirs-absent", [0]), ("dirs", [-1, 2, 3]))
    ask("DescribeLogDirs v4: partition twice", ("dirs", [1, 1]))


def elect_leaders(k: Session) -> None:
    k.topic("elect", 2)

    def ask(case: str, topic: str, indexes: list[int], **more: Any) -> None:
        k.ask(case, topic_partitions=[{"topic": topic, "partitions": indexes}], **more)

    for version in (0, 1, 2):
        ask(f"ElectLeaders v{version}: preferred", "elect", [0, 1])
    ask("ElectLeaders v2: unclean", "elect", [0], election_type=1)
    ask("ElectLeaders v2: unknown election type", "elect", [0], election_type=2)
    ask("ElectLeaders v2: unknown topic", "elect-absent", [0])
    ask("ElectLeaders v2: unknown partitions", "elect", [-1, 0, 2])
    ask("ElectLeaders v2: partition twice", "elect", [0, 0])
    ask("ElectLeaders v2: no partitions", "elect", [])
    k.ask("ElectLeaders v2: no topics", topic_partitions=[])
    mine: Only = {"replica_election_results": ["elect"]}
    k.ask("ElectLeaders v2: all preferred", only=mine, topic_partitions=None)
    k.ask("ElectLeaders v2: all unclean", only=mine, topic_partitions=None, election_type=1)


def topic_partitions(k: Session) -> None:
    k.topic("zz-a", 3)
    k.topic("zz-b", 2)
    both = named("zz-b", "zz-a")

    def ask(case: str, topics: list[Message], limit: int = 2000, at: tuple[str, int] | None = None) -> None:
        cursor = at and {"topic_name": at[0], "partition_index": at[1]}
        k.ask(f"DescribeTopicPartitions v0: {case}", topics=topics, response_partition_limit=limit, cursor=cursor)

    ask("two topics", both)
    ask("topic twice", named("zz-b", "zz-b"))
    ask("unknown topic and illegal name", named("zz-absent", "a b"))
    ask("empty name", named(""))
    ask("internal topic", named("__consumer_offsets"), 1)
    for limit in (-1, 0, 2, 3, 4, 5):
        ask(f"limit of {limit}", both, limit)
    ask("unknown topic behind the limit", named("zz-a", "zz-absent"), 3)
    ask("cursor in the first topic", both, 2, ("zz-a", 2))
    ask("cursor in the last topic", both, at=("zz-b", 1))
    ask("cursor at the end of a topic", both, at=("zz-a", 3))
    ask("cursor beyond the end of a topic", both, at=("zz-a", 9))
    ask("negative cursor", both, at=("zz-a", -1))
    ask("cursor in a topic that is not named", named("zz-b"), at=("zz-a", 0))
    ask("all from a cursor", [], 3, ("zz-a", 1))
    ask("all from an unknown topic", [], at=("zz-aa", 1))


def describe_quorum(k: Session) -> None:
    # What depends on the history of the log, or on the time.
    varying = ("leader_epoch", "high_watermark", "log_end_offset", "last_fetch_timestamp", "last_caught_up_timestamp")
    only: Only = {field: [] for field in varying}
    for version in (0, 1, 2):
        k.ask(f"DescribeQuorum v{version}: metadata log", only=only, topics=[METADATA_LOG])
    k.ask("DescribeQuorum v2: another topic", topics=[METADATA_LOG | {"topic_name": "t"}])
    k.ask("DescribeQuorum v2: another partition", topics=[METADATA_LOG | {"partitions": [{"partition_index": 1}]}])
    k.ask("DescribeQuorum v2: topic twice", topics=[METADATA_LOG, METADATA_LOG])
    k.ask("DescribeQuorum v2: no topics", topics=[])


def config_resources(k: Session) -> None:
    k.topic("resource")
    only: Only = {"config_resources": ["resource", "1"]}
    k.ask("ListConfigResources v0: client metrics", only=only)
    k.ask("ListConfigResources v1: all types", only=only)
    for kinds in ([TOPIC], [BROKER], [BROKER_LOGGER], [TOPIC, TOPIC], [TOPIC, 3], [0]):
        k.ask(f"ListConfigResources v1: types {' and '.join(map(str, kinds))}", only=only, resource_types=kinds)


def update_features(k: Session) -> None:
    def ask(case: str, *levels: tuple[str, int], kind: int = 1, **more: bool) -> None:
        updates = [{"feature": name, "max_version_level": level, "upgrade_type": kind} for name, level in levels]
        k.ask(case, feature_updates=updates, **more)

    present = ("transaction.version", 2)
    for version in (0, 1, 2):
        ask(f"UpdateFeatures v{version}: present level", present)
        ask(f"UpdateFeatures v{version}: unsupported level", ("transaction.version", 9))
    ask("UpdateFeatures v1: no updates")
    ask("UpdateFeatures v1: one of two is rejected", present, ("unknown", 1))
    ask("UpdateFeatures v2: unknown feature", ("unknown", 1))
    ask("UpdateFeatures v2: disables an unknown feature", ("unknown", 0), kind=2)
    ask("UpdateFeatures v2: negative level", ("transaction.version", -1), kind=2)
    ask("UpdateFeatures v2: unknown upgrade type", present, kind=9)
    ask("UpdateFeatures v2: lower level as an upgrade", ("transaction.version", 1))
    ask("UpdateFeatures v2: downgrade", ("transaction.version", 1), kind=2, validate_only=True)


def reassignments(k: Session) -> None:
    k.topic("moved", 2)

    def alter(case: str, topic: str, index: int, replicas: list[int] | None, **more: bool) -> None:
        topics = [{"name": topic, "partitions": [{"partition_index": index, "replicas": replicas}]}]
        k.ask(f"AlterPartitionReassignments {case}", timeout_ms=TIMEOUT_MS, topics=topics, **more)

    for version in (0, 1):
        alter(f"v{version}: to the same replicas", "moved", 0, [1])
    alter("v1: replication factor is kept", "moved", 0, [1], allow_replication_factor_change=False)
    alter("v1: unknown broker", "moved", 0, [9])
    alter("v1: broker twice", "moved", 0, [1, 1])
    alter("v1: no replicas", "moved", 0, [])
    alter("v1: nothing to cancel", "moved", 1, None)
    alter("v1: unknown partition", "moved", 2, [1])
    alter("v1: unknown topic", "moved-absent", 0, [1])
    k.ask("AlterPartitionReassignments v1: no topics", timeout_ms=TIMEOUT_MS, topics=[])
    k.ask("ListPartitionReassignments v0: all", timeout_ms=TIMEOUT_MS, topics=None)
    some = [{"name": name, "partition_indexes": [0, 2]} for name in ("moved", "moved-absent")]
    k.ask("ListPartitionReassignments v0: known and unknown partitions", timeout_ms=TIMEOUT_MS, topics=some)
