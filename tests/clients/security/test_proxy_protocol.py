"""The PROXY protocol on MQTT and Kafka listeners, behind a small relay and, if it is installed, HAProxy."""

import asyncio
import ipaddress
import os
import shutil
import socket
import struct
import subprocess
from contextlib import ExitStack, closing, suppress
from types import SimpleNamespace

import pytest
from confluent_kafka import Consumer, Producer
from confluent_kafka.admin import AdminClient

from harness.broker import binary, free_ports
from harness.kafka_connection import Closed, KafkaConnection
from harness.mqtt_clients import Mosquitto, MqttJs, Paho
from harness.packet_client import CONNACK, PacketClient, PacketConnection, connect_packet
from harness.records import Message
from harness.relay import Relay
from harness.wait import until

HOST = "127.0.0.1"
KAFKA_FRONT, HAPROXY_FRONT = free_ports(2)
SETTINGS = {
    "quota.window.num": "1",
    "mqtt.proxy.protocol": "true",
    "kafka.proxy.protocol": "true",
    "mqtt.proxy.trusted.addresses": "127.0.0.0/31,::1",
    "kafka.proxy.trusted.addresses": HOST,
    "kafka.advertise": f"{HOST}:{KAFKA_FRONT}",
    "max.connections.per.ip": 8,
    "mqtt.allow.anonymous": "true",
}
SIGNATURE = b"\r\n\r\n\0\r\nQUIT\n"
LOCAL = SIGNATURE + b"\x20\0\0\0"
NOT_AUTHORIZED, BANNED = 0x87, 0x8A


def v1(source):
    family, destination = ("TCP6", "::1") if ":" in source else ("TCP4", HOST)
    return f"PROXY {family} {source} {destination} 40000 1883\r\n".encode()


def v2(source):
    """With a TLV."""
    address = ipaddress.ip_address(source).packed
    body = address + bytes(len(address)) + struct.pack(">HHBH", 40000, 1883, 0xE0, 300) + bytes(300)
    return SIGNATURE + struct.pack(">BBH", 0x21, 0x11 if len(address) == 4 else 0x21, len(body)) + body


class Proxy(Relay):
    """Sends `header` before the bytes of each client."""

    def __init__(self, port, target, header):
        self.header = header
        super().__init__(port, (HOST, target))

    async def _accept(self, reader, writer):
        far_reader, far_writer = await asyncio.open_connection(*self.target)
        far_writer.write(self.header)
        await asyncio.gather(self._pass(reader, far_writer), self._pass(far_reader, writer))


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def proxy(stack):
    """A function that starts a proxy to a port, and returns the proxy's port."""

    def start(target, header, port=None):
        return stack.enter_context(closing(Proxy(port or free_ports(1)[0], target, header))).port

    return start


def direct(node, header, client_id):
    """A connection that has sent `header` and CONNECT in one piece."""
    client = PacketConnection((HOST, node.mqtt_port), 5)
    client.send(header + connect_packet(client_id, 5))
    return client


def is_closed(connection):
    with suppress(ConnectionResetError):
        return connection.recv(1) == b""
    return True


def rejections(node, **labels):
    return node.metric("mainstem_connections_refused_total", **labels)


def assert_clients_work(subscribing_port, publishing_port, directory, level):
    for kind in (Paho, MqttJs, Mosquitto):
        ends = [
            kind(SimpleNamespace(host=HOST, mqtt_port=port), directory) for port in (subscribing_port, publishing_port)
        ]
        with closing(ends[0]) as subscriber, closing(ends[1]) as publisher:
            subscriber.subscribe([f"{level}/#"])
            publisher.publish(Message(f"{level}/{kind.name}", b"hello", 1))
            assert [each.payload for each in until(subscriber.messages, f"a message for {kind.name}")] == [b"hello"]


def host_in_group(settings, topic):
    """Produces and consumes. Returns the consumer's host as its group describes it."""
    producer = Producer(settings)
    producer.produce(topic, b"hello")
    assert producer.flush(30) == 0
    with closing(Consumer({**settings, "group.id": topic, "auto.offset.reset": "earliest"})) as consumer:
        consumer.subscribe([topic])
        assert until(lambda: consumer.poll(0.1), "the record", 30).value() == b"hello"
        admin = AdminClient(settings)
        [member] = admin.describe_consumer_groups([topic])[topic].result(30).members
    return member.host


def test_mqtt_clients_work_behind_a_proxy(secured, proxy, tmp_path):
    secured.allow("User:ANONYMOUS", "read,write", "--mqtt", "#", "--host", "192.0.2.1")
    ports = [proxy(secured.mqtt_port, header("192.0.2.1")) for header in (v1, v2)]
    assert_clients_work(*ports, tmp_path, "clients")


