"""A broker whose disk is full or stalled says so, hands over its partitions, and returns by itself."""

import shutil
from contextlib import contextmanager

import pytest
from confluent_kafka.admin import NewTopic

from harness import disk
from harness.disk import filled
from harness.tier import consume, numbered, produce
from harness.tier_objects import admin_of
from harness.wait import until

pytestmark = pytest.mark.default_timers

LIMIT_S = 90
MIB = 1 << 20
SETTINGS = {"leader.imbalance.check.interval.seconds": 1, "mainstem.journal.bytes": 0}
FLUSHED = {"min.insync.replicas": "2", "mainstem.flush": "always"}


@pytest.fixture(scope="module")
def cluster(request, make_cluster):
    cluster = make_cluster("disk-faults", 3, SETTINGS, disks=True)
    yield cluster
    cluster.stop()
    request.session.clusters.remove(cluster)


@contextmanager
def frozen(node):
    disk.run("fsfreeze", "--freeze", str(node.disk.root))
    try:
        yield
    finally:
        disk.run("fsfreeze", "--unfreeze", str(node.disk.root))


def wait_fault(node, fault):
    until(lambda: node.metric("mainstem_log_disk_fault", fault=fault) == 1, f"the disk is {fault}", LIMIT_S)
    assert any(line.startswith(f"disk: {fault}") for line in node.status()["degraded"])


def wait_returned(cluster, node, topic):
    until(lambda: node.status()["degraded"] == [], "the fault ends", LIMIT_S)
    cluster.wait_whole(topic, LIMIT_S)
    until(lambda: cluster.led_by(topic, node.number), "it leads again", LIMIT_S, every_s=0.2)


def write_and_read(cluster, topic, round_number):
    for partition in range(3):
        produce(cluster, topic, numbered(5, 5 * round_number), partition)
        count = 5 * (round_number + 1)
        assert consume(cluster, topic, count, partition=partition) == numbered(count)


def test_a_broker_with_a_full_disk_hands_over_and_returns(cluster):
    node = cluster.nodes[1]
    cluster.create_topic("shared", 3, config=FLUSHED)
    cluster.create_topic("alone", 3, replicas=1)
    for topic in ("shared", "alone"):
        write_and_read(cluster, topic, 0)
        until(lambda topic=topic: cluster.led_by(topic, 1), "it leads", LIMIT_S, every_s=0.2)
    with filled(node, 40 * MIB):
        wait_fault(node, "full")
        for topic in ("shared", "alone"):
            write_and_read(cluster, topic, 1)
            until(lambda topic=topic: not cluster.led_by(topic, 1), "others lead", LIMIT_S, every_s=0.2)
        cluster.create_topic("new", 6, replicas=2)
        assert all(1 not in partition.replicas for partition in cluster.topic("new").values())
    wait_returned(cluster, node, "shared")
    write_and_read(cluster, "shared", 2)


@pytest.mark.long
def test_a_broker_without_inodes_hands_over_and_creates_its_partition_later(make_cluster, end_cluster):
    if why := disk.unavailable():
        pytest.skip(why)
    cluster = make_cluster("inodes", 3, SETTINGS)
    node = cluster.nodes[1]
    node.disk = disk.Disk(node.directory, inodes=1024)
    node.stop()
    shutil.move(node.data_dir / "log", node.disk.root)
    (node.data_dir / "log").symlink_to(node.disk.root / "log")
    node.start()
    cluster.wait_formed()
    cluster.create_topic("shared", 3, config=FLUSHED)
    write_and_read(cluster, "shared", 0)
    until(lambda: cluster.led_by("shared", 1), "it leads", LIMIT_S, every_s=0.2)
    ballast = node.disk.root / "ballast"
    ballast.mkdir()
    disk.use_up_inodes(ballast)
    admin = admin_of(cluster.nodes[2])
    # Many partitions, since a roll in the background may free a few inodes.
    admin.create_topics([NewTopic("alone", 16, replica_assignment=[[1]] * 16)])["alone"].result(LIMIT_S)
    wait_fault(node, "full")
    until(lambda: not cluster.led_by("shared", 1), "others lead", LIMIT_S, every_s=0.2)
    write_and_read(cluster, "shared", 1)
    shutil.rmtree(ballast)
    wait_returned(cluster, node, "shared")
    write_and_read(cluster, "alone", 0)
    end_cluster(cluster)


