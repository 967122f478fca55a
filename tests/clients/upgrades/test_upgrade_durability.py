"""Topics from a release whose replicas synced in the background, and could acknowledge on one of three disks."""

import pytest

from harness.api import Api
from harness.cluster import SECRET, Cluster
from harness.wait import until
from upgrades.test_upgrade import consume, produce, released, run_release  # noqa: F401

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]

RELEASE_0_7_0 = "245dbc21"
LIMIT_S = 60


def min_insync(node, topic):
    configs = Api(node).get("/topics/show", name=topic)["configs"]
    return next(config["value"] for config in configs if config["name"] == "min.insync.replicas")


@pytest.mark.parametrize("released", [RELEASE_0_7_0], indirect=True)
def test_existing_topics_get_the_durable_defaults(request, released, end_cluster):  # noqa: F811
    cluster = Cluster(request.session.directory / "upgrade-durability", 3, {"cluster.secret": SECRET}, disks=True)
    request.session.clusters.append(cluster)
    nodes = cluster.brokers()
    for node in nodes:
        run_release(node, released)
    cluster.start()
    cluster.create_topic("events", 1)
    cluster.create_topic("weak", 1, config={"min.insync.replicas": "1"})
    cluster.wait_whole("events")
    assert min_insync(nodes[0], "events") == "1"

    sent = []

    def send(stage):
        values = [f"{stage} {number}".encode() for number in range(100)]
        produce(cluster, "events", values)
        sent.extend(values)

    send("before the upgrade")
    # `cluster.stop` would discard the disks.
    for node in nodes:
        node.process.terminate()
    for node in nodes:
        node.stop()
        del node.command
    cluster.start()
    cluster.wait_whole("events")
    until(lambda: min_insync(nodes[0], "events") == "2", "two replicas are required", LIMIT_S, every_s=0.1)
    assert min_insync(nodes[0], "weak") == "1"

    send("before the power cut")
    cluster.cut_power(nodes)
    cluster.heal()
    cluster.wait_whole("events")
    assert [message.value() for message in consume(cluster, "events", len(sent))] == sent
    end_cluster(cluster)
