"""Runs librdkafka's `test-runner`, one process per test number, and reads the outcome of each test."""

import os
import re
import shlex
import signal
import subprocess
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

from harness.process import JAVA

from .clusters import Settings

KAFKA_VERSION = "4.3.1"
LIMIT_S = 720.0
# Each subtest of these gets a process: 0081 covers every admin API and would end at its first failure, and
# 0113 and 0174 each take over 10 minutes in one piece.
SPLIT = {"0081", "0113", "0174"}
# The runner reports a test that returns at once, as quick mode makes some do, as passed.
SHORTEST_TEST_S = 0.01
TOOLS = {
    "kafka-topics.sh": ["org.apache.kafka.tools.TopicCommand"],
    "kafka-acls.sh": ["org.apache.kafka.tools.AclCommand"],
    "kafka-run-class.sh": [],
}
ENTRY = re.compile(r"_TEST\((\d{4}_\w+),(.*?)(?=_TEST\(|\{NULL\})", re.DOTALL)
FUNCTION = re.compile(r"^(?:static void )?(\w+)\((.*?)^}", re.DOTALL | re.MULTILINE)
LOCAL_MAIN = re.compile(r"^int main_\w+_local\(.*?^}", re.DOTALL | re.MULTILINE)
COLOUR = re.compile(r"\x1b\[[\d;]*m")
# Not the summary table, which is lost when a test aborts the process.
END = re.compile(r"([\d.]+)s\] =+ Test (\w+) (PASSED|SKIPPED) =")
SKIP = re.compile(r"\[(\w+) */.*SKIPPING TEST: ([^[\n]*)")
FAILURE = re.compile(r"^### Test \"(\d{4}_\w+).*\n(.*)", re.MULTILINE)


@dataclass(frozen=True)
class Job:
    """The tests that one process runs: the runner selects by number and scenario only."""

    number: str
    scenario: str
    tests: tuple[str, ...]
    # Marked by librdkafka as having a known issue, and run only on request.
    known_issue: bool = False
    # The one function of the test to run, if not all.
    subtest: str = ""

    @property
    def label(self) -> str:
        return "-".join(filter(None, [self.number, self.scenario, self.subtest]))


@dataclass(frozen=True)
class Outcome:
    state: Literal["passed", "skipped", "failed"]
    detail: str
    log: Path


def jobs(source: Path) -> list[Job]:
    """Every test in the runner's table that uses a broker."""
    tests = defaultdict(list)
    for name, options in ENTRY.findall((source / "tests" / "test.c").read_text()):
        if not (name.endswith("_mock") or "TEST_F_LOCAL" in options or "TEST_F_MANUAL" in options):
            scenario = "noautocreate" if "noautocreate" in options else "default"
            tests[name[:4], scenario, bool(re.search(r"TEST_F_KNOWN_ISSUE\b", options))].append(name)
    found = [Job(number, scenario, tuple(names), known) for (number, scenario, known), names in tests.items()]
    return [part for job in found for part in (subtests(source, job) if job.number in SPLIT else [job])]


def subtests(source: Path, job: Job) -> list[Job]:
    """A job for each function that declares itself a subtest, except those that use no broker."""
    (path,) = (source / "tests").glob(f"{job.number}-*.c*")
    text = path.read_text()
    local = "".join(LOCAL_MAIN.findall(text))
    functions = [name for name, body in FUNCTION.findall(text) if "SUB_TEST" in body and f" {name}(" not in local]
    return [replace(job, tests=(f"{job.tests[0]}/{name}",), subtest=name) for name in functions]


class Runner:
    """Keeps the output of each process in `directory`."""

    def __init__(self, source: Path, directory: Path, protocol: str) -> None:
        self.source, self.directory, self.protocol = source, directory, protocol
        (directory / "bin").mkdir(parents=True)
        # Tests find their Java programs and the schema of statistics by relative paths.
        (directory / "tests").mkdir()
        (directory / "tests" / "java").symlink_to(source / "tests" / "java")
        (directory / "src").symlink_to(source / "src")
        *java, classpath = JAVA
        for name, main in TOOLS.items():
            command = shlex.join([*java, f"{classpath}:{source / 'tests' / 'java'}", *main])
            (directory / "bin" / name).write_text(f'#!/bin/sh\nexec {command} "$@"\n')
            (directory / "bin" / name).chmod(0o755)

    def run(self, job: Job, client: Settings, quick: bool) -> dict[str, Outcome]:
        log = self.directory / f"{job.label}.log"
        config = log.with_suffix(".conf")
        settings = client | {"test.timeout.multiplier": "3"}
        config.write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
        environment = {
            "PATH": os.environ["PATH"],
            "LD_LIBRARY_PATH": f"{self.source / 'src'}:{self.source / 'src-cpp'}",
            "RDKAFKA_TEST_CONF": str(config),
            "TESTS": job.number,
            "TEST_SCENARIO": job.scenario,
            "TEST_KAFKA_VERSION": KAFKA_VERSION,
            "TEST_CONSUMER_GROUP_PROTOCOL": self.protocol,
            "KAFKA_PATH": str(self.directory),
            "BROKERS": client["bootstrap.servers"],
        } | {key: os.environ[key] for key in ("TEST_DEBUG", "SUBTESTS") if key in os.environ}
        if job.subtest:
            environment["SUBTESTS"] = f"{job.subtest}:"
        command = [str(self.source / "tests" / "test-runner"), "-p1", "-L"]
        command += ["-Q"] * quick + ["-k"] * job.known_issue
        with open(log, "wb") as output:
            process = subprocess.Popen(
                command, cwd=self.directory / "tests", env=environment, start_new_session=True,
                stdin=subprocess.DEVNULL, stdout=output, stderr=output,
            )  # fmt: skip
        with suppress(subprocess.TimeoutExpired):
            process.wait(LIMIT_S)
        # With the Java programs that it has started.
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        return outcomes(job, log, process.wait())


def outcomes(job: Job, log: Path, exit_code: int) -> dict[str, Outcome]:
    text = COLOUR.sub("", log.read_text(errors="replace"))
    if job.subtest:
        (name,) = job.tests
        (outcome,) = outcomes(replace(job, tests=(name.split("/")[0],), subtest=""), log, exit_code).values()
        if outcome.state == "passed" and not re.search(rf"\[ {job.subtest}:.*: PASS", text):
            outcome = Outcome("skipped", "the subtest did not run", log)
        return {name: outcome}
    found = {}
    for seconds, name, state in END.findall(text):
        if state == "SKIPPED":
            found[name] = Outcome("skipped", dict(SKIP.findall(text)).get(name, ""), log)
        elif float(seconds) < SHORTEST_TEST_S and f"kafka instance {name}#" not in text:
            found[name] = Outcome("skipped", "returned at once", log)
        else:
            found[name] = Outcome("passed", f"{seconds} s", log)
    # The runner reports a test as passed if it only noted a failure and went on.
    failures = {name: Outcome("failed", message, log) for name, message in reversed(FAILURE.findall(text))}
    if exit_code != 0 and not failures.keys() & job.tests:
        found = {}
    unfinished = Outcome("failed", f"crashed or timed out: exit code {exit_code}", log)
    return {name: (found | failures).get(name, unfinished) for name in job.tests}
