"""`mainstem bench` against Mainstem, Mosquitto, and a broker that loses, repeats and reorders messages."""

import json
import os
import pty
import subprocess
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from harness.api import Api
from harness.broker import Broker, binary
from harness.kafka_remote import Side
from harness.mqtt_link import mosquitto
from harness.scripted_remote import ACCEPT, CLOSE, DISCARD, QUOTA_EXCEEDED, Connection, Publish, ScriptedRemote
from harness.secured import ADMIN, SecuredNode
from harness.wait import let_pass

LIMIT_S = 120.0
TOPIC = "mainstem-bench"
DEVICES = 10
MESSAGES = 200
LOAD = ("--devices", DEVICES, "--rate", 200, "--duration", "1s")
PERFECT = dict.fromkeys(("scheduled", "sent", "acknowledged", "received"), MESSAGES) | dict.fromkeys(
    ("rejected", "lost", "duplicated", "reordered"), 0
)
INCOMPLETE = 3


class FaultyBroker(ScriptedRemote):
    """`fault` gets each message's number and a function that forwards a number, and returns the answer."""

    def __init__(self, fault: Callable[[int, Callable[[int], None]], int]) -> None:
        super().__init__(self._relay)
        self.fault = fault
        self.messages: dict[int, Publish] = {}

    def _subscribe(self, connection: Connection, body: bytes) -> bool:
        self.subscriber = connection
        return super()._subscribe(connection, body)

    def _relay(self, message: Publish) -> int:
        number = json.loads(message.payload)["number"]
        self.messages[number] = message
        # The test message, which precedes the run, has the number after the last one.
        return forwarding(number, self.forward) if number == MESSAGES else self.fault(number, self.forward)

    def forward(self, number: int) -> None:
        message = self.messages[number]
        name = message.topic.encode()
        self.subscriber.send(0x30, len(name).to_bytes(2) + name + self.subscriber.block() + message.payload.encode())


def forwarding(number: int, forward: Callable[[int], None]) -> int:
    forward(number)
    return ACCEPT


def bench(*arguments: object, code: int = 0) -> subprocess.CompletedProcess[str]:
    command = [binary(), "bench", *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S)
    assert done.returncode == code, done.stdout + done.stderr
    return done


def report(*arguments: object, code: int = 0) -> Any:
    return json.loads(bench(*LOAD, *arguments, "--json", code=code).stdout)


def mqtt_of(server: Any) -> tuple[str, str]:
    return "--mqtt", f"{server.host}:{server.mqtt_port}"


def test_a_run_leaves_only_its_records_and_ignores_those_of_an_earlier_run(broker: Broker) -> None:
    kafka = Side(broker.librdkafka())
    kafka.create(TOPIC, partitions=3)
    kafka.write(TOPIC, [b"older"])
    done = bench(*LOAD, "--kafka", broker.bootstrap, "--size", "1KiB", "--json")
    assert json.loads(done.stdout)["messages"] == PERFECT
    assert f"200 messages (0.2 MB) to the Kafka topic {TOPIC}" in done.stderr
    assert sorted(len(value or b"") for value in kafka.values(TOPIC)) == [5] + [1024] * MESSAGES
    found = report(*mqtt_of(broker), "--kafka", broker.bootstrap)
    assert found["messages"] == PERFECT
    assert 0 < found["received_per_second"] <= 200
    assert found["send_delay_ms"]["p50"] <= found["latency_ms"]["p50"] <= found["latency_ms"]["max"]
    assert {record.key() for record in kafka.read(TOPIC)} == {None} | {b"device-%d" % n for n in range(DEVICES)}
    api = Api(broker)
    assert [topic["name"] for topic in api.items("/topics")] == [TOPIC]
    assert api.items("/mqtt/sessions") == api.items("/mqtt/retained") == api.items("/groups") == []


def test_the_devices_and_the_consumer_use_every_node_of_a_cluster(make_cluster: Any, end_cluster: Any) -> None:
    cluster = make_cluster("bench-cluster", 3, {"num.partitions": "6"})
    nodes = list(cluster.nodes.values())
    hosts = ",".join(mqtt_of(node)[1] for node in nodes)
    assert report("--mqtt", hosts, "--kafka", nodes[0].bootstrap, "--wait", "30s")["messages"] == PERFECT
    assert all(node.metric("mainstem_mqtt_packets_sent_total", type="puback") >= 60 for node in nodes)
    assert report("--kafka", nodes[1].bootstrap, "--wait", "30s")["messages"] == PERFECT
    end_cluster(cluster)


@pytest.mark.parametrize("protocol", ["5", "3.1.1"])
def test_mosquitto_alone(tmp_path: Path, protocol: str) -> None:
    with mosquitto(tmp_path) as server:
        assert report(*mqtt_of(server), "--protocol", protocol)["messages"] == PERFECT


