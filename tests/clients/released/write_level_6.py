"""Writes what feature level 6 added, beside what the writers of the lower levels write."""

import base64
import json
import signal
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from harness import secured, sparkplug, srfake, tier
from harness.api import Api, to_bytes
from harness.authority import Authority
from harness.history import Client
from harness.wait import let_pass, until

from . import LIMIT_S
from .contents import NEVER_S, Birth, Contents, Quiet, Reregistered, Revoked, Share
from .deployment import Deployment
from .write_level_3 import CHECKPOINT_S
from .write_level_5 import stream

# Settings that have an effect only with security.
SECURITY = {"mqtt.header.user": "all"}
LOG_LEVEL = "info,mainstem_log=warn"
FORMER_METRICS, TRICKLE, ALARM_CLOCKS = "former.metrics", "trickle", "clocks"
# Release 0.5.0 cannot compile this schema, because the imported file is not built in there.
ALARM_CLOCK = """syntax = "proto3";
import "google/type/fraction.proto";
message AlarmClock {
  uint32 number = 1;
  google.type.Fraction volume = 2;
}
"""
EMPTY_MESSAGE_DELAY_S = 3 * 86_400
# The checkpoints of a session are amended once it follows this many partitions.
WIDE_PARTITIONS = 128
# The kinds of keys in `__mqtt_sessions`, and the first byte of a value that refers to an offset vector.
OUTBOUND, SHARE_CHECKPOINT, PACKED = 3, 8, 2
VECTOR_ID_BYTES = 16


def security_of(deployment: Deployment) -> dict[str, Any]:
    """The security state in a new backup. Nothing else lists the recorded certificates."""
    file = deployment.directory / "security.backup"
    deployment.back_up_to_file(file)
    *_, catalog, _checksum = file.read_text().splitlines()
    file.unlink()
    return dict(json.loads(catalog)["catalog"]["security"])


def trickle(deployment: Deployment, contents: Contents) -> None:
    """The only node reserves offsets in a topic that gets no record after the power cut, so its gap stays hidden."""
    deployment.create_topic(TRICKLE, 1, {})
    stream(deployment, TRICKLE, contents.trickle)


def hand_over_share(deployment: Deployment, contents: Contents) -> None:
    """The only member of a shared subscription leaves during a hand-over, so the last checkpoint keeps the mark."""
    assert deployment.cluster
    share = Share(client_id="courier", matching_topic="letters/1", waiting=["waiting"])
    name = "couriers/letters/#"
    deployment.create_topic("letters", 1, {})
    member = deployment.device(share["client_id"]).start(clean=False, expiry=NEVER_S)
    assert member.subscribe(f"$share/{name}", qos=1) == [1]
    deployment.publish(share["matching_topic"], "acknowledged")
    member.expect(1)
    # Its answer follows the PUBACK on the connection.
    member.unsubscribe("letters/absent")
    member.stop()

    partition = newest_session_record(deployment, SHARE_CHECKPOINT, name)["partition"]
    coordinator: Any = deployment.cluster.nodes[deployment.cluster.topic("__mqtt_sessions")[partition].leader]
    controller = deployment.cluster.nodes[deployment.cluster.controller()]
    follower = next(node for node in deployment.nodes if node not in (coordinator, controller))
    member = Client(coordinator, "passer-by")
    assert member.subscribe(f"$share/{name}", qos=1) == [1]
    let_pass(CHECKPOINT_S, "the coordinator stores its checkpoint")

    # A follower that does not answer keeps the hand-over from finishing before the member has left.
    follower.process.send_signal(signal.SIGSTOP)
    coordinator.process.send_signal(signal.SIGTERM)
    let_pass(1, "the coordinator parks the shared subscription")
    member.leave()
    follower.process.send_signal(signal.SIGCONT)
    coordinator.process.wait(LIMIT_S)
    coordinator.restart()
    deployment.wait_in_sync()

    deployment.publish(share["matching_topic"], "waiting")
    contents.shares.append(share)
    contents.handed_over.append(name)


def has_hand_over(deployment: Deployment, name: str) -> bool:
    """Whether the checkpoint of a shared subscription ends with the time of a hand-over and an empty list."""
    record = newest_session_record(deployment, SHARE_CHECKPOINT, name)
    value = to_bytes(record["value"]) or b""
    age_ms = record["timestamp_ms"] - int.from_bytes(value[-9:-1])
    return bool(value[-1] == 0 and abs(age_ms) < 86_400_000)


