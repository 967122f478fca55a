"""The suite's loads, and one run of a load against a broker."""

import json
import subprocess
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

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
    # The publishes a second of all publishers.
    rate: float

    @property
    def deliveries_per_second(self) -> float:
        return self.rate * self.subscribers if self.shape == "fanout" else self.rate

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
    """A broker that serves."""

    pid: int
    port: int
    # None unless the broker runs on imitated cores.
    slowing: Imitation | None = None

    def cpu_seconds(self) -> float:
        return self.slowing.computed_seconds() if self.slowing else float(process.cpu_seconds(self.pid))


def measure(work: Path, load: Load, timing: Timing, broker: Running) -> dict[str, float]:
    """Fails unless every message is delivered."""
    factor = broker.slowing.factor if broker.slowing else 1
    command = [program(SOURCE, work), broker.port, load.shape, load.publishers, load.subscribers, load.rate]
    command += [timing.warm_up_s, timing.measured_s, factor]

    pipe = subprocess.PIPE
    with subprocess.Popen(list(map(str, command)), stdin=pipe, stdout=pipe, stderr=pipe, text=True) as generator:
        assert generator.stdin and generator.stdout and generator.stderr
        lines, errors = generator.stdout, generator.stderr

        def next_line() -> str:
            if not (line := lines.readline()):
                raise ClientError(errors.read().strip() or f"the generator ended with {generator.wait()}")
            return str(line)

        def cpu_seconds_at(phase: str) -> float:
            if (line := next_line().strip()) != phase:
                raise ClientError(f"the generator printed {line!r} instead of {phase!r}")
            return broker.cpu_seconds()

        try:
            cpu_seconds_at("ready")
            if broker.slowing:
                broker.slowing.begin_slowing()
            generator.stdin.close()

            cpu_before = cpu_seconds_at("begin")
            cpu_seconds = cpu_seconds_at("end") - cpu_before
            result = json.loads(next_line())
        finally:
            generator.kill()

    deliveries = result["deliveries"]
    offered_share = deliveries / (load.deliveries_per_second * timing.measured_s)
    if offered_share < timing.offered_share_min:
        raise ClientError(f"the generator offered only {offered_share:.0%} of the rate: the machine is too busy")

    return {
        P50: result["p50_ms"],
        P99: result["p99_ms"],
        CPU: cpu_seconds / deliveries * 1e6,
        BUSY_CORES: cpu_seconds / timing.measured_s,
    }
