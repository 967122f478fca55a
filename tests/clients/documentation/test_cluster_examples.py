"""`make cluster` as a user runs it, and the files of examples/cluster as far as they can be checked here."""

import os
import re
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
import yaml

from harness import tier
from harness.broker import binary
from harness.wait import until

ROOT = Path(__file__).resolve().parents[3]
EXAMPLES = ROOT / "examples" / "cluster"
CONFIG = (ROOT / "config" / "mainstem.toml").read_text()
LIMIT_S = 90
ADMIN = "127.0.0.1:9404"


def exists_in_the_environment(name):
    return re.search(rf"Environment:\s+(#\s+)?{name}$", CONFIG, re.MULTILINE)


def test_compose_gives_every_node_the_same_cluster():
    services = yaml.safe_load((EXAMPLES / "compose.yaml").read_text())["services"]
    names = sorted(set(services) - {"init"})
    seeds = ",".join(f"{name}:9301" for name in names)
    published = []
    for number, name in enumerate(names, 1):
        environment = services[name]["environment"]
        assert all(exists_in_the_environment(key) for key in environment), environment
        assert environment["MAINSTEM_NODE_ID"] == str(number)
        assert environment["MAINSTEM_CLUSTER_SEEDS"] == seeds
        assert environment["MAINSTEM_CLUSTER_ADVERTISE"] == f"{name}:9301"
        assert services[name]["image"] == services[names[0]]["image"]
        ports = dict(port.rsplit(":", 1)[::-1] for port in services[name]["ports"])
        # Clients outside are told the address at which this very node is published.
        assert ports["9092"] == environment["MAINSTEM_KAFKA_ADVERTISE"]
        assert "9301" not in ports
        published += ports.values()
    assert len(set(published)) == len(published)
    volumes = [services[name]["volumes"][0] for name in names]
    assert len(set(volumes)) == len(names)


@pytest.fixture
def made(tmp_path):
    """scripts/cluster under way, with the output so far; ended like Ctrl-C does at the end."""
    out = tmp_path / "out"
    environment = {**os.environ, "CLUSTER_DIR": str(tmp_path / "nodes"), "BROKER_BINARY": binary(), "GATEWAYS": "2"}
    with open(out, "wb") as file:
        running = subprocess.Popen(
            [str(ROOT / "scripts" / "cluster")],
            stdin=subprocess.DEVNULL,
            stdout=file,
            stderr=subprocess.STDOUT,
            env=environment,
            # A run in the background ignores Ctrl-C, and a shell cannot take that back.
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
        )
    yield running, out, tmp_path / "nodes"
    if running.poll() is None:
        running.send_signal(signal.SIGTERM)
        running.wait(LIMIT_S)


def nodes_of(directory):
    """The processes whose data lies in `directory`."""
    found = []
    for entry in Path("/proc").glob("[0-9]*"):
        try:
            words = (entry / "cmdline").read_bytes().split(b"\0")
        except OSError:
            continue
        if any(word.startswith(str(directory).encode()) for word in words) and b"serve" in words:
            found.append(int(entry.name))
    return found


def status():
    command = [binary(), "cluster", "status", "--admin", ADMIN]
    done = subprocess.run(command, capture_output=True, text=True)
    return dict((*line.split(maxsplit=1), "")[:2] for line in done.stdout.splitlines())


def free(port):
    done = subprocess.run(
        [sys.executable, "-c", f"import socket; socket.create_server(('127.0.0.1', {port}))"],
        capture_output=True,
    )
    return done.returncode == 0


@pytest.mark.skipif(not free(9092), reason="port 9092, which `make cluster` takes, is in use")
def test_make_cluster_starts_brokers_and_gateways_and_stops_all_of_them(made):
    running, out, directory = made
    until(lambda: "Ctrl-C stops" in out.read_text(), lambda: out.read_text(), LIMIT_S)
    assert status()["brokers"] == "1,2,3"
    until(lambda: status()["live_gateways"] == "4,5", status, LIMIT_S)
    assert len(nodes_of(directory)) == 5
    running.send_signal(signal.SIGINT)
    assert running.wait(LIMIT_S) == 130, out.read_text()
    assert nodes_of(directory) == []


@contextmanager
def tiered_example(directory):
    """examples/tiered/run in a process group of its own, which gets Ctrl-C at the end."""
    out = directory / "out"
    with open(out, "wb") as file:
        running = subprocess.Popen(
            [ROOT / "examples" / "tiered" / "run"],
            cwd=directory,
            stdin=subprocess.DEVNULL,
            stdout=file,
            stderr=subprocess.STDOUT,
            env={**os.environ, "BROKER_BINARY": binary()},
            start_new_session=True,
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
        )
    try:
        until(lambda: "Ctrl-C stops" in out.read_text(), lambda: out.read_text(), LIMIT_S)
        yield
    finally:
        os.killpg(running.pid, signal.SIGINT)
        running.wait(LIMIT_S)
    assert nodes_of(directory) == [] and free(9000)


@pytest.mark.long
@pytest.mark.skipif(not (free(9092) and free(9000)), reason="a port of the example is in use")
def test_the_tiered_example_runs_as_written(tmp_path):
    tier.S3Server(tmp_path)
    blocks = re.findall(r"```sh\n(.*?)```", (ROOT / "examples" / "tiered" / "README.md").read_text(), re.S)
    _, (publish, produce, show, consume, replay), (delete, _), (restore, consume_again) = map(str.splitlines, blocks)

    def run(line):
        line = re.sub("^mainstem", binary(), line)
        done = subprocess.run(line, shell=True, cwd=tmp_path, capture_output=True, text=True, timeout=LIMIT_S)
        assert done.returncode == 0, f"{line}: {done.stderr}"
        return done.stdout

    def settled():
        found = {name: int(value) for name, value in re.findall(r"(\w+)=(\d+)", run(show))}
        return found.get("local_start") and not found["pending_bytes"] and found

    with tiered_example(tmp_path):
        run(publish)
        run(produce)
        until(settled, "history is only in the bucket", LIMIT_S)
        assert int(run(consume)) == int(run(replay)) == 10_001
        tiered = until(settled, "every sealed segment is tiered", LIMIT_S)["tier_end"]
    run(delete)
    with tiered_example(tmp_path):
        run(restore)
        # The stop may have sealed and uploaded one more segment.
        assert tiered <= int(run(consume_again)) <= 10_001
