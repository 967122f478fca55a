"""`make bench CASE=locks`: lock acquisitions per message with 16 workers. See docs/internals/locks.md."""

import sys
from argparse import Namespace
from collections import defaultdict

from ..harness.context import Context
from ..harness.results import Section
from ..harness.run import Suite, main
from ..harness.setups import binary_of
from .counter import CountedProgram, Lock
from .load import LOADS, count

PASSES = 8
ALL, LOCKS, BUSIEST, THREADS = "Per message", "Locks", "The busiest, per message", "Its threads"
# A site is listed if one of its locks is taken this often for each message.
LISTED_MIN = 0.05


def columns(locks: list[Lock], messages: int) -> dict[str, dict[str, float]]:
    by_site = defaultdict(list)
    # So each site's first lock is its busiest.
    for lock in sorted(locks, key=lambda lock: -lock.count):
        by_site["All sites"].append(lock)
        by_site[f"`{lock.site}`"].append(lock)
    rows = {site: locks for site, locks in by_site.items() if locks[0].count >= LISTED_MIN * messages}
    return {
        ALL: {site: sum(lock.count for lock in locks) / messages for site, locks in rows.items()},
        LOCKS: {site: len(locks) for site, locks in rows.items()},
        BUSIEST: {site: locks[0].count / messages for site, locks in rows.items()},
        THREADS: {site: len(locks[0].threads) for site, locks in rows.items()},
    }


def run(context: Context, options: Namespace) -> None:
    program = CountedProgram(binary_of("BROKER_BINARY"), context.work)
    passes = max(1, int(PASSES * context.scale))
    for name in options.names * context.rounds:
        context.attempt(name, [ALL], ["All sites"], lambda name=name: columns(*count(program, LOADS[name], passes)))


SUITE = Suite(
    program="CASE=locks scripts/bench",
    description="Lock acquisitions per message with 16 workers, by site",
    sections=tuple(Section(name, load.title, (ALL, LOCKS, BUSIEST, THREADS), (), "") for name, load in LOADS.items()),
    work=dict.fromkeys(LOADS, run),
    free_bytes_min=lambda names: 4 << 30,
    minutes=10,
    extend=lambda parser: parser.set_defaults(rounds=1),
)

sys.exit(main(SUITE))
