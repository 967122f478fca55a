"""The three loads. None of them blocks, so the rate of their offers does not depend on the node."""

import select
import socket
import ssl
import time
from abc import ABC, abstractmethod
from contextlib import suppress
from dataclasses import dataclass
from itertools import count, cycle

from ..harness import wire
from ..mqtt.client import subscribe
from .node import BATCH, SmallNode

# The number of publishers or readers whose load equals the capacity.
DEVICES = 200
PATIENCE_S = 2.0
CONNACK = b"\x20\x02\0\0"
PUBACK = b"\x40\x02\0\0"


class Load(ABC):
    """Devices that offer work to a node. `factor` is None while the capacity is measured."""

    # The connects or messages of one offer.
    units = BATCH

    def __init__(self, node: SmallNode, factor: int | None) -> None:
        self.node, self.factor = node, factor
        self.useful = 0

    @classmethod
    def prepare(cls, node: SmallNode) -> None:
        """Stores what the load needs. The node is restarted afterwards."""
        node.client("preparer").disconnect()

    @abstractmethod
    def offer(self) -> None:
        """Gives the next device its turn."""

    def wait(self, seconds: float) -> None:
        time.sleep(seconds)

    @abstractmethod
    def close(self) -> None:
        """Drops all connections."""


@dataclass
class Attempt:
    stream: ssl.SSLSocket
    deadline: float
    has_sent_connect: bool = False


class Connects(Load):
    """Each offer is a device that makes a full TLS handshake and logs in, or gives up after PATIENCE_S."""

    units = 1
    # The attempts at a time while the capacity is measured.
    WINDOW = 16

    def __init__(self, node: SmallNode, factor: int | None) -> None:
        super().__init__(node, factor)
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.tls.check_hostname = False
        self.tls.verify_mode = ssl.CERT_NONE
        self.tls.set_ecdh_curve("prime256v1")
        self.poller = select.epoll()
        # The attempts by their file descriptor, oldest first.
        self.attempts: dict[int, Attempt] = {}
        self.numbers = count()

    def offer(self) -> None:
        if self.factor is None and len(self.attempts) >= self.WINDOW:
            return
        plain = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        plain.connect_ex(("127.0.0.1", self.node.tls_port))
        stream = self.tls.wrap_socket(plain, do_handshake_on_connect=False)
        self.attempts[stream.fileno()] = Attempt(stream, time.monotonic() + PATIENCE_S)
        self.poller.register(stream, select.EPOLLIN | select.EPOLLOUT | select.EPOLLET)

    def wait(self, seconds: float) -> None:
        for descriptor, _ in self.poller.poll(seconds):
            try:
                self.advance(self.attempts[descriptor])
            except (ssl.SSLWantReadError, ssl.SSLWantWriteError):
                continue
            except OSError:
                pass
            self.attempts.pop(descriptor).stream.close()
        while self.attempts:
            descriptor, oldest = next(iter(self.attempts.items()))
            if oldest.deadline > time.monotonic():
                break
            self.attempts.pop(descriptor).stream.close()

    def advance(self, attempt: Attempt) -> None:
        if not attempt.has_sent_connect:
            attempt.stream.do_handshake()
            attempt.stream.send(wire.mqtt_connect(f"device-{next(self.numbers)}", *self.node.login))
            attempt.has_sent_connect = True
        if attempt.stream.recv(len(CONNACK)) == CONNACK and time.monotonic() < attempt.deadline:
            self.useful += 1

    def close(self) -> None:
        for attempt in self.attempts.values():
            attempt.stream.close()
        self.poller.close()


class Device:
    """A connection that has logged in, and does not block."""

    def __init__(self, node: SmallNode, number: int) -> None:
        self.socket = node.client(f"device-{number}").socket
        self.socket.setblocking(False)
        self.unparsed = b""
        self.sent_bytes = self.received_packets = 0

    def receive(self, packet_bytes: int) -> bytes:
        """Returns the whole packets that have arrived, which all have this size."""
        with suppress(BlockingIOError):
            if not (data := self.socket.recv(1 << 17)):
                raise wire.WireError("the node has closed the connection of a device")
            self.unparsed += data
        whole = len(self.unparsed) // packet_bytes
        packets, self.unparsed = self.unparsed[: whole * packet_bytes], self.unparsed[whole * packet_bytes :]
        self.received_packets += whole
        return packets


