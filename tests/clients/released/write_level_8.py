"""Writes what feature level 8 added, beside what the writers of the lower levels write.

Other formats of the level need no step of their own: `CreateOpenTopic`, and the history of the clocks in the
checkpoints of MQTT links.
"""

import time
from contextlib import closing

from harness import sparkplug
from harness.api import Api
from harness.packet_client import field
from harness.records import Record
from harness.sites import SimulatedSite, wait_site
from harness.wait import let_pass, until

from . import LIMIT_S
from .contents import NEVER_S, Backlog, Contents, EdgeNode, Link, Rewound, Rotated, SetAside, has_in_metadata
from .deployment import Deployment
from .write_level_3 import CHECKPOINT_S
from .write_level_4 import shift_clock

DAY_S = 86_400
DOWNTIME_S = 30 * DAY_S
BACKFILL = "backfill"
# Shorter than the downtime, and than the age of the records' timestamps.
BACKFILL_CONFIGS = {"segment.bytes": "16384", "retention.ms": str(7 * DAY_S * 1000)}
BACKFILL_TIMESTAMP_MS = 1_600_000_000_000
GATES = 12


def start_after_downtime(deployment: Deployment, contents: Contents) -> None:
    """The nodes store records with old timestamps, and are then switched off for a month."""
    shift_clock(-DOWNTIME_S)
    deployment.start()
    deployment.create_topic(BACKFILL, 1, BACKFILL_CONFIGS)
    for number in range(6):
        value = f"{number} " * 3000
        deployment.client.produce(BACKFILL, [Record(None, value.encode(), (), BACKFILL_TIMESTAMP_MS)])
        contents.backfill.append(value)
    deployment.stop()

    shift_clock(DOWNTIME_S)
    deployment.start()
    deployment.wait_in_sync()
    for node in deployment.nodes:
        until(lambda node=node: has_in_metadata(node.data_dir, "RecordDowntime"), "the downtime", LIMIT_S, 0.2)


