"""Runs a node under callgrind with stopped clocks, and reads what a step of its clients cost."""

import os
import re
import shlex
import signal
import struct
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from ..harness.context import ClientError, compiled

INSTRUCTIONS, CODE_LINES, DATA_LINES = "Instructions", "Cache lines of code", "Cache lines of data"
ALLOCATIONS, CLOCK_READS, POLLS, SYSTEM_CALLS = "Allocations", "Clock reads", "Task polls", "System calls"
COUNTS = (INSTRUCTIONS, CODE_LINES, DATA_LINES, ALLOCATIONS, CLOCK_READS, POLLS, SYSTEM_CALLS)
# The simulated caches start empty, and the last level is too large to evict, so its misses are distinct lines.
EVENTS = {"Ir": INSTRUCTIONS, "ILmr": CODE_LINES, "DLmr": DATA_LINES, "DLmw": DATA_LINES, "sysCount": SYSTEM_CALLS}
CALLS = {
    ALLOCATIONS: re.compile(r"(malloc|calloc|realloc|posix_memalign)$"),
    CLOCK_READS: re.compile(r"clock_gettime$"),
    POLLS: re.compile(r"<?async_task::raw::RawTask.*::run$"),
}
OPTIONS = (
    "--tool=callgrind --vgdb=no --instr-atstart=no --separate-threads=yes --separate-recs=1 --compress-strings=no "
    "--collect-systime=yes --cache-sim=yes --I1=32768,8,64 --D1=32768,8,64 --LL=16777216,16,64"
)
STEP_NS = 1_000_000
# The node has finished a step once it has been found asleep this many times in a row.
ASLEEP_CHECKS, CHECK_INTERVAL_S, LIMIT_S = 3, 0.01, 120


class CountedProgram:
    """`path` is a script that runs `binary` under callgrind."""

    def __init__(self, binary: str, work: Path) -> None:
        self.work = work
        self.path = work / "counted"
        self.clock = work / "clock"
        self.toggles = work / "toggles"
        os.mkfifo(self.toggles)
        self.times = [0, 0]
        self.clock.touch()
        self.release_clocks()
        library = compiled(Path(__file__).with_name("control.c"), work, "-shared", "-fPIC")
        home, preload, program = (shlex.quote(str(path)) for path in (work, library, binary))
        variables = f"PATH_CLOCK={home}/clock PATH_TOGGLES={home}/toggles LD_PRELOAD={preload}"
        command = f"valgrind {OPTIONS} --callgrind-out-file={home}/profile {program}"
        self.path.write_text(f'#!/bin/sh\n{variables} exec {command} "$@"\n')
        self.path.chmod(0o755)

    def step_clocks(self) -> None:
        """Stops the clocks, or advances them by a millisecond. No task then seems slow, and timers seldom fire."""
        stopped = self.times if any(self.times) else [time.time_ns(), time.monotonic_ns()]
        self.set_clocks([nanoseconds + STEP_NS for nanoseconds in stopped])

    def release_clocks(self) -> None:
        self.set_clocks([0, 0])

    def set_clocks(self, times: list[int]) -> None:
        self.times = times
        with self.clock.open("r+b") as file:
            file.write(struct.pack("=2q", *times))

    @contextmanager
    def profiled(self, pid: int, profile: Path) -> Iterator[None]:
        """Writes the profile of the `with` block. Threads that poll no task are left out."""
        self.toggle_profile(pid)
        yield
        self.toggle_profile(pid)
        threads = []
        for path in sorted(self.work.glob("profile.*")):
            threads.append(path.read_text())
            path.unlink()
        workers = [thread for thread in threads if counts(thread)[POLLS]]
        if not workers:
            raise ClientError("the profile shows no task poll; the binary needs its symbols")
        profile.write_text("".join(workers))

    def toggle_profile(self, pid: int) -> None:
        wait_until_asleep(pid)
        with self.toggles.open("r+b", buffering=0) as pipe:
            pipe.write(b".")
        wait_until_asleep(pid)


def wait_until_asleep(pid: int) -> None:
    checks, deadline = 0, time.monotonic() + LIMIT_S
    while checks < ASLEEP_CHECKS:
        if time.monotonic() > deadline:
            raise ClientError("the node does not become idle")
        time.sleep(CHECK_INTERVAL_S)
        is_asleep = all(") S " in stat.read_text() for stat in Path(f"/proc/{pid}/task").glob("*/stat"))
        checks = checks + 1 if is_asleep else 0


@contextmanager
def paused(pid: int) -> Iterator[None]:
    """The packets that are sent in the `with` block reach the node at once."""
    os.kill(pid, signal.SIGSTOP)
    try:
        os.waitpid(pid, os.WUNTRACED)
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def counts(profile: str) -> Counter[str]:
    """The totals of a profile in callgrind's format."""
    totals: Counter[str] = Counter()
    events, callee = [], ""
    for line in profile.splitlines():
        if line.startswith("events:"):
            events = line.split()[1:]
        elif line.startswith("totals:"):
            for event, value in zip(events, line.split()[1:], strict=False):
                if event in EVENTS:
                    totals[EVENTS[event]] += int(value)
        elif line.startswith("cfn="):
            callee = line.removeprefix("cfn=")
        elif line.startswith("calls="):
            calls = int(line.removeprefix("calls=").split()[0])
            totals.update({name: calls for name, function in CALLS.items() if function.match(callee)})
    return totals
