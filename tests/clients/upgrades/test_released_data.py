"""Data directories that released binaries wrote open with this one, and hold what was written to them.

The releases between the first and the last run with the long tests. One of them, which the commit decides, also runs
with the others as `in-turn`.
"""

import json
import shutil
import subprocess
import time
from pathlib import Path

import pytest
from confluent_kafka import ConsumerGroupTopicPartitions, ConsumerGroupType, KafkaError, TopicPartition
from confluent_kafka.admin import ConfigResource

from harness import backups, presence, schemas, share_workers, sparkplug, tier, transactional
from harness.api import Api
from harness.broker import free_ports
from harness.cluster import SECRET
from harness.device import V311, Device
from harness.history import Client
from harness.kafka_connection import errors
from harness.mqtt_link import wait_retained
from harness.operations import call
from harness.packet_client import PUBREC
from harness.records import Record, kafka_topic_of
from harness.sites import wait_site
from harness.wait import until
from released import (
    FIRST_RELEASE,
    FIXTURES,
    FLOOR_LEVEL,
    LAST_RELEASE,
    LATEST_LEVEL,
    LEVELS,
    LIMIT_S,
    RELEASES,
    ROOT,
    wire,
)
from released.contents import (
    BACKUP,
    BACKUPS,
    NEVER_S,
    has_seekable_dictionary,
    has_snapshot,
    is_repacked,
    message_row,
    record_row,
    set_boot_id,
    unpack,
)
from released.deployment import Deployment
from released.write_data import KINDS, WRITTEN_AT_S, future_clock
from released.write_level_4 import CLOCK_STEP_S
from released.write_level_5 import STREAM
from released.write_level_6 import ALARM_CLOCKS, EMPTY_MESSAGE_DELAY_S, TRICKLE, security_of
from released.write_level_7 import RECORDED
from released.write_level_8 import BACKFILL

# No node is fenced, and no replica leaves the ISR, just because the machine is busy.
PATIENT = {"broker.session.timeout.ms": "30000", "replica.stall.max.ms": "30000"}
# A slow test outlasts the first round of balancing. A link that moves with its leader may repeat a record.
UNBALANCED = {"auto.leader.rebalance.enable": "false", "auto.replica.rebalance.enable": "false"}
# A node that never returns is soon fenced.
IMPATIENT = {"broker.session.timeout.ms": "6000"}
# The offsets that an unclean recovery skips.
GAP_MIN = 1 << 32
BAD_PASSWORD, NOT_AUTHORIZED = 0x86, 0x87
CASES = [pytest.param(kind, False, id=kind) for kind in KINDS]
# One replica syncs before it acknowledges, so that it loses nothing by a reboot either.
CASES += [pytest.param("one-node-killed", True, id="one-node-killed-and-rebooted")]
# The nodes stopped at once, and the last one had no replicas left to store the end of its client's connection.
UNSTORED_END = {
    FIXTURES / release / "three-nodes-stopped.tar.xz" for release in ("47fa2cc3", "261a0db0", "f1abdd5b", "150772a0")
}
# The oldest cluster has the longest way to the floor. The others run with the long tests.
CLUSTERS = [
    pytest.param(
        FIXTURES / release / f"{kind}.tar.xz",
        id=f"{release}-{kind}",
        marks=[] if release == FIRST_RELEASE else [pytest.mark.long],
    )
    for release in RELEASES
    for kind in ("three-nodes-stopped", "three-nodes-killed")
]


def releases_from(level):
    """Runs a test with the releases of this feature level or a higher one. Its ids are the same at every commit."""
    between = [release for release in RELEASES[1:-1] if LEVELS[release] >= level]
    params = [pytest.param([end], id=end) for end in (FIRST_RELEASE, LAST_RELEASE) if LEVELS[end] >= level]
    params += [pytest.param(between, id="in-turn")]
    params += [pytest.param([release], id=release, marks=pytest.mark.long) for release in between]
    return pytest.mark.parametrize("release", params, indirect=True)


@pytest.fixture(scope="module")
def commit_number():
    """The hash of the commit as a number, or 0 outside a repository."""
    if not (ROOT / ".git").exists():
        return 0
    return int(subprocess.check_output(["git", "-C", ROOT, "rev-parse", "HEAD"]), 16)


@pytest.fixture
def release(request):
    """The one of the candidates whose turn it is."""
    candidates = request.param
    chosen = candidates[0]
    # A smoke test has one candidate, and may not start git.
    if len(candidates) > 1:
        chosen = candidates[request.getfixturevalue("commit_number") % len(candidates)]
    print(f"the data is that of release 0.{LEVELS[chosen]}.0 ({chosen})")
    return chosen


def test_every_release_has_its_fixtures():
    expected = {FIXTURES / release / f"{kind}.tar.xz" for release in RELEASES for kind in KINDS}
    assert expected == set(FIXTURES.glob("*/*.tar.xz"))