class Writer:
    """Writes to a deployment, and notes what it must hold from then on."""

    def __init__(self, deployment: Deployment, contents: Contents) -> None:
        self.deployment, self.contents = deployment, contents
        self.backlog = Backlog(client_id="lockkeeper", waiting={})
        self.aside = SetAside(link=Link(name="intake", scheme="mqtt", target="inbox"), topic="scans/1", payloads=[])
        self.rewound = Rewound(link=Link(name="again", scheme="mqtt", target="echo"), resent=["one", "two"], unsent="")

    def before_restart(self) -> None:
        """What ends up in sealed segments and in a snapshot of the metadata."""
        deployment = self.deployment
        deployment.create_topic("sluices", 2, {})
        device = deployment.device(self.backlog["client_id"]).start(clean=False, expiry=NEVER_S)
        assert device.subscribe("sluices/#", "weirs/#", "locks/#", qos=1) == [1, 1, 1]
        device.stop()
        self.tell_gates("sluices", "open")
        self.add_partitions(3, "half")
        self.move_level("weirs")

        self.add_links()
        self.backdate("relayed")
        self.report_site("north")
        self.number_edge_node("counted")
        if deployment.is_secured:
            deployment.command("acl", "add", "--principal", "Role:barred", "--deny", "read", "--topic", "orders")
            self.remove_user("dismissed")
            self.rotate_password("carol")

    def after_restart(self) -> None:
        """What stays in active segments, in journals and in the Raft log."""
        deployment, contents = self.deployment, self.contents
        self.add_partitions(7, "closed")
        self.move_level("locks")
        contents.backlogs.append(self.backlog)

        deployment.resume_links([self.aside["link"]])
        self.set_aside("behind the large one")
        self.pause(self.aside["link"])
        contents.set_aside_inbound.append(self.aside)

        deployment.command("link", "rewind", self.rewound["link"]["name"], "--to", "earliest")
        self.rewound["unsent"] = "three"
        deployment.publish("ticks/1", self.rewound["unsent"])
        contents.rewound.append(self.rewound)

        self.report_site("south")
        if deployment.is_secured:
            self.remove_user("resigned")
            self.rotate_password("dave")

    def back_up(self) -> None:
        """The backups of levels 2 and 3 hold all of this."""

    def tell_gates(self, level: str, payload: str) -> None:
        """The offline session gets one more message on each of several MQTT topics."""
        device = self.deployment.device().start()
        for gate in range(GATES):
            assert device.publish(f"{level}/{gate}", payload.encode()) == 0
            self.backlog["waiting"].setdefault(f"{level}/{gate}", []).append(payload)
        device.stop()

    def add_partitions(self, count: int, payload: str) -> None:
        self.deployment.command("topic", "alter", "sluices", "--partitions", str(count))
        self.deployment.wait_in_sync()
        self.tell_gates("sluices", payload)

    def move_level(self, level: str) -> None:
        """A first level goes to the overflow topic, until a topic of its name is created that is open to MQTT."""
        deployment = self.deployment
        deployment.create_topic(level, 1, {"mqtt.access": "none"})
        self.tell_gates(level, "overflowed")
        deployment.command("topic", "delete", level)
        deployment.create_topic(level, 1, {})
        self.tell_gates(level, "moved")
        assert deployment.values(level) == ["moved"] * GATES

    def add_links(self) -> None:
        """One link sets an inbound message aside, and the other copies the records that it will send again."""
        deployment = self.deployment
        for topic in ("scans", "ticks", "echo"):
            deployment.create_topic(topic, 1, {})
        deployment.create_topic("inbox", 1, {"max.message.bytes": "500"})
        common = ["--url", deployment.url("mqtt"), *(["--as", "admin"] if deployment.is_secured else [])]
        inbound = ["--in", "scans/#", "--local-prefix", "inbox/", "--on-reject", "set-aside"]
        deployment.command("link", "add", "intake", *common, *inbound)
        deployment.command("link", "add", "again", *common, "--out", "ticks/#", "--remote-prefix", "echo/")

        api = Api(deployment.nodes[0])
        until(lambda: api.get("/mqtt/subscriptions", topic=self.aside["topic"])["items"], "the link's filter", LIMIT_S)
        self.set_aside("too large " * 100)
        for payload in self.rewound["resent"]:
            deployment.publish("ticks/1", payload)
        deployment.wait_values("echo", self.rewound["resent"])
        self.pause(self.aside["link"], self.rewound["link"])

    def set_aside(self, payload: str) -> None:
        deployment, payloads = self.deployment, self.aside["payloads"]
        deployment.publish(self.aside["topic"], payload)
        payloads.append(payload)
        until(lambda: deployment.set_aside("intake") == len(payloads), "the message is set aside", LIMIT_S, 0.2)

    def pause(self, *links: Link) -> None:
        let_pass(CHECKPOINT_S, "a link stores its position once a second")
        for link in links:
            self.deployment.command("link", "pause", link["name"])
        let_pass(CHECKPOINT_S, "the links end their connections")

    def backdate(self, topic: str) -> None:
        """A connection that has declared itself a link brings a message that is a day old."""
        deployment, node = self.deployment, self.deployment.nodes[0]
        deployment.create_topic(topic, 1, {})
        age = b"\x26" + field("mainstem-age") + field(f"{DAY_S * 1000} {int(time.time() * 1000)}")
        with closing(SimulatedSite((node.host, node.mqtt_port), "relay")) as link:
            assert link.publish(f"{topic}/1", b"of yesterday", 1, False, age) == 0
        [record] = deployment.records([topic])[topic]
        assert int(dict(record.headers)["mqtt.age"] or 0) >= DAY_S * 1000, record
        self.contents.backdated.append(topic)

    def report_site(self, client_id: str) -> None:
        node, error = self.deployment.nodes[0], f"an error in the {client_id}"
        with closing(SimulatedSite((node.host, node.mqtt_port), client_id)) as site:
            site.report(last_error=error)
            site.ping()
        wait_site(Api(node), client_id)
        self.contents.sites[client_id] = error

    def number_edge_node(self, name: str) -> None:
        """Its birth and its data have the sequence numbers 0 and 1."""
        edge, node = EdgeNode(name=name, metric=f"level of {name}"), self.deployment.nodes[0]
        birth = sparkplug.head(0, 1) + sparkplug.birth(edge["metric"])
        device = self.deployment.device().start()
        assert device.publish(f"spBv1.0/dock/NBIRTH/{name}", birth) == 0
        assert device.publish(f"spBv1.0/dock/NDATA/{name}", sparkplug.head(1, 2) + sparkplug.data(1)) == 0
        device.stop()
        until(lambda: sparkplug.readings(node, name=edge["metric"], value=1), "the data is decoded", LIMIT_S, 0.1)
        sparkplug.wait_checkpoint(node)
        self.contents.numbered.append(edge)

    def remove_user(self, name: str) -> None:
        self.deployment.command("user", "add", name, "--role", "barred")
        self.deployment.command("user", "remove", name)
        self.contents.removed_users[name] = ["barred"]

    def rotate_password(self, name: str) -> None:
        former = self.deployment.command("user", "add", name).strip()
        kept = self.deployment.command("user", "passwd", name).strip()
        current = self.deployment.command("user", "passwd", name, "--keep-old", "7d").strip()
        self.contents.rotated.append(Rotated(name=name, current=current, kept=kept, former=former))
