"""One Kafka connection that sends any request in any order, logged in or not."""

import base64
import hashlib
import hmac
import socket
import ssl
import struct
from collections.abc import Iterator
from typing import Any, Self

from differential.codec import Codec, Message
from differential.session import request

from .secured import ADMIN, SecuredNode

LIMIT_S = 20.0


class Closed(Exception):
    """The broker closed the connection."""


class KafkaConnection:
    """Requests are named as `Fetch v12`, with the fields of Kafka's message schemas in snake case."""

    def __init__(
        self, port: int, tls: ssl.SSLContext | None = None, client_id: str = "test", host: str = "127.0.0.1"
    ) -> None:
        self.socket = socket.create_connection((host, port), LIMIT_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_hostname="localhost")
        self.client_id = client_id
        self.in_flight: list[Codec] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.socket.close()

    def send_frame(self, frame: bytes) -> None:
        try:
            self.socket.sendall(struct.pack(">i", len(frame)) + frame)
        except (ConnectionError, ssl.SSLError) as error:
            raise Closed from error

    def read_frame(self) -> bytes:
        return self._read(struct.unpack(">i", self._read(4))[0])

    def _read(self, count: int) -> bytes:
        data = bytearray()
        while len(data) < count:
            try:
                piece = self.socket.recv(count - len(data))
            except (ConnectionError, ssl.SSLError) as error:
                raise Closed from error
            if not piece:
                raise Closed
            data += piece
        return bytes(data)

    def send(self, what: str, /, **fields: Any) -> None:
        self.in_flight.append(request(what))
        self.send_frame(self.in_flight[-1].request(1, self.client_id, fields))

    def receive(self) -> Message:
        return self.in_flight.pop(0).response(self.read_frame())

    def call(self, what: str, /, **fields: Any) -> Message:
        self.send(what, **fields)
        return self.receive()

    def is_closed(self) -> bool:
        """Waits for the broker: true if it closes the connection, false if it sends something."""
        try:
            self._read(1)
        except Closed:
            return True
        return False

    def authenticate(self, mechanism: str, token: bytes, version: int = 2) -> Message:
        """A handshake and the first SaslAuthenticate. Returns the response to that."""
        assert self.call("SaslHandshake v1", mechanism=mechanism)["error_code"] == 0
        return self.call(f"SaslAuthenticate v{version}", auth_bytes=token)

    def plain(self, user: str, password: str, version: int = 2) -> Message:
        return self.authenticate("PLAIN", f"\0{user}\0{password}".encode(), version)


def logged_in(node: SecuredNode, user: str = ADMIN, password: str = "", client_id: str = "test") -> KafkaConnection:
    """A connection to the SASL_PLAINTEXT listener, as the bootstrap user unless another is given."""
    connection = KafkaConnection(node.ports["sasl"], client_id=client_id)
    response = connection.plain(user, password or node.admin_password)
    assert response["error_code"] == 0, response
    return connection


def scram_first(user: str) -> bytes:
    return f"n,,n={user},r=clientnonce".encode()


def scram_final(user: str, password: str, challenge: bytes) -> bytes:
    """The client's last message of SCRAM-SHA-256."""
    fields = dict(field.split(b"=", 1) for field in challenge.split(b","))
    salted = hashlib.pbkdf2_hmac("sha256", password.encode(), base64.b64decode(fields[b"s"]), int(fields[b"i"]))
    key, bare = hmac.digest(salted, b"Client Key", "sha256"), b"c=biws,r=" + fields[b"r"]
    signed = b",".join([scram_first(user)[3:], challenge, bare])
    signature = hmac.digest(hashlib.sha256(key).digest(), signed, "sha256")
    return bare + b",p=" + base64.b64encode(bytes(a ^ b for a, b in zip(key, signature, strict=True)))


def values(message: Any, field: str) -> Iterator[Any]:
    """Every value of a field, at any depth of a response."""
    if isinstance(message, dict):
        for name, value in message.items():
            yield from [value] if name == field else values(value, field)
    elif isinstance(message, list):
        for item in message:
            yield from values(item, field)


def errors(message: Message) -> set[int]:
    """The error codes of a response, without 0."""
    return {*values(message, "error_code"), *values(message, "partition_error_code")} - {0}


def create_topic(connection: KafkaConnection, name: str, partitions: int = 1) -> Any:
    """Returns its id."""
    topic = {"name": name, "num_partitions": partitions, "replication_factor": 1}
    (created,) = connection.call("CreateTopics v7", topics=[topic], timeout_ms=10_000)["topics"]
    assert created["error_code"] == 0, created
    return created["topic_id"]
