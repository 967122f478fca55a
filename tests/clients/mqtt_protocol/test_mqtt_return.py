"""A returning device gets its own messages, and the node does not read those of the others for it."""

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import pytest
from confluent_kafka import Producer

from harness import tier
from harness.broker import Broker
from harness.operations import ask
from harness.packet_client import PUBLISH, PUBREL, PacketClient, packet
from harness.wait import let_pass, until

SCANNED = "mainstem_mqtt_catch_up_scanned_records_total"
DELIVERED = "mainstem_mqtt_catch_up_delivered_records_total"
WAITING = "mainstem_mqtt_catch_up_waiting"
PROGRESS = "mainstem_mqtt_progress_records_total"
PROGRESS_INTERVAL_S = 5
LIMIT_S = 60.0
COMMANDS = [b"0", b"1", b"2"]

Record = tuple[str, bytes]


def produce(target: tier.Target, records: Iterable[Record], batch_records: int = 1000) -> None:
    """Each record is a key of the topic `cmd` and a value."""
    producer = Producer({**target.librdkafka(), "batch.num.messages": batch_records, "enable.idempotence": True})
    errors = []
    for key, value in records:
        producer.produce("cmd", value, key, on_delivery=lambda error, _: error and errors.append(error))
    assert (producer.flush(LIMIT_S), errors) == (0, [])


def for_others(count: int) -> list[Record]:
    return [(f"other-{number % 5000}", bytes(100)) for number in range(count)]


