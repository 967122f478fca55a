"""Starts a node again and again, one at a time, to find hangs. Run it on a busy machine.

Each node gets its first topics and records from Kafka and MQTT clients at once, and then SIGTERM. Meanwhile its
quorum status is polled, which makes the reads of the five-second metrics refresh much more often.
"""

import argparse
import itertools
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from confluent_kafka import KafkaError, Producer

from .broker import Broker
from .device import Device

LIMIT_S = 30.0
TOPICS_AT_ONCE = 3

Rounds = Callable[[], Iterator[int]]


def produce(node: Broker, rounds: Rounds) -> None:
    producer = Producer({"bootstrap.servers": node.bootstrap, "log_level": 0})
    outcomes: list[KafkaError | None] = []
    for number in rounds():
        for topic in range(TOPICS_AT_ONCE):
            producer.produce(f"kafka-{number}-{topic}", b"v", on_delivery=lambda error, _: outcomes.append(error))
        assert producer.flush(LIMIT_S) == 0 and not any(outcomes), f"Kafka records not acknowledged: {outcomes}"


def publish(node: Broker, rounds: Rounds) -> None:
    device = Device(node).start()
    try:
        for number in rounds():
            for topic in range(TOPICS_AT_ONCE):
                assert device.publish(f"mqtt-{number}-{topic}/key", b"v") < 0x80, "MQTT publish not acknowledged"
    finally:
        device.drop()


def poll(node: Broker, done: threading.Event) -> None:
    while not done.is_set():
        assert node.get("/api/v1/cluster/status", limit_s=LIMIT_S)[0] == 200


def load(node: Broker, seconds: float = 0.0) -> None:
    """One round of new topics from each protocol, and more for so many seconds."""
    end, done = time.monotonic() + seconds, threading.Event()

    def rounds() -> Iterator[int]:
        return itertools.takewhile(lambda number: number == 0 or time.monotonic() < end, itertools.count())

    with ThreadPoolExecutor() as pool:
        polling = pool.submit(poll, node, done)
        try:
            for client in [pool.submit(produce, node, rounds), pool.submit(publish, node, rounds)]:
                client.result()
        finally:
            done.set()
        polling.result()


def errors(node: Broker) -> list[str]:
    """The ERROR lines of all of its starts."""
    return [line for line in node.log_path.read_text().splitlines() if line.split()[1:2] == ["ERROR"]]


def save_stacks(pid: int, path: Path) -> None:
    if not shutil.which("gdb"):
        path.write_text("install gdb to get stacks\n")
        return
    with path.open("w") as out:
        command = ["gdb", "-nx", "-iex", "set debuginfod enabled off", "-batch", "-ex", "thread apply all bt"]
        subprocess.run([*command, "-p", str(pid)], stdout=out, stderr=out, timeout=300)


def one_start(directory: Path, seconds: float) -> None:
    node = Broker(directory, {"mainstem.journal.bytes": "1048576"})
    try:
        load(node.start(), seconds)
        assert node.process
        node.process.terminate()
        assert node.process.wait(LIMIT_S) == 0, f"exit code {node.process.returncode}"
        assert not errors(node), errors(node)
    finally:
        if node.process and node.process.poll() is None:
            save_stacks(node.process.pid, directory / "stacks.txt")
        node.kill()


def main() -> int:
    parser = argparse.ArgumentParser(prog="start-soak", description=__doc__)
    parser.add_argument("--starts", type=int, default=300)
    parser.add_argument("--seconds", type=float, default=0.0, help="how long each node gets new topics")
    parser.add_argument("--minutes", type=float, default=20.0, help="no start begins later than this")
    arguments = parser.parse_args()
    began, passed = time.monotonic(), 0
    while passed < arguments.starts and time.monotonic() - began < 60 * arguments.minutes:
        directory = Path(tempfile.mkdtemp(prefix="mainstem-soak-"))
        try:
            one_start(directory, arguments.seconds)
        except Exception as error:
            print(f"start {passed + 1} failed: {error!r}\nits log and stacks are in {directory}")
            return 1
        shutil.rmtree(directory)
        passed += 1
    print(f"{passed} of {arguments.starts} starts passed in {time.monotonic() - began:.0f} s")
    return int(passed < arguments.starts)


if __name__ == "__main__":
    sys.exit(main())
