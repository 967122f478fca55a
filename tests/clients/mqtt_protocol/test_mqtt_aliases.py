"""Topic aliases from the broker to its clients."""

import json
import struct
import subprocess
from contextlib import closing

import pytest

from harness import process
from harness.device import Device
from harness.packet_client import CONNACK, PacketClient, PacketConnection, connect_packet, packet
from harness.wait import until

SETTINGS = {"mqtt.topic.alias.outgoing.maximum": 3}


def alias(number):
    return struct.pack(">BH", 0x23, number)


def subscriber(node, name, aliases, packet_bytes_max=None, clean=True):
    """A client that has subscribed to `name/#`, unless its session is present."""
    block = struct.pack(">BH", 0x22, aliases) if aliases is not None else b""
    block += struct.pack(">BI", 0x27, packet_bytes_max) if packet_bytes_max else b""
    client = PacketConnection((node.host, node.mqtt_port), 5)
    client.send(connect_packet(name, 5, clean, properties=block))
    if not client.expect(CONNACK)[0]:
        assert client.subscribe(f"{name}/#") == [1]
    return client


def publish(node, name, levels, payload=b"x", properties=b""):
    with closing(PacketClient((node.host, node.mqtt_port), f"{name}-publisher", 5)) as client:
        for level in levels:
            assert client.publish(f"{name}/{level}", payload, properties=properties) == 0


def on_the_wire(client, count):
    return [(message.topic, message.properties) for message in (client.message() for _ in range(count))]


@pytest.mark.parametrize(("announced", "granted"), [(None, 0), (0, 0), (2, 2), (65535, 3)])
def test_the_first_topics_get_aliases_up_to_both_limits(broker, announced, granted):
    name = f"limits-{announced}"
    with closing(subscriber(broker, name, announced)) as client:
        publish(broker, name, [1, 2, 3, 4] * 2)
        first = [(f"{name}/{n}", alias(n) if n <= granted else b"") for n in (1, 2, 3, 4)]
        assert on_the_wire(client, 8) == first + [("" if block else topic, block) for topic, block in first]


def test_other_properties_travel_beside_an_alias(broker):
    content_type = b"\x03\x00\x01t"
    with closing(subscriber(broker, "beside", 1)) as client:
        client.send(packet(0x82, b"\0\2\x02\x0b\x07\0\x08beside/#\1"))
        client.read()
        publish(broker, "beside", "aa", properties=content_type)
        block = alias(1) + b"\x0b\x07" + content_type
        assert on_the_wire(client, 2) == [("beside/a", block), ("", block)]


def test_maximum_packet_size_counts_the_packet_as_it_is_sent(broker):
    with closing(subscriber(broker, "size", 2, packet_bytes_max=64)) as client:
        # Without an alias the packet has 13 bytes beside its payload. Setting one adds 3, and using one saves 3.
        for size in (52, 51, 48, 55, 54):
            publish(broker, "size", "a", bytes(size))
        found = [client.message() for _ in range(3)]
        assert [(each.topic, each.properties, len(each.payload)) for each in found] == [
            ("size/a", b"", 51),
            ("size/a", alias(1), 48),
            ("", alias(1), 54),
        ]


def resends_with_topics(first_node, second_node):
    with closing(subscriber(first_node, "resend", 2, clean=False)) as client:
        publish(second_node, "resend", "abb")
        assert [client.message().topic, client.read()[1][:10], client.read()[1][:2]] == [
            "resend/a",
            b"\0\x08resend/b",
            b"\0\0",
        ]
        client.send(packet(0xE0))
        assert client.read() is None
    with closing(subscriber(second_node, "resend", 2, clean=False)) as client:
        # Another node may repeat the acknowledged message.
        found = on_the_wire(client, 2)
        if found[0][0] == "resend/a":
            assert [found[1], *on_the_wire(client, 1)] == [("resend/b", alias(2)), ("", alias(2))]
        else:
            assert found == [("resend/b", alias(1)), ("", alias(1))]


def test_a_resend_sets_its_aliases_anew(broker):
    resends_with_topics(broker, broker)


def mqtt_js_resolves(node, publishing_node):
    command = process.node("mqtt_aliases.js", f"mqtt://{node.host}:{node.mqtt_port}", "js/#", "1", "4")
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=process.node_environment()) as client:
        try:
            assert client.stdout.readline() == "subscribed\n"
            publish(publishing_node, "js", "abab")
            found = [json.loads(client.stdout.readline()) for _ in range(4)]
        finally:
            client.kill()
    assert [(topic, number) for topic, _, number in found] == [("js/a", 1), ("js/b", None)] * 2
    assert found[2][1] == ""


def test_mqtt_js_resolves_aliases(broker):
    mqtt_js_resolves(broker, broker)


def test_paho_hands_aliases_to_the_application(broker):
    device, found = Device(broker), []
    device.client.on_message = lambda _client, _data, m: found.append((m.topic, m.properties.TopicAlias))
    device.start(TopicAliasMaximum=5).subscribe("paho/#", qos=1)
    publish(broker, "paho", "aba")
    until(lambda: len(found) == 3, "three messages")
    device.stop()
    assert found == [("paho/a", 1), ("paho/b", 2), ("", 1)]


@pytest.mark.parametrize(
    ("options", "expected"), [([], "sub/a "), (["-D", "connect", "topic-alias-maximum", "5"], "sub/a 1")]
)
def test_mosquitto_sub_gets_an_alias_only_if_it_asks(broker, options, expected):
    with closing(PacketClient((broker.host, broker.mqtt_port), "sub-publisher")) as client:
        client.publish("sub/a", b"x", retain=True)
    command = ["mosquitto_sub", "-h", broker.host, "-p", str(broker.mqtt_port), "-V", "5", "-t", "sub/#", "-C", "1"]
    done = subprocess.run([*command, "-F", "%t %A", *options], capture_output=True, text=True, timeout=30)
    assert done.stdout == f"{expected}\n", done.stderr


@pytest.mark.long
def test_on_three_nodes(make_cluster, end_cluster):
    cluster = make_cluster("aliases", 3)
    one, two, three = cluster.nodes.values()
    resends_with_topics(one, two)
    mqtt_js_resolves(three, one)
    end_cluster(cluster)
