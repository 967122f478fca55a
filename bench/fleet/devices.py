"""A process of fleet_load.c, whose devices stay connected from one round to the next."""

import json
import select
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Self

from ..harness import targets, wire
from ..harness.context import ClientError, Context
from ..harness.setups import Values, directory, program
from ..security.brokers import admin_password, init

CLIENTS = Path(__file__).parent / "clients"
TOPIC = "fleet"
# For one command. The client gives up sooner if a server stalls.
LIMIT_S = 600.0


def bootstrap(port: int) -> str:
    return f"bootstrap.servers=127.0.0.1:{port}"


class Devices:
    """Each of `logins` is a device's name and, if the devices and the consumer use TLS, its password."""

    def __init__(
        self,
        context: Context,
        mqtt_ports: list[int],
        kafka_port: int,
        logins: Sequence[tuple[str, ...]],
        is_clean: bool = True,
        flags: Sequence[str] = (),
        consumer: Sequence[str] = (),
    ) -> None:
        home, is_secured = directory(context), len(logins[0]) > 1
        packets = (wire.mqtt_connect(login[0], *(login if is_secured else ()), clean=is_clean) for login in logins)
        (home / "connects").write_bytes(b"".join(packets))
        client = program(CLIENTS / "fleet_load.c", context.work, *flags, "-lrdkafka", "-lssl", "-lcrypto", "-lpthread")
        ports, transport = ",".join(map(str, mqtt_ports)), "tls" if is_secured else "tcp"
        command = [str(client), TOPIC, str(len(logins)), ports, str(home / "connects"), transport]
        command += [bootstrap(kafka_port), *consumer]
        if is_secured:
            command += ["security.protocol=SASL_SSL", f"ssl.ca.location={init(context) / 'ca.pem'}"]
            command += ["sasl.mechanism=PLAIN", "sasl.username=admin", f"sasl.password={admin_password(context)}"]
        self.log_path, self.is_connected = home / "errors", False
        with self.log_path.open("wb") as log:
            self.process: Any = subprocess.Popen(command, 0, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        with self.process:
            self.process.kill()

    def connect(self, servers: list[Any]) -> Values:
        """Replaces the connections that the devices have."""
        self.is_connected = True
        return self.ask("connect", servers)

    def storm(self, servers: list[Any], mqtt_ports: list[int]) -> Values:
        """Closes all connections, and has each device try one of `mqtt_ports` until it is accepted."""
        return self.ask("storm", servers, ",".join(map(str, mqtt_ports)))

    def publish(self, servers: list[Any], seconds: float, rate: int) -> Values:
        return self.ask("publish", servers, seconds, rate)

    def ask(self, verb: str, servers: list[Any], *arguments: float | str) -> Values:
        if self.process.poll() is None:
            words = (verb, ",".join(str(server.pid) for server in servers), *map(str, arguments))
            self.process.stdin.write(f"{' '.join(words)}\n".encode())
        if not select.select([self.process.stdout], [], [], LIMIT_S)[0]:
            self.process.kill()
        if not (line := self.process.stdout.readline()):
            raise ClientError(targets.tail(self.log_path).strip()[-500:] or f"{verb} did not finish")
        return dict(json.loads(line))
