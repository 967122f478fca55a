"""The sizes of TLS records, of which a small device must hold a whole one."""

import contextlib
import io
import re
import socket
import ssl
import subprocess

import pytest

from harness.history import Client, numbered
from harness.packet_client import PacketClient, connect_packet, field, packet
from harness.secured import SecuredNode
from harness.transport import Transport, WebSocketReader, frame_header

LIMIT_S = 60
SHARED_RECORD_MAX = 512
FRAME_HEADER_MAX = 10
# The bytes that AES-GCM adds to the plain text of a record, by the option of `openssl s_client` for the TLS version.
ENCRYPTION_OVERHEAD = {"-tls1_2": 24, "-tls1_3": 17}
UNSECURED = {"mainstem.security.enable": "false", "kafka.listeners": "", "listener.security.protocol.map": "kafka:SSL"}


@pytest.fixture(scope="module", params=["rustls", "openssl"])
def node(request):
    settings = UNSECURED | {"mqtt.tls.provider": request.param}
    node = SecuredNode(request.session.directory / f"tls-records-{request.param}", settings)
    request.session.brokers.append(node)
    yield node.start()
    node.stop()


def records_until(transport, last_payload):
    """The plain text of each record. A read of OpenSSL returns at most one record."""
    records = []
    while last_payload not in b"".join(records):
        records.append(transport.socket.recv(1 << 16))
        assert records[-1], "the node has closed the connection"
    return records


@contextlib.contextmanager
def s_client(node, listener, options):
    """Runs OpenSSL's client, and yields a socket with the plain text of its connection."""
    command = ["openssl", "s_client", "-connect", node.listener(listener), "-quiet", "-no_ign_eof", "-nocommands"]
    ours, theirs = socket.socketpair()
    ours.settimeout(LIMIT_S)
    with subprocess.Popen([*command, *options], stdin=theirs, stdout=theirs), ours:
        theirs.close()
        try:
            yield ours
        finally:
            ours.shutdown(socket.SHUT_RDWR)


def data_record_sizes(trace):
    """The encrypted size of each record that the node has sent after the handshake, from the trace of `-msg`."""
    after_handshake = re.split(r"<<< .*, Handshake ", trace)[-1]
    headers = re.findall(r"<<< .*RecordHeader.*\n +17 03 03 (.. ..)", after_handshake)
    return [int.from_bytes(bytes.fromhex(length), "big") for length in headers]


@pytest.mark.parametrize("listener", ["mqtt_tls", "mqtt_wss"])
def test_a_backlog_comes_in_small_records(node, listener):
    address, topic = (node.host, node.ports[listener]), f"commands/{listener}"
    options = {"tls": node.tls_context(), "websocket": listener == "mqtt_wss"}
    with contextlib.closing(PacketClient(address, listener, clean=False, **options)) as device:
        assert device.subscribe(topic) == [1]
        device.send(packet(0xE0))
        assert device.read() is None

    large = b"L" * 2000
    payloads = [*numbered(0, 9, 100), large, *numbered(9, 9, 100), b"the end"]
    with contextlib.closing(Client(node)) as service:
        service.store(topic, payloads)

    with contextlib.closing(Transport(address, LIMIT_S, **options)) as device:
        device.send(connect_packet(listener, clean=False))
        records = records_until(device, payloads[-1])

    large_packet = packet(0x32, field(topic) + bytes(2) + large)
    (own,) = (record for record in records if len(record) > SHARED_RECORD_MAX)
    assert own.endswith(large)
    assert len(own) <= len(large_packet) + FRAME_HEADER_MAX
    assert len(records) < len(payloads), "small packets share records"


@pytest.mark.parametrize("listener", ["mqtt_tls", "mqtt_wss"])
def test_packets_of_all_sizes_arrive_whole_and_in_order(node, listener):
    address, topic = (node.host, node.ports[listener]), f"mixed/{listener}"
    options = {"tls": node.tls_context(), "websocket": listener == "mqtt_wss"}
    sizes = [1, 300, 300, 490, 520, 4095, 4096, 20, 70_000, *[280] * 100] * 10
    payloads = [bytes([number % 251]) * size for number, size in enumerate(sizes)]
    with contextlib.closing(PacketClient(address, "reader", **options)) as device:
        assert device.subscribe(topic, qos=0) == [0]
        with contextlib.closing(Client(node)) as service:
            service.store(topic, payloads)

        assert [device.message().payload for _ in payloads] == payloads


