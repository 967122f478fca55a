"""Tiered storage: object stores that can fail, the settings that use them, and `mainstem tier status`.

A test takes `make_store(name)` or `S3Store(s3_server, prefix)` (see conftest.py), and passes the store's `settings()`
to `make_broker` or `make_cluster`.
"""

import atexit
import json
import os
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple, Protocol
from urllib.parse import quote
from xml.etree import ElementTree

import pytest
from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic

from .broker import Broker, binary, free_ports
from .wait import until

LIMIT_S = 60.0
SERVER = Path(__file__).resolve().parents[3] / "scripts" / "s3-server"
# As in scripts/s3-server.
BUCKET, KEY_ID, SECRET = "mainstem", "mainstem", "mainstem-dummy-secret"

# A node that uploads each sealed segment at once.
QUICK = {
    "remote.log.storage.system.enable": "true",
    "remote.log.manager.task.interval.ms": "100",
    "remote.log.manager.task.retry.backoff.max.ms": "300",
    "mainstem.tier.pack.wait.ms": "0",
    "mainstem.tier.sweep.interval.ms": "1000",
    "log.retention.check.interval.ms": "200",
    "log.segment.delete.delay.ms": "200",
}
# A topic with the smallest segments, which keeps its local copies.
KEPT_TOPIC = {"remote.storage.enable": "true", "segment.bytes": "16384"}
# One that drops them once they are tiered. With 1 byte the newest would stay while the active segment is empty.
TOPIC = {**KEPT_TOPIC, "local.retention.bytes": "0"}


class Target(Protocol):
    """A node, a cluster or gateways."""

    def librdkafka(self) -> Mapping[str, Any]: ...


class Status(NamedTuple):
    """One line of `mainstem tier status`."""

    topic: str
    partition: int
    log_start: int
    local_start: int
    tier_end: int
    tier_bytes: int
    pending_bytes: int
    segments: int


