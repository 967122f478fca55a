"""The defaults on a small disk, and under a low limit of open files."""

import os
import resource
import shutil
import socket
from contextlib import ExitStack, closing, suppress

import pytest

from harness import disk, tier
from harness.api import Api
from harness.backups import records
from harness.bad_line import BadLine
from harness.broker import Broker
from harness.kafka_link import linked
from harness.mqtt_link import publish_all, stored, wait_drained
from harness.packet_client import PacketClient, connect_packet
from harness.wait import until

pytestmark = pytest.mark.default_journals

MIB = 1 << 20
BRISK = {"log.retention.check.interval.ms": 200, "log.cleaner.backoff.ms": 200, "log.segment.delete.delay.ms": 200}


@pytest.fixture
def small(tmp_path):
    """A node on a disk of 400 MiB, whose disk share also deletes acknowledged records."""
    if why := disk.unavailable():
        pytest.skip(why)
    volume = disk.Disk(tmp_path, size=400 * MIB)
    node = Broker(tmp_path / "node", {**BRISK, "mqtt.created.topics.disk.percent": 20})
    node.data_dir = volume.root / "data"
    try:
        yield node.start()
    finally:
        node.kill()
        volume.close()


def connect(node, client_id):
    return closing(PacketClient(node.mqtt_addresses()[0], client_id))


def test_overwritten_retained_values_do_not_fill_a_small_disk(small):
    with connect(small, "device") as device:
        device.publish("state/0", b"first", retain=True)
        assert shutil.disk_usage(small.data_dir).used < 40 * MIB
        for number in range(1200):
            assert device.publish(f"state/{number % 20}", os.urandom(250_000), retain=True) == 0
    until(lambda: shutil.disk_usage(small.data_dir).used < 160 * MIB, "the old values are gone", 60)


def test_scarce_space_ends_the_pause_of_the_cleaner_and_the_delay_of_deletions(small):
    day_ms = 86_400_000
    small.kill()
    small.settings = {**small.settings, "log.cleaner.backoff.ms": day_ms, "log.segment.delete.delay.ms": day_ms}
    small.start()
    with (small.data_dir.parent / "ballast").open("wb") as ballast:
        os.posix_fallocate(ballast.fileno(), 0, shutil.disk_usage(small.data_dir).free - 160 * MIB)
    # Each value is stored twice.
    values = [os.urandom(250_000)] * 400

    def is_all_stored():
        # A publisher that outruns the cleaner is disconnected, and sends its value again.
        with suppress(AssertionError, OSError), connect(small, "device") as device:
            while values and device.publish(f"state/{len(values) % 20}", values[-1], retain=True) == 0:
                values.pop()
        return not values

    until(is_all_stored, "the node has stored more than its disk had room for", 180)


def test_the_disk_share_takes_the_oldest_records_of_the_largest_topic(small):
    pictures = [os.urandom(MIB // 2) for _ in range(170)]
    with connect(small, "device") as device:
        device.publish("cmd/valve", b"close")
        for picture in pictures:
            device.publish("camera/1", picture)

    def start():
        return Api(small).items("/topics/partitions", name="camera")[0]["start_offset"]

    # The node first searches all pictures for records of QoS 0, which takes the debug binary several CPU-seconds.
    until(lambda: len(pictures) - start() <= 160, "the share deletes", 180, every_s=0.5)
    assert [record[-1] for record in records(small, "cmd")] == [b"close"]
    assert start() < len(pictures) // 2


def test_a_site_buffers_an_outage_on_the_smallest_box_of_the_manual(broker, tmp_path):
    if why := disk.unavailable():
        pytest.skip(why)
    readings = [f"{number:0200}" for number in range(2000)]
    with closing(disk.Disk(tmp_path, size=256 * MIB)) as volume, BadLine(broker.mqtt_port) as line:
        site = Broker(tmp_path / "node", {"mainstem.memory.bytes": 64 * MIB})
        site.data_dir = volume.root / "data"
        try:
            with linked(site.start(), "centre", "--url", f"mqtt://{line.address}", "--out", "meters/#"):
                line.cut(stay_down=True)
                publish_all(site, "meters/1", readings)
                line.heal()
                until(lambda: len(stored(broker, "meters")) >= len(readings), "all have arrived", 120, every_s=0.5)
                assert wait_drained(site, "centre")["skipped"] == {}
        finally:
            site.kill()
    assert stored(broker, "meters") == readings


def test_surplus_connections_leave_the_log_its_files(tmp_path):
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    node = Broker(tmp_path / "node")
    command = node.command()
    node.command = lambda: ["prlimit", "--nofile=512", *command]
    with ExitStack() as stack:
        stack.callback(node.kill)
        tier.create_topic(node.start(), "meter", config={"segment.bytes": str(MIB)})
        device = stack.enter_context(connect(node, "device"))
        for number in range(600):
            crowd = stack.enter_context(socket.create_connection(node.mqtt_addresses()[0]))
            crowd.sendall(connect_packet(f"crowd-{number}"))
        until(lambda: "the open file limit allows" in node.log_tail(200), "a warning")
        for _ in range(60):
            assert device.publish("meter/1", os.urandom(50_000)) == 0
        assert node.status()["ready"]
