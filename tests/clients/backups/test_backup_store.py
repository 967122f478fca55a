"""`mainstem backup --to` and `restore --from`: records, increments, the schedule, and damaged stores."""

import itertools
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource

from harness import tier
from harness.api import Api
from harness.backups import inspect, records
from harness.broker import binary
from harness.device import Device
from harness.mqtt_auth import connect
from harness.operations import LIMIT_S, ask, at, rejection
from harness.secured import ADMIN
from harness.secured_cluster import SecuredCluster
from harness.wait import until

SMALL = {"segment.bytes": "16384"}


def url_of(store):
    return f"file://{store.root}"


def values(target, topic, partitions=1):
    return [record[-1] for record in records(target, topic, partitions)]


def transactional(target, name):
    producer = Producer({**target.librdkafka(), "transactional.id": name, "log_level": 0})
    producer.init_transactions(LIMIT_S)
    return producer


def test_records_come_back_with_their_offsets_and_only_new_ones_are_sent(make_broker, make_store, make_cluster):
    node = make_broker("whole-source", make_store("whole-tier").settings())
    url = url_of(make_store("whole"))
    tier.create_topic(node, "tiered")
    tier.create_topic(node, "orders", config=SMALL)
    tier.produce(node, "tiered", tier.numbered(100))
    tier.wait_dropped(node, "tiered")
    producer = transactional(node, "writer")
    for value, end in ((b"aborted", producer.abort_transaction), (b"committed", producer.commit_transaction)):
        producer.begin_transaction()
        producer.produce("orders", value)
        producer.flush(LIMIT_S)
        end(LIMIT_S)
    producer.begin_transaction()
    producer.produce("orders", b"open")
    producer.flush(LIMIT_S)
    tier.produce(node, "orders", [b"behind"])
    first = ask(node, "backup", "--to", url)
    producer.commit_transaction(LIMIT_S)
    assert ask(node, "backup", "--to", url)["transferred_bytes"] < 1000 < first["transferred_bytes"]
    assert ask(node, "backup", "--to", url)["transferred_bytes"] < 1000
    until(lambda: len(values(node, "orders")) == 3, "the last marker")
    expected = {topic: records(node, topic) for topic in ("tiered", "orders")}
    node.stop()
    assert len(inspect("verify", url)) == 3

    earlier = make_broker("whole-earlier", restartable=True)
    ask(earlier, "restore", "--from", url, "--backup", first["id"])
    assert values(earlier.restart(), "orders") == [b"committed", b"behind"]
    earlier.stop()
    earlier.verify()
    assert "no broker has all of a sealed segment" not in earlier.log_path.read_text()

    cluster = make_cluster("whole-target", 3)
    ask(cluster.nodes[2], "restore", "--from", url)
    assert {topic: records(cluster, topic) for topic in expected} == expected
    tier.produce(cluster, "orders", [b"new"])
    *old, new = records(cluster, "orders")
    assert old == expected["orders"] and new[1] > 1 << 42

    def progress_skips_the_gap():
        api = Api(cluster.nodes[2])
        pages = [api.get("/records", topic="orders", limit=limit) for limit in (1, 100)]
        return all(len(old) < page["scanned"] + page["remaining"] < 100 for page in pages)

    until(progress_skips_the_gap, "a progress without the gap")

    # A restored cluster has gaps: behind the old records, and before those of a new topic.
    cluster.create_topic("young", 1)
    tier.produce(cluster, "young", [b"young"])
    expected = {topic: records(cluster, topic) for topic in ("orders", "young")}
    assert expected["young"][0][1] == new[1]
    second = ask(cluster.nodes[2], "backup", "--to", url)
    cluster.kill()
    again = make_broker("whole-again", restartable=True)
    ask(again, "restore", "--from", url, "--backup", second["id"])
    assert {topic: records(again, topic) for topic in expected} == expected
    again.stop()
    again.verify()


