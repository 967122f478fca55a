"""`mainstem tier restore`: a new cluster on the store of one that is gone."""

import json
import shutil
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from confluent_kafka import Consumer, Producer, TopicCollection, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource
from confluent_kafka.cimpl import NewPartitions

from harness import schemas, tier, tier_objects, transactional
from harness.broker import binary
from harness.history import Client
from harness.kafka_clients import Confluent, Java
from harness.secured import basic
from harness.wait import until

GAP_MIN = 1 << 42
LIMIT_S = tier.LIMIT_S
VALUES = tier.numbered(120)


def restore(node, *arguments, code=0):
    """It does not watch for the old cluster, which would take 30 s."""
    done = tier.command(node, "restore", "--force", *arguments)
    assert done.returncode == code, done.stdout + done.stderr
    return done


def route(node, *arguments):
    command = [binary(), "mqtt", "route", *arguments, "--admin", f"{node.host}:{node.ports['admin']}"]
    return subprocess.check_output(command, text=True, timeout=LIMIT_S)


def topic_id(target, name):
    admin = AdminClient(target.librdkafka())
    return str(admin.describe_topics(TopicCollection([name]))[name].result(LIMIT_S).topic_id)


def topic_names(node):
    return {name for name in AdminClient(node.librdkafka()).list_topics(timeout=LIMIT_S).topics if name[0] != "_"}


def tier_end(node, topic, partition=0):
    return tier.status(node, topic)[partition].tier_end


def base_of(node, topic):
    """Where a restored or new topic continues, as long as it has dropped no segment."""
    return tier.status(node, topic)[0].local_start


def read_all(target, topic, tmp_path, kind=Confluent):
    """(partition, offset, value) from the beginning to the end."""
    client = kind(target, tmp_path)
    try:
        return sorted((it.partition, it.offset, it.value) for it in client.consume([topic])[topic])
    finally:
        client.close()


def rows(values, base=0, partition=0):
    return [(partition, base + number, value) for number, value in enumerate(values)]


def manifests(store, text):
    """The keys of the manifests that contain `text`, such as a topic's name."""
    found = []
    for key in store.objects("topics/"):
        try:
            found += [key] if key.endswith(".manifest") and text.encode() in store.get(key) else []
        except FileNotFoundError:
            continue
    return found


def write_transactions(node):
    """One aborted and one committed transaction, and an aborted one whose marker is never tiered."""
    producer = transactional.Librdkafka(node.bootstrap, "writer")
    for name, end in (("aborted", producer.abort), ("committed", producer.commit), ("cut", producer.abort)):
        producer.write("ledger", [])
        for number in range(5):
            producer.send("ledger", [(0, f"{name} {number}".ljust(7000))])
        end()
    tier.wait_tiered(node, "ledger", 13)


@pytest.fixture(scope="module")
def old(make_store, make_broker):
    """A node that has tiered several topics and is stopped, and a copy of its store that nobody changes."""
    store = make_store("restore-old")
    node = make_broker("restore-old", store.settings(), restartable=True)
    admin = AdminClient(node.librdkafka())
    for name in ("orders", "ledger", "fleet"):
        tier.create_topic(node, name)
    route(node, "add", "--filter", "site/+/temp", "--topic", "fleet")
    tier.produce(node, "orders", VALUES)
    admin.create_partitions([NewPartitions("orders", 2)])["orders"].result(LIMIT_S)
    tier_objects.alter(node, "orders", {"retention.ms": "987654321"})
    publisher = Client(node)
    for value in VALUES[:40]:
        publisher.store("site/7/temp", [value])
    publisher.close()
    write_transactions(node)
    tier.wait_tiered(node, "orders", 100)
    tier.wait_tiered(node, "fleet", 10)
    until(lambda: manifests(store, "987654321"), "a manifest has the new config", LIMIT_S)
    schemas.set_schema(node, "fleet")
    until(lambda: manifests(store, '"has_schema":true'), "a manifest notes the schema", LIMIT_S)
    orders_id = topic_id(node, "orders")
    node.stop()
    copy = make_store("restore-copy")
    shutil.copytree(store.root, copy.root, dirs_exist_ok=True)
    return SimpleNamespace(node=node, store=store, copy=copy, orders_id=orders_id)


@pytest.fixture
def store(old, tmp_path):
    copy = tier.DirectoryStore(tmp_path / "store")
    shutil.copytree(old.copy.root, copy.root, dirs_exist_ok=True)
    return copy


