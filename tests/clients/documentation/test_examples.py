"""The examples as a user runs them: every record is counted and added up equal at both ends."""

import json
import os
import subprocess
import sys
from decimal import Decimal
from pathlib import Path

import pytest

from harness import operations, share_workers
from harness.broker import binary

EXAMPLES = Path(__file__).resolve().parents[3] / "examples"
LIMIT_S = 120
READINGS = 17_518


def lines(text):
    return [json.loads(line) for line in text.splitlines() if line.startswith("{")]


def run(script, *arguments):
    done = subprocess.run(
        [sys.executable, str(EXAMPLES / script), *arguments],
        capture_output=True,
        timeout=LIMIT_S,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    return lines(done.stdout)


@pytest.fixture(scope="module")
def measured(broker):
    """What the fleet says that it has published."""
    (line,) = run("sensor_fleet.py", "--port", str(broker.mqtt_port), "publish")
    return line


def aggregate(broker, group="weather"):
    options = ("--bootstrap", broker.bootstrap, "--group", group, "--idle", "3")
    return run("aggregate.py", *options)


def test_what_the_sensors_publish_is_what_the_consumer_group_adds_up(broker, measured):
    assert measured["published"] == READINGS
    cities = aggregate(broker)
    assert {row["city"] for row in cities} == {"seattle", "san-francisco"}
    assert sum(int(row["count"]) for row in cities) == measured["published"]
    assert sum(Decimal(row["sum"]) for row in cities) == Decimal(measured["sum"])
    # The group has committed: there is nothing left for a second run.
    assert aggregate(broker) == []


def test_what_kafka_commands_is_what_the_devices_receive(broker, measured):
    listener = subprocess.Popen(
        [sys.executable, str(EXAMPLES / "sensor_fleet.py"), "--port", str(broker.mqtt_port)]
        + ["listen", "--timeout", str(LIMIT_S)],
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        assert listener.stdout.readline() == "listening\n"
        (sent,) = run("command_devices.py", "--bootstrap", broker.bootstrap)
        assert sent["commanded"] == READINGS
        out, _ = listener.communicate(timeout=LIMIT_S)
    finally:
        listener.kill()
    (received,) = lines(out)
    assert received["received"] == sent["commanded"]
    assert Decimal(received["sum"]) == Decimal(sent["sum"])


def test_the_display_gets_each_committed_subtotal_once(broker, measured):
    command = [sys.executable, str(EXAMPLES / "exactly_once.py"), "display", "--port", str(broker.mqtt_port)]
    display = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
    try:
        assert display.stdout.readline() == "listening\n"
        (ended,) = run("exactly_once.py", "aggregate", "--bootstrap", broker.bootstrap, "--idle", "3")
        assert ended["aborted"] > 0
        out, _ = display.communicate(timeout=LIMIT_S)
    finally:
        display.kill()
    assert lines(out) == [{"count": READINGS, "sum": measured["sum"]}]


def test_the_fixture_gives_an_application_a_node_and_removes_it(tmp_path):
    for name in ("bin", "temporary"):
        (tmp_path / name).mkdir()
    (tmp_path / "bin/mainstem").symlink_to(binary())
    environment = {"PATH": f"{tmp_path}/bin:{os.environ['PATH']}", "TMPDIR": f"{tmp_path}/temporary"}
    command = [sys.executable, "-B", "-m", "pytest", "-p", "no:cacheprovider", EXAMPLES / "test_application.py"]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=LIMIT_S)
    assert done.returncode == 0 and "1 passed" in done.stdout, done.stdout
    assert os.listdir(tmp_path / "temporary") == []


def test_the_readme_names_every_example():
    text = (EXAMPLES / "README.md").read_text()
    scripts = {path.name for path in EXAMPLES.glob("*.py")} - {"readings.py"}
    assert not [name for name in scripts if name not in text]


def test_the_workers_do_each_job_once_and_give_up_the_malformed_one(broker):
    operations.run("group", "config", "thumbnails", "share.auto.offset.reset=earliest", *operations.at(broker))
    assert run("job_queue.py", "publish", "--port", str(broker.mqtt_port), "--count", "60") == [{"published": 60}]
    workers = run("job_queue.py", "work", "--bootstrap", broker.bootstrap, "--idle", "5")
    assert sum(worker["done"] for worker in workers) == 59
    assert sum(worker["sum"] for worker in workers) == sum(range(60)) - 13
    assert sorted(attempt for worker in workers for attempt in worker["failed_attempts"]) == [1, 2, 3, 4, 5]
    assert share_workers.lag([broker], "thumbnails") == 0
