"""While mainstem.feature.level.max holds the level of the last release, that release can run again on the same data."""

import pytest
from confluent_kafka import TopicPartition
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource

from cluster.test_cluster_rolling import roll
from harness import tier, transactional
from harness.broker import Broker, binary
from harness.cluster import SECRET, Cluster
from harness.device import Device
from harness.mqtt_operator import Operator
from harness.operations import BALANCE_SOON, ask, rejection
from harness.records import Message
from harness.tier_objects import admin_of, alter
from harness.wait import until
from released import FLOOR_LEVEL, LATEST_LEVEL, write_data, write_level_3, write_level_5
from released.contents import Contents
from released.deployment import Deployment
from storage.test_retention_trim import LOWERED, RECORDS, SETTINGS, log_start, wait_freed
from upgrades import test_released_data as checks
from upgrades.test_upgrade import exchange_messages, level_of, level_supported_by, released, share_jobs  # noqa: F401

HELD = {"mainstem.feature.level.max": FLOOR_LEVEL}
# A node stores a snapshot of the metadata after so many commands.
SNAPSHOT_ENTRIES = 5000


def run_held(node, program, level=FLOOR_LEVEL):
    """The variable stays set for the release too."""
    node.command = lambda: ["env", f"MAINSTEM_FEATURE_LEVEL_MAX={level}", program, *type(node).command(node)[1:]]


