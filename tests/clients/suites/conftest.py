"""Writes a suite's result into the table in docs/internals/testing.md, when `scripts/suites` has run it whole."""

import importlib
import os
import re
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest

DOCUMENT = Path(__file__).resolve().parents[3] / "docs" / "internals" / "testing.md"
ROWS = re.compile(r"(?<=\| Suite \| Software \| Checks \| Result \|\n\|---\|---\|---\|---\|\n)(\|.*\n)*")

outcomes: Counter[str] = Counter()
sentences: list[str] = []


@pytest.fixture
def summary(request: pytest.FixtureRequest) -> Callable[[str], None]:
    """A function that adds a sentence to the suite's result, in place of the number of passed tests."""
    return lambda sentence: request.node.user_properties.append(("summary", sentence))


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    if report.when == "call" or not report.passed:
        outcomes[report.outcome] += 1
    if report.when == "call":
        sentences.extend(str(value) for key, value in report.user_properties if key == "summary")


def pytest_sessionfinish(exitstatus: int) -> None:
    name = os.environ.get("BROKER_SUITE")
    if name and exitstatus in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED):
        module = importlib.import_module(f"suites.test_{name}")
        write_row(DOCUMENT, name, f"| `{name}` | {module.SOFTWARE} | {module.CHECKS} | {result()} |\n")


def result() -> str:
    parts = [*sentences] or [f"{outcomes['passed']} passed."]
    parts += [f"**{outcomes[outcome]} {outcome}.**" for outcome in ("failed", "skipped") if outcomes[outcome]]
    return " ".join(parts)


def write_row(document: Path, name: str, row: str) -> None:
    def replace(table: re.Match[str]) -> str:
        others = [line for line in table[0].splitlines(keepends=True) if not line.startswith(f"| `{name}` |")]
        return "".join(sorted([*others, row]))

    text, tables = ROWS.subn(replace, document.read_text(), count=1)
    if not tables:
        raise ValueError(f"{document} has no table of suites")
    document.write_text(text)
