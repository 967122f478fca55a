"""The work that a node does before a login: none for peers that have left, and none twice."""

import base64
import contextlib
import hashlib
import os
import signal
import socket
import ssl

import pytest

from harness.packet_client import CONNACK, PacketClient, PacketConnection, connect_packet, field, packet
from harness.secured import ADMIN, SecuredNode
from harness.wait import until

LIMIT_S = 30.0
TLS_HANDSHAKE = b"\x16"
BAD_CREDENTIALS, NOT_AUTHORIZED = 4, 5


@pytest.fixture(scope="module", params=["rustls", "openssl"])
def node(request):
    node = SecuredNode(request.session.directory / f"admission-{request.param}", {"mqtt.tls.provider": request.param})
    request.session.brokers.append(node)
    yield node.start()
    node.stop()


class Handshake:
    """A TLS client whose bytes are sent only when the test says so."""

    def __init__(self, node, listener, version=ssl.TLSVersion.TLSv1_3):
        context = node.tls_context()
        context.maximum_version = version
        self.incoming, self.outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self.tls = context.wrap_bio(self.incoming, self.outgoing, server_hostname=node.host)
        self.socket = socket.create_connection((node.host, node.ports[listener]), LIMIT_S)

    def step(self):
        """Returns whether the client has finished. Its last flight is then still unsent."""
        with contextlib.suppress(ssl.SSLWantReadError):
            self.tls.do_handshake()
            return True
        self.socket.sendall(self.outgoing.read())
        return False


@contextlib.contextmanager
def paused(node):
    """Makes the node find a peer's bytes and its close together, as an overloaded node does."""
    node.process.send_signal(signal.SIGSTOP)
    try:
        os.waitid(os.P_PID, node.process.pid, os.WSTOPPED)
        yield
    finally:
        node.process.send_signal(signal.SIGCONT)


def test_a_peer_that_has_closed_gets_no_handshake(node):
    with paused(node):
        peers = [Handshake(node, listener) for listener in ("mqtt_tls", "mqtt_wss", "kafka", "admin")]
        for peer in peers:
            peer.step()
            peer.socket.shutdown(socket.SHUT_WR)
    for peer in peers:
        with peer.socket:
            assert peer.socket.recv(1) != TLS_HANDSHAKE
    assert node.metric("mainstem_tls_handshake_queue") == 0


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_a_device_that_publishes_and_closes_at_once_is_served(node, version):
    login = {"user": ADMIN, "password": node.admin_password}
    topic, payload = f"brief/{version.name}", bytes(range(256)) * 40
    with contextlib.closing(PacketClient((node.host, node.ports["mqtt"]), "watcher", **login)) as watcher:
        watcher.subscribe(topic)
        device = Handshake(node, "mqtt_tls", version)
        while not device.step():
            flight = device.socket.recv(65536)
            assert flight
            device.incoming.write(flight)
        device.tls.write(connect_packet("brief", **login) + packet(0x30, field(topic) + payload))
        with paused(node), device.socket:
            device.socket.sendall(device.outgoing.read())
        assert watcher.message().payload == payload


def test_a_hash_that_outlasts_the_timeout_serves_only_the_same_login(make_secured, tmp_path):
    node = make_secured("admission-late", {"mqtt.connect.timeout.ms": 200, "mainstem.auth.threads": 1})
    salt, iterations = bytes(12), 500_000
    digest = hashlib.pbkdf2_hmac("sha512", b"right", salt, iterations)
    stored = "$".join(base64.b64encode(part).decode() for part in (salt, digest))
    (tmp_path / "passwords").write_text(f"slow:$7${iterations}${stored}\n")
    node.cli("user", "import", "--mosquitto", tmp_path / "passwords")

    def answer(password):
        """The code of the first attempt that is answered within the node's timeout."""

        def attempt():
            connection = PacketConnection((node.host, node.ports["mqtt"]))
            with contextlib.closing(connection), contextlib.suppress(ConnectionError):
                connection.send(connect_packet("late", user="slow", password=password))
                return connection.read()

        first, body = until(attempt, "a CONNACK", LIMIT_S)
        assert first >> 4 == CONNACK
        return body[1]

    assert answer("right") == 0
    # A wrong password is answered in time only once the slow hash has been replaced.
    assert answer("wrong") == BAD_CREDENTIALS
    node.cli("ban", "add", "user", "slow")
    assert answer("right") == NOT_AUTHORIZED
    node.stop()
