"""The power of all nodes fails at once, under load: at the default settings, all that was acknowledged is there.

Of one node that loses its power, and of the last replica in sync, chaos runs tell (`test_cluster_chaos.py`).
"""

import pytest

from harness.cluster_drill import ClusterDrill

pytestmark = pytest.mark.default_timers

CUTS = 3


@pytest.mark.long
@pytest.mark.timeout(600)
def test_nothing_acknowledged_is_lost_when_the_power_of_all_nodes_fails(make_cluster, end_cluster):
    cluster = make_cluster("power", 3, disks=True)
    drill = ClusterDrill(cluster)
    try:
        for _ in range(CUTS):
            cluster.cut_power(cluster.nodes.values())
            cluster.heal()
            drill.wait_whole()
            drill.wait_flowing()
        print(drill.finish(), flush=True)
    finally:
        drill.close()
    end_cluster(cluster)