def admin_of(node: Any) -> str:
    return f"{node.host}:{node.ports['admin']}"


@pytest.mark.long
def test_the_cpu_time_is_that_of_the_named_node(broker: Broker) -> None:
    load = (*mqtt_of(broker), "--admin", admin_of(broker), "--devices", 200, "--rate", 4000, "--duration", "8s")
    before = broker.metric("mainstem_process_cpu_seconds_total")
    found = json.loads(bench(*load, "--wait", "1m", "--json").stdout)
    spent = broker.metric("mainstem_process_cpu_seconds_total") - before
    assert found["cpu"]["nodes"] == [admin_of(broker)]
    assert spent / 2 < found["cpu"]["microseconds_per_message"] * found["messages"]["received"] / 1e6 < spent + 0.01
    assert f" µs per message, counting only Mainstem at {admin_of(broker)}\n" in bench(*load, "--wait", "1m").stdout
    assert report(*mqtt_of(broker))["cpu"] is None


def test_a_node_that_has_not_carried_the_messages_gives_no_cpu_time(broker: Broker) -> None:
    with FaultyBroker(forwarding) as remote:
        done = bench(*LOAD, "--mqtt", remote.url, "--admin", admin_of(broker))
    assert "acknowledged 0 messages, but the run has sent 200" in done.stderr and "CPU" not in done.stdout


def test_a_run_succeeds_without_the_metrics(broker: Broker) -> None:
    done = bench(*LOAD, *mqtt_of(broker), "--admin", broker.bootstrap)
    assert f"{broker.bootstrap} serves no metrics" in done.stderr and "CPU" not in done.stdout
    assert "max_queued_messages" not in done.stderr


def test_a_loss_names_the_queue_limit_of_mosquitto() -> None:
    with FaultyBroker(lambda number, forward: ACCEPT if number == 3 else forwarding(number, forward)) as remote:
        done = bench(*LOAD, "--mqtt", remote.url, "--wait", "3s", code=INCOMPLETE)
    assert "max_queued_messages" in done.stderr and "max_queued_messages" not in done.stdout


def test_a_missing_bridge_is_an_error_and_not_a_loss(broker: Broker) -> None:
    with ScriptedRemote() as remote:
        done = bench(*LOAD, "--mqtt", remote.url, "--kafka", broker.bootstrap, "--wait", "1s", code=1)
    assert "a bridge must copy" in done.stderr and done.stdout == ""


def test_losses_duplicates_reordering_and_rejections_are_counted_exactly() -> None:
    def fault(number: int, forward: Callable[[int], None]) -> int:
        if number in (3, 50, 51, MESSAGES - 1):
            return ACCEPT
        if number == 60:
            remote.messages[number].payload = remote.messages[number].payload.replace("xx", "xy", 1)
        if number in (70, 71):
            return QUOTA_EXCEEDED
        if number == 80:
            return DISCARD
        if number != 90:
            forward(number)
        if number == 90 + DEVICES:
            forward(90)
        if number in (110, 111, 112):
            forward(number)
        return ACCEPT

    with FaultyBroker(fault) as remote:
        found = report("--mqtt", remote.url, "--wait", "4s", code=INCOMPLETE)
        text = bench(*LOAD, "--mqtt", remote.url, "--wait", "4s", code=INCOMPLETE).stdout
    faults = {"acknowledged": 197, "rejected": 2, "received": 192, "lost": 5, "duplicated": 3, "reordered": 1}
    assert found["messages"] == PERFECT | faults
    rows = {line[:12].strip(): line[12:] for line in text.splitlines()}
    assert [rows[name] for name in ("Received", "Lost", "Duplicated", "Reordered")] == ["192 of 200", "5", "3", "1"]
    assert rows["Rejected"] == "2: quota exceeded (0x97)"
    assert rows["Unanswered"].startswith("1: ")


def test_latency_includes_the_time_for_which_a_stalled_broker_holds_a_device_back() -> None:
    def stalling(number: int, forward: Callable[[int], None]) -> int:
        if number == 0:
            let_pass(3, "the broker stalls")
        return forwarding(number, forward)

    with FaultyBroker(stalling) as remote:
        done = bench("--mqtt", remote.url, "--devices", 1, "--rate", 200, "--duration", 1, "--wait", "1m", "--json")
    found = json.loads(done.stdout)
    assert found["messages"] == PERFECT
    # The second hundred are sent only after the stall, and then pass at once.
    assert found["send_delay_ms"]["p99"] >= 2000
    assert found["latency_ms"]["p50"] >= 2490
    assert found["received_per_second"] < 67


