"""A broker or gateway without a replica receives only its subscribers' records, and they miss none (I-MQTT-14)."""

import itertools
import os
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import pytest
from confluent_kafka import Producer

from harness.cluster import Cluster, Node
from harness.command_line import CommandLine
from harness.gateways import Gateways
from harness.kafka_clients import Confluent
from harness.packet_client import PUBACK, PacketClient
from harness.wait import until

LIMIT_S = 60
PARTIAL_READS = "mainstem_mqtt_partial_reads_total"
RECEIVED = "mainstem_peers_received_bytes_total"
UNWANTED_BYTES = 2_000_000
_names = itertools.count(1)


class Site:
    """A new topic with one partition on two of three brokers, and a `reader` node that has no replica of it."""

    def __init__(self, gateways: Gateways, role: str) -> None:
        self.cluster = gateways.cluster
        self.topic = f"partial{next(_names)}"
        self.cluster.create_topic(self.topic, 1, replicas=2)
        self.cluster.wait_whole(self.topic)
        partition = self.cluster.topic(self.topic)[0]
        self.leader = self.cluster.nodes[partition.leader]
        (other,) = set(self.cluster.nodes) - set(partition.replicas)
        self.reader = gateways.nodes[0] if role == "gateway" else self.cluster.nodes[other]
        self.clients: list[PacketClient] = []
        self.publisher = self.connect(self.leader)

    def connect(self, node: Node, client_id: str = "", clean: bool = True) -> PacketClient:
        client = PacketClient((node.host, node.ports["mqtt"]), client_id or f"client{next(_names)}", clean=clean)
        self.clients.append(client)
        assert client.reason == 0
        return client

    def subscribe(self, rest: str, client_id: str = "") -> PacketClient:
        """A subscriber at `reader`, whose session is persistent if it has a `client_id`."""
        client = self.connect(self.reader, client_id, clean=not client_id)
        assert client.subscribe(f"{self.topic}/{rest}") == [1]
        return client

    def publish(self, rest: str, payload: bytes) -> None:
        assert self.publisher.publish(f"{self.topic}/{rest}", payload) == 0

    def wait_filtered(self) -> None:
        """Publishes unwanted messages until `reader` has passed two without receiving them.

        After a repeated read, one more request may be filtered before the tail briefly asks for all records.
        """
        before = self.reader.metric(PARTIAL_READS, result="used")

        def is_filtered() -> bool:
            self.publish("noise", b"unwanted")
            return bool(self.reader.metric(PARTIAL_READS, result="used") >= before + 2)

        until(is_filtered, "a partial answer", LIMIT_S)

    def producer(self, settings: dict[str, Any]) -> Producer:
        return Producer({**self.cluster.librdkafka(), "linger.ms": 100, "log_level": 0, **settings})

    def close(self) -> None:
        for client in self.clients:
            client.close()


@pytest.fixture(scope="module")
def gateways(make_cluster: Callable[..., Cluster]) -> Iterator[Gateways]:
    cluster = make_cluster("partial-tails", 3, {"auto.leader.rebalance.enable": "false"})
    with Gateways(cluster) as gateways:
        gateways.add()
        yield gateways
    cluster.kill()


@pytest.fixture(params=["broker", "gateway"])
def site(gateways: Gateways, request: pytest.FixtureRequest) -> Iterator[Site]:
    with closing(Site(gateways, request.param)) as site:
        yield site


def payloads(client: PacketClient, count: int) -> list[bytes]:
    return [client.message().payload for _ in range(count)]


