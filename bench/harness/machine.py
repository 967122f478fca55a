"""What the machine does by itself in the same minutes: without it no figure says anything."""

import mmap
import os
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

APPEND_BYTES = 64 << 10
APPENDS = 60
WRITERS, WRITE_BYTES, WRITES_MAX = 4, 4 << 20, 256
# A disk is quiet when it was busy for less than this share of one look.
QUIET_SHARE, LOOK_S, LOOKS_MAX = 0.1, 0.5, 120
# `io_ticks` of the kernel's Documentation/block/stat.rst.
BUSY_MS_FIELD = 9


def sync_ms(directory):
    """Median time of fdatasync after an append of 64 KiB, in ms."""
    path = directory / "machine.probe"
    data, took = os.urandom(APPEND_BYTES), []
    descriptor = os.open(path, os.O_CREAT | os.O_WRONLY | os.O_TRUNC, 0o600)
    try:
        for _ in range(APPENDS):
            os.write(descriptor, data)
            began = time.perf_counter()
            os.fdatasync(descriptor)
            took.append(time.perf_counter() - began)
    finally:
        os.close(descriptor)
        path.unlink()
    return sorted(took)[len(took) // 2] * 1000


def disk_mb_per_s(directory, seconds):
    """What the disk takes at most: long direct writes to several new files at once, synced at the end."""
    data = mmap.mmap(-1, WRITE_BYTES)
    data.write(os.urandom(WRITE_BYTES))
    paths = [directory / f"machine.probe-{number}" for number in range(WRITERS)]
    began = time.perf_counter()

    def write(path):
        with open(os.open(path, os.O_CREAT | os.O_WRONLY | os.O_DIRECT, 0o600), "wb", buffering=0) as file:
            while file.tell() < WRITES_MAX * WRITE_BYTES and time.perf_counter() - began < seconds:
                file.write(data)
            os.fdatasync(file)
            return file.tell()

    try:
        with ThreadPoolExecutor(WRITERS) as pool:
            return sum(pool.map(write, paths)) / (time.perf_counter() - began) / 1e6
    finally:
        for path in paths:
            path.unlink(missing_ok=True)


def wait_for_disk(directory):
    """Until all is written, and the disk of `directory` was told of what is deleted: that takes it many
    seconds. A disk of which the system tells nothing is not waited for."""
    os.sync()
    device = directory.stat().st_dev
    stat = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")

    def busy_s():
        return int(stat.read_text().split()[BUSY_MS_FIELD]) / 1000 if stat.exists() else 0

    for _ in range(LOOKS_MAX):
        before = busy_s()
        time.sleep(LOOK_S)
        if busy_s() - before < QUIET_SHARE * LOOK_S:
            return


def unwritten_bytes():
    """What is in the page cache and not yet on a disk."""
    kib = dict(line.split()[:2] for line in Path("/proc/meminfo").read_text().splitlines())
    return (int(kib["Dirty:"]) + int(kib["Writeback:"])) << 10


def cpu_ticks():
    """(stolen, all) ticks of the machine since boot."""
    fields = [int(field) for field in Path("/proc/stat").read_text().split("\n", 1)[0].split()[1:9]]
    return fields[7], sum(fields)


def facts():
    """Processor, cores, memory, kernel, load: for the head of the report."""
    cpu = Path("/proc/cpuinfo").read_text()
    model = next((line.split(":")[1].strip() for line in cpu.splitlines() if "model name" in line), "?")
    memory_kib = int(Path("/proc/meminfo").read_text().split()[1])
    return {
        "cpu": model,
        "cores": os.cpu_count(),
        "memory_gib": round(memory_kib / (1 << 20), 1),
        "kernel": os.uname().release,
        "load_at_start": round(os.getloadavg()[0], 2),
    }
