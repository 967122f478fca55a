"""`mainstem topic`, judged by Kafka and MQTT clients."""

import base64
import subprocess
import threading
import time
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, ConfigResource

from harness.broker import binary
from harness.command_line import CommandLine
from harness.kafka_clients import Confluent
from harness.records import Record
from harness.wait import until

HOSTILE = "<b>\x1b[2J\x1b]0;title\x07\r\u202e\x9b\"'"
ALL_BYTES = bytes(range(256))


@pytest.fixture(scope="module")
def cli(broker):
    return CommandLine(broker)


@pytest.fixture
def kafka(broker, tmp_path):
    return Confluent(broker, tmp_path)


@pytest.fixture(scope="module")
def admin(broker):
    return AdminClient({"bootstrap.servers": broker.bootstrap})


def read(kafka, topic):
    return kafka.consume([topic])[topic]


def values(kafka, topic):
    return [record.value for record in read(kafka, topic)]


def lines(items):
    return b"".join(item + b"\n" for item in items)


def test_empty_results_say_what_to_try(make_broker):
    node = make_broker("cli-empty")
    cli = CommandLine(node)

    def hint(*arguments):
        done = cli.run(*arguments)
        assert done.stdout == b""
        return done.stderr.decode()

    assert "mainstem topic create" in hint("topic", "list")
    assert "group.id" in hint("group", "list")
    assert cli.items("topic", "list") == []
    cli.run("topic", "create", "empty")
    assert "--search" in hint("topic", "list", "--search", "other")
    assert "mainstem topic produce" in hint("topic", "consume", "empty")
    assert "mainstem mqtt publish" in hint("topic", "consume", "--filter", "empty/#")
    node.stop()


def test_a_topic_is_created_described_and_deleted(cli, admin):
    configs = ["--config", "retention.ms=86400000", "-c", "cleanup.policy=compact,delete"]
    created = cli.text("topic", "create", "orders", "--partitions", 3, "--replication-factor", 1, *configs)
    assert created == "created topic orders with 3 partitions and replication factor 1\n"
    assert sorted(admin.list_topics(timeout=20).topics["orders"].partitions) == [0, 1, 2]
    (future,) = admin.describe_configs([ConfigResource("topic", "orders")]).values()
    assert future.result(20)["retention.ms"].value == "86400000"

    assert "exists" in cli.error("topic", "create", "orders")
    assert cli.json("topic", "create", "orders", "-p", 9, "--if-not-exists")["created"] is False
    cli.run("topic", "produce", "orders", "-p", 2, "-k", "k", stdin=b"a\nb\n")
    shown = cli.text("topic", "describe", "orders").splitlines()
    assert shown[0].startswith("topic=orders partitions=3 replication_factor=1 records=2 leaderless=0 ")
    assert shown[1:3] == [
        "  config=cleanup.policy value=compact,delete source=topic",
        "  config=retention.ms value=86400000 source=topic",
    ]
    assert [line.split()[0] for line in shown[3:]] == ["partition=0", "partition=1", "partition=2"]
    assert "leader=1 replicas=1 isr=1 start_offset=0 end_offset=2 " in shown[5]
    assert "config=max.message.bytes " in cli.text("topic", "describe", "orders", "--all-configs")
    assert "no partition orders-3" in cli.error("topic", "describe", "orders", "-p", 3)

    assert cli.text("topic", "delete", "orders") == "deleted topic orders\n"
    assert "orders" not in admin.list_topics(timeout=20).topics
    for action in ("delete", "describe", "consume"):
        assert "orders" in cli.error("topic", action, "orders")


def test_topics_are_listed_in_pages(cli, admin):
    names = [f"paged-{number}" for number in range(5)]
    for name in names:
        cli.run("topic", "create", name)
    first = cli.json("topic", "list", "--search", "aged-", "--limit", 2)
    rest = cli.items("topic", "list", "--search", "aged-", "--cursor", first["next"])
    assert [topic["name"] for topic in first["items"] + rest] == names
    assert b"--cursor" in cli.run("topic", "list", "--limit", 1).stderr
    assert not any(topic["internal"] for topic in cli.items("topic", "list"))
    listed = {topic["name"] for topic in cli.items("topic", "list", "--internal")}
    assert listed >= set(admin.list_topics(timeout=20).topics)


