"""The size of a metadata snapshot with few and with many tiered segments."""

import time
from contextlib import closing
from functools import partial

from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource  # type: ignore[attr-defined]

from ..harness import targets, topics
from ..harness.context import ClientError, Context
from . import nodes
from .client import Client
from .sections import FEW, GROWTH, MANY, SNAPSHOT

SEGMENTS = {FEW: 100, MANY: 10_000}
# Each batch fills a segment.
SEGMENT_BYTES = 16_384
CONFIGS = {"remote.storage.enable": "true", "internal.segment.bytes": str(SEGMENT_BYTES), "local.retention.bytes": "0"}
# A node stores a snapshot after so many metadata commands.
SNAPSHOT_COMMANDS = 5000
GAUGE_REFRESH_S = 6


def run(context: Context) -> None:
    context.attempt("metadata", [FEW, MANY, GROWTH], [SNAPSHOT], partial(compare, context))


def compare(context: Context) -> dict[str, dict[str, float]]:
    sizes = {column: snapshot_bytes(context, int(count * context.scale)) for column, count in SEGMENTS.items()}
    return {column: {SNAPSHOT: size} for column, size in (sizes | {GROWTH: sizes[MANY] / sizes[FEW]}).items()}


def snapshot_bytes(context: Context, segments: int) -> float:
    with nodes.node(context, {}) as node:
        topics.create(node.kafka_port, nodes.TOPIC, CONFIGS)
        with closing(Client(node, 1, SEGMENT_BYTES)) as client:
            for _ in range(segments):
                client.produce()
        if (tiered := nodes.wait_dropped(node)) < segments - 1:
            raise ClientError(f"{tiered} of {segments} segments are tiered")
        cause_snapshot(node)
        time.sleep(GAUGE_REFRESH_S)
        return nodes.metric(node, "mainstem_metadata_snapshot_bytes")


def cause_snapshot(node: targets.Mainstem) -> None:
    """Changes a config of another topic back and forth."""
    topics.create(node.kafka_port, "other", {})
    admin = topics.admin(node.kafka_port)
    for number in range(SNAPSHOT_COMMANDS + 100):
        value = str(1_000_000 + number % 2)
        entry = ConfigEntry("retention.ms", value, incremental_operation=AlterConfigOpType.SET)
        resource = ConfigResource("topic", "other", incremental_configs=[entry])
        admin.incremental_alter_configs([resource])[resource].result(nodes.LIMIT_S)
