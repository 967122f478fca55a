"""A fleet that reaches the limit of open files leaves other clients their descriptors."""

import socket
from contextlib import ExitStack, closing, suppress

from harness.broker import Broker
from harness.packet_client import PacketClient, PacketConnection, connect_packet
from harness.wait import until

API_VERSIONS = bytes.fromhex("0000000a 0012 0000 00000001 ffff")


def test_devices_leave_descriptors_to_kafka_clients_and_the_health_says_so(tmp_path):
    node = Broker(tmp_path / "node")
    command = node.command()
    node.command = lambda: ["prlimit", "--nofile=512", *command]

    def advisories():
        return [advisory["text"] for advisory in node.status()["advisories"]]

    with ExitStack() as stack:
        stack.callback(node.kill)
        mqtt = node.start().mqtt_addresses()[0]
        assert not advisories()
        with ExitStack() as fleet:
            admitted = 0
            for number in range(200):
                device = fleet.enter_context(closing(PacketConnection(mqtt)))
                with suppress(ConnectionError):
                    device.send(connect_packet(f"device-{number}"))
                    admitted += device.read() is not None
            host, port = node.bootstrap.rsplit(":", 1)
            for _ in range(20):
                kafka = fleet.enter_context(socket.create_connection((host, int(port)), 30))
                kafka.sendall(API_VERSIONS)
                assert kafka.recv(1)
            assert admitted == 168
            assert node.metric("mainstem_connections_out_of_files_total", listener="mqtt") == 200 - admitted
            assert ["limit of open files" in text for text in advisories()] == [True]
            assert node.ready()
        until(lambda: not advisories(), "the advisory ends", every_s=0.25)
        with closing(PacketClient(mqtt, "later")) as later:
            assert later.reason == 0
