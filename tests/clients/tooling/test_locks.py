"""No further lock becomes one that all workers take for every message. See docs/internals/locks.md."""

import platform
import re

import pytest

from bench.locks.counter import CountedProgram
from bench.locks.load import LOADS, count
from harness.broker import binary

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(900),
    pytest.mark.skipif(platform.machine() != "x86_64", reason="the counter decodes x86-64"),
]

# The scheduler's counts depend on the machine's speed. An optimised worker is inlined into its thread's start.
SCHEDULER = re.compile(r"env::scheduler|tokio::runtime|parking_lot::condvar|__rust_begin_short_backtrace")
# The most acquisitions per message of one lock, by the first pattern that matches one of its sites.
BUDGETS = {
    "directory::space": 2.5,
    "Checkpoint|TopicTraffic|TopicConfigs|Round>::plan|last_answered|has_lost_controller|Pacer|log::shard": 1.5,
    # These are taken up to three times for each fetch, and the machine's load decides how many messages share a fetch.
    "mainstem_kafka::(connection|fetch::kept)": 1.5,
    "": 0.75,
}


@pytest.fixture(scope="module")
def program(tmp_path_factory):
    return CountedProgram(binary(), tmp_path_factory.mktemp("locks"))


@pytest.mark.parametrize("load", ["to-kafka", "to-mqtt"])
def test_no_lock_is_taken_more_often_than_its_budget(program, load):
    locks, messages = count(program, LOADS[load], passes=3)
    # The run queue's lock has many sites, and the most frequent one depends on the machine's load.
    locks = [lock for lock in locks if not any(site.endswith("Schedule<M>>::schedule") for site in lock.sites)]
    busy = [(", ".join(lock.sites), lock.count / messages) for lock in locks if not SCHEDULER.search(lock.site)]
    # Every turn of a shard reserves disk space, so a counter that works finds that lock.
    assert any("directory::space" in site and rate > 0.05 for site, rate in busy)

    def budget(site):
        return next(most for pattern, most in BUDGETS.items() if re.search(pattern, site))

    assert [(site, rate) for site, rate in busy if rate > budget(site)] == []
