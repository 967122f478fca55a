"""A PostgreSQL server from Debian's package, on a free port of loopback and with temporary data."""

import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from harness.broker import free_ports
from harness.wait import until

from ..jvm import LIMIT_S


def programs() -> Path:
    found = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"))
    if not found:
        # The package starts a service, which a test should not do to a machine.
        raise RuntimeError("this suite needs PostgreSQL: sudo apt-get install postgresql")
    return found[-1].parent


class Postgres:
    """Over TCP, a user needs its password. The superuser `postgres` uses the socket in `directory`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.port: int = free_ports(1)[0]
        self.superuser = ["psql", "-h", str(directory), "-p", str(self.port), "-U", "postgres"]

    def is_ready(self) -> bool:
        probe = [*self.superuser, "-X", "-c", "SELECT"]
        return subprocess.run(probe, capture_output=True, check=False).returncode == 0

    def run(self, statement: str, database: str = "iot") -> str:
        """The result, as CSV without a header."""
        command = [*self.superuser, "-X", "--csv", "--tuples-only", "-c", statement, database]
        return subprocess.check_output(command, text=True, timeout=LIMIT_S)


@contextmanager
def postgres(log_path: Path) -> Iterator[Postgres]:
    # PostgreSQL does not run as root.
    user = "nobody" if os.geteuid() == 0 else None
    with tempfile.TemporaryDirectory(prefix="mainstem-postgres-") as directory, log_path.open("wb") as log:
        if user:
            shutil.chown(directory, user)
        initdb = [str(programs() / "initdb"), "--no-sync", "-U", "postgres", "--auth-host=scram-sha-256", "data"]
        subprocess.run(initdb, cwd=directory, user=user, stdout=log, stderr=log, check=True)

        server = Postgres(Path(directory))
        command = [str(programs() / "postgres"), "-D", "data", "-k", directory, "-p", str(server.port)]
        process = subprocess.Popen(command, cwd=directory, user=user, stdout=log, stderr=log)
        try:
            until(server.is_ready, f"the start of PostgreSQL, which logs to {log_path}", LIMIT_S, every_s=0.2)
            yield server
        finally:
            process.send_signal(signal.SIGINT)
            process.wait(LIMIT_S)
