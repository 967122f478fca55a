"""The recipes of docs/tasks/databases.md store every reading, with its device and its time."""

import csv
import json
import shlex
import subprocess
from typing import NamedTuple

import pytest

from harness.broker import QUICK, binary, free_ports
from manual import shell
from released import ROOT

from .brokers import PARTITIONS, Brokers
from .jvm import LIMIT_S
from .pipeline import Background, Writer, read
from .sinks.fleet import DEVICES, Fleet, now_ms
from .sinks.postgres import postgres
from .sinks.programs import COMMANDS, JDBC_CONNECTOR, PASSWORD, RECIPES, Sink, copy_recipes, telegraf

SOFTWARE = "Telegraf 1.37.2, chDB 4.4.0, Spark 4.3.0 and Quix Streams 3.28.1"
CHECKS = (
    "The [database recipes](../tasks/databases.md) through a rolling restart of three nodes: every reading, its device"
    " and its time, among stray and empty payloads and records without a key or a value. Telegraf also follows the"
    " manual from a secured node to PostgreSQL"
)

PAGE = ROOT / "docs" / "tasks" / "databases.md"
SINKS = [name for name in COMMANDS if name != "connect" or JDBC_CONNECTOR]
STRAY_PAYLOADS = ["offline", "21.5", '{"state": "offline"}']
# A sink may store or skip the reading of a device without a name, but must not lose other readings with it.
NAMELESS = '{"celsius": -1}'
ROWS = "SELECT device, (extract(epoch FROM time) * 1000)::bigint, celsius, kafka_partition, kafka_offset FROM readings"
READING_EVERY_S = 0.25


class Row(NamedTuple):
    device: str
    time_ms: int
    celsius: float
    # The partition and the offset, which Telegraf does not store.
    place: tuple[int, int] | None


class Traffic(Background):
    def __init__(self, fleet):
        super().__init__()
        self.fleet = fleet

    def step(self):
        self.fleet.publish_readings()
        self.stopping.wait(READING_EVERY_S)


@pytest.fixture
def database(tmp_path):
    with postgres(tmp_path / "postgres.log") as server:
        yield server


def create_table(database):
    database.run(f"CREATE USER sink PASSWORD '{PASSWORD}'", "postgres")
    database.run("CREATE DATABASE iot OWNER sink", "postgres")
    database.run(f"SET ROLE sink; {(RECIPES / 'table.sql').read_text()}")


def run_block(text, node, directory):
    """Runs the shell block of the page that has `text`, against `node`."""
    (block,) = [block for block in shell.blocks(PAGE) if text in block]
    command = f'mainstem() {{ {shlex.quote(binary())} "$@" --admin {node.host}:{node.ports["admin"]}; }}\n{block}'
    subprocess.run(["bash", "-ec", command], cwd=directory, timeout=LIMIT_S, check=True)


def stored_rows(name, database, directory):
    if name == "clickhouse":
        path = directory / "rows.csv"
        text = path.read_text() if path.exists() else ""
    else:
        text = database.run(ROWS)
    return {
        Row(device, int(time_ms), float(celsius), (int(partition), int(offset)) if partition else None)
        for device, time_ms, celsius, partition, offset in csv.reader(text.splitlines())
        if device
    }


def expected_rows(records, fleet):
    """A row for each record of a reading. The records must agree with what the devices sent."""
    rows = set()
    for record in records:
        if record.value is None or record.value.decode() in ("", NAMELESS, *STRAY_PAYLOADS):
            continue
        celsius = json.loads(record.value)["celsius"]
        reading = fleet.readings[celsius]
        assert reading.sent_ms <= record.timestamp <= now_ms()
        rows.add(Row(reading.device, record.timestamp, celsius, (record.partition, record.offset)))
    assert {row.celsius for row in rows} == fleet.readings.keys()
    return rows


