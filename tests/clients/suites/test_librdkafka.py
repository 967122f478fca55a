"""librdkafka's own tests against three nodes, once with each group protocol, and those of share groups.

LIBRDKAFKA_TESTS=0030,0081_admin/do_test_ListOffsets  runs the tests whose names begin so, even if they are left out.
LIBRDKAFKA_BROKER=kafka  runs them against Apache Kafka. Without LIBRDKAFKA_TESTS it runs the tests in
                         librdkafka/left_out.toml, which must end as that file says.
"""

import os
import socket
import tomllib
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from suites.librdkafka import build, clusters
from suites.librdkafka.clusters import Setup
from suites.librdkafka.runner import Runner, jobs

SOFTWARE = f"librdkafka {build.VERSION}"
CHECKS = "[Its own tests](#librdkafkas-tests) that use a broker, on three nodes, with each type of group"

SELECTED = tuple(filter(None, os.environ.get("LIBRDKAFKA_TESTS", "").split(",")))
BROKER = os.environ.get("LIBRDKAFKA_BROKER", "mainstem")
START = {"mainstem": clusters.mainstem, "kafka": clusters.kafka}[BROKER]
LEFT_OUT = tomllib.loads((Path(__file__).parent / "librdkafka" / "left_out.toml").read_text())
# How the tests in each section of that file end on Apache Kafka.
ON_KAFKA = {"fails_on_kafka": "failed", "skips_itself": "skipped", "missing_feature": "passed"}
PARALLEL = 16

# Quick mode leaves little or nothing of many tests, so only those use it that would keep the cores busy.
QUICK = {"0011", "0038", "0041", "0042", "0044", "0048"}
# The longest tests start first.
LONG = ("0113_cooperative_rebalance/u_", "0098", "0103", "0089", "0030", "0033", "0091", "0142")
# These depend on timing. Those that fail are repeated after the other tests, on a new cluster.
NEEDS_IDLE_MACHINE = {
    "0001",  # Asserts on speed.
    "0026",  # After resume() with ListOffsets in flight, a leftover timer of librdkafka resets the position.
    "0033",  # A metadata refresh between two deletions auto-creates the first topic again.
    "0045",  # Creates 100 topics within 30 s.
    "0055",  # Asserts on latency.
    "0081",  # Gives some requests 1.5 s.
    "0174",  # Gives its producers one or two minutes for thousands of round trips.
}
REPEATS_MAX = 2
# The subtests of this one keep the cores busy, so they run last, a few at a time.
BUSY, BUSY_PARALLEL = "0174", 5

ACLS = Setup("acls", secured=True)
SASL = Setup("sasl", secured=True, sasl=True)
SETUPS = {
    **dict.fromkeys(["0135", "0142", "do_test_DescribeConsumerGroups_with_authorized_ops"], SASL),
    **dict.fromkeys(["0109", "0115", "0119"], ACLS),
    "0101": Setup("racks", has_racks=True, kafka_nodes=3),
    "0081": Setup("admin", secured=True, unrestricted=True),
}


def setup_of(job):
    usual = Setup(job.scenario, auto_create=job.scenario != "noautocreate")
    return SETUPS.get(job.subtest) or SETUPS.get(job.number, usual)


def protocols_of(test):
    return ("share",) if "_share_" in test else ("classic", "consumer")


def left_out(protocol):
    """Test name -> its section of left_out.toml."""
    return {
        name: section
        for section, tests in LEFT_OUT.items()
        for name, entry in tests.items()
        if entry.get("protocol", protocol) == protocol and protocol in protocols_of(name)
    }


def expectations(every_job, protocol):
    """Test name -> how it must end, for the tests to run."""
    names = [name for job in every_job for name in job.tests if protocol in protocols_of(name)]
    omitted = left_out(protocol)
    assert omitted.keys() <= set(names), "left_out.toml names unknown tests"
    if SELECTED:
        selected = [name for name in names if name.startswith(SELECTED)]
        assert any(name.startswith(SELECTED) for job in every_job for name in job.tests), "no such LIBRDKAFKA_TESTS"
        return {name: "skipped" if omitted.get(name) == "skips_itself" else "passed" for name in selected}
    if BROKER == "kafka":
        return {name: ON_KAFKA[section] for name, section in omitted.items() if section in ON_KAFKA}
    return {name: "passed" for name in names if name not in omitted}


def waves(chosen):
    """The jobs that run together. Kafka's clusters take too much memory and CPU time to run side by side."""
    if BROKER != "kafka":
        busy = [job for job in chosen if job.number == BUSY]
        others = [job for job in chosen if job.number != BUSY]
        return [others, *(busy[first : first + BUSY_PARALLEL] for first in range(0, len(busy), BUSY_PARALLEL))]
    return [[job for job in chosen if setup_of(job) == setup] for setup in dict.fromkeys(map(setup_of, chosen))]


def run_all(runner, chosen):
    """Starts the clusters that these jobs need, and returns the outcome of each test."""
    outcomes = {}
    with ExitStack() as stack:
        setups = dict.fromkeys(map(setup_of, chosen))
        clients = {setup: stack.enter_context(START(runner.directory / setup.name, setup)) for setup in setups}

        def run(job):
            for name, outcome in runner.run(job, clients[setup_of(job)], quick=job.number in QUICK).items():
                outcomes[name] = outcome
                print(f"{name}: {outcome.state}: {outcome.detail}")

        with ThreadPoolExecutor(PARALLEL) as pool:
            list(pool.map(run, chosen))
    return outcomes


@pytest.fixture(scope="module")
def source():
    return build.installed()


@pytest.fixture(scope="module", autouse=True)
def closed_port():
    """Test 0019 expects that nobody listens on this port."""
    with socket.socket() as reserved:
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("127.0.0.1", 65531))
        yield


@pytest.mark.parametrize("protocol", ["classic", "consumer", "share"])
def test_librdkafka_passes_its_own_tests(request, source, summary, protocol):
    directory = request.session.directory / f"librdkafka-{protocol}"
    expected = expectations(jobs(source), protocol)
    chosen = [job for job in jobs(source) if expected.keys() & job.tests]
    chosen.sort(key=lambda job: not job.tests[0].startswith(LONG))

    outcomes = {}
    for attempt in range(1 + REPEATS_MAX):
        runner = Runner(source, directory / str(attempt), "consumer" if protocol == "share" else protocol)
        for wave in waves(chosen):
            outcomes |= {name: outcome for name, outcome in run_all(runner, wave).items() if name in expected}
        unexpected = {name for name, outcome in outcomes.items() if outcome.state != expected[name]}
        chosen = [job for job in chosen if job.number in NEEDS_IDLE_MACHINE and unexpected & set(job.tests)]

    states = Counter(outcome.state for outcome in outcomes.values())
    summary(f"`{protocol}`: {states['passed']} passed, {len(left_out(protocol))} left out.")
    wrong = [f"{name} {one.state}: {one.detail} ({one.log})" for name, one in outcomes.items() if name in unexpected]
    if wrong:
        pytest.fail("\n".join(wrong), pytrace=False)