@pytest.fixture
def start(request, make_broker):
    """A function that starts a new node on a store."""
    nodes = []

    def make(store, more=None):
        nodes.append(make_broker(f"{request.node.name[5:60]}-{len(nodes)}", store.settings(more), restartable=True))
        return nodes[-1]

    yield make
    for node in nodes:
        node.stop()


@pytest.fixture(scope="module", params=[(), ("--offset-gap", "0")], ids=["default", "no-gap"])
def gap(request):
    return request.param


@pytest.fixture(scope="module")
def restored(old, make_store, make_broker, gap):
    store = make_store(f"restore-new-{len(gap)}")
    shutil.copytree(old.copy.root, store.root, dirs_exist_ok=True)
    node = make_broker(f"restore-new-{len(gap)}", store.settings(), restartable=True)
    tier.wait_degraded(node, "names another cluster")
    # The node takes a block of producer ids that the old one has used.
    transactional.Librdkafka(node.bootstrap, "early")
    lines = restore(node, *gap).stdout.splitlines()
    assert [line.split()[:2] for line in lines] == [["restored", f"topic={it}"] for it in ("fleet", "ledger", "orders")]
    assert node.status()["degraded"] == []
    yield node
    node.stop()


def test_a_topic_keeps_its_id_configs_and_offsets_and_continues_above_the_gap(old, restored, tmp_path, gap):
    assert topic_id(restored, "orders") == old.orders_id
    admin, resource = AdminClient(restored.librdkafka()), ConfigResource("topic", "orders")
    assert admin.describe_configs([resource])[resource].result(LIMIT_S)["retention.ms"].value == "987654321"
    first, empty = tier.status(restored, "orders")
    end, base = first.tier_end, first.local_start
    assert end >= 100 and first.log_start == 0 and (base == end if gap else base >= end + GAP_MIN)
    second = 0 if gap else base
    assert (empty.log_start, empty.local_start, empty.tier_bytes) == (0, second, 0)
    assert read_all(restored, "orders", tmp_path) == rows(VALUES[:end])

    more = tier.numbered(60, first=1000)
    tier.produce(restored, "orders", more)
    tier.produce(restored, "orders", more, partition=1)
    tier.wait_dropped(restored, "orders", base + 1)
    tier.wait_dropped(restored, "orders", second + 1, partition=1)
    restored.restart()
    assert read_all(restored, "orders", tmp_path) == rows(VALUES[:end]) + rows(more, base) + rows(more, second, 1)


def test_partitions_that_the_store_lacks_start_above_the_gap(store, start):
    node = start(store)
    restore(node, "--topic", "ledger")
    tier.create_topic(node, "young")
    admin = AdminClient(node.librdkafka())
    admin.create_partitions([NewPartitions("ledger", 2)])["ledger"].result(LIMIT_S)
    until(lambda: len(tier.status(node, "ledger")) == 2, "the new partition", LIMIT_S)
    base, added = (row.local_start for row in tier.status(node, "ledger"))
    assert base_of(node, "young") == added == base >= GAP_MIN


def test_read_committed_skips_aborted_records_and_passes_a_lost_marker(restored):
    committed = [(0, f"committed {number}".ljust(7000)) for number in range(5)]
    assert transactional.read(restored.bootstrap, "ledger", 1) == committed
    assert transactional.read(restored.bootstrap, "ledger", 1, "read_uncommitted")[-1][1].startswith("cut")
    # With the producer id of the cut transaction, a consumer would skip this one.
    producer = transactional.Librdkafka(restored.bootstrap, "writer")
    producer.write("ledger", [(0, "new")])
    producer.commit()
    transactional.expect(restored.bootstrap, "ledger", 1, [*committed, (0, "new")])


def test_mqtt_routes_return_and_a_replay_crosses_the_gap(restored):
    assert "site/+/temp" in route(restored, "list")
    end, base, client = tier_end(restored, "fleet"), base_of(restored, "fleet"), Client(restored)
    client.store("site/8/temp", [b"new"])
    client.subscribe("$replay/earliest/site/+/temp")
    assert client.payloads_until(b"new") == VALUES[:end]
    client.close()
    assert tier.consume(restored, "fleet", 1, base) == [b"new"]


