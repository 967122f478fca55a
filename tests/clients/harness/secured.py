"""A node from `mainstem init`, with every kind of listener, and what its administrator does."""

import base64
import json
import ssl
import subprocess
import urllib.error
import urllib.request
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from .authority import Authority
from .broker import START_LIMIT_S, Broker, binary, free_ports
from .wait import until

ADMIN = "admin"
COMMAND_LIMIT_S = 60.0
# `kafka` is SASL_SSL, as `init` has it.
KAFKA_LISTENERS = {"sasl": "SASL_PLAINTEXT", "ssl": "SSL", "anonymous": "PLAINTEXT"}
LISTENERS = ("kafka", "mqtt", "mqtt_ws", "mqtt_tls", "mqtt_wss", "admin")


def init(directory: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Runs `mainstem init`."""
    command = [binary(), "init", str(directory), *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=COMMAND_LIMIT_S, check=False)


class SecuredNode(Broker):
    """Restartable. Kafka: `bootstrap` (SASL_SSL) and `listener(name)` for KAFKA_LISTENERS. MQTT: `ports`
    has `mqtt`, `mqtt_ws`, `mqtt_tls` and `mqtt_wss`. Client certificates are requested, not required.

    `home` is the directory of `mainstem init`; the nodes of a cluster share one.
    """

    def __init__(
        self, directory: Path, settings: Mapping[str, object] | None = None, home: Path | None = None
    ) -> None:
        super().__init__(directory)  # type: ignore[no-untyped-call]
        self.home: Path = home or self.directory / "home"
        self.config = self.home / "mainstem.toml"
        if not self.config.exists():
            done = init(self.home)
            assert done.returncode == 0, done.stderr
        self.ca = self.home / "ca.pem"
        self.authority = Authority(self.ca, self.home / "ca.key", self.directory / "certificates")
        self.admin_password = (self.home / "admin.password").read_text().strip()
        self.audit_path: Path = self.directory / "audit.jsonl"
        names = [*LISTENERS, *KAFKA_LISTENERS]
        self.ports = dict(zip(names, free_ports(len(names)), strict=True))
        protocols = {"kafka": "SASL_SSL", **KAFKA_LISTENERS}
        self.settings.update(
            {
                "kafka.listeners": ",".join(f"{name}://{self.listener(name)}" for name in KAFKA_LISTENERS),
                "listener.security.protocol.map": ",".join(map(":".join, protocols.items())),
                "ssl.client.auth": "requested",
                "mqtt.ssl.client.auth": "requested",
                "mainstem.audit.file": str(self.audit_path),
                **(settings or {}),
            }
        )

    def listener(self, name: str) -> str:
        """The `host:port` of a listener."""
        return f"{self.host}:{self.ports[name]}"

    def command(self) -> list[str]:
        return [
            *super().command(),  # type: ignore[no-untyped-call]
            *("--config", str(self.config)),
            *("--mqtt-tls-listen", self.listener("mqtt_tls")),
            *("--mqtt-wss-listen", self.listener("mqtt_wss")),
        ]

    def wait_ready(self) -> None:
        def is_ready() -> bool:
            self.assert_alive()
            return bool(self.banner() and self.ready())

        until(is_ready, self._describe_start, START_LIMIT_S)

    # === clients ===

    def tls_context(self, certificate: Path | None = None) -> ssl.SSLContext:
        """Trusts the node's CA; `certificate` is a file of `authority.issue`."""
        context = ssl.create_default_context(cafile=self.ca)
        if certificate:
            context.load_cert_chain(certificate)
        return context

    def librdkafka(
        self, user: str = ADMIN, password: str | None = None, mechanism: str = "SCRAM-SHA-256"
    ) -> dict[str, str]:
        """The settings of a confluent-kafka client that logs in over SASL_SSL."""
        return {
            "bootstrap.servers": self.bootstrap,
            "security.protocol": "SASL_SSL",
            "ssl.ca.location": str(self.ca),
            "sasl.mechanism": mechanism,
            "sasl.username": user,
            "sasl.password": self.admin_password if password is None else password,
        }

    # === admin HTTP ===

    def admin_tls_context(self) -> ssl.SSLContext:
        """Offers only P-256. Each request has a handshake, which with P-384 costs several times as much."""
        context = self.tls_context()
        context.set_ecdh_curve("prime256v1")
        return context

    def get(
        self, path: str, headers: Mapping[str, str] | None = None, limit_s: float = 10.0
    ) -> tuple[int, Any, bytes]:
        """(status, headers, body) of an admin endpoint, as the bootstrap user."""
        headers = {**basic(ADMIN, self.admin_password), **(headers or {})}
        return self.request("GET", path, headers, limit_s=limit_s)

    def request(
        self, method: str, path: str, headers: Mapping[str, str], body: bytes | None = None, limit_s: float = 10.0
    ) -> tuple[int, Any, bytes]:
        """(status, headers, body) of a request with no other credentials than those in `headers`."""
        request = urllib.request.Request(f"https://{self.listener('admin')}{path}", body, dict(headers), method=method)
        try:
            with urllib.request.urlopen(request, timeout=limit_s, context=self.admin_tls_context()) as answer:
                return answer.status, answer.headers, answer.read()
        except urllib.error.HTTPError as error:
            return error.code, error.headers, error.read()

    # === the command line ===

    def cli(self, *arguments: object, stdin: str = "", code: int | None = 0) -> subprocess.CompletedProcess[str]:
        """`mainstem ARGUMENTS` as the bootstrap user; it must exit with `code`, unless that is None."""
        command = [binary(), *map(str, arguments), "--config", str(self.config)]
        command += ["--admin", f"https://{self.listener('admin')}"]
        done = subprocess.run(
            command, input=stdin, capture_output=True, text=True, timeout=COMMAND_LIMIT_S, check=False
        )
        assert code in (None, done.returncode), f"{arguments}: exit code {done.returncode}: {done.stderr}"
        return done

    def add_user(self, name: str, password: str | None = None, roles: Iterable[str] = ()) -> str:
        """Returns the password, which is generated unless one is given."""
        options = [word for role in roles for word in ("--role", role)]
        if password is None:
            return self.cli("user", "add", name, *options).stdout.strip()
        self.cli("user", "add", name, "--password-stdin", *options, stdin=f"{password}\n")
        return password

    def allow(self, principal: str, operations: str, *resource: str) -> None:
        """For example allow("User:a", "read,write", "--mqtt", "sensors/%u/#")."""
        self.cli("acl", "add", "--principal", principal, "--allow", operations, *resource)

    def deny(self, principal: str, operations: str, *resource: str) -> None:
        self.cli("acl", "add", "--principal", principal, "--deny", operations, *resource)

    def revoke(self, principal: str, operations: str, *resource: str) -> None:
        """Undoes `allow`."""
        self.cli("acl", "remove", "--principal", principal, "--allow", operations, *resource)

    # === the audit log ===

    def audit(self, **fields: object) -> list[dict[str, Any]]:
        """The events so far that have these values. They take up to a second to appear."""
        *lines, _unfinished = self.audit_path.read_text().split("\n")
        return [event for event in map(json.loads, lines) if fields.items() <= event.items()]

    def audited(self, **fields: object) -> dict[str, Any]:
        """Waits for an event that has these values."""
        events: list[dict[str, Any]] = until(lambda: self.audit(**fields), f"an audit event with {fields}")
        return events[0]


def basic(user: str, password: str) -> dict[str, str]:
    """The header of HTTP Basic authentication."""
    return {"Authorization": "Basic " + base64.b64encode(f"{user}:{password}".encode()).decode()}
