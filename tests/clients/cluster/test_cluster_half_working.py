"""A node half works under load: it is sidelined, the cluster says why, and nothing acknowledged is lost.

The times are printed, and never judged here.
"""

import time
from contextlib import contextmanager

import pytest

from harness import operations as ops
from harness.api import Api
from harness.cluster_drill import EVENTS
from harness.operations import LIMIT_S
from harness.wait import let_pass, until
from storage.test_failed_fsync import tampered

pytestmark = [pytest.mark.long, pytest.mark.timeout(600), pytest.mark.default_timers]

# Traffic goes on for so long after the fail-over, so that a late pause would show.
HELD_S = 10.0


@contextmanager
def cut(cluster, one, other):
    cluster.network.separate([one], [other])
    try:
        yield
    finally:
        cluster.network.heal_all()


@contextmanager
def closed_peer_port(cluster, node):
    cluster.network.close_port(node, cluster.nodes[node].ports["cluster"])
    try:
        yield
    finally:
        cluster.network.heal_all()


def slow_disk(cluster, node):
    return tampered(cluster.nodes[node], "fsync,fdatasync,pwrite64,pwritev,pwritev2", "delay_enter=500000")


def endure(drill, fault, victim, reason, evidence):
    """Holds the fault until the victim is sidelined and the others serve, and then waits for its return."""
    cluster = drill.cluster
    controller = cluster.nodes[cluster.controller()]
    drill.wait_whole()

    def reasons():
        return Api(controller).get("/cluster/health")["reasons"]

    with fault:
        began = time.monotonic()
        until(lambda: "node is sidelined" in controller.log_path.read_text(), drill.describe, LIMIT_S)
        print(f"{reason}: sidelined after {time.monotonic() - began:.1f} s")
        until(lambda: not cluster.led_by(EVENTS, victim), "others lead", LIMIT_S)
        let_pass(HELD_S, "the fault lasts")
        ended = time.monotonic()
        until(lambda: set(drill.java.first_after(ended)) == set(cluster.topic(EVENTS)), drill.describe, LIMIT_S)
        until(lambda: all(load.times[-1][0] > ended for load in drill.mqtt), drill.describe, LIMIT_S)
        times = {load.name: load.times for load in drill.mqtt}
        times["java"] = [(ack.sent_at, ack.acked_at) for ack in drill.java.acks]
        for name, pairs in times.items():
            longest = max(acked - sent for sent, acked in pairs if acked > began)
            print(f"{reason}: {name} waited for at most {longest:.1f} s")
        assert any(text.startswith(f"Node {victim} is sidelined: {evidence}") for text in reasons()), reasons()
        assert controller.metric("mainstem_cluster_sidelined", node=str(victim), reason=reason) == 1
        assert controller.metric("mainstem_cluster_sidelined") == 1
        assert reason == "slow_disk" or not cluster.nodes[victim].ready()
    until(lambda: not reasons(), lambda: f"the node returns: {reasons()}", 2 * LIMIT_S, every_s=1)


def test_one_of_two_nodes_that_lose_each_other_is_sidelined(make_cluster, end_cluster):
    cluster = make_cluster("half-cut", 3, isolated=True)
    with ops.under_load(cluster) as drill:
        other, victim = sorted(set(cluster.nodes) - {cluster.controller()})
        endure(drill, cut(cluster, victim, other), victim, "cut", f"work is stuck between it and node {other}")
    end_cluster(cluster)


def test_the_other_nodes_serve_if_a_firewall_closes_the_controllers_port(make_cluster, end_cluster):
    cluster = make_cluster("half-port", 3, isolated=True)
    with ops.under_load(cluster) as drill:
        victim = cluster.controller()
        others = [node for number, node in cluster.nodes.items() if number != victim]
        partitions = len(cluster.topic(EVENTS))
        drill.wait_whole()

        with closed_peer_port(cluster, victim):
            until(lambda: not cluster.nodes[victim].ready(), "the former controller sends its clients away", LIMIT_S)
            until(lambda: all(node.ready() for node in others), "the others are ready", LIMIT_S)
            since = time.monotonic()
            until(lambda: all(load.times[-1][0] > since for load in drill.mqtt), drill.describe, LIMIT_S)
            until(lambda: len(drill.java.first_after(since)) == partitions, drill.describe, LIMIT_S)
        assert "giving up the metadata leadership" in cluster.nodes[victim].log_path.read_text()
        until(lambda: not Api(others[0]).get("/cluster/health")["reasons"], "the node returns", 2 * LIMIT_S, every_s=1)
    end_cluster(cluster)


def test_a_node_with_a_slow_disk_is_sidelined(make_cluster, end_cluster):
    # The network is not used, but the cluster is skipped without root, which strace needs too.
    cluster = make_cluster("half-slow", 3, isolated=True)
    with ops.under_load(cluster) as drill:
        victim = min(set(cluster.nodes) - {cluster.controller()})
        endure(drill, slow_disk(cluster, victim), victim, "slow_disk", "its synced writes take")
    end_cluster(cluster)
