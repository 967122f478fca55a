"""Writes the fixture data directories with the binary under test."""

import random
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple, Protocol
from unittest.mock import patch

from confluent_kafka import TopicPartition

from harness.admin_wire import BROKER, TOPIC, Wire
from harness.device import V5, V311, Device
from harness.kafka_clients import CODECS
from harness.records import Message, Record, kafka_topic_of
from harness.wait import until

from . import (
    LIMIT_S,
    wire,
    write_level_2,
    write_level_3,
    write_level_4,
    write_level_5,
    write_level_6,
    write_level_7,
    write_level_8,
)
from .contents import NEVER_S, Commit, Contents, LastBatch, Session, Topic, has_snapshot, message_row, pack, record_row
from .deployment import Deployment, json_lines


class Kind(NamedTuple):
    nodes: int
    killed: bool
    snapshot: bool = False


class LaterWriter(Protocol):
    def before_restart(self) -> None: ...
    def after_restart(self) -> None: ...
    def back_up(self) -> None: ...


# By the name of the archive.
KINDS = {
    "one-node-stopped": Kind(1, killed=False),
    "one-node-killed": Kind(1, killed=True),
    "three-nodes-stopped": Kind(3, killed=False),
    "three-nodes-killed": Kind(3, killed=True),
    "metadata-snapshot": Kind(1, killed=True, snapshot=True),
}
# Feature level -> the writer of what it has added.
LATER_WRITERS: dict[int, Callable[[Deployment, Contents], LaterWriter]] = {
    2: write_level_2.Writer,
    3: write_level_3.Writer,
    4: write_level_4.Writer,
    5: write_level_5.Writer,
    6: write_level_6.Writer,
    8: write_level_8.Writer,
}
# A node takes a snapshot of the metadata after this many commands.
SNAPSHOT_COMMANDS = 5000
# The wall clock of the nodes that write: 2100-01-01. Producer state expires by the broker's clock, after 25 days at
# most whatever is configured. State that is dated in the future does not age.
WRITTEN_AT_S = 4_102_444_800
TIMESTAMP_MS = 1_700_000_000_000
MILLENNIUM_MS = str(1000 * 365 * 86_400_000)
SETTINGS = {
    "log.retention.ms": "-1",
    "log.roll.ms": MILLENNIUM_MS,
    "log.cleaner.delete.retention.ms": MILLENNIUM_MS,
    "offsets.retention.minutes": "2147483647",
    "producer.id.expiration.ms": "2147483647",
    "mqtt.created.topic.retention.ms": "-1",
    "mqtt.max.session.expiry.interval": str(NEVER_S),
    "mqtt.persistent.client.expiration": str(NEVER_S),
    # Small files, and few of them.
    "mainstem.io.shards": "2",
    "mainstem.journal.bytes": "1048576",
    "offsets.topic.num.partitions": "2",
    "mqtt.sessions.partitions": "2",
    "mqtt.retained.partitions": "2",
    # Maintenance runs at once: the generator waits for it, and the test sees if it removes too much.
    "log.cleaner.backoff.ms": "100",
    "log.retention.check.interval.ms": "100",
    "offsets.retention.check.interval.ms": "100",
    "log.segment.delete.delay.ms": "0",
    "group.initial.rebalance.delay.ms": "0",
    "mqtt.sys.interval": "0",
}
SMALL_SEGMENTS = {"segment.bytes": "16384"}
# Topic -> number of partitions, and configs.
TOPICS: dict[str, tuple[int, dict[str, str]]] = {
    "events": (3, {**SMALL_SEGMENTS, "retention.ms": "-1", "max.message.bytes": "500000"}),
    "compacted": (1, {**SMALL_SEGMENTS, "cleanup.policy": "compact", "min.cleanable.dirty.ratio": "0.001"}),
    "ledger": (1, {**SMALL_SEGMENTS, "mainstem.flush": "always", "mqtt.access": "none"}),
    "trimmed": (1, {}),
    "empty": (2, {"message.timestamp.type": "LogAppendTime"}),
}
# Created by the first MQTT publish.
MQTT_TOPIC = "sensors"


