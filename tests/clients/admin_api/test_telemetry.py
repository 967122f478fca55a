"""Search, decoding, summaries and export, in the admin API and on the command line."""

import csv
import io
import json

import pytest

from harness.api import Api, to_binary
from harness.command_line import CommandLine
from harness.readings import DEVICES, PEAK, store_readings

SETTINGS = {"num.partitions": "1"}
COUNT, PEAK_AT = 12_000, 4_321


@pytest.fixture(scope="module")
def api(broker):
    store_readings(broker, "plant", COUNT, PEAK_AT)
    return Api(broker)


@pytest.fixture(scope="module")
def cli(api):
    return CommandLine(api.node)


def store(api, topic, *values):
    api.post("/records/produce", topic=topic, records=[{"value": to_binary(value)} for value in values])


def pages(api, path, **parameters):
    found = [api.get(path, **parameters)]
    while found[-1]["more"]:
        found.append(api.get(path, **parameters, cursor=found[-1]["next"]))
    return found


@pytest.mark.parametrize("direction", ["forward", "backward"])
@pytest.mark.parametrize("search", [{"where": "celsius>26"}, {"text": str(PEAK)}], ids=["where", "text"])
def test_a_search_finds_the_one_reading(api, search, direction):
    (found,) = api.records(filter="plant/#", direction=direction, fields="n,absent", **search)
    assert (found["fields"][0]["text"], found["fields"][1]) == (str(PEAK_AT), None)


def test_progress_adds_up_to_the_topic(api):
    read = pages(api, "/records", topic="plant", text="dev-3", limit=500)
    assert sum(len(page["items"]) for page in read) == COUNT // DEVICES
    scanned = 0
    for page in read:
        scanned += page["scanned"]
        assert scanned + page["remaining"] == COUNT
    assert len(read) > 1 and scanned == COUNT


def test_summaries_count_each_record_once_across_pages(api):
    read = pages(api, "/records/summary", filter="plant/+", field="celsius", step_ms=1)
    items = [item for page in read for item in page["items"]]
    assert len(read) > 1 and len({item["time_ms"] for item in items}) == len(items) == COUNT
    assert max(item["numbers"]["max"] for item in items) == PEAK


def test_cbor_and_messagepack_are_decoded_within_limits(api):
    too_deep, endless = b"\x81" * 5000 + b"\0", b"\xdd\xff\xff\xff\xff"
    store(api, "binary", b"\xa1\x61t\xf9\x4d\x60", b"\x81\xa1t\x07", too_deep, endless)
    decoded = [one.get("decoded") for one in api.records(topic="binary", decode="auto")]
    shown = [one and (one["encoding"], one["json"]["text"]) for one in decoded]
    assert shown == [("cbor", '{"t":21.5}'), ("msgpack", '{"t":7}'), None, None]
    (found,) = api.records(topic="binary", where="t<10")
    assert found["offset"] == 1 and not found.keys() & {"decoded", "fields"}


def test_bad_searches_are_rejected(api):
    too_many = ",".join("a" * 17)
    for bad in ({"where": "c"}, {"text": ""}, {"text": "x" * 257}, {"fields": too_many}, {"decode": "xml"}):
        assert api.get_status("/records", topic="plant", **bad) == 400, bad
    assert api.get_status("/records", topic="plant", field="n") == 400
    backward = api.get("/records", topic="plant", direction="backward", limit=1)["next"]
    for bad in ({"step_ms": 0}, {"limit": 1}, {"cursor": backward}):
        assert api.get_status("/records/summary", topic="plant", **bad) == 400, bad


def test_the_command_line_searches_plots_and_lists_topics(cli):
    line = cli.text("topic", "search", "plant", "--where", f"celsius={PEAK}", "--fields", "n")
    assert line.count("\n") == 1 and f" n={PEAK_AT} " in line
    plotted = cli.text("topic", "plot", "plant", "--field", "celsius", "--json")
    points = [json.loads(line) for line in plotted.splitlines()]
    assert len(points) <= 40 and sum(point["count"] for point in points) == COUNT
    assert max(point["max"] for point in points) == PEAK
    topics = [json.loads(line) for line in cli.text("mqtt", "tree", "plant/#", "--json").splitlines()]
    assert [(one["name"], one["count"]) for one in topics] == [(f"plant/dev-{n}", 1200) for n in range(DEVICES)]
    assert json.loads(topics[-1]["value"]["text"])["n"] == COUNT - 1
    assert "raise --scan-max" in cli.error("topic", "search", "plant", "--scan-max", 10)


def test_csv_has_no_formula(api, cli):
    store(api, "cells", b'{"a":"=1+1","b":-2.5}', b"@SUM(A1)")
    rows = list(csv.DictReader(io.StringIO(cli.text("topic", "search", "cells", "--csv", "--fields", "a,b"))))
    assert [(row["a"], row["b"]) for row in rows] == [("'=1+1", "-2.5"), ("", "")]
    assert rows[1]["value"] == "'@SUM(A1)"