def test_segments_form_a_chain(cli):
    cli.run("topic", "create", "chain", "-p", 2, "-c", "internal.segment.bytes=16384")

    def chain():
        cli.run("topic", "produce", "chain", "-p", 1, "--value", "x" * 10_000)
        (partition,) = cli.json("topic", "describe", "chain", "--segments", "-p", 1)["partitions"]
        return partition["chain"] if [one["state"] for one in partition["chain"]].count("sealed") >= 2 else None

    segments = until(chain, "two sealed segments")
    assert segments[-1]["base_offset"] == 0
    assert segments[-1]["end_offset"] == segments[-2]["base_offset"]
    assert "\n    segment=sealed base_offset=0 " in cli.text("topic", "describe", "chain", "--segments")
    assert "segment=" not in cli.text("topic", "describe", "chain")


def test_lines_are_stored_byte_for_byte(cli, kafka):
    sent = [b"plain", b"", ALL_BYTES.replace(b"\n", b""), b"crlf\r", b"unterminated"]
    done = cli.run("topic", "produce", "lines", "-H", "a=1", "--header", "a=b=", stdin=b"\n".join(sent))
    assert done.stdout == b"produced 5 records to lines\n  partition=0 records=5 first_offset=0 last_offset=4\n"
    headers = (("a", b"1"), ("a", b"b="))
    assert [(one.key, one.value, one.headers) for one in read(kafka, "lines")] == [(None, v, headers) for v in sent]
    assert cli.run("topic", "consume", "lines").stdout == lines(sent)


def test_a_file_is_one_record(cli, kafka, tmp_path):
    content = ALL_BYTES * 3_900
    (tmp_path / "blob").write_bytes(content)
    cli.run("topic", "produce", "blob", "--file", tmp_path / "blob", "--key", b"\xff")
    assert [(one.key, one.value) for one in read(kafka, "blob")] == [(b"\xff", content)]
    assert cli.run("topic", "consume", "blob", "--delimiter", "").stdout == content
    assert base64.b64decode(cli.records("blob")[0]["value"]["base64"]) == content


def test_keys_go_where_a_kafka_producer_puts_them(cli, kafka):
    keys = [f"key-{number}".encode() for number in range(40)]
    cli.run("topic", "create", "keyed", "-p", 5)
    expected = kafka.produce("keyed", [Record(key, b"kafka") for key in keys])
    cli.run("topic", "produce", "keyed", "--key-separator", "::", stdin=lines(key + b"::a::b" for key in keys))
    found = {one.key: one.partition for one in read(kafka, "keyed") if one.value == b"a::b"}
    assert [found[key] for key in keys] == [partition for partition, _ in expected]
    printed = cli.run("topic", "consume", "keyed", "--keys").stdout.splitlines()
    assert sorted(printed) == sorted(key + tail for key in keys for tail in (b"\tkafka", b"\ta::b"))
    printed = cli.run("topic", "consume", "keyed", "-K", "=", "--partition", 3).stdout
    assert printed == lines(one.key + b"=" + one.value for one in read(kafka, "keyed") if one.partition == 3)


def test_a_tombstone_is_null(cli, kafka):
    cli.run("topic", "produce", "nulls", "-K", ":", "--tombstone", stdin=b"a:1\na:\n")
    assert values(kafka, "nulls") == [b"1", None]
    assert cli.text("topic", "consume", "nulls", "--details").endswith(' key="a" value=null\n')


def test_a_big_pipe_keeps_its_order_in_a_topic_of_small_batches(cli, kafka):
    cli.run("topic", "create", "big", "-p", 4, "-c", "max.message.bytes=20000")
    sent = [str(number).encode() for number in range(25_000)] + [b"x" * 10_000] * 150
    cli.run("topic", "produce", "big", stdin=lines(sent))
    assert values(kafka, "big") == sent
    assert cli.run("topic", "consume", "big").stdout == lines(sent)
    with subprocess.Popen(cli.command(["topic", "consume", "big"]), stdout=-1, stderr=-1) as head:
        assert head.stdout.readline() == b"0\n"
        head.stdout.close()
        assert (head.wait(60), head.stderr.read()) == (0, b"")