def is_amended(deployment: Deployment, client_id: str) -> bool:
    """Whether a session's outbound record lists positions. Its offset vector has all partitions of its filter."""
    value = to_bytes(newest_session_record(deployment, OUTBOUND, client_id)["value"]) or b""
    exceptions_at = 1 + VECTOR_ID_BYTES
    # The exceptions have a length of one byte. The format and the number of positions follow them.
    _format, positions, *_ = value[exceptions_at + 1 + value[exceptions_at] :]
    return value[0] == PACKED and 0 < positions < WIDE_PARTITIONS


def newest_session_record(deployment: Deployment, kind: int, owner: str) -> Any:
    key = bytes([kind, len(owner)]) + owner.encode()

    def records() -> list[Any]:
        stored = Api(deployment.nodes[0]).records(topic="__mqtt_sessions")
        return [record for record in stored if to_bytes(record["kafka"]["key"]) == key]

    found = until(records, f"a record of kind {kind} for {owner}", LIMIT_S, 0.2)
    return max(found, key=lambda record: record["offset"])


class Writer:
    """Writes to a deployment, and notes what it must hold from then on."""

    def __init__(self, deployment: Deployment, contents: Contents) -> None:
        self.deployment, self.contents = deployment, contents
        # Only the fixture with security has a test that restores its store.
        self.tiering = tier.KEPT_TOPIC if deployment.is_secured else {}
        self.password = ""

    def before_restart(self) -> None:
        """What ends up in sealed segments, in the store and in a snapshot of the metadata."""
        deployment, contents = self.deployment, self.contents
        for topic in (FORMER_METRICS, ALARM_CLOCKS):
            deployment.create_topic(topic, 1, self.tiering)

        former = {"mqtt.sparkplug.metrics.topic": FORMER_METRICS, "mqtt.created.topic.retention.ms": "604800000"}
        with srfake.running() as url, self.other_settings({**former, "schema.registry.url": url}):
            former_id = self.register_schema()
            deployment.publish(f"{ALARM_CLOCKS}/1", "\x08\x07")
            self.decode_to_former_topic()
            self.reset_retention("forecasts")

        schema = Reregistered(topic=ALARM_CLOCKS, id=self.register_schema(), former_id=former_id)
        assert schema["id"] != former_id
        contents.reregistered.append(schema)

        deployment.command("cluster", "config", f"mainstem.log.level={LOG_LEVEL}")
        contents.cluster_configs["mainstem.log.level"] = LOG_LEVEL

        if deployment.is_secured:
            self.revoke("stolen")
            self.password = deployment.command("user", "add", "crane").strip()
            rule = ("--principal", "User:crane", "--allow", "write", "--mqtt", "spBv1.0/yard/#")
            deployment.command("acl", "add", *rule)
            self.be_born_as_user("old")

    def after_restart(self) -> None:
        """What stays in active segments, in journals and in the Raft log."""
        deployment, contents = self.deployment, self.contents
        deployment.publish(f"$delayed/{EMPTY_MESSAGE_DELAY_S}/{ALARM_CLOCKS}/1", "")
        until(lambda: len(deployment.delayed()) > len(contents.delayed), "the empty message waits", LIMIT_S, 0.2)
        contents.delayed = deployment.delayed()

        if deployment.is_secured:
            self.revoke("lost")
            self.be_born_as_user("young")
            contents.reissued = security_of(deployment)["reissued"]
            [record] = deployment.records(["forecasts"])["forecasts"]
            assert "mqtt.user" in dict(record.headers), record
            for topic in (FORMER_METRICS, ALARM_CLOCKS):
                tier.wait_tiered(deployment.nodes[0], topic)

        # A node that stops writes its sessions in full. So many partitions would slow the tests of a cluster down.
        if contents.killed and contents.nodes == 1:
            self.follow_many_partitions()

        for name in contents.handed_over:
            assert has_hand_over(deployment, name), f"the checkpoint of {name} has no hand-over"

    def back_up(self) -> None:
        """The backups of levels 2 and 3 hold all of this."""

    @contextmanager
    def other_settings(self, settings: Mapping[str, str]) -> Iterator[None]:
        """The nodes run with `settings` in the block. Afterwards, only the stored data shows what these did."""
        deployment = self.deployment

        def restart(all_settings: list[dict[str, str]]) -> None:
            deployment.stop()
            for node, own in zip(deployment.nodes, all_settings, strict=True):
                node.settings = own
            deployment.start()
            deployment.wait_in_sync()

        usual = [node.settings for node in deployment.nodes]
        restart([own | settings for own in usual])
        yield
        restart(usual)

    def register_schema(self) -> int:
        """Frames the topic, and returns the id that the nodes' present registry gives its schema."""
        deployment = self.deployment
        file = deployment.directory / "alarm_clock.proto"
        file.write_text(ALARM_CLOCK)
        deployment.command("schema", "set", ALARM_CLOCKS, "--file", file, "--register", "--frame")
        [version] = Api(deployment.nodes[0]).get("/schemas/show", topic=ALARM_CLOCKS)["versions"]

        def is_known() -> bool:
            status, schema = Api(deployment.nodes[-1]).send("GET", "/schemas/show", {"topic": ALARM_CLOCKS})
            return status == 200 and schema["versions"] == [version]

        until(is_known, "the device's node has the schema", LIMIT_S, 0.1)
        return int(version["id"])

    def decode_to_former_topic(self) -> None:
        """The decoder marks the topic that it writes to."""
        deployment = self.deployment
        deployment.publish("spBv1.0/quay/NBIRTH/retired", sparkplug.birth("tide").decode())
        until(lambda: deployment.values(FORMER_METRICS), "the birth is decoded", LIMIT_S, 0.2)
        self.contents.former_metrics.append(FORMER_METRICS)

    def reset_retention(self, topic: str) -> None:
        """A publish creates the topic with a retention of seven days, which a user then unsets."""
        self.deployment.publish(f"{topic}/1", "rain")
        self.deployment.wait_in_sync(topic)
        self.deployment.command("topic", "alter", topic, "--unset", "retention.ms")
        self.contents.reset_topics.append(topic)

    def revoke(self, name: str) -> None:
        """Revokes the certificates of a name, and records a new one."""
        home = self.deployment.directory / f"authority-of-{name}"
        assert secured.init(home).returncode == 0
        file = Authority(home / "ca.pem", home / "ca.key", home).issue(f"CN={name}")
        der = x509.load_pem_x509_certificate(file.read_bytes()).public_bytes(Encoding.DER)
        revoked = Revoked(name=name, certificate=base64.b64encode(der).decode())

        self.deployment.command("cert", "revoke", name)
        answer = Api(self.deployment.nodes[0]).post("/certificates/record", certificate=revoked["certificate"])
        assert answer["recorded"]
        self.contents.revoked.append(revoked)

    def be_born_as_user(self, name: str) -> None:
        birth = Birth(user="crane", topic=f"spBv1.0/yard/NBIRTH/{name}", metric=f"load of {name}")
        device = self.deployment.device(None, birth["user"], self.password).start()
        assert device.publish(birth["topic"], sparkplug.birth(birth["metric"])) == 0
        device.stop()
        node = self.deployment.nodes[0]
        until(lambda: sparkplug.readings(node, name=birth["metric"]), "the birth is decoded", LIMIT_S, 0.1)
        self.contents.births.append(birth)

    def follow_many_partitions(self) -> None:
        """A session stays online, acknowledges one message, and leaves the next one unacknowledged."""
        deployment = self.deployment
        quiet = Quiet(client_id="wide", topic="yards/7/command", payload="late")
        deployment.create_topic("yards", WIDE_PARTITIONS, {})
        # Sessions of MQTT 3.1.1 never expire here.
        self.online = Client(deployment.nodes[-1], quiet["client_id"], level=4, clean=False)
        assert self.online.subscribe("yards/+/command", qos=1) == [1]

        def acknowledge_one() -> bool:
            deployment.publish(quiet["topic"], "acknowledged")
            self.online.message()
            let_pass(CHECKPOINT_S, "the session is stored")
            return is_amended(deployment, quiet["client_id"])

        until(acknowledge_one, "the session's checkpoint is amended", LIMIT_S)
        deployment.publish(quiet["topic"], quiet["payload"])
        let_pass(CHECKPOINT_S, "the session is stored")
        assert is_amended(deployment, quiet["client_id"])
        self.contents.quiet.append(quiet)
