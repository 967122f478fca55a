"""A fleet reconnects while nodes are killed and frozen. The table of `mqtt.presence` must end up true."""

import json
import random
import socket
import subprocess
import threading
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest

from harness.api import Api
from harness.device import Device
from harness.mqtt_operator import Operator
from harness.packet_client import connect_packet
from harness.presence import LIMIT_S, TOPIC, history, story, wait_story
from harness.wait import until

SETTINGS = {"mqtt.presence.enable": "true"}
WORKERS = 40
PATIENCE_S = 3.0
LAG = "mainstem_mqtt_presence_lag_records"


class Fleet:
    """Devices on bare sockets. Half have persistent sessions, and each keeps, drops or ends its connections."""

    def __init__(self, nodes, count):
        self.addresses = [(node.host, node.mqtt_port) for node in nodes]
        self.sockets = [None] * count
        self.accepted = [0] * count
        self.stops = threading.Event()
        self.pool = ThreadPoolExecutor(WORKERS)
        self.workers = [self.pool.submit(self.work, first) for first in range(WORKERS)]

    def work(self, first):
        dice, own = random.Random(first), range(first, len(self.sockets), WORKERS)
        while not self.stops.wait(0.02):
            # Each connects once before any is chosen by chance, so that some stay on a node that fails.
            number = next((it for it in own if not self.accepted[it]), None)
            with suppress(OSError):
                self.reconnect(dice.choice(own) if number is None else number, dice)

    def reconnect(self, number, dice):
        new = socket.create_connection(dice.choice(self.addresses), PATIENCE_S)
        try:
            new.sendall(connect_packet(f"d{number}", clean=number % 2 == 1))
            if new.recv(4, socket.MSG_WAITALL)[3:] != b"\0":
                return
            self.accepted[number] += 1
            new, self.sockets[number] = self.sockets[number], new
            if dice.random() < 0.3:
                with closing(self.sockets[number]) as leaving:
                    leaving.sendall(dice.choice((b"\xe0\0", b"")))
        finally:
            if new:
                new.close()

    def wait_for(self, connects):
        goal = sum(self.accepted) + connects
        until(lambda: all(self.accepted) and sum(self.accepted) >= goal, f"{connects} more connects", LIMIT_S)

    def rest(self):
        self.stops.set()
        for worker in self.workers:
            worker.result()

    def close(self):
        self.stops.set()
        self.pool.shutdown()
        for one in filter(None, self.sockets):
            one.close()


def output(*command):
    return map(json.loads, subprocess.check_output(list(map(str, command)), timeout=LIMIT_S).splitlines())


def online(last_records):
    return {(one["clientid"], one["node"], one["connected_at"]) for one in last_records if one["event"] == "connected"}


def check_table(target, node, fleet):
    """The topic has each CONNACK. Folded, it equals `mainstem mqtt clients` and the retained messages.

    Returns the reasons in it.
    """
    found, count = defaultdict(list), len(fleet.accepted)

    def unreported():
        reported = (story(found[f"d{number}"]).count("connected") for number in range(count))
        return [number for number, records in enumerate(reported) if records < fleet.accepted[number]]

    def difference():
        found.update(history(target))
        listed = {(one["client_id"], one["node"], one["connected_at_ms"]) for one in Operator(node).items("clients")}
        return unreported() or online(values[-1] for values in found.values()) ^ listed

    until(lambda: not difference(), lambda: f"a true table: {difference()}", LIMIT_S, every_s=0.5)
    table = {f"$presence/{client_id}": values[-1] for client_id, values in found.items()}
    assert len(table) == count and 0 < len(online(table.values())) < count
    watcher = Device(node, "").start()
    watcher.subscribe("$presence/#", qos=1)
    until(lambda: sum(one.retain for one in watcher.received) >= count, "the retained messages", LIMIT_S)
    assert {one.topic: json.loads(one.payload) for one in watcher.take() if one.retain} == table
    watcher.stop()
    printed = output("mosquitto_sub", "-h", node.host, "-p", node.mqtt_port, "-t", "$presence/#", "-q", 1, "-C", count)
    assert {one["clientid"]: one for one in printed} == {one["clientid"]: one for one in table.values()}
    printed = output("kcat", "-b", target.bootstrap, "-C", "-t", TOPIC, "-e", "-q")
    assert {f"$presence/{one['clientid']}": one for one in printed} == table
    return {reason for values in found.values() for reason in story(values)}


def is_fenced(observer, node):
    return any(one["node"] == node.number and one["fenced"] for one in Api(observer).get("/cluster/nodes"))


@pytest.mark.parametrize("count", [200, pytest.param(1000, marks=pytest.mark.long)])
def test_the_table_is_true_after_the_only_node_was_killed(make_broker, count):
    node = make_broker(f"presence-fleet-{count}", SETTINGS, restartable=True)
    with closing(Fleet([node], count)) as fleet:
        fleet.wait_for(2 * count)
        node.kill()
        node.start()
        fleet.wait_for(count // 2)
        fleet.rest()
        assert check_table(node, node, fleet) >= {"client", "connection_lost", "taken_over", "node_lost"}
    node.stop()


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.default_timers
def test_the_table_is_true_after_one_node_was_killed_and_another_frozen(make_cluster, end_cluster):
    cluster, count = make_cluster("presence-fleet", 3, SETTINGS), 1000
    killed, frozen, spared = cluster.nodes.values()
    cluster.replicas[TOPIC] = 3
    cluster.wait_whole(TOPIC)
    with closing(Fleet(cluster.nodes.values(), count)) as fleet:
        fleet.wait_for(2 * count)
        killed.kill()
        until(lambda: is_fenced(spared, killed), "the killed node is fenced", LIMIT_S)
        fleet.wait_for(count // 4)
        killed.start()
        cluster.wait_whole(TOPIC)
        frozen.pause()
        until(lambda: is_fenced(spared, frozen), "the frozen node is fenced", LIMIT_S)
        fleet.wait_for(count // 10)
        frozen.resume()
        fleet.wait_for(count // 4)
        fleet.rest()
        cluster.wait_formed()
        assert check_table(cluster, spared, fleet) >= {"client", "connection_lost", "taken_over", "node_lost"}
    end_cluster(cluster)


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.default_timers
def test_events_wait_uncompacted_while_the_topic_is_down(make_cluster, end_cluster):
    cluster = make_cluster("presence-down", 3, SETTINGS | {"log.cleaner.backoff.ms": 100})
    node, _, stopped = cluster.nodes.values()
    api, rounds = Api(node), 150
    cluster.replicas[TOPIC] = 3
    cluster.wait_whole(TOPIC)
    api.post("/topics/alter", name=TOPIC, set={"min.insync.replicas": "3"})
    api.post("/topics/alter", name="__mqtt_sessions", set={"internal.segment.bytes": "16384"})
    stopped.stop()
    for _ in range(rounds):
        Device(node, "pump").start().stop()

    def total(name):
        return sum(one.metric(name) for one in cluster.running())

    until(lambda: total(LAG) > rounds, "the lag", LIMIT_S)
    assert api.get_status("/mqtt/presence", client="pump") == 503
    stopped.start()
    cluster.wait_whole(TOPIC)
    wait_story(cluster, "pump", *["connected", "client"] * rounds)
    until(lambda: total(LAG) == 0, "no lag", LIMIT_S)
    until(lambda: total("mainstem_compaction_runs_total") > 0, "the compaction of what is copied", LIMIT_S)
    end_cluster(cluster)
