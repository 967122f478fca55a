"""A pytest plugin that starts the longest files first, so that parallel workers end at about the same time.

durations.txt has the seconds of the slower tests. `--record-durations` updates it with the tests that pass.
"""

from collections import defaultdict
from pathlib import Path

import pytest

LIST = Path(__file__).with_name("durations.txt")
HEADER = "# The seconds of each slower test, with its fixtures. `--record-durations` updates this file.\n"
# A test is listed from this duration on.
LISTED_FROM_S = 1.0


def read() -> dict[str, float]:
    rows = (line.split(" ", 1) for line in LIST.read_text().splitlines() if not line.startswith("#"))
    return {test_id: float(seconds) for seconds, test_id in rows}


def exists(test_id: str) -> bool:
    """Returns whether the test's file still has the test's name."""
    file, name = test_id.partition("[")[0].split("::", 1)
    path = LIST.parent / file
    return path.exists() and name.rpartition("::")[2] in path.read_text()


class Recorder:
    def __init__(self) -> None:
        self.seconds: dict[str, float] = defaultdict(float)
        self.not_passed: set[str] = set()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self.seconds[report.nodeid] += report.duration
        if not report.passed:
            self.not_passed.add(report.nodeid)

    def pytest_sessionfinish(self) -> None:
        passed = {test_id: seconds for test_id, seconds in self.seconds.items() if test_id not in self.not_passed}
        rows = [
            f"{seconds:.0f} {test_id}\n"
            for test_id, seconds in sorted((read() | passed).items())
            if seconds >= LISTED_FROM_S and exists(test_id)
        ]
        LIST.write_text(HEADER + "".join(rows))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--record-durations", action="store_true", help=f"update {LIST.name} with the tests that pass")


def is_worker(config: pytest.Config) -> bool:
    return hasattr(config, "workerinput")


def pytest_configure(config: pytest.Config) -> None:
    if config.option.record_durations and not is_worker(config):
        config.pluginmanager.register(Recorder())


def longest_files_first(items: list[pytest.Item], recorded: dict[str, float]) -> list[pytest.Item]:
    """Orders the files by the time of their selected tests. Files with equal times keep their order."""
    seconds: dict[Path, float] = defaultdict(float)
    for item in items:
        seconds[item.path] += recorded.get(item.nodeid, 0.0)
    return sorted(items, key=lambda item: -seconds[item.path])


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if is_worker(config):
        items[:] = longest_files_first(items, read())
