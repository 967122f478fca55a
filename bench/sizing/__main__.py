"""`make bench CASE=sizing`: the tables of docs/tasks/sizing.md. See bench/README.md."""

import resource
import sys
from argparse import Namespace
from functools import partial

from ..harness import pages
from ..harness.context import Context
from ..harness.results import Section
from ..harness.run import Suite, main
from . import plans
from .fleet import Row, measure

PAGE = pages.DOCS / "tasks" / "sizing.md"
SECTION = Section("sizing", "A fleet with TLS, logins and persistent sessions", ("N", "10 N"), tuple(Row), "")
DEVICES_MAX = 100_000
# The files that a node reserves for segments and for other connections, and a few for further clients.
OTHER_FILES = 6500


def counts(context: Context) -> tuple[int, int]:
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    small = int(min(DEVICES_MAX, files_max - OTHER_FILES) * context.scale) // 100 * 10
    if small <= 0:
        raise OSError(f"the hard limit of {files_max} open files is too low")
    return small, 10 * small


def run(context: Context, _: Namespace) -> None:
    context.results.facts["devices"] = counts(context)
    for round_ in range(context.rounds):
        for column, count in zip(SECTION.columns, counts(context), strict=True):
            context.begin_round(SECTION.name, round_)
            context.cell(SECTION.name, column, SECTION.rows, partial(measure, context, count))


def tables(context: Context, options: Namespace) -> str:
    """A full run without failures also writes them to the manual."""
    results, name = context.results, SECTION.name
    if context.problems or results.reasons:
        return str(results.markdown(options.names))
    small, large = ({row: results.median(name, row, column) for row in SECTION.rows} for column in SECTION.columns)
    planned = plans.table(counts(context), small, large)
    body = [(row, *(results.cell(name, row, column) for column in SECTION.columns)) for row in Row]
    measured = pages.markdown(("Measured", *(f"{count:,} devices" for count in counts(context))), body)
    if not options.quick:
        pages.write(context, PAGE, "machines", planned)
        pages.write(context, PAGE, "measurements", measured, pages.conditions("make bench CASE=sizing", results))
    return f"{measured}\n\n{planned}"


SUITE = Suite(
    program="CASE=sizing scripts/bench",
    description="N and 10 N devices with TLS, logins and persistent sessions, across a restart of their node",
    sections=(SECTION,),
    work={SECTION.name: run},
    free_bytes_min=lambda names: 2 << 30,
    minutes=20,
    extend=lambda parser: parser.set_defaults(rounds=1),
    tables=tables,
)

sys.exit(main(SUITE))