class Writer:
    """Writes to a deployment, and notes what it must hold from then on."""

    def __init__(self, deployment: Deployment, contents: Contents) -> None:
        self.deployment, self.contents = deployment, contents
        self.configs = {name: dict(configs) for name, (_, configs) in TOPICS.items()}
        self.records: dict[str, list[Record]] = {name: [] for name in TOPICS}
        self.published: list[Message] = []
        self.retained: dict[str, Message] = {}

    def before_restart(self) -> None:
        """What ends up in sealed segments."""
        for name, (partitions, configs) in TOPICS.items():
            self.deployment.create_topic(name, partitions, configs)
        self.administer()
        for turn in range(15):
            self.events(turn)
        for turn in range(8):
            value = b"turn %d " % turn * 30
            self.produce(
                "compacted", [Record(b"key-%d" % n, value, (("turn", b"%d" % turn),)) for n in range(turn, 30)]
            )
        self.produce("compacted", [Record(b"key-1", None), Record(b"key-20", None)])
        self.records["compacted"] = sorted(
            {record.key: record for record in self.records["compacted"]}.values(), key=lambda record: record.offset
        )
        self.idempotent_producer(batches=12)
        self.commit("billing", [("events", 0, 3, "superseded"), ("events", 1, 7, "checkpoint 1")])
        self.consume_as_member("dashboard")
        self.publish(Message("sensors/kitchen/state", b"superseded", 1, retain=True))
        self.publish(Message("sensors/cellar/state", b"to be cleared", 1, retain=True))
        self.publish(Message("sensors/attic/state", b"\x00\xff", 2, True, (("unit", "raw"),), "application/x-raw"))
        self.open_sessions()
        self.publish(Message("sensors/hall/temp", b"19.5", 1))
        self.publish(Message("sensors/garden/temp", b"matches no subscription", 1))

    def after_restart(self) -> None:
        """What stays in active segments and journals."""
        self.wait_compacted()
        # New keys only, so that no later compaction has anything to remove.
        self.produce("compacted", [Record(b"late-%d" % n, b"not compacted") for n in range(3)])
        self.events(15)
        self.idempotent_producer(batches=3)
        self.commit("billing", [("events", 0, 11, "checkpoint 2"), ("ledger", 0, 5, "")])
        self.publish(Message("sensors/kitchen/state", b"on", 1, retain=True))
        self.publish(Message("sensors/cellar/state", b"", 1, retain=True))
        self.publish(
            Message("sensors/hall/temp", b"20", 2, False, (("a", "1"), ("a", "2")), "text/plain", "re", b"\1", 1)
        )
        self.publish(Message("sensors/hall/door", b"open", 1))

    # === Kafka ===

    def administer(self) -> None:
        """Changes of the metadata other than new topics."""
        admin = self.deployment.admin()
        self.deployment.create_topic("deleted", 1, {})
        admin.delete_topics(["deleted"])["deleted"].result()
        node = Wire(self.deployment.bootstrap.split(",")[0])
        for kind, name, key, value in [
            (TOPIC, "events", "max.message.bytes", "600000"),
            (BROKER, "", "message.max.bytes", "2000000"),
        ]:
            outcome = node.alter(kind, name, key, value)
            assert outcome.code == 0, outcome
            (self.configs[name] if kind == TOPIC else self.contents.cluster_configs)[key] = value
        self.produce("trimmed", [Record(None, b"%d" % n) for n in range(10)])
        for future in admin.delete_records([TopicPartition("trimmed", 0, 4)]).values():
            future.result()
        del self.records["trimmed"][:4]

    def force_snapshot(self) -> None:
        """Everything so far ends up in a snapshot of the metadata, and its commands are purged from the Raft log."""
        [node], key = self.deployment.nodes, "message.max.bytes"
        for number in range(SNAPSHOT_COMMANDS):
            value = self.contents.cluster_configs[key] = str(3_000_000 + number % 2)
            assert Wire(node.bootstrap).alter(BROKER, "", key, value).code == 0
        until(lambda: has_snapshot(node.data_dir), "a snapshot of the metadata", LIMIT_S, 0.2)

    def produce(self, topic: str, records: list[Record], codec: str = "none") -> None:
        first_ms = TIMESTAMP_MS + len(self.records[topic])
        records = [replace(record, timestamp=first_ms + n) for n, record in enumerate(records)]
        for record, (partition, offset) in zip(
            records, self.deployment.client.produce(topic, records, codec), strict=True
        ):
            self.records[topic].append(replace(record, partition=partition, offset=offset))

    def events(self, turn: int) -> None:
        """Records of every shape, with the turn's codec."""
        noise = random.Random(turn)
        records = [
            Record(b"device-%d" % n, b"%d/%d " % (turn, n) * 120 + noise.randbytes(8), (("turn", b"%d" % turn),))
            for n in range(24)
        ]
        records += [
            Record(None, b"null key"),
            Record(b"", b""),
            Record(b"\xff\x00", None, (("null", None), ("twice", b"1"), ("twice", b"\xfe"))),
        ]
        self.produce("events", records, CODECS[turn % len(CODECS)])

    def idempotent_producer(self, batches: int) -> None:
        producer_id, epoch = self.deployment.new_producer()
        for number in range(batches):
            values = [f"{producer_id}/{number}/{n} " * 150 for n in range(2)]
            batch = wire.Batch(producer_id, epoch, 2 * number, TIMESTAMP_MS, [value.encode() for value in values])
            error, base = self.deployment.produce_batch("ledger", batch)
            assert error == 0, f"produce failed with error {error}"
            self.records["ledger"] += [
                Record(None, v, (), TIMESTAMP_MS, 0, base + n) for n, v in enumerate(batch.values)
            ]
        self.contents.producers.append(
            LastBatch(
                topic="ledger",
                producer_id=producer_id,
                epoch=epoch,
                sequence=batch.sequence,
                timestamp=TIMESTAMP_MS,
                values=values,
                base_offset=base,
            )
        )

    def commit(self, group: str, offsets: list[tuple[str, int, int, str]], member: Any = None) -> None:
        consumer = member or self.deployment.consumer(group)
        done = consumer.commit(offsets=[TopicPartition(*offset) for offset in offsets], asynchronous=False)
        assert not any(partition.error for partition in done), done
        consumer.close()
        commits = {(c["topic"], c["partition"]): c for c in self.contents.groups.get(group, [])}
        for topic, partition, offset, metadata in offsets:
            commits[topic, partition] = Commit(topic=topic, partition=partition, offset=offset, metadata=metadata)
        self.contents.groups[group] = [commits[key] for key in sorted(commits)]

    def consume_as_member(self, group: str) -> None:
        """A group that had a member stores its generation and protocol beside its offsets."""
        consumer = self.deployment.consumer(group)
        consumer.subscribe(["events"])
        until(lambda: consumer.poll(0.1) is not None, f"{group} gets a record", LIMIT_S)
        self.commit(group, [("events", partition, 20 + partition, "") for partition in range(3)], consumer)

    def wait_compacted(self) -> None:
        """Waits until the files of every replica hold only the newest record of each key."""
        wanted = [record.offset for record in self.records["compacted"]]
        for node in self.deployment.nodes:
            until(lambda node=node: stored_offsets(node.data_dir, b"key-") == wanted, "compaction", LIMIT_S, 0.2)

    # === MQTT ===

    def open_sessions(self) -> None:
        """Sessions that have acknowledged one message, which they must not get again."""
        for client_id, level, qos, identifier in [("v5", V5, 2, 42), ("v311", V311, 1, None)]:
            device = Device(self.deployment.nodes[-1], client_id, level).start(clean=False, expiry=NEVER_S)
            assert (
                device.subscribe("sensors/hall/#", f"sensors/{client_id}", qos=qos, identifier=identifier) == [qos] * 2
            )
            self.publish(Message(f"sensors/{client_id}", b"acknowledged", 1))
            device.expect(1)
            # Its answer follows the PUBACK on the connection.
            device.subscribe("sensors/garden/#", qos=qos)
            device.unsubscribe("sensors/garden/#")
            device.stop()
            self.contents.sessions.append(
                Session(
                    client_id=client_id,
                    protocol_level=int(level),
                    matching_topic="sensors/hall/new",
                    qos=qos,
                    identifiers=[identifier] if identifier else [],
                    waiting=[],
                )
            )

    def publish(self, message: Message) -> None:
        device = Device(self.deployment.nodes[0], "publisher").start()
        assert device.publish_message(message) == 0, f"{message} was rejected"
        device.stop()
        self.published.append(message)
        if message.retain:
            self.retained[message.topic] = message
        for session in self.contents.sessions if message.topic.startswith("sensors/hall/") else []:
            delivered = message if session["protocol_level"] == V5 else Message(message.topic, message.payload)
            session["waiting"].append(message_row(replace(delivered, qos=min(message.qos, session["qos"]))))

    # === the result ===

    def describe(self) -> None:
        """Completes the contents with what the broker chose, and checks that it serves what was written."""
        deployment, contents = self.deployment, self.contents
        read = deployment.records([*TOPICS, MQTT_TOPIC, *contents.repacked, *contents.backdated])
        for name, records in self.records.items():
            assert read[name] == sorted(records, key=lambda record: (record.partition, record.offset)), name
            assert deployment.configs(name) == self.configs[name], deployment.configs(name)
        published = [(kafka_topic_of(message.topic)[1], message.payload) for message in self.published]
        assert [(record.key, record.value) for record in read[MQTT_TOPIC]] == published
        contents.cluster_id = deployment.nodes[0].status()["cluster_id"]
        contents.partitions = deployment.partitions()
        contents.retained = [message_row(message) for _, message in sorted(self.retained.items()) if message.payload]
        for name, records in read.items():
            contents.topics[name] = Topic(
                configs=deployment.configs(name),
                watermarks=deployment.watermarks(name, contents.partitions[name]),
                records=[record_row(record) for record in records],
            )


