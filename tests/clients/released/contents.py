"""A fixture: the data directories of a deployment and `contents.json`, which says what they hold."""

import json
import tarfile
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, TypedDict

from harness.cluster import crc32c
from harness.records import Message, Record

CONTENTS, STORE, BACKUP = "contents.json", "store", "cluster.backup"
# The store of the backup that has records.
BACKUPS = "backups"
# The session expiry interval that MQTT 5 defines as "never".
NEVER_S = 0xFFFFFFFF


class Topic(TypedDict):
    configs: dict[str, str]
    # The log start offset and the high watermark of each partition.
    watermarks: list[list[int]]
    records: list[dict[str, Any]]


class Commit(TypedDict):
    topic: str
    partition: int
    offset: int
    metadata: str


class LastBatch(TypedDict):
    """The last batch of an idempotent producer, in partition 0 of `topic`."""

    topic: str
    producer_id: int
    epoch: int
    sequence: int
    timestamp: int
    values: list[str]
    base_offset: int


class Session(TypedDict):
    client_id: str
    protocol_level: int
    # A topic that its subscription matches, and the QoS and the identifiers of the subscription.
    matching_topic: str
    qos: int
    identifiers: list[int]
    waiting: list[dict[str, Any]]


class Transaction(TypedDict):
    """Records in partition 0 of `topic`, and perhaps offsets of the group "billing"."""

    id: str
    topic: str
    values: list[str]
    offsets: list[Commit]
    # "committed", "aborted" or "open".
    state: str


class Member(TypedDict):
    """The only member of a group of the consumer protocol (KIP-848). It is static, and offline."""

    instance_id: str
    member_id: str
    topic: str


class Route(TypedDict):
    filter: str
    topic: str
    # The MQTT topic that was published to, and the key and the value of its record.
    published: str
    key: str
    value: str


class Share(TypedDict):
    """The only member of a shared subscription. It is offline."""

    client_id: str
    matching_topic: str
    waiting: list[str]


class User(TypedDict):
    """It may read the Kafka topic `topic`, and use the MQTT topics `private/NAME/#`, where it has a session."""

    name: str
    password: str
    topic: str


class Link(TypedDict):
    """A paused link that copies the topic "orders" to the topic `target` of its own cluster."""

    name: str
    scheme: str
    target: str


class ShareGroup(TypedDict):
    """A Kafka share group that has finished every record of `topic`, except those at the offsets `released`."""

    topic: str
    released: list[int]


class Take(TypedDict):
    """An offline member of a shared subscription. A QoS 2 message was sent to it, and it has not answered."""

    client_id: str
    filter: str
    payload: str


class Unreleased(TypedDict):
    """A QoS 2 publish of an offline client that got its PUBREC, and has sent no PUBREL."""

    client_id: str
    topic: str
    payload: str
    packet_id: int


class SetAside(TypedDict):
    """A paused link that has set these messages of `topic` aside, because the first is too large."""

    link: Link
    topic: str
    payloads: list[str]


class Quiet(TypedDict):
    """A session that was online at the end. It has not acknowledged the one message behind its progress record."""

    client_id: str
    topic: str
    payload: str


class Framed(TypedDict):
    """A topic with a framed schema, one record and one dead letter. The prefix and the bare payload are in hex."""

    topic: str
    prefix: str
    payload: str


class EdgeNode(TypedDict):
    """A Sparkplug edge node. Its birth, which is deleted, gives the alias 1 to `metric`."""

    name: str
    metric: str


class Will(TypedDict):
    """The delayed, retained will of a session that was online at the end."""

    client_id: str
    topic: str
    payload: str


class Reregistered(TypedDict):
    """A topic with a framed schema that a second registry has given a new id. Its one record has the former id."""

    topic: str
    id: int
    former_id: int


class Revoked(TypedDict):
    """A name whose certificates are revoked, except `certificate`, which is DER in Base64."""

    name: str
    certificate: str


class Birth(TypedDict):
    """A Sparkplug birth that a stored user has published."""

    user: str
    topic: str
    metric: str


class Backlog(TypedDict):
    """An offline session whose messages lie on both sides of added partitions, and of moves of first levels."""

    client_id: str
    # MQTT topic -> its payloads, in their order.
    waiting: dict[str, list[str]]


