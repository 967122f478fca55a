"""Every metric of the broker: as a cluster reports them, and as the sources name them."""

import os
import re
import struct
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, TypedDict

from confluent_kafka import TopicPartition

from harness import tier
from harness.api import Api
from harness.broker import Broker
from harness.device import Device
from harness.login_service import LoginService
from harness.records import Record
from harness.secured import SecuredNode
from harness.wait import Late, until

from . import LIMIT_S, ROOT, wire
from .deployment import Deployment

SETTINGS = {
    "mainstem.io.shards": "1",
    "mainstem.journal.bytes": "1048576",
    "offsets.topic.num.partitions": "1",
    "mqtt.sessions.partitions": "1",
    "mqtt.retained.partitions": "1",
}


class Family(TypedDict):
    type: str
    labels: list[str]
    help: str


def parse(exposition: str) -> dict[str, Family]:
    """The families of a scrape in Prometheus's text format. The `le` of buckets does not count as a label."""
    helps = dict(re.findall(r"^# HELP (\S+) (.*)$", exposition, re.MULTILINE))
    families: dict[str, Family] = {}
    for line in exposition.splitlines():
        if line.startswith("# TYPE "):
            name, kind = line.split()[2:]
            text = re.sub(r"\\(.)", lambda escape: " " if escape[1] == "n" else escape[1], helps.get(name, ""))
            family = families[name] = Family(type=kind, labels=[], help=text)
        elif line and not line.startswith("#"):
            labels = set(re.findall(r'(\w+)="(?:[^"\\]|\\.)*"', line)) - {"le"}
            family["labels"] = sorted(labels.union(family["labels"]))
    return families


def collect(directory: Path, wanted: Collection[str], limit_s: float = LIMIT_S) -> dict[str, Family]:
    """Runs a cluster until it has reported all of `wanted`, or for `limit_s`, and returns all that it reported.

    A family with labels is absent from a scrape until it has a series. A new one may need a step in `provoke`.
    """
    families = of_secured_node(directory / "secured") if "mainstem_logins_total" in wanted else {}
    if "mainstem_tier_up" in wanted:
        families |= of_tiering_node(directory / "tiering")
    with Deployment(directory, 3, SETTINGS) as deployment:

        def scrape() -> bool:
            for node in deployment.nodes:
                if node.process is not None:
                    families.update(parse(node.get("/metrics", limit_s=LIMIT_S)[2].decode()))
            return families.keys() >= set(wanted)

        deployment.start()
        provoke(deployment)
        with suppress(Late):
            until(scrape, "all metrics are reported", limit_s, every_s=0.2)
    return dict(sorted(families.items()))


def of_tiering_node(directory: Path) -> dict[str, Family]:
    """Some families exist only with tiered storage."""
    node = Broker(directory, SETTINGS | tier.QUICK)
    node.start()
    try:
        tier.create_topic(node, "history")
        until(lambda: b"mainstem_tier_bytes{" in node.get("/metrics")[2], "the topic has its series", LIMIT_S)
        return parse(node.get("/metrics", limit_s=LIMIT_S)[2].decode())
    finally:
        node.stop()


def of_secured_node(directory: Path) -> dict[str, Family]:
    """Some families exist only with security, a login service or TLS. Nobody logs in, so the service is not called."""
    node = SecuredNode(directory, SETTINGS | LoginService().settings).start()
    try:
        return parse(node.get("/metrics", limit_s=LIMIT_S)[2].decode())
    finally:
        node.stop()


def provoke(deployment: Deployment) -> None:
    """Gives a series to every family that an idle cluster does not report."""
    node = deployment.nodes[0]
    # Topic sizes, and the lag of followers and of groups.
    deployment.create_topic("readings", 3, {})
    deployment.client.produce("readings", [Record(b"key", b"value")])
    consumer = deployment.consumer("readers")
    consumer.commit(offsets=[TopicPartition("readings", n, 0) for n in range(3)], asynchronous=False)
    consumer.close()
    # A Kafka error code.
    assert wire.produce(node.bootstrap, "absent", wire.Batch(-1, -1, -1, 0, [b""]))[0] != 0
    # A closed Kafka connection and a rejected handshake: a frame that neither protocol allows.
    for address in (node.bootstrap, node.peer_address):
        with wire.connect(address) as connection, suppress(ConnectionError):
            connection.sendall(struct.pack(">i", -1) * 64)
            while connection.recv(4096):
                pass
    provoke_mqtt(node)
    # The lag of a shared subscription.
    member = Device(node, "member").start(expiry=3600)
    member.subscribe("$share/workers/readings/#", qos=1)
    member.stop()
    # A link, which stays paused.
    options = {"url": f"mqtt://{node.host}:{node.mqtt_port}", "out": ["readings/#"]}
    Api(node).post("/links/add", name="paused", options=options, paused=True, check=False)
    # A closed peer connection and failed dials. The node comes back, since lag is reported for live followers.
    restarted = deployment.nodes[-1]
    restarted.kill()
    failed = "mainstem_peers_dials_failed_total"
    with suppress(Late):
        until(lambda: any(other.metric(failed) for other in deployment.nodes[:-1]), "a dial fails", LIMIT_S / 4)
    restarted.start()


def provoke_mqtt(node: Any) -> None:
    """Connections, a disconnect, and a message that is too large for its subscriber."""
    device = Device(node).start(MaximumPacketSize=128)
    device.subscribe("readings/#", qos=1)
    device.publish("readings/large", bytes(256))
    device.publish("readings/small", b"")
    device.expect(1, LIMIT_S)
    device.stop()


def in_sources(root: Path = ROOT) -> set[str]:
    """The string literals in Rust sources, tests aside, that name a metric of ours or a standard one."""
    names: set[str] = set()
    crates: set[str] = set()
    for path in _files(root):
        if path.name == "Cargo.toml":
            crates.update(name.replace("-", "_") for name in re.findall(r'^name = "(.+)"', path.read_text(), re.M))
        elif path.suffix == ".rs" and path.name != "tests.rs":
            code = re.split(r"^#\[cfg\(test\)\]\nmod \w+ \{", path.read_text(), flags=re.M)[0]
            names.update(re.findall(r'"(mainstem_[a-z0-9_]*[a-z0-9])"', code))
            names.update(re.findall(r'(?:Counter|Gauge) "(process_\w+)"', code))
    # Log targets have the same prefix.
    return names - crates


def _files(root: Path) -> Iterator[Path]:
    for directory, children, files in os.walk(root):
        children[:] = [child for child in children if child not in ("target", "tests") and child[0] != "."]
        yield from (Path(directory, name) for name in files)
