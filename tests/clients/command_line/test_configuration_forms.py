"""The binary with configuration as people write it, and with client text in its output."""

import json
import subprocess
import tomllib

import pytest
from confluent_kafka import Consumer, Producer

from harness.broker import Broker, binary, free_ports
from harness.device import Device
from harness.wait import until
from released import LIMIT_S
from released.deployment import environment, run

SECRET = "0123456789abcdef"


@pytest.fixture
def node(tmp_path):
    node = Broker(tmp_path, {"mainstem.journal.bytes": "1MiB"}, restartable=True)
    yield node
    node.kill()


def serve(node, *arguments, variables=None):
    with node.log_path.open("wb") as log:
        command = [binary(), "serve", *arguments]
        node.process = subprocess.Popen(command, stdout=log, stderr=log, env=environment(variables or {}))
    until(lambda: node.assert_alive() or "is ready" in node.log_path.read_text(), node.log_tail, LIMIT_S)


def produce(node, topic, **record):
    outcomes = []
    producer = Producer({"bootstrap.servers": node.bootstrap, "log_level": 0})
    producer.produce(topic, b"v", on_delivery=lambda error, _: outcomes.append(error), **record)
    producer.flush(LIMIT_S)
    assert outcomes == [None]


def test_a_node_runs_on_kafkas_properties_saved_as_utf_16(node, tmp_path):
    (controller,) = free_ports(1)
    file = tmp_path / "server.properties"
    lines = [
        "process.roles=broker,controller",
        "node.id=3",
        f"controller.quorum.voters=3@localhost:{controller}",
        f"listeners=PLAINTEXT://localhost:{node.ports['kafka']},CONTROLLER://:{controller}",
        "controller.listener.names=CONTROLLER",
        "num.network.threads=3",
        "log.dirs=~/kraft",
    ]
    file.write_text("\r\n".join(lines), encoding="utf-16")
    variables = {
        "HOME": str(tmp_path),
        "MAINSTEM_LOG_LEVEL": "warning",
        "MAINSTEM_MQTT_LISTEN": "",
        "MAINSTEM_MQTT_WS_LISTEN": "",
        "MAINSTEM_ADMIN_LISTEN": f"localhost:{node.ports['admin']}",
        "MAINSTEM_KAFKA_PORT": "tcp://10.0.0.7:9092",
    }
    serve(node, "--config=~/server.properties", variables=variables)
    produce(node, "sensors")
    status = node.status()
    assert (status["node_id"], status["data_dir"]) == (3, str(tmp_path / "kraft"))
    expected = {"kafka": node.bootstrap, "cluster": f"127.0.0.1:{controller}", "mqtt": None, "mqtt_ws": None}
    assert status["listeners"].items() >= expected.items()
    for form in ("localhost:{}", ":{}", "http://127.0.0.1:{}/"):
        asked = run("cluster", "status", "--json", "--admin", form.format(node.ports["admin"]))
        assert json.loads(asked.stdout)["node_id"] == 3
    node.stop()
    log = node.log_path.read_text()
    assert "num.network.threads: ignored" in log and "MAINSTEM_KAFKA_PORT: unknown variable" in log
    assert " INFO " not in log


def test_a_node_serves_mqtt_alone(node):
    off = ["--kafka-listen=", "--mqtt-ws-listen=", "--admin-listen="]
    serve(node, "--data-dir", node.data_dir, f"--mqtt-listen=localhost:{node.mqtt_port}", *off)
    device = Device(node).start()
    device.subscribe("a/#")
    device.publish("a/b", b"1")
    device.expect_payloads(b"1")
    device.drop()
    node.stop()
    assert not any(row in node.log_path.read_text() for row in ("Kafka  ", "Admin  ", "WebSocket"))


def test_a_set_without_a_value_switches_no_listener_off():
    assert run("config", "show", "--set", "mqtt.listen").returncode == 2


@pytest.mark.parametrize("count", ["0", "many", "1025"])
def test_an_invalid_number_of_workers_is_rejected(tmp_path, count):
    done = run("serve", "--data-dir", tmp_path / "data", variables={"TOKIO_WORKER_THREADS": count})
    assert done.returncode == 2 and "TOKIO_WORKER_THREADS must be a number from 1 to 1024" in done.stderr


def test_a_node_has_no_more_shards_than_workers(node, monkeypatch):
    monkeypatch.setenv("TOKIO_WORKER_THREADS", "1")
    node.start()

    # The partitions spread over all shards, and a shard that is written to soon creates its journal.
    producer = Producer({"bootstrap.servers": node.bootstrap})
    for number in range(100):
        producer.produce(f"topic-{number % 4}", b"value", key=str(number))
    assert producer.flush(LIMIT_S) == 0

    journals = node.data_dir / "log" / "journal"
    until((journals / "0.ring").exists, "the first shard has a journal", LIMIT_S)
    assert [journal.name for journal in journals.glob("*.ring")] == ["0.ring"]


