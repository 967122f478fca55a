"""The disk share of the topics that publishes create yields to what an operator sets, and reports what it deletes."""

import random
import shutil

import pytest
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource

from harness import disk
from harness.api import Api
from harness.backups import records
from harness.broker import Broker
from harness.command_line import CommandLine
from harness.device import Device
from harness.mqtt_link import retained, wait_link, wait_retained
from harness.scripted_remote import ScriptedRemote
from harness.tier_objects import alter
from harness.wait import until
from mqtt_protocol.test_mqtt_return import connect, leave, resume, subscribe

DAY_MS = 86_400_000
DELETED = "mainstem_log_disk_share_deleted_bytes_total"
# The changes of each topic, in turn.
EXEMPT = {
    "forever": [{"retention.ms": "-1"}],
    "longer": [{"retention.ms": str(8 * DAY_MS)}],
    "raised": [{"retention.ms": str(DAY_MS)}, {"retention.ms": str(2 * DAY_MS)}],
    "unlimited": [{"retention.bytes": "-1"}],
    "sized": [{"retention.bytes": "1000000000"}],
    "copied": [{"retention.bytes": str(2**53 - 1)}],
    "compacted": [{"cleanup.policy": "compact"}],
}
SHARING = {"untouched": [], "shorter": [{"retention.ms": str(DAY_MS)}], "other": [{"segment.ms": str(DAY_MS)}]}


@pytest.fixture
def node(tmp_path):
    """A node whose share is 1% of 256 MiB."""
    if why := disk.unavailable():
        pytest.skip(why)
    volume = disk.Disk(tmp_path, size=256 << 20)
    settings = {"mqtt.created.topics.disk.percent": 1, "log.retention.check.interval.ms": 100}
    broker = Broker(tmp_path / "node", {**settings, "mainstem.journal.bytes": 0})
    broker.data_dir = volume.root / "data"
    try:
        yield broker.start()
    finally:
        broker.kill()
        volume.close()


def test_only_topics_without_the_operators_retention_lose_records(node):
    api, device = Api(node), Device(node)
    device.start()
    # The oldest records go first, and those are in the topics that must keep them.
    for topic, changes in {**EXEMPT, **SHARING}.items():
        device.publish(f"{topic}/1", b"first")
        for change in changes:
            alter(node, topic, change)
    for _ in range(8):
        # Repacking must not make the room.
        device.publish("untouched/1", random.randbytes(500_000))
    device.drop()

    def emptied():
        starts = {topic: api.items("/topics/partitions", name=topic)[0]["start_offset"] for topic in EXEMPT | SHARING}
        return {topic for topic, start in starts.items() if start > 0}

    until(lambda: "untouched" in emptied(), "the share deletes", 60)
    assert not emptied() & EXEMPT.keys()
    until(lambda: node.metric(DELETED) > 1_000_000, "the deletion is counted")
    until(lambda: "deleted records before the topic's retention" in node.log_tail(200), "a warning")
    for topic in EXEMPT | SHARING:
        assert api.get("/topics/show", name=topic)["disk_share_percent"] == (1 if topic in SHARING else None), topic
    for topic, shown in (("untouched", "1"), ("forever", "-")):
        head = CommandLine(node).text("topic", "describe", topic).splitlines()[0]
        assert head.endswith(f" disk_share_percent={shown}")


def test_a_topics_qos_0_records_go_oldest_first_and_before_any_acknowledged_one(node):
    def size():
        return Api(node).get("/topics/show", name="frigate")["size_bytes"]

    remote, cli = ScriptedRemote(), CommandLine(node)
    cli.run("link", "add", "up", "--url", remote.url, "--out", "frigate/#", "--paused", "--from", "earliest")
    leave(subscribe(node, "notifier", "frigate/events"))
    camera, events = connect(node, "camera", clean=True), [b"%d" % number for number in range(20)]
    for state in (b"off", b"on"):
        camera.publish("frigate/state", state, qos=0, retain=True)
    wait_retained(node, "frigate/state", {"frigate/state": "on"})
    alter(node, "frigate", {"mqtt.history.compression": "none"})
    for number in range(200):
        camera.publish("frigate/snapshot", b"%03d" % number + random.randbytes(25_000).hex().encode(), qos=0)
        if number % 10 == 9:
            camera.publish("frigate/events", events[number // 10])
            until(lambda: size() < 3_000_000, "the share deletes", 60)
    until(lambda: node.metric(DELETED) > 6_000_000, "the deletion is counted")

    def is_counted():
        return Api(node).get("/topics/show", name="frigate")["records"] == len(records(node, "frigate"))

    until(lambda: size() <= shutil.disk_usage(node.data_dir).total // 100, "the topic fits")
    until(is_counted, "the count leaves the removed records out")
    with remote:
        cli.run("link", "resume", "up")
        wait_link(node, "up", "the skips are counted", lambda link: link["skipped"].get("retention", 0) > 120)
    node.kill()
    notifier = resume(node.start(), "notifier")
    for event in events:
        assert notifier.message().payload == event
    assert retained(node, "frigate/state") == {"frigate/state": "on"}
    left = [int(value[:3]) for *_, key, value in records(node, "frigate") if key == b"snapshot"]
    assert left == list(range(200 - len(left), 200)) and len(left) > 20


@pytest.mark.filterwarnings("ignore:alter_configs has been deprecated")
def test_a_repeated_retention_exempts_and_no_change_puts_a_topic_back(tmp_path):
    node = Broker(tmp_path / "node", {"mqtt.created.topic.retention.ms": -1})
    try:
        node.start()
        api, device, admin = Api(node), Device(node), AdminClient({"bootstrap.servers": node.bootstrap})
        topics = ["untouched", "same", "limited", "replaced", "deleted", "uncompacted"]
        device.start()
        for topic in topics:
            device.publish(f"{topic}/1", b"first")
        device.drop()

        alter(node, "same", {"retention.ms": "-1"})
        alter(node, "limited", {"retention.ms": str(365 * DAY_MS)})
        alter(node, "replaced", {"retention.bytes": "-1"})
        replaced = ConfigResource("topic", "replaced", set_config={"segment.ms": str(DAY_MS)})
        admin.alter_configs([replaced])[replaced].result(30)
        alter(node, "deleted", {"retention.bytes": "1000000000"})
        entry = ConfigEntry("retention.bytes", None, incremental_operation=AlterConfigOpType.DELETE)
        deleted = ConfigResource("topic", "deleted", incremental_configs=[entry])
        admin.incremental_alter_configs([deleted])[deleted].result(30)
        alter(node, "uncompacted", {"cleanup.policy": "compact"})
        alter(node, "uncompacted", {"cleanup.policy": "delete"})

        assert [it for it in topics if api.get("/topics/show", name=it)["disk_share_percent"]] == ["untouched"]
    finally:
        node.kill()
