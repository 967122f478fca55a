"""`make bench CASE=standard` runs, and its imitation slows what it says. No figure is judged here."""

import json
import os
import re
import subprocess
import sys
import time
from pathlib import Path

import pytest

from bench.comparison import rows
from bench.harness.results import Results
from bench.standard import durable
from bench.standard.imitation import Imitation
from bench.standard.loads import CPU, P50
from harness.broker import binary
from released import ROOT

FACTOR, WAIT_S = 20, 0.02
# Each program waits for WAIT_S, in one of the ways in which a broker does.
WAITS = {
    "sleep": "time.sleep(seconds)",
    "epoll": "select.epoll().poll(seconds)",
    "condition variable": "libc.pthread_cond_timedwait(zeroed(), locked_mutex(), after(time.time()))",
    "futex, for a duration": "libc.syscall(FUTEX, zeroed(), WAIT, 0, after(0))",
    "futex, until a deadline": "libc.syscall(FUTEX, zeroed(), WAIT_BITSET, 0, after(time.monotonic()), None, -1)",
}
PRELUDE = f"""
import ctypes, platform, select, time
libc, seconds = ctypes.CDLL(None), {WAIT_S}
FUTEX, WAIT, WAIT_BITSET = dict(x86_64=202, aarch64=98)[platform.machine()], 0, 9

def zeroed():
    return (ctypes.c_long * 16)()

def locked_mutex():
    mutex = zeroed()
    libc.pthread_mutex_lock(mutex)
    return mutex

def after(now):
    return (ctypes.c_long * 2)(*divmod(int((now + seconds) * 1e9), 10**9))
"""
SYNC_S = 0.4
# Four threads each begin a sync during the first one's. The program prints when each has ended.
STAGGERED_SYNCS = f"""
import concurrent.futures, os, tempfile, time

def sync(place):
    time.sleep(place * {SYNC_S} / 4)
    os.fdatasync(file)
    return time.monotonic() - began

with tempfile.TemporaryFile(dir="/dev/shm") as file, concurrent.futures.ThreadPoolExecutor(4) as pool:
    began = time.monotonic()
    print(list(pool.map(sync, range(4))))
"""


@pytest.fixture(scope="module")
def work(tmp_path_factory):
    return tmp_path_factory.mktemp("imitation")


def run_slowed(work, program):
    """Returns what the program prints, and the real seconds from its first line of input to its end."""
    imitation = Imitation(work, sync_ms=0, cores=16, factor=FACTOR)
    command = [sys.executable, "-c", f"{PRELUDE}\nprint(flush=True)\ninput()\n{program}"]
    environment, pipe = os.environ | imitation.environment, subprocess.PIPE

    with subprocess.Popen(command, env=environment, stdin=pipe, stdout=pipe, text=True) as process:
        try:
            process.stdout.readline()
            imitation.begin_slowing()
            began = time.monotonic()
            process.stdin.write("\n")
            process.stdin.flush()
            return process.stdout.readline(), time.monotonic() - began
        finally:
            process.kill()


@pytest.mark.timeout(60)
@pytest.mark.parametrize("wait", WAITS)
def test_a_timed_wait_lasts_as_long_as_the_slowed_clock_says(work, wait):
    program = f"began = time.monotonic(); {WAITS[wait]}; print(time.monotonic() - began, flush=True)"
    slowed_s, real_s = run_slowed(work, program)
    assert float(slowed_s) >= WAIT_S * 0.99
    assert real_s >= WAIT_S * FACTOR * 0.99


def test_an_imitated_machine_has_its_cores_and_no_waits_for_them(work):
    program = "import os; print(len(os.sched_getaffinity(0)), libc.open64(b'/proc/self/schedstat', 0), flush=True)"
    assert run_slowed(work, program)[0].split() == ["16", "-1"]


@pytest.mark.timeout(60)
@pytest.mark.parametrize("is_serial", [False, True], ids=["parallel", "serial"])
def test_syncs_overlap_unless_the_disk_takes_them_in_turn(work: Path, is_serial: bool) -> None:
    environment = os.environ | Imitation(work, SYNC_S * 1000, is_serial=is_serial).environment
    command = [sys.executable, "-c", STAGGERED_SYNCS]
    ends_s = json.loads(subprocess.run(command, env=environment, stdout=subprocess.PIPE, check=True).stdout)

    if is_serial:
        assert all(end_s >= (place + 1) * SYNC_S for place, end_s in enumerate(ends_s)), ends_s
    else:
        assert SYNC_S <= max(ends_s) < len(ends_s) * SYNC_S, ends_s


def test_a_durable_cell_has_figures_only_if_most_rounds_were_sustained() -> None:
    load, side, results = durable.LOADS[0], durable.SIDES[0], Results(durable.SECTIONS)
    sustained = {durable.RATE: 1000, P50: 0.5, CPU: 80, durable.WRITTEN: 4096}

    for values in (sustained, {durable.RATE: 300}, {durable.RATE: 0}):
        results.add(load.name, side.column, values)
    assert durable.cell(results, load, side) == "Not sustained: 300/s"

    for values in (sustained, sustained):
        results.add(load.name, side.column, values)
    assert durable.cell(results, load, side) == "**0.50 ms**; 80.0 µs; 4,096 B"


def test_the_manual_shows_exactly_the_published_figures() -> None:
    page = (ROOT / "docs" / "reference" / "benchmarks.md").read_text()
    names = (*rows.FLEET_TABLE, *rows.PARTITIONS_TABLE, *rows.RETURN_TABLE, *rows.MAIN_TABLE)
    figures = {row.name: row.figures for row in rows.ROWS}

    published = {(figure.title, name) for name in names for figure in figures[name] if figure.is_published}
    assert set(re.findall(r"^\| (.*) \(`([a-z0-9-]+)`\) \|", page, re.MULTILINE)) == published


@pytest.mark.long
def test_a_quick_run_measures_every_load_for_both_binaries_and_leaves_the_manual(tmp_path):
    page = ROOT / "docs" / "reference" / "benchmarks.md"
    before = page.read_text()

    variables = {"CASE": "standard", "BROKER_BINARY": binary(), "BENCH_BASELINE": binary(), "BENCH_PEERS": ""}
    command = [ROOT / "scripts" / "bench", "--quick", "--work", tmp_path, "--json", tmp_path / "result.json"]
    done = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr

    values = json.loads((tmp_path / "result.json").read_text())["values"]
    latencies = {(value["section"], value["column"]) for value in values if value["row"] == "Median latency, ms"}
    basic, enterprise = ("p2p-1k", "fanin-1k", "fanout-1k"), ("p2p-50k", "fanin-50k", "fanout-250k")
    expected = {(load, side) for load in basic + enterprise for side in ("Mainstem", "Baseline")}
    expected |= {(load, f"{side}, `flush=os`") for load in basic for side in ("Mainstem", "Baseline")}
    assert {cell for cell in latencies if cell[0] in basic + enterprise} == expected
    # A work directory in memory gets no writes.
    assert all(value["median"] > 0 for value in values if value["row"] != durable.WRITTEN)

    rates = {(value["section"], value["column"]) for value in values if value["row"] == durable.RATE}
    columns = [f"{side}, {nodes}" for side in ("Mainstem", "Baseline") for nodes in ("one node", "three nodes")]
    assert rates == {(load.name, column) for load in durable.LOADS for column in columns}

    assert done.stdout.count("On 16 imitated cores") == len(enterprise)
    assert page.read_text() == before
