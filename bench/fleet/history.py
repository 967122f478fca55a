"""Catch-up and `$replay` of a fleet's readings, repacked or as they were written."""

import struct
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from socket import socket
from typing import Any

from ..harness import topics, wire
from ..harness.context import ClientError
from ..harness.setups import REPACKED, Target, Values
from .devices import TOPIC
from .readings import enable_repacking, reading, seal, wait_for, wait_repacked

READINGS, DEVICES = 200_000, 2000
# What a fleet of 10,000 messages a second puts into one batch.
BURST = 10
REPEATS, SINGLE_DEVICES = 3, 100
PAYLOAD_BYTES = 80
# Of a PUBLISH of QoS 1: the fixed header, the topic with its length, the packet id and the payload.
ID_AT = 2 + 2 + len(f"{TOPIC}/device-0000")
PACKET_BYTES = ID_AT + 2 + PAYLOAD_BYTES


def topic_of(number: int) -> str:
    return f"{TOPIC}/device-{number % DEVICES:04}"


@cache
def first_readings(count: int) -> list[bytes]:
    return [reading(number) for number in range(count)]


def persistent(node: Any, client_id: str) -> socket:
    stream: socket = wire.connect(node.mqtt_port)
    body = wire.mqtt_string("MQTT") + struct.pack(">BBH", 4, 0, 0) + wire.mqtt_string(client_id)
    stream.sendall(wire.mqtt_packet(0x10, body))
    if wire.read_exactly(stream, 4)[3]:
        raise ClientError("a session was rejected")
    return stream


def receive(stream: socket, count: int) -> bytearray:
    """Reads and acknowledges messages of one size, without a step of Python for each."""
    data = bytearray(count * PACKET_BYTES)
    view, filled, done = memoryview(data), 0, 0
    while done < len(data):
        if not (more := stream.recv_into(view[filled:])):
            raise ClientError("the broker closed the connection")
        filled += more
        whole = filled - filled % PACKET_BYTES
        acks = bytearray(b"\x40\x02\0\0" * ((whole - done) // PACKET_BYTES))
        acks[2::4] = data[done + ID_AT : whole : PACKET_BYTES]
        acks[3::4] = data[done + ID_AT + 1 : whole : PACKET_BYTES]
        stream.sendall(acks)
        done = whole
    return data


def timed(target: Target, name: str, reads: list[tuple[Callable[[], socket], list[bytes]]]) -> Values:
    """Each read is a way to connect, and the payloads that must then arrive."""
    cpu_s, began, received = target.cpu_seconds(), time.monotonic(), []
    for connect, expected in reads:
        with connect() as stream:
            received.append(receive(stream, len(expected)))
    seconds, cpu_s = time.monotonic() - began, target.cpu_seconds() - cpu_s
    for data, (_, expected) in zip(received, reads, strict=True):
        if [data[at : at + PAYLOAD_BYTES] for at in range(ID_AT + 2, len(data), PACKET_BYTES)] != expected:
            raise ClientError("a reading was lost, duplicated, changed or reordered")
    count = sum(len(expected) for _, expected in reads)
    return {f"{name}_rate": count / seconds, f"{name}_cpu_us": cpu_s / count * 1e6}


@dataclass(frozen=True)
class History:
    """A node with the readings in a sealed segment, and sessions that have missed them all."""

    node: Any
    readings: list[bytes]

    def write(self, is_repacked: bool) -> None:
        topics.create(self.node.kafka_port, TOPIC, {})
        is_repacked = is_repacked and enable_repacking(self.node)
        for number in range(REPEATS):
            with persistent(self.node, f"sleeper-{number}") as stream:
                wire.mqtt_subscribe(stream, f"{TOPIC}/#", 1)
        with wire.mqtt_session(self.node.mqtt_port, "fleet") as stream:
            for first in range(0, len(self.readings), BURST):
                burst = list(enumerate(self.readings[first : first + BURST], first))
                stream.sendall(b"".join(wire.mqtt_publish(topic_of(n), it, 1, n % BURST + 1) for n, it in burst))
                wire.read_exactly(stream, 4 * len(burst))
        seal(self.node)
        if is_repacked:
            wait_repacked(self.node)
        wait_for(self.has_dictionary, "the segment got no dictionary")

    def has_dictionary(self) -> bool:
        indexes = self.node.directory.glob("data/log/partitions/*/*/*.idx")
        return any(topic_of(0).encode() in index.read_bytes() for index in indexes)

    def catch_up(self, number: int) -> tuple[Callable[[], socket], list[bytes]]:
        return lambda: persistent(self.node, f"sleeper-{number}"), self.readings

    def replay(self, device: int | None) -> tuple[Callable[[], socket], list[bytes]]:
        def connect() -> socket:
            stream: socket = wire.mqtt_session(self.node.mqtt_port, "replay")
            wanted = f"{TOPIC}/#" if device is None else topic_of(device)
            wire.mqtt_subscribe(stream, f"$replay/earliest/{wanted}", 1)
            return stream

        return connect, self.readings if device is None else self.readings[device::DEVICES]


def load(target: Target) -> Values:
    (node,) = target.nodes
    history = History(node, first_readings(int(READINGS * target.context.scale)))
    history.write(is_repacked=target.setup == REPACKED)
    return {
        **timed(target, "catch_up", [history.catch_up(number) for number in range(REPEATS)]),
        **timed(target, "replay", [history.replay(None)] * REPEATS),
        **timed(target, "device", [history.replay(device) for device in range(SINGLE_DEVICES)]),
    }
