"""What a process has used, from outside."""

import time
from pathlib import Path

MIB = 1 << 20


def cpu_seconds(pid):
    """User and system time of all threads, ended ones too.

    The process's CPU clock is the sum of utime and stime of /proc/PID/stat, in nanoseconds instead
    of ticks of 10 ms. The id of another process's clock: clock_getcpuclockid(3).
    """
    return time.clock_gettime((~pid << 3) | 2)


def written_bytes(pid: int) -> int:
    """The bytes that the process has caused to be sent to a disk, by the kernel's count."""
    counters = dict(line.split(": ") for line in Path(f"/proc/{pid}/io").read_text().splitlines())
    return int(counters["write_bytes"])


def resident_mib(pid):
    """VmRSS of /proc/PID/status in MiB."""
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith("VmRSS:"):
            return int(line.split()[1]) * 1024 / MIB
    raise ProcessLookupError(f"process {pid} has no memory any more")
