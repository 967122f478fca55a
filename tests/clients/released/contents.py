"""A fixture: the data directories of a deployment and `contents.json`, which says what they hold."""

import json
import tarfile
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, TypedDict

from harness.records import Message, Record

CONTENTS, STORE, BACKUP = "contents.json", "store", "cluster.backup"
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

    def settings_in(self, directory: Path) -> dict[str, str]:
        """The settings for a copy of the fixture in `directory`."""
        return {key: value.replace("{directory}", str(directory)) for key, value in self.settings.items()}


def has_snapshot(data_dir: Path) -> bool:
    """Whether the metadata has a Raft snapshot. Its description is JSON, which RocksDB stores uncompressed."""
    files = [path for path in (data_dir / "metadata").iterdir() if path.suffix in (".log", ".sst")]
    return any(b'"snapshot_id"' in path.read_bytes() for path in files)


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
        for path in (one for name in (CONTENTS, "node-*/data", STORE, BACKUP) for one in sorted(directory.glob(name))):
            tar.add(path, str(path.relative_to(directory)), filter=anonymous)


def unpack(archive: Path, directory: Path) -> Contents:
    with tarfile.open(archive) as tar:
        # Debian 12's Python has no extraction filters.
        tar.extraction_filter = getattr(tarfile, "data_filter", None)
        tar.extractall(directory)
    return Contents(**json.loads((directory / CONTENTS).read_text()))
