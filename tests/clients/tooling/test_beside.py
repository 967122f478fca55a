"""scripts/beside, on which the verdict of CI depends, with a stand-in for make."""

import os
import re
import subprocess

import pytest

from released import ROOT

MAKE = """#!/bin/sh
echo "made $4"
case $4 in
  broken) echo "0 passed, 1 failed"; exit 2 ;;
  tests) echo "3 passed, 0 failed" ;;
  rust) echo "     Summary [   0.1s] 2 tests run: 2 passed" ;;
esac
"""


@pytest.fixture
def beside(tmp_path):
    make = tmp_path / "make"
    make.write_text(MAKE)
    make.chmod(0o755)

    def run(*lists):
        environment = os.environ | {"MAKE": str(make), "BESIDE_REPORT": str(tmp_path)}
        return subprocess.run([ROOT / "scripts/beside", *lists], env=environment, capture_output=True, text=True)

    return run


def test_the_report_has_the_times_and_the_closing_line_of_each_target(beside, tmp_path):
    done = beside("tests other", "idle: rust")
    assert done.returncode == 0, done.stderr
    assert "other | made other" in done.stdout.splitlines()

    phases = (tmp_path / "phases").read_text()
    assert re.search(r"^tests +\d+ +\d+  ok\n3 passed, 0 failed$", phases, re.M)
    assert re.search(r"^rust +\d+ +\d+  ok\n +Summary .* 2 passed$", phases, re.M)
    assert re.search(r"^other +\d+ +\d+  ok$", phases, re.M)


@pytest.mark.parametrize("priority", ["", "low:", "idle:"])
def test_a_failed_target_fails_the_run_at_the_end_and_stops_no_other(beside, tmp_path, priority):
    done = beside("tests", f"{priority} broken next", "rust")
    assert done.returncode == 1
    assert "next | made next" in done.stdout.splitlines()

    failures = (tmp_path / "failures").read_text()
    assert "broken | 0 passed, 1 failed" in failures and "make broken failed" in failures
    assert done.stdout.endswith(failures)
    assert re.search(r"^broken .* FAILED$", (tmp_path / "phases").read_text(), re.M)
