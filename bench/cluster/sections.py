"""The tables of docs/reference/benchmarks.md and what is aimed at."""

from ..harness.results import Section

OURS, OURS_OS, OURS_ONE = "Mainstem", "Mainstem, `flush=os`", "Mainstem, 1 replica"
KAFKA = "Apache Kafka"
TO_ONE, TO_KAFKA, AIM = "To 1 replica", "To Kafka", "Aim"

PEAK, PEAK_CPU = "produced, MB/s", "brokers' CPU-s per GB"
SMALL, SMALL_CPU = "batches of 64 KiB: produced, MB/s", "batches of 64 KiB: brokers' CPU-s per GB"
CLIENT = "client's share of the CPU time"
BATCH, UNWRITTEN = "average batch, KiB", "share that is not on the disk at the end"
ENCODED, ENCODED_CPU = "encoded ahead: produced, MB/s", "encoded ahead: brokers' CPU-s per GB"
DISK = "the disk by itself, MB/s for each of 3 replicas"

LONG, LONG_CPU = "for 20 s: produced, MB/s", "for 20 s: brokers' CPU-s per GB"
WRITTEN = "until all is on the disk, MB/s"

RATE, RATE_CPU = "rate, MB/s", "brokers' CPU-s per GB at this rate"
P50, P99, P999 = "p50, ms", "p99, ms", "p99.9, ms"

WITHOUT, ROLLS, MORE = "Without rolls", "With rolls", "More"
ROLL, ROLL_KILLED, ROLL_KAFKA = (
    "Mainstem, p99.9, ms",
    "Mainstem, the metadata's leader killed just before, p99.9, ms",
    "Apache Kafka, p99.9, ms",
)
COUNTS = {
    ROLL: "Mainstem, rolls",
    ROLL_KILLED: "Mainstem, the metadata's leader killed just before, rolls",
    ROLL_KAFKA: "Apache Kafka, rolls",
}

# Row: the least or the most that is aimed at, of which column, as it is printed.
AIMS = {
    PEAK: (TO_KAFKA, "least", 2, "to Kafka at least 2"),
    PEAK_CPU: (TO_KAFKA, "most", 0.4, "to Kafka at most 0.4"),
    SMALL: (TO_KAFKA, "least", 2, "to Kafka at least 2"),
    SMALL_CPU: (TO_KAFKA, "most", 0.4, "to Kafka at most 0.4"),
    ENCODED: (TO_KAFKA, "least", 2, "to Kafka at least 2"),
    ENCODED_CPU: (TO_KAFKA, "most", 0.4, "to Kafka at most 0.4"),
    P99: (TO_KAFKA, "most", 0.5, "to Kafka at most 0.5"),
    ROLL: (MORE, "most", 20, "at most 20 more"),
    ROLL_KILLED: (MORE, "most", 20, "at most 20 more"),
}


def section(name, title, columns, rows, note):
    """A table whose last column tells what is aimed at."""
    fixed = {AIM: {row: AIMS[row][3] for row in rows if row in AIMS}}
    return Section(name, title, (*columns, AIM), rows, note, fixed)


SECTIONS = (
    section(
        "peak",
        "As fast as it goes",
        (OURS, OURS_OS, OURS_ONE, KAFKA, TO_ONE, TO_KAFKA),
        (PEAK, PEAK_CPU, CLIENT, BATCH, UNWRITTEN, SMALL, SMALL_CPU, ENCODED, ENCODED_CPU, DISK),
        "One librdkafka producer, `acks=all`, records of 1 KiB to 12 partitions with 3 replicas and "
        "`min.insync.replicas=2`, at most 32 MiB under way. Batches of up to 1 MB, the library's default, then of up "
        "to 64 KiB. Then batches of 1 MB that are encoded ahead, five under way to each leader, so that hardly a "
        "client takes part. CPU is that of all brokers together, 1 GB is 10^9 bytes of record "
        "values. The topic with 1 replica is in the same cluster and has the default flush policy too. "
        "Ratios are those of the first column.",
    ),
    section(
        "sustained",
        "For longer, and until it is written",
        (OURS, KAFKA, TO_KAFKA),
        (LONG, LONG_CPU, WRITTEN),
        "The first load of the first table for 20 s, not 5: in 5 s the page cache takes all that Kafka acknowledges, "
        "and the disk is left for later. The last row also counts the time of a `sync` at the end.",
    ),
    section(
        "latency",
        "At half of the lower one's most",
        (OURS, OURS_OS, KAFKA, TO_KAFKA),
        (RATE, P50, P99, P999, RATE_CPU, CLIENT),
        "The same topics at a fixed rate: half of what the slower of the two clusters did at the most. Open loop: "
        "each record counts from when it was due until it is acknowledged, with the 5 ms for which librdkafka waits "
        "by default for more records.",
    ),
    section(
        "rolls",
        "Across the rolls of segments",
        (WITHOUT, ROLLS, MORE),
        (ROLL, COUNTS[ROLL], ROLL_KILLED, COUNTS[ROLL_KILLED], ROLL_KAFKA, COUNTS[ROLL_KAFKA]),
        "The same rate to 3 partitions (more where it is high), with `segment.bytes` of 1 GiB and of 64 MiB, where all "
        "are full at about the same moment. The node that leads the metadata is killed (`kill -9`) 0.1 s before "
        "the next segments are asked for, in both runs. It has none of the partitions, which are on the other three of four nodes: told is what a roll costs "
        "while nobody leads the metadata, not what a fail-over does.",
    ),
)