def test_the_data_of_kafka_is_left_alone(node):
    node.data_dir.mkdir()
    (node.data_dir / "meta.properties").write_text("version=1\n")
    node.launch()
    assert node.process.wait(LIMIT_S) == 1 and "Apache Kafka's data" in node.log_tail()
    assert [path.name for path in node.data_dir.iterdir()] == ["meta.properties"]


def test_show_prints_each_value_with_its_source_and_no_secret(tmp_path):
    file = tmp_path / "mainstem.toml"
    file.write_text('num.partitions = 2\nlog.retention.hours = 1\nlog.segment.bytes = "1MB"\n')
    arguments = ["config", "show", "--config", file, "--node-id", "7"]
    variables = {"MAINSTEM_NUM_PARTITIONS": "3", "MAINSTEM_CLUSTER_SECRET": SECRET}
    text = run(*arguments, variables=variables).stdout
    assert set(text.splitlines()) >= {
        "node.id = 7  # command line",
        "num.partitions = 3  # environment variable MAINSTEM_NUM_PARTITIONS",
        f"log.retention.ms = 3600000  # {file}:2",
        f"log.segment.bytes = 1000000  # {file}:3",
        'mqtt.listen = "127.0.0.1:1883"  # default',
    }
    printed = run(*arguments, "--json", variables=variables).stdout
    shown = json.loads(printed)
    assert SECRET not in text + printed and shown.pop("cluster.secret")["value"] is None
    assert shown["node.id"] == {"value": "7", "source": "command line"}

    # The output is a configuration file with the same meaning.
    assert tomllib.loads(text)["node"]["id"] == 7
    file.write_text(text)
    again = json.loads(run("config", "show", file, "--json").stdout)
    # A secret that the file names is hidden, also if it is empty.
    assert {key: again[key]["value"] or "" for key in shown} == {key: one["value"] for key, one in shown.items()}
    keys = ["min.insync.replicas", "mqtt.created.topics.disk.percent", "mqtt.max.subscriber.lag", "mqtt.max.inflight"]
    keys += ["mqtt.write.stall.ms", "mqtt.linger.ms", "offsets.retention.minutes", "mqtt.persistent.client.expiration"]
    for key in [*keys, "mqtt.max.session.expiry.interval", "mainstem.scheduler"]:
        assert again[key]["source"] == "default", f"a saved {key} changes a rule"


@pytest.mark.parametrize(("workers", "scheduler"), [("4", "mainstem"), ("5", "tokio")])
def test_show_prints_the_scheduler_that_a_node_would_choose(workers, scheduler):
    text = run("config", "show", variables={"TOKIO_WORKER_THREADS": workers}).stdout
    assert f'mainstem.scheduler = "{scheduler}"' in text


@pytest.mark.parametrize(("level", "code"), [("warning", 0), ("info,mainstem_log=debug", 0), ("loud", 2)])
def test_check_knows_the_log_levels(tmp_path, level, code):
    file = tmp_path / "mainstem.toml"
    file.write_text(f'mainstem.log.level = "{level}"\n')
    assert run("config", "check", file).returncode == code


def test_a_record_key_forges_nothing_in_a_dump(node):
    produce(node.start(), "keys", key='a\nrecord offset=9 "\u202e\x1b[2J'.encode())
    node.stop()
    text = run("log", "dump", "--records", node.data_dir).stdout
    assert r' key="a\nrecord offset=9 \"\u{202e}\u{1b}[2J" value_bytes=1 ' in text
    assert run("log", "dump", "--records", "--json", node.data_dir).stdout.isascii()


def test_a_group_id_forges_no_log_line(node):
    node.settings["mainstem.log.level"] = "debug"
    produce(node.start(), "read")
    groups = ["a\n2000-01-01T00:00:00Z ERROR forged", "g" * 5000]
    for group in groups:
        consumer = Consumer({"bootstrap.servers": node.bootstrap, "group.id": group, "auto.offset.reset": "earliest"})
        consumer.subscribe(["read"])
        consumer.commit(consumer.poll(LIMIT_S), asynchronous=False)
        consumer.close()

    log = node.log_path.read_text()
    assert r"a\n2000-01-01T00:00:00Z ERROR forged" in log and "\n2000" not in log and "g" * 1025 not in log
