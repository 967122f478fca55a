"""Healthy starts and stops log no ERROR, and neither a torn write nor a blocked log stops a node."""

import fcntl
import os
import subprocess

import pytest

from harness.broker import Broker, free_ports
from harness.cluster import Cluster
from harness.start_soak import errors, load
from harness.wait import until
from released import LIMIT_S

SMALL = {"mainstem.journal.bytes": "1048576"}


@pytest.fixture
def node(tmp_path):
    node = Broker(tmp_path, SMALL, restartable=True)
    yield node
    node.kill()


def test_one_node_logs_no_error(node):
    for _ in range(2):
        load(node.start())
        node.stop()
    assert errors(node) == []


def test_a_cluster_logs_no_error_even_when_all_addresses_change(tmp_path):
    cluster = Cluster(tmp_path, 3, SMALL)
    nodes = list(cluster.nodes.values())
    try:
        cluster.start()
        cluster.create_topic("kept", 3)
        load(nodes[0])
        for node in nodes:
            node.restart()
            cluster.wait_formed()
        cluster.stop()

        for node in nodes:
            (node.ports["cluster"],) = free_ports(1)
        cluster.seeds = [node.peer_address for node in nodes]
        cluster.start()

        def moved():
            return all(seed in nodes[0].cluster_command("nodes") for seed in cluster.seeds)

        until(moved, "the quorum knows the new addresses", LIMIT_S)
        cluster.stop()
    finally:
        cluster.kill()
    assert [line for node in nodes for line in errors(node)] == []


def killed_with_zeros(node, count):
    """Creates topics, kills the node, and zeroes the end of the write-ahead log. Returns how many topics it had."""
    load(node.start())
    topics = node.status()["topics"]
    node.kill()
    with max((node.data_dir / "metadata").glob("*.log")).open("r+b") as wal:
        wal.seek(-count, os.SEEK_END)
        wal.write(bytes(count))
    return topics


def test_a_torn_unsynced_tail_of_the_metadata_does_not_prevent_the_start(node):
    # The last record is the commit index, which is not synced.
    topics = killed_with_zeros(node, 20)
    assert node.start().status()["topics"] == topics
    assert node.restart().status()["topics"] == topics


def test_damage_to_synced_metadata_prevents_the_start(node):
    killed_with_zeros(node, 2000)
    node.launch()
    assert node.process.wait(LIMIT_S) == 1
    assert "synced writes" in node.log_tail()


def test_a_log_that_nobody_reads_stops_neither_clients_nor_sigterm(node):
    unread, full = os.pipe()
    os.write(full, bytes(fcntl.fcntl(full, fcntl.F_GETPIPE_SZ)))
    try:
        node.process = subprocess.Popen(node.command(), stdout=subprocess.DEVNULL, stderr=full)
        until(node.ready, "the node is ready", LIMIT_S)
        load(node)
        node.stop()
    finally:
        os.close(unread)
        os.close(full)
