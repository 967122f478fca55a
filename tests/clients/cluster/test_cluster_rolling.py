"""A rolling restart and a rolling upgrade under load. The pauses are printed, and not checked."""

import itertools
import time

import pytest

from harness import operations as ops
from harness.cluster import SECRET, Cluster
from harness.wait import until
from released import LATEST_LEVEL
from upgrades.test_upgrade import level_of, released, run_release  # noqa: F401

pytestmark = [pytest.mark.timeout(1200), pytest.mark.default_timers]


def roll(cluster, *rounds):
    """Restarts each node with SIGTERM in each round. A round is a function that prepares the stopped node."""
    with ops.under_load(cluster) as drill:
        for prepare, node in itertools.product(rounds, cluster.brokers()):
            start = time.monotonic()
            node.stop()
            prepare(node)
            node.start()
            drill.wait_whole()
            drill.wait_flowing()
            print(f"longest pauses at node {node.number}: {drill.pauses(start, time.monotonic())}", flush=True)
        drill.wait_balanced()
    for node in cluster.brokers():
        assert "node is sidelined" not in node.log_path.read_text()


@pytest.mark.long
def test_a_rolling_restart_loses_nothing_and_ends_balanced(make_cluster, end_cluster):
    cluster = make_cluster("rolling-restart", 3, ops.BALANCE_SOON)
    roll(cluster, lambda node: None)
    end_cluster(cluster)


@pytest.mark.chaos
def test_a_rolling_upgrade_loses_nothing_and_ends_balanced(request, released, end_cluster):  # noqa: F811
    cluster = Cluster(request.session.directory / f"rolling-{request.node.callspec.id}", 3, {"cluster.secret": SECRET})
    request.session.clusters.append(cluster)
    for node in cluster.brokers():
        run_release(node, released)
    cluster.start()

    def upgrade(node):
        del node.command
        node.settings.update(ops.BALANCE_SOON)

    roll(cluster, upgrade)
    latest = {str(LATEST_LEVEL)}
    until(lambda: {level_of(node) for node in cluster.brokers()} == latest, "the latest level", ops.LIMIT_S)
    end_cluster(cluster)