class Clients:
    """Writes in each stage of an upgrade, and reads what all stages have written."""

    def __init__(self, cluster):
        self.cluster, self.nodes = cluster, cluster.brokers()
        count, local = len(self.nodes), {"remote.storage.enable": "false"}
        for topic, partitions in ("home", 1), ("alarm", 1), ("trimmed", 1), ("payments", 3), ("jobs", 3):
            cluster.create_topic(topic, partitions, count, local)
        cluster.create_topic("events", 1, count, tier.TOPIC)
        Operator(self.nodes[0]).run("route", "add", "--filter", "site/{id}/job", "--topic", "jobs", "--key", "{id}")
        self.subscribe_and_leave("keeper", "home/#")
        self.payer = transactional.Librdkafka(cluster.bootstrap, "payer", timeout_ms=600_000)
        self.events, self.paid, self.alarms = [], [], []
        self.commit(0)
        cluster.replicas.update({"__transaction_state": count, "__consumer_offsets": count})

    def subscribe_and_leave(self, client_id, topic_filter):
        device = Device(self.nodes[0], client_id).start(expiry=3600)
        assert device.subscribe(topic_filter) == [2]
        device.stop()

    def commit(self, offset):
        """Returns the offset that the group had."""
        consumer = transactional.reading_consumer(self.cluster.bootstrap, "readers", "read_committed")
        (before,) = consumer.committed([TopicPartition("events", 0)], tier.LIMIT_S)
        consumer.commit(offsets=[TopicPartition("events", 0, offset)], asynchronous=False)
        consumer.close()
        return before.offset

    def restart(self, node, is_killed=False):
        """Starts the node's present command, with a transaction open meanwhile, and then writes and reads."""
        stage = f"node-{node.number}-start-{node.starts}"
        records = [(partition, stage) for partition in range(3)]
        self.payer.write("payments", records)
        (node.kill if is_killed else node.stop)()
        node.start()
        self.cluster.wait_formed()
        for topic in self.cluster.replicas:
            self.cluster.wait_whole(topic)
        self.payer.commit()
        self.paid += records
        self.payer.write("payments", [(partition, "aborted") for partition in range(3)])
        self.payer.abort()
        transactional.expect(self.cluster.bootstrap, "payments", 3, self.paid)

        values = tier.numbered(50, len(self.events))
        tier.produce(self.cluster, "events", values)
        assert self.commit(len(self.events) + len(values)) == len(self.events)
        self.events += values
        tier.wait_dropped(node, "events", len(self.events) - len(values) + 1)
        assert tier.consume(self.cluster, "events", len(self.events)) == self.events
        exchange_messages(self.cluster, stage)
        share_jobs(self.nodes, stage)

    def raise_alarms(self, node):
        """A publish and a will, both of QoS 2."""
        published, will = b"publish at %d" % node.number, b"will at %d" % node.number
        watcher = Device(node).start()
        watcher.subscribe("alarm/#")
        sensor = Device(node).start(will=Message("alarm/door", will, 2))
        assert sensor.publish("alarm/door", published, qos=2) == 0
        sensor.drop()
        watcher.expect_payloads(published, will)
        watcher.stop()
        self.alarms += [published, will]

    def trim(self):
        """Returns the offset from which the records remain."""
        tier.produce(self.cluster, "trimmed", tier.numbered(RECORDS))
        alter(self.nodes[0], "trimmed", LOWERED)
        for node in self.nodes:
            wait_freed(node)
        return log_start(self.cluster, "trimmed")

    def force_snapshot(self):
        admin = self.cluster.admin()
        for number in range(SNAPSHOT_ENTRIES):
            entry = ConfigEntry("retention.ms", str(10**9 + number), incremental_operation=AlterConfigOpType.SET)
            resource = ConfigResource(ConfigResource.Type.TOPIC, "jobs", incremental_configs=[entry])
            admin.incremental_alter_configs([resource])[resource].result(tier.LIMIT_S)


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(("count", "is_killed"), [(1, False), (1, True), (3, False)])
def test_the_release_reads_a_held_cluster(request, released, make_store, end_cluster, count, is_killed):  # noqa: F811
    level = level_supported_by(released)
    name = f"downgrade-{level}-{count}-{is_killed}"
    settings = make_store(name).settings({**SETTINGS, "cluster.secret": SECRET})
    cluster = Cluster(request.session.directory / name, count, settings)
    request.session.clusters.append(cluster)
    nodes = cluster.brokers()
    for node in nodes:
        run_held(node, released, level)
    clients = Clients(cluster.start())

    for node in nodes:
        run_held(node, binary(), level)
        clients.restart(node)
        bundle = ask(node, "debug", "bundle", cluster.directory / f"bundle-{node.number}.tar.gz")
        assert bundle["nodes"] == list(range(1, count + 1))
    clients.subscribe_and_leave("sleeper", "alarm/#")
    for node in nodes:
        clients.raise_alarms(node)
    start = clients.trim()
    assert 0 < start < RECORDS
    if count == 1 and not is_killed:
        clients.force_snapshot()
    assert {level_of(node) for node in nodes} == {str(level)}

    for node in nodes:
        run_held(node, released, level)
        clients.restart(node, is_killed)
    assert tier.consume(cluster, "trimmed", RECORDS - start, start) == tier.numbered(RECORDS - start, start)
    sleeper = Device(nodes[-1], "sleeper").start(clean=False, expiry=3600)
    sleeper.expect_payloads(*clients.alarms)
    sleeper.stop()

    for node in nodes:
        assert level_of(node) == str(level)
        del node.command
        clients.restart(node)
    until(lambda: {level_of(node) for node in nodes} == {str(LATEST_LEVEL)}, "the latest level", 30)
    end_cluster(cluster)


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.default_timers
def test_an_upgrade_and_its_rollback_lose_nothing_under_load(request, released, end_cluster):  # noqa: F811
    cluster = Cluster(request.session.directory / "rollback", 3, {"cluster.secret": SECRET, **BALANCE_SOON})
    request.session.clusters.append(cluster)
    for node in cluster.brokers():
        run_held(node, released)
    cluster.start()

    roll(cluster, lambda node: run_held(node, binary()), lambda node: run_held(node, released))
    assert {level_of(node) for node in cluster.brokers()} == {str(FLOOR_LEVEL)}
    end_cluster(cluster)


@pytest.mark.long
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("direction", ["upgrade", "downgrade"])
def test_features_from_level_3_on_continue_with_the_other_binary(released, direction, tmp_path):  # noqa: F811
    """One binary writes the first half of a fixture, a mixed cluster writes the rest, and the other binary reads."""
    before, after = (released, binary()) if direction == "upgrade" else (binary(), released)
    level = level_supported_by(released)
    settings = write_data.SETTINGS | write_level_3.SETTINGS | write_level_5.SETTINGS
    contents = Contents(nodes=3, killed=False, settings=settings)
    steady = checks.PATIENT | checks.UNBALANCED
    with (
        write_level_5.registry(level) as registry,
        Deployment(tmp_path, contents.nodes, settings | registry | steady) as deployment,
    ):

        def replace(node):
            node.stop()
            run_held(node, after, level)
            node.start()
            deployment.wait_in_sync()

        for node in deployment.nodes:
            run_held(node, before, level)
        deployment.start()
        writers = [of_level(deployment, contents) for since, of_level in write_data.LATER_WRITERS.items() if since >= 3]
        for writer in writers:
            writer.before_restart()
        replace(deployment.nodes[0])
        for writer in writers:
            writer.after_restart()
        for node in deployment.nodes[1:]:
            replace(node)

        assert {level_of(node) for node in deployment.nodes} == {str(level)}
        checks.check_presence(deployment, contents, "shutdown")
        checks.check_delayed(deployment, contents)
        checks.resume_links(deployment, contents)
        checks.resume_share_groups(deployment, contents)
        checks.finish_qos_2(deployment, contents)
        checks.replay_indexed(deployment, contents)
        checks.retry_set_aside(deployment, contents)
        checks.resume_quiet(deployment, contents)
        checks.resume_level_5(deployment, contents)
        checks.resume_level_6(deployment, contents)
        checks.resume_level_8(deployment, contents)


