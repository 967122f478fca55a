"""A small Protobuf schema, with payloads that fit it and one that does not."""

import struct
from typing import Any

from .api import Api
from .backups import records
from .broker import Broker
from .tier import Target

LIMIT_S = 60.0
READING = 'syntax = "proto3";\nmessage Reading {\n  uint32 number = 1;\n  bytes filling = 2;\n}\n'
BAD = b"offline"


def varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def reading(number: int, filling: bytes = b"") -> bytes:
    return b"\x08" + varint(number) + (b"\x12" + varint(len(filling)) + filling if filling else b"")


def set_schema(node: Broker, topic: str, **options: object) -> Any:
    """Creates the topic if it is missing."""
    api = Api(node)
    assert api.post_status("/topics/create", name=topic, partitions=1) in (200, 409)
    source = {"files": [{"name": "reading.proto", "text": READING}]}
    return api.post("/schemas/set", topic=topic, source=source, **options)


def frame(node: Broker, topic: str) -> bytes:
    """Frames a topic, and returns the prefix of its records."""
    schema = set_schema(node, topic, register=True, frame=True)
    return struct.pack(">bIb", 0, schema["versions"][0]["id"], 0)


def values(target: Target, topic: str) -> list[bytes | None]:
    return [record[-1] for record in records(target, topic)]


def dead_letters(node: Broker, topic: str) -> list[tuple[str, str]]:
    """The client id and the MQTT topic of each, which must have an error."""
    found = []
    for record in Api(node).records(topic=f"{topic}.invalid"):
        headers = {name["text"]: value.get("text") for name, value in record["kafka"]["headers"]}
        assert headers["mqtt.error"] and record["mqtt"] is None, record
        found.append((headers["mqtt.client"], headers["mqtt.topic"]))
    return found
