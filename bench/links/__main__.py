"""`make bench CASE=links`: the figures of links in docs/reference/benchmarks.md. See bench/README.md."""

import sys

from ..core.run import Suite, main
from . import cost, drain
from .sections import AIMS, SECTIONS

SUITE = Suite(
    program="CASE=links scripts/bench",
    description="How fast a link drains a backlog over a long line, and what it costs to feed Apache Kafka",
    sections=SECTIONS,
    work={
        "drain-mqtt": lambda context, _: drain.run(context, "mqtt"),
        "drain-kafka": lambda context, _: drain.run(context, "kafka"),
        "cost": lambda context, _: cost.run(context),
    },
    free_bytes_min=lambda names: 4 << 30,
    minutes=15,
    verdict=lambda results: results.verdict(AIMS),
)

sys.exit(main(SUITE))