def test_a_restored_topic_takes_retained_messages_and_goes_on_tiering(restored):
    client, end = Client(restored), tier.status(restored, "fleet")[0].local_start
    assert client.publish("site/9/temp", b"kept", retain=True) == 0
    client.store("site/7/temp", VALUES[:20])
    client.store("site/7/temp", VALUES[:20])
    client.subscribe("site/9/temp")
    assert client.payloads(1) == [b"kept"]
    client.close()
    tier.wait_dropped(restored, "fleet", end + 1)


def test_a_repeated_restore_changes_nothing(restored):
    routes = route(restored, "list")
    outcomes = [json.loads(line) for line in restore(restored, "--json").stdout.splitlines()]
    assert [it["topic"] for it in outcomes if not it["restored"]] == ["fleet", "ledger", "orders"]
    assert route(restored, "list") == routes


def test_a_name_clash_or_an_unknown_name_changes_nothing_and_others_can_be_selected(store, start):
    node, before = start(store), {key: store.get(key) for key in store.objects()}
    tier.create_topic(node, "orders", config={})
    error = restore(node, code=1).stderr
    assert "orders" in error and "nothing was changed" in error
    assert "no topic named nowhere" in restore(node, "--topic", "ledger", "--topic", "nowhere", code=1).stderr
    assert {key: store.get(key) for key in store.objects()} == before
    assert topic_names(node) == {"orders"} and "site" not in route(node, "list")

    assert restore(node, "--topic", "ledger").stdout.startswith("restored topic=ledger")
    assert topic_names(node) == {"orders", "ledger"} and "site" not in route(node, "list")
    tier_objects.delete_topic(node, "orders")
    assert [line.split()[0] for line in restore(node).stdout.splitlines()] == ["restored", "present", "restored"]
    assert tier.consume(node, "orders", 100) == VALUES[:100]


def test_a_topic_without_the_gap_rejects_a_restore_unless_it_is_forced(store, start):
    node, marker = start(store), store.get("store.json")
    tier.create_topic(node, "untiered", config={})
    done = tier.command(node, "restore")
    assert done.returncode == 1 and "skip records: untiered;" in done.stderr and "--force" in done.stderr
    assert store.get("store.json") == marker
    assert "no gap in their offsets: untiered;" in restore(node).stderr
    assert topic_names(node) == {"untiered", "orders", "ledger", "fleet"}


def test_a_route_over_an_empty_topic_of_the_new_cluster_is_rejected(store, start):
    node = start(store)
    tier.create_topic(node, "site", config={})
    error = restore(node, code=1).stderr
    assert "from the topic site;" in error and "nothing was changed" in error


def test_a_route_over_records_of_the_new_cluster_is_restored_once_the_operator_has_added_it(store, start):
    node = start(store)
    client = Client(node)
    client.store("site/7/temp", [b"early"])
    client.close()
    error = restore(node, code=1).stderr
    assert "route add --filter 'site/+/temp' --topic fleet --from-now" in error and "nothing was changed" in error
    assert restore(node, "--topic", "ledger").stdout.startswith("restored topic=ledger")

    route(node, "add", "--filter", "site/+/temp", "--topic", "fleet", "--from-now")
    tier_objects.delete_topic(node, "fleet")
    restore(node)
    client = Client(node)
    client.store("site/7/temp", [b"late"])
    client.subscribe("$replay/earliest/site/+/temp")
    assert b"early" in client.payloads_until(b"late")
    client.close()


@pytest.fixture(scope="module")
def moved(make_store, make_broker):
    """The store of a node at which `w/a` was in the topics w, former and latter in turn, and what it has of `w/a`."""
    store = make_store("restore-moved")
    node = make_broker("restore-moved", store.settings(), restartable=True)
    values = {name: VALUES[40 * at : 40 * at + 40] for at, name in enumerate(("w", "former", "latter"))}
    for name in values:
        tier.create_topic(node, name)
    for name, some in values.items():
        if name == "latter":
            route(node, "remove", "--filter", "w/#")
        if name != "w":
            route(node, "add", "--filter", "w/#", "--topic", name, "--from-now")
        publisher = Client(node)
        for value in some:
            publisher.store("w/a", [value])
        publisher.close()
        tier.wait_tiered(node, name, 10)
    until(lambda: len({key.split("/")[1] for key in manifests(store, "latter")}) == 3, "the last route", LIMIT_S)
    node.stop()
    return SimpleNamespace(store=store, values=values)