class Rewound(TypedDict):
    """A paused link that has copied `resent`, and is rewound to send them again before `unsent`."""

    link: Link
    resent: list[str]
    unsent: str


class Rotated(TypedDict):
    """A user whose password before the current one is kept for a week. The one before that is revoked."""

    name: str
    current: str
    kept: str
    former: str


@dataclass
class Contents:
    nodes: int
    killed: bool
    # What the nodes were started with, and must be started with again.
    settings: dict[str, str]
    cluster_id: str = ""
    cluster_configs: dict[str, str] = field(default_factory=dict)
    # Topic -> number of partitions, internal topics included.
    partitions: dict[str, int] = field(default_factory=dict)
    topics: dict[str, Topic] = field(default_factory=dict)
    groups: dict[str, list[Commit]] = field(default_factory=dict)
    producers: list[LastBatch] = field(default_factory=list)
    retained: list[dict[str, Any]] = field(default_factory=list)
    sessions: list[Session] = field(default_factory=list)
    # What feature level 2 added.
    transactions: list[Transaction] = field(default_factory=list)
    members: dict[str, Member] = field(default_factory=dict)
    routes: list[Route] = field(default_factory=list)
    shares: list[Share] = field(default_factory=list)
    # Topic -> the offset below which the records of partition 0 are only in the store.
    tiered: dict[str, int] = field(default_factory=dict)
    users: list[User] = field(default_factory=list)
    # Admin route -> its answer, for ACLs, quotas and bans.
    rules: dict[str, Any] = field(default_factory=dict)
    # What feature level 3 added.
    links: list[Link] = field(default_factory=list)
    # The values in the topic "orders". The links have copied all but the last.
    orders: list[str] = field(default_factory=list)
    share_groups: dict[str, ShareGroup] = field(default_factory=dict)
    # Client id -> its records in `mqtt.presence`.
    presence: dict[str, list[dict[str, Any]]] = field(default_factory=dict)
    # The waiting messages, as `mainstem mqtt delayed --json` lists them.
    delayed: list[dict[str, Any]] = field(default_factory=list)
    takes: list[Take] = field(default_factory=list)
    unreleased: list[Unreleased] = field(default_factory=list)
    # The names of the topics whose sealed segments are repacked.
    repacked: list[str] = field(default_factory=list)
    # What feature level 4 added.
    set_aside: list[SetAside] = field(default_factory=list)
    quiet: list[Quiet] = field(default_factory=list)
    # An MQTT topic in a segment with a seekable dictionary -> the beginnings of its payloads.
    indexed: dict[str, list[str]] = field(default_factory=dict)
    # What feature level 5 added.
    framed: list[Framed] = field(default_factory=list)
    edge_nodes: list[EdgeNode] = field(default_factory=list)
    wills: list[Will] = field(default_factory=list)
    # The values in the topic "stream". On a single node, a power cut has left a gap between them.
    stream: list[str] = field(default_factory=list)
    # A paused link -> its options, as `mainstem link show --json` prints them.
    link_options: dict[str, dict[str, Any]] = field(default_factory=dict)
    # What feature level 6 added.
    reregistered: list[Reregistered] = field(default_factory=list)
    # The values in the topic "trickle". A power cut has left a hidden gap behind them.
    trickle: list[str] = field(default_factory=list)
    # The topics whose chosen retention of seven days a user has unset.
    reset_topics: list[str] = field(default_factory=list)
    # The topics that hold decoded Sparkplug metrics, although the settings name another topic.
    former_metrics: list[str] = field(default_factory=list)
    # The shared subscriptions, as GROUP/FILTER, whose checkpoints are marked as a hand-over.
    handed_over: list[str] = field(default_factory=list)
    revoked: list[Revoked] = field(default_factory=list)
    # The recorded certificates, as the catalog of a backup lists them.
    reissued: list[dict[str, str]] = field(default_factory=list)
    births: list[Birth] = field(default_factory=list)
    # What feature level 8 added.
    # The values in the topic "backfill", which has old timestamps and has gone through a month of downtime.
    backfill: list[str] = field(default_factory=list)
    backlogs: list[Backlog] = field(default_factory=list)
    set_aside_inbound: list[SetAside] = field(default_factory=list)
    rewound: list[Rewound] = field(default_factory=list)
    # The names of the topics with a backdated record.
    backdated: list[str] = field(default_factory=list)
    # The client id of a site -> the last error in its report.
    sites: dict[str, str] = field(default_factory=dict)
    # The edge nodes of the group "dock", whose last sequence number is 1.
    numbered: list[EdgeNode] = field(default_factory=list)
    # A removed user -> its roles that have a Deny.
    removed_users: dict[str, list[str]] = field(default_factory=dict)
    rotated: list[Rotated] = field(default_factory=list)

    def settings_in(self, directory: Path) -> dict[str, str]:
        """The settings for a copy of the fixture in `directory`."""
        return {key: value.replace("{directory}", str(directory)) for key, value in self.settings.items()}


