"""A node fails under load: nothing acknowledged is lost, doubled or reordered, no client gives up.

The times are printed, and never judged here: docs/internals/chaos.md says what they should be.
"""

import contextlib
import os
import random

import pytest

from harness.cluster_drill import EVENTS, GROUP, PROBED, REPLICAS, ClusterDrill
from harness.wait import let_pass

pytestmark = pytest.mark.default_timers

# Longer than a broker's session.
STOP_S = 6.0
# Of ten kills so many hit the node that also leads the metadata and coordinates the group.
KILLS, KILLS_OF_THE_CONTROLLER = 10, 3
MOVES_MAX = 50
STOPS = ISOLATIONS = 5
# So many more of both last for LONGER_S after others lead.
LONGER, LONGER_S = 2, 6.0


@contextlib.contextmanager
def drilled(make_cluster, name, isolated=False, mqtt=True):
    cluster = make_cluster(name, REPLICAS, isolated=isolated)
    drill = ClusterDrill(cluster, mqtt=mqtt)
    try:
        yield drill
        cluster.heal()
        print(drill.finish(), flush=True)
        print(*drill.summary(), sep="\n", flush=True)
    finally:
        drill.close()


def a_leader(drill, draw):
    """A node that leads something of what is sent all the time, and of what new clients write."""
    leaders = (
        {partition.leader for partition in drill.cluster.topic(topic).values()} for topic in (EVENTS, PROBED)
    )
    return draw.choice(sorted(set(drill.cluster.nodes).intersection(*leaders)))


def leads_all(drill, draw):
    """The node that leads the metadata and coordinates the group. Clean restarts of either make them one."""
    for _ in range(MOVES_MAX):
        drill.wait_whole()
        both = drill.cluster.controller(), drill.cluster.coordinator(GROUP)
        if both[0] == both[1]:
            return both[0]
        node = drill.cluster.nodes[draw.choice(both)]
        node.stop()
        node.start()
    raise AssertionError(f"in {MOVES_MAX} restarts the group never came to who leads the metadata")


def kill(drill, node):
    drill.wait_whole()
    drill.fail_over("kill -9", node, drill.cluster.nodes[node].kill)
    drill.cluster.nodes[node].start()


def stop(drill, node, more_s=0.0):
    drill.wait_whole()
    stopped = drill.cluster.nodes[node]
    hold(drill, ("SIGSTOP", node, more_s), stopped.pause, stopped.resume)


def isolate(drill, node, clients=True, more_s=0.0):
    drill.wait_whole()
    network = drill.cluster.network
    kind = "isolated" if clients else "isolated from nodes"
    hold(drill, (kind, node, more_s), lambda: network.isolate(node, clients), network.heal_all)


def hold(drill, fault, inject, end):
    """A fault that lasts until others lead what the node led, and `more_s` after that."""
    kind, node, more_s = fault

    def recover():
        if more_s:
            let_pass(more_s, "clients have requests under way at the node")
        end()

    drill.fail_over(f"{kind}, {more_s:.0f} s longer" if more_s else kind, node, inject, recover)


@pytest.mark.long
@pytest.mark.timeout(300)
def test_nothing_is_lost_when_the_only_node_is_killed_and_stopped(make_cluster, end_cluster):
    """The whole drill, its verdict and the planted damage, where there is nobody to fail over to."""
    cluster = make_cluster("failover-one", 1)
    drill = ClusterDrill(cluster, replicas=1, min_insync=1)
    node = cluster.nodes[1]

    def kill_and_start():
        node.kill()
        node.start()

    def stop_and_continue():
        node.pause()
        let_pass(STOP_S, "longer than a session")
        node.resume()

    try:
        drill.fail_over("kill -9", 1, kill_and_start)
        assert cluster.coordinator(GROUP) == cluster.controller() == 1
        drill.fail_over("SIGSTOP", 1, stop_and_continue)
        print(drill.finish(), flush=True)
    finally:
        drill.close()
    end_cluster(cluster)


@pytest.mark.chaos
@pytest.mark.timeout(300)
@pytest.mark.parametrize("mqtt", [False, True], ids=["kafka", "mqtt"])
def test_nothing_is_lost_when_leaders_are_killed_and_stopped(make_cluster, end_cluster, mqtt):
    with drilled(make_cluster, f"failover-{mqtt}", mqtt=mqtt) as drill:
        draw = random.Random(1)
        kill(drill, a_leader(drill, draw))
        kill(drill, drill.cluster.controller())
        stop(drill, a_leader(drill, draw))
    end_cluster(drill.cluster)


@pytest.mark.chaos
@pytest.mark.timeout(300)
def test_nothing_is_lost_when_a_leader_is_isolated(make_cluster, end_cluster):
    with drilled(make_cluster, "failover-isolated", isolated=True) as drill:
        draw = random.Random(2)
        isolate(drill, a_leader(drill, draw))
        isolate(drill, a_leader(drill, draw), clients=False)
    end_cluster(drill.cluster)


@pytest.mark.chaos
@pytest.mark.timeout(3600)
def test_nothing_is_lost_in_twenty_fail_overs(make_cluster, end_cluster):
    """The figures of docs/reference/failures.md."""
    seed = int(os.environ.get("BROKER_SEED") or random.SystemRandom().randrange(1 << 32))
    print(f"seed {seed}: repeat with BROKER_SEED={seed}", flush=True)
    draw = random.Random(seed)
    with drilled(make_cluster, "failover-long", isolated=True) as drill:
        for number in range(KILLS):
            if number < KILLS_OF_THE_CONTROLLER:
                node = leads_all(drill, draw)
                print(f"node {node} leads the metadata and coordinates the group", flush=True)
                kill(drill, node)
            else:
                kill(drill, a_leader(drill, draw))
        for number in range(STOPS + LONGER):
            stop(drill, a_leader(drill, draw), more_s=0.0 if number < STOPS else LONGER_S)
        for number in range(ISOLATIONS + LONGER):
            more_s = 0.0 if number < ISOLATIONS else LONGER_S
            isolate(drill, a_leader(drill, draw), clients=number % 2 == 0, more_s=more_s)
    end_cluster(drill.cluster)