@pytest.mark.parametrize(("kind", "rebooted"), CASES)
@releases_from(1)
def test_released_data_is_served_and_takes_new_writes(release, kind, rebooted, tmp_path):
    archive = FIXTURES / release / f"{kind}.tar.xz"
    contents = unpack(archive, tmp_path)
    with Deployment(tmp_path, contents.nodes, contents.settings_in(tmp_path) | PATIENT | UNBALANCED) as deployment:
        for node in deployment.nodes:
            assert has_snapshot(node.data_dir) == (kind == "metadata-snapshot")
            assert not contents.repacked or is_repacked(node.data_dir)
            if LEVELS[release] >= 4:
                assert has_seekable_dictionary(node.data_dir)
                assert (node.data_dir / "log" / "checkpoint").read_bytes()[4] == (2 if contents.killed else 1)
            if contents.killed:
                set_boot_id(node.data_dir, "another" if rebooted else this_boot_id())
            node.verify()
        deployment.start()
        deployment.wait_in_sync()

        check_metadata(deployment, contents)
        check_mount_points(deployment)
        check_records(deployment, contents)
        check_groups(deployment, contents)
        check_retained(deployment, contents)
        check_tiered(deployment, contents)
        check_transactions(deployment, contents)
        check_users(deployment, contents)
        check_presence(deployment, contents, "node_lost" if contents.killed or archive in UNSTORED_END else "shutdown")
        check_delayed(deployment, contents)
        replay_repacked(deployment, contents)
        replay_indexed(deployment, contents)
        devices = resume_sessions(deployment, contents)

        resume_members(deployment, contents)
        resume_shares(deployment, contents)
        publish_to_routes(deployment, contents)
        resume_links(deployment, contents)
        resume_share_groups(deployment, contents)
        finish_qos_2(deployment, contents)
        retry_set_aside(deployment, contents)
        resume_quiet(deployment, contents)
        resume_level_5(deployment, contents)
        resume_level_6(deployment, contents)
        resume_level_8(deployment, contents)
        cancel_delayed(deployment, contents)
        end_open_transactions(deployment, contents)
        write_as_idempotent_producers(deployment, contents)
        write_records(deployment, contents)
        write_offsets(deployment, contents)
        publish_to_sessions(deployment, contents, devices)

        # What this build made of the directory opens too.
        deployment.stop()
        deployment.start()
        deployment.wait_in_sync()
        check_records(deployment, contents)
        check_groups(deployment, contents)
        check_retained(deployment, contents)
        check_transactions(deployment, contents)
        check_delayed(deployment, contents)
        check_backfill(deployment, contents)

        deployment.stop()
        for node in deployment.nodes:
            node.verify()


@pytest.mark.parametrize("archive", CLUSTERS)
def test_a_released_cluster_opens_without_a_node_that_is_gone(archive, tmp_path):
    contents = unpack(archive, tmp_path)
    with Deployment(tmp_path, contents.nodes, contents.settings_in(tmp_path) | IMPATIENT | UNBALANCED) as deployment:
        gone = deployment.nodes.pop()
        for node in deployment.nodes:
            if contents.killed:
                set_boot_id(node.data_dir, this_boot_id())
            node.launch()
        for node in deployment.nodes:
            node.wait_ready()

        first = deployment.nodes[0]
        # A node that answers slowly is listed too.
        until(lambda: first.cluster_status()["feature_level_held_by"] == str(gone.number), "one holder", LIMIT_S, 0.2)
        assert first.cluster_status()["feature_level"] == str(FLOOR_LEVEL)

        # In some fixtures the missing node has stopped last, and so was the only replica in sync.
        until(lambda: first.cluster_status()["fenced"] == str(gone.number), "the missing node is fenced", LIMIT_S, 0.2)
        deployment.command("cluster", "remove", str(gone.number), "--force", "--yes")
        deployment.wait_in_sync()

        accept_gaps(deployment, contents)
        check_metadata(deployment, contents)
        check_records(deployment, contents)
        check_groups(deployment, contents)
        check_retained(deployment, contents)
        check_tiered(deployment, contents)
        check_transactions(deployment, contents)
        check_delayed(deployment, contents)
        devices = resume_sessions(deployment, contents)
        resume_shares(deployment, contents)
        resume_backlogs(deployment, contents)
        check_backfill(deployment, contents)
        publish_to_sessions(deployment, contents, devices)
        until(lambda: first.cluster_status()["feature_level"] == str(LATEST_LEVEL), "the latest level", LIMIT_S, 0.2)


def accept_gaps(deployment, contents):
    """A partition continues after a gap if only the missing node could have proven that no record is lost."""
    for name, topic in contents.topics.items():
        found = deployment.watermarks(name, contents.partitions[name])
        for expected, (_, end) in zip(topic["watermarks"], found, strict=True):
            if end < GAP_MIN:
                continue
            # An empty partition also starts behind the gap.
            if expected[0] == expected[1]:
                expected[0] = end
            expected[1] = end


def with_default_counts(settings):
    """The settings of a node that begins a cluster, and so gets other partition counts than the fixture has."""
    kept = {key: value for key, value in settings.items() if not key.endswith(".partitions")}
    return kept | {"cluster.listen": f"127.0.0.1:{free_ports(1)[0]}", "cluster.secret": SECRET}