class DirectoryStore:
    """A `file://` store. While it is stopped its directory is missing, like a mount that is gone."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self._away = root.with_name(root.name + "-away")
        root.mkdir(parents=True)

    def settings(self, more: Mapping[str, str] | None = None) -> dict[str, str]:
        return {**QUICK, "mainstem.tier.url": f"file://{self.root}", **(more or {})}

    def stop(self) -> None:
        self.root.rename(self._away)

    def start(self) -> None:
        # A write that was in flight at the stop may have created the root again.
        shutil.rmtree(self.root, ignore_errors=True)
        self._away.rename(self.root)

    def objects(self, prefix: str = "") -> dict[str, int]:
        """Key -> size, temporary files included."""
        found = {}
        for directory, _, names in os.walk(self.root):
            for path in (Path(directory, name) for name in names):
                with suppress(FileNotFoundError):
                    found[str(path.relative_to(self.root))] = path.stat().st_size
        return {key: size for key, size in sorted(found.items()) if key.startswith(prefix)}

    def get(self, key: str) -> bytes:
        return (self.root / key).read_bytes()

    def put(self, key: str, data: bytes) -> None:
        (self.root / key).parent.mkdir(parents=True, exist_ok=True)
        staged = self.root.with_name(self.root.name + "-staged")
        staged.write_bytes(data)
        staged.replace(self.root / key)

    def delete(self, key: str) -> None:
        (self.root / key).unlink()


class S3Server:
    """MinIO on loopback. Creating one skips the test if MinIO is missing, or fails it with BROKER_REQUIRE_S3."""

    def __init__(self, directory: Path) -> None:
        if subprocess.run([SERVER, "installed"], check=False).returncode != 0:
            why = "MinIO is not installed: run scripts/s3-server install"
            (pytest.fail if os.environ.get("BROKER_REQUIRE_S3") else pytest.skip)(why)
        self.directory = directory
        (self.port,) = free_ports(1)
        self.endpoint = f"http://127.0.0.1:{self.port}"
        atexit.register(self.stop)

    def _script(self, *arguments: object) -> str:
        done = subprocess.run([str(SERVER), *map(str, arguments)], capture_output=True, text=True, timeout=2 * LIMIT_S)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def start(self) -> None:
        self._script("start", self.directory, self.port)

    def stop(self) -> None:
        self._script("stop", self.directory)

    def pause(self) -> None:
        """SIGSTOP: connections are accepted, and nothing is answered."""
        os.kill(int(self._script("pid", self.directory)), signal.SIGSTOP)

    def resume(self) -> None:
        os.kill(int(self._script("pid", self.directory)), signal.SIGCONT)

    def request(self, method: str, target: str, body: bytes | None = None) -> bytes:
        """A signed request to the bucket. The parameters in `target` must be sorted: curl signs them as given."""
        command = ["curl", "-q", "-sS", "--fail-with-body", "--noproxy", "*", "-X", method, "-u", f"{KEY_ID}:{SECRET}"]
        command += ["--aws-sigv4", "aws:amz:us-east-1:s3", "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]
        if body is not None:
            command += ["-H", "content-type: application/octet-stream", "--data-binary", "@-"]
        command.append(f"{self.endpoint}/{BUCKET}{target}")
        done = subprocess.run(command, input=body or b"", capture_output=True, timeout=LIMIT_S)
        assert done.returncode == 0, f"{method} {target}: {done.stderr!r} {done.stdout!r}"
        return done.stdout


class S3Store:
    """A prefix of the server's bucket, with the methods of DirectoryStore. Stopping it stops the whole server."""

    def __init__(self, server: S3Server, prefix: str) -> None:
        self.server, self.prefix = server, prefix

    def settings(self, more: Mapping[str, str] | None = None) -> dict[str, str]:
        return {
            **QUICK,
            "mainstem.tier.url": f"s3://{BUCKET}/{self.prefix}",
            "mainstem.tier.s3.endpoint": self.server.endpoint,
            "mainstem.tier.s3.access.key.id": KEY_ID,
            "mainstem.tier.s3.secret.access.key": SECRET,
            **(more or {}),
        }

    def stop(self) -> None:
        self.server.stop()

    def start(self) -> None:
        self.server.start()

    def objects(self, prefix: str = "") -> dict[str, int]:
        """Key -> size."""
        found: dict[str, int] = {}
        query = "list-type=2&prefix=" + quote(f"{self.prefix}/{prefix}", safe="")
        start = ""
        while True:
            page = ElementTree.fromstring(self.server.request("GET", f"?{start}{query}"))
            for item in page.iterfind("{*}Contents"):
                key = item.findtext("{*}Key", "").removeprefix(f"{self.prefix}/")
                found[key] = int(item.findtext("{*}Size", ""))
            if not (token := page.findtext("{*}NextContinuationToken")):
                return found
            start = f"continuation-token={quote(token, safe='')}&"

    def get(self, key: str) -> bytes:
        return self.server.request("GET", f"/{self.prefix}/{key}")

    def put(self, key: str, data: bytes) -> None:
        self.server.request("PUT", f"/{self.prefix}/{key}", data)

    def delete(self, key: str) -> None:
        self.server.request("DELETE", f"/{self.prefix}/{key}")


Store = DirectoryStore | S3Store


# === what a node reports ===


def command(node: Broker, *arguments: str) -> subprocess.CompletedProcess[str]:
    """`mainstem tier ...` at a node without security."""
    line = [binary(), "tier", *arguments, "--admin", f"{node.host}:{node.ports['admin']}"]
    return subprocess.run(line, capture_output=True, text=True, timeout=2 * LIMIT_S)


def parse_status(json_lines: str) -> list[Status]:
    """The output of `mainstem tier status --json`."""
    return [Status(**json.loads(line)) for line in json_lines.splitlines()]


def status(node: Broker, topic: str | None = None) -> list[Status]:
    """The tiered partitions, of one topic or of all. It asks the admin route, which costs less than the command."""
    code, _, body = node.get("/api/v1/tier/status", limit_s=LIMIT_S)
    assert code == 200, body
    return [Status(**row) for row in json.loads(body) if topic in (None, row["topic"])]


