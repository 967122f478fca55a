"""A site at its defaults delivers its meters' readings while three other devices misbehave."""

import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest

from harness.api import Api
from harness.bad_line import BadLine
from harness.command_line import CommandLine
from harness.mqtt_link import LIMIT_S, device, mosquitto
from harness.packet_client import PUBACK, PacketClient
from harness.wait import let_pass, until
from storage.test_flood import Flood, connect, is_held, node, volume  # noqa: F401 fixtures

# ruff: noqa: F811 the imported fixture is an argument
pytestmark = [pytest.mark.long, pytest.mark.default_journals, pytest.mark.timeout(600)]

METERS = 100
PACKET_BYTES_MAX = 500_000
# The flood goes to camera/1, so the meters share its first level.
READINGS = "camera/meters"


@pytest.fixture(params=["mainstem", "mosquitto"])
def remote(request, make_broker, tmp_path):
    if request.param == "mosquitto":
        with mosquitto(tmp_path, f"max_packet_size {PACKET_BYTES_MAX}") as server:
            yield server
    else:
        centre = make_broker("unattended-centre", {"mqtt.max.packet.size": PACKET_BYTES_MAX})
        yield centre
        centre.stop()


def measure(site, ended):
    """Each meter sends a reading a second, and one in turn reconnects. Returns the readings and the longest wait."""
    acknowledged, longest_s = set(), 0.0
    with ExitStack() as stack:
        meters = [stack.enter_context(connect(site, f"meter-{number}")) for number in range(METERS)]
        for second in itertools.count():
            began, turn = time.monotonic(), second % METERS
            meters[turn] = stack.enter_context(connect(site, f"meter-{turn}"))
            readings = [b"%d %d" % (number, second) for number in range(METERS)]
            for number, meter in enumerate(meters):
                meter.send(meter.publish_packet(f"{READINGS}/{number}", readings[number]))
            for meter in meters:
                meter.expect_answers(PUBACK, [1])

            longest_s = max(longest_s, time.monotonic() - began)
            acknowledged.update(readings)
            if ended.wait(1):
                return acknowledged, longest_s


def send_pictures(site, ended):
    with connect(site, "door") as camera:
        while not ended.wait(2):
            assert camera.publish("door/picture", bytes(PACKET_BYTES_MAX)) == 0


def leak_sessions(site, ended):
    """Returns the number of rejected connections."""
    rejected = 0
    for number in itertools.count():
        with closing(PacketClient(site.mqtt_addresses()[0], f"leak-{number}", clean=False)) as client:
            rejected += client.reason != 0
        if ended.wait(0.02):
            return rejected


def test_no_meter_waits_and_every_reading_arrives(node, remote):
    node.stop()
    node.settings["mqtt.max.sessions"] = 200
    node.start()

    ended = threading.Event()
    with BadLine(remote.mqtt_port, delay_s=0.15) as line, device(remote) as centre, ThreadPoolExecutor() as pool:
        centre.subscribe(f"{READINGS}/#", qos=1)
        options = ("--url", f"mqtt://{line.address}", "--out", "camera/#", "--out", "door/#")
        CommandLine(node).run("link", "add", "up", *options)

        meters, camera, leak = (pool.submit(work, node, ended) for work in (measure, send_pictures, leak_sessions))
        try:
            with Flood(node):
                until(lambda: is_held(node), "the flood's topic is held", LIMIT_S, every_s=0.5)
                let_pass(30, "the meters go on beside the flood")
                assert is_held(node)
        finally:
            ended.set()

        missing, longest_s = meters.result()
        print(f"{len(missing)} readings, the longest wait {longest_s:.2f} s")
        camera.result()
        assert leak.result() > 0 and longest_s <= 5

        def has_all():
            missing.difference_update(message.payload for message in centre.take())
            return not missing

        until(has_all, lambda: f"{len(missing)} readings are missing: {Api(node).get('/links')}", LIMIT_S, every_s=0.5)
        link = Api(node).get("/links/show", name="up")
        assert [one["topic"] for one in link["set_aside_topics"]] == ["door/picture"] and link["skipped"] == {}
