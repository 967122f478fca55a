"""DescribeConfigs, AlterConfigs, IncrementalAlterConfigs, and the values of topic configs."""

from typing import Any

from ..codec import Message
from ..session import TIMEOUT_MS, Session
from .shapes import BROKER, BROKER_LOGGER, CLIENT_METRICS, GROUP, TOPIC, pairs

SET, DELETE, APPEND, SUBTRACT = range(4)
INT_MAX, LONG_MAX = str(2**31 - 1), str(2**63 - 1)
# For each topic config, values at and beyond Kafka's limits.
VALUES = {
    "cleanup.policy": ["compact,delete", " delete , compact ", "delete,delete", "", "Compact", "x"],
    "compression.type": ["producer", "uncompressed", "lz4", "none", "LZ4"],
    "compression.gzip.level": ["-1", "0", "9", "10"],
    "compression.lz4.level": ["0", "1", "17", "18"],
    "compression.zstd.level": ["-131072", "22", "23"],
    "delete.retention.ms": ["-1", "0", LONG_MAX],
    "file.delete.delay.ms": ["-1", "0"],
    "flush.messages": ["0", "1", LONG_MAX],
    "flush.ms": ["-1", "0", LONG_MAX],
    "follower.replication.throttled.replicas": ["*", "0:1,1:1", "x"],
    "leader.replication.throttled.replicas": ["", "0:1"],
    "index.interval.bytes": ["-1", "0", INT_MAX],
    "local.retention.bytes": ["-3", "-2", "1000"],
    "local.retention.ms": ["-3", "-2", "1000"],
    "max.compaction.lag.ms": ["0", "1", LONG_MAX],
    "max.message.bytes": ["-1", "0", "104857600", INT_MAX, "2147483648"],
    "message.timestamp.after.max.ms": ["-1", "0", LONG_MAX],
    "message.timestamp.before.max.ms": ["-1", "0"],
    "message.timestamp.type": ["LogAppendTime", "logappendtime"],
    "message.format.version": ["3.0"],
    "min.cleanable.dirty.ratio": ["0", "1", ".01", "1e-2", "0.5d", "NaN", "0x1p-1", "1.1", "-0.1"],
    "min.compaction.lag.ms": ["-1", "0", LONG_MAX],
    "min.insync.replicas": ["0", "3", INT_MAX],
    "preallocate": ["true", "TRUE", "1"],
    "remote.storage.enable": ["false", "true"],
    "remote.log.copy.disable": ["true"],
    "remote.log.delete.on.disable": ["true"],
    "retention.bytes": ["-2", "-1", "0", LONG_MAX],
    "retention.ms": ["-2", "-1", "0", " 5 ", "+5", "1.5", "7d", "", LONG_MAX],
    "segment.bytes": ["1048575", "1048576", INT_MAX, "2147483648"],
    "segment.index.bytes": ["3", "4", INT_MAX],
    "segment.jitter.ms": ["-1", "1000"],
    "segment.ms": ["0", "1", LONG_MAX],
    "unclean.leader.election.enable": ["true", "false", "yes"],
}


def _resource(kind: int, name: str, **more: Any) -> Message:
    return {"resource_type": kind, "resource_name": name} | more


def _describe(k: Session, what: str, kind: int, name: str, *keys: str) -> None:
    resources = [_resource(kind, name, configuration_keys=list(keys) or None)]
    k.ask(f"DescribeConfigs v4: {what}", resources=resources, include_synonyms=True)


def _change(k: Session, what: str, kind: int, name: str, *changes: tuple[int, str, str | None], **more: bool) -> None:
    configs = [{"config_operation": operation, "name": key, "value": value} for operation, key, value in changes]
    k.ask(f"IncrementalAlterConfigs v1: {what}", resources=[_resource(kind, name, configs=configs)], **more)


def _replace(k: Session, what: str, kind: int, name: str, configs: dict[str, str | None], **more: bool) -> None:
    k.ask(f"AlterConfigs v2: {what}", resources=[_resource(kind, name, configs=pairs(configs))], **more)