def wait_status(
    node: Broker, topic: str, condition: Callable[[Status], object], what: str, partition: int = 0
) -> Status:
    """Returns the first status of a partition that meets the condition."""

    def met() -> Status | None:
        return next((row for row in status(node, topic) if row.partition == partition and condition(row)), None)

    def describe() -> str:
        return f"{topic}-{partition} {what}: {status(node, topic)}; degraded: {node.status()['degraded']}"

    found: Status = until(met, describe, LIMIT_S, every_s=0.05)
    return found


def wait_tiered(node: Broker, topic: str, offset: int = 1, partition: int = 0) -> Status:
    """Every record below `offset` is in the store. The active segment never is."""
    return wait_status(node, topic, lambda row: row.tier_end >= offset, f"is tiered up to {offset}", partition)


def wait_dropped(node: Broker, topic: str, offset: int = 1, partition: int = 0) -> Status:
    """Every record below `offset` is only in the store."""
    return wait_status(node, topic, lambda row: row.local_start >= offset, f"is local from {offset} on", partition)


def wait_only_active(node: Broker, topic: str, partition: int = 0) -> Status:
    """Every sealed segment is tiered and dropped, and there was one."""
    return wait_status(node, topic, lambda row: row.tier_end and row.segments == 1, "has one segment", partition)


def wait_up(node: Broker) -> None:
    until(lambda: node.metric("mainstem_tier_up"), lambda: f"the store is up: {node.status()['degraded']}", LIMIT_S)


def wait_degraded(node: Broker, reason: str = "") -> str:
    """Returns the line of /readyz that begins with `degraded: tier` and contains `reason`."""

    def line() -> str | None:
        code, _, body = node.get("/readyz")
        assert code == 200, body
        lines: list[str] = body.decode().splitlines()
        return next((one for one in lines if one.startswith("degraded: tier") and reason in one), None)

    found: str = until(line, lambda: f"tiering is degraded by {reason!r}: {node.status()['degraded']}", LIMIT_S)
    return found


# === records ===


def create_topic(
    target: Target, name: str, partitions: int = 1, config: Mapping[str, str] = TOPIC, replicas: int = -1
) -> None:
    admin = AdminClient({**target.librdkafka(), "log_level": 0})
    new = NewTopic(name, partitions, replicas, config=dict(config))
    admin.create_topics([new], request_timeout=LIMIT_S)[name].result()


def numbered(count: int, first: int = 0, size: int = 1000) -> list[bytes]:
    """Values that say where they belong."""
    return [(b"%09d " % number * size)[:size] for number in range(first, first + count)]


def produce(target: Target, topic: str, values: Iterable[bytes], partition: int = 0, **settings: Any) -> None:
    """In order and in batches of at most 8 kB, so that the segments of TOPIC roll often. All are acknowledged."""
    producer = Producer({**target.librdkafka(), "enable.idempotence": True, "batch.size": 8000, **settings})
    errors: list[object] = []
    for value in values:
        producer.produce(topic, value, partition=partition, on_delivery=lambda error, _: errors.append(error))
    # librdkafka asks for its producer id after 0.5 s, or after a Metadata response once it knows a broker.
    for _ in range(2):
        with suppress(KafkaException):
            producer.list_topics(topic, 0.25)
    # Each roll is a commit of the metadata, so on a busy machine many records take long.
    waiting = None
    while left := producer.flush(LIMIT_S):
        assert left != waiting, "records were not acknowledged"
        waiting = left
    assert not any(errors), next(error for error in errors if error)


def consume(target: Target, topic: str, count: int, start: int = 0, partition: int = 0) -> list[bytes | None]:
    """The first `count` values from offset `start` on. OFFSET_OUT_OF_RANGE fails."""
    settings = {"group.id": "unused", "enable.auto.commit": False, "auto.offset.reset": "error"}
    consumer = Consumer({**target.librdkafka(), **settings, "fetch.wait.max.ms": 100})
    values: list[bytes | None] = []

    def has_all() -> bool:
        for message in consumer.consume(min(count - len(values), 10_000), 0.1):
            assert not message.error(), message.error()
            values.append(message.value())
        return len(values) == count

    try:
        consumer.assign([TopicPartition(topic, partition, start)])
        until(has_all, lambda: f"{count} records of {topic} from {start} on, and got {len(values)}", LIMIT_S, every_s=0)
    finally:
        consumer.close()
    return values
