"""Imitates a disk with a given sync time, and a machine with many cores, by preloading slow.c into a broker."""

import struct
import time
from pathlib import Path

from ..harness.setups import program

SOURCE = Path(__file__).parent / "clients" / "slow.c"
# A field of slow.c's `struct control`, and the positions of the fields.
FIELD = struct.Struct("q")
SINCE, FACTOR, COMPUTED, FIELD_COUNT = range(4)


class Imitation:
    """Controls slow.c in one broker, which must be started with `environment`."""

    def __init__(
        self, work: Path, sync_ms: float, cores: int | None = None, factor: int = 1, *, is_serial: bool = False
    ) -> None:
        """With `cores`, the broker sees so many cores, and runs `factor` times slower from `begin_slowing` on.

        With `is_serial`, the disk takes one sync at a time.
        """
        self.factor = factor
        self.control = work / "slow.control"
        self.environment = {
            "LD_PRELOAD": str(program(SOURCE, work, "-shared", "-fPIC")),
            "SLOW_SYNC_US": str(round(sync_ms * 1000)),
        }

        if is_serial:
            self.environment["SLOW_SYNC_SERIAL"] = "1"

        if cores:
            self.control.write_bytes(bytes(FIELD_COUNT * FIELD.size))
            self.environment["SLOW_CONTROL"] = str(self.control)
            self.environment["SLOW_CORES"] = str(cores)
            # A cgroup's CPU quota would lower the number of workers.
            self.environment["TOKIO_WORKER_THREADS"] = str(cores)

    def begin_slowing(self) -> None:
        # The broker reads the time only once it sees the factor, so these are two writes.
        with self.control.open("r+b", buffering=0) as file:
            for field, value in ((SINCE, time.monotonic_ns()), (FACTOR, self.factor)):
                file.seek(field * FIELD.size)
                file.write(FIELD.pack(value))

    def computed_seconds(self) -> float:
        """The CPU time of the slowed broker, without that of the imitation's own sleeps."""
        (computed_ns,) = FIELD.unpack_from(self.control.read_bytes(), COMPUTED * FIELD.size)
        return float(computed_ns) / 1e9