@pytest.mark.parametrize("earlier", [(), ("former", "w")], ids=["route_first", "several_runs"])
def test_order_across_routes(moved, start, tmp_path, earlier, gap):
    store = tier.DirectoryStore(tmp_path / "store")
    shutil.copytree(moved.store.root, store.root, dirs_exist_ok=True)
    node = start(store)
    for name in earlier:
        restore(node, "--topic", name, *gap)
    route(node, "add", "--filter", "w/#", "--topic", "latter", "--from-now")
    tier_objects.delete_topic(node, "latter")
    restore(node, *gap)
    expected = [value for name, some in moved.values.items() for value in some[: tier_end(node, name)]]
    client = Client(node)
    client.subscribe("$replay/earliest/w/#")
    assert [VALUES.index(it) for it in client.payloads(len(expected))] == [VALUES.index(it) for it in expected]
    client.store("w/1", [b"new"])
    assert client.payloads(1) == [b"new"]
    client.close()


def test_a_store_that_is_down_or_tiering_that_is_off_is_an_error(store, start):
    node = start(store)
    store.stop()
    assert "the store failed" in restore(node, code=1).stderr
    store.start()
    off = start(store, {"remote.log.storage.system.enable": "false"})
    assert "remote.log.storage.system.enable" in restore(off, code=1).stderr


def test_a_lost_marker_is_written_again_but_not_into_an_empty_store(store, start):
    node = start(store)
    restore(node, "--topic", "orders")
    store.stop()
    # Until then the node may commit a manifest in the empty directory, which would make that its store.
    until(lambda: not node.metric("mainstem_tier_up"), "the store is down", LIMIT_S)
    store.root.mkdir(exist_ok=True)
    assert "check mainstem.tier.url" in restore(node, code=1).stderr
    assert "store.json" not in store.objects()
    store.start()
    store.delete("store.json")
    assert restore(node, "--topic", "orders").stdout.startswith("present topic=orders")
    assert tier.consume(node, "orders", 100) == VALUES[:100]


def test_packs_stand_in_for_a_damaged_manifest_and_a_nameless_topic_is_left_alone(store, start):
    damaged = max(key for key in manifests(store, "orders") if "/0/" in key)
    nameless = manifests(store, "ledger")
    for key in (damaged, *nameless):
        store.put(key, b"rubbish, and more of it")
    prefix = nameless[0].rsplit("/", 2)[0]
    before, node = store.objects(prefix), start(store)
    warnings = restore(node).stderr
    assert f"damage {damaged}" in warnings and f"skipped {prefix}/" in warnings
    until(lambda: damaged not in store.objects(), "the sweep has run", LIMIT_S)
    assert tier.consume(node, "orders", 100) == VALUES[:100]
    assert topic_names(node) == {"orders", "fleet"} and store.objects(prefix) == before


def test_retention_keeps_a_pack_that_was_restored_only_in_part(store, start):
    prefix = next(key for key in manifests(store, "orders") if "/0/" in key).rsplit("/", 1)[0]
    partial, *whole = (key for key in store.objects(prefix) if key.endswith(".pack"))
    # A further segment, whose header is corrupt.
    store.put(partial, store.get(partial) + b"rubbish" * 1000)
    node = start(store)
    restore(node)
    tier_objects.alter(node, "orders", {"retention.ms": "1"})
    until(lambda: "keeping a corrupt pack" in node.log_path.read_text(), "the warning", LIMIT_S)
    until(lambda: not set(whole) & set(store.objects()), "the other packs are deleted", LIMIT_S)
    assert partial in store.objects()


@pytest.mark.long
def test_of_two_topics_with_one_name_the_newer_returns_and_a_second_restore_jumps_further(store, start, tmp_path):
    first = start(store)
    restore(first, "--topic", "fleet")
    base = tier.status(first, "fleet")[0].local_start
    # The store keeps the older topic of this name, as after a deletion during an outage.
    tier.create_topic(first, "orders")
    newer = tier.numbered(60, first=5000)
    tier.produce(first, "orders", newer)
    tier.wait_tiered(first, "orders", base + 30)
    first.kill()

    second = start(store)
    assert "an older topic named orders" in restore(second).stderr
    assert read_all(second, "orders", tmp_path) == rows(newer[: tier_end(second, "orders") - base], base)
    assert tier.status(second, "fleet")[0].local_start >= base + GAP_MIN
    assert "an older topic named orders" in restore(second).stderr


