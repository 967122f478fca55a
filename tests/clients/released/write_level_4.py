"""Writes what feature level 4 added, beside what the writers of the lower levels write.

Other formats of the level need no step of their own: the log's checkpoint of a killed node, delayed messages, the tails
of links' checkpoints, and a backup's sequence and claim.
"""

import os

from harness import tier
from harness.history import Client
from harness.records import Record
from harness.wait import let_pass, until

from . import LIMIT_S
from .contents import Contents, Link, Quiet, SetAside, has_seekable_dictionary
from .deployment import Deployment
from .write_level_3 import CHECKPOINT_S

SETTINGS = {"mqtt.header.format": "text"}
CLOCK_STEP_S = 3600
# A node stores the progress of its sessions once 256 records have passed.
RECORDS_FOR_PROGRESS = 300
PROGRESS = "mainstem_mqtt_progress_records_total"
# A smaller segment gets no dictionary.
INDEXED = {"segment.bytes": str(2 << 20)}
INDEXED_RECORDS, INDEXED_KEYS = 3000, 100


def shift_clock(seconds: int) -> None:
    """Moves the clock of the nodes that start from now on, which run under faketime."""
    os.environ["FAKETIME"] = f"+{int(os.environ['FAKETIME']) + seconds}"


def step_clock(deployment: Deployment) -> None:
    """The nodes start again with their clocks set back. The metadata records that step."""
    deployment.stop()
    shift_clock(-CLOCK_STEP_S)
    deployment.start()
    deployment.wait_in_sync()


class Writer:
    """Writes to a deployment, and notes what it must hold from then on."""

    def __init__(self, deployment: Deployment, contents: Contents) -> None:
        self.deployment, self.contents = deployment, contents
        self.aside = SetAside(link=Link(name="aside", scheme="mqtt", target="album"), topic="photos/1", payloads=[])

    def before_restart(self) -> None:
        """What ends up in sealed segments and in a snapshot of the metadata."""
        deployment = self.deployment
        for topic in ("photos", "album"):
            deployment.create_topic(topic, 1, {})
        options = ["--out", "photos/#", "--remote-prefix", "album/", "--on-reject", "set-aside"]
        options += ["--max-packet-size", "500", *(["--as", "admin"] if deployment.is_secured else [])]
        deployment.command("link", "add", "aside", "--url", deployment.url("mqtt"), *options)
        self.set_aside("too large " * 100)
        self.write_indexed("gauges")

    def after_restart(self) -> None:
        """What stays in active segments, in journals and in the Raft log."""
        self.deployment.resume_links([self.aside["link"]])
        self.set_aside("behind the large one")
        # Only the set-aside records hold these messages from now on.
        self.deployment.command("topic", "trim", "photos", "--before", "latest")
        self.contents.set_aside.append(self.aside)
        self.stay_quiet()

    def back_up(self) -> None:
        """The backup of level 3 holds all of this."""

    def set_aside(self, payload: str) -> None:
        deployment, payloads = self.deployment, self.aside["payloads"]
        deployment.publish(self.aside["topic"], payload)
        payloads.append(payload)
        until(lambda: deployment.set_aside("aside") == len(payloads), "the message is set aside", LIMIT_S, 0.2)
        let_pass(CHECKPOINT_S, "a link stores its position once a second")
        deployment.command("link", "pause", "aside")
        let_pass(CHECKPOINT_S, "the link ends its connection")

    def write_indexed(self, topic: str) -> None:
        self.deployment.create_topic(topic, 1, INDEXED)
        values = tier.numbered(INDEXED_RECORDS)
        records = [Record(b"%d" % (number % INDEXED_KEYS), value) for number, value in enumerate(values)]
        for start in range(0, len(records), INDEXED_KEYS):
            self.deployment.client.produce(topic, records[start : start + INDEXED_KEYS])
        for node in self.deployment.nodes:
            until(lambda node=node: has_seekable_dictionary(node.data_dir), "the dictionary is stored", LIMIT_S, 0.2)
        self.contents.indexed[f"{topic}/7"] = [value[:9].decode() for value in values[7::INDEXED_KEYS]]

    def stay_quiet(self) -> None:
        """A session stays online while the records of others pass, and then leaves one message unacknowledged."""
        deployment, node = self.deployment, self.deployment.nodes[-1]
        quiet = Quiet(client_id="quiet", topic="commands/quiet", payload="late")
        deployment.create_topic("commands", 1, {})
        # Sessions of MQTT 3.1.1 never expire here.
        self.online = Client(node, quiet["client_id"], level=4, clean=False)
        assert self.online.subscribe(quiet["topic"], qos=1) == [1]
        let_pass(CHECKPOINT_S, "the session is stored")
        before = node.metric(PROGRESS)
        deployment.client.produce("commands", [Record(b"other", b"")] * RECORDS_FOR_PROGRESS)
        until(lambda: node.metric(PROGRESS) > before, "the node stores the progress of its sessions", LIMIT_S, 0.2)
        deployment.publish(quiet["topic"], quiet["payload"])
        self.contents.quiet.append(quiet)
