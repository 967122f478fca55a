"""The tables of the Kafka suite."""

from enum import StrEnum
from typing import NamedTuple

from ..harness.results import Section

MAINSTEM, ALWAYS, KAFKA, RATIO = "Mainstem", "Mainstem, `flush=always`", "Kafka", "Mainstem ÷ Kafka"
SLOWDOWN, MQTT, MQTT_SLOWDOWN = "÷ alone", "Mainstem, MQTT", "MQTT ÷ alone"


class Load(NamedTuple):
    """Transactional producers, and their version of the protocol."""

    producers: int
    version: int

    def __str__(self) -> str:
        return f"{self.producers} producer{'s' * (self.producers > 1)}, version {self.version}"


LOADS = (Load(1, 1), Load(1, 2), Load(16, 1), Load(16, 2))
TRANSACTIONS = {load: f"{load}: transactions/s" for load in LOADS}
TRANSACTION_CPU = {load: f"{load}: CPU-µs per transaction" for load in LOADS}
CLIENT_SHARE = "the client's share of the CPU time"


class Scale(StrEnum):
    """The rows of `partitions`."""

    WITH_DATA = "resident with data in every partition, MB"
    WITH_GROUPS = "resident with the groups too, MB"
    PEAK = "resident at most, with a burst that fills the tail cache, MB"
    RESTARTED = "resident after a restart, MB"
    DESCRIPTORS = "file descriptors, with 1,000 connections"
    THREADS = "threads"
    IDLE_CPU = "CPU without clients, % of a core"
    POLLED_CPU = "CPU while the groups wait for records, % of a core"
    STOP = "stop, s"
    START = "start to ready, s"


WAITING_CPU = "CPU, % of a core"


class Neighbour(StrEnum):
    """What runs beside the probe of `fairness`."""

    NONE = "alone"
    HUGE = "huge batches and fetches"
    COMPRESSED = "highly compressed batches"
    PARKED = "10,000 fetches parked on its partition"
    POLLING = "10,000 fetches renewed every 2 s"


LATENCY = {neighbour: (f"{neighbour}: p50", f"{neighbour}: p99") for neighbour in Neighbour}

SECTIONS = (
    Section(
        "transactions",
        "Transactions",
        (MAINSTEM, KAFKA, RATIO, ALWAYS),
        (*TRANSACTIONS.values(), *TRANSACTION_CPU.values(), CLIENT_SHARE),
        "One batch of 100 records of 100 bytes per transaction, `acks=all`, one replica. Only the last column fsyncs.",
    ),
    Section(
        "partitions",
        "10,000 partitions and 500 groups",
        (MAINSTEM,),
        tuple(Scale),
        "Default settings. 100 topics of 100 partitions, with 8 KiB in each, written at 5 MB/s. "
        "A group reads one topic and commits.",
    ),
    Section(
        "waiting",
        "500 groups that wait",
        (MAINSTEM,),
        (WAITING_CPU,),
        "Default settings. Each group has one librdkafka consumer of 100 empty partitions.",
    ),
    Section(
        "fairness",
        "Latency beside a greedy client",
        (MAINSTEM, SLOWDOWN, KAFKA, RATIO, MQTT, MQTT_SLOWDOWN),
        tuple(row for rows in LATENCY.values() for row in rows),
        "From producer to consumer in ms, at 1,000 messages/s of 128 bytes, `acks=all` or QoS 1, without fsync.",
    ),
)

AIMS = {
    **{row: (RATIO, "least", 2, "") for row in TRANSACTIONS.values()},
    Scale.WITH_GROUPS: (MAINSTEM, "most", 300, ""),
    WAITING_CPU: (MAINSTEM, "most", 10, ""),
}
