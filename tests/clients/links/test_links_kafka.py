"""Kafka links, with another Mainstem as the remote. test_links_apache_kafka.py repeats them against Apache Kafka."""

import os
import socket
import struct
import threading
import time
from contextlib import ExitStack, closing

import pytest
from confluent_kafka import TopicPartition, murmur2

from harness.device import Device
from harness.kafka_link import Drill, KafkaLink, linked, run_example
from harness.kafka_remote import LIMIT_S, MainstemRemote, Side
from harness.wait import until

FEW_PARTITIONS = {"offsets.topic.num.partitions": "1", "mqtt.sessions.partitions": "3", "mqtt.retained.partitions": "1"}
MARK = "mqtt.link"


@pytest.fixture(scope="module")
def remote(request):
    with closing(MainstemRemote(request.session.directory / "kafka-remote")) as remote:
        remote.start()
        yield remote


@pytest.fixture(scope="module")
def node(request, make_broker, remote):
    return make_broker(request.path.stem, {"mainstem.link.secrets.dir": str(remote.secrets)})


@pytest.fixture(scope="module")
def local(node):
    return Side(node.librdkafka())


@pytest.fixture(params=["out", "in"])
def way(request, local, remote):
    """The option, and the sides from and to which it copies."""
    return ("--out", local, remote) if request.param == "out" else ("--in", remote, local)


def numbered(count, first=0):
    return [b"%d" % number for number in range(first, first + count)]


def test_numbers_survive_cuts_black_holes_and_kills(request, make_cluster, end_cluster, remote):
    settings = {**FEW_PARTITIONS, "mainstem.link.secrets.dir": str(remote.secrets)}
    cluster = make_cluster(f"{request.path.stem}-drill", 3, settings)
    with ExitStack() as stack:
        drill = Drill(stack, cluster, remote)
        drill.wait_flowing()
        drill.check_one_copy()
        for answers_only in (True, False):
            drill.black_hole(answers_only)
            remote.line.cut()
            drill.wait_flowing()
        drill.kill_the_remote()
        drill.kill_its_node()
        drill.check_end()
    end_cluster(cluster)


def test_batches_whose_acknowledgements_were_lost_are_stored_once(node, local, remote):
    remote.create("once")
    local.create("once")
    with linked(node, "once", *remote.options, "--out", "once") as link:
        local.write("once", numbered(1))
        link.wait("the first is acknowledged", lambda shown: shown["sent"] == 1)
        remote.line.black_hole(answers_only=True)
        for number in (1, 2, 3):
            local.write("once", numbered(1, number))
            remote.wait_for("once", numbered(number + 1))
        assert link.show()["sent"] == 1
        remote.line.heal()
        remote.line.cut()
        link.wait("all are acknowledged", lambda shown: shown["sent"] == 4)
    assert remote.values("once") == numbered(4)


def test_a_backlog_of_many_windows_arrives_once_and_in_order_across_a_cut(node, local, remote):
    remote.create("backlog")
    local.create("backlog")
    values = [number + os.urandom(4000) for number in numbered(4000)]
    local.write("backlog", values)
    with linked(node, "backlog", *remote.options, "--out", "backlog", "--from", "earliest") as link:
        link.wait("it sends", lambda shown: shown["sent"])
        remote.line.cut()
        link.wait("all are acknowledged", lambda shown: shown["sent"] == len(values))
    assert remote.values("backlog") == values


def test_committed_records_keep_their_fields_and_are_partitioned_by_key(node, way):
    option, source, target = way
    name = f"fields{option}"
    here, there = f"here.{name}", f"there.{name}"
    origin, copy = (here, there) if option == "--out" else (there, here)
    source.create(origin, 2)
    target.create(copy, 5)
    producer = source.producer(transactional_id=name, compression_type="lz4")
    producer.init_transactions(LIMIT_S)
    headers, at_ms = [("a", b"1"), ("a", None), ("b", b"\xff")], int(time.time() * 1000) - 60_000
    for outcome in (producer.abort_transaction, producer.commit_transaction):
        producer.begin_transaction()
        for key in numbered(20):
            producer.produce(origin, outcome.__name__, key, headers=headers, timestamp=at_ms + int(key))
        producer.produce(origin, None, b"tombstone")
        producer.flush(LIMIT_S)
        outcome(LIMIT_S)
    remote = source if option == "--in" else target
    prefixes = ["--local-prefix", "here.", "--remote-prefix", "there."]
    with linked(node, name, *remote.options, option, name, *prefixes, "--from", "earliest"):
        until(lambda: len(target.read(copy)) >= 21, "the committed records arrive", LIMIT_S)
    records = target.read(copy)
    assert sorted(record.key() for record in records) == sorted([*numbered(20), b"tombstone"])
    for record in records:
        assert record.partition() == murmur2(record.key(), 5)
        assert record.headers()[-1][0] == MARK
        if record.key() == b"tombstone":
            assert record.value() is None
        else:
            kept = record.value(), record.headers()[:-1], record.timestamp()[1]
            assert kept == (b"commit_transaction", headers, at_ms + int(record.key()))