@pytest.mark.parametrize("adapt", [dict, with_default_counts])
@releases_from(2)
def test_a_released_backup_and_store_are_restored(release, adapt, tmp_path):
    contents = unpack(FIXTURES / release / "metadata-snapshot.tar.xz", tmp_path)
    assert all([contents.transactions, contents.members, contents.routes, contents.shares, contents.users])
    shutil.rmtree(tmp_path / "node-1")
    with Deployment(tmp_path, 1, adapt(contents.settings_in(tmp_path)) | PATIENT) as deployment:
        deployment.start()
        deployment.command("tier", "restore", "--force")
        for schema in contents.reregistered:
            assert f"these topics have lost theirs: {schema['topic']};" in deployment.nodes[0].log_path.read_text()
        deployment.command("restore", tmp_path / BACKUP)
        until(deployment.nodes[0].ready, "the end of the restore", LIMIT_S)
        deployment.wait_in_sync()

        deployment.create_topic("young", 1, {})
        [(_, base)] = deployment.watermarks("young", 1)
        # A backup has no records, and the gap up to `base` is hidden.
        for name, topic in contents.topics.items():
            check_configs(deployment, name, topic["configs"])
            restored = deployment.watermarks(name, contents.partitions[name])
            for (_, before), (start, end) in zip(topic["watermarks"], restored, strict=True):
                assert start == end == before <= base - (1 << 32), name
            topic["watermarks"] = [[base, base] for _ in restored]
        [name] = contents.tiered
        assert read_values(deployment, name, "read_committed") == values_of(contents, name, "committed")
        assert deployment.cluster_configs() == contents.cluster_configs
        check_groups(deployment, contents)
        check_retained(deployment, contents)
        check_users(deployment, contents, has_records=False)
        for one in (*contents.sessions, *contents.shares):
            one["waiting"] = []
        publish_to_sessions(deployment, contents, resume_sessions(deployment, contents))
        resume_shares(deployment, contents)
        publish_to_routes(deployment, contents, has_records=False)
        check_delayed(deployment, contents)
        check_links_are_paused(deployment, contents)
        check_certificates(deployment, contents)
        check_link_options(deployment, contents)
        publish_framed(deployment, contents, has_records=False)
        check_former_ids(deployment, contents)
        check_reset_retentions(deployment, contents)
        check_security_of_level_6(deployment, contents)
        check_security_of_level_8(deployment, contents)
        check_sites(deployment, contents)


@pytest.mark.parametrize("adapt", [dict, with_default_counts])
@releases_from(3)
def test_a_released_backup_with_records_is_restored(release, adapt, tmp_path):
    contents = unpack(FIXTURES / release / "metadata-snapshot.tar.xz", tmp_path)
    assert all([contents.links, contents.share_groups, contents.presence, contents.delayed, contents.repacked])
    assert all([contents.takes, contents.unreleased])
    for name in ("node-1", "store"):
        shutil.rmtree(tmp_path / name)
    (tmp_path / "store").mkdir()
    with Deployment(tmp_path, 1, adapt(contents.settings_in(tmp_path)) | PATIENT) as deployment:
        deployment.start()
        deployment.command("restore", "--from", f"file://{tmp_path / BACKUPS}")
        until(deployment.nodes[0].ready, "the end of the restore", LIMIT_S)
        deployment.wait_in_sync()

        for name, topic in contents.topics.items():
            found = backups.records(deployment, name, contents.partitions[name])
            rows = [record_row(Record(key, value, (), time[1], *place)) for *place, time, key, value in found]
            assert rows == [{**row, "headers": []} for row in topic["records"]], name
        # A backup leaves out the aborted and the open transactions.
        for name in {transaction["topic"] for transaction in contents.transactions}:
            assert deployment.values(name) == values_of(contents, name, "committed"), name
        check_groups(deployment, contents)
        check_retained(deployment, contents)
        check_users(deployment, contents)
        check_presence(deployment, contents, "node_lost")
        check_delayed(deployment, contents)
        replay_repacked(deployment, contents)
        for device in resume_sessions(deployment, contents):
            device.stop()
        resume_shares(deployment, contents)
        resume_links(deployment, contents)
        resume_share_groups(deployment, contents)
        replay_indexed(deployment, contents)
        retry_set_aside(deployment, contents)
        resume_quiet(deployment, contents)
        check_certificates(deployment, contents)
        publish_framed(deployment, contents)
        continue_stream(deployment, contents)
        resume_level_6(deployment, contents)
        check_security_of_level_8(deployment, contents)
        check_sites(deployment, contents)
        resume_backlogs(deployment, contents)
        retry_inbound(deployment, contents)
        resume_rewinds(deployment, contents)
        check_backfill(deployment, contents)


@pytest.mark.skipif(not shutil.which("faketime"), reason="faketime is not installed")
@releases_from(6)
def test_a_released_empty_delayed_message_is_no_tombstone(release, tmp_path):
    contents = unpack(FIXTURES / release / "one-node-stopped.tar.xz", tmp_path)
    [schema] = contents.reregistered
    with Deployment(tmp_path, 1, contents.settings_in(tmp_path) | PATIENT) as deployment:
        # The first start undoes the fixture's step back of the clock, so only the time until the second one counts.
        with future_clock(WRITTEN_AT_S + CLOCK_STEP_S):
            deployment.start()
        deployment.stop()
        with future_clock(WRITTEN_AT_S + 2 * EMPTY_MESSAGE_DELAY_S):
            deployment.start()

        until(lambda: len(schemas.values(deployment, ALARM_CLOCKS)) > 1, "the delayed message", LIMIT_S, 0.2)
        assert schemas.values(deployment, ALARM_CLOCKS)[1:] == [prefix_of(schema["id"])]


def this_boot_id():
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip()


# === what was there ===


def check_metadata(deployment, contents):
    assert {node.status()["cluster_id"] for node in deployment.nodes} == {contents.cluster_id}
    # A later build may add internal topics.
    found = deployment.partitions()
    assert {n: count for n, count in found.items() if n in contents.partitions or n[:2] != "__"} == contents.partitions
    assert deployment.cluster_configs() == contents.cluster_configs
    for name, topic in contents.topics.items():
        check_configs(deployment, name, topic["configs"])


