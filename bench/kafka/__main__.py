"""`make bench CASE=kafka`: the Kafka figures of docs/reference/benchmarks.md. See bench/README.md."""

import sys

from ..harness.run import Suite, main
from . import fairness, partitions, transactions
from .brokers import Fleet
from .sections import AIMS, SECTIONS

SUITE = Suite(
    program="CASE=kafka scripts/bench",
    description="Transactions, many partitions and fairness between Kafka clients",
    sections=SECTIONS,
    work={
        "transactions": lambda context, _: transactions.run(context),
        "partitions": lambda context, _: partitions.run(context),
        "waiting": lambda context, _: partitions.run_waiting(context),
        "fairness": lambda context, _: fairness.run(context),
    },
    free_bytes_min=lambda names: 8 << 30,
    minutes=12,
    fleet=Fleet,
    verdict=lambda results: results.verdict(AIMS),
)

sys.exit(main(SUITE))