def test_a_typed_line_reaches_a_subscriber_at_once(cli, devices):
    device = devices()
    device.start()
    device.subscribe("typed/#")
    with cli.running("topic", "produce", "typed", "--key", "hall/temp") as producer:
        producer.type(b"21\n2")
        assert [(one.topic, one.payload) for one in device.expect(1)] == [("typed/hall/temp", b"21")]
        producer.type(b"2\n")
        device.expect_payloads(b"22")
        assert producer.finish() == 0


def test_a_failure_says_what_was_stored(cli, kafka):
    error = cli.run("topic", "produce", "half", "-K", ":", stdin=b"a:1\nb:2\nnone\nc:3\n", code=1).stderr
    assert b'line 3: no key separator ":"; stored records 1 to 2, and no other' in error
    error = cli.run("topic", "produce", "half", stdin=lines([b"3", b"x" * 2_400_000, b"lost"]), code=1).stderr
    assert error.endswith(b"; stored record 1, and no other\n")
    error = cli.run("topic", "produce", "half", stdin=b"x" * 15_000_001, code=1).stderr
    assert b"line 1: longer than 15000000 bytes; nothing was stored" in error
    assert "nothing was stored" in cli.error("topic", "produce", "half", "-p", 7, "-v", "lost")
    assert values(kafka, "half") == [b"1", b"2", b"3"]


def test_consume_begins_at_an_offset_a_time_or_an_age(cli, kafka):
    now_ms = int(time.time() * 1000)
    cli.run("topic", "create", "times", "-c", "retention.ms=-1")
    stamps = [1_577_836_800_000, 1_577_923_200_000, now_ms - 7_200_000, now_ms]
    kafka.produce("times", [Record(None, str(index).encode(), (), stamp) for index, stamp in enumerate(stamps)])
    for place, expected in {
        "earliest": "0123",
        "3": "3",
        "99": "",
        "2020-01-02": "123",
        "2020-01-02T01:00:00+01:00": "123",
        "@1577923200001": "23",
        "1d": "23",
        "1h": "3",
    }.items():
        assert cli.text("topic", "consume", "times", "--from", place, "--delimiter", "") == expected, place
    assert [one["timestamp_ms"] for one in cli.records("times", "--count", 3)] == stamps[:3]


def test_consume_skips_aborted_records(cli, broker):
    cli.run("topic", "create", "atomic")
    producer = Producer({"bootstrap.servers": broker.bootstrap, "transactional.id": "cli"})
    producer.init_transactions(30)
    for value, end in ((b"aborted", producer.abort_transaction), (b"committed", producer.commit_transaction)):
        producer.begin_transaction()
        producer.produce("atomic", value)
        producer.flush(30)
        end(30)
    assert until(lambda: cli.text("topic", "consume", "atomic"), "the commit marker") == "committed\n"


def test_consume_stops_at_the_end_that_it_found(cli):
    sent = lines(b"%0999d" % number for number in range(2_500))
    cli.run("topic", "produce", "growing", stdin=sent)
    with subprocess.Popen(cli.command(["topic", "consume", "growing"]), stdout=subprocess.PIPE) as consumer:
        # The first page does not fit into the pipe, so the second is read after this write.
        first = consumer.stdout.readline()
        cli.run("topic", "produce", "growing", "--value", "late")
        assert (first + consumer.stdout.read() == sent, consumer.wait(60)) == (True, 0)


