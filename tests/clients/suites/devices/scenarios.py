"""What a library is put through. Each scenario counts the messages that arrive, without duplicates."""

import queue
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from harness.packet_client import PUBACK, PacketClient
from harness.process import Driver

# A scenario ends when nothing has arrived for this long, beyond the time that the handler takes.
QUIET_S = 20.0
START_LIMIT_S = 120.0
# Fewer than either broker allows in flight.
PUBLISH_BATCH = 10


@dataclass(frozen=True)
class Trial:
    """One driver against one broker."""

    # The driver's command, which may begin with environment variables as NAME=VALUE.
    command: Sequence[str | Path]
    client_id: str
    # The listener of the driver: a URL, or the port for a TLS library.
    address: str
    # The listener without TLS, for the service at the other end.
    service_port: int
    # Holds the driver's log, and whatever its library stores in the working directory.
    directory: Path

    @property
    def log_path(self) -> Path:
        return self.directory / "driver.log"

    @contextmanager
    def driver(self, action: str, argument: object) -> Iterator[Any]:
        arguments = [action, self.address, self.client_id, str(argument)]
        command = ["env", "--chdir", self.directory, *self.command, *arguments]
        driver = Driver(command, self.log_path)
        try:
            yield driver
        finally:
            driver.kill()

    def service(self) -> closing[PacketClient]:
        return closing(PacketClient(("127.0.0.1", self.service_port), f"{self.client_id}-service"))


class Scenario(NamedTuple):
    key: str
    title: str
    # The number of messages that must arrive.
    total: int
    # Takes `total`, and returns how many have arrived.
    run: Callable[[Trial, int], int]


def command(number: int, size: int, handler_ms: int = 0) -> bytes:
    return f"{number} {handler_ms} ".encode().ljust(size, b"x")


def send_commands(trial: Trial, commands: Sequence[bytes]) -> None:
    """Returns when the broker has acknowledged all."""
    topic = f"commands/{trial.client_id}"
    with trial.service() as service:
        for start in range(0, len(commands), PUBLISH_BATCH):
            batch = dict(enumerate(commands[start : start + PUBLISH_BATCH], start=1))
            packets = [service.publish_packet(topic, payload, number=number) for number, payload in batch.items()]
            service.send(b"".join(packets))
            service.expect_answers(PUBACK, batch)


def has_subscribed(driver: Any) -> bool:
    """Waits for the first line of a new driver. False if it has exited instead, or never gets that far."""
    try:
        return driver.lines.get(timeout=START_LIMIT_S) is not None
    except queue.Empty:
        return False


def count_handled(driver: Any, total: int, patience_s: float) -> int:
    """Waits until the driver has handled `total` commands, has exited, or has been silent for `patience_s`."""
    handled: set[int] = set()
    with suppress(queue.Empty):
        while len(handled) < total and (event := driver.lines.get(timeout=patience_s)):
            if "handled" in event:
                handled.add(event["handled"])
    return len(handled)


def deliver(trial: Trial, commands: Sequence[bytes], patience_s: float = QUIET_S) -> int:
    """Sends the commands at once to a driver that is online with a clean session."""
    with trial.driver("receive", "clean") as driver:
        if not has_subscribed(driver):
            return 0

        send_commands(trial, commands)
        return count_handled(driver, len(commands), patience_s)


def backlog(trial: Trial, total: int) -> int:
    with trial.driver("receive", "persistent") as driver:
        if not has_subscribed(driver):
            return 0

    send_commands(trial, [command(number, size=50) for number in range(total)])

    with trial.driver("receive", "persistent") as driver:
        return count_handled(driver, total, QUIET_S)


def slow_handler(trial: Trial, total: int) -> int:
    """The handler is busy for longer than 1.5 keep alives of 60 s."""
    return deliver(trial, [command(number, size=1000, handler_ms=120) for number in range(total)])


def slow_start(trial: Trial, total: int) -> int:
    """The slow handler also opens its database at the first command. That pause must not bring it all commands."""
    first = command(0, size=200, handler_ms=2000)
    others = [command(number, size=200, handler_ms=120) for number in range(1, total)]
    return deliver(trial, [first, *others])


def blocked_handler(trial: Trial, total: int) -> int:
    """The handler returns within a keep alive of 60 s. The commands behind it are more than a socket holds."""
    blocked_s = 40
    first = command(0, size=1000, handler_ms=blocked_s * 1000)
    others = [command(number, size=1000) for number in range(1, total)]
    return deliver(trial, [first, *others], blocked_s + QUIET_S)


def large_messages(trial: Trial, total: int) -> int:
    """Each command is larger than the TLS records that the driver asks for."""
    return deliver(trial, [command(number, size=2000) for number in range(total)])


def sleep_after_publish(trial: Trial, total: int) -> int:
    """A retained command is on its way to the driver at each wake, so the driver may close with unread data."""
    with trial.service() as service:
        service.publish(f"commands/{trial.client_id}", command(0, size=50), retain=True)
        service.subscribe(f"readings/{trial.client_id}", qos=0)

        with trial.driver("wake", total) as driver, suppress(subprocess.TimeoutExpired):
            driver.process.wait(START_LIMIT_S)

        readings: set[bytes] = set()
        service.socket.settimeout(QUIET_S)
        with suppress(TimeoutError):
            while len(readings) < total:
                readings.add(service.message().payload)
        return len(readings)


BACKLOG = Scenario("backlog", "Backlog", 900, backlog)
SLOW_HANDLER = Scenario("slow", "Slow handler", 900, slow_handler)
SLOW_START = Scenario("start", "Slow start", 900, slow_start)
BLOCKED_HANDLER = Scenario("blocked", "Blocked handler", 900, blocked_handler)
LARGE_MESSAGES = Scenario("large", "Large messages", 20, large_messages)
SLEEP = Scenario("sleep", "Sleep", 30, sleep_after_publish)
