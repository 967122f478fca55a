"""Uploads of sealed segments, and what the uploader does about faults of nodes and of the store."""

import re
import subprocess

import pytest
from confluent_kafka.admin import NewPartitions

from harness import tier
from harness.broker import binary
from harness.tier import KEPT_TOPIC, LIMIT_S, consume, create_topic, numbered, produce
from harness.tier_objects import Objects, admin_of, alter, delete_records, seq_of, wait_all_tiered
from harness.transactional import Librdkafka
from harness.wait import let_pass, until

pytestmark = pytest.mark.default_timers

DROP_ALL = {"local.retention.bytes": "0"}
COPY_RATE = "remote.log.manager.copy.max.bytes.per.second"


@pytest.fixture(scope="module")
def store(make_store):
    return make_store("upload")


@pytest.fixture(scope="module")
def node(make_broker, store):
    node = make_broker("upload", store.settings(), restartable=True)
    yield node
    node.stop()


@pytest.fixture(scope="module")
def three(make_cluster, make_store):
    """A cluster that uploads slowly, and its store."""
    store = make_store("upload-cluster")
    cluster = make_cluster("upload-cluster", 3, store.settings({COPY_RATE: "300000"}))
    yield cluster, store
    cluster.stop()


@pytest.fixture
def own(request, make_broker, make_store):
    """A function that starts a node with a store of its own: own(settings) -> node, store."""
    nodes = []

    def start(settings):
        store = make_store(request.node.name)
        nodes.append(make_broker(request.node.name, store.settings(settings), restartable=True))
        return nodes[-1], store

    yield start
    for node in nodes:
        node.stop()


def filled(node, store, topic, count=100, config=KEPT_TOPIC):
    """A new topic whose sealed segments are all tiered."""
    create_topic(node, topic, config=config)
    produce(node, topic, numbered(count))
    wait_all_tiered(node, topic, count)
    return Objects(node, store, topic)


def is_sound(store):
    """Whether `tier verify` finds neither damage nor orphans."""
    options = [part for key, value in store.settings().items() for part in ("--set", f"{key}={value}")]
    done = subprocess.run([binary(), "tier", "verify", *options], capture_output=True, text=True, timeout=LIMIT_S)
    return done.returncode == 0 and not re.search("^(damage|orphan) ", done.stdout, re.MULTILINE)


def wait_healthy(node):
    until(lambda: not node.status()["degraded"], lambda: f"not degraded: {node.status()['degraded']}", LIMIT_S)


def test_every_partition_has_a_manifest_that_follows_its_topic(node, store):
    create_topic(node, "empty", config=KEPT_TOPIC)
    objects = Objects(node, store, "empty")
    first = objects.wait_one_manifest()
    alter(node, "empty", {"retention.ms": "123456789"})
    second = objects.wait_one_manifest(seq_of(first))
    assert b"123456789" in store.get(second)

    admin = admin_of(node)
    admin.create_partitions([NewPartitions("empty", 2)])["empty"].result(LIMIT_S)
    third = objects.wait_one_manifest(seq_of(second))
    Objects(node, store, "empty", partition=1).wait_one_manifest()
    assert objects.keys() == [third]


def test_nothing_is_uploaded_or_dropped_while_copying_is_disabled(node, store):
    create_topic(node, "paused", config={**KEPT_TOPIC, "remote.log.copy.disable": "true"})
    produce(node, "paused", numbered(100))
    filled(node, store, "beside-paused")
    (row,) = tier.status(node, "paused")
    assert (row.tier_end, row.local_start, Objects(node, store, "paused").keys()) == (0, 0, [])
    assert row.pending_bytes > 0

    alter(node, "paused", {"remote.log.copy.disable": "false"})
    wait_all_tiered(node, "paused", 100)


def test_nothing_at_or_above_the_last_stable_offset_is_uploaded(node, store):
    filled(node, store, "open", config=tier.TOPIC)
    producer = Librdkafka(node.bootstrap, "open")
    producer.write("open", [(0, "in a transaction")])
    produce(node, "open", numbered(100, 100))
    filled(node, store, "beside-open")
    row = tier.wait_status(node, "open", lambda row: row.pending_bytes > 50_000, "has sealed segments")
    assert row.tier_end <= 100

    producer.abort()
    tier.wait_dropped(node, "open", 150)
    assert consume(node, "open", 200) == numbered(200)


