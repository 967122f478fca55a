"""Gives a node a wrong clock, with libfaketime."""

import os
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

import pytest

from .wait import let_pass


class WrongClock:
    """The clock of the nodes that start within `applied`. It skips the test if libfaketime is missing.

    The error applies to the wall clock, and with `is_pausable` to the monotonic clocks too.
    """

    def __init__(self, directory: Path, ahead_s: float = 0, is_pausable: bool = False) -> None:
        library = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), None)
        if library is None:
            pytest.skip("libfaketime is not installed: run scripts/install-clients")

        self._file = directory / "clock"
        self._variables = {
            "LD_PRELOAD": str(library),
            "FAKETIME_TIMESTAMP_FILE": str(self._file),
            "FAKETIME_CACHE_DURATION": "1",
            "FAKETIME_DONT_FAKE_MONOTONIC": "0" if is_pausable else "1",
            "NO_FAKE_STAT": "1",
        }
        self.set(ahead_s)

    @contextmanager
    def applied(self) -> Iterator[None]:
        with patch.dict("os.environ", self._variables):
            yield

    def set(self, ahead_s: float) -> None:
        """A running node sees the new time within two seconds."""
        self.ahead_s = ahead_s
        written = self._file.with_suffix(".new")
        written.write_text(f"{ahead_s:+.3f}\n")
        written.rename(self._file)

    def pause(self, pid: int, seconds: float) -> None:
        """Stops a process and all of its clocks, as the pause of a virtual machine does."""
        os.kill(pid, signal.SIGSTOP)
        # The process takes a moment to stop, and its monotonic clocks must not go back.
        time.sleep(0.1)
        let_pass(seconds, "the machine is paused")
        self.set(self.ahead_s - seconds)
        os.kill(pid, signal.SIGCONT)
