"""Reads that name the parts of their records: large pages, few bytes, and one connection."""

import json
import socket
from contextlib import closing, contextmanager

import pytest
from confluent_kafka import Producer

from harness.api import Api, to_binary
from harness.command_line import CommandLine
from harness.relay import Relay
from harness.wait import until

SETTINGS = {"num.partitions": "1"}
COUNT, DEVICES = 20_000, 6_000


def reading(number):
    return json.dumps({"n": number, "note": "x" * 50})


@pytest.fixture(scope="module")
def api(broker):
    api = Api(broker)
    api.post("/topics/create", name="fleet", partitions=3)
    producer = Producer({"bootstrap.servers": broker.bootstrap, "compression.type": "zstd", "linger.ms": 100})
    for number in range(COUNT):
        producer.produce("fleet", reading(number), key=f"d{number % DEVICES}")
    assert producer.flush(60) == 0
    return api


class CuttingRelay(Relay):
    def __init__(self, port, target):
        self.writers = []
        super().__init__(port, target)

    async def _accept(self, reader, writer):
        self.writers.append(writer)
        await super()._accept(reader, writer)

    def cut(self):
        """Closes the open connections, and still accepts new ones."""
        for writer in list(self.writers):
            self.loop.call_soon_threadsafe(writer.close)


@contextmanager
def relay_to(broker):
    """A relay in front of the admin listener, and a command line that calls it."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    cli = CommandLine(broker)
    cli.url = f"http://127.0.0.1:{port}"
    with closing(CuttingRelay(port, (broker.host, broker.ports["admin"]))) as relay:
        yield relay, cli


def relayed(broker, *arguments):
    """What a command prints, and what the node has sent to it on its only connection."""
    with relay_to(broker) as (relay, cli):
        relay.recorded = []
        printed = cli.text(*arguments)
    (responses,) = [bytes(data) for data in relay.recorded if data.startswith(b"HTTP/")]
    return printed, responses


def test_a_row_has_only_the_named_parts(api):
    records = [{"key": to_binary(b"k"), "value": to_binary(b"\xff")}, {"value": None}]
    api.post("/records/produce", topic="two", records=records)

    page = api.get("/records", topic="two", parts="key,value")
    assert (page["rows"], page["items"]) == ([{"key": {"text": "k"}, "value": {"base64": "/w=="}}, {}], [])
    (row,) = api.get("/records", topic="two", parts="position,mqtt_topic", limit=1)["rows"]
    assert (sorted(row), row["mqtt_topic"], row["position"]["offset"]) == (["mqtt_topic", "position"], "two/k", 0)
    assert api.get("/records", topic="two", parts="all")["items"] == api.get("/records", topic="two")["items"]

    for bad in ({"parts": "values"}, {"parts": "all,key"}, {"parts": "key", "bytes_max": 1}, {"limit": 1001}):
        assert api.get_status("/records", topic="two", **bad) == 400
    assert api.get_status("/records/summary", topic="two", parts="key") == 400


def test_a_page_is_bounded_by_bytes(api, broker):
    assert 1_000 < len(api.get("/records", topic="fleet", parts="value")["rows"]) < COUNT

    producer = Producer({"bootstrap.servers": broker.bootstrap})
    for _ in range(12):
        producer.produce("large", b"x" * 500_000)
    assert producer.flush(60) == 0
    page = api.get("/records", topic="large", parts="value")
    assert (len(page["rows"]), page["more"]) == (9, True)


def test_consume_gets_little_more_than_it_prints(api, broker):
    printed, responses = relayed(broker, "topic", "consume", "fleet", "--keys")
    assert sorted(printed.splitlines()) == sorted(f"d{n % DEVICES}\t{reading(n)}" for n in range(COUNT))
    assert len(responses) < 2 * len(printed)

    newest = CommandLine(broker).text("topic", "consume", "fleet", "-p", 0, "--last", 1_500).splitlines()
    assert newest == CommandLine(broker).text("topic", "consume", "fleet", "-p", 0).splitlines()[-1_500:]


def test_an_export_gets_each_value_once(api, broker):
    printed, responses = relayed(broker, "topic", "search", "fleet", "--all-fields", "--csv", "-n", 1_200)
    assert len(printed.splitlines()) == 1 + 1_200
    assert b'"value":' not in responses.split(b"HTTP/1.1 200")[1]
    assert len(responses) < 5 * len(printed)


def test_a_tree_gets_each_topic_once(api, broker):
    printed, responses = relayed(broker, "mqtt", "tree", "fleet/#", "--json")
    topics = [json.loads(line) for line in printed.splitlines()]
    assert (len(topics), sum(topic["count"] for topic in topics)) == (DEVICES, COUNT)
    assert responses.count(b'"last_ms"') == DEVICES


def test_a_follower_reconnects_if_its_connection_is_closed(api, broker):
    api.post("/records/produce", topic="followed", records=[{"value": to_binary(b"first")}])
    with relay_to(broker) as (relay, cli), cli.running("topic", "consume", "followed", "--follow") as running:
        until(lambda: running.out.read_bytes() == b"first\n", "the first record")
        relay.cut()
        api.post("/records/produce", topic="followed", records=[{"value": to_binary(b"second")}])
        until(lambda: running.out.read_bytes() == b"first\nsecond\n", "the second record")
