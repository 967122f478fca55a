"""The fleet's names and messages, and the Mosquitto database from which the first node imports them."""

import struct
from collections.abc import Iterator
from pathlib import Path

PAYLOAD_BYTES = 100
# One command waits for every hundredth device. These devices have odd numbers, and are never online.
QUEUED_EVERY = 100
MAGIC = b"\0\xb5\0mosquitto db"
VERSION = 6
HEADER, MESSAGE, QUEUE_ENTRY, RETAINED, SUBSCRIPTION, SESSION = range(1, 7)
NEVER = 0xFFFFFFFF
# The state and the direction of a message that Mosquitto has queued for a client.
QUEUED, OUTBOUND = 11, 1


def client_id(device: int) -> str:
    return f"device-{device:07}"


def command_topic(device: int) -> str:
    return f"commands/{client_id(device)}"


def state_topic(device: int) -> str:
    return f"state/{client_id(device)}"


def payload(topic: str) -> bytes:
    return topic.encode().ljust(PAYLOAD_BYTES)


def queued_devices(size: int) -> range:
    return range(1, size, QUEUED_EVERY)


def chunk(kind: int, *parts: bytes) -> bytes:
    body = b"".join(parts)
    return struct.pack(">II", kind, len(body)) + body


def message(number: int, topic: str, is_retained: bool) -> bytes:
    fields = struct.pack(">IHHHHHBB", PAYLOAD_BYTES, 0, 0, 0, len(topic), 0, 1, is_retained)
    return chunk(MESSAGE, struct.pack("<Qq", number, 0), fields, topic.encode(), payload(topic))


def chunks(size: int) -> Iterator[bytes]:
    """Yields the chunks of `mosquitto.db`, whose layout cli/mosquitto/src/database.rs describes."""
    yield chunk(HEADER, struct.pack("<QBB6x", 2 * size, 1, 8))
    for device in range(size):
        name, topic = client_id(device).encode(), command_topic(device).encode()
        yield message(device + 1, state_topic(device), is_retained=True)
        yield chunk(RETAINED, struct.pack("<Q", device + 1))
        yield chunk(SESSION, struct.pack(">qIHHHH4x", 0, NEVER, 0, len(name), 0, 0), name)
        yield chunk(SUBSCRIPTION, struct.pack(">IHHBB2x", 0, len(name), len(topic), 1, 0), name, topic)
    for device in queued_devices(size):
        name, number = client_id(device).encode(), size + device + 1
        yield message(number, command_topic(device), is_retained=False)
        fields = struct.pack(">HHBBBB", 1, len(name), 1, QUEUED, 0, OUTBOUND)
        yield chunk(QUEUE_ENTRY, struct.pack("<Q", number), fields, name)


def write_mosquitto(home: Path, size: int, port: int) -> Path:
    """Writes the files of a stopped Mosquitto that listened on `port`, and returns its configuration file."""
    with (home / "mosquitto.db").open("wb") as database:
        database.write(MAGIC + struct.pack(">II", 0, VERSION))
        database.writelines(chunks(size))
    conf = home / "mosquitto.conf"
    conf.write_text(f"listener {port} 127.0.0.1\nallow_anonymous true\npersistence true\npersistence_location {home}\n")
    return conf
