"""`make bench CASE=links`: the figures of links in docs/reference/benchmarks.md. See bench/README.md."""

import sys

from ..harness.run import Suite, main
from . import cost, drain, line, sites
from .sections import AIMS, SECTIONS

SUITE = Suite(
    program="CASE=links scripts/bench",
    description="A link on a long line, also beside Mosquitto's bridge, and what it costs to feed Apache Kafka",
    sections=SECTIONS,
    work={
        "line": lambda context, _: line.run(context),
        "drain-mqtt": lambda context, _: drain.run(context, "mqtt"),
        "drain-kafka": lambda context, _: drain.run(context, "kafka"),
        "cost": lambda context, _: cost.run(context),
        "sites": lambda context, _: sites.run(context),
    },
    free_bytes_min=lambda names: 4 << 30,
    minutes=20,
    verdict=lambda results: results.verdict(AIMS),
)

sys.exit(main(SUITE))
