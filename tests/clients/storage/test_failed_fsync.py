"""A node whose fsyncs fail restarts itself once they work again. strace makes them fail."""

import os
import subprocess
import uuid
from contextlib import contextmanager, suppress
from http.client import HTTPException
from pathlib import Path

import pytest
from confluent_kafka.admin import NewTopic

from harness.systemd import notifications
from harness.tier import consume, create_topic, numbered, produce
from harness.tier_objects import admin_of
from harness.wait import until

LIMIT_S = 90
GAP = 1 << 32
FLUSHED = {"min.insync.replicas": "2", "mainstem.flush": "always"}

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="attaching strace needs root")


@contextmanager
def tampered(node, calls, how):
    """strace tampers with each of these system calls of the node."""

    def is_attached():
        assert strace.poll() is None, "strace has ended"
        with suppress(FileNotFoundError, ProcessLookupError):
            threads = Path(f"/proc/{pid}/task").glob("*/status")
            return all(f"TracerPid:\t{strace.pid}\n" in status.read_text() for status in threads)
        return False

    pid = node.process.pid
    options = ["-fqq", "-o", os.devnull, "-e", f"trace={calls}", "-e", f"inject={calls}:{how}"]
    strace = subprocess.Popen(["strace", *options, "-p", str(pid)])
    try:
        until(is_attached, "strace is attached", LIMIT_S)
        yield
    finally:
        strace.terminate()
        strace.wait(LIMIT_S)


def failing_syncs(node):
    return tampered(node, "fsync,fdatasync", "error=EIO")


def wait_failed(node):
    until(lambda: node.metric("mainstem_log_disk_fault", fault="failed") == 1, "the disk has failed", LIMIT_S)
    until(lambda: "the disk still does not work" in node.log_path.read_text(), "a probe fails", LIMIT_S)
    assert not node.ready()


def wait_restarted(node):
    def is_back():
        node.assert_alive()
        with suppress(OSError, HTTPException):
            return node.metric("mainstem_process_disk_restarts") == 1 and node.ready()
        return False

    until(is_back, "the node has restarted itself", LIMIT_S, every_s=0.2)


def test_a_single_node_returns_and_does_not_vouch_for_unsynced_records(make_broker):
    node = make_broker("failed-fsync", restartable=True)
    create_topic(node, "t", config={"mainstem.flush": "interval"})
    produce(node, "t", numbered(5))
    with failing_syncs(node):
        # The sync of the first records may fail too, and then this one is rejected.
        with suppress(AssertionError):
            produce(node, "t", numbered(1, 5), **{"enable.idempotence": False, "message.timeout.ms": 5000})
        wait_failed(node)
    wait_restarted(node)
    produce(node, "t", [b"after"])
    assert consume(node, "t", 5) == numbered(5)
    assert consume(node, "t", 1, GAP) == [b"after"]
    node.stop()
    node.verify()


@pytest.fixture
def systemd():
    with notifications(f"@{uuid.uuid4()}") as heard:
        yield heard


def test_a_single_node_returns_after_its_metadata_store_has_failed_and_tells_systemd(make_broker, systemd):
    node = make_broker("failed-metadata", restartable=True)
    until(lambda: "READY=1" in systemd.lines(), systemd.lines)
    create_topic(node, "t", config={})
    produce(node, "t", numbered(5))
    with failing_syncs(node):
        admin = admin_of(node)
        admin.create_topics([NewTopic("unknown-outcome", 1, 1)])
        wait_failed(node)
    wait_restarted(node)
    until(lambda: systemd.lines().count("READY=1") == 2, systemd.lines)
    assert "STOPPING=1" not in systemd.lines()
    create_topic(node, "after", config={})
    produce(node, "t", numbered(5, 5))
    assert consume(node, "t", 10) == numbered(10)
    node.stop()


@pytest.mark.long
def test_a_leader_whose_fsyncs_fail_hands_over_and_leads_again(make_cluster, end_cluster):
    cluster = make_cluster("failed-fsync-cluster", 3, {"leader.imbalance.check.interval.seconds": 1})
    cluster.create_topic("t", 1, config=FLUSHED)
    produce(cluster, "t", numbered(5))
    node = cluster.nodes[cluster.topic("t")[0].leader]
    with failing_syncs(node):
        produce(cluster, "t", numbered(5, 5))
        wait_failed(node)
    wait_restarted(node)
    cluster.wait_whole("t", LIMIT_S)
    until(lambda: cluster.led_by("t", node.number), "it leads again", LIMIT_S, every_s=0.2)
    produce(cluster, "t", numbered(5, 10))
    assert consume(cluster, "t", 15) == numbered(15)
    end_cluster(cluster)