def test_a_filter_follows_mqtt_publishes(cli, devices):
    device = devices()
    device.start()
    device.publish("plant/a/temp", b"old")
    arguments = ["topic", "consume", "--filter", "plant/+/temp", "--keys"]
    with (
        cli.running(*arguments, "--follow") as everything,
        cli.running(*arguments, "--from", "latest", "--count", 1) as one,
    ):
        until(lambda: all("waiting" in it.err.read_text() for it in (everything, one)), one.err.read_text)
        device.publish("plant/a/humidity", b"other")
        device.publish("plant/b/temp", b"new")
        assert (one.finish(), one.out.read_text()) == (0, "plant/b/temp\tnew\n")
        until(lambda: everything.out.read_text() == "plant/a/temp\told\nplant/b/temp\tnew\n", everything.out.read_text)
    record = cli.records("--filter", "plant/b/#")[0]
    assert (record["source"], record["mqtt"]["qos"], record["kafka"]["key"]["text"]) == ("mqtt", 1, "b/temp")


def test_hostile_text_stays_text_on_a_terminal(cli, kafka):
    text = HOSTILE.encode()
    hidden = 'a\u202e\n"b'.encode()
    records = [Record(text, text + b"\xff", ((HOSTILE, text),)), Record(hidden, hidden), Record(None, b"x" * 900_000)]
    kafka.produce("hostile", records)
    for options in ([], ["--keys"], ["--json"], ["--details"]):
        shown = cli.on_terminal("topic", "consume", "hostile", *options)
        assert shown.count("\n") == 3, options
        assert shown.replace("\n", "").replace("\t", "").isprintable(), options
        assert (len(shown) < 3_000) == (options == []), options
    assert cli.on_terminal("topic", "consume", "hostile").endswith("xx... (900000 bytes)  (partition=0 offset=2)\n")
    assert cli.run("topic", "consume", "hostile").stdout == lines(one.value for one in records)
    for action in (["create"], ["describe"], ["delete"], ["consume"], ["produce", "-v", "x"]):
        assert cli.error("topic", *action, HOSTILE).removesuffix("\n").isprintable(), action


@pytest.mark.parametrize(
    ("line", "code", "message"),
    [
        ("create bad -p 0", 2, "--partitions"),
        ("create bad -c retention.ms", 2, "NAME=VALUE"),
        ("create bad -c a=1 --config a=2", 2, "given twice"),
        ("create bad -c no.such.key=1", 1, "no.such.key"),
        ("create bad -c retention.ms=soon --if-not-exists", 1, "retention.ms"),
        ("create bad -r 3", 1, "eplication factor"),
        ("produce bad -k a -K :", 2, "cannot be used with"),
        ("produce bad --key-separator=", 2, "--key-separator"),
        ("produce bad --file absent", 1, "absent"),
        ("consume", 2, "<TOPIC>"),
        ("consume bad --filter #", 2, "cannot be used with"),
        ("consume bad --from yesterday", 2, "an age such as 1h30m"),
        ("consume bad --count 0", 2, "--count"),
        ("consume bad --json --keys", 2, "cannot be used with"),
        ("consume --filter a/#/b", 1, "filter"),
    ],
)
def test_bad_input_is_rejected(cli, admin, line, code, message):
    assert message in cli.error("topic", *line.split(), code=code)
    assert "bad" not in admin.list_topics(timeout=20).topics


class OtherServer(BaseHTTPRequestHandler):
    """Knows no route, and drops a request to produce."""

    def do_GET(self):
        self.send_response(404)
        self.end_headers()

    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        if "produce" not in self.path:
            self.do_GET()


def test_a_server_that_is_foreign_silent_or_absent_is_explained():
    def error(port, line):
        command = [binary(), "--admin", f"127.0.0.1:{port}", *line.split()]
        done = subprocess.run(command, input="a\nb\n", capture_output=True, text=True, timeout=60)
        assert done.returncode == 1
        return done.stderr

    with HTTPServer(("127.0.0.1", 0), OtherServer) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        for line in ("topic list", "topic delete a", "group describe a"):
            assert "not from a Mainstem admin listener" in error(server.server_port, line)
        assert "records 1 to 2 may or may not be stored" in error(server.server_port, "topic produce a")
        server.shutdown()
    assert error(server.server_port, "topic produce a").endswith("admin.listen?; nothing was stored\n")
