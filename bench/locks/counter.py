"""Runs a program with counter.c, and reads which locks it took."""

import os
import platform
import re
import shlex
import signal
import struct
import subprocess
from bisect import bisect_right
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path

from ..harness.context import compiled

CORES = 16
# `struct event` of counter.c.
EVENT = struct.Struct("<32Q")
# A function of the project, or an implementation of a trait for one of its types.
OWN = re.compile(r"<*mainstem")


@dataclass
class Lock:
    """The acquisitions at one address."""

    count: int = 0
    # Of a sample of them.
    sites: Counter[str] = field(default_factory=Counter)
    threads: set[int] = field(default_factory=set)

    @property
    def site(self) -> str:
        """The function that took it most often."""
        return self.sites.most_common(1)[0][0] if self.sites else "unknown"


class CountedProgram:
    """`path` is a script that runs `binary` with the counter."""

    def __init__(self, binary: str, work: Path) -> None:
        if platform.machine() != "x86_64":
            raise OSError("locks can be counted only on x86-64")
        self.work, self.path = work, work / "counted"
        with subprocess.Popen(["objdump", "-d", "--no-show-raw-insn", binary], stdout=subprocess.PIPE) as listing:
            found = subprocess.check_output(["grep", "-F", ":\tlock cmpxchg "], stdin=listing.stdout, text=True)
        (work / "sites").write_text("\n".join(line.partition(":")[0] for line in found.splitlines()))
        library = compiled(Path(__file__).with_suffix(".c"), work, "-shared", "-fPIC")
        home, preload, program = (shlex.quote(str(path)) for path in (work, library, binary))
        variables = f"LOCKS_SITES={home}/sites LOCKS_LOG={home}/log-$$ LOCKS_CORES={CORES} LD_PRELOAD={preload}"
        # A cgroup's CPU quota would lower the number of workers.
        self.path.write_text(f'#!/bin/sh\nTOKIO_WORKER_THREADS={CORES} {variables} exec {program} "$@"\n')
        self.path.chmod(0o755)
        symbols = subprocess.check_output(["nm", "--demangle", "--numeric-sort", "--defined-only", binary], text=True)
        words = [line.split(maxsplit=2) for line in symbols.splitlines()]
        self.starts, self.names = [int(start, 16) for start, _, _ in words], [name for _, _, name in words]

    def begin(self, pid: int) -> None:
        os.kill(pid, signal.SIGUSR2)

    def events(self, pid: int) -> int:
        """How many locks the process has taken since `begin`."""
        return (self.work / f"log-{pid}").stat().st_size // EVENT.size

    def locks(self, pid: int, loaded: int, idled: int) -> list[Lock]:
        """Those of the first `loaded` events. The rest up to `idled` are of the idle process, and are subtracted."""
        log = (self.work / f"log-{pid}").read_bytes()
        site = cache(self.site)
        locks: defaultdict[int, Lock] = defaultdict(Lock)
        for number, event in enumerate(EVENT.iter_unpack(log[: idled * EVENT.size])):
            lock = locks[event[0]]
            lock.count += 1 if number < loaded else -1
            if number < loaded:
                lock.threads.add(event[1])
                lock.sites.update([site(event[2:])] if event[2] else [])
        return [lock for lock in locks.values() if lock.count > 0]

    def site(self, frames: tuple[int, ...]) -> str:
        """The project's innermost function and the one that it called, or else the innermost two."""
        names = [self.names[bisect_right(self.starts, frame - 1) - 1] for frame in frames if frame]
        own = next((depth for depth, name in enumerate(names) if OWN.match(name)), 1)
        return " > ".join(map(shortened, reversed(names[max(0, own - 1) : own + 1])))


def shortened(symbol: str) -> str:
    """Without its hash, its closures and the project's prefix."""
    return re.sub(r"::h[0-9a-f]{16}.*|::\{\{closure\}\}|::\{closure#\d+\}|mainstem_", "", symbol)[:120]
