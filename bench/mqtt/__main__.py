"""`make bench CASE=mqtt`: the figures of large MQTT fleets in docs/reference/benchmarks.md. See bench/README.md."""

import sys

from ..harness.run import Suite, main
from . import retained, sessions, stalled, subscriptions
from .sections import AIMS, SECTIONS

SUITE = Suite(
    program="CASE=mqtt scripts/bench",
    description="Retained messages, offline sessions, stalled subscribers and subscriptions, at N and 10 N",
    sections=SECTIONS,
    work={
        "retained": lambda context, _: retained.run(context),
        "sessions": lambda context, _: sessions.run(context),
        "stalled": lambda context, _: stalled.run(context),
        "subscriptions": lambda context, _: subscriptions.run(context),
    },
    free_bytes_min=lambda names: 4 << 30,
    minutes=18,
    verdict=lambda results: results.verdict(AIMS),
)

sys.exit(main(SUITE))