def test_a_record_that_is_too_large_blocks_until_it_is_skipped(node, remote, way):
    option, source, target = way
    name = f"large{option}"
    source.create(name)
    target.create(name, config={"max.message.bytes": "5000"})
    source.write(name, [b"before the link"], timestamp=int(time.time() * 1000) - 1000)
    values = [os.urandom(20_000 if number in (3, 200, 201) else 300) for number in range(400)]
    with linked(node, name, *remote.options, option, name, "--on-reject", "block") as link:
        source.write(name, values)
        for number in (3, 200, 201):
            place = f"{name}-0 offset {number + 1}"
            link.wait(place, lambda shown, place=place: (shown["blocked_record"] or "").endswith(place))
            assert target.values(name) == [value for value in values[:number] if len(value) == 300]
            link.run("skip")
        target.wait_for(name, values[-1:])
        assert link.show()["skipped"] == {"operator": 3}
    assert target.values(name) == [value for value in values if len(value) == 300]


def test_a_record_that_the_topic_rejects_blocks_until_it_is_skipped(node, remote, way):
    option, source, target = way
    name = f"keyless{option}"
    source.create(name)
    target.create(name, config={"cleanup.policy": "compact"})
    producer = source.producer(linger_ms=100)
    for value in numbered(10):
        producer.produce(name, value, None if value == b"6" else value)
    producer.flush(LIMIT_S)
    with linked(node, name, *remote.options, option, name, "--from", "earliest", "--on-reject", "block") as link:
        assert link.wait_state("blocked")["blocked_record"].endswith(f"{name}-0 offset 6")
        assert target.values(name) == numbered(6)
        link.run("skip")
        target.wait_for(name, [b"9"])
    assert target.values(name) == [*numbered(6), b"7", b"8", b"9"]


def test_a_missing_topic_is_created_only_on_request(node, local, remote):
    link = KafkaLink(node, "created")
    assert "remote topic created does not exist" in link.run("add", *remote.options, "--out", "created", code=1)
    with linked(node, "created", *remote.options, "--out", "created", "--create-topics"):
        device = Device(node, "pump").start()
        device.publish("created/pump/temp", b"21", retain=True)
        device.stop()
        (record,) = remote.wait_for("created", [b"21"])
    assert (record.key(), dict(record.headers())["mqtt.client"]) == (b"pump/temp", b"pump")


def test_inbound_counts_what_retention_took_and_reads_a_recreated_topic_from_its_start(node, local, remote):
    remote.create("orders")
    admin = remote.admin()
    with linked(node, "orders", *remote.options, "--in", "orders") as link:
        remote.write("orders", numbered(3))
        local.wait_for("orders", numbered(3))
        link.run("pause")
        link.wait_state("paused")
        remote.write("orders", numbered(4, 3))
        for future in admin.delete_records([TopicPartition("orders", 0, 5)]).values():
            future.result(LIMIT_S)
        link.run("resume")
        link.wait("two are counted", lambda shown: shown["skipped"].get("retention") == 2)
        local.wait_for("orders", [b"6"])
        link.run("pause")
        link.wait_state("paused")
        admin.delete_topics(["orders"])["orders"].result(LIMIT_S)
        remote.create("orders")
        remote.write("orders", numbered(20, 100))
        link.run("resume")
        local.wait_for("orders", [b"119"])
    assert list(dict.fromkeys(local.values("orders"))) == [*numbered(3), b"5", b"6", *numbered(20, 100)]


def test_another_cluster_is_read_from_its_start_and_is_no_deletion(make_broker, node, local, remote):
    other = make_broker("links-other-cluster", FEW_PARTITIONS)
    there, url = Side(other.librdkafka()), ("--url", f"kafka://{other.bootstrap}")
    for name in ("moved", "unread"):
        remote.create(name)
        remote.write(name, [b"before the link"])
        there.create(name)
        there.write(name, numbered(10, 100))
    with linked(node, "moved", *remote.options, "--in", "moved") as link:
        remote.write("moved", numbered(3))
        local.wait_for("moved", numbered(3))
        link.run("pause")
        link.run("alter", "--in", "moved", "--in", "unread")
        altered = link.run("alter", *url)
        link.run("resume")
        link.wait("all are received", lambda shown: shown["received"] == 23)
        assert local.values("moved") == [*numbered(3), *numbered(10, 100)]
        assert local.values("unread") == numbered(10, 100)
        assert node.metric("mainstem_link_deleted_topics_total", link="moved") == 0
        assert link.show()["last_error"] is None and "from their start" in altered
        # Another name of the same cluster keeps the positions, and a deletion there still counts.
        link.run("pause")
        admin = there.admin()
        admin.delete_topics(["unread"])["unread"].result(LIMIT_S)
        there.create("unread")
        there.write("moved", [b"last"])
        link.run("alter", "--url", f"{url[1]}/")
        link.run("resume")
        local.wait_for("moved", [b"last"])
        assert local.values("moved") == [*numbered(3), *numbered(10, 100), b"last"]
        assert node.metric("mainstem_link_deleted_topics_total", link="moved") == 1


