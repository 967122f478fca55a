"""`mainstem import mosquitto` stores a fleet in bulk, and the node serves and lists each session."""

import struct
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import pytest

from harness.api import Api
from harness.broker import free_ports
from harness.packet_client import PacketClient
from harness.wait import until
from importers.test_import_mosquitto import Imported, import_mosquitto, listens

# The devices are more than the import writes at once, and have more subscriptions than one page of a listing examines.
DEVICES, FILTERS = 5000, 10
WIDE_FILTERS = 300
NEVER = 0xFFFFFFFF


def chunk(kind: int, *parts: bytes) -> bytes:
    body = b"".join(parts)
    return struct.pack(">II", kind, len(body)) + body


def session(client_id: str, filters: list[str], expiry_s: int = NEVER, has_queue: bool = False) -> bytes:
    name = client_id.encode()
    chunks = [chunk(6, struct.pack(">qIHHHH4x", 0, expiry_s, 0, len(name), 0, 0), name)]
    chunks += [chunk(5, struct.pack(">IHHBB2x", 0, len(name), len(one), 1, 0), name, one.encode()) for one in filters]
    if has_queue:
        chunks.append(chunk(3, struct.pack("<Q", 1), struct.pack(">HHBBBB", 7, len(name), 1, 11, 0, 1), name))
    return b"".join(chunks)


def database() -> Iterator[bytes]:
    yield b"\0\xb5\0mosquitto db" + struct.pack(">II", 0, 6) + chunk(1, struct.pack("<QBB6x", 1, 1, 8))
    yield chunk(2, struct.pack("<Qq", 1, 0), struct.pack(">IHHHHHBB", 6, 0, 0, 0, 4, 0, 1, 0), b"news", b"queued")
    for number in range(DEVICES):
        filters = [f"commands/{number}/{place}" for place in range(FILTERS)]
        yield session(f"device-{number:04}", filters, has_queue=number % 1000 == 999)
    yield session("$link/reserved", ["news"])
    yield session("expiring", ["news", "bad/#/filter"], expiry_s=86_400)
    yield session("wide", [f"wide/{place}" for place in range(WIDE_FILTERS)])
    yield session("worker", ["$share/workers/jobs", "news"], has_queue=True)


@dataclass
class Fleet:
    node: Imported
    port: int
    report: str

    def connect(self, client_id: str, clean: bool = False) -> closing[PacketClient]:
        return closing(PacketClient(("127.0.0.1", self.port), client_id, clean=clean))

    def publish(self, topic: str, payload: bytes) -> None:
        with self.connect("sender", clean=True) as sender:
            assert sender.publish(topic, payload) == 0


@pytest.fixture(scope="module", params=[(), ("--no-route",)], ids=["route", "no-route"])
def fleet(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fleet]:
    home: Path = tmp_path_factory.mktemp("fleet")
    (port,) = free_ports(1)
    (home / "mosquitto.db").write_bytes(b"".join(database()))
    conf = home / "mosquitto.conf"
    conf.write_text(f"persistence true\npersistence_location {home}\nlistener {port} 127.0.0.1\nallow_anonymous true\n")
    done = import_mosquitto(conf, home / "node", *request.param)
    assert done.returncode == 0, done.stderr
    node = Imported(home / "node")
    try:
        node.start()
        node.ports |= {"admin": node._admin_port()}
        until(lambda: listens(port), "the node listens")
        yield Fleet(node, port, done.stdout)
    finally:
        node.stop()


def test_the_report_counts_the_stored_sessions_and_names_the_rejections(fleet: Fleet) -> None:
    assert f"{DEVICES + 3} sessions, 6 queued messages" in fleet.report
    assert "session $link/reserved: client identifier not valid" in fleet.report
    assert "session expiring: the subscription bad/#/filter is rejected with code 0x8f" in fleet.report


def test_a_session_keeps_its_expiry_and_gets_no_queue_of_another(fleet: Fleet) -> None:
    device = Api(fleet.node).get("/mqtt/device", client_id="expiring")
    stored = device["session"]
    assert (stored["online"], stored["subscriptions"], stored["in_flight"]) == (False, 1, 0)
    assert stored["expires_at_ms"] - stored["offline_since_ms"] == 86_400_000
    assert device["backlog"]["messages"] == 0


@pytest.mark.parametrize(
    ("client_id", "topic", "queue"),
    [
        ("device-0000", "commands/0/0", []),
        ("device-4999", "commands/4999/9", [b"queued"]),
        ("wide", f"wide/{WIDE_FILTERS - 1}", []),
        ("worker", "jobs", [b"queued"]),
    ],
)
def test_a_session_gets_its_queue_and_then_what_it_has_missed(
    fleet: Fleet, client_id: str, topic: str, queue: list[bytes]
) -> None:
    fleet.publish(topic, b"missed")
    with fleet.connect(client_id) as device:
        expected = [*queue, b"missed"]
        assert [device.message().payload for _ in expected] == expected
        device.ping()


@pytest.mark.parametrize("path", ["/mqtt/sessions", "/mqtt/devices"])
def test_the_first_page_of_online_sessions_reaches_past_the_offline_fleet(fleet: Fleet, path: str) -> None:
    with fleet.connect("zzz", clean=True):
        page = Api(fleet.node).get(path, online=True)
    assert (page["items"][-1]["client_id"], page["next"]) == ("zzz", None)
