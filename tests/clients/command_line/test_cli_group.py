"""`mainstem group`, judged by Kafka consumers."""

import re
from contextlib import closing

import pytest
from confluent_kafka import Consumer, TopicPartition

from harness.command_line import CommandLine
from harness.kafka_clients import Confluent
from harness.records import Record
from harness.wait import until

SETTINGS = {"group.initial.rebalance.delay.ms": "0"}


@pytest.fixture(scope="module")
def cli(broker):
    """The topic `jobs` has 5 records in partition 0 and 3 in partition 1."""
    cli = CommandLine(broker)
    cli.run("topic", "create", "jobs", "-p", 2)
    cli.run("topic", "produce", "jobs", "-p", 0, stdin=b"0\n1\n2\n3\n4\n")
    cli.run("topic", "produce", "jobs", "-p", 1, stdin=b"a\nb\nc\n")
    return cli


def consumer(broker, group, **settings):
    common = {"bootstrap.servers": broker.bootstrap, "group.id": group, "enable.auto.commit": False}
    return closing(Consumer(common | settings))


def commit(client, *offsets):
    client.commit(offsets=[TopicPartition("jobs", *pair) for pair in enumerate(offsets)], asynchronous=False)


def committed(broker, group):
    with consumer(broker, group) as client:
        return [one.offset for one in client.committed([TopicPartition("jobs", index) for index in (0, 1)], 30)]


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_a_live_group_shows_members_and_lag_and_is_not_reset(broker, cli, protocol):
    group = f"live-{protocol}"
    with consumer(broker, group, **{"group.protocol": protocol, "client.id": "worker"}) as client:
        client.subscribe(["jobs"])
        until(lambda: client.poll(0.1) is None and len(client.assignment()) == 2, "an assignment", 60)
        commit(client, 1, 3)
        expected = f"group={group} state=Stable type={protocol} protocol_type=consumer members=1 lag=4 coordinator=1"
        line = re.compile(rf"{expected} lag_seconds=\d+\n")
        until(lambda: line.fullmatch(cli.text("group", "list", "--search", group)), lambda: cli.text("group", "list"))
        head, member, *offsets = cli.text("group", "describe", group).splitlines()
        assert line.fullmatch(f"{head}\n")
        assert " client_id=worker " in member
        assert member.endswith(" assignment=jobs-0,jobs-1")
        assert offsets == [
            f"  topic=jobs partition=0 committed=1 end_offset=5 lag=4 {member.split()[0]}",
            f"  topic=jobs partition=1 committed=3 end_offset=3 lag=0 {member.split()[0]}",
        ]
        assert "member" in cli.error("group", "reset", group, "--to", "earliest")
    assert committed(broker, group) == [1, 3]


def test_reset_moves_what_a_consumer_finds(broker, cli):
    with consumer(broker, "idle") as client:
        commit(client, 2, 1)
    assert cli.text("group", "reset", "idle", "--to", "latest", "--dry-run").splitlines() == [
        "dry run: would reset 2 offsets of group idle",
        "  topic=jobs partition=0 previous=2 offset=5",
        "  topic=jobs partition=1 previous=1 offset=3",
    ]
    assert committed(broker, "idle") == [2, 1]
    for options, expected in [
        (["latest"], [5, 3]),
        (["1", "--topic", "jobs", "--partition", 1], [5, 1]),
        (["earliest"], [0, 0]),
        (["4"], [4, 3]),
        (["1h"], [0, 0]),
        (["2999-01-01"], [5, 3]),
    ]:
        moved = cli.json("group", "reset", "idle", "--to", *options)["offsets"]
        assert committed(broker, "idle") == expected, options
        assert all(one["offset"] == expected[one["partition"]] for one in moved)


def test_a_new_group_starts_at_a_time(broker, cli, tmp_path):
    cli.run("topic", "create", "dated", "-c", "retention.ms=-1")
    Confluent(broker, tmp_path).produce("dated", [Record(None, b"%d" % ms, (), ms) for ms in (1000, 2000, 3000)])
    cli.run("group", "reset", "new", "--topic", "dated", "--to", "1970-01-01T00:00:01.5Z")
    with consumer(broker, "new") as client:
        client.subscribe(["dated"])
        assert client.poll(60).value() == b"2000"


@pytest.mark.parametrize("group", ["<b> \x1b[2J\n\u202e=&#", "ü" * 1_000], ids=["controls", "long"])
def test_any_group_id_works_and_stays_text(broker, cli, group):
    with consumer(broker, group) as client:
        commit(client, 1, 1)
    assert cli.json("group", "describe", group)["group"]["id"] == group
    assert [one["id"] for one in cli.items("group", "list", "--search", group)] == [group]
    for count, arguments in ((1, ["list", "--search"]), (3, ["describe"]), (3, ["reset", "--to", "0"])):
        shown = cli.text("group", *arguments, group)
        assert (shown.count("\n"), shown.replace("\n", "").isprintable()) == (count, True)
    assert committed(broker, group) == [0, 0]


@pytest.mark.parametrize(
    ("line", "code", "message"),
    [
        ("describe absent", 1, "no group"),
        ("reset absent --to earliest", 1, "no group"),
        ("reset absent --to earliest --topic missing", 1, "missing"),
        ("reset absent --to earliest --topic jobs --partition 2", 1, "jobs"),
        ("reset absent", 2, "--to"),
        ("reset absent --to=-1", 2, "expected earliest"),
        ("reset absent --to 0 --partition 0", 2, "--topic"),
    ],
)
def test_bad_input_is_rejected(cli, line, code, message):
    assert message in cli.error("group", *line.split(), code=code)
    assert cli.items("group", "list", "--search", "absent") == []
