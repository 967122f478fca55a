"""Subscribers on slow lines, and devices without a keep alive, over every transport."""

import contextlib
import socket
import time
from pathlib import Path

import pytest

from harness.history import Client, numbered
from harness.packet_client import PINGRESP, PacketClient, connect_packet, field, packet
from harness.secured import SecuredNode
from harness.wait import until

WITHOUT_SECURITY = {
    "mainstem.security.enable": "false",
    "kafka.listeners": "",
    "listener.security.protocol.map": "kafka:SSL",
}
TRANSPORTS = [
    ("rustls", "mqtt"),
    ("rustls", "mqtt_ws"),
    ("rustls", "mqtt_tls"),
    ("rustls", "mqtt_wss"),
    ("openssl", "mqtt_tls"),
]
KEEP_ALIVE_TIMER = "02"


@pytest.fixture(scope="module")
def nodes(request):
    """A node for each TLS provider."""
    started = {}
    for provider in ("rustls", "openssl"):
        settings = {**WITHOUT_SECURITY, "mqtt.tls.provider": provider}
        node = SecuredNode(request.session.directory / f"slow-lines-{provider}", settings)
        request.session.brokers.append(node)
        started[provider] = node.start()
    yield started
    for node in started.values():
        node.stop()


def device(node, listener, client_id, keep_alive=0):
    tls = node.tls_context() if listener in ("mqtt_tls", "mqtt_wss") else None
    address = (node.host, node.ports[listener])
    return contextlib.closing(
        PacketClient(address, client_id, keep_alive=keep_alive, tls=tls, websocket="_ws" in listener)
    )


def server_timer(client):
    """The kind of the kernel's timer on the node's end of the connection."""
    ports = [f"{address[1]:04X}" for address in (client.socket.getpeername(), client.socket.getsockname())]
    rows = (line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:])
    return next((row[5][:2] for row in rows if [row[1][-4:], row[2][-4:]] == ports), None)


@pytest.mark.parametrize(("provider", "listener"), TRANSPORTS)
def test_a_ping_overtakes_a_backlog(nodes, provider, listener):
    node, topic, payloads = nodes[provider], f"backlog/{listener}", numbered(0, 2000, 1000)
    with device(node, listener, "slow") as slow, contextlib.closing(Client(node)) as service:
        assert slow.subscribe(topic, qos=0) == [0]
        assert service.subscribe("alarm", qos=0) == [0]
        service.store(topic, payloads)
        slow.send(packet(0xC0) + slow.publish_packet("alarm", b"door", qos=0))
        assert service.message().payload == b"door"
        packets = [slow.read() for _ in range(len(payloads) + 1)]
        ahead = packets.index((PINGRESP << 4, b""))
        # The client's own receive buffer holds about 130 messages.
        assert ahead < 500
        del packets[ahead]
        assert [body[-1000:] for _, body in packets] == payloads


@pytest.mark.parametrize(("provider", "listener"), TRANSPORTS)
def test_tcp_probes_only_a_device_without_a_keep_alive(nodes, provider, listener):
    node = nodes[provider]
    with device(node, listener, "pinging", 60) as pinging, device(node, listener, "silent") as silent:
        until(lambda: server_timer(silent) == KEEP_ALIVE_TIMER, "the kernel's keep-alive timer runs")
        until(lambda: server_timer(pinging) == "00", "the other connection has no timer")


def on_a_slow_line(node, topic, keep_alive=0):
    """Returns the socket of a subscriber with small buffers, whose will goes to `wills/slow`."""
    reader = socket.socket()
    reader.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2048)
    reader.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 536)
    reader.connect(node.mqtt_addresses()[0])

    connect = connect_packet("slow", keep_alive=keep_alive, will=("wills/slow", b"lost"))
    reader.sendall(connect + packet(0x82, b"\0\1" + field(topic) + b"\0"))
    assert reader.recv(9, socket.MSG_WAITALL)[-1] == 0
    return reader


def test_a_large_message_does_not_delay_the_will_of_a_silent_device(make_broker):
    node = make_broker("silent-device", {"mqtt.write.stall.ms": 600_000})
    with contextlib.closing(Client(node)) as service:
        assert service.publish("files/image", bytes(900_000), retain=True) == 0
        assert service.subscribe("wills/slow") == [1]

        with on_a_slow_line(node, "files/image", keep_alive=1):
            assert service.message().payload == b"lost"
    node.wait_metric(1, "mainstem_mqtt_disconnects_total", reason="keep_alive")
    node.stop()


@pytest.mark.long
def test_a_device_that_takes_a_large_message_slowly_needs_no_ping(make_broker):
    node = make_broker("slow-download")
    with contextlib.closing(Client(node)) as service:
        assert service.publish("files/image", bytes(200_000), retain=True) == 0

    with on_a_slow_line(node, "files/image", keep_alive=3) as reader:
        # At this rate, the socket becomes writable less often than the keep alive allows.
        for _ in range(100):
            assert reader.recv(150)
            time.sleep(0.1)
        assert node.metric("mainstem_mqtt_connections") == 1

        node.wait_metric(1, "mainstem_mqtt_disconnects_total", reason="keep_alive")
    node.stop()


def test_the_write_stall_counts_from_the_last_byte_that_the_client_took(make_broker):
    node = make_broker("steady-reader", {"mqtt.write.stall.ms": 2000})
    with on_a_slow_line(node, "feed/all") as reader, contextlib.closing(Client(node)) as service:
        service.store("feed/all", numbered(0, 300, 1000))
        # At this rate, the socket becomes writable less often than the timeout.
        for _ in range(45):
            assert reader.recv(300)
            time.sleep(0.1)
        assert node.metric("mainstem_mqtt_connections") == 2
        node.wait_metric(1, "mainstem_mqtt_disconnects_total", reason="write_stall")
    node.stop()
