"""What the command line does for a person: tables, hints, questions and the last records."""

import json
import re

import pytest
from confluent_kafka import Producer

from harness.command_line import CommandLine
from harness.mqtt_operator import LIMIT_S
from harness.secured import ADMIN
from harness.wait import until

SETTINGS = {"mqtt.presence.enable": "true"}


@pytest.fixture(scope="module")
def cli(broker):
    cli = CommandLine(broker)
    cli.run("topic", "create", "sensors", "-p", 1)
    cli.run("topic", "produce", "sensors", "-K", ":", stdin=b"a:1\nb:2\na:3\nb:4\nb:5\n")
    cli.run("group", "reset", "dashboard", "--topic", "sensors", "--to", "earliest")
    return cli


def test_a_terminal_gets_a_table_of_what_a_pipe_gets(cli):
    listing = ("topic", "list", "--search", "sensors")
    pairs = dict(word.split("=") for word in cli.text(*listing).split())
    heading, row = cli.on_terminal(*listing).splitlines()
    assert (heading.lower().split(), row.split()[:2]) == ([*pairs, "size"], ["sensors", "1"])
    assert row.endswith("B")
    assert heading.index("PARTITIONS") == row.index("1")
    assert cli.on_terminal(*listing, "--json").startswith('{"items": [\n  {')
    assert "\n\n  PARTITION  LEADER  " in cli.on_terminal("topic", "describe", "sensors")
    assert cli.on_terminal("cluster", "nodes").startswith("NODE  ")
    for line, first in [
        ("cluster usage", "NODE"),
        ("cluster config", "CONFIG"),
        ("topic search sensors", "TIME"),
        ("mqtt tree sensors/#", "TOPIC"),
    ]:
        assert cli.on_terminal(*line.split()).startswith(f"{first}  "), line


def test_the_last_records_come_oldest_first(cli):
    for options, expected in [
        ("sensors --last 2", "45"),
        ("sensors --from -3", "345"),
        ("sensors --last 9", "12345"),
        ("sensors --last 3 --count 1", "3"),
        ("--filter sensors/a --last 1", "3"),
    ]:
        assert cli.text("topic", "consume", *options.split(), "--delimiter", "") == expected, options
    for options in ("--last 0", "--last 100001", "--from -0", "--last 1 --from 1"):
        cli.error("topic", "consume", "sensors", *options.split(), code=2)


def test_the_last_records_span_pages_and_can_be_followed(cli):
    lines = [b"%d\n" % number for number in range(1_500)]
    cli.run("topic", "create", "long", "-p", 1)
    cli.run("topic", "produce", "long", stdin=b"".join(lines))
    last = b"".join(lines[-1_200:])
    with cli.running("topic", "consume", "long", "--last", 1_200, "--follow", "--count", 1_201) as reader:
        until(lambda: reader.out.read_bytes() == last, reader.err.read_text, LIMIT_S)
        cli.run("topic", "produce", "long", "--value", "new")
        assert (reader.finish(), reader.out.read_bytes()) == (0, last + b"new\n")


@pytest.mark.parametrize(
    ("line", "hint"),
    [
        ("topic describe sensros", "did you mean sensors?"),
        ("topic remove sensor", "did you mean sensors?"),
        ("topic consume unheard-of", "see `mainstem topic list`"),
        ("topic consume sensors/#", "--filter"),
        ("group describe dashbord", "did you mean dashboard?"),
        ("group remove dashbord", "did you mean dashboard?"),
        ("mqtt device nobody", "see `mainstem mqtt sessions`"),
        ("mqtt sessions remove nobody", "see `mainstem mqtt sessions`"),
        ("link show unheard-of", "see `mainstem link list`"),
        ("topic alter sensors retention=7d", "did you mean retention.ms or retention.bytes?"),
        ("topic alter sensors --unset retenion.ms", "did you mean retention.ms?"),
        ("topic create other -c segment.byte=1MB", "did you mean segment.bytes?"),
        ("cluster config mqtt.presence.enabled=true", "did you mean mqtt.presence.enable?"),
        ("cluster config retention.ms", "did you mean log.retention.ms"),
        ("group config dashboard consumer.session.timeout=1m", "did you mean consumer.session.timeout.ms?"),
    ],
)
def test_a_missing_name_gets_a_hint(cli, line, hint):
    assert hint in cli.error(*line.split())


def test_reset_warns_before_it_creates_a_group_and_asks_a_terminal(cli):
    def reset(group):
        return ("group", "reset", group, "--topic", "sensors", "--to", "earliest")

    assert "creates" not in cli.error(*reset("dashboard"), code=0)
    warning = cli.error(*reset("dashbord"), "--dry-run", code=0)
    assert "would create group dashbord" in warning and "did you mean dashboard?" in warning
    assert "creates group made-by-script" in cli.error(*reset("made-by-script"), code=0)
    assert cli.answered("", *reset("made-by-mistake"))[0] == 1
    assert cli.answered("y", *reset("made-by-answer"))[0] == 0
    assert cli.answered("", *reset("made-by-flag"), "--yes")[0] == 0
    made = {group["id"] for group in cli.items("group", "list", "--search", "made-by")}
    assert made == {"made-by-script", "made-by-answer", "made-by-flag"}


def after_times(text):
    """Returns each line without the time that must begin it."""
    return [re.fullmatch(r"[\d-]{10}T[\d:.]{12}Z  (.*)", line)[1] for line in text.splitlines()]