def topic_config_values(k: Session) -> None:
    def validate(what: str, configs: dict[str, str | None]) -> None:
        topic = {"name": "valued", "num_partitions": 1, "replication_factor": 1, "configs": pairs(configs)}
        k.ask(
            f"CreateTopics v7: {what}",
            only={"configs": configs, "topic_id": []},
            topics=[topic],
            timeout_ms=TIMEOUT_MS,
            validate_only=True,
        )

    for key, values in VALUES.items():
        for value in values:
            validate(f"{key}={value}", {key: value})
    validate("compaction lags that cross", {"min.compaction.lag.ms": "9", "max.compaction.lag.ms": "8"})


def describe_configs(k: Session) -> None:
    k.topic("described", configs={"cleanup.policy": "compact"})
    _describe(k, "kafka-configs --describe --all", TOPIC, "described")
    keys = ["cleanup.policy", "delete.retention.ms", "nonsense"]
    some = _resource(TOPIC, "described", configuration_keys=keys)
    k.ask("DescribeConfigs v1: oldest", resources=[some])
    k.ask("DescribeConfigs v3: documentation", resources=[some], include_documentation=True)
    k.ask("DescribeConfigs v4: resource twice", resources=[some, some])
    k.ask("DescribeConfigs v4: empty keys", only={"configs": keys}, resources=[some | {"configuration_keys": []}])
    k.ask("DescribeConfigs v4: no resources")
    _describe(k, "unknown topic", TOPIC, "described-absent")
    _describe(k, "illegal topic name", TOPIC, "a b")
    _describe(k, "empty topic name", TOPIC, "")
    _describe(k, "internal topic", TOPIC, "__consumer_offsets", "cleanup.policy")
    _describe(k, "static broker configs", BROKER, "1", "node.id", "num.partitions", "group.min.session.timeout.ms")
    defaults = ("auto.create.topics.enable", "default.replication.factor", "delete.topic.enable", "broker.id")
    _describe(k, "broker configs that tools read", BROKER, "1", *defaults, "offsets.retention.minutes")
    _describe(
        k, "topic defaults of a broker", BROKER, "1", "log.cleanup.policy", "log.retention.ms", "compression.type"
    )
    _describe(k, "other broker", BROKER, "9", "node.id")
    _describe(k, "broker that is no number", BROKER, "x")
    _describe(k, "broker logger", BROKER_LOGGER, "1", "root")
    _describe(k, "group", GROUP, "g", "consumer.session.timeout.ms")
    _describe(k, "client metrics", CLIENT_METRICS, "m", "interval.ms")
    _describe(k, "unknown resource type", 99, "x")


def alter_topic_configs(k: Session) -> None:
    k.topic("altered")

    def change(what: str, *changes: tuple[int, str, str | None], **more: bool) -> None:
        _change(k, what, TOPIC, "altered", *changes, **more)

    def show(what: str) -> None:
        _describe(k, what, TOPIC, "altered", "cleanup.policy", "delete.retention.ms", "retention.bytes")

    change("kafka-configs --add-config", (SET, "delete.retention.ms", "5"), (SET, "retention.bytes", "9"))
    change("kafka-configs --delete-config", (DELETE, "retention.bytes", ""))
    change("append to a default", (APPEND, "cleanup.policy", "compact"))
    change("append again", (APPEND, "cleanup.policy", "compact"))
    change("validate only", (SET, "retention.bytes", "1"), validate_only=True)
    change("good and bad value", (SET, "retention.bytes", "1"), (SET, "segment.ms", "x"))
    show("after IncrementalAlterConfigs")
    change("subtract", (SUBTRACT, "cleanup.policy", "delete"))
    change("subtract what is not there", (SUBTRACT, "cleanup.policy", "x"))
    change("append a bad item", (APPEND, "cleanup.policy", "x"))
    change("append to a number", (APPEND, "retention.ms", "1"))
    change("set null", (SET, "retention.ms", None))
    change("set an unknown key", (SET, "nonsense", "1"))
    change("delete an unknown key", (DELETE, "nonsense", None))
    change("key twice", (SET, "segment.ms", "1000"), (DELETE, "segment.ms", None))
    change("unknown operation", (9, "retention.ms", "1"))
    change("no changes")
    show("after subtracting")
    _change(k, "unknown topic", TOPIC, "altered-absent", (SET, "retention.ms", "1"))
    _change(k, "empty topic name", TOPIC, "", (SET, "retention.ms", "1"))
    _change(k, "unknown resource type", 99, "x", (SET, "retention.ms", "1"))
    resource = _resource(TOPIC, "altered", configs=pairs({"retention.bytes": "7"}))
    k.ask("IncrementalAlterConfigs v0: oldest", resources=[resource])
    k.ask("IncrementalAlterConfigs v1: resource twice", resources=[resource, resource])
    k.ask("AlterConfigs v0: replaces all", resources=[resource])
    k.ask("AlterConfigs v2: key twice", resources=[resource | {"configs": resource["configs"] * 2}])
    _replace(k, "validate only", TOPIC, "altered", {"retention.bytes": "1"}, validate_only=True)
    _replace(k, "bad value", TOPIC, "altered", {"retention.bytes": "x"})
    _replace(k, "unknown key", TOPIC, "altered", {"nonsense": "1"})
    show("after AlterConfigs")
    _replace(k, "null value", TOPIC, "altered", {"retention.bytes": None})
    _replace(k, "unknown topic", TOPIC, "altered-absent", {"retention.bytes": "1"})
    _replace(k, "unknown resource type", 99, "x", {"retention.bytes": "1"})