def produce_incomplete_records(brokers):
    """A Kafka producer gives each partition a reading without a key, a tombstone, and a record with neither."""
    writer = Writer(brokers)
    for partition in range(PARTITIONS):
        for key, value in [(None, NAMELESS), ("pump-0", None), (None, None)]:
            writer.send("readings", partition, key=key, value=value)
    writer.flush()


def publish_traps(fleet):
    """Each device sends the stray payloads, clears its retained message, and then sends a reading."""
    for device in range(DEVICES):
        for payload in STRAY_PAYLOADS:
            fleet.publish(device, payload)
        fleet.publish(device, "", retain=True)
    fleet.publish_without_name(NAMELESS)
    fleet.publish_readings()
    fleet.flush()


@pytest.mark.parametrize("name", SINKS)
def test_every_reading_becomes_a_row_through_a_rolling_restart(name, make_cluster, end_cluster, database, tmp_path):
    command = COMMANDS[name]()
    cluster = make_cluster(f"sinks-{name}", 3, QUICK)
    nodes = cluster.brokers()
    brokers = Brokers(nodes)
    cluster.replicas["readings"] = len(nodes)
    run_block("route add", nodes[0], tmp_path)
    create_table(database)
    copy_recipes(tmp_path, {"9092": nodes[0].ports["kafka"], "5432": database.port, "8183": free_ports(1)[0]})

    def catch_up(moment):
        """Waits for the rows of all readings that have been sent so far."""
        sent = set(fleet.readings)
        sink.until(lambda: sent <= {row.celsius for row in stored_rows(name, database, tmp_path)}, f"rows {moment}")

    with Fleet(nodes) as fleet, Sink(command, tmp_path) as sink:
        produce_incomplete_records(brokers)
        publish_traps(fleet)
        catch_up("behind the stray payloads")

        with Traffic(fleet):
            for node in nodes:
                node.restart()
                cluster.wait_whole("readings")
                catch_up(f"after the restart of node {node.number}")

        run_block("schema set", nodes[0], tmp_path)
        publish_traps(fleet)
        catch_up("with a schema")

        records = read(brokers, "readings")
        expected = expected_rows(records, fleet)
        assert {row.place[0] for row in expected} == set(range(PARTITIONS))
        if name == "telegraf":
            expected = {row._replace(place=None) for row in expected}
        sink.until(lambda: len(stored_rows(name, database, tmp_path)) >= len(expected), "a row for each record")
        assert stored_rows(name, database, tmp_path) == expected

    # The sink met the empty payloads both times, and the stray payloads only without the schema.
    payloads = [record.value.decode() for record in records if record.value is not None]
    dead_letters = [record.value.decode() for record in read(brokers, "readings.invalid", partitions=1)]
    assert sum(record.value is None for record in records) == 2 * PARTITIONS
    assert payloads.count("") == 2 * DEVICES
    assert [payloads.count(stray) for stray in STRAY_PAYLOADS] == [DEVICES] * len(STRAY_PAYLOADS)
    assert sorted(dead_letters) == sorted(STRAY_PAYLOADS * DEVICES)
    end_cluster(cluster)


def test_the_manual_leads_from_a_secured_node_to_rows_in_postgresql(database, tmp_path):
    security = (ROOT / "docs" / "tasks" / "security.md").read_text()
    section = tmp_path / "quick-start.md"
    section.write_text(security.split("\n## Quick start\n")[1].split("\n## ")[0])
    quick_start = shell.script(section, shell.Page(given=""))
    copy_recipes(tmp_path, {"5432": database.port})
    (tmp_path / "telegraf").symlink_to(telegraf())

    page = shell.Page(
        given=f"{quick_start}\nexport PGPORT={database.port}\nsed -i -f node.sed telegraf.conf",
        edits={"sudo -u postgres psql": shlex.join(database.superuser)},
        exempt={"mosquitto_pub -q 1": "is for a node without security"},
    )
    printed = shell.run(shell.script(PAGE, page), tmp_path)
    assert "(1 row)" in printed, printed[-3000:]
    assert database.run("SELECT device, celsius FROM readings") == "pump-1,21.5\n"
