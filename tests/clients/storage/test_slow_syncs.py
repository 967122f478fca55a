"""A node explains slow syncs in its log, and overlaps them safely. The benchmarks' slow.c makes the syncs slow."""

import re
import time
from unittest.mock import patch

import pytest

from bench.standard.imitation import Imitation
from harness.cluster_drill import ClusterDrill
from harness.device import Device
from harness.wait import until

SYNC_MS = 5
LINE = re.compile(r"acknowledgements wait for slow disk syncs.*mainstem\.flush=os.*power cut.*mean_sync_ms=([\d.]+)")
# Two of the node's checks, with enough syncs for a verdict.
CHECKS_S, MESSAGES_MIN = 11, 200
POWER_CUTS = 3


@pytest.fixture
def slow_disk(tmp_path_factory):
    imitation = Imitation(tmp_path_factory.mktemp("slow-disk"), SYNC_MS)
    with patch.dict("os.environ", imitation.environment):
        yield


def publish_through_two_checks(device):
    end, count = time.monotonic() + CHECKS_S, 0
    while time.monotonic() < end or count < MESSAGES_MIN:
        assert device.publish("readings/1", b"21.5") == 0
        count += 1


def logged_sync_times(node):
    return [float(milliseconds) for milliseconds in LINE.findall(node.log_path.read_text())]


def test_slow_syncs_before_acknowledgements_are_explained_once(make_broker, slow_disk):
    node = make_broker("slow-syncs")
    device = Device(node).start()

    def is_logged():
        assert device.publish("readings/1", b"21.5") == 0
        return logged_sync_times(node)

    until(is_logged, "the line is logged", limit_s=120, every_s=0)
    publish_through_two_checks(device)
    device.stop()
    node.stop()

    (sync_ms,) = logged_sync_times(node)
    assert sync_ms >= SYNC_MS


def test_slow_syncs_in_the_background_are_not_mentioned(make_cluster, end_cluster, slow_disk):
    """Under `interval`, replicas sync in the background, while their acknowledgements wait for each other."""
    settings = {"mainstem.flush": "interval", "mainstem.flush.interval.ms": "10"}
    cluster = make_cluster("slow-background-syncs", 3, settings)
    nodes = list(cluster.nodes.values())
    device = Device(nodes[0]).start()

    publish_through_two_checks(device)
    device.stop()

    for node in nodes:
        assert node.metric("mainstem_log_journal_seconds_count") + node.metric("mainstem_log_sync_seconds_count") > 0
    assert [logged_sync_times(node) for node in nodes] == [[], [], []]
    end_cluster(cluster)


def count_overlapping_starts(cluster):
    return sum(node.log_path.read_text().count("journal syncs will overlap") for node in cluster.nodes.values())


@pytest.mark.long
@pytest.mark.default_timers
@pytest.mark.timeout(600)
def test_nothing_acknowledged_is_lost_when_the_power_fails_under_overlapping_syncs(
    make_cluster, end_cluster, slow_disk
):
    cluster = make_cluster("power-overlap", 3, disks=True)
    drill = ClusterDrill(cluster)
    try:
        for _ in range(POWER_CUTS):
            overlapping = count_overlapping_starts(cluster)
            cluster.cut_power(cluster.nodes.values())
            cluster.heal()
            drill.wait_whole()
            drill.wait_flowing()
        print(drill.finish(), flush=True)
    finally:
        drill.close()

    # A start on a busy machine may decide against the overlap.
    print(f"{overlapping} cuts have met a node whose syncs overlap")
    assert overlapping > 0
    end_cluster(cluster)