def test_a_backlog_keeps_its_order_across_interleaved_route_changes(make_broker, make_store):
    node, url = make_broker("interleaved-source"), url_of(make_store("interleaved"))
    tier.create_topic(node, "w", config={})
    admin, away, publisher = AdminClient(node.librdkafka()), Device(node, "away"), Device(node).start()
    assert away.start(clean=False, expiry=3600).subscribe("w/#", qos=1) == [1]
    away.stop()

    def set_access(access):
        entry = ConfigEntry("mqtt.access", access, incremental_operation=AlterConfigOpType.SET)
        resource = ConfigResource("topic", "w", incremental_configs=[entry])
        admin.incremental_alter_configs([resource])[resource].result(LIMIT_S)

    assert publisher.publish("w/a", b"1") == 0
    set_access("none")
    assert publisher.publish("w/a", b"2") == 0
    ask(node, "mqtt", "route", "add", "--filter", "w/#", "--topic", "routed", "--from-now")
    assert publisher.publish("w/a", b"3") == 0
    ask(node, "mqtt", "route", "remove", "--filter", "w/#")
    assert publisher.publish("w/a", b"4") == 0
    set_access("auto")
    assert publisher.publish("w/a", b"5") == 0
    publisher.stop()
    ask(node, "backup", "--to", url)

    target = make_broker("interleaved-target")
    ask(target, "restore", "--from", url)
    back = Device(target, "away").start(clean=False, expiry=3600)
    try:
        back.expect_payloads(b"1", b"2", b"3", b"4", b"5", limit_s=LIMIT_S)
    finally:
        back.drop()


def test_a_route_that_was_added_first_is_rejected_where_changes_could_block_each_other(make_broker, make_store):
    node, url = make_broker("blocking-source"), url_of(make_store("blocking"))

    def add(target, pattern, topic):
        ask(target, "mqtt", "route", "add", "--filter", pattern, "--topic", topic, "--from-now")

    add(node, "b/#", "t")
    add(node, "a/#", "t")
    ask(node, "mqtt", "route", "remove", "--filter", "b/#")
    add(node, "b/#", "a")
    ask(node, "backup", "--to", url)

    target = make_broker("blocking-target")
    add(target, "a/#", "t")
    admin = AdminClient(target.librdkafka())
    admin.delete_topics(["t"])["t"].result(LIMIT_S)
    assert "all routes come back together" in rejection(target, "restore", "--from", url)
    ask(make_broker("blocking-empty"), "restore", "--from", url)


def test_a_damaged_backup_is_named_and_restores_nothing(make_broker, make_store):
    node, target, store = make_broker("harmed-source"), make_broker("harmed-target"), make_store("harmed")
    url = url_of(store)
    for topic in ("orders", "other"):
        tier.create_topic(node, topic, config=SMALL)
        tier.produce(node, topic, tier.numbered(50))
    assert "no topic typo" in rejection(node, "backup", "--to", url, "--topics", "typo")
    assert "file:///DIRECTORY" in rejection(node, "backup", "--to", "ftp://backups")
    ask(node, "backup", "--to", url, "--topics", "orders")
    node.stop()
    # The writer's token belongs to no backup.
    objects = [key for key in store.objects() if not key.startswith("backups/writers/")]
    assert len(objects) == 4, objects
    assert {path.stat().st_mode & 0o077 for path in store.root.glob("backups/**/*")} == {0}
    for key in objects:
        whole = store.get(key)
        middle = len(whole) // 2
        changes = [whole[:middle], whole[:middle] + bytes([whole[middle] ^ 1]) + whole[middle + 1 :]]
        for content in changes:
            store.put(key, content)
            assert key in inspect("verify", url, code=3)[0]["damage"]
            assert key in rejection(target, "restore", "--from", url)
        if key.endswith(".json"):
            store.put(key, b"[2" + whole[2:])
            assert "later release" in rejection(target, "restore", "--from", url)
        store.put(key, whole)
    assert Api(target).get("/topics", search="orders")["items"] == []
    ask(target, "restore", "--from", url)
    assert (values(target, "orders"), values(target, "other")) == (tier.numbered(50), [])
    target.stop()