@pytest.mark.parametrize("listener", ["mqtt_tls", "mqtt_wss"])
@pytest.mark.parametrize(("version", "requested"), [("-tls1_2", 512), ("-tls1_3", 2048)])
def test_records_end_at_the_size_that_the_client_asks_for(node, listener, version, requested, tmp_path):
    topic, trace = f"limited/{listener}/{requested}", tmp_path / "trace"
    options = [version, "-cipher", "AESGCM", "-maxfraglen", str(requested), "-msg", "-msgfile", trace]
    publish = packet(0x30, field(topic) + bytes(range(251)) * 400)
    subscribe = packet(0x82, b"\0\1" + field(topic) + b"\0")
    accepted = packet(0x20, bytes(2)) + packet(0x90, b"\0\1\0")

    with s_client(node, listener, options) as device:
        is_websocket = listener == "mqtt_wss"
        with io.BufferedReader(WebSocketReader(device)) if is_websocket else device.makefile("rb") as stream:
            for request, response in [(connect_packet("limited") + subscribe, accepted), (publish, publish)]:
                device.sendall(frame_header(len(request)) + request if is_websocket else request)
                assert stream.read(len(response)) == response

    assert max(data_record_sizes(trace.read_text())) == requested + ENCRYPTION_OVERHEAD[version]


def handshake_sizes(node, options, trace):
    """Logs in, and returns the size of each handshake message that the node has sent, by the message's name."""
    with s_client(node, "mqtt_tls", [*options, "-msg", "-msgfile", trace]) as device, device.makefile("rb") as stream:
        device.sendall(connect_packet("handshake"))
        assert stream.read(4) == packet(0x20, bytes(2))

    messages = re.findall(r"<<< .*, Handshake \[length (\w+)\], (\w+)", trace.read_text())
    return {name: int(length, 16) for length, name in messages}


@pytest.mark.parametrize("version", ["-tls1_2", "-tls1_3"])
def test_no_ticket_exceeds_the_size_that_the_client_asks_for(node, version, tmp_path):
    certificate = node.authority.issue(",".join(["CN=pump-1", *[f"OU={'x' * 60}"] * 10]))
    options = [version, "-cert", certificate]

    assert handshake_sizes(node, options, tmp_path / "unlimited")["NewSessionTicket"] > 1024
    limited = handshake_sizes(node, [*options, "-maxfraglen", "1024"], tmp_path / "limited")
    assert limited.get("NewSessionTicket", 0) <= 1024


@pytest.mark.parametrize("further", [20, 100, 2000])
def test_a_request_for_a_certificate_has_all_names_of_the_truststore_or_none(request, further, tmp_path):
    truststore = tmp_path / "truststore.pem"
    node = SecuredNode(tmp_path / "node", UNSECURED | {"ssl.truststore.location": truststore})
    request.session.brokers.append(node)

    # Nobody verifies the signature of a trusted certificate, so copies with other names will do.
    model = node.authority.issue("O=Plant,CN=device-0000").read_text().partition("-----BEGIN PRIVATE")[0]
    copies = [ssl.PEM_cert_to_DER_cert(model).replace(b"device-0000", b"device-%04d" % n) for n in range(further)]
    truststore.write_text(node.ca.read_text() + "".join(map(ssl.DER_cert_to_PEM_cert, copies)))

    node.start()
    for version in ("-tls1_2", "-tls1_3"):
        options = [version, "-cert", node.authority.issue("CN=pump-1")]
        size = handshake_sizes(node, options, tmp_path / version)["CertificateRequest"]
        # Each of the further names takes 42 bytes.
        assert size > 20 * 42 if further == 20 else size < 100
    node.stop()
