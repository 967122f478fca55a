"""Nodes that have a secret but no security require TLS."""

from harness.cluster import SECRET, Cluster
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
