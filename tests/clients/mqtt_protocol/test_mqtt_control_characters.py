"""A publish is rejected if subscribers would not get one of its properties."""

from contextlib import closing

import pytest

from harness.command_line import CommandLine
from harness.mqtt_link import device, stored
from harness.packet_client import CONNACK, PUBACK, PacketClient, PacketConnection, connect_packet, field

IMPLEMENTATION_SPECIFIC_ERROR = 0x83
UNDELIVERABLE = {
    "value": b"\x26" + field("trace") + field("line 1\nline 2"),
    "name": b"\x26" + field("a\tb") + field("v"),
    "noncharacter": b"\x26" + field("k") + field("\uffff"),
    "content-type": b"\x03" + field("text/plain\n"),
}


def connect(broker, client_id):
    return closing(PacketClient((broker.host, broker.mqtt_port), client_id, level=5))


@pytest.mark.parametrize("kind", UNDELIVERABLE)
def test_a_publish_is_rejected_at_any_qos(broker, kind):
    topic, properties = f"{kind}/1", UNDELIVERABLE[kind]
    with connect(broker, kind) as client:
        client.publish(topic, b"dropped", 0, properties=properties)
        for qos, retain in ((1, False), (1, True), (2, False)):
            assert client.publish(topic, b"rejected", qos, retain, properties) == IMPLEMENTATION_SPECIFIC_ERROR
        assert client.publish(topic, b"marker") == 0
    assert stored(broker, kind) == ["marker"]


def test_a_publish_within_a_burst_is_rejected(broker):
    with connect(broker, "burst") as client:
        client.publish("burst/1", b"0")
        blocks = {number: UNDELIVERABLE["value"] if number == 3 else b"" for number in range(1, 6)}
        client.send(b"".join(client.publish_packet("burst/1", b"%d" % n, 1, n, False, blocks[n]) for n in blocks))
        reasons = [(client.expect(PUBACK) + b"\0")[2] for _ in blocks]
    assert reasons == [0, 0, IMPLEMENTATION_SPECIFIC_ERROR, 0, 0]
    assert stored(broker, "burst") == ["0", "1", "2", "4", "5"]


def test_a_will_is_rejected_at_connect(broker):
    with closing(PacketConnection((broker.host, broker.mqtt_port), 5)) as client:
        client.send(connect_packet("testator", 5, will=("wills/1", b"gone"), will_properties=UNDELIVERABLE["value"]))
        assert client.expect(CONNACK)[1] == IMPLEMENTATION_SPECIFIC_ERROR


def test_an_operators_publish_is_rejected(broker):
    options = ("--message", "x", "--user-property", "trace=a\nb")
    error = CommandLine(broker).error("mqtt", "publish", "operator/1", *options)
    assert "control character" in error


def test_the_longest_escaped_name_arrives(broker):
    user = (("mqtt.".ljust(65_535, "x"), "v"),)
    with device(broker) as client:
        client.subscribe("escaped/1")
        assert client.publish("escaped/1", b"x", user=user) == 0
        assert client.expect(1)[0].user == user
