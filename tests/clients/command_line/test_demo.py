"""`mainstem demo`: its fleet, the commands that it suggests, its isolation and its end."""

import json
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from itertools import pairwise
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs

import pytest

from harness import network
from harness.api import Api
from harness.broker import STOP_LIMIT_S, binary
from harness.command_line import CommandLine
from harness.demo import TROUBLED, Demo
from harness.packet_client import PacketClient
from harness.sparkplug import names_in_tools, stored
from harness.wait import until

LIMIT_S = 60.0
HOUR_MS = 3_600_000


@contextmanager
def running(demo: Demo) -> Iterator[Demo]:
    try:
        yield demo.start()
    finally:
        demo.kill()


def paste(command: str, directory: Path) -> str:
    done = subprocess.run(["sh", "-c", command], cwd=directory, capture_output=True, text=True, timeout=LIMIT_S)
    assert done.returncode == 0, done.stderr
    return done.stdout


def newest(demo: Demo, topic: str, count: int = 1) -> list[Any]:
    items: list[Any] = Api(demo).get("/records", filter=topic, direction="backward", limit=count)["items"]
    return items


def celsius(record: Any) -> float:
    return float(json.loads(record["value"]["text"])["celsius"])


def test_the_fleet_is_complete_when_the_text_is_printed(demo: Demo) -> None:
    api = Api(demo)
    assert len([one for one in api.items("/mqtt/clients") if one["client_id"] not in TROUBLED]) == 190
    offline = [session["client_id"] for session in api.items("/mqtt/sessions", online=False)]
    waiting = [api.get("/mqtt/device", client_id=name)["backlog"]["messages"] for name in offline]
    assert sorted(waiting) == sorted([0, 1, 2, 3] * 3)
    until(lambda: len(api.items("/mqtt/retained", filter="status/#")) == 200, "every device has a status", LIMIT_S)
    assert "200 devices, of which 12 are offline" in demo.text
    is_optimised = "/release/" in binary()
    assert ("This build is slow" in demo.text and "`make run`" in demo.text) != is_optimised
    assert demo.get("/")[0] == 200


def test_a_device_has_a_day_of_readings_without_a_gap(demo: Demo) -> None:
    times = [record["timestamp_ms"] for record in Api(demo).records(filter="sensors/zagreb/roof")]
    assert times == sorted(times)
    assert times[-1] - times[0] > 23.99 * HOUR_MS
    assert max(later - earlier for earlier, later in pairwise(times)) < HOUR_MS / 10


def test_the_protobuf_device_has_fields_and_a_dead_letter(demo: Demo) -> None:
    until(lambda: Api(demo).records(topic="turbines", where="wind>5"), "a decoded reading", LIMIT_S)
    until(lambda: Api(demo).records(topic="turbines.invalid"), "a dead letter", LIMIT_S)


def test_the_linked_plot_has_five_lines_that_move(demo: Demo) -> None:
    path, query = demo.plot_url.split("?")
    assert path == f"{demo.console_url}#/messages"
    (plotted,) = parse_qs(query)["filter"]
    before = newest(demo, plotted)[0]["timestamp_ms"]

    def lines_that_have_moved() -> set[str]:
        return {record["mqtt"]["topic"] for record in newest(demo, plotted, 50) if record["timestamp_ms"] > before}

    until(lambda: len(lines_that_have_moved()) == 5, "five devices have new readings", LIMIT_S)


def test_the_sparkplug_node_has_names_in_the_tools_and_as_json(demo: Demo) -> None:
    until(lambda: len(stored(demo, "plant-metrics")) > 4, "the births and some data are decoded", LIMIT_S)
    assert set(names_in_tools(Api(demo), "spBv1.0/+/DDATA/#").values()) == {"Pressure", "Flow", "Temperature"}


def test_the_group_has_a_member_that_commits_and_stays_behind(demo: Demo) -> None:
    api = Api(demo)
    group = api.get("/groups/show", id="analytics")
    assert group["state"] == "Stable"
    # Ten minutes of the fleet are 14,700 readings.
    assert 10_000 < group["lag"] < 20_000
    assert [member["client_id"] for member in api.items("/groups/members", id="analytics")] == ["analytics"]

    def committed() -> int:
        return sum(partition["committed"] for partition in api.items("/groups/offsets", id="analytics"))

    before = committed()
    until(lambda: committed() > before, "the group commits", LIMIT_S)


def test_the_service_sends_commands_and_devices_answer(demo: Demo) -> None:
    def commands_of_second_device() -> int:
        return int(json.loads(newest(demo, "status/berlin-warehouse")[0]["value"]["text"])["commands"])

    until(commands_of_second_device, "the device has counted a command", LIMIT_S)


