"""The brokers of the security suite, and the message load on them."""

import os
import subprocess
import time
from pathlib import Path

from ..harness import peers, process, targets
from ..harness.context import Context, compiled
from . import mqtt_cost
from .sections import MESSAGE

MQTT_LOAD = Path(__file__).parent / "clients" / "mqtt_load.c"
MESSAGES = 400_000
SETTLE_S = 2.0


def init(context: Context) -> Path:
    """The directory of `mainstem init` for this run."""
    home = context.work / "home"
    if not home.exists():
        subprocess.run([os.environ["BROKER_BINARY"], "init", home], check=True, capture_output=True)
    return home


def admin_password(context: Context) -> str:
    return (init(context) / "admin.password").read_text().strip()


class Node(targets.Mainstem):
    """A node with a plain MQTT listener and one for each TLS provider."""

    def __init__(self, context: Context, name: str, is_secured: bool, overrides: dict[str, str] | None = None) -> None:
        self.home = init(context)
        self.tls_port, self.openssl_port = targets.free_ports(2)
        settings = {
            "mainstem.flush": "os",
            "mqtt.tls.listen": f"127.0.0.1:{self.tls_port}",
            "mqtt.listeners.openssl.listen": f"127.0.0.1:{self.openssl_port}",
            "mqtt.listeners.openssl.transport": "tls",
            "mqtt.listeners.openssl.provider": "openssl",
            "ssl.keystore.location": self.home / "node.pem",
            "mainstem.security.enable": is_secured,
            "mainstem.bootstrap.password.file": self.home / "admin.password",
            # Creating the users hashes their passwords.
            "mainstem.auth.threads": os.cpu_count(),
            **(overrides or {}),
        }
        arguments = [f"--set={key}={value}" for key, value in settings.items()]
        super().__init__(context.work / name, os.environ["BROKER_BINARY"], arguments)  # type: ignore[no-untyped-call]

    def ready(self) -> bool:
        return bool(self.admin_ready())


def mosquitto(context: Context) -> tuple[targets.Mosquitto, int] | None:
    """Mosquitto and the port of its TLS listener, if $BENCH_PEERS has it."""
    peer = peers.mosquitto(context)
    if peer is None:
        return None
    (port,) = targets.free_ports(1)
    keystore = init(context) / "node.pem"
    lines = (f"listener {port} 127.0.0.1", f"certfile {keystore}", f"keyfile {keystore}")
    peer.settings = (*peer.settings, *lines)  # type: ignore[assignment]
    return peer, port


def resident_bytes(broker: targets.Broker) -> float:
    """Once it has settled."""
    time.sleep(SETTLE_S)
    return float(process.resident_mib(broker.pid) * process.MIB)


class MessageLoad:
    """One publisher and one subscriber, over TCP or TLS."""

    def __init__(self, context: Context, with_tls: bool = False) -> None:
        work = context.work / ("tls-load" if with_tls else "tcp-load")
        work.mkdir(exist_ok=True)
        self.program = compiled(MQTT_LOAD, work, *(("-DWITH_TLS", "-lssl") if with_tls else ()))
        self.messages = int(MESSAGES * context.scale)

    def cost(self, broker: targets.Broker, port: int, qos: int, login: tuple[str, ...] = ()) -> dict[str, float]:
        """Publishes under `sensors/device-0`."""
        measured = mqtt_cost.load(self.program, broker, "sensors/device-0", (qos, self.messages), port, login)
        return {MESSAGE[qos]: measured[MESSAGE[qos]]}