def check_configs(deployment, name, stored):
    """Every value stays in effect, and only the broker's choices may have become defaults."""
    own = deployment.configs(name)
    assert own.items() <= stored.items() <= (deployment.default_configs(name) | own).items(), name
    assert stored.keys() - own.keys() <= {"min.insync.replicas", "retention.ms", "mqtt.history.compression"}, name


def check_records(deployment, contents):
    read = deployment.records(list(contents.topics))
    for name, topic in contents.topics.items():
        assert [record_row(record) for record in read[name]] == topic["records"], name
        assert deployment.watermarks(name, contents.partitions[name]) == topic["watermarks"], name


def check_groups(deployment, contents):
    admin = deployment.admin()
    for group, commits in contents.groups.items():
        futures = admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions(group)], request_timeout=LIMIT_S)
        found = [(p.topic, p.partition, p.offset, p.metadata or "") for p in futures[group].result().topic_partitions]
        assert sorted(found) == [(c["topic"], c["partition"], c["offset"], c["metadata"]) for c in commits], group
    listed = admin.list_consumer_groups(request_timeout=LIMIT_S).result().valid
    assert {group.group_id for group in listed} - set(contents.share_groups) == set(contents.groups)


def check_retained(deployment, contents):
    for node in deployment.nodes:
        device = Device(node).start()
        device.subscribe("sensors/#")
        messages = device.expect(len(contents.retained), LIMIT_S) + device.settled()
        device.stop()
        assert [message_row(message) for message in sorted(messages, key=lambda m: m.topic)] == contents.retained


def resume_sessions(deployment, contents):
    devices = []
    for index, session in enumerate(contents.sessions):
        node = deployment.nodes[index % len(deployment.nodes)]
        device = Device(node, session["client_id"], session["protocol_level"]).start(clean=False, expiry=NEVER_S)
        assert device.session_present, session["client_id"]
        messages = device.expect(len(session["waiting"]), LIMIT_S)
        # The client library hands QoS 2 over at PUBREL, so later messages of QoS 1 may overtake it there.
        rows = [message_row(message) for message in messages]
        assert sorted(rows, key=lambda row: row["qos"]) == sorted(session["waiting"], key=lambda row: row["qos"])
        assert all(list(message.identifiers) == session["identifiers"] for message in messages)
        devices.append(device)
    return devices


# === what feature level 2 added ===


def check_tiered(deployment, contents):
    """check_transactions reads these topics, and so the store."""
    for name, offset in contents.tiered.items():
        tier.wait_up(deployment.nodes[0])
        assert tier.wait_dropped(deployment.nodes[0], name, offset).log_start == 0 < offset


def read_values(deployment, topic, isolation):
    return [value for _, value in transactional.read(deployment.bootstrap, topic, 1, isolation)]


def values_of(contents, topic, *states):
    return [v for t in contents.transactions if t["topic"] == topic and t["state"] in states for v in t["values"]]


def check_transactions(deployment, contents):
    for topic in {transaction["topic"] for transaction in contents.transactions}:
        written = values_of(contents, topic, "committed", "aborted", "open")
        assert read_values(deployment, topic, "read_uncommitted") == written, topic
        # The first open transaction holds back all that follows it.
        stable = written[: min(map(written.index, values_of(contents, topic, "open")), default=None)]
        committed = [(0, value) for value in values_of(contents, topic, "committed") if value in stable]
        transactional.expect(deployment.bootstrap, topic, 1, committed)


def end_open_transactions(deployment, contents):
    """The producer of the one with offsets commits it. A new producer with the id of the other aborts that."""

    def at_coordinator(what, **fields):
        def response():
            responses = (call(node, what, **fields) for node in deployment.nodes)
            return next((it for it in responses if not errors(it)), None)

        return until(response, f"a response to {what} without errors", LIMIT_S, every_s=0.1)

    for transaction in (one for one in contents.transactions if one["state"] == "open"):
        name = transaction["id"]
        [state] = at_coordinator("DescribeTransactions v0", transactional_ids=[name])["transaction_states"]
        assert state["transaction_state"] == "Ongoing"
        if transaction["offsets"]:
            # No client library resumes the transaction of another process.
            producer = {key: state[key] for key in ("transactional_id", "producer_id", "producer_epoch")}
            at_coordinator("EndTxn v3", **producer, committed=True)
            transaction["state"] = "committed"
        else:
            transactional.Librdkafka(deployment.bootstrap, name)
            transaction["state"] = "aborted"
        for offset in transaction["offsets"]:
            [commit] = (c for c in contents.groups["billing"] if (c["topic"], c["partition"]) == ("events", 1))
            commit.update(offset)
    check_transactions(deployment, contents)
    if contents.transactions:
        # It asks for stable offsets, and so waits for the marker. write_offsets then checks them.
        consumer = deployment.consumer("billing")
        consumer.committed([TopicPartition("events", 1)], LIMIT_S)
        consumer.close()