def test_the_suggested_commands_work_when_pasted(demo: Demo, tmp_path: Path) -> None:
    heat, consume, device = demo.commands
    assert celsius(newest(demo, "sensors/berlin/office")[0]) < 25
    paste(heat, tmp_path)
    until(lambda: max(map(celsius, newest(demo, "sensors/berlin/office", 100))) > 25, "the line jumps", LIMIT_S)
    fields = [list(json.loads(line)) for line in paste(consume, tmp_path).splitlines()]
    assert fields == [["celsius", "humidity", "battery"]] * 5
    assert "backlog messages=3 " in paste(device, tmp_path)


def test_each_troubled_device_gets_its_verdict_and_no_other_device_has_one(demo: Demo) -> None:
    def states() -> dict[str, str]:
        return {one["client_id"]: one["verdict"]["state"] for one in Api(demo).items("/mqtt/troubled")}

    expected = {name: state for name, (state, _) in TROUBLED.items()}
    until(lambda: states() == expected, lambda: f"{expected} instead of {states()}", LIMIT_S)
    for name, (_, word) in TROUBLED.items():
        assert name in demo.text
        assert word in CommandLine(demo).on_terminal("mqtt", "device", name).splitlines()[0]


def test_the_flooding_device_and_its_topic_rank_first(demo: Demo) -> None:
    cli = CommandLine(demo)
    until(lambda: cli.text("mqtt", "top").startswith("client_id=pump-6 "), "the device is first", LIMIT_S)
    until(lambda: cli.text("mqtt", "top", "--topics").startswith("topic=alarms/pump-6 "), "the topic is first", LIMIT_S)


def test_nobody_needs_a_login_and_other_sites_stay_out(demo: Demo) -> None:
    with closing(PacketClient((demo.host, demo.ports["mqtt"]), "mine", user="admin", password="any")) as client:
        assert (client.reason, client.subscribe("mine/#")) == (0, [1])
    assert [user["name"] for user in Api(demo).get("/users")["users"]] == ["gate-2", "valve-5"]
    assert Api(demo, {"Host": "other.example", "User-Agent": "Mozilla/5.0"}).get_status("/users") == 403


def test_the_clients_return_after_a_kick_and_the_deletion_of_their_topic(demo: Demo) -> None:
    api = Api(demo)
    api.post("/mqtt/clients/kick", client_id="zagreb-roof")
    api.post("/topics/delete", name="commands")
    until(lambda: api.items("/mqtt/clients", prefix="zagreb-roof"), "the device is back", LIMIT_S)
    until(lambda: newest(demo, "commands/#"), "the service sends again", LIMIT_S)


@pytest.mark.parametrize("stop", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP], ids=lambda stop: stop.name)
def test_a_signal_removes_everything_and_the_environment_is_ignored(tmp_path: Path, stop: signal.Signals) -> None:
    real = tmp_path / "real"
    variables = [f"MAINSTEM_DATA_DIR={real}", f"MAINSTEM_CONFIG={real}.toml", "MAINSTEM_MQTT_LISTEN=127.0.0.2:0"]
    with running(Demo(tmp_path / "demo", ["env", *variables])) as demo:
        (directory,) = demo.temporary.iterdir()
        assert demo.row("Data") == str(directory)
        assert directory.stat().st_mode & 0o777 == 0o700
        listeners = demo.status()["listeners"]
        assert {listeners[name].split(":")[0] for name in ("kafka", "mqtt", "mqtt_ws")} == {"127.0.0.1"}
        demo.process.send_signal(stop)
        assert demo.process.wait(STOP_LIMIT_S) == 0
    assert list(demo.temporary.iterdir()) == []
    assert not real.exists()


def test_a_signal_during_the_start_removes_everything(tmp_path: Path) -> None:
    demo = Demo(tmp_path)
    demo.launch()
    try:
        until(lambda: list(demo.temporary.iterdir()), "the directory exists", LIMIT_S)
        demo.stop()
    finally:
        demo.kill()
    assert list(demo.temporary.iterdir()) == []


def test_an_unusable_temporary_directory_is_named(tmp_path: Path) -> None:
    command = ["env", f"TMPDIR={tmp_path}/missing", binary(), "demo", "--free-ports"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S)
    assert done.returncode == 1
    assert f"failed to create {tmp_path}/missing/mainstem-demo-" in done.stderr and "TMPDIR" in done.stderr


def test_default_ports_are_taken_unless_they_are_in_use(tmp_path: Path) -> None:
    if why := network.unavailable():
        pytest.skip(why)
    holding_the_mqtt_port = (
        "import os, socket, sys; held = socket.create_server(('127.0.0.1', 1883)); "
        "held.set_inheritable(True); os.execv(sys.argv[1], sys.argv[1:])"
    )
    own_network = ["unshare", "--net", "sh", "-ec", 'ip link set lo up; exec "$@"', "sh"]
    with running(Demo(tmp_path, [*own_network, sys.executable, "-c", holding_the_mqtt_port], flags=())) as demo:
        assert (demo.admin_port, demo.kafka_port) == (9404, 9092)
        assert demo.mqtt_port != 1883