@pytest.mark.long
def test_a_broker_with_a_stalled_disk_hands_over_and_returns(cluster):
    # The controller would lose its office, and be fenced for that.
    node = cluster.nodes[2 if cluster.controller() == 3 else 3]
    cluster.create_topic("stalling", 3, config=FLUSHED)
    write_and_read(cluster, "stalling", 0)
    led = until(lambda: cluster.led_by("stalling", node.number), "it leads", LIMIT_S, every_s=0.2)[0]
    with frozen(node):
        produce(cluster, "stalling", numbered(5, 5), led)
        wait_fault(node, "stalled")
        until(lambda: not node.ready(), "it is not ready", LIMIT_S)
    wait_returned(cluster, node, "stalling")
    assert consume(cluster, "stalling", 10, partition=led) == numbered(10)


@pytest.mark.long
def test_a_spare_broker_replaces_a_stalled_leader_and_a_stalled_follower_of_two_replicas(cluster):
    node = cluster.nodes[2 if cluster.controller() == 3 else 3]
    cluster.create_topic("pairs", 3, replicas=2, config=FLUSHED)
    write_and_read(cluster, "pairs", 0)
    until(lambda: cluster.led_by("pairs", node.number), "it leads", LIMIT_S, every_s=0.2)
    with frozen(node):
        for partition in range(3):
            produce(cluster, "pairs", numbered(5, 5), partition)
    wait_returned(cluster, node, "pairs")
    write_and_read(cluster, "pairs", 2)


@pytest.mark.long
@pytest.mark.parametrize("is_controller", [False, True])
def test_a_broker_whose_metadata_disk_alone_stalls_hands_over_and_returns(make_cluster, end_cluster, is_controller):
    if why := disk.unavailable():
        pytest.skip(why)
    cluster = make_cluster(f"metadata-disks-{is_controller}", 3, {**SETTINGS, "mainstem.disk.stall.ms": 4000})
    for node in cluster.nodes.values():
        node.disk = disk.Disk(node.directory)
        node.stop()
        shutil.move(node.data_dir / "metadata", node.disk.root)
        (node.data_dir / "metadata").symlink_to(node.disk.root / "metadata")
        node.start()
    cluster.wait_formed()
    cluster.create_topic("t", 3, config=FLUSHED)
    write_and_read(cluster, "t", 0)
    controller = cluster.controller()
    node = cluster.nodes[controller if is_controller else controller % 3 + 1]
    other = cluster.nodes[node.number % 3 + 1]
    with frozen(node):
        # Any change of the metadata, whatever its outcome.
        admin = admin_of(other)
        admin.create_topics([NewTopic("new", 1, 1)])
        wait_fault(node, "stalled")
        until(lambda: not node.ready(), "it is not ready", LIMIT_S)
        write_and_read(cluster, "t", 1)
        until(lambda: not cluster.led_by("t", node.number), "it leads nothing", LIMIT_S, every_s=0.2)
    wait_returned(cluster, node, "t")
    write_and_read(cluster, "t", 2)
    end_cluster(cluster)


def test_new_segments_avoid_a_broker_that_is_short_of_space(cluster):
    def is_on_second(topic):
        return any(2 in partition.replicas for partition in cluster.topic(topic).values())

    cluster.create_topic("before", 3, replicas=2)
    until(lambda: is_on_second("before"), "it has its share", LIMIT_S, every_s=0.2)
    with filled(cluster.nodes[2], 400 * MIB):
        until(lambda: not is_on_second("before"), "balancing moves its replicas", LIMIT_S, every_s=0.2)
        cluster.create_topic("after", 6, replicas=2)
        assert not is_on_second("after")
        assert cluster.nodes[2].status()["degraded"] == []
    until(lambda: is_on_second("after"), "it gets replicas again", LIMIT_S, every_s=0.2)
