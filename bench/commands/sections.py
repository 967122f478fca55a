"""The tables of the commands suite."""

from enum import StrEnum

from ..harness.results import Section

MAINSTEM, KCAT, MOSQUITTO, RATIO = "Mainstem", "kcat", "Mosquitto", "ratio"


class Read(StrEnum):
    CONSUME = "`topic consume`"
    CONSUME_ZSTD = "`topic consume`, 12 partitions of zstd"
    EXPORT = "A CSV of all fields, against kcat and jq"
    TREE = "`mqtt tree`, against kcat and awk"


class Publish(StrEnum):
    FLEET = "500 devices, one publish at a time"
    PIPELINED = "One connection, 500 publishes at a time"


SECTIONS = (
    Section(
        "reads",
        "Reads on the command line",
        (MAINSTEM, KCAT, RATIO),
        tuple(Read),
        "CPU-µs per record, of the node and the command together. A topic has 300,000 readings of 20,000 devices.",
    ),
    Section(
        "retained",
        "Retained publishes",
        (MAINSTEM, MOSQUITTO, RATIO),
        tuple(Publish),
        "The broker's CPU-µs per publish at QoS 1, to 500 topics. Mainstem has no fsync, and Mosquitto stores nothing.",
    ),
)

AIMS: dict[str, tuple[str, str, float, str]] = {
    Read.CONSUME: (RATIO, "most", 2.0, ""),
    Read.CONSUME_ZSTD: (RATIO, "most", 2.0, ""),
    Read.TREE: (RATIO, "most", 1.0, ""),
    Publish.FLEET: (RATIO, "most", 1.5, ""),
    Publish.PIPELINED: (RATIO, "most", 1.5, ""),
}
