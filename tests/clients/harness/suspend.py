"""Lets days pass for running nodes, as a suspend of their machine does.

A preloaded library adds one shared number to the wall clock and to `CLOCK_BOOTTIME`. A node takes a jump of the wall
clock alone for a correction, which ages nothing.
"""

import mmap
import subprocess
from pathlib import Path

SOURCE = r"""
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

static volatile long long *passed_s;

__attribute__((constructor)) static void map_passed(void) {
    int file = open(PASSED_PATH, O_RDONLY);
    passed_s = mmap(0, sizeof *passed_s, PROT_READ, MAP_SHARED, file, 0);
    close(file);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    static int (*real)(clockid_t, struct timespec *);
    if (!real) real = dlsym(RTLD_NEXT, "clock_gettime");

    int result = real(clock, time);
    int counts_suspend = clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE || clock == CLOCK_BOOTTIME;
    if (result == 0 && passed_s && counts_suspend) time->tv_sec += *passed_s;
    return result;
}
"""


class Calendar:
    """The days that have passed for the processes which have `library` in their `LD_PRELOAD`."""

    def __init__(self, directory: Path) -> None:
        self.library = directory / "suspend.so"
        passed = directory / "passed"
        passed.write_bytes(bytes(8))
        with passed.open("r+b") as file:
            self._passed_s = memoryview(mmap.mmap(file.fileno(), 8)).cast("q")

        command = ["cc", "-shared", "-fPIC", f'-DPASSED_PATH="{passed}"', "-o", str(self.library), "-xc", "-", "-ldl"]
        subprocess.run(command, input=SOURCE, text=True, check=True)

    def go_to_day(self, day: int) -> None:
        self._passed_s[0] = day * 86_400
