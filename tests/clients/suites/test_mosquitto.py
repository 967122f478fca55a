"""Mosquitto's packet corpus and protocol tests against one node, compared by meaning (mosquitto/link.py).

A test must pass, or end exactly as mosquitto/differences.toml says. mosquitto/left_out.toml lists what is not run.

MOSQUITTO_TESTS=02-subpub,07-will-delay  runs only the scripts whose names begin so.
"""

import os
import subprocess
import sys
import tomllib
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

from harness.broker import free_ports
from suites.mosquitto import packets, source
from suites.mosquitto.corpus import Corpus

SOFTWARE = f"Mosquitto {source.VERSION}"
CHECKS = "Its packet corpus, and its broker tests that need no plugin or option of its own, on one node"

HERE = Path(__file__).parent
DIFFERENCES = tomllib.loads((HERE / "mosquitto" / "differences.toml").read_text())
LEFT_OUT = tomllib.loads((HERE / "mosquitto" / "left_out.toml").read_text())
SELECTED = tuple(os.environ.get("MOSQUITTO_TESTS", "").split(","))
PARALLEL = 4


@pytest.fixture(scope="module")
def tests():
    return source.installed()


def judge(kind, outcomes, is_complete=True):
    """`outcomes` has (name, first difference or None). Returns the counts as text."""
    unexplained = [(name, outcome) for name, outcome in outcomes if outcome]
    wrong = []
    for entry in DIFFERENCES[kind]:
        named, count = tuple(entry["tests"]), entry.get("count", len(entry["tests"]))
        found = [
            (name, outcome)
            for name, outcome in unexplained
            if outcome == entry["outcome"] and (name.startswith(named) if kind == "corpus" else name in named)
        ]
        unexplained = [each for each in unexplained if each not in found]
        if is_complete and len(found) != count:
            wrong.append(f"{named}: {len(found)} tests end with '{entry['outcome']}', not {count}")
    wrong += [f"{name}: {outcome}" for name, outcome in unexplained]
    assert not wrong, "not as in differences.toml:\n" + "\n".join(wrong)
    different = sum(outcome is not None for _, outcome in outcomes)
    return f"{len(outcomes) - different:,} as Mosquitto, {different} differ"


def test_corpus(tests, broker, summary):
    corpus = Corpus(tests, broker.mqtt_port)
    outcomes = [(case["name"], corpus.outcome(case)) for case in corpus.cases()]
    summary(f"Packet sequences: {judge('corpus', outcomes)}.")


def test_scripts(tests, request, summary):
    def run(name, port):
        directory = request.session.directory / name
        directory.mkdir()
        command = [sys.executable, "-m", "suites.mosquitto.script", tests / f"{name}.py", str(port)]
        environment = os.environ | {"PYTHONPATH": str(HERE.parent)}
        done = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True)
        if done.returncode == 0:
            return name, None
        (directory / "output.txt").write_text(done.stderr + done.stdout)
        return name, done.stdout.rpartition("outcome: ")[2].strip() or done.stderr

    every = sorted(script.stem for script in tests.glob("[0-9]*.py"))
    left_out = set()
    for pattern in (pattern for patterns in LEFT_OUT.values() for pattern in patterns):
        matched = {name for name in every if fnmatchcase(name, pattern)}
        assert matched, f"{pattern} in left_out.toml matches no script"
        left_out |= matched
    names = [name for name in every if name not in left_out and name.startswith(SELECTED)]
    with ThreadPoolExecutor(PARALLEL) as pool:
        outcomes = list(pool.map(run, names, free_ports(len(names))))
    summary(f"Scripts: {judge('script', outcomes, SELECTED == ('',))}, {len(left_out)} left out.")


@pytest.mark.parametrize(
    ("one", "other", "is_same"),
    [
        ("40 02 0001", "40 08 0001 00 04 1f000178", True),
        ("20 03 0000 00", "20 08 0000 05 210400 2501", True),
        ("30 0a 000174 06 0101 03000178", "30 0a 000174 06 03000178 0101", True),
        ("40 02 0001", "40 03 0001 10", False),
        ("40 02 0001", "40 02 0002", False),
        ("e0 01 81", "e0 01 82", False),
        ("20 03 0000 00", "20 03 0100 00", False),
        ("20 03 0000 00", "20 05 0000 02 2500", False),
        ("30 04 000174 00", "31 04 000174 00", False),
        ("30 04 000174 00", "30 05 000174 00 78", False),
        ("30 04 000174 00", "30 06 000174 02 0101", False),
        ("30 10 000174 0c 260001610000 260001620000", "30 10 000174 0c 260001620000 260001610000", False),
    ],
)
def test_comparison_ignores_only_the_servers_choices(one, other, is_same):
    one, other = (packets.decode_all(bytes.fromhex(each), is_v5=True) for each in (one, other))
    assert (one == other) == is_same
