"""How the node's packets leave: in WebSocket frames, and behind a client's DISCONNECT."""

import contextlib
import socket
import ssl

import pytest

from harness.history import Client
from harness.packet_client import CONNACK, PINGRESP, PacketClient, PacketConnection, connect_packet, field, packet
from harness.secured import SecuredNode
from harness.transport import BINARY, PING, PONG, WebSocketReader, frame_header

LIMIT_S = 60
FINAL = 0x80
DISCONNECT = packet(0xE0)


@pytest.fixture(scope="module")
def node(request):
    settings = {
        "mainstem.security.enable": "false",
        "kafka.listeners": "",
        "listener.security.protocol.map": "kafka:SSL",
    }
    node = SecuredNode(request.session.directory / "frames", settings)
    request.session.brokers.append(node)
    yield node.start()
    node.stop()


def tls_of(node, listener) -> ssl.SSLContext | None:
    return node.tls_context() if listener in ("mqtt_tls", "mqtt_wss") else None


class FrameClient:
    """A WebSocket client that reads frames, and does not join them."""

    def __init__(self, node, listener):
        self.socket = socket.create_connection((node.host, node.ports[listener]), LIMIT_S)
        if tls := tls_of(node, listener):
            self.socket = tls.wrap_socket(self.socket, server_hostname=node.host)
        self.reader = WebSocketReader(self.socket)

    def send(self, payload, opcode=BINARY):
        self.socket.sendall(frame_header(len(payload), opcode) + payload)

    def frame(self):
        """The first byte and the payload of the next frame."""
        frames = self.reader.frames
        first, length = frames.read(2)
        if length >= 126:
            length = int.from_bytes(frames.read(2 if length == 126 else 8), "big")
        return first, frames.read(length)

    def subscribe(self, topic):
        self.send(connect_packet(topic) + packet(0x82, b"\0\1" + field(topic) + b"\0"))
        assert self.frame() == (FINAL | BINARY, packet(0x20, bytes(2)))
        assert self.frame() == (FINAL | BINARY, packet(0x90, b"\0\1\0"))

    def close(self):
        self.reader.close()
        self.socket.close()


@pytest.mark.parametrize("listener", ["mqtt_ws", "mqtt_wss"])
def test_each_packet_is_one_whole_frame_and_pongs_come_between_them(node, listener):
    topic = f"frames/{listener}"
    sizes = [1, 100, 110, 300, 4095, 4096, 20, 70_000, 300_000, *[30] * 50] * 4
    payloads = [bytes([number % 251]) * size for number, size in enumerate(sizes)]

    with contextlib.closing(FrameClient(node, listener)) as client:
        client.subscribe(topic)
        with contextlib.closing(Client(node)) as service:
            service.store(topic, payloads)

        # The backlog is more than the sockets hold, so a ping finds the node inside a frame.
        pongs = 0
        for payload in payloads:
            client.send(b"ping", PING)
            while (frame := client.frame()) == (FINAL | PONG, b"ping"):
                pongs += 1
            assert frame == (FINAL | BINARY, packet(0x30, field(topic) + payload))

        assert pongs or client.frame() == (FINAL | PONG, b"ping")


def test_a_rejection_is_a_frame_too(node):
    with contextlib.closing(FrameClient(node, "mqtt_ws")) as client:
        client.send(connect_packet("", clean=False))
        assert client.frame() == (FINAL | BINARY, packet(0x20, b"\0\2"))


@pytest.mark.parametrize("listener", ["mqtt", "mqtt_tls", "mqtt_ws", "mqtt_wss"])
def test_packets_in_one_write_with_a_disconnect_get_their_replies(node, listener):
    address, topic = (node.host, node.ports[listener]), f"once/{listener}"
    options = {"tls": tls_of(node, listener), "websocket": "ws" in listener}

    with contextlib.closing(PacketClient((node.host, node.mqtt_port), "service")) as service:
        assert service.subscribe(topic) == [1]
        with contextlib.closing(PacketConnection(address, **options)) as device:
            reading = device.publish_packet(topic, b"21.5", qos=0)
            device.send(connect_packet(listener) + reading + packet(0xC0) + DISCONNECT)

            assert device.expect(CONNACK) == bytes(2)
            device.expect(PINGRESP)
            assert device.read() is None

        assert service.message().payload == b"21.5"
