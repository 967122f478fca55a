"""Runs nodes under callgrind with stopped clocks, and reads what a step of their clients cost."""

import os
import re
import select
import shlex
import signal
import socket
import struct
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from ..harness.context import ClientError, compiled

INSTRUCTIONS, CODE_LINES, DATA_LINES = "Instructions", "Cache lines of code", "Cache lines of data"
ALLOCATIONS, CLOCK_READS, POLLS, SYSTEM_CALLS = "Allocations", "Clock reads", "Task polls", "System calls"
WAKE_UPS = "Wake-ups"
COUNTS = (INSTRUCTIONS, CODE_LINES, DATA_LINES, ALLOCATIONS, CLOCK_READS, POLLS, SYSTEM_CALLS, WAKE_UPS)
# The simulated caches start empty, and the last level is too large to evict, so its misses are distinct lines.
EVENTS = {"Ir": INSTRUCTIONS, "ILmr": CODE_LINES, "DLmr": DATA_LINES, "DLmw": DATA_LINES, "sysCount": SYSTEM_CALLS}
CALLS = {
    ALLOCATIONS: re.compile(r"(malloc|calloc|realloc|posix_memalign)$"),
    CLOCK_READS: re.compile(r"clock_gettime$"),
    POLLS: re.compile(r"<?async_task::raw::RawTask.*::run$"),
    # A step begins and ends with all workers asleep, so it has as many wake-ups as waits.
    WAKE_UPS: re.compile(r"wait_for_events$|<?parking_lot::condvar::Condvar>?::wait_until_internal$"),
}
OPTIONS = (
    "--tool=callgrind --vgdb=no --instr-atstart=no --separate-threads=yes --separate-recs=1 --compress-strings=no "
    "--collect-systime=yes --cache-sim=yes --I1=32768,8,64 --D1=32768,8,64 --LL=16777216,16,64"
)
# If the boot clock ran on, a node of a cluster would seem to have been paused, and would confirm each session's claim.
CLOCKS = (time.CLOCK_REALTIME, time.CLOCK_MONOTONIC, time.CLOCK_BOOTTIME)
STEP_NS = 1_000_000
# The commands of control.c.
START_PROFILE, WRITE_PROFILE, FIRE_TIMERS = b"s", b"w", b"t"
# The nodes have finished a step once they have been found asleep this many times in a row.
ASLEEP_CHECKS, CHECK_INTERVAL_S, LIMIT_S = 3, 0.01, 120


class CountedProgram:
    """`path` is a script that runs `binary` under callgrind. The processes in `pids` share their clocks."""

    def __init__(self, binary: str, work: Path) -> None:
        self.work = work
        self.path = work / "counted"
        self.clock = work / "clock"
        self.pids: list[int] = []
        self.clock.touch()
        self.set_clocks({})
        library = compiled(Path(__file__).with_name("control.c"), work, "-shared", "-fPIC")
        home, preload, program = (shlex.quote(str(path)) for path in (work, library, binary))
        variables = f"PATH_CLOCK={home}/clock PATH_COMMANDS={home}/commands.$$ LD_PRELOAD={preload}"
        command = f"valgrind {OPTIONS} --callgrind-out-file={home}/profile.%p {program}"
        self.path.write_text(f'#!/bin/sh\nmkfifo {home}/commands.$$\n{variables} exec {command} "$@"\n')
        self.path.chmod(0o755)

    def step_clocks(self) -> None:
        """Stops the clocks, or advances them by a millisecond. No task then seems slow, and timers seldom fire."""
        stopped = self.times or {clock: time.clock_gettime_ns(clock) for clock in CLOCKS}
        self.set_clocks({clock: nanoseconds + STEP_NS for clock, nanoseconds in stopped.items()})

    def set_clocks(self, times: dict[int, int]) -> None:
        self.times = times
        with self.clock.open("r+b") as file:
            file.write(b"".join(struct.pack("=q", times.get(clock, 0)) for clock in range(max(CLOCKS) + 1)))

    @contextmanager
    def profiled(self, profile: Path) -> Iterator[None]:
        """Writes the profile of the `with` block. Threads that poll no task are left out."""
        self.command(START_PROFILE)
        yield
        self.command(WRITE_PROFILE)
        threads = []
        for path in sorted(self.work.glob("profile.*")):
            threads.append(path.read_text())
            path.unlink()
        workers = [thread for thread in threads if counts(thread)[POLLS]]
        if not workers:
            raise ClientError("the profile shows no task poll; the binary needs its symbols")
        profile.write_text("".join(workers))

    def command(self, command: bytes) -> None:
        self.wait_until_asleep()
        for pid in self.pids:
            with (self.work / f"commands.{pid}").open("r+b", buffering=0) as pipe:
                pipe.write(command)
        self.wait_until_asleep()

    def wait_until_readable(self, connection: socket.socket) -> None:
        """Advances the stopped clocks for as long as the nodes sleep without a response, since they await a timer."""

        def is_readable() -> bool:
            return bool(select.select([connection], [], [], CHECK_INTERVAL_S)[0])

        deadline = time.monotonic() + LIMIT_S
        while self.times and not is_readable():
            if time.monotonic() > deadline:
                raise ClientError("a node does not respond")
            self.wait_until_asleep()
            if not is_readable():
                self.step_clocks()
                self.command(FIRE_TIMERS)

    def wait_until_asleep(self) -> None:
        checks, deadline = 0, time.monotonic() + LIMIT_S
        while checks < ASLEEP_CHECKS:
            if time.monotonic() > deadline:
                raise ClientError("a node does not become idle")
            time.sleep(CHECK_INTERVAL_S)
            threads = (stat for pid in self.pids for stat in Path(f"/proc/{pid}/task").glob("*/stat"))
            checks = checks + 1 if all(") S " in stat.read_text() for stat in threads) else 0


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
            # Each thread was waiting when the profile began, and callgrind shows the end of that wait as a call.
            totals[WAKE_UPS] -= 1
            for event, value in zip(events, line.split()[1:], strict=False):
                if event in EVENTS:
                    totals[EVENTS[event]] += int(value)
        elif line.startswith("cfn="):
            callee = line.removeprefix("cfn=")
        elif line.startswith("calls="):
            calls = int(line.removeprefix("calls=").split()[0])
            totals.update({name: calls for name, function in CALLS.items() if function.match(callee)})
    return totals
