"""The `$SYS` topics."""

import re
import subprocess
from contextlib import closing

import pytest

from harness.mqtt_clients import MqttJs, Paho, PahoV311
from harness.packet_client import PacketClient, field, packet
from harness.wait import until

SETTINGS = {"mqtt.sys.interval": 1}
COUNTS = [
    *(f"clients/{name}" for name in "total maximum connected active disconnected inactive expired".split()),
    *(
        f"{name}/{way}"
        for name in ("messages", "bytes", "publish/messages", "publish/bytes")
        for way in ("received", "sent")
    ),
    *("publish/messages/dropped", "messages/stored", "store/messages/count", "store/messages/bytes"),
    *("subscriptions/count", "retained messages/count", "connections/socket/count"),
]
LOADS = "messages/received messages/sent publish/received publish/sent publish/dropped bytes/received bytes/sent"
FORMATS = {
    "version": r"mainstem version \d+\.\d+\.\d+(-dev)?",
    "uptime": r"\d+ seconds",
    **dict.fromkeys(COUNTS, r"\d+"),
    **{f"load/{name}/{n}min": r"\d+\.\d\d" for name in [*LOADS.split(), "sockets", "connections"] for n in (1, 5, 15)},
}


def connect(node, client_id, **options):
    return PacketClient((node.host, node.mqtt_port), client_id, 5, **options)


class Watcher:
    """Follows the tree of a node."""

    def __init__(self, node):
        self.client, self.values = connect(node, f"watcher-{node.mqtt_port}"), {}
        self.client.subscribe("$SYS/broker/#")

    def wait_for(self, expected):
        def holds():
            message = self.client.message()
            self.values[message.topic.removeprefix("$SYS/broker/")] = message.payload.decode()
            return self.values.keys() == FORMATS.keys() and all(self.values[k] == str(v) for k, v in expected.items())

        until(holds, lambda: f"{expected} in {self.values}", 30, every_s=0)

    def close(self):
        self.client.close()


def assert_whole_tree(messages):
    """`messages` are (topic, payload)."""
    assert sorted(topic for topic, _ in messages) == sorted(f"$SYS/broker/{name}" for name in FORMATS)
    for topic, payload in messages:
        assert re.fullmatch(FORMATS[topic.removeprefix("$SYS/broker/")], payload), (topic, payload)


def assert_clients_get_the_tree(node, directory):
    for kind in (Paho, PahoV311, MqttJs):
        with closing(kind(node, directory)) as client:
            client.subscribe(["$SYS/#"])
            until(lambda client=client: sum(each.retain for each in client.messages()) >= len(FORMATS), "the tree")
            assert_whole_tree([(each.topic, each.payload.decode()) for each in client.messages() if each.retain])
    command = ["mosquitto_sub", "-h", node.host, "-p", str(node.mqtt_port), "-t", "$SYS/#", "-F", "%r\t%t\t%p"]
    done = subprocess.run([*command, "-C", str(2 * len(FORMATS))], capture_output=True, text=True, timeout=30)
    lines = [line.split("\t") for line in done.stdout.splitlines()]
    assert_whole_tree([(topic, payload) for retain, topic, payload in lines if retain == "1"])


def test_values_follow_what_clients_do(make_broker):
    node = make_broker("sys-values", SETTINGS)
    with closing(Watcher(node)) as watcher:
        with closing(connect(node, "stays", clean=False)) as stays, closing(connect(node, "goes", clean=False)) as goes:
            for number in range(3):
                stays.publish(f"counted/{number}", b"12345", retain=number < 2)
            stays.subscribe("a", "b")
            watcher.wait_for({"clients/connected": 3, "subscriptions/count": 3})
            # DISCONNECT with a session expiry of one second.
            goes.send(packet(0xE0, b"\0\5\x11\0\0\0\1"))
            assert goes.read() is None
        watcher.wait_for(
            {
                **{"clients/connected": 1, "clients/disconnected": 1, "clients/total": 2, "clients/maximum": 3},
                **{"clients/expired": 1, "connections/socket/count": 3, "retained messages/count": 2},
                **{"messages/received": 9, "publish/messages/received": 3, "publish/bytes/received": 15},
                **{"store/messages/count": 3, "publish/messages/dropped": 0},
                "bytes/received": int(node.metric("mainstem_received_bytes_total", listener="mqtt")),
            }
        )
    values = watcher.values
    assert int(values["bytes/sent"]) > int(values["messages/sent"]) > int(values["publish/messages/sent"]) > 0
    assert int(values["store/messages/bytes"]) > 15
    assert 3 >= float(values["load/publish/received/1min"]) > float(values["load/publish/received/15min"]) > 0
    node.stop()


def test_every_client_gets_the_whole_tree_retained(broker, tmp_path):
    assert_clients_get_the_tree(broker, tmp_path)


def test_only_changes_follow_and_retain_handling_applies(broker):
    with closing(connect(broker, "changes")) as client:
        # Retain Handling 2, and Retain As Published for the uptime.
        client.send(packet(0x82, b"\0\1\0" + field("$SYS/broker/version") + b"\x20" + field("$SYS/+/uptime") + b"\x28"))
        client.read()
        first, second = client.message(), client.message()
        assert [(each.topic, each.retain) for each in (first, second)] == [("$SYS/broker/uptime", True)] * 2
        assert first.payload != second.payload


def test_a_filter_that_begins_with_a_wildcard_gets_none(broker):
    with closing(connect(broker, "wildcards")) as client:
        client.subscribe("#", "+/broker/version")
        client.subscribe("$SYS/broker/uptime")
        assert [client.message().topic for _ in range(2)] == ["$SYS/broker/uptime"] * 2


@pytest.mark.long
def test_each_of_three_nodes_reports_its_own_clients(make_cluster, end_cluster, tmp_path):
    cluster = make_cluster("sys", 3, SETTINGS)
    nodes = list(cluster.nodes.values())
    watchers = [Watcher(node) for node in nodes]
    with closing(connect(nodes[0], "publisher", clean=False)) as client:
        client.publish("counted/a", b"x", retain=True)
        for watcher, own in zip(watchers, (1, 0, 0), strict=True):
            counts = {"clients/connected": 1 + own, "clients/total": 1 + own, "publish/messages/received": own}
            watcher.wait_for({**counts, "retained messages/count": 1})
            watcher.close()
    assert_clients_get_the_tree(nodes[2], tmp_path)
    end_cluster(cluster)
