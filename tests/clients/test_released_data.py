"""Data directories that released binaries wrote open with this one, and hold what was written to them."""

import json
from pathlib import Path

import pytest
from confluent_kafka import ConsumerGroupTopicPartitions, TopicPartition

from harness.cluster import crc32c
from harness.device import Device
from harness.records import Record, kafka_topic_of
from released import FIXTURES, LIMIT_S, wire
from released.contents import NEVER_S, message_row, record_row, unpack
from released.deployment import Deployment

# No node is fenced, and no replica leaves the ISR, just because the machine is busy.
PATIENT = {"broker.session.timeout.ms": "30000", "replica.stall.max.ms": "30000"}
ARCHIVES = sorted(FIXTURES.glob("*/*.tar.xz"))
CASES = [pytest.param(path, False, id=f"{path.parent.name}-{path.name.split('.')[0]}") for path in ARCHIVES]
# One replica syncs before it acknowledges, so that it loses nothing by a reboot either.
CASES += [
    pytest.param(path, True, id=f"{path.parent.name}-one-node-killed-and-rebooted")
    for path in ARCHIVES
    if path.name == "one-node-killed.tar.xz"
]


def test_every_release_has_its_four_fixtures():
    releases = {path.parent for path in FIXTURES.glob("*/interface.json")} | {FIXTURES / "51fa2d1"}
    kinds = [f"{nodes}-{end}.tar.xz" for nodes in ("one-node", "three-nodes") for end in ("stopped", "killed")]
    assert {release / kind for release in releases for kind in kinds} <= set(ARCHIVES)


@pytest.mark.parametrize(("archive", "rebooted"), CASES)
def test_released_data_is_served_and_takes_new_writes(archive, rebooted, tmp_path):
    contents = unpack(archive, tmp_path)
    with Deployment(tmp_path, contents.nodes, {**contents.settings, **PATIENT}) as deployment:
        for node in deployment.nodes:
            if contents.killed:
                set_boot_id(node.data_dir, "another" if rebooted else this_boot_id())
            node.verify()
        deployment.start()
        deployment.wait_in_sync()

        check_metadata(deployment, contents)
        check_records(deployment, contents)
        check_groups(deployment, contents)
        check_retained(deployment, contents)
        devices = resume_sessions(deployment, contents)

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

        deployment.stop()
        for node in deployment.nodes:
            node.verify()


def this_boot_id():
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip()


def set_boot_id(data_dir, boot_id):
    """A killed node tells a crash from a power cut by the boot id, which must not be left to the test's machine."""
    path = data_dir / "life.json"
    life = {**json.loads(path.read_text())["life"], "boot_id": boot_id}
    path.write_text(json.dumps({"life": life, "crc32c": crc32c(json.dumps(life, separators=(",", ":")).encode())}))


# === what was there ===


def check_metadata(deployment, contents):
    assert {node.status()["cluster_id"] for node in deployment.nodes} == {contents.cluster_id}
    # A later build may add internal topics.
    found = deployment.partitions()
    assert {n: count for n, count in found.items() if n in contents.partitions or n[:2] != "__"} == contents.partitions
    assert deployment.cluster_configs() == contents.cluster_configs
    for name, topic in contents.topics.items():
        assert deployment.configs(name) == topic["configs"], name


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
    assert {group.group_id for group in listed} == set(contents.groups)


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
