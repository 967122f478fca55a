"""The recipes of docs/tasks/databases.md store every reading, with its device and its time."""

import csv
import json
import shlex
import subprocess
import time
from contextlib import ExitStack, closing
from typing import NamedTuple

import pytest

from harness.bad_line import BadLine
from harness.broker import QUICK, Broker, binary, free_ports
from harness.command_line import CommandLine
from harness.mqtt_link import publish_all, wait_drained
from harness.prometheus import Prometheus
from harness.secured import SecuredNode
from harness.wait import until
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
    " manual from a secured node to PostgreSQL, and stores a site's readings with their times through an outage"
)

PAGE = ROOT / "docs" / "tasks" / "databases.md"
SINKS = [name for name in COMMANDS if name != "connect" or JDBC_CONNECTOR]
STRAY_PAYLOADS = ["offline", "21.5", '{"state": "offline"}']
# A sink may store or skip the reading of a device without a name, but must not lose other readings with it.
NAMELESS = '{"celsius": -1}'
ROWS = "SELECT device, (extract(epoch FROM time) * 1000)::bigint, celsius, kafka_partition, kafka_offset FROM readings"
READING_EVERY_S = 0.25
OUTAGE_S = 90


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


def prepare_centre(centre):
    """The recipe's route, and the rights of Telegraf, which connects without a login, and of the site."""
    route = ["--filter", "sensors/{device}/reading", "--topic", "readings", "--key", "{device}", "--partitions", 3]
    centre.cli("mqtt", "route", "add", *route)
    centre.allow("User:ANONYMOUS", "read", "--topic", "readings")
    centre.allow("User:ANONYMOUS", "read", "--group", "sink-telegraf")
    centre.allow("User:berlin", "write", "--mqtt", "sensors/+/reading")
    centre.allow("User:prometheus", "describe", "--metrics")


def link_site(site, line, password):
    secrets = site.data_dir / "link-secrets"
    secrets.mkdir(exist_ok=True)
    (secrets / "centre.password").write_text(password)
    login = ["--user", "berlin", "--password-file", "centre.password", "--client-id", "berlin"]
    options = ["--url", f"mqtt://{line.address}", "--out", "sensors/#", "--on-reject", "set-aside"]
    CommandLine(site).run("link", "add", "centre", *login, *options)
    wait_drained(site, "centre")


def wait_site(centre, state):
    """Returns the centre's only site, once it has that state."""

    def sites():
        return json.loads(centre.cli("link", "sites", "--json").stdout)["sites"]

    until(lambda: [site["state"] for site in sites()] == [state], lambda: f"{state}: {sites()}", LIMIT_S, every_s=1)
    return sites()[0]


@pytest.mark.long
@pytest.mark.default_timers
def test_a_sites_readings_keep_their_time_through_an_outage_that_the_centre_sees(database, tmp_path):
    command = COMMANDS["telegraf"]()
    create_table(database)
    centre, site = SecuredNode(tmp_path / "centre"), Broker(tmp_path / "site")

    def rows():
        return stored_rows("telegraf", database, tmp_path)

    with ExitStack() as stack:
        for node in (centre, site):
            stack.callback(node.kill)
            node.start()
        prepare_centre(centre)
        copy_recipes(tmp_path, {"9092": centre.ports["anonymous"], "5432": database.port})
        sink = stack.enter_context(Sink(command, tmp_path))
        prometheus = Prometheus(tmp_path / "prometheus", [centre], centre.add_user("prometheus"))
        stack.enter_context(closing(prometheus)).wait_ready()
        line = stack.enter_context(BadLine(centre.ports["mqtt"]))
        link_site(site, line, centre.add_user("berlin"))
        fleet = stack.enter_context(Fleet([site]))

        with Traffic(fleet):
            sink.until(lambda: bool(rows()), "the first row")
            wait_site(centre, "ok")
            assert "MainstemLinkSites" not in prometheus.alerts()
            publish_all(site, "sensors/camera/picture", ["the centre denies this topic"])
            wait_site(centre, "stuck")

            line.black_hole()
            outage_ends_at = time.monotonic() + OUTAGE_S
            until(lambda: line.dropped_bytes > 10_000, "the line has lost readings in flight", LIMIT_S)

        # A reading gets its time from the site, so the devices pause while the site is down.
        fleet.flush()
        site.kill()
        site.start()
        until(fleet.gateways[0].is_connected, "the devices are back", LIMIT_S)

        with Traffic(fleet):
            silent = wait_site(centre, "silent")
            assert (silent["client_id"], silent["set_aside"]) == ("berlin", 1)
            assert [held["topic"] for held in silent["set_aside_topics"]] == ["sensors/camera/picture"]

            firing = 'ALERTS{alertname="MainstemLinkSites", alertstate="firing", state="silent"}'
            until(lambda: prometheus.query(firing), "the alert fires", outage_ends_at - time.monotonic(), every_s=1)

            time.sleep(max(0, outage_ends_at - time.monotonic()))
            line.heal()
            wait_site(centre, "stuck")

        fleet.flush()
        sink.until(lambda: {row.celsius for row in rows()} == fleet.readings.keys(), "a row for each reading")

    assert all(row.device == fleet.readings[row.celsius].device for row in rows())
    errors_ms = [abs(row.time_ms - fleet.readings[row.celsius].sent_ms) for row in rows()]
    print(f"{len(fleet.readings)} readings, {len(errors_ms)} rows, whose times are off by up to {max(errors_ms)} ms")
    assert max(errors_ms) < 1000