class Fleet(Load):
    """Connected devices that take turns. A greater load has more devices."""

    def __init__(self, node: SmallNode, factor: int | None) -> None:
        super().__init__(node, factor)
        self.devices = [Device(node, number) for number in range(DEVICES * (factor or 1))]
        self.turns = cycle(self.devices)

    def close(self) -> None:
        for device in self.devices:
            device.socket.close()


class Publishers(Fleet):
    """Each offer is a batch of QoS 1 messages. A device discards what its socket or its window does not take."""

    PAYLOAD = b"r" * 200
    # The messages that a device has in flight, which is within the node's Receive Maximum.
    WINDOW = 1000

    def __init__(self, node: SmallNode, factor: int | None) -> None:
        super().__init__(node, factor)
        packets = [wire.mqtt_publish("readings/device", self.PAYLOAD, 1, 1 + number) for number in range(self.WINDOW)]
        self.packet_bytes = len(packets[0])
        # The packets are there twice, so that a batch can begin at any of them.
        self.stream = memoryview(b"".join(packets * 2))

    def offer(self) -> None:
        device = next(self.turns)
        self.useful += len(device.receive(len(PUBACK))) // len(PUBACK)
        room = (device.received_packets + self.WINDOW) * self.packet_bytes - device.sent_bytes
        start = device.sent_bytes % (self.WINDOW * self.packet_bytes)
        with suppress(BlockingIOError):
            device.sent_bytes += device.socket.send(self.stream[start : start + min(room, BATCH * self.packet_bytes)])


class Readers(Fleet):
    """Each offer is a turn in which a device takes and acknowledges up to a batch of stored QoS 1 messages."""

    TOPIC, PAYLOAD = "firmware/image", b"f" * 1000
    # No reader reaches the end of so many messages.
    STORED = 100_000
    PACKET_BYTES = len(wire.mqtt_publish(TOPIC, PAYLOAD, 1, 1))
    ID_AT = PACKET_BYTES - len(PAYLOAD) - 2

    @classmethod
    def prepare(cls, node: SmallNode) -> None:
        publisher = node.client("preparer")
        publisher.publish([(cls.TOPIC, cls.PAYLOAD)] * cls.STORED)
        publisher.disconnect()

    def __init__(self, node: SmallNode, factor: int | None) -> None:
        super().__init__(node, factor)
        self.subscribed: set[Device] = set()
        for device in self.devices:
            device.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2 * BATCH * self.PACKET_BYTES)
            device.socket.sendall(subscribe(f"$replay/earliest/{self.TOPIC}", 1))

    def offer(self) -> None:
        device = next(self.turns)
        if device not in self.subscribed and not self.take_suback(device):
            return
        packets = device.receive(self.PACKET_BYTES)
        if not (taken := len(packets) // self.PACKET_BYTES):
            return
        if packets[:: self.PACKET_BYTES] != b"\x32" * taken:
            raise wire.WireError("a reader got a packet that is no PUBLISH of QoS 1")
        if device.received_packets >= self.STORED:
            raise wire.WireError("a reader has reached the end of the stored messages")
        answers = bytearray(PUBACK * taken)
        answers[2::4] = packets[self.ID_AT :: self.PACKET_BYTES]
        answers[3::4] = packets[self.ID_AT + 1 :: self.PACKET_BYTES]
        device.socket.sendall(answers)
        self.useful += taken

    def take_suback(self, device: Device) -> bool:
        try:
            answer = device.socket.recv(5)
        except BlockingIOError:
            return False
        if answer != b"\x90\x03\0\x01\x01":
            raise wire.WireError(f"SUBSCRIBE was answered {answer.hex()}")
        self.subscribed.add(device)
        return True