@pytest.mark.parametrize("listener", ["mqtt", "mqtt_ws", "mqtt_tls", "mqtt_wss"])
def test_acl_hosts_see_the_source_on_every_mqtt_listener(secured, proxy, listener):
    secured.allow("User:ANONYMOUS", "write", "--mqtt", f"hosts/{listener}", "--host", "2001:db8::1")
    options = {
        "tls": secured.tls_context() if listener in ("mqtt_tls", "mqtt_wss") else None,
        "websocket": "ws" in listener,
    }
    for header in (v1, v2):
        for source, reason in (("2001:db8::1", 0), ("192.0.2.2", NOT_AUTHORIZED)):
            port = proxy(secured.ports[listener], header(source))
            with closing(PacketClient((HOST, port), "hosts", 5, **options)) as client:
                assert client.publish(f"hosts/{listener}", b"x") == reason


def test_a_kafka_group_over_tls_describes_the_source(secured, proxy):
    proxy(secured.ports["kafka"], v2("192.0.2.3"), KAFKA_FRONT)
    settings = secured.librdkafka() | {"bootstrap.servers": f"{HOST}:{KAFKA_FRONT}"}
    assert host_in_group(settings, "described") == "/192.0.2.3"


def test_bans_and_the_audit_log_see_the_source(secured):
    secured.cli("ban", "add", "ip", "192.0.2.4")
    for source, reason in (("192.0.2.4", BANNED), ("192.0.2.5", 0)):
        with closing(direct(secured, v1(source), "banned")) as client:
            assert client.expect(CONNACK)[1] == reason
    secured.audited(event="login_failed", address="192.0.2.4")


def test_the_limit_per_address_counts_sources_across_protocols(secured, stack, proxy):
    def is_served(source, client_id):
        client = stack.enter_context(closing(direct(secured, v2(source), client_id)))
        return not is_closed(client.socket)

    assert [is_served("192.0.2.6", f"limit-{number}") for number in range(9)] == [True] * 8 + [False]
    assert is_served("192.0.2.7", "limit-other")
    with KafkaConnection(proxy(secured.ports["anonymous"], v1("192.0.2.6"))) as kafka, pytest.raises(Closed):
        kafka.call("ApiVersions v0")
    assert rejections(secured, reason="ip_limit") == 2
    until(lambda: "192.0.2.6:40000" in secured.log_tail(), "the source in the log")


def test_the_connection_rate_quota_counts_the_source(secured):
    def are_served(source):
        with ExitStack() as held:
            clients = [held.enter_context(closing(direct(secured, v1(source), f"rate-{n}"))) for n in range(4)]
            return not any(is_closed(client.socket) for client in clients)

    secured.cli("quota", "set", "--ip", "192.0.2.8", "connection_creation_rate=1")
    until(lambda: not are_served("192.0.2.8"), "the quota closes a connection")
    until(lambda: secured.metric("mainstem_mqtt_disconnects_total", reason="quota"), "it is counted")
    assert are_served("192.0.2.9")


def test_health_checks_are_served_and_not_counted_as_rejections(secured):
    before = rejections(secured)
    for header in (b"", LOCAL, b"PROXY UNKNOWN\r\n"):
        for listener in ("mqtt", "mqtt_wss", "kafka"):
            with socket.create_connection((HOST, secured.ports[listener]), 30) as check:
                check.sendall(header)
                check.shutdown(socket.SHUT_WR)
                assert is_closed(check)
        if header:
            with closing(direct(secured, header, "check")) as client:
                assert client.expect(CONNACK)[1] == 0
    assert rejections(secured) == before


@pytest.mark.parametrize(("listener", "label"), [("mqtt", "mqtt"), ("mqtt_wss", "mqtt-wss"), ("anonymous", "kafka")])
def test_a_bad_header_closes_that_connection_only(secured, stack, listener, label):
    bystander = stack.enter_context(closing(direct(secured, v1("192.0.2.10"), "bystander")))
    bystander.expect(CONNACK)
    for origin, data, reason in [
        (HOST, connect_packet(""), "proxy_missing"),
        (HOST, b"PROXY TCP4 192.0.2.300 127.0.0.1 1 2\r\n", "proxy_invalid"),
        (HOST, b"PROXY UNKNOWN " + b"x" * 100, "proxy_invalid"),
        (HOST, SIGNATURE + b"\x21\x11\xff\xff", "proxy_invalid"),
        (HOST, SIGNATURE + b"\x21\x11\0\4abcd", "proxy_invalid"),
        ("127.0.0.2", v1("192.0.2.10"), "proxy_untrusted"),
    ]:
        before = rejections(secured, listener=label, reason=reason)
        with socket.create_connection((HOST, secured.ports[listener]), 30, (origin, 0)) as connection:
            with suppress(ConnectionError):
                connection.sendall(data)
            assert is_closed(connection)
        # The socket may be closed before the rejection is counted.
        until(lambda r=reason, n=before: rejections(secured, listener=label, reason=r) == n + 1, reason)
        until(lambda r=reason: r in secured.log_path.read_text(), f"{reason} in the log")
    bystander.ping()