def set_boot_id(data_dir: Path, boot_id: str) -> None:
    """A killed node tells a crash from a power cut by the boot id, which must not be left to the test's machine."""
    path = data_dir / "life.json"
    life = {**json.loads(path.read_text())["life"], "boot_id": boot_id}
    path.write_text(json.dumps({"life": life, "crc32c": crc32c(json.dumps(life, separators=(",", ":")).encode())}))


def has_in_metadata(data_dir: Path, key: str) -> bool:
    """Whether the metadata has this JSON key. RocksDB stores its values uncompressed."""
    files = [path for path in (data_dir / "metadata").iterdir() if path.suffix in (".log", ".sst")]
    return any(f'"{key}"'.encode() in path.read_bytes() for path in files)


def has_snapshot(data_dir: Path) -> bool:
    """Whether the metadata has a Raft snapshot."""
    return has_in_metadata(data_dir, "snapshot_id")


def is_repacked(data_dir: Path) -> bool:
    """Whether the first of the readings that MQTT has stored without compression is now compressed."""
    first_reading = b'{"number": 0, "status": "to be repacked"}'
    try:
        return not any(first_reading in path.read_bytes() for path in data_dir.glob("log/partitions/*/*/*.log"))
    except FileNotFoundError:
        return False


def has_seekable_dictionary(data_dir: Path) -> bool:
    try:
        files = (path for path in data_dir.glob("log/partitions/*/*/*") if path.suffix != ".log")
        return any(b"MSLD" in path.read_bytes() for path in files)
    except FileNotFoundError:
        return False


def record_row(record: Record) -> dict[str, Any]:
    """A Kafka record as JSON."""
    headers = [[name, _text(value)] for name, value in record.headers]
    return {**asdict(record), "key": _text(record.key), "value": _text(record.value), "headers": headers}


def message_row(message: Message) -> dict[str, Any]:
    """An MQTT message as JSON, without the fields that depend on the subscription or the attempt."""
    row = {**asdict(message), "payload": _text(message.payload), "correlation": _text(message.correlation)}
    del row["identifiers"], row["dup"]
    return {**row, "user": [list(pair) for pair in message.user]}


def _text(data: bytes | None) -> str | None:
    """Latin-1 maps every byte to one character, and leaves ASCII readable."""
    return None if data is None else data.decode("latin-1")


def pack(archive: Path, directory: Path, contents: Contents) -> None:
    def anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
        # RocksDB's diagnostic log is never read back, and describes the machine that wrote it.
        if Path(member.name).name.startswith("LOG"):
            return None
        member.uid, member.gid, member.uname, member.gname, member.mtime = 0, 0, "", "", 0
        return member

    (directory / CONTENTS).write_text(json.dumps(asdict(contents), indent=1) + "\n")
    with tarfile.open(archive, "w:xz") as tar:
        patterns = (CONTENTS, "node-*/data", STORE, BACKUP, BACKUPS)
        for path in (one for pattern in patterns for one in sorted(directory.glob(pattern))):
            tar.add(path, str(path.relative_to(directory)), filter=anonymous)


def unpack(archive: Path, directory: Path) -> Contents:
    with tarfile.open(archive) as tar:
        # Debian 12's Python has no extraction filters.
        tar.extraction_filter = getattr(tarfile, "data_filter", None)
        tar.extractall(directory)
    return Contents(**json.loads((directory / CONTENTS).read_text()))