def test_the_old_cluster_that_returns_writes_and_deletes_nothing(old, start):
    new = start(old.store)
    restore(new)
    end = tier_end(new, "orders")
    new.stop()
    before = {key: old.store.get(key) for key in old.store.objects()}

    node = old.node.start()
    tier.wait_degraded(node, "names another cluster")
    tier.produce(node, "orders", tier.numbered(60))
    tier_objects.delete_topic(node, "ledger")
    checks = node.metric("mainstem_tier_requests_total", op="get", result="ok")
    until(lambda: node.metric("mainstem_tier_requests_total", op="get", result="ok") > checks + 3, "rounds", LIMIT_S)
    assert "another cluster has continued" in restore(node, code=1).stderr
    node.stop()
    assert {key: old.store.get(key) for key in old.store.objects()} == before
    assert tier.consume(new.start(), "orders", end) == VALUES[:end]


def test_clients_that_outlive_the_cluster_continue_at_the_new_one(make_store, start):
    node = start(make_store("restore-clients"))
    tier.create_topic(node, "lasting")
    quick = {**node.librdkafka(), "reconnect.backoff.max.ms": 100, "topic.metadata.refresh.interval.ms": 200}
    # Without this a client gives up a topic that the new cluster does not have yet.
    quick |= {"log_level": 0, "topic.metadata.propagation.max.ms": 600_000}
    # Or it creates the topic, and takes its name before the restore.
    quick["allow.auto.create.topics"] = False
    producer = Producer({**quick, "enable.idempotence": True, "batch.size": 8000})
    consumer = Consumer({**quick, "group.id": "g", "auto.offset.reset": "earliest", "fetch.wait.max.ms": 50})
    consumer.assign([TopicPartition("lasting", 0, 0)])
    seen = []

    def exchange(values):
        errors = []
        for value in values:
            producer.produce("lasting", value, on_delivery=lambda error, _: errors.append(error))
        assert producer.flush(LIMIT_S) == 0 and errors == [None] * len(values)

        def has_last():
            seen.extend((it.offset(), it.value()) for it in consumer.consume(1000, 0.05) if not it.error())
            return seen and seen[-1][1] == values[-1]

        until(has_last, lambda: f"the last value, after offsets {[offset for offset, _ in seen]}", LIMIT_S)

    exchange(VALUES[:60])
    tier.wait_tiered(node, "lasting", 30)
    node.kill()
    shutil.rmtree(node.data_dir)
    restore(node.start())
    base = base_of(node, "lasting")
    exchange(VALUES[60:70])
    consumer.close()
    assert sorted(set(seen)) == [*enumerate(VALUES[:60]), *enumerate(VALUES[60:70], base)]


@pytest.mark.long
def test_history_in_pages_is_restored_searched_trimmed_and_deleted(make_store, start):
    store = make_store("restore-pages")
    first = start(store)
    tier.create_topic(first, "long")
    values = tier.numbered(300, size=17_000)
    producer = Producer({**first.librdkafka(), "batch.num.messages": 1, "max.in.flight": 1})
    epoch_ms = int(time.time() * 1000) - 1000
    for number, value in enumerate(values):
        producer.produce("long", value, timestamp=epoch_ms + number)
    assert producer.flush(LIMIT_S) == 0
    tier.wait_tiered(first, "long", 290)
    tier_objects.delete_records(first, "long", 20)
    tier.wait_status(first, "long", lambda row: row.tier_bytes < (row.tier_end - 19) * 17_100, "is trimmed")
    first.kill()
    assert any(key.endswith(".page") for key in store.objects())

    node = start(store)
    restore(node)
    (row,) = tier.status(node, "long")
    assert row.log_start == 20 and tier.consume(node, "long", 270, 20) == values[20:290]
    consumer = Consumer({**node.librdkafka(), "group.id": "unused"})
    (found,) = consumer.offsets_for_times([TopicPartition("long", 0, epoch_ms + 100)], LIMIT_S)
    assert found.offset == 100
    tier_objects.alter(node, "long", {"retention.ms": "1"})
    tier.wait_status(node, "long", lambda now: now.log_start >= row.tier_end and not now.tier_bytes, "has expired")
    until(lambda: not any(key.endswith((".pack", ".page")) for key in store.objects()), "no pack is left", LIMIT_S)
    tier_objects.alter(node, "long", {"retention.ms": "-1"})
    tier.produce(node, "long", VALUES[:40])
    tier.wait_dropped(node, "long", row.local_start + 1)
    start_offset, _ = consumer.get_watermark_offsets(TopicPartition("long", 0), LIMIT_S)
    consumer.close()
    assert tier.consume(node, "long", 40, start_offset) == VALUES[:40]
    tier_objects.delete_topic(node, "long")
    until(lambda: not store.objects("topics/"), "the prefix is empty", LIMIT_S)
    assert "no topic to restore" in restore(node).stderr


