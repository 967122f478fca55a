"""Kafka clients and operators of a node with the smallest budget of memory."""

import socket
import struct
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from differential import batches
from differential.batches import Record, batch
from differential.cases.shapes import position, records, stable_member, write
from differential.session import Session, request
from harness import tier
from harness.api import Api
from harness.gateways import Gateways
from harness.share_workers import SHORT, Consumer, configure
from harness.wait import until

MIB = 1 << 20
SETTINGS = SHORT | {"mainstem.memory.bytes": str(MIB), "mainstem.flush": "os", "group.initial.rebalance.delay.ms": "0"}
SHARE_BYTES = MIB // 8


@pytest.fixture
def k(broker):
    yield Session(broker.ports["kafka"])
    wait_returned(broker)


def used(node, kind):
    return node.metric("mainstem_memory_used_bytes", kind=kind)


def wait_returned(node):
    until(lambda: used(node, "request") + used(node, "fetch") == 0, "the return of all memory")


def framed(frame):
    return struct.pack(">i", len(frame)) + frame


def round_trip(target, topic, count, size):
    """A consumer and a share consumer read what a producer has written in batches of up to 1 MB."""
    values = tier.numbered(count, size=size)
    tier.create_topic(target, topic, config={})
    tier.produce(target, topic, values, **{"batch.size": 1_000_000})
    assert tier.consume(target, topic, count) == values
    configure(target, topic)
    with Consumer(target, topic) as consumer:
        assert [message.value() for message in consumer.accept(count)] == values


def test_many_producers_and_consumers_get_all_records_through(broker, k):
    loads = [(2000, 100), (300, 5000), (20, 100_000), (3, 900_000)] * 2
    with ThreadPoolExecutor(len(loads)) as pool:
        trips = [pool.submit(round_trip, broker, f"many-{number}", *load) for number, load in enumerate(loads)]
        for trip in trips:
            trip.result()


def test_claims_of_huge_frames_stop_no_large_request(broker, k):
    k.topic("claims", configs={"max.message.bytes": "16000000"})
    with ExitStack() as streams:
        for _ in range(50):
            streams.enter_context(k.connect()).sendall(struct.pack(">i", 100_000_000) + bytes(100))
        until(lambda: used(broker, "request") >= 50 * 4096, "every claim is read")
        write(k, "claims", batch(Record(value=bytes(3 * MIB))))


def test_heartbeats_and_operators_pass_while_unfinished_requests_fill_the_share(broker, k):
    k.topic("full")
    member = stable_member(k, "full")
    frame = framed(request("Produce v9").request(1, "full", records("full", batch(Record(value=bytes(60_000))))))
    with ExitStack() as stack:
        streams = [stack.enter_context(k.connect()) for _ in range(40)]
        for stream in streams:
            stream.sendall(frame[:-1])
        until(lambda: used(broker, "request") >= len(streams) * 4096, "every request has begun")
        assert k.call("Heartbeat v3", **member)["error_code"] == 0
        for size in (10, 500_000):
            Api(broker).post("/records/produce", topic="full", records=[{"value": {"text": "v" * size}}])
        # Besides the share, one request may overdraw it, and each connection has 4 KiB of its own.
        assert used(broker, "request") <= SHARE_BYTES + len(frame) + len(streams) * 4096
        for stream in streams:
            stream.sendall(frame[-1:])
        assert all(stream.recv(4) for stream in streams)


def test_consumers_go_on_beside_those_that_do_not_read(broker, k):
    k.topic("unread")
    write(k, "unread", *[batch(Record(value=bytes(900_000)))] * 3)
    fetch = framed(request("Fetch v12").request(1, "unread", position("unread")))
    with ExitStack() as streams:
        for _ in range(6):
            stream = streams.enter_context(socket.socket())
            stream.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            stream.connect(("127.0.0.1", k.port))
            stream.sendall(fetch * 50)
        until(lambda: used(broker, "fetch") >= 6 * 900_000, "six unread responses")
        (topic,) = k.call("Fetch v12", **position("unread", partition_max_bytes=3 * MIB))["responses"]
        assert len(batches.read(topic["partitions"][0]["records"])) == 1
        round_trip(broker, "beside-unread", 200, 5000)


def test_records_pass_a_gateway_in_both_directions(make_cluster, end_cluster):
    cluster = make_cluster("kafka-memory", 1, SETTINGS)
    with Gateways(cluster) as gateways:
        gateway = gateways.add(SETTINGS)
        round_trip(gateways, "relayed", 60, 50_000)
        for node in (gateway, *cluster.brokers()):
            assert node.metric("mainstem_memory_budget_bytes") == MIB
            wait_returned(node)
    end_cluster(cluster)