def resume_members(deployment, contents):
    for group, member in contents.members.items():
        described = deployment.describe_group(group)
        [found] = described.members
        assert described.type == ConsumerGroupType.CONSUMER
        assert (found.member_id, found.group_instance_id) == (member["member_id"], member["instance_id"])
        assert [(one.topic, one.partition) for one in found.assignment.topic_partitions] == [(member["topic"], 0)]
        [commit] = contents.groups[group]
        consumer = deployment.static_member(group, member["instance_id"], member["topic"])
        message = consumer.poll(LIMIT_S)
        assert (message.error(), message.offset()) == (None, commit["offset"])
        consumer.commit(message, asynchronous=False)
        commit["offset"] += 1
        consumer.close()


def resume_shares(deployment, contents):
    """The member gets what waited and what is new, and not what it had acknowledged."""
    for share in contents.shares:
        device = deployment.device(share["client_id"]).start(clean=False, expiry=NEVER_S)
        assert device.session_present
        deployment.publish(share["matching_topic"], "new")
        device.expect_payloads(*(payload.encode() for payload in share["waiting"]), b"new", limit_s=LIMIT_S)
        device.stop()


def publish_to_routes(deployment, contents, has_records=True):
    for route in contents.routes:
        assert route["filter"] in deployment.command("mqtt", "route", "list")
        deployment.publish(route["published"], "new")
        values = [route["value"], "new"] if has_records else ["new"]
        records = deployment.records([route["topic"]])[route["topic"]]
        assert [(r.key.decode(), r.value.decode()) for r in records] == [(route["key"], value) for value in values]
        device = deployment.device().start()
        device.subscribe(f"$replay/earliest/{route['published']}", qos=1)
        assert [message.payload.decode() for message in device.expect(len(values), LIMIT_S)] == values
        device.stop()


def check_users(deployment, contents, has_records=True):
    node = deployment.nodes[0]
    for route, rules in contents.rules.items():
        assert json.loads(node.get(f"/api/v1{route}")[2]) == rules, route
    for user in contents.users:
        name, password = user["name"], user["password"]
        login = {"bootstrap.servers": node.sasl, "security.protocol": "SASL_PLAINTEXT", "sasl.username": name}
        consumer = deployment.consumer(name, login | {"sasl.password": password, "sasl.mechanism": "SCRAM-SHA-512"})
        denied = consumer.list_topics("ledger", LIMIT_S).topics["ledger"].error
        assert denied.code() == KafkaError.TOPIC_AUTHORIZATION_FAILED
        assert consumer.list_topics(user["topic"], LIMIT_S).topics[user["topic"]].error is None
        if has_records:
            consumer.assign([TopicPartition(user["topic"], 0, 0)])
            # The errors that come first say that the user may not use its group, or "ledger".
            until(lambda c=consumer: (got := c.poll(1)) is not None and not got.error(), "a record", LIMIT_S)
        consumer.close()

        device = deployment.device(name, name, password).start(clean=False, expiry=NEVER_S)
        assert device.session_present
        assert device.publish("sensors/other", b"denied") == NOT_AUTHORIZED
        assert device.publish(f"private/{name}/state", b"allowed") == 0
        device.expect_payloads(b"allowed", limit_s=LIMIT_S)
        device.stop()
        stranger = deployment.device(None, name, "a wrong password").start()
        assert stranger.reason == BAD_PASSWORD
        stranger.drop()


# === what feature level 3 added ===


def check_presence(deployment, contents, reason):
    """The records are still there, and a client that was connected has got its end, with `reason`."""
    for client_id, records in contents.presence.items():
        story = presence.story(records)
        ending = [reason] if story[-1] == "connected" else []
        assert presence.wait_story(deployment, client_id, *story, *ending)[: len(records)] == records
        deployment.device(client_id).start().stop()
        presence.wait_story(deployment, client_id, *story, *ending, "connected", "client")


def check_delayed(deployment, contents):
    """The message that was cancelled and the one that was published do not wait again."""
    if contents.delayed:
        until(lambda: len(deployment.delayed()) >= len(contents.delayed), "the delayed messages", LIMIT_S, 0.2)
        for found, message in zip(deployment.delayed(), contents.delayed, strict=True):
            assert found.items() >= {**message, "due_at_ms": found["due_at_ms"]}.items()
            # From level 4 on, the step from the fixture's clock to the real one leaves the remaining delay as it is.
            step_ms = found["due_at_ms"] - message["due_at_ms"]
            assert step_ms == 0 or abs(step_ms / 1000 - (time.time() - WRITTEN_AT_S)) < 2 * CLOCK_STEP_S


def cancel_delayed(deployment, contents):
    if contents.delayed:
        deployment.command("mqtt", "delayed", "cancel", contents.delayed.pop()["id"])


def replay_repacked(deployment, contents):
    """check_records reads these topics as a Kafka consumer."""
    for name in contents.repacked:
        records = contents.topics[name]["records"]
        client = Client(deployment.nodes[-1])
        client.subscribe(f"$replay/earliest/{name}/#")
        messages = [client.message() for _ in records]
        client.close()
        assert [(m.topic, m.payload.decode()) for m in messages] == [
            (f"{name}/{r['key']}", r["value"]) for r in records
        ]


def check_links_are_paused(deployment, contents):
    for link in contents.links:
        assert json.loads(deployment.command("link", "show", link["name"], "--json"))["state"] == "paused"


def resume_links(deployment, contents):
    """Each link continues at its checkpoint, so it copies the waiting record and repeats none."""
    check_links_are_paused(deployment, contents)
    for link in contents.links:
        assert deployment.values(link["target"]) == contents.orders[:-1]
        # A Kafka link keeps the record's timestamp, which is in the year 2100.
        deployment.command("topic", "alter", link["target"], "message.timestamp.after.max.ms=unlimited")
        deployment.resume_links([link])
        deployment.wait_values(link["target"], contents.orders)
        deployment.command("link", "remove", link["name"])


