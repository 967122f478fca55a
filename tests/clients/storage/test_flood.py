"""At the defaults, a flood of publishes waits on a nearly full disk, and loses no acknowledged message."""

import os
import select
import shutil
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress

import pytest

from harness import disk
from harness.api import Api
from harness.backups import records
from harness.broker import Broker
from harness.cluster import Cluster
from harness.command_line import CommandLine
from harness.packet_client import PUBACK, PacketClient
from harness.wait import until

pytestmark = pytest.mark.default_journals

LIMIT_S = 120
MIB = 1 << 20
PICTURE = os.urandom(MIB // 4)
WINDOW = 16
DELETED = "mainstem_log_disk_share_deleted_bytes_total"
REJECTED = "mainstem_log_appends_refused_total"
COMMAND = "mainstem topic alter camera retention.bytes=SIZE"


class Flood:
    """Publishes numbered pictures at QoS 1 as fast as it can, and repeats what is not acknowledged."""

    def __init__(self, node):
        self.node = node
        self.acknowledged = 0
        self.client = None
        self.ended = threading.Event()
        self.thread = threading.Thread(target=self.run, daemon=True)

    def __enter__(self):
        self.thread.start()
        return self

    def __exit__(self, *_):
        self.ended.set()
        with suppress(OSError, AttributeError):
            self.client.socket.shutdown(socket.SHUT_RDWR)
        self.thread.join(LIMIT_S)

    def run(self):
        while not self.ended.wait(0.05):
            with suppress(AssertionError, OSError), connect(self.node, "camera") as self.client:
                while not self.ended.is_set():
                    self.publish_window()

    def publish_window(self):
        for index in range(WINDOW):
            payload = b"%08d" % (self.acknowledged + index) + PICTURE
            self.client.send(self.client.publish_packet("camera/1", payload, number=index + 1))
        for index in range(WINDOW):
            self.client.expect_answers(PUBACK, [index + 1])
            self.acknowledged += 1

    def wait_for_more(self, mib):
        wanted = self.acknowledged + mib * MIB // len(PICTURE)
        until(lambda: self.acknowledged >= wanted, lambda: f"{wanted} pictures, not {self.acknowledged}", LIMIT_S)


@pytest.fixture
def volume(tmp_path):
    """A disk of 200 MiB, which is nearly full when a quarter is free."""
    if why := disk.unavailable():
        pytest.skip(why)
    with closing(disk.Disk(tmp_path, size=200 * MIB)) as small:
        yield small


@pytest.fixture
def node(tmp_path, volume):
    broker = Broker(tmp_path / "node")
    broker.disk, broker.data_dir = volume, volume.root / "data"
    try:
        yield broker.start()
    finally:
        broker.kill()


@pytest.fixture
def cluster(tmp_path, volume):
    """Three nodes, of which the third has the small disk."""
    cluster = Cluster(tmp_path / "cluster", 3, {"leader.imbalance.check.interval.seconds": 1})
    cluster.nodes[3].data_dir = volume.root / "data"
    try:
        yield cluster.start()
    finally:
        cluster.kill()


def connect(node, client_id):
    return closing(PacketClient(node.mqtt_addresses()[0], client_id))


def publish(node, topic, payload, **options):
    with connect(node, "device") as device:
        assert device.publish(topic, payload, **options) == 0


def is_answered(client, topic, payload):
    """Publishes, and returns whether the acknowledgement comes within two seconds."""
    client.send(client.publish_packet(topic, payload))
    if not select.select([client.socket], [], [], 2)[0]:
        return False
    client.expect_answers(PUBACK, [1])
    return True


def is_held(node):
    return any(COMMAND in advisory["text"] for advisory in node.status()["advisories"])


def wait_until_held(node, leader):
    """Waits until the disk of `node` makes the publishers wait at `leader`."""
    until(lambda: is_held(node), "the topic is held", LIMIT_S, every_s=0.1)
    before = leader.metric(REJECTED, reason="no_space")
    until(lambda: leader.metric(REJECTED, reason="no_space") > before, "a publish waits", LIMIT_S, every_s=0.1)


def stored_numbers(target):
    """The numbers of the stored pictures, without the repeats of QoS 1."""
    return list(dict.fromkeys(int(record[-1][:8]) for record in records(target, "camera")))


def assert_nothing_lost(target, flood):
    acknowledged = flood.acknowledged
    assert stored_numbers(target)[:acknowledged] == list(range(acknowledged))


def assert_never_full(node):
    assert "rejecting appends" not in node.log_path.read_text()


def limit(node):
    CommandLine(node).run("topic", "alter", "camera", "retention.bytes=10MB", "--yes")


def test_a_flood_waits_and_loses_nothing_until_its_topic_is_limited(node):
    with Flood(node) as flood:
        wait_until_held(node, node)

        publish(node, "valves/1", b"close", retain=True)
        assert [record[-1] for record in records(node, "valves")] == [b"close"]
        assert flood.acknowledged * len(PICTURE) > shutil.disk_usage(node.data_dir).total // 2
        assert_nothing_lost(node, flood)

        health = Api(node).get("/cluster/health")
        assert health["verdict"] == "degraded"
        assert [reason for reason in health["reasons"] if COMMAND in reason]
        assert COMMAND in node.log_path.read_text()
        assert node.metric("mainstem_log_out_of_space", topic="camera") == 1
        assert_never_full(node)

        limit(node)
        # The disk had less room than this.
        flood.wait_for_more(80)

    assert not is_held(node)
    assert node.metric("mainstem_log_out_of_space", topic="camera") == 0
    assert node.metric(DELETED) == 0


def test_the_share_removes_only_qos_0_messages(node):
    acknowledged = [b"%08d" % number + PICTURE for number in range(48 * MIB // len(PICTURE))]
    with connect(node, "camera") as camera:
        for number, payload in enumerate(acknowledged):
            if number < 40:
                camera.publish("camera/preview", PICTURE, qos=0)
            assert camera.publish("camera/1", payload) == 0

    until(lambda: node.metric(DELETED) >= 40 * len(PICTURE), "the share removes the previews", LIMIT_S)
    assert [record[-1] for record in records(node, "camera")] == acknowledged


def test_the_share_moves_no_logs_start(node):
    with connect(node, "camera") as camera:
        for _ in range(60 * MIB // len(PICTURE)):
            camera.publish("camera/preview", PICTURE, qos=0)
        assert camera.publish("camera/event", b"door") == 0

    until(lambda: node.metric(DELETED) >= 20 * MIB, "the share removes the previews", LIMIT_S)
    assert Api(node).get("/topics/partitions", name="camera")["items"][0]["start_offset"] == 0
    assert records(node, "camera")[-1][-1] == b"door"


def test_quiet_clients_go_on_until_half_of_the_free_space_is_used(node):
    with Flood(node) as flood, connect(node, "meter") as meter:
        wait_until_held(node, node)
        for qos in (1, 2, 1):
            assert meter.publish("camera/meter", b"%08d" % 0, qos=qos, retain=qos == 2) == 0

        acknowledged = flood.acknowledged
        with disk.filled(node, 20 * MIB):
            until(lambda: not is_answered(meter, "camera/meter", b"%08d" % 0), "the meter waits", LIMIT_S, every_s=0.3)
        assert is_held(node) and flood.acknowledged == acknowledged
        assert_never_full(node)


def test_a_link_that_carries_a_flood_still_delivers_its_quiet_topics(node, make_broker):
    site = make_broker("flood-site")
    with Flood(node):
        wait_until_held(node, node)
        CommandLine(site).run("link", "add", "up", "--url", f"mqtt://{node.host}:{node.mqtt_port}", "--out", "camera/#")
        for number in range(10):
            publish(site, "camera/2", b"%08d" % 0 + PICTURE)
            publish(site, "camera/meter", b"reading %d" % number)

        def readings():
            return [record[-1] for record in records(node, "camera") if record[-1].startswith(b"reading")]

        until(lambda: b"reading 9" in readings(), "the readings arrive", LIMIT_S, every_s=1)
        assert list(dict.fromkeys(readings())) == [b"reading %d" % number for number in range(10)]
    site.stop()


def test_retained_publishes_wait_too_and_resume_when_the_disk_has_room(node):
    with connect(node, "device") as device:
        for _ in range(50 * MIB // len(PICTURE)):
            assert device.publish("camera/1", PICTURE) == 0

    with connect(node, "camera") as camera:
        with disk.filled(node, 30 * MIB):
            until(lambda: is_held(node), "the topic is held", LIMIT_S)
            camera.send(camera.publish_packet("camera/state", PICTURE, retain=True))
            wait_until_held(node, node)
        camera.expect_answers(PUBACK, [1])


def test_publishers_that_wait_give_their_memory_to_those_of_other_topics(node):
    node.stop()
    node.settings["mainstem.memory.bytes"] = 16 * MIB
    node.start()
    with connect(node, "device") as device:
        for _ in range(50 * MIB // len(PICTURE)):
            assert device.publish("camera/1", PICTURE) == 0
    publish(node, "reports/1", b"creates the topic")

    with disk.filled(node, 30 * MIB), ExitStack() as stack, ThreadPoolExecutor(40) as pool:
        until(lambda: is_held(node), "the topic is held", LIMIT_S)
        cameras = [stack.enter_context(connect(node, f"camera-{number}")) for number in range(40)]
        for camera in cameras:
            pool.submit(camera.send, camera.publish_packet("camera/1", PICTURE))
        until(lambda: node.metric(REJECTED, reason="no_space") >= 5, "the pictures fill the memory", LIMIT_S)

        publish(node, "reports/1", bytes(100_000))
        # A publish that keeps its memory is tried 20 times.
        assert node.metric(REJECTED, reason="no_space") < 10 * len(cameras)


def test_a_topic_within_the_share_is_not_held_on_a_nearly_full_disk(node):
    with disk.filled(node, 40 * MIB), Flood(node) as flood:
        flood.wait_for_more(8)
        assert not is_held(node)


def test_a_followers_disk_holds_the_flood_at_the_leader(cluster):
    leader, follower = cluster.nodes[1], cluster.nodes[3]
    publish(leader, "camera/1", b"%08d" % 0)
    cluster.replicas["camera"] = 3
    cluster.wait_whole("camera")
    CommandLine(leader).run("topic", "reassign", "camera", "--partition", 0, "--replicas", "1,2,3")
    until(lambda: cluster.led_by("camera", 1), "the first node leads", LIMIT_S, every_s=0.2)

    with Flood(cluster.nodes[2]) as flood:
        until(lambda: is_held(follower), "the topic is held", LIMIT_S, every_s=0.1)
        with connect(leader, "second") as second:
            until(lambda: not is_answered(second, "camera/2", b"%08d" % 0 + PICTURE), "a publish waits", LIMIT_S)

        assert not is_held(leader)
        publish(leader, "valves/1", b"close")
        for entry in cluster.nodes.values():
            publish(entry, "camera/meter", b"%08d" % 0)
        assert_nothing_lost(cluster, flood)
        assert sorted(cluster.topic("camera")[0].isrs) == [1, 2, 3]
        reasons = Api(leader).get("/cluster/health")["reasons"]
        assert [reason for reason in reasons if reason.startswith("Node 3") and COMMAND in reason]
        assert_never_full(follower)

        # The leader's segments are larger than the follower's whole disk.
        limit(leader)
        flood.wait_for_more(200)
        assert_never_full(follower)
