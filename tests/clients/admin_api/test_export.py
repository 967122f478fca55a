"""Ranges of records and exports of all fields, in the admin API and on the command line."""

import csv
import io
import json

import pytest
from confluent_kafka import Producer

from harness.api import Api, to_binary
from harness.command_line import CommandLine
from harness.gateways import Gateways
from harness.readings import START_MS, store_readings
from harness.secured_cluster import SecuredCluster

SETTINGS = {"num.partitions": "1"}


@pytest.fixture(scope="module")
def cli(broker):
    store_readings(broker, "plant", 3_000, 0)
    return CommandLine(broker)


def second(number):
    return f"@{START_MS + number * 1000}"


def table(text):
    return list(csv.DictReader(io.StringIO(text)))


def store(node, topic, *values):
    Api(node).post("/records/produce", topic=topic, records=[{"value": to_binary(value)} for value in values])


@pytest.mark.parametrize("source", [["plant"], ["--filter", "plant/#"]], ids=["topic", "filter"])
def test_each_command_ends_before_to(cli, source):
    selected = [*source, "--from", second(101), "--to", second(2_500)]
    wanted = list(range(101, 2_500))
    assert [int(row["n"]) for row in table(cli.text("topic", "search", *selected, "--all-fields", "--csv"))] == wanted
    assert [json.loads(line)["n"] for line in cli.text("topic", "consume", *selected).splitlines()] == wanted
    points = table(cli.text("topic", "plot", *selected, "--field", "n", "--csv"))
    assert (sum(int(point["count"]) for point in points), points[-1]["max"]) == (len(wanted), "2499")
    assert [record["offset"] for record in cli.records(*source, "--to", 2)] == [0, 0, 1, 1]
    assert cli.records(*source, "--to", second(-1)) == []
    assert len(cli.records(*source, "--from", second(2_998), "--to", "2999-01-01")) == 2


def test_a_range_of_time_has_exactly_its_records_despite_disorder(cli, broker):
    Api(broker).post("/topics/create", name="late", configs={"retention.ms": "-1"})
    producer = Producer({"bootstrap.servers": broker.bootstrap})
    for number in (1, 9_000, *range(2, 1_500), 0, 7):
        producer.produce("late", json.dumps({"n": number}), timestamp=START_MS + number * 1000)
    assert producer.flush(60) == 0
    selected = ("late", "--from", second(5), "--to", second(1_200))
    wanted = [*range(5, 1_200), 7]
    assert [json.loads(line)["n"] for line in cli.text("topic", "consume", *selected).splitlines()] == wanted
    assert [int(row["n"]) for row in table(cli.text("topic", "search", *selected, "--all-fields", "--csv"))] == wanted
    points = table(cli.text("topic", "plot", *selected, "--field", "n", "--csv"))
    assert sum(int(point["count"]) for point in points) == len(wanted)


def test_an_impossible_range_is_rejected(cli, broker):
    for line in ("search --from 1h", "plot --from latest", "consume --follow", "consume --from -1"):
        assert "--to" in cli.error("topic", *line.split(), "plant", "--to", "2h", code=2)
    for other in ({"direction": "backward"}, {"wait_ms": 1}, {"to_offset": 1}):
        assert Api(broker).get_status("/records", topic="plant", to_time_ms=1, **other) == 400


def test_all_fields_include_those_of_the_last_page(cli, broker):
    store(broker, "mixed", *[b'{"a":1}'] * 1_000)
    last = {"time": 2**64 - 1, "cells": [{"volts": 3.1}], "=x\x1b": "=1", "wave": [0] * 65}
    wide = json.dumps(dict.fromkeys(range(1_001))).encode()
    store(broker, "mixed", b"text", wide, b"\xa1\x61t\x21", json.dumps(last).encode())
    search = ("topic", "search", "mixed", "--all-fields")
    done = cli.run(*search, "--csv")
    rows = table(done.stdout.decode())
    assert list(rows[0])[6:] == ["'=x\x1b", "a", "cells.0.volts", "t", "field.time", "wave", "value"]
    assert list(rows[-1].values())[6:11] == ["'=1", "", "3.1", "", str(2**64 - 1)]
    assert (rows[-2]["t"], rows[-3]["value"]) == ("-2", wide.decode())
    assert b"not all fields of 1 record" in done.stderr
    assert "\x1b" not in cli.on_terminal(*search, "--csv", "--from", 1_003)
    assert cli.json(*search, "-n", 1)["all_fields"] == {"a": "1"}
    store(broker, "mixed", json.dumps(dict.fromkeys(range(1_000))).encode())
    assert "more than 1000 different fields" in cli.error(*search, "--csv")


def test_a_field_that_no_record_has_is_named(cli):
    done = cli.run("topic", "search", "plant", "--fields", "n,celcius", "--csv", "-n", 5)
    assert done.stderr == b'mainstem: warning: no record that was printed has the field "celcius"\n'


@pytest.mark.timeout(240)
def test_a_user_imported_at_a_gateway_exports_at_each_node_what_is_not_denied(request):
    cluster = SecuredCluster(request.session.directory / "export", 3)
    request.session.clusters.append(cluster)
    first = cluster.start().nodes[1]
    first.allow("Role:analyst", "describe", "--cluster")
    for topic_filter in ("site/#", "$replay/#"):
        first.allow("Role:analyst", "read", "--mqtt", topic_filter)
    first.deny("Role:analyst", "read", "--mqtt", "site/secret")
    api = Api(first)
    api.post("/topics/create", name="site", partitions=3)
    for name in ("a", "b", "c", "secret"):
        api.post("/mqtt/publish", topic=f"site/{name}", payload={"text": json.dumps({name: 1})}, qos=1)
    with Gateways(cluster) as gateways:
        gateway = gateways.add()
        for node in (gateway, *cluster.members):
            done = node.cli("user", "import", "/dev/stdin", stdin="name,password,role\nann,hers,analyst")
            assert done.stdout.startswith("added 1 user" if node is gateway else "added 0 users, changed 0")
            search = ("topic", "search", "--filter", "site/#", "--to", "2999-01-01", "--all-fields", "--csv")
            rows = table(CommandLine(node, ("ann", "hers")).text(*search))
            assert (len(rows), list(rows[0])[6:]) == (3, ["a", "b", "c", "value"])
    cluster.kill()
