"""`make bench CASE=security`: the security figures of docs/reference/benchmarks.md. See bench/README.md."""

import sys

from ..harness.run import Suite, main
from . import access, tls
from .sections import AIMS, SECTIONS

SUITE = Suite(
    program="CASE=security scripts/bench",
    description="What users, ACLs and TLS cost",
    sections=SECTIONS,
    work={"access": lambda context, _: access.run(context), "tls": lambda context, _: tls.run(context)},
    free_bytes_min=lambda names: 4 << 30,
    minutes=18,
    verdict=lambda results: results.verdict(AIMS),
)

sys.exit(main(SUITE))
