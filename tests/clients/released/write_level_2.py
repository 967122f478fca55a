"""Writes what feature level 2 added, beside what `write_data` writes."""

import json

from confluent_kafka import TopicPartition

from harness import tier, transactional

from . import LIMIT_S
from .contents import BACKUP, NEVER_S, STORE, Commit, Contents, Member, Route, Share, Transaction, User
from .deployment import Deployment

# 23 days. They count from each start, because the data is dated in the future.
TIMEOUT_MS = 2_000_000_000
SETTINGS = {
    "transaction.max.timeout.ms": str(TIMEOUT_MS),
    "transaction.state.log.num.partitions": "2",
    "group.consumer.session.timeout.ms": str(TIMEOUT_MS),
    "group.consumer.max.session.timeout.ms": str(TIMEOUT_MS),
    "group.consumer.heartbeat.interval.ms": "500",
    "group.consumer.min.heartbeat.interval.ms": "500",
    "remote.log.storage.system.enable": "true",
    "remote.log.manager.task.interval.ms": "200",
    "mainstem.tier.url": "file://{directory}/" + STORE,
    "mainstem.tier.pack.wait.ms": "0",
    "mainstem.tier.sweep.interval.ms": "1000",
}
# Clients that do not log in may do everything, so that one test serves all fixtures.
SECURITY = {"mainstem.security.enable": "true", "mqtt.allow.anonymous": "true", "super.users": "User:ANONYMOUS"}


class Writer:
    """Writes to a deployment, and notes what it must hold from then on."""

    def __init__(self, deployment: Deployment, contents: Contents) -> None:
        self.deployment, self.contents = deployment, contents
        (deployment.directory / STORE).mkdir()

    def before_restart(self) -> None:
        """What ends up in sealed segments, in the store and in a snapshot of the metadata."""
        self.deployment.create_topic("history", 1, tier.TOPIC)
        for state in ("committed", "aborted", "committed"):
            self.transaction("archiver", "history", state, count=20)
        # Larger than a segment, so that the committed records before it are sealed and uploaded.
        self.transaction("archiver", "history", "aborted", count=40)
        self.deployment.create_topic("payments", 1, {"segment.bytes": "16384"})
        self.transaction("payer", "payments", "committed")
        self.transaction("payer", "payments", "aborted")
        self.transaction("payer", "payments", "committed")
        self.transaction("abandoned", "payments", "open")
        self.transaction("payer", "payments", "committed", count=40)
        self.join_group("analytics")
        self.add_route("fleet", "positions")
        self.share()
        if self.deployment.is_secured:
            self.add_user("alice", "events")
            self.deployment.command("quota", "set", "--user", "alice", "producer_byte_rate=1000000")
            self.deployment.command("ban", "add", "client", "banned")

    def after_restart(self) -> None:
        """What stays in active segments, in journals and in the Raft log."""
        deployment, contents = self.deployment, self.contents
        self.transaction("payer", "payments", "aborted")
        self.transaction("resumed", "payments", "open", Commit(topic="events", partition=1, offset=9, metadata=""))
        self.add_route("ships", "voyages")
        self.publish_job("second")
        committed_end = sum(len(one["values"]) + 1 for one in contents.transactions[:3])
        tier.wait_dropped(deployment.nodes[0], "history", committed_end)
        contents.tiered["history"] = tier.wait_only_active(deployment.nodes[0], "history").local_start
        if deployment.is_secured:
            self.add_user("bob", "compacted")
            for route in ("/acls", "/quotas", "/bans"):
                contents.rules[route] = json.loads(deployment.nodes[0].get(f"/api/v1{route}")[2])

    def back_up(self) -> None:
        self.deployment.back_up_to_file(self.deployment.directory / BACKUP)

    def transaction(self, name: str, topic: str, state: str, *offsets: Commit, count: int = 2) -> None:
        number = len(self.contents.transactions)
        values = [f"{number}/{n} {state} " * 80 for n in range(count)]
        producer = transactional.Librdkafka(self.deployment.bootstrap, name, TIMEOUT_MS)
        producer.write(topic, [])
        for start in range(0, count, 5):
            producer.send(topic, [(0, value) for value in values[start : start + 5]])
        if offsets:
            consumer = self.deployment.consumer("billing")
            positions = [TopicPartition(one["topic"], one["partition"], one["offset"]) for one in offsets]
            producer.client.send_offsets_to_transaction(positions, consumer.consumer_group_metadata(), LIMIT_S)
            consumer.close()
        if state != "open":
            (producer.commit if state == "committed" else producer.abort)()
        self.contents.transactions.append(
            Transaction(id=name, topic=topic, values=values, offsets=list(offsets), state=state)
        )

    def join_group(self, group: str) -> None:
        consumer = self.deployment.static_member(group, "instance-1", "ledger")
        message = consumer.poll(LIMIT_S)
        consumer.commit(message, asynchronous=False)
        self.contents.groups[group] = [Commit(topic="ledger", partition=0, offset=message.offset() + 1, metadata="")]
        consumer.close()
        [member] = self.deployment.describe_group(group).members
        self.contents.members[group] = Member(instance_id="instance-1", member_id=member.member_id, topic="ledger")

    def add_route(self, level: str, topic: str) -> None:
        route = Route(filter=level + "/{id}/position", topic=topic, published=f"{level}/7/position", key="7", value="0")
        self.deployment.create_topic(topic, 2, {})
        self.deployment.command("mqtt", "route", "add", "--filter", route["filter"], "--topic", topic, "--key", "{id}")
        self.deployment.publish(route["published"], route["value"])
        self.contents.routes.append(route)

    def share(self) -> None:
        """A share group whose member has acknowledged one message."""
        self.deployment.create_topic("jobs", 1, {})
        device = self.deployment.device("worker").start(clean=False, expiry=NEVER_S)
        assert device.subscribe("$share/workers/jobs/#", qos=1) == [1]
        self.deployment.publish("jobs/print", "acknowledged")
        device.expect(1)
        # Its answer follows the PUBACK on the connection.
        device.unsubscribe("jobs/absent")
        device.stop()
        self.contents.shares.append(Share(client_id="worker", matching_topic="jobs/print", waiting=[]))
        self.publish_job("first")

    def publish_job(self, payload: str) -> None:
        share = self.contents.shares[0]
        self.deployment.publish(share["matching_topic"], payload)
        share["waiting"].append(payload)

    def add_user(self, name: str, topic: str) -> None:
        if not self.contents.users:
            self.deployment.create_topic("private", 1, {})
        password = self.deployment.command("user", "add", name).strip()
        allow = ("acl", "add", "--principal", f"User:{name}", "--allow")
        self.deployment.command(*allow, "read", "--topic", topic)
        self.deployment.command(*allow, "read,write", "--mqtt", "private/%u/#")
        device = self.deployment.device(name, name, password).start(clean=False, expiry=NEVER_S)
        assert device.subscribe(f"private/{name}/#", qos=1) == [1]
        device.stop()
        self.contents.users.append(User(name=name, password=password, topic=topic))
