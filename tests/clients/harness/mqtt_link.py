"""The ends of an MQTT link: Mosquitto as a remote, and what each end has got."""

import getpass
import json
import os
import shutil
import signal
import socket
import subprocess
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from .api import Api
from .broker import Broker, free_ports
from .device import Device
from .records import Message
from .wait import until

LIMIT_S = 90.0


class MosquittoServer:
    """It has `host` and `mqtt_port`, as a node has, so a Device connects to it."""

    host = "127.0.0.1"

    def __init__(self, directory: Path, *lines: str) -> None:
        (self.mqtt_port,) = free_ports(1)
        self.config, self.database = directory / "mosquitto.conf", directory / "mosquitto.db"
        own = [f"listener {self.mqtt_port} {self.host}", "allow_anonymous true", f"user {getpass.getuser()}"]
        own += ["max_queued_messages 0", "persistence true", f"persistence_location {directory}/"]
        self.config.write_text("\n".join([*own, *lines, ""]))
        self.start()

    def start(self) -> None:
        program = shutil.which("mosquitto", path=os.environ["PATH"] + ":/usr/sbin")
        assert program, "no mosquitto: run scripts/install-clients"
        self.process = subprocess.Popen([program, "-c", self.config], stdin=subprocess.DEVNULL)

        def listens() -> bool:
            with socket.socket() as probe:
                return probe.connect_ex((self.host, self.mqtt_port)) == 0

        until(listens, "Mosquitto listens")

    def save(self) -> None:
        """Mosquitto acknowledges from memory, so a kill loses what it has not saved."""
        self.database.unlink(missing_ok=True)
        self.process.send_signal(signal.SIGUSR1)
        until(self.database.exists, "Mosquitto has saved its sessions")

    def close(self) -> None:
        self.process.kill()
        self.process.wait()


@contextmanager
def mosquitto(directory: Path, *lines: str) -> Iterator[MosquittoServer]:
    with closing(MosquittoServer(directory, *lines)) as server:
        yield server


@contextmanager
def device(target: object) -> Iterator[Any]:
    client: Any = Device(target).start()
    try:
        yield client
    finally:
        client.drop()


def publish_all(target: object, topic: str, payloads: Iterable[str], qos: int = 1) -> None:
    """Returns when all are acknowledged."""
    with device(target) as client:
        handles = [client.send(Message(topic, payload.encode(), qos)) for payload in payloads]
        until(lambda: all(handle.is_published() for handle in handles), f"{topic} is published", LIMIT_S)
        client.settled()


def retained(target: object, topic_filter: str) -> dict[str, str]:
    """The retained messages that a new subscriber gets."""
    with device(target) as client:
        client.subscribe(topic_filter, qos=0)
        return {message.topic: message.payload.decode() for message in client.settled() if message.retain}


def wait_retained(target: object, topic_filter: str, expected: dict[str, str]) -> None:
    def describe() -> str:
        return f"{expected} are retained, not {retained(target, topic_filter)}"

    until(lambda: retained(target, topic_filter) == expected, describe, LIMIT_S, every_s=0.1)


def stored(node: Broker, topic: str) -> list[str]:
    """The values in a Kafka topic of a node."""
    values: list[str] = []
    query = {"topic": topic, "limit": 1000}
    # Without the check against the OpenAPI file, which takes seconds for this many.
    while (answer := Api(node).exchange("GET", f"/api/v1/records?{urlencode(query)}"))[0] == 200:
        page = json.loads(answer[2])
        values += [record["value"]["text"] for record in page["items"]]
        if not page["more"]:
            break
        query["cursor"] = page["next"]
    return values


def wait_link(node: Broker, name: str, what: str, condition: Callable[[Any], object]) -> Any:
    api = Api(node)

    def met() -> Any:
        status, shown = api.send("GET", "/links/show", {"name": name})
        return status == 200 and condition(shown) and shown

    return until(met, lambda: f"{what}: {api.get('/links')}", LIMIT_S, every_s=0.05)


def wait_drained(node: Broker, name: str) -> Any:
    return wait_link(node, name, "no lag", lambda link: link["state"] == "connected" and link["lag_records"] == 0)