def alter_broker_configs(k: Session) -> None:
    k.topic("inheriting")
    key, other = "log.retention.bytes", "log.cleaner.delete.retention.ms"

    def show(what: str) -> None:
        _describe(k, f"cluster {what}", BROKER, "", key, other)
        _describe(k, f"broker {what}", BROKER, "1", key, other)
        _describe(k, f"topic {what}", TOPIC, "inheriting", "retention.bytes", "delete.retention.ms")

    _change(k, "cluster default", BROKER, "", (SET, key, "1000000000"))
    show("with a cluster default")
    _replace(k, "another key of one broker", BROKER, "1", {other: "5"})
    show("with different keys in both layers")
    _change(k, "same key of one broker", BROKER, "1", (SET, key, "2000000000"))
    show("with one key in both layers")
    _change(k, "delete from one broker", BROKER, "1", (DELETE, key, None))
    # Kafka sets this one itself, and rejects its removal.
    _replace(k, "replace the cluster defaults", BROKER, "", {"min.insync.replicas": "1"})
    show("after replacing the cluster defaults")
    _replace(k, "clear the cluster defaults", BROKER, "", {})
    removal = [{"name": "min.insync.replicas", "config_operation": DELETE}]
    resources = [_resource(BROKER, "", configs=removal)]
    k.ask("IncrementalAlterConfigs v1: remove min.insync.replicas", resources=resources)
    _replace(k, "clear one broker", BROKER, "1", {})
    _change(k, "read-only broker config", BROKER, "1", (SET, "auto.create.topics.enable", "false"))
    _change(k, "read-only cluster config", BROKER, "", (SET, "log.retention.hours", "1"))
    _change(k, "bad broker value", BROKER, "1", (SET, key, "x"))
    _change(k, "unknown broker key", BROKER, "", (SET, "nonsense", "1"), validate_only=True)
    _change(k, "thread count", BROKER, "", (SET, "num.io.threads", "8"), validate_only=True)
    retention, lag = "log.retention.ms", "log.cleaner.max.compaction.lag.ms"
    _change(k, "log.retention.ms=0", BROKER, "", (SET, retention, "0"))
    _change(k, "negative retention, short lag", BROKER, "", (SET, retention, "-2"), (SET, lag, "8"))
    _describe(k, "log.retention.ms=-2", BROKER, "", retention)
    _change(k, "lag above the broker's", TOPIC, "inheriting", (SET, "min.compaction.lag.ms", "9"), validate_only=True)
    _change(k, "delete from the cluster", BROKER, "", (DELETE, retention, None), (DELETE, lag, None))
    _change(k, "broker logger", BROKER_LOGGER, "1", (SET, "root", "INFO"), validate_only=True)
    _change(k, "other broker", BROKER, "9", (SET, key, "1"))
    _change(k, "broker that is no number", BROKER, "x", (SET, key, "1"))
    _replace(k, "read-only broker config", BROKER, "1", {"auto.create.topics.enable": "false"})
