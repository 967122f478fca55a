"""A node whose capacity is so small that one Python thread can offer ten times as much."""

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from ..harness.context import Context
from ..harness.targets import TargetError
from ..mqtt.client import Client
from ..security.access import add_users
from ..security.brokers import Node

BUDGET_MIB = 64
# The most messages that a device sends or takes in one turn.
BATCH = 100
# The longest wait for an answer, and for the recovery.
LIMIT_S = 20.0


class SmallNode(Node):
    """A node with a small memory budget, an RSA key of 4,096 bits and one user."""

    mqtt_port: Any

    def __init__(self, context: Context, name: str) -> None:
        key, certificate = context.work / "rsa.key", context.work / "rsa.pem"
        if not certificate.exists():
            request = ["openssl", "req", "-x509", "-nodes", "-newkey", "rsa:4096", "-subj", "/CN=node"]
            request += ["-addext", "basicConstraints=CA:FALSE", "-addext", "subjectAltName=IP:127.0.0.1"]
            subprocess.run([*request, "-keyout", key, "-out", certificate], check=True, capture_output=True)
        settings = {
            "mainstem.memory.bytes": str(BUDGET_MIB << 20),
            "mainstem.flush": "auto",
            "mainstem.auth.threads": "1",
            "mqtt.allow.without.acl": "true",
            "mqtt.max.inflight": str(BATCH),
            "ssl.keystore.location": str(certificate),
            "mainstem.ssl.key.location": str(key),
        }
        super().__init__(context, name, is_secured=True, overrides=settings)
        self.login: tuple[str, ...] = ()

    @contextmanager
    def running(self) -> Iterator[None]:
        """Runs the node on one core, and this process on the others."""
        cores = os.sched_getaffinity(0)
        if len(cores) < 2:
            raise TargetError("the node and the load generator need a core each")
        try:
            os.sched_setaffinity(0, {max(cores)})
            self.start()
            os.sched_setaffinity(0, cores - {max(cores)})
            self.login = self.login or add_users(self, ["fleet"])[0]
            yield
        finally:
            os.sched_setaffinity(0, cores)
            self.stop(signal.SIGKILL)

    def client(self, name: str) -> Client:
        """Connects without TLS, and logs in."""
        client = Client(self.mqtt_port, name, login=self.login, keep_alive_s=0)
        client.socket.settimeout(LIMIT_S)
        return client.accepted()

    def anonymous_mib(self) -> float:
        fields = dict(line.split(":") for line in Path(f"/proc/{self.pid}/status").read_text().splitlines())
        return int(fields["RssAnon"].split()[0]) / 1024
