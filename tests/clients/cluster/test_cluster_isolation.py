"""A node that has lost the cluster sends its clients away; one that has lost only the quorum does not."""

import os
import time

import pytest

from harness import operations as ops
from harness.cluster_drill import EVENTS
from harness.operations import LIMIT_S
from harness.wait import let_pass, until

pytestmark = pytest.mark.default_timers

# The least length of the isolation. It lasts at least until all clients have resumed.
ISOLATION_S = float(os.environ.get("BROKER_ISOLATION_S") or 0)


@pytest.mark.chaos
@pytest.mark.timeout(400)
def test_clients_of_an_isolated_leader_resume_elsewhere(make_cluster, end_cluster):
    cluster = make_cluster("isolation", 3, isolated=True)
    # The MQTT clients of the drill connect to the first node.
    node = cluster.nodes[1]
    with ops.under_load(cluster) as drill:
        led = set(cluster.led_by(EVENTS, 1))
        assert led and all(load.client.host == node.host for load in drill.mqtt)
        cluster.network.isolate(1, clients=False)
        moment = time.monotonic()

        def resumed():
            drill.check_errors()
            java = drill.java.first_after(moment)
            times = {"java": max(java[partition] for partition in led) if led <= java.keys() else None}
            for load in drill.mqtt:
                times[load.name] = next((acked - moment for sent, acked in load.times if sent > moment), None)
            return None not in times.values() and times

        times = until(resumed, drill.describe, LIMIT_S, every_s=0.2)
        print("resumed after", ", ".join(f"{name} {seconds:.2f} s" for name, seconds in times.items()))
        until(lambda: node.get("/readyz")[0] == 503, "the isolated node is not ready", LIMIT_S)
        assert cluster.nodes[2].ready() and cluster.nodes[3].ready()
        let_pass(max(0.0, moment + ISOLATION_S - time.monotonic()), "the isolation lasts")
        cluster.heal()
    end_cluster(cluster)


@pytest.mark.long
def test_losing_the_quorum_alone_stops_neither_writes_nor_readiness(make_cluster, end_cluster):
    cluster = make_cluster("isolation-quorum", 1, {"process.roles": "controller"})
    brokers = [cluster.add({"process.roles": "broker"}).start() for _ in range(2)]
    cluster.wait_formed()
    cluster.create_topic("t", 1, 2, {"min.insync.replicas": "2"})
    cluster.wait_whole("t")
    ops.write_history(cluster, "t", range(10))
    cluster.nodes[1].kill()
    let_pass(4.0, "longer than a broker's session")
    # A producer id needs the quorum if the broker that is asked has no block of ids yet.
    ops.write_history(cluster, "t", range(10, 20), idempotent=False)
    assert all(node.ready() for node in brokers)
    ops.check_history(cluster, "t", range(20))
    cluster.heal()
    end_cluster(cluster)
