"""`make bench CASE=tier`: the figures of tiered storage in docs/reference/benchmarks.md. See bench/README.md."""

import sys

from ..harness.run import Suite, main
from . import backups, cold_reads, metadata, uploads
from .sections import AIMS, SECTIONS

SUITE = Suite(
    program="CASE=tier scripts/bench",
    description="Cold reads from an object store, produce latency while uploading, the size of the metadata, backups",
    sections=SECTIONS,
    work={
        **dict.fromkeys(("cold-reads", "requests"), lambda context, _: cold_reads.run(context)),
        "uploads": lambda context, _: uploads.run(context),
        "metadata": lambda context, _: metadata.run(context),
        "backups": lambda context, _: backups.run(context),
    },
    free_bytes_min=lambda names: 10 << 30,
    minutes=15,
    verdict=lambda results: results.verdict(AIMS),
)

sys.exit(main(SUITE))