def resume_share_groups(deployment, contents):
    """A member gets the released records with their delivery counts, and none that was accepted or rejected."""
    for name, group in contents.share_groups.items():
        deployment.publish(f"{group['topic']}/print", "new")
        with share_workers.Consumer(deployment, name, group["topic"]) as consumer:
            *released, new = consumer.accept(len(group["released"]) + 1)
        assert [(message.offset(), message.delivery_count()) for message in released] == [
            (offset, 2) for offset in group["released"]
        ]
        assert (new.value(), new.delivery_count()) == (b"new", 1)


def finish_qos_2(deployment, contents):
    """The resent publish is not stored again, and its message goes only to the member that had taken it."""
    node = deployment.nodes[0]
    for publish, take in zip(contents.unreleased, contents.takes, strict=True):
        rival = Device(node).start()
        assert rival.subscribe(take["filter"]) == [2]
        sender = Client(node, publish["client_id"], level=4, clean=False)
        sender.send(sender.publish_packet(publish["topic"], publish["payload"].encode(), 2, publish["packet_id"]))
        sender.expect(PUBREC)
        sender.release([publish["packet_id"]])
        assert sender.publish(publish["topic"], b"new", 2) == 0
        sender.leave()
        assert deployment.values(kafka_topic_of(publish["topic"])[0]) == [publish["payload"], "new"]
        rival.expect_payloads(b"new", limit_s=LIMIT_S)
        taker = Device(node, take["client_id"], V311).start(clean=False)
        taker.expect_payloads(take["payload"].encode(), limit_s=LIMIT_S)
        for device in (taker, rival):
            device.stop()


# === what feature level 4 added ===


def replay_indexed(deployment, contents):
    for topic, beginnings in contents.indexed.items():
        client = Client(deployment.nodes[-1])
        client.subscribe(f"$replay/earliest/{topic}")
        assert [payload[:9].decode() for payload in client.payloads(len(beginnings))] == beginnings
        client.close()


def retry_set_aside(deployment, contents):
    """With a larger packet size, the link sends the messages in their order. Their source records are deleted."""
    for aside in contents.set_aside:
        deployment.command("link", "alter", aside["link"]["name"], "--max-packet-size", "10000", "--no-check")
        retry(deployment, aside["link"], aside["payloads"])


def retry(deployment, link, payloads):
    deployment.resume_links([link])
    count = until(lambda: deployment.set_aside(link["name"]), "the link has read its messages", LIMIT_S)
    assert count == len(payloads)
    assert deployment.values(link["target"]) == []
    deployment.command("link", "retry", link["name"])
    deployment.wait_values(link["target"], payloads)
    deployment.command("link", "remove", link["name"])


def resume_quiet(deployment, contents):
    for quiet in contents.quiet:
        device = Device(deployment.nodes[0], quiet["client_id"], V311).start(clean=False)
        assert device.session_present
        deployment.publish(quiet["topic"], "new")
        device.expect_payloads(quiet["payload"].encode(), b"new", limit_s=LIMIT_S)
        device.stop()


# === what feature level 5 added ===


def resume_level_5(deployment, contents):
    check_certificates(deployment, contents)
    check_link_options(deployment, contents)
    name_metrics(deployment, contents)
    publish_framed(deployment, contents)
    continue_stream(deployment, contents)
    end_will_delays(deployment, contents)


def check_certificates(deployment, contents):
    prefix = f"{sparkplug.CERTIFICATES}spBv1.0/plant/NBIRTH/"
    if births := {prefix + edge["name"]: sparkplug.birth(edge["metric"]).decode() for edge in contents.edge_nodes}:
        wait_retained(deployment.nodes[-1], f"{prefix}#", births)


def check_link_options(deployment, contents):
    for name, options in contents.link_options.items():
        assert json.loads(deployment.command("link", "show", name, "--json"))["options"].items() >= options.items()


def name_metrics(deployment, contents):
    """The births are deleted, so the name of an alias can come only from the decoder's stored state."""
    for edge in contents.edge_nodes:
        deployment.publish(f"spBv1.0/plant/NDATA/{edge['name']}", sparkplug.data(2).decode())
        sparkplug.expect_names(deployment.nodes[0], {1: edge["metric"], 2: edge["metric"]}, node=edge["name"])


def publish_framed(deployment, contents, has_records=True):
    """Kafka gets old and new records with the prefix, and MQTT gets them bare. No registry is running."""
    for framed in contents.framed:
        topic, prefix = framed["topic"], bytes.fromhex(framed["prefix"])
        old = [bytes.fromhex(framed["payload"])] if has_records else []
        device = deployment.device().start()
        for payload in (schemas.reading(8), schemas.BAD):
            assert device.publish(f"{topic}/1", payload) == 0
        assert schemas.values(deployment, topic) == [prefix + bare for bare in (*old, schemas.reading(8))]
        assert schemas.values(deployment, f"{topic}.invalid") == [schemas.BAD] * (len(old) + 1)
        device.subscribe(f"$replay/earliest/{topic}/#", qos=1)
        device.expect_payloads(*old, schemas.reading(8), limit_s=LIMIT_S)
        device.stop()


