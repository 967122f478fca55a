"""A difference between nodes stalls no upgrade from 0.5.0, whichever node and command line a script asks."""

import subprocess

import pytest

from harness.api import Api
from harness.broker import binary
from harness.cluster import SECRET, Cluster
from harness.operations import at
from harness.wait import until
from released import LIMIT_S
from upgrades.test_upgrade import level_of, released, run_release  # noqa: F401

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]


@pytest.mark.parametrize("released", ["261a0db0"], indirect=True)
def test_a_difference_is_a_note_until_the_last_node_is_upgraded(request, released, end_cluster):  # noqa: F811
    cluster = Cluster(request.session.directory / "upgrade-advisories", 3, {"cluster.secret": SECRET})
    request.session.clusters.append(cluster)
    first, second, third = nodes = cluster.brokers()
    first.settings["delete.topic.enable"] = "false"
    for node in nodes:
        run_release(node, released)
    cluster.start()

    def exit_codes(*flags):
        commands = ([one, "cluster", "health", *flags, *at(node)] for one in (released, binary()) for node in nodes)
        return {subprocess.run(one, capture_output=True, timeout=LIMIT_S, check=False).returncode for one in commands}

    def upgrade(node):
        node.stop()
        del node.command
        node.start()
        until(lambda: exit_codes("--nodes") == {0}, "the next node may stop", LIMIT_S)

    upgrade(first)
    assert Api(first).get("/cluster/health") == {"verdict": "healthy", "reasons": []}

    upgrade(second)
    assert "Node 1 differs from node 2 in delete.topic.enable" in Api(first).get("/cluster/health")["notes"]
    until(lambda: exit_codes() == {0}, "the cluster is healthy", LIMIT_S)

    upgrade(third)
    until(lambda: all(int(level_of(node)) >= 6 for node in nodes), "the level rises", LIMIT_S)
    expected = ["Node 1 differs from nodes 2, 3 in delete.topic.enable"]
    until(lambda: Api(first).get("/cluster/health")["reasons"] == expected, "the only reason", LIMIT_S)
    assert exit_codes() == {3}
    until(lambda: exit_codes("--nodes") == {0}, "a rolling restart may go on", LIMIT_S)
    end_cluster(cluster)
