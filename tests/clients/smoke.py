"""A pytest plugin that divides the client tests between `make test` and `make test-extra`.

`--smoke=only` runs the tests that smoke.txt lists, and `--smoke=skip` leaves exactly those out.
"""

import os
import sys
from collections.abc import Generator
from pathlib import Path
from typing import Any

import pytest

from harness.broker import binary
from harness.process import CLIENTS

LIST = Path(__file__).with_name("smoke.txt")
TEST_IDS = {line for line in LIST.read_text().splitlines() if line and not line.startswith("#")}
FILES = {Path(test_id.partition("::")[0]).name for test_id in TEST_IDS}
JAVA_FILES = str(CLIENTS / "java")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--smoke", choices=["only", "skip"], help="run only the tests of smoke.txt, or leave them out")


def pytest_collection_finish(session: pytest.Session) -> None:
    if session.config.option.smoke == "only":
        sys.addaudithook(reject_other_tools)


def reject_other_tools(event: str, arguments: tuple[Any, ...]) -> None:
    """Fails a smoke test that uses a tool which a newcomer may lack, even on a machine that has the tool."""
    if event == "subprocess.Popen":
        program = os.fsdecode(arguments[0])
        if program not in (binary(), sys.executable):
            pytest.fail(f"a test of {LIST.name} may start only the broker and Python, but this one starts {program}")
    # The raw Kafka connections of the harness read their schemas from the Java client's jar.
    if event == "open" and str(arguments[0]).startswith(JAVA_FILES):
        pytest.fail(f"a test of {LIST.name} may not need the Java client, but this one reads {arguments[0]}")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Importing every test file would cost each worker several seconds."""
    if config.option.smoke == "only" and collection_path.is_file() and collection_path.name not in FILES:
        return True
    return None


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if config.option.smoke == "skip":
        items[:] = [item for item in items if item.nodeid not in TEST_IDS]
    if config.option.smoke == "only":
        items[:] = [item for item in items if item.nodeid in TEST_IDS]
        # Unlike an exception, a failed collection report gets from an xdist worker to the terminal.
        for test_id in sorted(TEST_IDS - {item.nodeid for item in items}):
            message = f"{LIST.name} lists {test_id}, but no test has that id"
            config.hook.pytest_collectreport(report=pytest.CollectReport(test_id, "failed", message, []))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Fails a smoke test that is skipped, because its feature would go untested."""
    report = yield
    if item.config.option.smoke == "only" and report.skipped:
        report.outcome = "failed"
        report.longrepr = f"a test of {LIST.name} may not be skipped: {report.longrepr}"
    return report