@pytest.mark.long
@pytest.mark.timeout(1200)
def test_the_release_reads_a_tier_restore_of_a_held_node(request, released, make_broker, make_store):  # noqa: F811
    settings = make_store("downgrade-tier").settings()
    lost = make_broker("downgrade-tier-lost", settings)
    tier.create_topic(lost, "events", 2)
    tier.produce(lost, "events", tier.numbered(100))
    tiered = tier.wait_only_active(lost, "events").tier_end
    lost.stop()

    node = Broker(request.session.directory / "downgrade-tier-restored", settings, restartable=True)
    request.session.brokers.append(node)
    run_held(node, binary())
    restored = tier.command(node.start(), "restore", "--force")
    assert restored.returncode == 0, restored.stderr
    empty = tier.wait_status(node, "events", lambda _: True, "is restored", partition=1)
    run_held(node, released)
    node.restart()
    assert tier.consume(node, "events", tiered) == tier.numbered(tiered)
    tier.produce(node, "events", [b"new"], partition=1)
    assert tier.consume(node, "events", 1, empty.local_start, partition=1) == [b"new"]
    node.stop()


def test_a_backup_is_restored_at_its_own_level_or_a_higher_one(make_broker, tmp_path):
    nodes = {"held": make_broker("backup-held", HELD), "latest": make_broker("backup-latest")}
    for name, node in nodes.items():
        tier.create_topic(node, "orders", config={})
        ask(node, "backup", tmp_path / name, "--without-records")
        node.stop()

    held_target, target = make_broker("restore-held", HELD), make_broker("restore-latest")
    until(lambda: "holds the feature level back" in held_target.log_path.read_text(), "the warning at the start")
    message = rejection(held_target, "restore", tmp_path / "latest")
    assert f"needs feature level {LATEST_LEVEL}" in message and "mainstem.feature.level.max" in message
    for node in held_target, target:
        ask(node, "restore", tmp_path / "held")
        assert "orders" in admin_of(node).list_topics(timeout=tier.LIMIT_S).topics
        node.stop()


def test_a_held_cluster_rejects_a_backup_from_a_store_before_it_writes(make_broker, make_store):
    source, target = make_broker("held-store-source"), make_broker("held-store-target", HELD)
    url = f"file://{make_store('held-store').root}"
    tier.create_topic(source, "orders", config={})
    tier.produce(source, "orders", [b"old"])
    ask(source, "backup", "--to", url)
    message = rejection(target, "restore", "--from", url)
    assert f"needs feature level {LATEST_LEVEL}" in message and "--resume" not in message
    # Neither a restored topic of this name nor an unfinished restore would allow it.
    tier.create_topic(target, "orders", config={})
    tier.produce(target, "orders", [b"new"])
    assert tier.consume(target, "orders", 1) == [b"new"]
    for node in source, target:
        node.stop()


def test_a_held_cluster_gives_a_bundle_of_every_node_and_says_who_holds(make_cluster, end_cluster, tmp_path):
    cluster = make_cluster("held-bundle", 3, HELD)
    first = cluster.nodes[1]
    until(lambda: level_of(first) == str(FLOOR_LEVEL), "the held level", 30)
    assert ask(first, "debug", "bundle", tmp_path / "bundle.tar.gz")["nodes"] == [1, 2, 3]
    first.stop()
    first.settings = {key: value for key, value in first.settings.items() if key not in HELD}
    first.start()
    until(lambda: ask(first, "cluster", "status")["feature_level_held_by"] == [2, 3], "nodes 2 and 3 hold it", 30)
    end_cluster(cluster)