def test_the_example_runs_as_written(node, remote):
    remote.create("commands")
    kafka = int(remote.settings["bootstrap.servers"].rpartition(":")[2])
    printed = run_example("kafka.md", {9092: kafka, 1883: node.mqtt_port, 9404: node.ports["admin"]})
    assert printed == ["kitchen/temp 21.5\n", "commands/kitchen/heating on\n"]


@pytest.mark.parametrize(
    ("answer", "error"),
    [
        (b"HTTP/1.1 400 Bad Request\r\n", "exceeds the limit"),
        (struct.pack(">iihi", 10, 1, 0, 2**31 - 1), "malformed ApiVersions response"),
        (struct.pack(">iihi", 10, 1, 0, 0), "does not support Metadata"),
    ],
    ids=["http", "count", "old"],
)
def test_add_says_what_is_wrong_with_an_answer(node, answer, error):
    def serve():
        with server.accept()[0] as connection:
            connection.recv(1000)
            connection.sendall(answer)

    with socket.create_server(("127.0.0.1", 0)) as server:
        threading.Thread(target=serve, daemon=True).start()
        url = f"kafka://127.0.0.1:{server.getsockname()[1]}"
        assert error in KafkaLink(node, "wrong").run("add", "--url", url, "--out", "t", code=1)


def test_logins_and_rights_at_a_secured_mainstem(make_broker, secured):
    node, there = make_broker("links-logins", {"mainstem.link.secrets.dir": str(secured.directory)}), secured.directory
    (there / "site.password").write_text(secured.add_user("site") + "\n")
    (there / "wrong.password").write_text("not the password")
    remote, local, link = Side(secured.librdkafka()), Side(node.librdkafka()), KafkaLink(node, "login")
    remote.create("t")
    local.create("t")
    options = ["--url", f"kafkas://{secured.bootstrap}", "--ca", str(secured.ca), "--out", "t"]
    login = [*options, "--user", "site", "--password-file"]
    assert "needs a login" in link.run("add", *options, code=1)
    assert "SASL_AUTHENTICATION_FAILED" in link.run("add", *login, "wrong.password", code=1)
    assert "TOPIC_AUTHORIZATION_FAILED" in link.run("add", *login, "site.password", code=1)
    secured.allow("User:site", "describe", "--topic", "t")
    assert "lacks the right Write" in link.run("add", *login, "site.password", code=1)
    secured.allow("User:site", "write", "--topic", "t")
    for mechanism in ("PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"):
        with linked(node, "login", *login, "site.password", "--sasl-mechanism", mechanism):
            local.write("t", [mechanism.encode()])
            remote.wait_for("t", [mechanism.encode()])


def test_inbound_begins_at_the_ends_of_add_and_alter_whatever_the_timestamps(node, local, remote):
    hour_ms, now_ms = 3_600_000, int(time.time() * 1000)
    for name in ("added", "altered"):
        remote.create(name)
    remote.write("added", [b"before"])
    with linked(node, "ends", *remote.options, "--in", "added", "--paused") as link:
        remote.write("altered", [b"before"])
        link.run("alter", "--in", "added", "--in", "altered")
        for name in ("added", "altered"):
            remote.write(name, [b"after"], timestamp=now_ms - hour_ms)
            local.create(name)
        link.run("resume")
        for name in ("added", "altered"):
            local.wait_for(name, [b"after"])
            assert local.values(name) == [b"after"]


def test_an_inbound_lag_is_absent_while_it_is_not_known(node, remote):
    remote.create("unknown")
    with linked(node, "unknown", *remote.options, "--in", "unknown") as link:
        link.wait("it has no lag", lambda shown: (shown["lag_records"], shown["lag_seconds"]) == (0, 0))
        link.run("pause")
        shown = link.wait_state("paused")
        assert (shown["lag_records"], shown["lag_seconds"]) == (None, None)


def test_a_rate_paces_inbound_records(node, remote):
    remote.create("paced")
    remote.write("paced", numbered(2000))
    began, paced = time.monotonic(), ("--from", "earliest", "--max-messages-per-second", "10")
    with linked(node, "paced", *remote.options, "--in", "paced", *paced) as link:
        shown = link.wait("some are received", lambda shown: (shown["received"] or 0) >= 5)
        assert shown["received"] <= 10 * (time.monotonic() - began) + 2
        assert shown["lag_records"] and shown["lag_seconds"] is None


def test_a_missing_remote_topic_blocks_the_link(node, remote, way):
    name = f"missing{way[0]}"
    with linked(node, name, *remote.options, way[0], name, "--no-check") as link:
        assert "does not exist" in link.wait_state("blocked")["last_error"]
        remote.create(name)
        link.wait_state("connected")
