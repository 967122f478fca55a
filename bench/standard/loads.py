"""The suite's loads, and one run of a load against a broker."""

import json
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal, Self

from ..harness import process
from ..harness.context import ClientError
from ..harness.setups import program
from .imitation import Imitation

SOURCE = Path(__file__).parent / "clients" / "load.c"
P50, P99, CPU, BUSY_CORES = "Median latency, ms", "p99 latency, ms", "CPU-µs per delivery", "Busy cores"


@dataclass(frozen=True)
class Load:
    name: str
    title: str
    shape: Literal["p2p", "fanin", "fanout"]
    publishers: int
    subscribers: int
    # The publishes a second of all publishers, or 0 for full speed.
    rate: float

    def scaled(self, share: float) -> "Load":
        """The same shape with a share of the clients and of the deliveries."""
        subscribers = max(1, round(self.subscribers * share))
        if self.shape == "fanout":
            return replace(self, subscribers=subscribers)
        return replace(self, publishers=round(self.publishers * share), subscribers=subscribers, rate=self.rate * share)


BASIC = (
    Load("p2p-1k", "1,000 pairs, 1,000/s", "p2p", publishers=1000, subscribers=1000, rate=1000),
    Load("fanin-1k", "Fan-in, 1,000/s", "fanin", publishers=1000, subscribers=5, rate=1000),
    Load("fanout-1k", "Fan-out, 5,000/s", "fanout", publishers=1, subscribers=1000, rate=5),
)
# These have the suite's rates, but only as many clients as 20,000 open files allow.
ENTERPRISE = (
    Load("p2p-50k", "6,500 pairs, 50,000/s", "p2p", publishers=6500, subscribers=6500, rate=50_000),
    Load("fanin-50k", "Fan-in, 50,000/s", "fanin", publishers=8000, subscribers=500, rate=50_000),
    Load("fanout-250k", "Fan-out, 250,000/s", "fanout", publishers=5, subscribers=1000, rate=250),
)


@dataclass(frozen=True)
class Timing:
    """The phases of a run, by the broker's clock."""

    warm_up_s: float
    measured_s: float
    # A run fails if the generator has published less than this share of the load's rate.
    offered_share_min: float = 0.9


@dataclass(frozen=True)
class Running:
    """A broker that serves, with a process and an MQTT port for each node."""

    pids: Sequence[int]
    ports: Sequence[int]
    # None unless the broker runs on imitated cores.
    slowing: Imitation | None = None

    def cpu_seconds(self) -> float:
        return self.slowing.computed_seconds() if self.slowing else float(sum(map(process.cpu_seconds, self.pids)))

    def written_bytes(self) -> int:
        return sum(map(process.written_bytes, self.pids))


@dataclass(frozen=True)
class Usage:
    """What happened during the measured time."""

    published: int
    delivered: int
    cpu_seconds: float
    written_bytes: int


class Generator:
    """A process of load.c. Call `measure`, and then `finish`."""

    def __init__(self, work: Path, load: Load, timing: Timing, broker: Running) -> None:
        self.broker = broker
        factor = broker.slowing.factor if broker.slowing else 1
        command = [program(SOURCE, work), ",".join(map(str, broker.ports)), load.shape, load.publishers]
        command += [load.subscribers, load.rate, timing.warm_up_s, timing.measured_s, factor]

        pipe = subprocess.PIPE
        self.process = subprocess.Popen(list(map(str, command)), stdin=pipe, stdout=pipe, stderr=pipe, text=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        with self.process:
            self.process.kill()

    def measure(self) -> Usage:
        """Returns at the end of the measured time, however far the broker is behind."""
        assert self.process.stdin
        self.await_phase("ready")
        if self.broker.slowing:
            self.broker.slowing.begin_slowing()
        self.process.stdin.close()

        self.await_phase("begin")
        cpu_before, bytes_before = self.broker.cpu_seconds(), self.broker.written_bytes()
        self.await_phase("end")
        cpu_after, bytes_after = self.broker.cpu_seconds(), self.broker.written_bytes()

        counts = json.loads(self.next_line())
        return Usage(counts["published"], counts["delivered"], cpu_after - cpu_before, bytes_after - bytes_before)

    def finish(self) -> dict[str, float]:
        """Returns the latencies, and fails unless every message is delivered."""
        return dict(json.loads(self.next_line()))

    def await_phase(self, phase: str) -> None:
        if (line := self.next_line().strip()) != phase:
            raise ClientError(f"the generator printed {line!r} instead of {phase!r}")

    def next_line(self) -> str:
        assert self.process.stdout and self.process.stderr
        if not (line := self.process.stdout.readline()):
            raise ClientError(self.process.stderr.read().strip() or f"the generator ended with {self.process.wait()}")
        return str(line)


def require_offered(load: Load, timing: Timing, usage: Usage) -> None:
    if usage.published < timing.offered_share_min * load.rate * timing.measured_s:
        share = usage.published / (load.rate * timing.measured_s)
        raise ClientError(f"the generator offered only {share:.0%} of the rate: the machine is too busy")


def measure(work: Path, load: Load, timing: Timing, broker: Running) -> dict[str, float]:
    """Fails unless every message is delivered."""
    with Generator(work, load, timing, broker) as generator:
        usage = generator.measure()
        result = generator.finish()

    require_offered(load, timing, usage)
    return {
        P50: result["p50_ms"],
        P99: result["p99_ms"],
        CPU: usage.cpu_seconds / result["deliveries"] * 1e6,
        BUSY_CORES: usage.cpu_seconds / timing.measured_s,
    }
