"""`make bench CASE=commands`: reads on the command line, and retained publishes. See bench/README.md."""

import sys

from ..harness.run import Suite, main
from . import reads, retained
from .sections import AIMS, SECTIONS

SUITE = Suite(
    program="CASE=commands scripts/bench",
    description="`topic consume`, exports and `mqtt tree` beside kcat, and retained publishes beside Mosquitto",
    sections=SECTIONS,
    work={
        "reads": lambda context, _: reads.run(context),
        "retained": lambda context, _: retained.run(context),
    },
    free_bytes_min=lambda names: 1 << 30,
    minutes=5,
    verdict=lambda results: results.verdict(AIMS),
)

sys.exit(main(SUITE))
