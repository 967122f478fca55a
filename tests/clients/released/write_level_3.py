"""Writes what feature level 3 added, beside what `write_data` and `write_level_2` write."""

import json

from confluent_kafka import AcknowledgeType

from harness import presence, share_workers
from harness.history import Client
from harness.packet_client import PUBLISH, PUBREC
from harness.records import Message
from harness.secured import ADMIN
from harness.wait import let_pass, until

from . import LIMIT_S
from .contents import BACKUPS, Contents, Link, ShareGroup, Take, Unreleased, is_repacked
from .deployment import Deployment

SETTINGS = {
    "mqtt.presence.enable": "true",
    # The presence topic has as many partitions as the sessions.
    "mqtt.sessions.partitions": str(presence.PARTITIONS),
    "mqtt.emqx.topics": "true",
    "share.coordinator.state.topic.num.partitions": "2",
    **share_workers.SHORT,
}
# Every link copies the topic "orders" to another topic of its own cluster, so a fixture needs no remote.
LINKS = [
    (Link(name="mqtt-out", scheme="mqtt", target="mirror"), ["--out", "orders/#", "--remote-prefix", "mirror/"]),
    (Link(name="kafka-out", scheme="kafka", target="out.orders"), ["--out", "orders", "--remote-prefix", "out."]),
    (Link(name="kafka-in", scheme="kafka", target="in.orders"), ["--in", "orders", "--local-prefix", "in."]),
]
REPACKED = {"segment.bytes": "16384", "mqtt.history.compression": "zstd", "mainstem.deletion.protection": "true"}
CHECKPOINT_S = 2


class Writer:
    """Writes to a deployment, and notes what it must hold from then on."""

    def __init__(self, deployment: Deployment, contents: Contents) -> None:
        self.deployment, self.contents = deployment, contents

    def before_restart(self) -> None:
        """What ends up in sealed segments and in a snapshot of the metadata."""
        self.add_links()
        self.copy_order("before the restart")
        self.deployment.create_topic("tasks", 1, {})
        share_workers.configure(self.deployment, "crew")
        self.finish_tasks(AcknowledgeType.ACCEPT, AcknowledgeType.REJECT)
        self.deployment.create_topic("alarms", 1, {})
        self.delay("alarms/first", 86_400)
        self.delay("alarms/cancelled", 86_400)
        self.write_history("meters")
        self.deployment.device("left").start().stop()
        presence.wait_story(self.deployment, "left", "connected", "client")

    def after_restart(self) -> None:
        """What stays in active segments, in journals and in the Raft log."""
        deployment, contents = self.deployment, self.contents
        deployment.resume_links(contents.links)
        self.copy_order("after the restart")
        self.publish_order("not copied")
        self.finish_tasks(AcknowledgeType.ACCEPT, AcknowledgeType.RELEASE, AcknowledgeType.ACCEPT)
        deployment.command("mqtt", "delayed", "cancel", "--filter", "alarms/cancelled")
        self.delay("alarms/second", 172_800)
        self.delay("alarms/published", 1)
        until(lambda: deployment.values("alarms"), "the delayed message is published", LIMIT_S, 0.2)
        until(lambda: len(deployment.delayed()) == 2, "two delayed messages wait", LIMIT_S, 0.2)
        contents.delayed = deployment.delayed()
        self.leave_qos_2_unfinished()
        # This client is connected when the nodes stop or are killed.
        self.online = deployment.device("online").start(keepalive=0)
        presence.wait_story(deployment, "online", "connected")
        contents.presence = {name: presence.history(deployment)[name] for name in ("left", "online")}

    def back_up(self) -> None:
        (self.deployment.directory / BACKUPS).mkdir()
        self.deployment.command("backup", "--to", f"file://{self.deployment.directory / BACKUPS}")

    def add_links(self) -> None:
        deployment = self.deployment
        deployment.create_topic("orders", 1, {})
        user = ["--as", ADMIN] if deployment.is_secured else []
        for link, options in LINKS:
            deployment.create_topic(link["target"], 1, {})
            deployment.command("link", "add", link["name"], "--url", deployment.url(link["scheme"]), *options, *user)
            self.contents.links.append(link)

    def publish_order(self, value: str) -> None:
        self.deployment.publish("orders/7", value)
        self.contents.orders.append(value)

    def copy_order(self, value: str) -> None:
        """Every link copies one record and is then paused, so that no copy of the fixture dials the old address."""
        deployment, contents = self.deployment, self.contents
        self.publish_order(value)
        for link in contents.links:
            deployment.wait_values(link["target"], contents.orders)
        let_pass(CHECKPOINT_S, "a link stores its position once a second")
        for link in contents.links:
            deployment.command("link", "pause", link["name"])
        let_pass(CHECKPOINT_S, "the links end their connections")

    def finish_tasks(self, *outcomes: AcknowledgeType) -> None:
        """A member of the Kafka share group gets one new record for each outcome."""
        first = len(self.deployment.values("tasks"))
        for _ in outcomes:
            self.deployment.publish("tasks/print", "task")
        with share_workers.Consumer(self.deployment, "crew", "tasks") as consumer:
            messages = consumer.take()
            assert len(messages) == len(outcomes), messages
            for message, outcome in zip(messages, outcomes, strict=True):
                consumer.client.acknowledge(message, outcome)
            assert consumer.finish([]) == []
        released = [first + n for n, outcome in enumerate(outcomes) if outcome == AcknowledgeType.RELEASE]
        self.contents.share_groups["crew"] = ShareGroup(topic="tasks", released=released)

    def delay(self, topic: str, seconds: int) -> None:
        device = self.deployment.device("timer").start()
        assert device.publish_message(Message(f"$delayed/{seconds}/{topic}", topic.encode(), 1)) == 0
        device.stop()

    def write_history(self, topic: str) -> None:
        """Each publish is a batch, until the sealed segments are repacked."""
        self.deployment.create_topic(topic, 1, REPACKED)
        client = Client(self.deployment.nodes[0])
        for number in range(300):
            reading = json.dumps({"number": number, "status": "to be repacked"}).encode()
            assert client.publish(f"{topic}/{number % 7}", reading, 1 + number % 2) == 0
        client.leave()
        self.contents.repacked.append(topic)
        for node in self.deployment.nodes:
            until(lambda node=node: is_repacked(node.data_dir), "the first segment is repacked", LIMIT_S, 0.2)

    def leave_qos_2_unfinished(self) -> None:
        """A publisher sends no PUBREL, and the member of a shared subscription that gets its message no PUBREC."""
        node = self.deployment.nodes[-1]
        take = Take(client_id="taker", filter="$share/takers/parcels/#", payload="taken")
        unreleased = Unreleased(client_id="sender", topic="parcels/1", payload=take["payload"], packet_id=9)
        self.deployment.create_topic("parcels", 1, {})
        # Sessions of MQTT 3.1.1 never expire here.
        taker = Client(node, take["client_id"], level=4, clean=False)
        assert taker.subscribe(take["filter"], qos=2) == [2]
        sender = Client(node, unreleased["client_id"], level=4, clean=False)
        sender.send(sender.publish_packet(unreleased["topic"], take["payload"].encode(), 2, unreleased["packet_id"]))
        sender.expect(PUBREC)
        taker.expect(PUBLISH)
        for client in (sender, taker):
            client.leave()
        self.contents.takes.append(take)
        self.contents.unreleased.append(unreleased)
