"""Two of three nodes are destroyed: `mainstem cluster recover` loses only what it announces."""

import json

import pytest

from harness import operations as ops
from harness import tier
from harness.checker import payload
from harness.device import Device
from harness.kafka_connection import values
from harness.operations import LIMIT_S, ask
from harness.wait import until

# The gap begins at the base of the open segment, so no busy node may be replaced and no leader moved.
STEADY = {"broker.session.timeout.ms": 15_000, "replica.stall.max.ms": 30_000, "auto.leader.rebalance.enable": "false"}
HISTORY = range(300)
GAP = 1 << 40


def recover(node, *options, code):
    return ops.run("cluster", "recover", "--data-dir", node.data_dir, *options, code=code)


def unready_because(node):
    try:
        status, _, text = node.get("/readyz")
    except OSError:
        return ""
    return text.decode() if status == 503 else ""


def destroy_two_and_recover(cluster):
    """Returns the partitions that may have lost records."""
    one, two, three = cluster.brokers()
    assert "stop it first" in recover(one, "--yes", code=1).stderr
    one.kill()
    assert "--survivors" in recover(one, "--yes", code=1).stderr
    assert "mainstem cluster remove" in recover(one, "--survivors", 2, "--yes", code=1).stderr
    for node in (two, three):
        node.kill()
        node.wipe()
    shown = recover(one, code=3)
    assert "may be lost: partition gone-0" in shown.stdout and "--yes" in shown.stderr
    plan = json.loads(recover(one, "--json", code=3).stdout)
    assert (plan["survivors"], plan["lost_nodes"]) == ([1], [2, 3])
    assert json.loads(recover(one, "--json", "--yes", code=0).stdout) == plan
    return {loss["partition"] for loss in plan["losses"]}


@pytest.mark.timeout(300)
def test_one_survivor_keeps_everything_that_was_not_announced_as_lost(make_cluster, end_cluster):
    cluster = make_cluster("recovery", 3)
    one, two, _ = cluster.brokers()
    ops.create(one, "replicated", [2, 3, 1], min_insync=2)
    ops.create(one, "kept", [1])
    ops.create(one, "gone", [2])
    cluster.create_topic("home", 1)
    for topic in ("replicated", "kept", "gone"):
        ops.write_history(cluster, topic, HISTORY)
    keeper = Device(two, "keeper").start(expiry=3600)
    keeper.subscribe("home/#", qos=1)
    keeper.stop()
    publisher = Device(two).start()
    assert publisher.publish("home/door", b"open", retain=True) == 0
    publisher.stop()

    def is_settled():
        isrs = values(ops.call(one, "Metadata v12", topics=None), "isr_nodes")
        return sum(len(isr) < 3 for isr in isrs) == 2

    until(is_settled, "all replicas are in sync", LIMIT_S, every_s=0.2)
    for topic in ops.call(one, "Metadata v12", topics=None)["topics"]:
        for partition in topic["partitions"]:
            ops.wait_copied(one, topic["name"], len(partition["isr_nodes"]), partition["partition_index"])
    assert destroy_two_and_recover(cluster) == {"gone-0"}

    one.launch()
    replacements = [cluster.add(), cluster.add()]
    del cluster.nodes[2], cluster.nodes[3]
    for node in replacements:
        node.launch()
    cluster.heal()
    cluster.wait_formed()
    until(lambda: ask(one, "cluster", "status")["voters"] == [1, 4, 5], "the replacements vote", LIMIT_S)
    ops.wait_replicas(one, "replicated", [1, 4, 5])
    for topic in ("replicated", "kept", "gone"):
        ops.write_history(cluster, topic, range(HISTORY.stop, 400))
    for topic in ("replicated", "kept"):
        written = [payload(ops.WRITER, number, sized=True).encode() for number in range(400)]
        assert tier.consume(cluster, topic, len(written)) == written
    keeper = Device(replacements[0], "keeper").start(clean=False, expiry=3600)
    assert keeper.session_present
    keeper.expect_payloads(b"open")
    keeper.subscribe("home/door", qos=1)
    keeper.expect_payloads(b"open")
    keeper.stop()
    end_cluster(cluster)


@pytest.mark.timeout(300)
def test_survivor_that_missed_records_gives_no_offset_twice(make_cluster, end_cluster):
    cluster = make_cluster("recovery-behind", 3, STEADY)
    one, two, three = cluster.brokers()
    topics = {"events": 10, "unseen": 0}
    for topic, count in topics.items():
        cluster.create_topic(topic, 1)
        cluster.wait_whole(topic)
        ops.write_history(cluster, topic, range(count))
    until(lambda: "unseen" in str(ask(three, "topic", "list")), "node 3 knows both topics", LIMIT_S)
    three.kill()
    for topic in topics:
        ops.write_history(cluster, topic, range(5))
    ops.create(one, "unknown", [1, 2])
    ops.write_history(cluster, "unknown", range(5))
    for node in (one, two):
        node.kill()
        node.wipe()
    plan = recover(three, "--yes", code=0).stdout
    assert "cannot know" in plan and "in sync" not in plan
    del cluster.nodes[2]
    three.launch()
    until(lambda: "start new brokers" in unready_because(three), lambda: unready_because(three), LIMIT_S)
    one.launch()
    for node in (three, one):
        node.wait_ready()
    ops.create(three, "unknown", [3, 1])
    for topic, count in {**topics, "unknown": 0}.items():
        ops.write_history(cluster, topic, range(8))
        # The second position is behind a gap that the lost nodes could have left.
        for position in (count + 5, (1 << 32) + 5):
            assert ops.next_offsets(cluster, topic, position, 8) == list(range(GAP, GAP + 8))
    assert ops.next_offsets(cluster, "events", 0, 11) == [*range(10), GAP]
    # Clients ignore metadata with an epoch below one that the lost nodes have told them.
    assert min(values(ops.call(three, "Metadata v12", topics=None), "leader_epoch")) >= 1 << 20
    end_cluster(cluster)


@pytest.mark.timeout(300)
@pytest.mark.default_timers
def test_second_survivor_adds_the_records_that_only_it_has(make_cluster, end_cluster):
    cluster = make_cluster("recovery-two", 3, STEADY)
    one, two, three = cluster.brokers()
    learner = cluster.add(STEADY).start()
    cluster.wait_formed()
    ops.create(one, "events", [4, 2])
    ops.write_history(cluster, "events", range(5))
    # A refused connection ends a session at once, and the others would seal the segment before they die.
    for node in (learner, two, three, one):
        node.pause()
    for node in (learner, two, three, one):
        node.kill()
    recover(one, "--survivors", 4, "--yes", code=0)
    del cluster.nodes[2], cluster.nodes[3]
    one.launch()
    until(lambda: "start broker 4" in unready_because(one), lambda: unready_because(one), LIMIT_S)
    learner.start()
    one.wait_ready()
    ops.write_history(cluster, "events", range(1))
    assert ops.next_offsets(cluster, "events", 0, 6) == [*range(5), GAP]
    end_cluster(cluster)
