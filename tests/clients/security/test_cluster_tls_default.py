"""Nodes that have a secret but no security prefer TLS below feature level 8, and require it from that level on."""

from contextlib import closing

import pytest

from harness.cluster import SECRET, Cluster
from harness.packet_client import PacketClient
from harness.wait import until

LIMIT_S = 90
TLS_RECORD = b"\x16\x03"
REQUIRED = "connections between nodes require TLS"


def test_a_new_cluster_encrypts_and_rejects_a_node_without_tls(request, end_cluster):
    cluster = Cluster(request.session.directory / "default-tls", 2, {"cluster.secret": SECRET}, relayed=True)
    request.session.clusters.append(cluster)
    nodes = cluster.brokers()
    for node in nodes:
        node.relay.recorded = []
    cluster.start()

    streams = [bytes(stream) for node in nodes for stream in node.relay.recorded if len(stream) >= 2]
    assert {stream[:2] for stream in streams} == {TLS_RECORD}

    until(lambda: all(REQUIRED in node.log_path.read_text() for node in nodes), nodes[0].log_tail, LIMIT_S)
    joiner = cluster.add({"cluster.secret": SECRET, "cluster.tls": "off"})
    joiner.launch()
    until(lambda: "the peer requires TLS" in joiner.log_path.read_text(), joiner.log_tail, LIMIT_S)
    joiner.kill()
    joiner.relay.close()
    del cluster.nodes[joiner.number]
    end_cluster(cluster)


@pytest.mark.long
def test_a_running_node_closes_its_plain_connections_when_the_level_rises(request, end_cluster):
    cluster = Cluster(request.session.directory / "rising-tls", 3, {"cluster.secret": SECRET})
    request.session.clusters.append(cluster)
    running, plain, holding = cluster.brokers()
    plain.settings["cluster.tls"] = "off"
    holding.settings |= {"cluster.tls": "prefer", "mainstem.feature.level.max": "7"}
    cluster.start()

    with closing(PacketClient((running.host, running.mqtt_port), "device")) as device:
        assert device.publish("meters/1", b"21") == 0
    assert "connecting in plain text" in running.log_path.read_text()
    assert REQUIRED not in running.log_path.read_text()

    holding.stop()
    del holding.settings["mainstem.feature.level.max"]
    holding.launch()
    until(lambda: "the peer requires TLS" in plain.log_path.read_text(), plain.log_tail, LIMIT_S)
    assert running.starts == 1

    plain.kill()
    del plain.settings["cluster.tls"]
    plain.launch()
    for node in (holding, plain):
        node.wait_ready()
    cluster.wait_formed()
    end_cluster(cluster)
