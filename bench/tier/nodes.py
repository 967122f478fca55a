"""The node and the S3 server of the tier suite."""

import json
import os
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from shutil import rmtree

from ..harness import targets
from ..harness.context import ClientError, Context

S3_SERVER = Path(__file__).resolve().parents[2] / "scripts" / "s3-server"
BUCKET, KEY_ID, SECRET = "mainstem", "mainstem", "mainstem-dummy-secret"
LIMIT_S = 300.0
TOPIC = "history"

Settings = dict[str, object]


@contextmanager
def s3_server(context: Context) -> Iterator[int]:
    """The port of a MinIO with an empty bucket."""
    directory, (port,) = context.work / "s3", targets.free_ports(1)
    subprocess.run([S3_SERVER, "start", directory, str(port)], check=True, stdout=subprocess.DEVNULL, timeout=LIMIT_S)
    try:
        yield port
    finally:
        subprocess.run([S3_SERVER, "stop", directory], check=True, timeout=LIMIT_S)
        rmtree(directory)


def s3_settings(port: int) -> Settings:
    return {
        "mainstem.tier.url": f"s3://{BUCKET}/bench",
        "mainstem.tier.s3.endpoint": f"http://127.0.0.1:{port}",
        "mainstem.tier.s3.access.key.id": KEY_ID,
        "mainstem.tier.s3.secret.access.key": SECRET,
    }


def arguments(settings: Settings) -> list[str]:
    common = {
        "remote.log.storage.system.enable": "true",
        "remote.log.manager.task.interval.ms": 1000,
        "log.retention.check.interval.ms": 1000,
    }
    return [f"--set={key}={value}" for key, value in (common | settings).items()]


@contextmanager
def node(context: Context, settings: Settings) -> Iterator[targets.Mainstem]:
    """A running node with tiering on, and without data."""
    broker = targets.Mainstem(context.work / "mainstem", os.environ["BROKER_BINARY"], arguments(settings))
    broker.start()
    try:
        yield broker
    finally:
        broker.stop()
        broker.erase()


def status(broker: targets.Mainstem) -> dict[str, int]:
    """What `tier status` says of the first partition."""
    command = [broker.binary, "tier", "status", "--admin", f"127.0.0.1:{broker.admin_port}", "--json"]
    lines = subprocess.run(command, check=True, capture_output=True, timeout=LIMIT_S).stdout.splitlines()
    first: dict[str, int] = json.loads(lines[0])
    return first


def metric(broker: targets.Mainstem, name: str, label: str = "") -> float:
    """The sum of the series whose text has `label`."""
    lines = broker.ask("/metrics").decode().splitlines()
    return sum(float(line.split()[1]) for line in lines if line.startswith((f"{name} ", f"{name}{{")) and label in line)


def wait(condition: Callable[[], object], what: str) -> None:
    deadline = time.monotonic() + LIMIT_S
    while not condition():
        if time.monotonic() > deadline:
            raise ClientError(f"after {LIMIT_S:g} s, still not: {what}")
        time.sleep(0.2)


def wait_dropped(broker: targets.Mainstem) -> int:
    """Until only the active segment is local. Returns its base offset."""
    wait(lambda: status(broker)["segments"] == 1, "all sealed segments are dropped")
    return status(broker)["local_start"]
