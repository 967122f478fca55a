"""A node serves only from the feature level of the last release on. Older data opens after a stop of all nodes."""

import pytest

from harness.broker import Broker
from harness.cluster import SECRET, Cluster
from harness.gateways import Gateways
from harness.wait import let_pass, until
from released import FLOOR_LEVEL, LAST_RELEASE, LATEST_LEVEL, LIMIT_S, RELEASES
from released.contents import unpack
from released.deployment import Deployment
from released.write_low_levels import SHARES
from upgrades.test_downgrade import run_held
from upgrades.test_released_data import UNBALANCED, resume_shares
from upgrades.test_upgrade import consume, level_of, produce, released  # noqa: F401

# The release whose highest level is below the floor.
OLD_RELEASE = RELEASES[-2]
OLD_LEVEL = FLOOR_LEVEL - 1


def failed_start(node):
    """Returns the end of the log of a node that must exit by itself."""
    node.launch()
    try:
        assert node.process.wait(LIMIT_S) != 0
    finally:
        node.kill()
    return node.log_tail(10)


def check_remedy(log):
    assert f"allows only level {OLD_LEVEL}" in log
    assert "upgrade every node to 0.8.0 first" in log
    assert "stop all nodes" in log


class Events:
    """A topic that gets a record in each stage, and must keep those of all stages."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.sent = []
        cluster.create_topic("events", 1)

    def add(self, stage):
        self.sent.append(stage.encode())
        produce(self.cluster, "events", self.sent[-1:])
        assert [message.value() for message in consume(self.cluster, "events", len(self.sent))] == self.sent


@pytest.fixture
def old_cluster(request, released, tmp_path):  # noqa: F811
    cluster = Cluster(tmp_path, 3, {"cluster.secret": SECRET, "cluster.tls": "prefer"})
    request.session.clusters.append(cluster)
    for node in cluster.brokers():
        run_held(node, released, OLD_LEVEL)
    yield cluster.start()
    cluster.kill()


def test_a_hold_below_the_floor_is_rejected(tmp_path):
    node = Broker(tmp_path, {"mainstem.feature.level.max": OLD_LEVEL})
    log = failed_start(node)
    assert f'mainstem.feature.level.max: invalid value "{OLD_LEVEL}": expected an integer from {FLOOR_LEVEL}' in log
    assert not node.data_dir.exists()


def test_a_shared_subscription_of_level_1_continues(tmp_path):
    contents = unpack(SHARES, tmp_path)
    with Deployment(tmp_path, contents.nodes, contents.settings | UNBALANCED) as deployment:
        deployment.start()
        resume_shares(deployment, contents)


@pytest.mark.long
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("released", [OLD_RELEASE, LAST_RELEASE], indirect=True)
def test_an_old_cluster_keeps_serving_when_it_meets_new_nodes(old_cluster, released):  # noqa: F811
    events = Events(old_cluster)
    events.add("before")

    upgraded = old_cluster.nodes[old_cluster.controller()]
    upgraded.stop()
    del upgraded.command
    check_remedy(failed_start(upgraded))
    events.add("without the upgraded node")

    blank = old_cluster.add(upgraded.settings)
    check_remedy(failed_start(blank))
    del old_cluster.nodes[blank.number]
    with Gateways(old_cluster) as gateways:
        check_remedy(failed_start(gateways.create()))

    run_held(upgraded, released, OLD_LEVEL)
    upgraded.start()
    old_cluster.wait_formed()
    old_cluster.wait_whole("events")
    events.add("with the old binary again")

    for node in old_cluster.brokers():
        status = node.cluster_status()
        assert (status["feature_level"], status["nodes"]) == (str(OLD_LEVEL), "1,2,3")


@pytest.mark.long
@pytest.mark.timeout(1200)
def test_a_new_node_hears_old_members_without_tls(request, released, tmp_path):  # noqa: F811
    cluster = Cluster(tmp_path, 3, {"cluster.secret": SECRET, "cluster.tls": "off"})
    request.session.clusters.append(cluster)
    for node in cluster.brokers():
        run_held(node, released, OLD_LEVEL)
    upgraded = cluster.start().nodes[1]

    upgraded.stop()
    del upgraded.command
    upgraded.settings = {key: value for key, value in upgraded.settings.items() if key != "cluster.tls"}
    check_remedy(failed_start(upgraded))
    cluster.kill()


@pytest.mark.long
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("released", [OLD_RELEASE], indirect=True)
def test_a_node_that_was_passed_over_serves_only_once_it_is_upgraded(old_cluster):
    first, second, late = old_cluster.brokers()
    events = Events(old_cluster)
    events.add("before")
    old_cluster.wait_whole("events")
    late.stop()
    events.add("without the late node")
    old_cluster.stop()

    for node in first, second:
        del node.command
        node.launch()
    for node in first, second:
        node.wait_ready()
    events.add("upgraded")

    late.launch()
    let_pass(10, "the old node would have started by now")
    assert not late.ready()
    # An old member stops no node of a cluster that has reached the floor.
    first.restart()
    assert first.cluster_status()["feature_level_held_by"] == str(late.number)
    events.add("beside the old node")
    assert level_of(first) == str(FLOOR_LEVEL)

    late.kill()
    del late.command
    late.start()
    old_cluster.wait_whole("events")
    until(lambda: level_of(late) == str(LATEST_LEVEL), "the latest level", LIMIT_S)
    events.add("whole")
