"""The rows of the table: each one's load, what it is compared with, and its aims."""

from collections.abc import Collection
from dataclasses import dataclass, replace

from ..fleet import history, readings, storm, to_kafka
from ..harness.setups import (
    BRIDGED,
    BRIDGED_CLUSTER,
    BRIDGED_PARTITIONED,
    BRIDGED_PRODUCTION,
    BRIDGED_TLS,
    BRIDGED_ZSTD,
    DISK,
    FRAMED,
    KAFKA,
    LOGIN_SERVICE,
    MAINSTEM,
    MAINSTEM_DEFAULT,
    MAINSTEM_TLS,
    MOSQUITTO,
    MOSQUITTO_DEFAULT,
    MOSQUITTO_NODELAY,
    MOSQUITTO_PERSISTENT,
    MOSQUITTO_PRODUCTION,
    NO_LOGINS,
    NO_PRESENCE,
    NO_SCHEMA,
    NOT_REPACKED,
    ONE_NODE,
    PARTITIONED,
    PRESENCE,
    PRODUCTION,
    REPACKED,
    THREE_NODES,
    THREE_NODES_DEFAULT,
    Load,
    Setup,
)
from ..kafka import share, throughput
from ..mqtt import fleet_return, traffic
from ..security import logins


@dataclass(frozen=True)
class Figure:
    """One line of the table. `key` selects a value of the load's result; `aim` is a ratio to the reference."""

    title: str
    key: str
    unit: str
    aim: float | None
    higher_is_better: bool = False
    # The aim is a value in `unit`, not a ratio.
    aim_is_absolute: bool = False
    # Otherwise only the report on the terminal has it.
    is_published: bool = True


@dataclass(frozen=True)
class Row:
    """One load, run on Mainstem and on a reference."""

    name: str
    load: Load
    ours: Setup
    reference: Setup
    figures: tuple[Figure, ...]
    # Every round gets a new process.
    restarts: bool = False
    rounds_max: int = 100


def per_message(title: str, aim: float | None) -> tuple[Figure]:
    return (Figure(title, "cpu_us", "CPU-µs per message", aim),)


def per_delivery(title: str, aim: float) -> tuple[Figure]:
    return (Figure(title, "cpu_us", "CPU-µs per delivery", aim),)


def per_gb(title: str, aim: float | None) -> tuple[Figure]:
    return (Figure(title, "cpu_s_per_gb", "CPU-s per GB", aim),)


def rate(title: str, unit: str, aim: float) -> tuple[Figure]:
    return (Figure(title, "rate", unit, aim, higher_is_better=True),)


def fleet_figures(
    title: str, aim: float = 0.4, consumer_aim: float = 1.5, published: Collection[str] = ("cpu_us",)
) -> tuple[Figure, ...]:
    figures = (
        *per_message(f"{title}, servers", aim),
        Figure(f"{title}, consumer", "consumer_cpu_us", "CPU-µs per message", consumer_aim),
        Figure(f"{title}, p50 latency", "p50_ms", "ms", 1.0),
        Figure(f"{title}, p99 latency", "p99_ms", "ms", 1.0),
    )
    return tuple(replace(figure, is_published=figure.key in published) for figure in figures)