def continue_stream(deployment, contents):
    """The records on both sides of a gap are read, and the gap's offsets count as no records."""
    if contents.stream:
        assert deployment.values(STREAM) == contents.stream
        deployment.publish(f"{STREAM}/1", "new")
        assert deployment.values(STREAM) == [*contents.stream, "new"]
        described = json.loads(deployment.nodes[0].get(f"/api/v1/topics/show?name={STREAM}")[2])
        assert described["records"] == len(contents.stream) + 1


def end_will_delays(deployment, contents):
    """A clean start ends the session, and with it the delay of the will."""
    for will in contents.wills:
        assert deployment.values("wills") == []
        deployment.device(will["client_id"]).start().stop()
        wait_retained(deployment.nodes[0], "wills/#", {will["topic"]: will["payload"]})


# === what feature level 6 added ===


def resume_level_6(deployment, contents):
    """resume_shares covers the hand-over, and resume_quiet the amended checkpoint."""
    check_former_ids(deployment, contents)
    check_reset_retentions(deployment, contents)
    check_security_of_level_6(deployment, contents)
    end_hidden_gap(deployment, contents)


def check_security_of_level_6(deployment, contents):
    if deployment.is_secured:
        check_revocations(deployment, contents)
        deny_former_metrics(deployment, contents)
        remove_users_of_births(deployment, contents)


def prefix_of(schema_id):
    """The registry's prefix for the first message of a Protobuf file."""
    return b"\0" + schema_id.to_bytes(4) + b"\0"


def check_former_ids(deployment, contents):
    """The tools decode a record with the former id, although no registry is running."""
    api = Api(deployment.nodes[0])
    for schema in contents.reregistered:
        topic = schema["topic"]
        shown = api.get("/schemas/show", topic=topic)
        assert (shown["versions"][0]["id"], shown["former_ids"]) == (schema["id"], {"1": [schema["former_id"]]})

        assert schemas.values(deployment, topic) == [prefix_of(schema["former_id"]) + schemas.reading(7)]
        [record] = api.records(topic=topic, decode="all")
        assert json.loads(record["decoded"]["json"]["text"])["number"] == 7


def check_reset_retentions(deployment, contents):
    """The cluster's unlimited default applies in place of the broker's choice of seven days."""
    for topic in contents.reset_topics:
        admin, resource = deployment.admin(), ConfigResource("topic", topic)
        configs = admin.describe_configs([resource], request_timeout=LIMIT_S)[resource].result()
        assert configs["retention.ms"].value == "-1"
        assert "retention.ms" not in deployment.configs(topic)


def check_revocations(deployment, contents):
    """Only a revoked name's certificate is recorded. Recording it again adds nothing if its fingerprint is the same."""
    if contents.revoked:
        assert security_of(deployment)["reissued"] == contents.reissued
        for revoked in contents.revoked:
            assert Api(deployment.nodes[0]).post("/certificates/record", certificate=revoked["certificate"])["recorded"]
        assert security_of(deployment)["reissued"] == contents.reissued


def deny_former_metrics(deployment, contents):
    """A Deny on Sparkplug messages reaches a topic that only its mark identifies as one of metrics."""
    for topic in contents.former_metrics:
        rule = {"principal": "User:guest", "permission": "deny", "operation": "read", "resource": "topic"}
        added = Api(deployment.nodes[0]).post("/acls/add", acls=[{**rule, "name": "spBv1.0"}])
        assert topic in added["withheld_metrics"]["User:guest"]


def remove_users_of_births(deployment, contents):
    """A certificate is cleared once the publisher of its birth is retired."""
    if contents.births:
        node, topic_filter = deployment.nodes[0], f"{sparkplug.CERTIFICATES}spBv1.0/yard/#"
        births = {birth["topic"]: sparkplug.birth(birth["metric"]).decode() for birth in contents.births}
        wait_retained(node, topic_filter, {sparkplug.CERTIFICATES + topic: birth for topic, birth in births.items()})

        for user in {birth["user"] for birth in contents.births}:
            deployment.command("user", "retire", user)
        wait_retained(node, topic_filter, {})


def end_hidden_gap(deployment, contents):
    """The end offset lies before the gap until a new record follows the gap."""
    if contents.trickle:
        count = len(contents.trickle)
        assert deployment.watermarks(TRICKLE, 1) == [[0, count]]

        deployment.publish(f"{TRICKLE}/1", "new")
        assert deployment.values(TRICKLE) == [*contents.trickle, "new"]
        [[_, end]] = deployment.watermarks(TRICKLE, 1)
        assert end > count + 1


# === what feature level 7 added ===


def check_mount_points(deployment):
    """A node that finds its mount points in the metadata does not record them again."""
    for node in deployment.nodes:
        assert RECORDED not in node.log_path.read_text()


# === what feature level 8 added ===


def resume_level_8(deployment, contents):
    """check_records covers the backdated records."""
    check_security_of_level_8(deployment, contents)
    check_sites(deployment, contents)
    resume_backlogs(deployment, contents)
    retry_inbound(deployment, contents)
    resume_rewinds(deployment, contents)
    skip_sequence_numbers(deployment, contents)


def check_backfill(deployment, contents):
    """Retention counts from the write, and takes the month of downtime for a day."""
    if contents.backfill:
        assert deployment.values(BACKFILL) == contents.backfill


