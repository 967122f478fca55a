"""Share strategies, backlog limits, kick and trace, with paho, MQTT.js and mosquitto_sub, on one node and on three."""

import itertools
import signal
from contextlib import contextmanager

import pytest

from harness.history import Client, numbered
from harness.mqtt_clients import Mosquitto, MqttJs, Paho
from harness.mqtt_operator import Operator
from harness.paho_loop import stop_loop
from harness.wait import until

pytestmark = pytest.mark.long

LIMIT_S = 60.0
BACKLOG_MAX, INFLIGHT_MAX = 30, 10


@pytest.fixture(params=[1, 3], ids=["one", "three"])
def subscribed(request, make_cluster, end_cluster, tmp_path):
    """A function that starts the nodes and subscribes each library. In a cluster each has its own node."""
    clusters, clients = [], []

    def start(name, settings, topic_filter):
        clusters.append(make_cluster(f"libraries-{name}-{request.param}", request.param, settings))
        nodes = clusters[0].brokers()
        for library, node in zip((Paho, MqttJs, Mosquitto), itertools.cycle(nodes)):
            clients.append(library(node, tmp_path))
            clients[-1].subscribe([topic_filter])
        return nodes, clients

    yield start
    for client in clients:
        if isinstance(client, Paho):
            client.subscriber.drop()
        else:
            client.close()
    for cluster in clusters:
        end_cluster(cluster)


@contextmanager
def paused(client):
    """The client reads nothing."""
    if isinstance(client, Paho):
        stop_loop(client.subscriber.client)
        yield
        client.subscriber.client.loop_start()
        return
    process = client.subscriber.process if isinstance(client, MqttJs) else client.process
    process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        process.send_signal(signal.SIGCONT)


def numbers_of(client):
    return [int(message.payload) for message in client.messages()]


@pytest.mark.parametrize("strategy", ["sticky", "hash_topic", "hash_clientid"])
def test_a_strategy_gives_each_key_to_one_member_in_order(subscribed, strategy):
    nodes, members = subscribed(strategy, {"mqtt.shared.subscription.strategy": strategy}, "$share/g/t/#")
    # Each of 25 publishers sends to the same 25 topics.
    side = 25
    for first in range(side):
        publisher = Client(nodes[first % len(nodes)], f"publisher-{first}")
        for second in range(side):
            publisher.store(f"t/{second}", [b"%d" % (first * side + second)])
        publisher.close()
    until(lambda: sum(len(member.messages()) for member in members) >= side * side, "every message", LIMIT_S, 0.1)
    shares = list(map(numbers_of, members))
    assert sorted(itertools.chain(*shares)) == list(range(side * side))
    assert all(share == sorted(share) for share in shares)
    key = {"sticky": lambda _: 0, "hash_topic": lambda n: n % side, "hash_clientid": lambda n: n // side}[strategy]
    keys = [set(map(key, share)) for share in shares]
    assert sum(map(len, keys)) == len(set().union(*keys))
    assert [bool(share) for share in shares] == [True, *[strategy != "sticky"] * 2]


def test_a_client_that_pauses_gets_the_newest_messages_within_the_limit(subscribed):
    settings = {
        "mqtt.max.backlog.messages": BACKLOG_MAX,
        "mqtt.max.queued.messages": 20,
        "mqtt.max.inflight": INFLIGHT_MAX,
    }
    nodes, clients = subscribed("backlog", settings, "t/a")
    publisher, witnesses = Client(nodes[0]), [Client(node) for node in nodes]
    for witness in witnesses:
        witness.subscribe("t/b")
    with paused(clients[0]), paused(clients[1]), paused(clients[2]):
        publisher.store("t/a", numbered(0, 500))
        publisher.store("t/b", [b"dispatched"])
        for witness in witnesses:
            witness.payloads(1)
    for client in clients:
        until(lambda client=client: 499 in numbers_of(client), f"the last message for {client.name}", LIMIT_S, 0.1)
        numbers = numbers_of(client)
        assert numbers == sorted(set(numbers))
        assert numbers[-BACKLOG_MAX:] == list(range(500 - BACKLOG_MAX, 500))
        assert len(numbers) <= INFLIGHT_MAX + BACKLOG_MAX


def test_a_trace_shows_a_delivery_and_a_kick(subscribed):
    nodes, clients = subscribed("trace", {}, "t/a")
    operator = Operator(nodes[0])
    for count, client in enumerate(clients, 1):
        client_id = f"{client.client_id}-sub"
        until(lambda client=client, count=count: len(client.messages()) == count - 1, "the earlier messages", LIMIT_S)
        with operator.tracing(client_id) as trace:
            operator.run("publish", "t/a", "-m", count)
            until(lambda client=client, count=count: count in numbers_of(client), "the message", LIMIT_S)
            operator.run("kick", client_id)
            events = trace.until_closed()
        sent = [event["packet"] for event in events if event["kind"] == "sent"]
        assert sent[:2] == ["PUBLISH", "DISCONNECT"]
        (closed,) = (event for event in events if event["kind"] == "closed")
        assert dict(closed["fields"])["reason"] == "kicked"