def test_consume_shows_the_time_the_topic_and_the_value_first(cli, devices):
    device = devices().start()
    for payload in (b'{"celsius":21.5}', "a\u202e\nb".encode(), b"\x1b[2J", b"\xa1\x61c\x01", b""):
        device.publish("home/kitchen", payload)
    values = ['{"celsius":21.5}', r"a\u{202e}\nb", "base64:G1sySg==", '{"c":1}  (encoding=cbor)', "(empty)"]
    shown = after_times(cli.on_terminal("topic", "consume", "--filter", "home/#"))
    assert shown == [f"home/kitchen  {value}" for value in values]
    shown = after_times(cli.on_terminal("topic", "consume", "home", "-n", 1))
    assert shown == ['home/kitchen  {"celsius":21.5}  (partition=0 offset=0)']
    shown = after_times(cli.on_terminal("topic", "consume", "sensors", "-n", 1))
    assert shown == ['sensors/a  1  (partition=0 offset=0 key="a")']


def test_subscribe_prints_what_is_published_from_now_on(cli, devices):
    device = devices().start()
    device.publish("plant/a/temp", b"old")
    with cli.running("mqtt", "subscribe", "+/+/temp", "--keys", "--count", 2) as subscriber:
        until(lambda: "waiting" in subscriber.err.read_text(), subscriber.err.read_text, LIMIT_S)
        device.publish("plant/a/humidity", b"other")
        device.publish("plant/b/temp", b"new")
        until(subscriber.out.read_text, "the first message", LIMIT_S)
        device.publish("later/c/temp", b"first")
        assert (subscriber.finish(), subscriber.out.read_text()) == (0, "plant/b/temp\tnew\nlater/c/temp\tfirst\n")
    shown = cli.on_terminal("mqtt", "subscribe", "plant/#", "--last", 1, "--count", 1)
    assert after_times(shown) == ["plant/b/temp  new"]
    shown = cli.on_terminal("mqtt", "subscribe", f"$presence/{device.client_id}", "--from", "1h", "--count", 1)
    assert after_times(shown)[0].startswith(f"$presence/{device.client_id}  {{")
    for unusable in ("plant/#/a", "$SYS/#"):
        cli.error("mqtt", "subscribe", unusable)


@pytest.mark.parametrize("columns", [80, 110])
def test_a_table_fits_the_terminal_with_the_requested_fields(cli, devices, columns):
    for number in range(3):
        device = devices(f"wide-{columns}-{number}").start(expiry=604_800)
        payload = {"celsius": 30 + number, "value": number, "wait_seconds": 90 + number, "note": "x" * 200}
        device.publish(f"wide{columns}/hall-{number}", json.dumps(payload).encode())
    search = f"topic search wide{columns} --fields celsius,value,wait_seconds"
    for line in ("mqtt clients", "mqtt sessions", "cluster config", f"mqtt tree wide{columns}/#", search):
        shown = cli.on_terminal(*line.split(), columns=columns)
        assert "\n\n" not in shown and max(map(len, shown.splitlines())) <= columns, shown
    heading, *rows = [line.split()[1:4] for line in shown.splitlines()[:4]]
    assert heading == ["CELSIUS", "FIELD.VALUE", "WAIT_SECONDS"]
    assert rows == [["30", "0", "90"], ["31", "1", "91"], ["32", "2", "92"]]
    assert "Not shown:" in shown
    assert '  {"celsius": 30' in cli.on_terminal("topic", "search", f"wide{columns}", columns=columns)
    assert re.search(r"^ *EXPIRY +7d$", cli.on_terminal("mqtt", "sessions", "show", device.client_id, columns=40), re.M)


def test_a_group_config_has_units_only_on_a_terminal(cli):
    command = ("group", "config", "dashboard", "consumer.session.timeout.ms")
    assert cli.on_terminal(*command).split()[-2] == "45s"
    assert cli.text(*command) == "config=consumer.session.timeout.ms value=45000 source=default\n"


@pytest.mark.parametrize("line", ["link list", "mqtt route list", "quota list", "tier status"])
def test_only_a_terminal_is_told_of_an_empty_list(cli, line):
    code, shown = cli.answered("", *line.split())
    assert code == 0 and shown.startswith("mainstem: no ")
    done = cli.run(*line.split())
    assert done.stdout + done.stderr == b""


def test_a_plot_has_round_steps_on_a_terminal(broker, cli):
    new_year_ms = 1_767_225_600_000
    cli.run("topic", "create", "day", "-c", "retention.ms=unlimited")
    producer = Producer({"bootstrap.servers": broker.bootstrap})
    for minute in range(0, 24 * 60, 10):
        producer.produce("day", str(minute // 60), timestamp=new_year_ms + minute * 60_000 + 123)
    assert producer.flush(LIMIT_S) == 0
    lines = cli.on_terminal("topic", "plot", "day", columns=80).splitlines()
    assert [line.split()[0] for line in lines] == [f"2026-01-01T{hour:02}:00Z" for hour in range(24)]
    assert lines[-1].endswith("# mean=23.000 min=23 max=23 count=6") and max(map(len, lines)) <= 80
    points = cli.text("topic", "plot", "day", "--json").splitlines()
    assert {json.loads(point)["time_ms"] % 2**22 for point in points} == {0}


def test_login_asks_a_terminal_for_the_password(secured):
    cli = CommandLine(secured, (ADMIN, secured.admin_password))
    del cli.options[-2:]
    prompt = f"Password of {ADMIN}: "
    code, shown = cli.answered(secured.admin_password, "topic", "create", "typed", prompt=prompt)
    assert (code, shown.splitlines()[0]) == (0, prompt) and "created topic typed" in shown
    code, shown = cli.answered("wrong", "topic", "list", prompt=prompt)
    assert code == 1 and "login failed" in shown
    assert "--login-password-file" in cli.error("topic", "list", code=2)