def bytes_received_for_one_device(site: Site, subscriber: PacketClient) -> float:
    """Sends a hundred messages to `subscriber`, and `UNWANTED_BYTES` to another device."""
    before = site.reader.metric(RECEIVED)
    for number in range(100):
        site.publish("north/other/set", os.urandom(UNWANTED_BYTES // 100))
        site.publish("north/own/set", b"%d" % number)
    assert payloads(subscriber, 100) == [b"%d" % number for number in range(100)]
    return float(site.reader.metric(RECEIVED) - before)


@pytest.mark.parametrize("rest", ["north/own/set", "+/own/#"])
def test_the_messages_of_other_devices_are_not_received(site: Site, rest: str) -> None:
    subscriber = site.subscribe(rest)
    site.wait_filtered()
    assert bytes_received_for_one_device(site, subscriber) < UNWANTED_BYTES / 4


def test_the_messages_of_a_former_subscription_are_not_received(site: Site) -> None:
    subscriber = site.subscribe("north/own/set")
    assert subscriber.subscribe(f"{site.topic}/north/other/set") == [1]
    site.wait_filtered()
    subscriber.unsubscribe(f"{site.topic}/north/other/set")
    site.wait_filtered()
    assert bytes_received_for_one_device(site, subscriber) < UNWANTED_BYTES / 4


def test_a_compressed_kafka_batch_is_reduced_to_the_wanted_records(site: Site) -> None:
    subscriber = site.subscribe("own")
    site.wait_filtered()
    producer = site.producer({"compression.codec": "zstd"})
    before = site.reader.metric(RECEIVED)
    for number in range(100):
        # librdkafka compresses a batch only if that makes the batch smaller.
        producer.produce(site.topic, os.urandom(UNWANTED_BYTES // 100).hex(), "other")
        producer.produce(site.topic, b"%d" % number, "own")
    assert producer.flush(LIMIT_S) == 0
    assert payloads(subscriber, 100) == [b"%d" % number for number in range(100)]
    assert site.reader.metric(RECEIVED) - before < UNWANTED_BYTES / 4


def test_a_filter_that_the_leader_does_not_know_yet_misses_nothing(site: Site) -> None:
    subscriber = site.subscribe("first")
    repeated = site.reader.metric(PARTIAL_READS, result="repeated")
    # The filters have known shapes and new ones.
    for number, rest in enumerate(["a", "b", "+/c", "+/d", "e/f", "g/#"]):
        site.wait_filtered()
        assert subscriber.subscribe(f"{site.topic}/{rest}") == [1]
        site.publish(rest.replace("+", "x").replace("#", "x"), b"%d" % number)
        assert payloads(subscriber, 1) == [b"%d" % number]
    assert site.reader.metric(PARTIAL_READS, result="repeated") > repeated


def test_a_returning_session_and_a_replay_get_the_records_that_their_node_has_passed(site: Site) -> None:
    site.subscribe("stays")
    sleeper = site.subscribe("sleeps", f"sleeper-{site.topic}")
    online = site.reader.metric("mainstem_mqtt_subscriptions")
    sleeper.close()
    until(lambda: site.reader.metric("mainstem_mqtt_subscriptions") < online, "the session is offline")
    for number in range(3):
        site.wait_filtered()
        site.publish("sleeps", b"%d" % number)
    site.wait_filtered()
    sleeper = site.connect(site.reader, f"sleeper-{site.topic}", clean=False)
    replaying = site.connect(site.reader)
    assert replaying.subscribe(f"$replay/earliest/{site.topic}/sleeps") == [1]
    site.publish("sleeps", b"3")
    assert payloads(sleeper, 4) == payloads(replaying, 4) == [b"0", b"1", b"2", b"3"]


def test_committed_records_come_once_and_aborted_ones_never(site: Site) -> None:
    subscriber = site.subscribe("own")
    producer = site.producer({"transactional.id": site.topic, "linger.ms": 1})
    producer.init_transactions(LIMIT_S)
    for key, end in [("own", "abort"), ("other", "commit"), ("own", "commit"), ("other", "abort")]:
        site.wait_filtered()
        producer.begin_transaction()
        producer.produce(site.topic, b"unwanted", "other")
        producer.produce(site.topic, end.encode(), key)
        assert producer.flush(LIMIT_S) == 0
        # The open transaction holds this message back, even if only its marker follows.
        site.publish("own", b"behind")
        getattr(producer, f"{end}_transaction")(LIMIT_S)
        expected = [b"commit", b"behind"] if (key, end) == ("own", "commit") else [b"behind"]
        assert payloads(subscriber, len(expected)) == expected


def test_a_change_of_the_routes_keeps_all_messages_in_order(site: Site) -> None:
    routes = CommandLine(site.leader)
    level = f"{site.topic}-routed"
    route = ["--filter", level + "/{device}/set"]
    subscriber = site.connect(site.reader)
    assert subscriber.subscribe(f"{level}/own/set") == [1]
    producer = site.producer({"linger.ms": 1})
    assert site.publisher.publish(f"{level}/own/set", b"before") == 0
    routes.run("mqtt", "route", "add", *route, "--topic", site.topic, "--key", "{device}", "--from-now")
    site.wait_filtered()
    assert site.publisher.publish(f"{level}/own/set", b"published") == 0
    producer.produce(site.topic, b"unwanted", "other")
    producer.produce(site.topic, b"produced", "own")
    assert producer.flush(LIMIT_S) == 0
    routes.run("mqtt", "route", "remove", *route)
    assert site.publisher.publish(f"{level}/own/set", b"after") == 0
    assert payloads(subscriber, 4) == [b"before", b"published", b"produced", b"after"]


def test_a_shared_subscription_gets_the_records_of_partitions_that_its_coordinator_lacks(gateways: Gateways) -> None:
    with closing(Site(gateways, "gateway")) as site:
        site.cluster.create_topic("spread", 6, replicas=1)
        member = site.connect(site.reader)
        assert member.subscribe("$share/workers/spread/+/job") == [1]
        before = sum(node.metric(PARTIAL_READS) for node in site.cluster.running())
        for number in range(30):
            assert site.publisher.publish(f"spread/{number}/noise", b"unwanted") == 0
            assert site.publisher.publish(f"spread/{number}/job", b"%d" % number) == 0
        assert sorted(map(int, payloads(member, 30))) == list(range(30))
        assert sum(node.metric(PARTIAL_READS) for node in site.cluster.running()) > before


def test_a_kafka_consumer_at_a_gateway_gets_the_records_that_no_subscriber_wants(gateways: Gateways) -> None:
    with closing(Site(gateways, "gateway")) as site:
        subscriber = site.subscribe("own")
        for number in range(5):
            site.wait_filtered()
            site.publish("own", b"%d" % number)
        assert payloads(subscriber, 5) == [b"0", b"1", b"2", b"3", b"4"]
        at_leader = Confluent(site.leader, site.leader.directory).consume([site.topic])
        assert len(at_leader[site.topic]) >= 10
        assert Confluent(site.reader, site.reader.directory).consume([site.topic]) == at_leader


def test_nothing_is_lost_or_reordered_while_subscriptions_churn_and_the_leader_is_killed(site: Site) -> None:
    devices = 4
    subscribers = [site.subscribe(f"device/{device}") for device in range(devices)]
    publisher = site.connect(site.reader)
    churner = site.subscribe("churn/first")
    site.wait_filtered()
    rounds = itertools.count()
    stops = threading.Event()

    def churn() -> None:
        """Each new subscription must get the message that follows its SUBACK."""
        with closing(site.connect(site.reader)) as sender:
            while not stops.is_set():
                name = f"{site.topic}/churn/{next(rounds)}"
                assert churner.subscribe(name) == [1]
                assert sender.publish(name, b"fresh") == 0
                # A publish that is in flight at the kill may be stored twice.
                while churner.message().topic != name:
                    pass
                assert sender.publish(f"{site.topic}/noise", b"unwanted") == 0

    def publish(numbers: range) -> None:
        for number in numbers:
            names = [f"{site.topic}/device/{device}" for device in range(2 * devices)]
            packets = [publisher.publish_packet(name, b"%d" % number, 1, at) for at, name in enumerate(names, 1)]
            publisher.send(b"".join(packets))
            publisher.expect_answers(PUBACK, range(1, len(names) + 1))

    with ThreadPoolExecutor() as pool:
        churning = pool.submit(churn)
        try:
            publish(range(20))
            publishing = pool.submit(publish, range(20, 60))
            site.leader.kill()
            publishing.result()
        finally:
            stops.set()
            site.cluster.heal()
        churning.result()
    for subscriber in subscribers:
        firsts: list[int] = []
        while len(firsts) < 60:
            number = int(subscriber.message().payload)
            if number not in firsts:
                firsts.append(number)
        assert firsts == list(range(60))
