"""`make bench-cluster`: the figures of docs/reference/benchmarks.md. See bench/README.md."""

import os
import sys

from ..harness.clusters import Fleet
from ..harness.run import Suite, main
from . import rolls, speed
from .sections import AIMS, SECTIONS

SUITE = Suite(
    program="scripts/bench-cluster",
    description="Three nodes beside three Apache Kafka brokers",
    sections=SECTIONS,
    work={"peak": speed.peak, "sustained": speed.sustained, "latency": speed.latency, "rolls": rolls.run},
    free_bytes_min=lambda names: 40 << 30,
    minutes=29,
    fleet=lambda work: Fleet(work, os.environ.get("BENCH_PEERS")),
    verdict=lambda results: results.verdict(AIMS),
)

sys.exit(main(SUITE))
