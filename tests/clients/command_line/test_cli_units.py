"""Every flag reads sizes, durations and times in the same way."""

import json

import pytest
from confluent_kafka import Producer

from harness.command_line import CommandLine
from harness.mqtt_link import mosquitto
from harness.mqtt_operator import LIMIT_S

NEW_YEAR_MS = 1_767_225_600_000
HOUR_MS = 3_600_000


@pytest.fixture(scope="module")
def cli(broker):
    """The topic `hours` has one record for each hour of 1 January 2026 in UTC."""
    cli = CommandLine(broker)
    cli.run("topic", "create", "hours", "-p", 1, "-c", "retention.ms=unlimited")
    producer = Producer({"bootstrap.servers": broker.bootstrap})
    for hour in range(24):
        producer.produce("hours", str(hour), timestamp=NEW_YEAR_MS + hour * HOUR_MS)
    assert producer.flush(LIMIT_S) == 0
    return cli


@pytest.mark.parametrize(
    ("place", "hour"),
    [
        ("2026-01-01 05:40", 5),
        ("2026-01-01 05:00:00.001", 5),
        ("2026-01-01T05:00:00", 4),
        ("2026-01-01T05:00Z", 5),
        ("2026-01-01 05:00-02:00", 7),
        ("2026-01-01", 0),
        ("5200w1h30m", 0),
        ("7", 7),
    ],
)
def test_a_time_without_a_zone_is_local(cli, monkeypatch, place, hour):
    monkeypatch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
    assert cli.text("topic", "consume", "hours", "--from", place, "-n", 1) == f"{hour}\n"


@pytest.mark.parametrize("place", ["2026-03-29 02:30", "2026-10-25 02:30", "1h30", "1M", "1_000"])
def test_an_unclear_place_is_rejected(cli, monkeypatch, place):
    monkeypatch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
    assert "expected earliest" in cli.error("topic", "consume", "hours", "--from", place, code=2)


def test_the_length_of_a_ban(secured):
    ban = json.loads(secured.cli("ban", "add", "client", "pump", "--for", "1h30m", "--json").stdout)
    assert 5_000 < ban["seconds_left"] <= 5_400


def test_durations(cli):
    cli.run("mqtt", "publish", "status", "-r", "-m", "on", "--expiry", "1w")
    (retained,) = cli.items("mqtt", "retained")
    assert retained["expires_at_ms"] - retained["published_at_ms"] == 7 * 24 * HOUR_MS
    assert "for 1 s" in cli.error("mqtt", "trace", "pump", "--for", "1000ms", code=0)
    assert "1 to 3600 seconds" in cli.error("mqtt", "trace", "pump", "--for", "61m", code=2)
    assert "whole number of seconds" in cli.error("cluster", "wait", "--timeout", "1.5s", code=2)


def test_sizes_of_a_quota(cli):
    quotas = ("producer_byte_rate=1MB", "consumer_byte_rate=2KiB/s")
    shown = cli.text("quota", "set", "--client-id", "pump", *quotas)
    assert shown == "client-id=pump producer_byte_rate=1000000 consumer_byte_rate=2048\n"
    for quota in ("producer_byte_rate=1M", "max_connections=1kB"):
        cli.error("quota", "set", "--client-id", "pump", quota, code=2)


def test_options_of_a_link(cli, tmp_path):
    with mosquitto(tmp_path) as remote:
        add = ("link", "add", "central", "--url", f"mqtt://{remote.host}:{remote.mqtt_port}", "--out", "a", "--paused")
        assert "too long" in cli.error(*add, "--keep-alive", "1d", code=2)
        limits = ("--max-bytes-per-second", "1MB", "--max-packet-size", "64KiB", "--keep-alive", "2m")
        options = json.loads(cli.text(*add, *limits, "--json"))["options"]
    assert (options["max_bytes_per_second"], options["max_packet_size"], options["keep_alive"]) == (10**6, 65_536, 120)