def test_messages_that_a_broker_never_takes_are_not_lost_but_unsent() -> None:
    with FaultyBroker(lambda *_: DISCARD) as remote:
        load = ("--devices", 1, "--rate", 200, "--duration", 1, "--wait", "3s")
        text = bench("--mqtt", remote.url, *load, code=INCOMPLETE).stdout
    for row in ("Latency     -\n", "Lost        0\n", "Not sent    100: ", "Unanswered  100: "):
        assert row in text


def test_a_broken_connection_ends_the_run_without_figures() -> None:
    with FaultyBroker(lambda number, forward: CLOSE if number == 20 else forwarding(number, forward)) as remote:
        done = bench(*LOAD, "--mqtt", remote.url, code=1)
    assert f"{remote.url}: the connection was lost" in done.stderr and done.stdout == ""


def test_logins_and_tls(secured: SecuredNode) -> None:
    password = secured.home / "admin.password"
    mqtt = ("--mqtt", f"mqtts://{secured.listener('mqtt_tls')}", "--ca", secured.ca)
    kafka = ("--kafka", f"kafkas://{secured.bootstrap}", "--kafka-user", ADMIN, "--kafka-password-file", password)
    login = ("--mqtt-user", ADMIN, "--mqtt-password-file", password)
    assert "rejected the login" in bench(*LOAD, *mqtt, *kafka, code=1).stderr
    assert Api(secured).items("/topics") == []
    assert report(*mqtt, *login, *kafka, "--sasl-mechanism", "SCRAM-SHA-256")["messages"] == PERFECT
    certificate = secured.authority.issue("CN=nobody")
    denied = bench(*LOAD, *mqtt, "--cert", certificate, "--key", certificate, *kafka, code=1)
    assert f"rejected a test message to {TOPIC}/device-0: not authorized" in denied.stderr


@pytest.mark.parametrize("flags", [(), ("--json",)])
def test_only_standard_error_explains_the_sync(broker: Broker, flags: tuple[str, ...]) -> None:
    done = bench(*LOAD, *mqtt_of(broker), *flags)
    for phrase in ("syncs to disk before it acknowledges", "--set mainstem.flush=os", "power cut"):
        assert phrase in done.stderr and phrase not in done.stdout


def test_only_a_terminal_gets_a_progress_bar(broker: Broker) -> None:
    assert "\r" not in bench(*LOAD, *mqtt_of(broker)).stderr
    ours, theirs = pty.openpty()
    command = [binary(), "bench", *map(str, LOAD), *mqtt_of(broker)]
    with subprocess.Popen(command, stdout=theirs, stderr=theirs) as process, open(ours, "rb", 0) as terminal:
        os.close(theirs)
        shown = b""
        # Linux reports the end of a terminal as an error.
        with suppress(OSError):
            while chunk := terminal.read(1 << 16):
                shown += chunk
    assert process.returncode == 0
    assert b"[....................] 0 of 10 connected" in shown
    assert b" of 200 received\r\x1b[KFrom " in shown


@pytest.mark.parametrize(
    ("flags", "mistake"),
    [
        ("", "--mqtt <URL>|--kafka <URL>"),
        ("--mqtt kafka://ADDRESS", "--mqtt takes HOST:PORT"),
        ("--mqtt user:secret@ADDRESS", "use --mqtt-user and --mqtt-password-file"),
        ("--mqtt ADDRESS --size 10", "--size must be from 64"),
        ("--mqtt ADDRESS --duration 0s", "1 to 100 million messages"),
        ("--mqtt ADDRESS --duration 1d", "1 to 100 million messages"),
        ("--mqtt ADDRESS --wait 0s", "--wait must be from 1s"),
        ("--mqtt ADDRESS --devices 0", "--devices"),
        ("--mqtt ADDRESS --admin https://ADDRESS", "expected HOST:PORT"),
        ("--mqtt ADDRESS --alpn mqtt", "need mqtts://"),
        ("--mqtt mqtts://ADDRESS --ca missing.pem", "missing.pem: No such file"),
        ("--mqtt ADDRESS --kafka-user a", "--kafka-password-file"),
        ("--kafka ADDRESS --protocol 5", "--mqtt"),
        ("--kafka ADDRESS --sasl-mechanism PLAIN", "--sasl-mechanism needs --kafka-user"),
    ],
)
def test_a_usage_error_names_the_flag(broker: Broker, flags: str, mistake: str) -> None:
    error = bench(*flags.replace("ADDRESS", mqtt_of(broker)[1]).split(), code=2).stderr
    assert mistake in error and "secret" not in error


def test_too_few_open_files_are_reported_before_connecting(broker: Broker) -> None:
    command = ["sh", "-c", 'ulimit -n 256; exec "$@"', "sh", binary(), "bench", *mqtt_of(broker)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S)
    assert done.returncode == 2
    assert "2000 devices need 2064 open files, and the limit is 256" in done.stderr
