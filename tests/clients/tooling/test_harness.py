"""The settings that the harness gives to nodes, and the order in which it starts the test files."""

import json
import os
import shutil
import subprocess
import sys

import pytest

import durations
from harness.broker import Broker
from harness.cluster import Cluster
from harness.defaults import PATIENT_TIMERS, SMALL_JOURNALS
from released import FIXTURES, LAST_RELEASE

DEFAULTS = SMALL_JOURNALS | PATIENT_TIMERS


def settings_of(node):
    """The node's `--set` options for the keys of the harness's defaults."""
    pairs = (word.split("=", 1) for word in node.command() if "=" in word)
    return {key: value for key, value in pairs if key in DEFAULTS}


def test_a_tests_own_settings_replace_the_defaults(tmp_path):
    assert settings_of(Broker(tmp_path)) == DEFAULTS
    own = {"mainstem.journal.bytes": "0"}
    assert settings_of(Cluster(tmp_path, 1, own).nodes[1]) == DEFAULTS | own


@pytest.mark.default_timers
def test_a_marker_leaves_the_timers_to_the_product(tmp_path):
    assert settings_of(Broker(tmp_path)) == SMALL_JOURNALS


@pytest.mark.default_journals
def test_a_marker_leaves_the_journals_to_the_product(tmp_path):
    assert settings_of(Broker(tmp_path)) == PATIENT_TIMERS


def test_a_node_with_patient_timers_cannot_be_paused(tmp_path):
    with pytest.raises(AssertionError, match="default_timers"):
        Cluster(tmp_path, 1).nodes[1].pause()


def test_the_last_release_knows_the_keys():
    interface = json.loads((FIXTURES / LAST_RELEASE / "interface.json").read_text())
    assert DEFAULTS.keys() <= interface["node_keys"].keys()


def test_workers_start_the_longest_file_and_passed_tests_are_recorded(tmp_path):
    shutil.copy(durations.__file__, tmp_path)
    (tmp_path / "test_a.py").write_text("def test_faster(): pass\ndef test_quick(): pass\n")
    (tmp_path / "test_b.py").write_text("def test_quick(): pass\ndef test_fails(): assert False\n")
    listed = tmp_path / durations.LIST.name
    listed.write_text("5 test_a.py::test_faster\n9 test_b.py::test_fails\n7 test_b.py::test_removed\n")
    command = [sys.executable, "-m", "pytest", "-v", "-n", "1", "-p", "durations", "--record-durations"]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert [line.split()[-1] for line in done.stdout.splitlines() if line.startswith("[gw0]") and "%" in line] == [
        "test_b.py::test_quick",
        "test_b.py::test_fails",
        "test_a.py::test_faster",
        "test_a.py::test_quick",
    ]
    assert listed.read_text() == f"{durations.HEADER}9 test_b.py::test_fails\n"