def test_small_segments_merge_into_packs_and_an_idle_partition_costs_no_request(own):
    settings = {"mainstem.tier.pack.wait.ms": "3600000", "mainstem.tier.pack.bytes": "200000"}
    node, store = own({**settings, "mainstem.tier.sweep.interval.ms": "3600000"})
    create_topic(node, "small", partitions=30, config=KEPT_TOPIC)
    produce(node, "small", numbered(300))
    row = tier.wait_tiered(node, "small")
    objects = Objects(node, store, "small")
    assert len(objects.keys(".pack")) == 1
    assert 200_000 <= row.tier_bytes < 300_000 and row.segments > 5

    def costs_only_health_checks():
        before = {op: node.metric("mainstem_tier_requests_total", op=op) for op in ("put", "list", "delete", "get")}
        let_pass(0.3, "three rounds")
        spent = {op: node.metric("mainstem_tier_requests_total", op=op) - count for op, count in before.items()}
        return spent.pop("get") < 10 and not any(spent.values())

    until(costs_only_health_checks, "rounds with one request each", LIMIT_S)
    alter(node, "small", DROP_ALL)
    tier.wait_dropped(node, "small", 250)
    assert consume(node, "small", 300) == numbered(300)


@pytest.mark.parametrize("fault", ["missing", "truncated"])
def test_a_lost_pack_is_uploaded_again_before_its_segments_are_dropped(node, store, fault):
    objects = filled(node, store, fault)
    damaged, pack = node.metric("mainstem_tier_damaged_total"), objects.keys(".pack")[0]
    if fault == "missing":
        store.delete(pack)
    else:
        store.put(pack, store.get(pack)[:-1])
    alter(node, fault, DROP_ALL)
    tier.wait_only_active(node, fault)
    assert consume(node, fault, 100) == numbered(100)
    assert node.metric("mainstem_tier_damaged_total") > damaged
    objects.wait_gone(pack)


def test_a_manifest_that_is_corrupted_under_its_leader_is_replaced(node, store):
    objects = filled(node, store, "rewritten", config=tier.TOPIC)
    tier.wait_only_active(node, "rewritten")
    manifest, packs = objects.wait_one_manifest(), objects.keys(".pack")
    store.put(manifest, b"corrupt")
    objects.wait_one_manifest(seq_of(manifest))
    assert objects.keys(".pack") == packs
    assert consume(node, "rewritten", 100) == numbered(100)


def test_corrupt_manifests_and_a_store_that_is_ahead_stop_only_their_partitions(node, store):
    ahead, local = filled(node, store, "ahead"), filled(node, store, "all-local")
    put_back, given_up = (filled(node, store, topic, config=tier.TOPIC) for topic in ("put-back", "given-up"))
    for topic in ("put-back", "given-up"):
        tier.wait_only_active(node, topic)
    manifests = {objects: objects.wait_one_manifest() for objects in (ahead, local, put_back, given_up)}
    node.stop()
    intact = store.get(manifests[put_back])
    for objects in (local, put_back, given_up):
        store.put(manifests[objects], b"corrupt")
    future = ahead.key(seq_of(manifests[ahead]) + 2, "manifest")
    orphans = {objects: objects.key(1, "pack") for objects in (ahead, put_back)}
    for key in (future, *orphans.values()):
        store.put(key, b"planted")
    before = {objects: objects.keys() for objects in (ahead, put_back, given_up)}
    node.start()
    # Only now: a full active segment may have been rolled and dropped before the stop.
    rows = {topic: tier.status(node, topic)[0] for topic in ("put-back", "given-up")}
    alter(node, "ahead", DROP_ALL)
    for topic in ("ahead", "put-back", "given-up"):
        produce(node, topic, numbered(50, 100))
    assert "the store has objects of commit" in tier.wait_degraded(node, "ahead-0")
    assert manifests[put_back] in tier.wait_degraded(node, "put-back-0")
    tier.wait_degraded(node, "given-up-0")

    # Brokers have all of this one, so it is uploaded again.
    local.wait_one_manifest(seq_of(manifests[local]))
    alter(node, "all-local", DROP_ALL)
    tier.wait_only_active(node, "all-local")
    assert consume(node, "all-local", 100) == numbered(100)
    assert {objects: objects.keys() for objects in before} == before
    assert tier.status(node, "ahead")[0].local_start == 0
    assert tier.status(node, "put-back")[0].local_start == rows["put-back"].local_start

    store.delete(future)
    store.put(manifests[put_back], intact)
    start = rows["given-up"].local_start
    delete_records(node, "given-up", start)
    for topic, first in (("ahead", 0), ("put-back", 0), ("given-up", start)):
        tier.wait_dropped(node, topic, 110)
        assert consume(node, topic, 150 - first, first) == numbered(150 - first, first)
    for objects, orphan in orphans.items():
        objects.wait_gone(orphan)
    given_up.wait_gone(*before[given_up])
    wait_healthy(node)