def test_a_slow_header_delays_no_other_client(secured, stack):
    header = v2("192.0.2.11")
    slow = stack.enter_context(closing(PacketConnection((HOST, secured.mqtt_port), 5)))
    slow.send(header[:20])
    with closing(direct(secured, header, "quick")) as quick:
        assert quick.expect(CONNACK)[1] == 0
    slow.send(header[20:] + connect_packet("slow", 5))
    assert slow.expect(CONNACK)[1] == 0


def test_a_header_times_out_and_is_rejected_where_it_is_off(make_broker):
    node = make_broker("proxy-mqtt-only", {"mqtt.proxy.protocol": "true", "mqtt.connect.timeout.ms": 200})
    for port, data in ((node.mqtt_port, b"PROXY TCP4"), (node.ports["kafka"], v1("192.0.2.1"))):
        with socket.create_connection((HOST, port), 30) as connection:
            connection.sendall(data)
            assert is_closed(connection)
    until(lambda: rejections(node, reason="proxy_timeout") == 1, "the timeout is counted")
    with KafkaConnection(node.ports["kafka"]) as kafka:
        assert kafka.call("ApiVersions v0")["error_code"] == 0
    node.stop()


@pytest.mark.parametrize(("value", "error"), [("10.0.0.0/33", "10.0.0.0/8"), ("10.0.0.1", "needs mqtt.proxy.protocol")])
def test_a_bad_or_unused_list_of_proxies_stops_the_start(tmp_path, value, error):
    command = [binary(), "serve", "--data-dir", tmp_path, "--set", f"mqtt.proxy.trusted.addresses={value}"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=30)
    assert done.returncode != 0
    assert error in done.stderr


@pytest.mark.long
def test_on_three_nodes(make_cluster, end_cluster, proxy, tmp_path):
    cluster = make_cluster("proxy", 3, {"mqtt.proxy.protocol": "true"})
    one, _, three = cluster.nodes.values()
    ports = proxy(one.mqtt_port, v1("192.0.2.1")), proxy(three.mqtt_port, v2("192.0.2.2"))
    assert_clients_work(*ports, tmp_path, "nodes")
    end_cluster(cluster)


HAPROXY = os.environ.get("HAPROXY") or shutil.which("haproxy")


@pytest.mark.long
@pytest.mark.skipif(not HAPROXY, reason="needs haproxy on the PATH, or HAPROXY")
def test_behind_haproxy(make_broker, stack, tmp_path):
    settings = {"mqtt.proxy.protocol": "true", "kafka.proxy.protocol": "true"}
    node = make_broker("haproxy", settings | {"kafka.advertise": f"{HOST}:{HAPROXY_FRONT}"})
    ports = free_ports(2)
    lines = ["defaults", "mode tcp", "timeout connect 30s", "timeout client 1m", "timeout server 1m"]
    for front, back, send in (
        (ports[0], node.mqtt_port, "send-proxy"),
        (ports[1], node.mqtt_port, "send-proxy-v2 proxy-v2-options crc32c"),
        (HAPROXY_FRONT, node.ports["kafka"], "send-proxy-v2"),
    ):
        # Its own address differs from its clients'.
        server = f"server node {HOST}:{back} source 127.0.0.9 check inter 500ms fall 100 {send}"
        lines += [f"listen port-{front}", f"bind {HOST}:{front}", server]
    (tmp_path / "haproxy.cfg").write_text("\n".join(lines) + "\n")
    haproxy = stack.enter_context(subprocess.Popen([HAPROXY, "-db", "-f", tmp_path / "haproxy.cfg"]))
    stack.callback(haproxy.kill)
    until(lambda: node.metric("mainstem_connections_accepted_total", listener="kafka") > 0, "a health check")
    assert_clients_work(*ports, tmp_path, "haproxy")
    assert host_in_group({"bootstrap.servers": f"{HOST}:{HAPROXY_FRONT}"}, "haproxy") == f"/{HOST}"
    assert rejections(node) == 0
    node.stop()