def check_security_of_level_8(deployment, contents):
    for user in contents.rotated:
        for password, reason in ("current", 0), ("kept", 0), ("former", BAD_PASSWORD):
            device = deployment.device(None, user["name"], user[password]).start()
            assert device.reason == reason, password
            device.drop()
    if contents.removed_users:
        assert Api(deployment.nodes[0]).post("/setup/read")["removed_with_denies"] == contents.removed_users


def check_sites(deployment, contents):
    for client_id, error in contents.sites.items():
        assert wait_site(Api(deployment.nodes[-1]), client_id)["last_error"] == error


def resume_backlogs(deployment, contents):
    for backlog in contents.backlogs:
        device = deployment.device(backlog["client_id"]).start(clean=False, expiry=NEVER_S)
        found = {}
        for message in device.expect(sum(map(len, backlog["waiting"].values())), LIMIT_S):
            found.setdefault(message.topic, []).append(message.payload.decode())
        device.stop()
        assert found == backlog["waiting"]


def retry_inbound(deployment, contents):
    """Without its limit, the local topic takes the messages in their order."""
    for aside in contents.set_aside_inbound:
        deployment.command("topic", "alter", aside["link"]["target"], "--unset", "max.message.bytes")
        retry(deployment, aside["link"], aside["payloads"])


def resume_rewinds(deployment, contents):
    """The link marks exactly the records that it had sent before the rewind."""
    for rewound in contents.rewound:
        link, resent = rewound["link"], rewound["resent"]
        deployment.resume_links([link])
        deployment.wait_values(link["target"], [*resent, *resent, rewound["unsent"]])
        records = deployment.records([link["target"]])[link["target"]]
        marks = ["mainstem-resent" in dict(record.headers) for record in records]
        assert marks == [False] * len(resent) + [True] * len(resent) + [False]
        deployment.command("link", "remove", link["name"])


def skip_sequence_numbers(deployment, contents):
    """Only the stored numbering shows the decoder the gap, behind which it skips the data until the next birth."""
    for edge in contents.numbered:
        for kind, payload in [
            ("NDATA", sparkplug.head(9, 3) + sparkplug.data(2)),
            ("NBIRTH", sparkplug.head(0, 4) + sparkplug.birth("new")),
            ("NDATA", sparkplug.head(1, 5) + sparkplug.data(3)),
        ]:
            deployment.publish(f"spBv1.0/dock/{kind}/{edge['name']}", payload.decode())
        sparkplug.expect_names(deployment.nodes[0], {1: edge["metric"], 3: "new"}, node=edge["name"])


# === new writes ===


def write_as_idempotent_producers(deployment, contents):
    for last in contents.producers:
        name, values = last["topic"], [value.encode() for value in last["values"]]
        topic = contents.topics[name]
        batch = wire.Batch(last["producer_id"], last["epoch"], last["sequence"], last["timestamp"], values)
        assert deployment.produce_batch(name, batch) == (0, last["base_offset"]), "a repeat is not deduplicated"
        following = batch._replace(sequence=batch.sequence + len(values), values=[b"next"])
        gap = following._replace(sequence=following.sequence + 1)
        assert deployment.produce_batch(name, gap)[0] == wire.OUT_OF_ORDER_SEQUENCE_NUMBER
        end = topic["watermarks"][0][1]
        assert deployment.produce_batch(name, following) == (0, end)
        expect_appended(topic, Record(None, b"next", (), batch.timestamp, 0, end))
    assert deployment.new_producer()[0] not in {last["producer_id"] for last in contents.producers}


def write_records(deployment, contents):
    deployment.create_topic("new", 1, {})
    contents.partitions["new"] = 1
    contents.topics["new"] = {"records": [], "watermarks": [[0, 0]]}
    for name in ("events", "compacted", "trimmed", "new"):
        records = [Record(b"new-%d" % n, b"new", (), 1_700_000_000_000) for n in range(12)]
        for record, (partition, offset) in zip(records, deployment.client.produce(name, records), strict=True):
            expect_appended(contents.topics[name], Record(record.key, b"new", (), record.timestamp, partition, offset))


def expect_appended(topic, record):
    watermarks = topic["watermarks"][record.partition]
    assert record.offset == watermarks[1], "a new record does not follow the old ones"
    watermarks[1] += 1
    topic["records"].append(record_row(record))
    topic["records"].sort(key=lambda row: (row["partition"], row["offset"]))


def write_offsets(deployment, contents):
    for group, [commit, *_] in contents.groups.items():
        if group in contents.members:
            continue
        commit.update(offset=commit["offset"] + 1, metadata="new")
        consumer = deployment.consumer(group)
        consumer.commit(offsets=[TopicPartition(*commit.values())], asynchronous=False)
        consumer.close()
    check_groups(deployment, contents)


def publish_to_sessions(deployment, contents, devices):
    """The subscriptions are in force without a new SUBSCRIBE, and nothing else was waiting."""
    [matching] = {session["matching_topic"] for session in contents.sessions}
    publisher = Device(deployment.nodes[-1]).start()
    assert publisher.publish(matching, b"new", qos=2) == 0
    publisher.stop()
    for session, device in zip(contents.sessions, devices, strict=True):
        [message] = device.expect(1, LIMIT_S)
        assert (message.topic, message.payload, message.qos) == (matching, b"new", session["qos"])
        device.stop()
    name, key = kafka_topic_of(matching)
    record = deployment.records([name])[name][-1]
    assert (record.key, record.value) == (key, b"new")
    expect_appended(contents.topics[name], record)