def test_a_killed_backup_leaves_the_earlier_one_whole(make_broker, make_store):
    node = make_broker("killed-backup", {"mainstem.backup.bytes.per.second": "10000"}, restartable=True)
    store = make_store("killed-backup")
    url = url_of(store)
    tier.create_topic(node, "orders", config={})
    tier.produce(node, "orders", [b"first"])
    first = ask(node, "backup", "--to", url)
    tier.produce(node, "orders", tier.numbered(1000))
    with subprocess.Popen([binary(), "backup", "--to", url, *at(node)], stderr=subprocess.DEVNULL):
        until(lambda: any(".pack." in key for key in store.objects()), "an unfinished pack")
        node.kill()
    assert [backup["id"] for backup in inspect("verify", url)] == [first["id"]]
    node.settings["mainstem.backup.bytes.per.second"] = "100000000"
    ask(node.start(), "backup", "--to", url)
    assert len(inspect("verify", url)) == 2
    assert [key for key in store.objects() if key.endswith(".tmp") or "/locks/" in key] == []
    node.stop()


def test_a_cluster_prunes_only_its_own_backups_and_a_restored_one_is_paused(make_broker, make_store):
    store = make_store("scheduled")
    url = url_of(store)
    schedule = {"mainstem.backup.url": url, "mainstem.backup.interval.ms": "500", "mainstem.backup.keep": "2"}
    node, seen = make_broker("scheduled", store.settings(schedule)), []
    tier.create_topic(node, "orders")
    tier.produce(node, "orders", tier.numbered(100))
    tier.wait_dropped(node, "orders")
    tiered = {key for key in store.objects("topics/") if key.endswith(".pack")}

    def taken(count):
        seen.extend(backup["id"] for backup in inspect("list", url))
        return len(set(seen)) >= count

    until(lambda: taken(5), "five scheduled backups", LIMIT_S, every_s=0.2)
    node.wait_metric(1, "mainstem_backup_interval_seconds")
    node.stop()
    kept, objects = inspect("verify", url), store.objects()
    # It may have stopped before it pruned.
    assert len(kept) in (2, 3) and tiered <= objects.keys()

    rehearsal = make_broker("scheduled-rehearsal", schedule)
    ask(rehearsal, "restore", "--from", url)
    assert values(rehearsal, "orders") == tier.numbered(100)
    until(lambda: rehearsal.metric("mainstem_backup_age_seconds") >= 1, "an overdue backup")
    assert "paused after a restore" in Api(rehearsal).get("/backups")["reason"]
    assert store.objects() == objects
    Api(rehearsal).post("/backup/start", to=url)
    seen.clear()
    until(lambda: taken(len(kept) + 5), "backups of the restored cluster", LIMIT_S, every_s=0.2)
    rehearsal.stop()
    assert [backup for backup in inspect("verify", url) if backup in kept] == kept


def write_plain(cluster, acknowledge):
    producer = Producer({**cluster.librdkafka(), "enable.idempotence": True, "log_level": 0})
    for number in itertools.count():
        errors = []
        producer.produce("events", b"%d" % number, on_delivery=lambda error, _, errors=errors: errors.append(error))
        producer.flush(LIMIT_S)
        assert errors == [None]
        if not acknowledge(number):
            return


def write_transactions(cluster, acknowledge):
    """As Streams does: output, a changelog and the input's offset in one transaction. Every fifth is aborted."""
    producer = transactional(cluster, "counter")
    consumer = Consumer({**cluster.librdkafka(), "group.id": "counter", "log_level": 0})
    group = consumer.consumer_group_metadata()
    consumer.close()
    for number in itertools.count():
        producer.begin_transaction()
        for partition in range(3):
            producer.produce("output", b"%d" % number, partition=partition)
        producer.produce("changelog", b"%d" % number + b" " * 500, b"key-%d" % (number % 7), partition=0)
        producer.send_offsets_to_transaction([TopicPartition("events", 0, number)], group, LIMIT_S)
        if number % 5 == 4:
            producer.flush(LIMIT_S)
            producer.abort_transaction(LIMIT_S)
            continue
        producer.commit_transaction(LIMIT_S)
        if not acknowledge(number):
            return