ROWS = (
    Row(
        "fleet-production",
        to_kafka.load,
        PRODUCTION,
        BRIDGED_PRODUCTION,
        fleet_figures("Production fleet", published=("cpu_us", "consumer_cpu_us", "p50_ms", "p99_ms")),
    ),
    Row(
        "fleet-partitions",
        to_kafka.load,
        PARTITIONED,
        BRIDGED_PARTITIONED,
        fleet_figures("12 partitions", published=("cpu_us", "p50_ms")),
    ),
    Row(
        "fleet-storm",
        storm.load,
        PRODUCTION,
        MOSQUITTO_PRODUCTION,
        (Figure("Reconnecting after a kill, until the last CONNACK", "seconds", "s", None),),
        restarts=True,
        rounds_max=3,
    ),
    Row(
        "fleet",
        to_kafka.load,
        MAINSTEM_DEFAULT,
        BRIDGED,
        fleet_figures("One node", consumer_aim=1.2),
    ),
    Row("fleet-tls", to_kafka.load, MAINSTEM_TLS, BRIDGED_TLS, fleet_figures("With TLS", 0.45)),
    Row(
        "fleet-cluster",
        to_kafka.load,
        THREE_NODES_DEFAULT,
        BRIDGED_CLUSTER,
        fleet_figures("Three nodes", 0.45),
    ),
    Row(
        "fleet-bytes",
        readings.stored,
        REPACKED,
        BRIDGED_ZSTD,
        (Figure("A stored 80 B JSON reading", "bytes", "bytes", 2.0),),
        rounds_max=1,
    ),
    Row("fleet-protobuf", to_kafka.load, FRAMED, NO_SCHEMA, per_message("Fleet to Kafka, framed Protobuf", 1.15)),
    Row(
        "fleet-return",
        fleet_return.load,
        MAINSTEM,
        MOSQUITTO_PERSISTENT,
        (
            Figure("Queueing and delivering", "cpu_s", "CPU-s", 1.0),
            Figure("Until all have their commands", "seconds", "s", None),
            Figure("p99 latency of a live pair", "live_p99_ms", "ms", 100, aim_is_absolute=True, is_published=False),
        ),
        restarts=True,
        rounds_max=3,
    ),
    *(
        Row(f"mqtt-qos{qos}", traffic.Messages(qos), MAINSTEM, MOSQUITTO, per_message(f"MQTT 1 to 1, QoS {qos}", aim))
        for qos, aim in enumerate((0.8, 0.6, 0.6))
    ),
    Row("mqtt-pairs", traffic.Messages(1, 50, 50), MAINSTEM, MOSQUITTO, per_message("MQTT 50 pairs, QoS 1", 0.3)),
    *(
        Row(
            f"mqtt-fan-out-qos{qos}",
            traffic.Messages(qos, subscribers=100),
            MAINSTEM,
            MOSQUITTO,
            per_delivery(f"MQTT fan-out to 100, QoS {qos}", aim),
        )
        for qos, aim in enumerate((0.1, 0.2))
    ),
    Row(
        "mqtt-paced",
        traffic.Messages(1, rate=1000),
        MAINSTEM,
        MOSQUITTO_NODELAY,
        (
            *per_message("MQTT QoS 1 at 1,000/s", 1.3),
            Figure("MQTT QoS 1 at 1,000/s, latency", "p50_us", "µs, p50", 1.1, is_published=False),
        ),
    ),
    Row(
        "mqtt-devices",
        traffic.Messages(1, publishers=2000, rate=10_000),
        MAINSTEM_DEFAULT,
        MOSQUITTO,
        per_message("MQTT 2,000 devices, 10,000/s, only Mainstem syncs", 1.0),
    ),
    Row(
        "mqtt-connect",
        traffic.connects,
        MAINSTEM,
        MOSQUITTO,
        (Figure("MQTT connect and disconnect", "cpu_us", "CPU-µs per connection", 1.1),),
    ),
    Row(
        "presence",
        traffic.reported_connects,
        PRESENCE,
        NO_PRESENCE,
        rate("MQTT connects with presence", "connects/s", 0.7),
        rounds_max=5,
    ),
    Row(
        "logins",
        logins.load,
        LOGIN_SERVICE,
        NO_LOGINS,
        (Figure("10,000 logins through a service that takes 20 ms", "seconds", "s", 5.0, aim_is_absolute=True),),
        rounds_max=3,
    ),
    Row(
        "mqtt-idle",
        traffic.idle,
        MAINSTEM,
        MOSQUITTO,
        (Figure("MQTT idle connection", "bytes", "bytes", 2000, aim_is_absolute=True),),
        restarts=True,
        rounds_max=3,
    ),
    Row(
        "mqtt-defaults",
        traffic.Messages(1),
        MAINSTEM_DEFAULT,
        MOSQUITTO_DEFAULT,
        per_message("MQTT 1 to 1, QoS 1, defaults: only Mainstem syncs", 1.0),
    ),
    Row(
        "mqtt-defaults-qos0",
        traffic.Messages(0),
        MAINSTEM_DEFAULT,
        MOSQUITTO_DEFAULT,
        per_message("MQTT 1 to 1, QoS 0, defaults", 1.0),
    ),
    Row(
        "mqtt-history",
        history.load,
        REPACKED,
        NOT_REPACKED,
        (
            Figure("Catch-up of repacked history", "catch_up_rate", "messages/s", 1.0, higher_is_better=True),
            Figure("Replay of repacked history", "replay_rate", "messages/s", 1.0, higher_is_better=True),
            Figure("Replay of one device in 2,000", "device_rate", "messages/s", 1.0, higher_is_better=True),
        ),
        restarts=True,
        rounds_max=3,
    ),
    Row("kafka-produce", throughput.produce, MAINSTEM, KAFKA, per_gb("Kafka produce, 64 KiB batches", 0.4)),
    Row("kafka-consume", throughput.consume, MAINSTEM, KAFKA, per_gb("Kafka consume", 0.8)),
    Row(
        "kafka-small",
        throughput.small_requests,
        MAINSTEM,
        KAFKA,
        (Figure("Kafka produce, one 100 B record per request", "cpu_us", "CPU-µs per request", 0.15),),
    ),
    Row(
        "kafka-defaults",
        throughput.produce,
        MAINSTEM_DEFAULT,
        KAFKA,
        per_gb("Kafka produce, defaults: only Mainstem syncs", None),
    ),
    *(
        Row(
            f"share-{count}",
            share.Workers(count),
            MAINSTEM,
            KAFKA,
            (Figure(f"Kafka share group, {title}", "cpu_us", "CPU-µs per record", 0.5),),
        )
        for count, title in ((1, "one worker"), (16, "16 workers"))
    ),
    Row(
        "cluster-mqtt",
        traffic.across_nodes,
        THREE_NODES,
        ONE_NODE,
        rate("Three nodes, MQTT 1 to 1, QoS 1", "messages/s", 0.4),
    ),
    Row(
        "cluster-connect",
        traffic.connects,
        THREE_NODES,
        ONE_NODE,
        rate("Three nodes, MQTT connects", "connects/s", 0.5),
    ),
    Row(
        "cluster-produce",
        throughput.replicated,
        THREE_NODES_DEFAULT,
        DISK,
        rate("Three replicas, 1 MB batches, with fsync", "MB/s", 0.9),
        rounds_max=3,
    ),
)

# The rows of the manual's tables. All other rows run only when they are asked for.
FLEET_TABLE = ("fleet-production", "fleet-storm", "fleet", "fleet-bytes")
PARTITIONS_TABLE = ("fleet-partitions",)
RETURN_TABLE = ("fleet-return",)
MAIN_TABLE = (
    "mqtt-qos0",
    "mqtt-qos1",
    "mqtt-fan-out-qos1",
    "mqtt-paced",
    "mqtt-devices",
    "mqtt-connect",
    "mqtt-idle",
    "mqtt-defaults",
    "kafka-produce",
    "kafka-consume",
    "kafka-small",
    "kafka-defaults",
    "share-16",
)