def stored_offsets(data_dir: Path, key_prefix: bytes) -> list[int]:
    """The offsets of the records in a node's segment files whose key has this prefix."""
    items = json_lines("log", "dump", "--records", "--json", data_dir)
    return [i["offset"] for i in items if i["kind"] == "record" and (i["key"] or "").startswith(key_prefix.decode())]


@contextmanager
def future_clock(start_s: int = WRITTEN_AT_S) -> Iterator[None]:
    """Processes that are started in the block find the wall clock at `start_s`, running on."""
    preload = subprocess.check_output(["faketime", "-m", "-f", "+0", "printenv", "LD_PRELOAD"], text=True).strip()
    ahead = f"+{start_s - int(time.time())}"
    variables = {"LD_PRELOAD": preload, "FAKETIME": ahead, "DONT_FAKE_MONOTONIC": "1", "NO_FAKE_STAT": "1"}
    with patch.dict("os.environ", variables):
        yield


def write_fixture(archive: Path, kind: Kind, level: int) -> None:
    """`level` is the feature level of the release. From level 2 on, the fixture with the snapshot has security."""
    killed, settings = kind.killed, SETTINGS
    if level >= 2:
        settings = settings | write_level_2.SETTINGS | (write_level_2.SECURITY if kind.snapshot else {})
    if level >= 3:
        settings = settings | write_level_3.SETTINGS
    if level >= 4:
        settings = settings | write_level_4.SETTINGS
    if level >= 5:
        settings = settings | write_level_5.SETTINGS
    if level >= 6 and kind.snapshot:
        settings = settings | write_level_6.SECURITY
    if level >= 7 and kind.nodes > 1:
        settings = settings | write_level_7.SETTINGS
    contents = Contents(kind.nodes, killed, settings)
    with (
        tempfile.TemporaryDirectory() as scratch,
        write_level_5.registry(level) as registry,
        future_clock(),
        Deployment(Path(scratch), kind.nodes, contents.settings_in(Path(scratch)) | registry) as deployment,
    ):
        if deployment.cluster:
            # The metadata keeps these addresses, and a copy dials them until it has learnt the new ones. No test
            # listens there.
            for node in deployment.nodes:
                node.host = f"127.51.{1 + killed}.{node.number}"
            deployment.cluster.seeds = [node.peer_address for node in deployment.nodes]
        writer = Writer(deployment, contents)
        additions = [of_level(deployment, contents) for since, of_level in LATER_WRITERS.items() if since <= level]
        if level >= 8:
            write_level_8.start_after_downtime(deployment, contents)
        else:
            deployment.start()
        writer.before_restart()
        for addition in additions:
            addition.before_restart()
        if level >= 6 and kind.nodes > 1:
            write_level_6.hand_over_share(deployment, contents)
        if level >= 6 and kind.nodes == 1:
            write_level_6.trickle(deployment, contents)
        if level >= 5 and kind.nodes == 1:
            write_level_5.cut_power(deployment, contents)
        if level >= 4:
            write_level_4.step_clock(deployment)
        if kind.snapshot:
            writer.force_snapshot()
        deployment.stop()
        deployment.start()
        deployment.wait_in_sync()
        writer.after_restart()
        for addition in additions:
            addition.after_restart()
        for addition in additions if deployment.is_secured else []:
            addition.back_up()
        deployment.wait_in_sync()
        writer.describe()
        if killed:
            deployment.kill()
        else:
            deployment.stop()
        for node in deployment.nodes:
            node.verify()
            if level >= 7 and kind.nodes > 1:
                assert write_level_7.RECORDED in node.log_path.read_text()
        pack(archive, Path(scratch), contents)
