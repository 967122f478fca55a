"""A topic that a client creates before the first publish gets the compression of MQTT, and nothing else."""

import pytest

from harness import tier
from harness.admin_wire import TOPIC, Wire
from harness.history import Client
from harness.wait import until

CODEC = "mqtt.history.compression"
SETTINGS = {"num.partitions": "3"}


def create_as_sink(node, *names):
    wire = Wire(node.bootstrap)
    for name in names:
        until(lambda name=name: wire.auto_create(name) == 0, f"the topic {name}")


def publish(node, *names):
    """Reaches every partition."""
    client = Client(node)
    for name in names:
        for device in range(12):
            client.store(f"{name}/device-{device}", [b"reading"])
    client.leave()


def configs(node, name):
    return {key: entry.value for key, entry in Wire(node.bootstrap).describe(TOPIC, name).items()}


def warned(*nodes):
    """The topic of each warning, from the command that it names."""
    lines = [line for node in nodes for line in node.log_path.read_text().splitlines() if "first publish" in line]
    assert all("WARN" in line and " retention.bytes=" in line for line in lines)
    return sorted(line.partition("mainstem topic alter ")[2].split()[0] for line in lines)


def test_only_the_compression_is_chosen_and_only_if_the_first_record_is_a_publish(make_broker):
    node = make_broker("sink-first", SETTINGS)
    create_as_sink(node, "plain", "limited", "configured", "produced", "empty")
    wire = Wire(node.bootstrap)
    assert [outcome.code for outcome in wire.create_topics({"declared": 1})] == [0]
    assert wire.alter(TOPIC, "limited", "retention.bytes", "1000000000").code == 0
    assert wire.alter(TOPIC, "configured", CODEC, "none").code == 0
    tier.produce(node, "produced", [b"event"], partition=0)
    before = {name: configs(node, name) for name in ("plain", "limited", "configured", "produced", "empty", "declared")}

    publish(node, "produced", "declared", "limited", "configured", "plain")
    tier.produce(node, "plain", [b"command"])
    until(lambda: len(warned(node)) >= 2 and configs(node, "limited")[CODEC] == "gzip", "the choices")
    until(lambda: configs(node, "declared")[CODEC] == "gzip", "the choice for the declared topic")

    for name, old in before.items():
        chosen = {CODEC: "gzip"} if name in ("plain", "limited", "declared") else {}
        assert configs(node, name) == old | chosen, name
    assert warned(node) == ["configured", "plain"]
    node.stop()


@pytest.mark.long
def test_a_cluster_warns_once_whichever_nodes_lead_and_restart(make_cluster, end_cluster):
    cluster = make_cluster("sink-first-cluster", 3, SETTINGS)
    nodes = cluster.brokers()

    def choose(name):
        create_as_sink(nodes[0], name)
        publish(nodes[1], name)
        until(lambda: name in warned(*nodes), f"the warning about {name}", limit_s=30)
        until(lambda: all(configs(node, name)[CODEC] == "gzip" for node in nodes), "the choice at every node")

    choose("before")
    for node in nodes:
        node.kill()
    cluster.heal()
    choose("later")

    assert warned(*nodes) == ["before", "later"]
    end_cluster(cluster)