@pytest.mark.long
def test_more_than_256_segments_make_a_page_which_retention_trims(own):
    node, store = own({})
    values = []
    create_topic(node, "paged")
    objects = Objects(node, store, "paged")
    while not objects.keys(".page"):
        # A segment may take more than one batch before it is rolled.
        assert len(values) < 3000, "no page"
        values += numbered(100, len(values), size=17_000)
        produce(node, "paged", values[-100:], **{"max.in.flight": 1})
        tier.wait_only_active(node, "paged")
    node.restart()
    assert consume(node, "paged", len(values)) == values

    page = objects.keys(".page")[0]
    for kept in (len(values) - 100, 5):
        alter(node, "paged", {"retention.bytes": str(kept * 17_000)})
        least = len(values) - kept - 4
        row = tier.wait_status(node, "paged", lambda row, least=least: row.log_start >= least, "is trimmed")
        assert row.log_start <= len(values) - kept + 1
        assert consume(node, "paged", len(values) - row.log_start, row.log_start) == values[row.log_start :]
        assert kept == 5 or page in objects.keys()
    objects.wait_gone(page)
    until(lambda: is_sound(store), lambda: f"no damage and no orphan: {objects.keys()}", LIMIT_S, every_s=0.2)


@pytest.mark.long
def test_kills_during_uploads_lose_nothing_and_leave_no_orphan(own):
    node, store = own({COPY_RATE: "1000000", "mainstem.tier.pack.bytes": "50000"})
    create_topic(node, "killed")
    objects = Objects(node, store, "killed")
    for cycle, extension in enumerate((".tmp", ".pack", ".manifest", ".tmp")):
        produce(node, "killed", numbered(300, cycle * 300))
        known = set(objects.keys())

        def has_progressed(known=known, extension=extension):
            is_done = tier.status(node, "killed")[0].pending_bytes == 0
            return is_done or set(objects.keys(extension)) - known

        until(has_progressed, f"a new {extension}", LIMIT_S, every_s=0)
        node.kill()
        node.start()
    tier.wait_only_active(node, "killed")
    assert consume(node, "killed", 1200) == numbered(1200)
    until(lambda: is_sound(store), lambda: f"no damage and no orphan: {objects.keys()}", LIMIT_S, every_s=0.2)
    assert objects.keys(".tmp") == []


@pytest.mark.long
def test_a_leader_with_a_corrupt_segment_uploads_it_once_it_is_repaired(three):
    cluster, store = three
    cluster.create_topic("rotten", 1, config={**KEPT_TOPIC, "remote.log.copy.disable": "true"})
    cluster.wait_whole("rotten")
    produce(cluster, "rotten", numbered(100))
    leader = cluster.nodes[cluster.topic("rotten")[0].leader]
    tier.wait_status(leader, "rotten", lambda row: row.segments > 1, "has a sealed segment")
    topic_id = Objects(cluster, store, "rotten").prefix.split("/")[1]
    first = min(path for path in leader.data_dir.rglob("*.log") if topic_id in str(path))
    with first.open("r+b") as file:
        file.seek(5000)
        file.write(b"bit rot")
    alter(cluster, "rotten", {"remote.log.copy.disable": "false", **DROP_ALL})
    tier.wait_only_active(leader, "rotten")
    assert consume(cluster, "rotten", 100) == numbered(100)
    assert 'reason="upload segments"' in leader.log_path.read_text()


@pytest.mark.long
@pytest.mark.timeout(400)
def test_an_uploader_that_wakes_after_a_failover_harms_nothing(three):
    cluster, store = three
    cluster.create_topic("moved", 1, config=tier.TOPIC)
    cluster.wait_whole("moved")
    leader = cluster.nodes[cluster.topic("moved")[0].leader]
    other = next(node for node in cluster.nodes.values() if node is not leader)
    produce(cluster, "moved", numbered(600))
    tier.wait_tiered(leader, "moved")
    leader.pause()
    tier.wait_dropped(other, "moved", 600)
    leader.resume()
    cluster.wait_whole("moved")
    produce(cluster, "moved", numbered(100, 600))
    tier.wait_dropped(leader, "moved", 650)
    until(lambda: is_sound(store), "no damage and no orphan", LIMIT_S, every_s=0.2)
    assert consume(cluster, "moved", 700) == numbered(700)
    assert [node.metric("mainstem_tier_damaged_total") for node in cluster.nodes.values()] == [0, 0, 0]