def test_a_restore_needs_alter_on_the_cluster_and_is_audited(store, make_secured):
    node = make_secured("restore-secured", store.settings())
    password = node.add_user("viewer")
    node.allow("User:viewer", "describe", "--cluster")
    headers = {**basic("viewer", password), "Content-Type": "application/json"}
    assert node.request("POST", "/api/v1/tier/restore", headers, b"{}")[0] == 403
    assert node.request("GET", "/api/v1/tier/restore/status", headers)[0] == 404
    node.cli("tier", "restore", "--force", "--topic", "orders")
    node.audited(operation="take-over-store")
    node.audited(operation="restore-topic", resource="topic orders")
    node.stop()


@pytest.mark.long
def test_three_nodes_lose_their_disks_and_a_new_cluster_restores_from_s3(
    s3_server, make_cluster, end_cluster, start, tmp_path
):
    store = tier.S3Store(s3_server, "restore")
    lost = make_cluster("restore-lost", 3, store.settings())
    config = {**tier.TOPIC, "segment.bytes": "1500000", "min.insync.replicas": "2"}
    lost.create_topic("events", 3, config=config)
    written = [tier.numbered(2000, first=10_000 * partition, size=2000) for partition in range(3)]
    for partition, values in enumerate(written):
        tier.produce(lost, "events", values, partition, **{"batch.size": 100_000})
    for partition in range(3):
        tier.wait_dropped(lost.nodes[1], "events", 1000, partition)
    lost.kill()
    for node in lost.nodes.values():
        shutil.rmtree(node.data_dir)

    new = make_cluster("restore-found", 3, store.settings())
    with ThreadPoolExecutor() as pool:
        both = list(pool.map(restore, (new.nodes[1], new.nodes[2])))
    assert any("restored topic=events partitions=3 replicas=3" in done.stdout for done in both)
    assert all(node.metric("mainstem_tier_up") == 1 for node in new.nodes.values())
    ends = [row.tier_end for row in tier.status(new.nodes[1], "events")]
    expected = [row for index, end in enumerate(ends) for row in rows(written[index][:end], partition=index)]
    assert min(ends) >= 1000
    for kind in (Confluent, Java):
        assert read_all(new, "events", tmp_path, kind) == expected
    client = Client(new.nodes[3])
    client.subscribe("$replay/earliest/events/#")
    replayed = client.payloads(len(expected))
    client.close()
    assert sorted(replayed, key=lambda value: int(value[:9]) // 10_000) == [value for _, _, value in expected]

    base = base_of(new.nodes[1], "events")
    more = tier.numbered(1000, first=90_000, size=2000)
    tier.produce(new, "events", more, **{"batch.size": 100_000})
    tier.wait_dropped(new.nodes[1], "events", base + 1)
    assert read_all(new, "events", tmp_path) == sorted(expected + rows(more, base))
    assert all(node.status()["degraded"] == [] for node in new.nodes.values())
    end_cluster(new)

    alone = start(store)
    command = [binary(), "tier", "restore", "--force", "--admin", f"{alone.host}:{alone.ports['admin']}"]
    s3_server.pause()
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as slow:
        try:
            assert slow.stderr.readline() == "mainstem: listing the store\n"
            assert "already running" in restore(alone, code=1).stderr
        finally:
            s3_server.resume()
        assert "lowered the replication factor from 3" in slow.stderr.read()
    assert slow.returncode == 0
    tier.produce(alone, "events", [b"last"])
    tiered = tier_end(alone, "events") - base
    assert tier.consume(alone, "events", ends[0] + tiered + 1) == [*written[0][: ends[0]], *more[:tiered], b"last"]


def test_a_restore_names_the_topics_that_have_lost_their_schema(start, store):
    node = start(store)
    assert "schema" not in restore(node, "--topic", "ledger").stderr
    assert "these topics have lost theirs: fleet;" in restore(node).stderr
