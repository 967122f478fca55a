"""The tables of the tier suite."""

from ..harness.results import Section

TIERED, STORE, OF_STORE, CPU = "Fetch, MB/s", "GET, MB/s", "Fetch ÷ GET", "node CPU, s per GB"
# Row: `max.partition.fetch.bytes`, and the MB/s to which the store is limited.
COLD_READS = {
    "store on loopback, fetches of 1 MiB": (1 << 20, None),
    "store on loopback, fetches of 16 MiB": (16 << 20, None),
    "store behind 20 ms and 100 MB/s a connection, fetches of 1 MiB": (1 << 20, 100),
}

STORING, CONSUMING = "to store", "to consume"
REQUESTS = {"PUT and LIST": ("put", "put_part", "list"), "GET": ("get",)}

LOCAL, UPLOADING, SLOWDOWN = "not tiered", "uploading", "uploading ÷ not tiered"
S3, DIRECTORY = "S3", "directory"
QUANTILES = {"p50": 0.5, "p99": 0.99}

FEW, MANY, GROWTH = "100 segments", "10,000 segments", "10,000 ÷ 100"
SNAPSHOT = "metadata snapshot, bytes"

BACKUP_RATE, PUT_RATE, OF_PUT = "backup, MB/s", "PUT, MB/s", "backup ÷ PUT"
BACKUP_MEMORY, RESENT = "added memory, MiB", "second backup, % of the first"
BACKUP_SIZES = {"backup of 200 MB": 200e6, "backup of 2 GB": 2e9}


def latency_row(store: str, quantile: str) -> str:
    return f"{store}, {quantile}, ms"


SECTIONS = (
    Section(
        "cold-reads",
        "Cold reads",
        (TIERED, STORE, OF_STORE, CPU),
        tuple(COLD_READS),
        "One consumer reads 1 GB of one partition from MinIO, through an empty cache. GET is curl reading the packs.",
    ),
    Section(
        "requests",
        "Requests for each GiB",
        (STORING, CONSUMING),
        tuple(REQUESTS),
        "Of the cold reads, with segments of 256 MiB.",
    ),
    Section(
        "uploads",
        "Produce latency while uploading",
        (LOCAL, UPLOADING, SLOWDOWN),
        tuple(latency_row(store, quantile) for store in (S3, DIRECTORY) for quantile in QUANTILES),
        "200 records of 1 kB a second with acks=all, beside 50 MB/s to another partition of the topic.",
    ),
    Section(
        "metadata",
        "Metadata",
        (FEW, MANY, GROWTH),
        (SNAPSHOT,),
        "One partition, all of whose sealed segments are in the store only.",
    ),
    Section(
        "backups",
        "Backups",
        (BACKUP_RATE, PUT_RATE, OF_PUT, BACKUP_MEMORY, RESENT),
        tuple(BACKUP_SIZES),
        "One partition goes to MinIO, unpaced, and again without new records. PUT is curl writing objects of 32 MiB.",
    ),
)

AIMS = {
    **dict.fromkeys(COLD_READS, (OF_STORE, "least", 0.7, "")),
    **{latency_row(store, "p99"): (SLOWDOWN, "most", 1.2, "") for store in (S3, DIRECTORY)},
    **dict.fromkeys(BACKUP_SIZES, (OF_PUT, "least", 0.6, "")),
    # Offsets and counters have more digits.
    SNAPSHOT: (GROWTH, "most", 1.01, ""),
}