def write_mqtt(cluster, acknowledge):
    client = connect(cluster.members[2], "sensor", user=ADMIN, password=cluster.login[1])
    for number in itertools.count():
        assert client.publish("telemetry/sensor", b"%d" % number, qos=1) == 0
        if not acknowledge(number):
            return client.close()


@pytest.mark.long
def test_a_secured_cluster_under_load_is_restored_into_one_node(request, s3_server, make_secured):
    tiering = tier.S3Store(s3_server, "whole").settings()
    url = tiering["mainstem.tier.url"]
    s3 = {key: value for key, value in tiering.items() if ".s3." in key}
    s3 |= {"mainstem.backup.url": url, "mainstem.backup.interval.ms": "0"}
    cluster = SecuredCluster(request.session.directory / "whole-load", 3, s3 | {"log.cleaner.backoff.ms": "500"})
    request.session.clusters.append(cluster)
    node = cluster.start().members[0]
    for topic, partitions in (("events", 3), ("output", 3), ("telemetry", 1), ("commands", 1)):
        cluster.create_topic(topic, partitions, config={"segment.bytes": "65536"})
    cluster.create_topic("changelog", 1, config=SMALL | {"cleanup.policy": "compact"})
    login = {"user": "pump", "password": node.add_user("pump")}
    node.allow("User:pump", "read,write", "--mqtt", "commands/#")
    device = connect(node, "pump", clean=False, level=4, **login)
    assert device.subscribe("commands/pump") == [1]
    device.close()
    operator, commands = connect(node, "operator", user=ADMIN, password=cluster.login[1]), [b"start", b"stop"]

    writers, stop = (write_plain, write_transactions, write_mqtt), threading.Event()
    acknowledged = {writer: [] for writer in writers}

    def load(writer):
        writer(cluster, lambda number: acknowledged[writer].append(number) or not stop.is_set())

    with ThreadPoolExecutor(len(writers)) as pool:
        loads = [pool.submit(load, writer) for writer in writers]
        try:
            for member, command in zip(cluster.members, commands, strict=False):
                goal = len(acknowledged[write_transactions]) + 150
                until(lambda goal=goal: min(map(len, acknowledged.values())) >= goal, "more load", 3 * LIMIT_S)
                assert operator.publish("commands/pump", command, qos=1) == 0
                before = {writer: set(numbers) for writer, numbers in acknowledged.items()}
                member.cli("backup", "--to", url)
        finally:
            stop.set()
            for done in loads:
                done.result()
    operator.close()
    cluster.kill()
    assert len(inspect("verify", url, *(f"--set={key}={value}" for key, value in s3.items()))) == 2

    target = make_secured("whole-load-target", s3)
    target.cli("restore", "--from", url)
    assert before[write_plain] <= set(map(int, values(target, "events", 3)))
    assert before[write_mqtt] <= set(map(int, values(target, "telemetry")))
    output = records(target, "output", 3)
    first, *others = ([int(record[-1]) for record in output if record[0] == index] for index in range(3))
    assert others == [first, first] and first[-1] >= max(before[write_transactions])
    assert first == [number for number in range(first[-1] + 1) if number % 5 != 4]
    state = {key: int(value) for *_, key, value in records(target, "changelog")}
    assert state == {b"key-%d" % (number % 7): number for number in first}
    consumer = Consumer({**target.librdkafka(), "group.id": "counter", "log_level": 0})
    assert consumer.committed([TopicPartition("events", 0)], LIMIT_S)[0].offset == first[-1]
    consumer.close()
    device = connect(target, "pump", clean=False, level=4, **login)
    assert device.session_present
    assert [device.message().payload for _ in commands] == commands
    device.close()
    target.stop()
