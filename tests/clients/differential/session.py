"""Sends the requests of one scenario to one broker, and collects the answers."""

import socket
import struct
from collections.abc import Callable, Collection, Mapping
from contextlib import nullcontext
from typing import Any, NamedTuple

from harness.wait import until

from .answers import View
from .codec import Codec, Message

LIMIT_S = 40.0
TIMEOUT_MS = 30_000
CLIENT_ID = "differential"
UNSUPPORTED_VERSION = b"\0\x23"
# After these, Kafka's broker takes a moment to learn what its controller did.
CHANGE_METADATA = (
    "CreateTopics", "DeleteTopics", "CreatePartitions", "AlterConfigs", "IncrementalAlterConfigs", "AlterClientQuotas",
)  # fmt: skip

Only = Mapping[str, Collection[Any]]


def request(text: str) -> Codec:
    """`Fetch v12` as a codec."""
    api, version = text.split()[:2]
    return Codec(api, int(version.strip("v:")))


class Pending(NamedTuple):
    """A request in flight. Its connection is closed after the response, unless it is `kept`."""

    codec: Codec
    connection: socket.socket
    kept: bool = False

    def response(self) -> Message | str:
        """The response, or what happened instead."""
        with nullcontext() if self.kept else self.connection, self.connection.makefile("rb") as stream:
            try:
                prefix = stream.read(4)
            except ConnectionResetError:
                prefix = b""
            if not prefix:
                return "connection closed"
            frame = stream.read(struct.unpack(">i", prefix)[0])
        if frame[:4] != struct.pack(">i", 1):
            return "no response"
        if self.codec.api == "ApiVersions" and frame[4:6] == UNSUPPORTED_VERSION:
            return Codec("ApiVersions", 0).response(frame)
        return self.codec.response(frame)


class Session:
    """A case is named as `Fetch v12: what it is about`, which also says what is sent."""

    def __init__(self, port: int, settle: Callable[[], None] = lambda: None) -> None:
        self.port, self.settle = port, settle
        self.answers: dict[str, Any] = {}
        self.aliases: dict[Any, str] = {}

    def connect(self) -> socket.socket:
        return socket.create_connection(("127.0.0.1", self.port), LIMIT_S)

    def send(
        self, what: str, /, client_id: str | bytes | None = CLIENT_ID, cut: int | None = None, **fields: Any
    ) -> Pending:
        """Sends a request, or its first `cut` bytes as a whole frame, and does not wait. `on=` gives a connection."""
        kept = fields.pop("on", None)
        codec = request(what)
        frames = [codec.request(1, client_id, fields)[:cut]]
        if fields.get("acks") == 0:
            # The answer to this one shows that the first has none.
            frames.append(Codec("ApiVersions", 0).request(2, client_id, {}))
        connection = kept or self.connect()
        connection.sendall(b"".join(struct.pack(">i", len(frame)) + frame for frame in frames))
        return Pending(codec, connection, bool(kept))

    def call(self, what: str, /, **fields: Any) -> Message:
        """A request that is no case: it prepares one."""
        response = self._finish(self.send(what, **fields))
        assert isinstance(response, dict), f"{what}: {response}"
        return response

    def ask(self, case: str, /, **fields: Any) -> Message:
        """A case. Returns the whole response, for the cases that build on it. `only=` narrows what is compared."""
        only = fields.pop("only", None)
        return self.answer(case, self.send(case, **fields), only)

    def answer(self, case: str, pending: Pending, only: Only | None = None) -> Message:
        """A case whose request is in flight."""
        assert case not in self.answers, f"two cases are called {case}"
        response = self._finish(pending)
        self.answers[case] = View(self.aliases, only or {}).of(response)
        return response if isinstance(response, dict) else {}

    def _finish(self, pending: Pending) -> Message | str:
        response = pending.response()
        if pending.codec.api in CHANGE_METADATA:
            self.settle()
        return response

    def topic(self, name: str, partitions: int = 1, configs: Mapping[str, str] | None = None) -> Any:
        """Creates a topic that keeps its records for ever. Returns its id."""
        pairs = [{"name": key, "value": value} for key, value in ({"retention.ms": "-1"} | dict(configs or {})).items()]
        topic = {"name": name, "num_partitions": partitions, "replication_factor": 1, "configs": pairs}
        (created,) = self.call("CreateTopics v7", topics=[topic], timeout_ms=TIMEOUT_MS)["topics"]
        assert created["error_code"] == 0, created
        self.aliases[created["topic_id"]] = f"<id of {name}>"
        ends = [{"name": name, "partitions": [{"partition_index": n, "timestamp": -1} for n in range(partitions)]}]

        def is_led() -> bool:
            (found,) = self.call("ListOffsets v1", replica_id=-1, topics=ends)["topics"]
            return not any(partition["error_code"] for partition in found["partitions"])

        until(is_led, f"a leader for each partition of {name}", LIMIT_S)
        return created["topic_id"]
