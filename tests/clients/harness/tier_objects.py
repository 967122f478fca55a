"""The objects of a tiered partition, and the admin requests that change what it keeps."""

import uuid
from collections.abc import Mapping
from contextlib import suppress

from confluent_kafka import KafkaException, TopicCollection, TopicPartition
from confluent_kafka.admin import AdminClient
from confluent_kafka.admin._config import AlterConfigOpType, ConfigEntry, ConfigResource

from . import tier
from .broker import Broker
from .wait import until


def admin_of(target: tier.Target) -> AdminClient:
    return AdminClient({**target.librdkafka(), "log_level": 0})


def alter(target: tier.Target, topic: str, config: Mapping[str, str]) -> None:
    entries = [ConfigEntry(name, value, incremental_operation=AlterConfigOpType.SET) for name, value in config.items()]
    resource = ConfigResource(ConfigResource.Type.TOPIC, topic, incremental_configs=entries)
    admin = admin_of(target)
    admin.incremental_alter_configs([resource], request_timeout=tier.LIMIT_S)[resource].result()


def delete_records(target: tier.Target, topic: str, before: int) -> None:
    admin, partition = admin_of(target), TopicPartition(topic, 0, before)
    admin.delete_records([partition], request_timeout=tier.LIMIT_S)[partition].result()


def delete_topic(target: tier.Target, topic: str) -> None:
    admin = admin_of(target)
    admin.delete_topics([topic], request_timeout=tier.LIMIT_S)[topic].result()


def seq_of(key: str) -> int:
    return int(key.rsplit("/", 1)[1][:20])


class Objects:
    """What a store has of one partition."""

    def __init__(self, target: tier.Target, store: tier.Store, topic: str, partition: int = 0) -> None:
        admin = admin_of(target)

        def topic_id() -> uuid.UUID | None:
            with suppress(KafkaException):
                found = admin.describe_topics(TopicCollection([topic]))[topic].result(tier.LIMIT_S).topic_id
                high, low = found.get_most_significant_bits(), found.get_least_significant_bits()
                return uuid.UUID(int=(high % 2**64) << 64 | low % 2**64)
            return None

        self.store = store
        self.prefix = f"topics/{until(topic_id, f'the id of {topic}', tier.LIMIT_S)}/{partition}/"

    def keys(self, extension: str = "") -> list[str]:
        """In the order of their seq."""
        return sorted(key for key in self.store.objects(self.prefix) if key.endswith(extension))

    def key(self, seq: int, extension: str) -> str:
        """A new name, as a node would choose it."""
        return f"{self.prefix}{seq:020}-{uuid.uuid4()}.{extension}"

    def wait_one_manifest(self, after: int = 0) -> str:
        """Returns the manifest once it is the only one, and of a commit after `after`."""

        def only() -> str | None:
            keys = self.keys(".manifest")
            return keys[0] if len(keys) == 1 and seq_of(keys[0]) > after else None

        found: str = until(only, lambda: f"one manifest after {after}: {self.keys()}", tier.LIMIT_S)
        return found

    def wait_gone(self, *keys: str) -> None:
        until(lambda: not set(keys) & set(self.keys()), lambda: f"{keys} are deleted: {self.keys()}", tier.LIMIT_S)


def wait_all_tiered(node: Broker, topic: str, count: int) -> tier.Status:
    """Every sealed segment of the `count` records of `tier.numbered` is tiered, and no roll is pending."""

    def is_done(row: tier.Status) -> bool:
        return row.pending_bytes == 0 and row.tier_end > 0 and (count - row.tier_end) * 1000 < 16384

    return tier.wait_status(node, topic, is_done, "has only its active segment left to tier")