def backlog(keys: list[str], others: int) -> list[Record]:
    """COMMANDS for each key, and after each round of them a share of the records for others."""
    share = for_others(others // len(COMMANDS))
    return [record for command in COMMANDS for record in (*((key, command) for key in keys), *share)]


def connect(node: Broker, client_id: str, clean: bool = False) -> PacketClient:
    """Tries again while a fail-over is in progress."""

    def attempt() -> PacketClient | None:
        # The client asserts that the node sends a CONNACK before it closes.
        with suppress(OSError, AssertionError):
            client = PacketClient((node.host, node.mqtt_port), client_id, clean=clean)
            if client.reason == 0:
                return client
            client.close()
        return None

    return until(attempt, f"{client_id} is accepted", LIMIT_S)


def subscribe(node: Broker, client_id: str, *filters: str, qos: int = 1, clean: bool = False) -> PacketClient:
    client = connect(node, client_id, clean)
    assert client.subscribe(*filters, qos=qos) == [qos] * len(filters)
    return client


def resume(node: Broker, client_id: str) -> PacketClient:
    client = connect(node, client_id)
    assert client.session_present
    return client


def leave(client: PacketClient) -> None:
    client.send(packet(0xE0))
    while client.read():
        pass
    client.close()


def receive(client: PacketClient, count: int) -> list[Record]:
    """The keys and payloads of the next messages, which it acknowledges at QoS 1 or 2."""
    found, unreleased = [], set()
    while len(found) < count or unreleased:
        first, body = client.read() or pytest.fail(f"closed after {found}")
        if first >> 4 == PUBREL:
            unreleased.discard(body)
            client.send(packet(0x70, body))
            continue
        assert first >> 4 == PUBLISH
        id_at = 2 + int.from_bytes(body[:2])
        packet_id, is_qos_2 = body[id_at : id_at + 2], first & 4
        found.append((body[2:id_at].decode().removeprefix("cmd/"), body[id_at + 2 :]))
        client.send(packet(0x50 if is_qos_2 else 0x40, packet_id))
        if is_qos_2:
            unreleased.add(packet_id)
    return found


def expect_commands(client: PacketClient, *keys: str) -> None:
    expected = [(key, command) for command in COMMANDS for key in keys]
    assert receive(client, len(expected)) == expected
    leave(client)


@pytest.fixture
def node(request, make_broker):
    broker = make_broker(request.node.name, restartable=True)
    tier.create_topic(broker, "cmd", config={})
    yield broker
    broker.stop()


# === the cost of a return ===


@pytest.mark.parametrize("reader", ["session", "replay", "shared"])
def test_the_records_scanned_are_in_proportion_to_those_delivered(node, reader):
    devices, batch_records = [f"device-{number}" for number in range(30)], 10
    if reader != "replay":
        for device in devices:
            leave(subscribe(node, device, f"$share/{device}/cmd/{device}" if reader == "shared" else f"cmd/{device}"))
    produce(node, backlog(devices, 15_000), batch_records)
    # No reader may have its records in memory.
    node.restart()

    def come_back(device: str) -> None:
        if reader == "replay":
            expect_commands(subscribe(node, device, f"$replay/earliest/cmd/{device}", clean=True), device)
        else:
            expect_commands(resume(node, device), device)

    # The first reader pays for the index that all of them share.
    come_back(devices[0])
    before = node.metric(SCANNED)
    for device in devices[1:]:
        come_back(device)
    commands = len(devices) * len(COMMANDS)
    until(lambda: node.metric(DELIVERED) >= commands, "the commands are counted")
    assert node.metric(SCANNED) - before <= 2 * batch_records * commands
    node.wait_metric(0, WAITING)


# === sessions that are online and quiet ===


class QuietFleet:
    """Three sessions that stay online while the node stores their progress past the records for others."""

    def __init__(self, node: Broker, target: tier.Target) -> None:
        levels = {"quiet": 1, "unacked-1": 1, "unacked-2": 2}
        self.clients = {name: subscribe(node, name, f"cmd/{name}", qos=qos) for name, qos in levels.items()}
        self.send(node, b"acknowledged", "unacked-2")
        assert receive(self.clients["unacked-2"], 1) == [("unacked-2", b"acknowledged")]
        for name in "unacked-1", "unacked-2":
            self.send(node, b"early", name)
            assert self.clients[name].expect(PUBLISH).endswith(b"early")
        before = node.metric(PROGRESS)
        produce(target, for_others(50_000))
        until(lambda: node.metric(PROGRESS) > before, "the node stores the progress of its sessions", LIMIT_S)
        self.send(node, b"late", *self.clients)

    @staticmethod
    def send(node: Broker, payload: bytes, *names: str) -> None:
        sender = connect(node, "sender", clean=True)
        for name in names:
            assert sender.publish(f"cmd/{name}", payload, qos=2) == 0
        leave(sender)

    def expect_everything_once(self, node: Broker) -> None:
        for client in self.clients.values():
            client.close()
        self.send(node, b"after", *self.clients)
        for name in self.clients:
            payloads = [b"late", b"after"] if name == "quiet" else [b"early", b"late", b"after"]
            client = resume(node, name)
            assert receive(client, len(payloads)) == [(name, payload) for payload in payloads]
            # A repeated message would come before this one.
            self.send(node, b"last", name)
            assert receive(client, 1) == [(name, b"last")]
            leave(client)


def test_quiet_sessions_lose_nothing_in_a_crash(node):
    fleet = QuietFleet(node, node)
    node.kill()
    fleet.expect_everything_once(node.start())


def test_quiet_sessions_lose_nothing_in_a_restore(node, make_broker, make_store):
    fleet, url = QuietFleet(node, node), f"file://{make_store('quiet').root}"
    ask(node, "backup", "--to", url)
    node.kill()
    restored = make_broker("quiet-restored")
    ask(restored, "restore", "--from", url)
    fleet.expect_everything_once(restored)
    restored.stop()


def test_quiet_sessions_lose_nothing_in_a_fail_over(make_cluster, end_cluster):
    cluster = make_cluster("quiet-fail-over", 3)
    cluster.create_topic("cmd", 1)
    cluster.wait_whole("cmd")
    leader = cluster.nodes[cluster.topic("cmd")[0].leader]
    fleet = QuietFleet(leader, cluster)
    leader.kill()
    fleet.expect_everything_once(cluster.running()[0])
    end_cluster(cluster)


def test_an_idle_node_stores_no_progress(node):
    client = subscribe(node, "quiet", "cmd/quiet")
    produce(node, for_others(5000))
    until(lambda: node.metric(PROGRESS), "the node stores the progress of its session", LIMIT_S)
    let_pass(PROGRESS_INTERVAL_S + 2, "one more record may cover the end of the traffic")
    written = node.metric(PROGRESS)
    let_pass(PROGRESS_INTERVAL_S + 1, "the next record would be due")
    assert node.metric(PROGRESS) == written
    leave(client)


# === bad input, in a sealed segment and in the active one ===


def sealed_index(node: Broker) -> Path:
    """Seals the segment of `cmd`, and returns its index file once that has the dictionary of MQTT topics."""
    ask(node, "topic", "alter", "cmd", "segment.bytes=1048576")
    produce(node, for_others(1))

    def find() -> Path | None:
        return next((path for path in node.data_dir.glob("log/partitions/*/*/*.idx") if has_labels(path)), None)

    def has_labels(path: Path) -> bool:
        return b"cmd/" in path.read_bytes()

    return until(find, "the sealed segment gets a dictionary", LIMIT_S, every_s=0.1)


@pytest.mark.parametrize("is_sealed", [False, True], ids=["active", "sealed"])
def test_a_thousand_filters_and_keys_of_65_kb_get_their_backlog(node, is_sealed):
    many = [f"device-{number}" for number in range(1000)]
    long = ["k" * 65_000 + str(number) for number in range(4)]
    # The keys without a subscriber differ from the others only in their last byte.
    sessions = {"many": many, "long": long[::2]}
    for client_id, keys in sessions.items():
        leave(subscribe(node, client_id, *(f"cmd/{key}" for key in keys)))
    produce(node, backlog(many + long, 15_000))
    if is_sealed:
        sealed_index(node)
    for client_id, keys in sessions.items():
        expect_commands(resume(node, client_id), *keys)


@pytest.mark.parametrize("is_stopped", [False, True], ids=["running", "stopped"])
@pytest.mark.parametrize("damage", ["deleted", "flipped"])
def test_a_damaged_index_costs_no_message(node, damage, is_stopped):
    # Their labels lie all over the dictionary, among those of the others.
    devices = [f"other-{number}x" for number in range(0, 5000, 250)]
    for device in devices:
        leave(subscribe(node, device, f"cmd/{device}"))
    produce(node, backlog(devices, 15_000))
    index = sealed_index(node)
    if is_stopped:
        node.stop()
    if damage == "deleted":
        index.unlink()
    else:
        content = bytearray(index.read_bytes())
        for at in range(content.index(b"cmd/"), len(content), 97):
            content[at] ^= 0x10
        with index.open("r+b") as file:
            file.write(content)
    if is_stopped:
        node.start()
    for device in devices:
        expect_commands(resume(node, device), device)
