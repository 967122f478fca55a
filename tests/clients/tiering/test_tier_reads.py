"""Kafka clients read what only the object store has: on one node, on three, and through a gateway."""

import random
import time
from contextlib import suppress

import pytest
from confluent_kafka import KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient

from differential import batches
from harness import kafka_clients, tier, transactional
from harness.gateways import Gateways
from harness.kafka_connection import KafkaConnection
from harness.records import Record
from harness.wait import until

MIB = 1 << 20
CACHE_BYTES = 4 * MIB
SMALL_CACHE = {"mainstem.tier.cache.bytes": str(CACHE_BYTES)}
LARGE_SEGMENTS = {**tier.TOPIC, "segment.bytes": str(4 * MIB), "max.message.bytes": str(4 * MIB)}
LARGE_BATCHES = {"batch.size": 100_000, "message.max.bytes": 4 * MIB}
OUT_OF_RANGE, NOT_LEADER, STORAGE_ERROR = 1, 6, 56
EARLIEST, MAX_TIMESTAMP, EARLIEST_LOCAL, LATEST_TIERED = -2, -3, -4, -5


@pytest.fixture(scope="module")
def store(make_store):
    return make_store("tier-reads")


@pytest.fixture(scope="module")
def node(make_broker, store):
    made = make_broker("tier-reads", store.settings(SMALL_CACHE), restartable=True)
    tier.wait_up(made)
    yield made
    made.stop()


@pytest.fixture(scope="module")
def cluster(request, make_cluster, make_store):
    made = make_cluster("tier-reads-cluster", 3, make_store("tier-reads-cluster").settings())
    yield made
    made.stop()
    request.session.clusters.remove(made)


@pytest.fixture(params=["node", "cluster"])
def site(request):
    return request.getfixturevalue(request.param)


def leader(site, topic):
    if not hasattr(site, "nodes"):
        return site

    def named():
        with suppress(KafkaException, KeyError):
            return site.nodes[site.topic(topic)[0].leader]
        return None

    return until(named, f"{topic} has a leader", tier.LIMIT_S)


def fetch_all(node, positions, max_bytes=50 * MIB):
    """One Fetch for partition 0 of each topic, from its position on."""
    topics = [
        {"topic": topic, "partitions": [{"partition": 0, "fetch_offset": offset, "partition_max_bytes": MIB}]}
        for topic, offset in positions.items()
    ]
    with KafkaConnection(node.ports["kafka"]) as connection:
        response = connection.call("Fetch v12", topics=topics, max_bytes=max_bytes, min_bytes=1, max_wait_ms=10)
    return {topic["topic"]: topic["partitions"][0] for topic in response["responses"]}


def fetch(node, topic, offset):
    """The first answer that does not ask for a retry."""

    def answer():
        found = fetch_all(node, {topic: offset})[topic]
        return (found["records"] or found["error_code"] not in (0, NOT_LEADER)) and found

    return until(answer, f"an answer for offset {offset} of {topic}", tier.LIMIT_S)


def list_offset(node, topic, timestamp):
    topics = [{"name": topic, "partitions": [{"partition_index": 0, "timestamp": timestamp}]}]
    with KafkaConnection(node.ports["kafka"]) as connection:
        return connection.call("ListOffsets v9", replica_id=-1, topics=topics)["topics"][0]["partitions"][0]


def found_offset(node, topic, timestamp):
    """Offset, timestamp and leader epoch. The epoch is missing while the store is slow."""

    def answer():
        found = list_offset(node, topic, timestamp)
        assert found["error_code"] in (0, NOT_LEADER), found
        is_complete = not found["error_code"] and (found["offset"] < 0 or found["leader_epoch"] >= 0)
        return is_complete and (found["offset"], found["timestamp"], found["leader_epoch"])

    return until(answer, f"the offset of {topic} at {timestamp}", tier.LIMIT_S)


def epoch_at(node, topic, offset):
    return batches.read(fetch(node, topic, offset)["records"])[0]["leader_epoch"]


def at_rest(node, topic, look):
    """The status, and the result of `look()` while that did not change: one more segment may be rolled."""
    while True:
        (status,) = tier.status(node, topic)
        found = look()
        if tier.status(node, topic) == [status]:
            return status, found


def fill(site, topic, values, config=tier.TOPIC, **settings):
    """Creates a topic with these values, of which only the active segment stays local. Returns its status."""
    tier.create_topic(site, topic, config=config)
    tier.produce(site, topic, values, **settings)
    return tier.wait_only_active(leader(site, topic), topic)


def objects_of(store, before, suffix):
    """The keys of the one topic that was created after the listing `before`, oldest first."""
    known = {key.split("/")[1] for key in before if "/" in key}
    return [key for key in store.objects("topics/") if key.split("/")[1] not in known and key.endswith(suffix)]


def flip(store, key, position):
    data = bytearray(store.get(key))
    data[position] ^= 1
    store.put(key, bytes(data))


def delete_records(site, topic, before):
    admin = AdminClient({**site.librdkafka(), "log_level": 0})
    for future in admin.delete_records([TopicPartition(topic, 0, before)], request_timeout=tier.LIMIT_S).values():
        future.result()


# === records ===


@pytest.mark.parametrize(
    "kind", [kafka_clients.Confluent, pytest.param(kafka_clients.Java, marks=pytest.mark.long)], ids=lambda it: it.name
)
def test_client_reads_everything_from_the_start(site, kind, tmp_path):
    """Batches span chunks, and one is longer than two of them."""
    topic, rng = f"all-{kind.name}", random.Random(1)
    values = [rng.randbytes(size) for size in [30_000] * 100 + [2_500_000, 1] + [30_000] * 120]
    assert fill(site, topic, values, LARGE_SEGMENTS, **LARGE_BATCHES).local_start > 101
    client = kind(site, tmp_path)
    try:
        records = client.consume([topic])[topic]
    finally:
        client.close()
    assert [record.offset for record in records] == list(range(len(values)))
    assert all(record.value == value for record, value in zip(records, values, strict=True))


def write_transactions(site, topic):
    """The abort marker is many segments after the first aborted record. Returns all, and what is committed."""
    tier.create_topic(site, topic)
    aborting, committing = (transactional.Librdkafka(site.bootstrap, f"{topic}-{name}") for name in "ac")
    written = [(0, f"{number} ".ljust(6000)) for number in range(18)]
    aborting.write(topic, written[:1])
    for number in range(1, 17, 2):
        committing.write(topic, written[number : number + 1])
        committing.commit()
        aborting.send(topic, written[number + 1 : number + 2])
    aborting.abort()
    aborting.write(topic, written[17:])
    aborting.commit()
    transactional.expect(site.bootstrap, topic, 1, written[1::2])
    rest = [(0, value.decode()) for value in tier.numbered(40)]
    tier.produce(site, topic, [value.encode() for _, value in rest])
    tier.wait_dropped(leader(site, topic), topic, 28)
    return written + rest, written[1::2] + rest


@pytest.mark.parametrize("site", ["node", pytest.param("cluster", marks=pytest.mark.long)], indirect=True)
def test_read_committed_skips_a_transaction_that_is_aborted_in_a_later_segment(site):
    written, committed = write_transactions(site, "aborted")
    assert transactional.read(site.bootstrap, "aborted", 1) == committed
    assert transactional.read(site.bootstrap, "aborted", 1, "read_uncommitted") == written


@pytest.mark.long
def test_gateway_reads_the_store_itself(cluster):
    written, committed = write_transactions(cluster, "relayed")
    broker = leader(cluster, "relayed")
    with Gateways(cluster) as gateways:
        gateway = gateways.add()
        assert transactional.read(gateways.bootstrap, "relayed", 1) == committed
        assert transactional.read(gateways.bootstrap, "relayed", 1, "read_uncommitted") == written
        assert gateway.metric("mainstem_tier_cache_bytes") > 0
        assert found_offset(gateway, "relayed", EARLIEST) == found_offset(broker, "relayed", EARLIEST)


def test_cache_stays_within_its_bound_and_is_emptied_at_start(node):
    values = tier.numbered(130, size=100_000)
    fill(node, "bounded", values, LARGE_SEGMENTS, **LARGE_BATCHES)
    cache = node.data_dir / "tier-cache"

    def size():
        """Of the files that are there both before and after: the writer goes on meanwhile."""
        sizes = {}
        for path in cache.iterdir():
            with suppress(FileNotFoundError):
                sizes[path] = path.stat().st_size
        return sum(size for path, size in sizes.items() if path.exists())

    for start in range(0, 130, 26):
        assert tier.consume(node, "bounded", 26, start) == values[start : start + 26]
        assert size() <= CACHE_BYTES
        assert 0 < node.metric("mainstem_tier_cache_bytes") <= CACHE_BYTES
    until(size, "the cache has files")
    node.stop()
    node.verify()
    node.start()
    until(lambda: not any(cache.iterdir()), "the cache is empty")
    assert tier.consume(node, "bounded", 130) == values


# === offsets ===


def test_offsets_by_time_and_at_the_ends(site, tmp_path):
    tier.create_topic(site, "times")
    at = leader(site, "times")
    assert found_offset(at, "times", LATEST_TIERED) == (-1, -1, -1)
    now = int(time.time() * 1000)
    times = [now + 10 * number for number in range(20)]
    times[5] = now + 5000
    client = kafka_clients.Confluent(site, tmp_path)
    for pair in zip(times[::2], times[1::2], strict=True):
        client.produce("times", [Record(None, bytes(3500), (), timestamp) for timestamp in pair])
    assert tier.wait_only_active(at, "times").local_start > 9

    def expect(timestamp, offset, record_time=-1):
        assert found_offset(at, "times", timestamp) == (offset, record_time, epoch_at(at, "times", offset))

    expect(EARLIEST, 0)
    ends = (EARLIEST_LOCAL, LATEST_TIERED)
    status, (local, tiered) = at_rest(at, "times", lambda: [found_offset(at, "times", end) for end in ends])
    assert tiered == (status.tier_end - 1, -1, epoch_at(at, "times", status.tier_end - 1))
    assert local[:2] == (status.local_start, -1) and local[2] > epoch_at(at, "times", status.local_start - 1)
    expect(MAX_TIMESTAMP, 5, times[5])
    expect(0, 0, times[0])
    expect(times[2] + 1, 3, times[3])
    expect(times[9], 5, times[5])
    assert found_offset(at, "times", times[5] + 1) == (-1, -1, -1)
    # The log start moves into a tiered segment, past the highest timestamp.
    delete_records(site, "times", 7)
    expect(EARLIEST, 7)
    expect(0, 7, times[7])
    expect(times[9], 9, times[9])
    expect(MAX_TIMESTAMP, 19, times[19])
    assert fetch(at, "times", 7)["log_start_offset"] == 7


@pytest.mark.long
def test_kafka_get_offsets_shows_the_local_start_and_the_tier_end(node, tmp_path):
    fill(node, "shown", tier.numbered(60))
    tools = kafka_clients.Tools(node, tmp_path)

    def show():
        arguments = ("org.apache.kafka.tools.GetOffsetShell", "--topic", "shown", "--time")
        return [tools.run(*arguments, name).text.strip() for name in ("earliest", "earliest-local", "latest-tiered")]

    try:
        status, shown = at_rest(node, "shown", show)
    finally:
        tools.close()
    assert shown == [f"shown:0:{offset}" for offset in (0, status.local_start, status.tier_end - 1)]


# === faults ===


def test_corrupt_local_segment_is_read_from_the_store(node):
    tier.create_topic(node, "kept", config=tier.KEPT_TOPIC)
    values = tier.numbered(60, first=777_000)
    tier.produce(node, "kept", values)
    tier.wait_tiered(node, "kept", 30)
    node.stop()
    first = node.data_dir.glob(f"log/partitions/*/0/{0:020}-*.log")
    (path,) = (path for path in first if values[0] in path.read_bytes())
    intact = path.read_bytes()
    path.write_bytes(intact.replace(values[0], bytes(len(values[0]))))
    node.start()
    assert fetch(node, "kept", 0)["error_code"] == 0
    assert tier.consume(node, "kept", 60) == values
    assert found_offset(node, "kept", 0)[0] == 0
    # Another test verifies this directory.
    path.write_bytes(intact)


def test_corrupt_chunk_fails_its_offsets_and_the_rest_serves(node, store):
    before, damaged = store.objects(), node.metric("mainstem_tier_damaged_total")
    values = tier.numbered(50, size=100_000)
    fill(node, "corrupt", values, LARGE_SEGMENTS, **LARGE_BATCHES)
    pack = objects_of(store, before, ".pack")[0]
    flip(store, pack, 3 * MIB // 2)
    # The second chunk has part of records 10 and 20, and all between them.
    assert [fetch(node, "corrupt", offset)["error_code"] for offset in (9, 10, 20, 21)] == [0, 56, 56, 0]
    assert tier.consume(node, "corrupt", 29, start=21) == values[21:]
    assert node.metric("mainstem_tier_damaged_total") > damaged
    assert pack in node.log_path.read_text()


def test_missing_pack_fails_its_offsets_until_it_is_back(node, store):
    before, damaged = store.objects(), node.metric("mainstem_tier_damaged_total")
    values = tier.numbered(120)
    fill(node, "missing", values[:40])
    tier.produce(node, "missing", values[40:])
    tier.wait_dropped(node, "missing", 80)
    pack = objects_of(store, before, ".pack")[0]
    data = store.get(pack)
    store.delete(pack)
    codes = [fetch(node, "missing", offset)["error_code"] for offset in range(0, 80, 5)]
    lost = codes.count(STORAGE_ERROR)
    assert 0 < lost <= 8 and codes == [STORAGE_ERROR] * lost + [0] * (16 - lost)
    assert node.metric("mainstem_tier_damaged_total") > damaged
    assert pack in node.log_path.read_text()
    store.put(pack, data)
    assert tier.consume(node, "missing", 120) == values


@pytest.mark.long
def test_corrupt_manifest_fails_what_only_it_names(node, store):
    before = store.objects()
    fill(node, "unlisted", tier.numbered(60))
    # The leader must have no copy in memory. Readers wait 10 s for one.
    node.stop()
    manifests = objects_of(store, before, ".manifest")
    for manifest in manifests:
        flip(store, manifest, 100)
    node.start()
    tier.produce(node, "unlisted", [b"local"])
    (status,) = tier.status(node, "unlisted")
    assert fetch(node, "unlisted", 0)["error_code"] == STORAGE_ERROR
    assert fetch(node, "unlisted", status.local_start - 1)["error_code"] == STORAGE_ERROR
    assert list_offset(node, "unlisted", 0)["error_code"] == STORAGE_ERROR
    assert list_offset(node, "unlisted", EARLIEST)["offset"] == 0
    assert tier.consume(node, "unlisted", 1, start=60) == [b"local"]
    assert any(manifest in node.log_path.read_text() for manifest in manifests)
    for manifest in set(manifests) & set(store.objects()):
        flip(store, manifest, 100)
    until(lambda: fetch(node, "unlisted", 0)["records"], "the manifest is read again", tier.LIMIT_S, every_s=0.1)


def test_reader_that_retention_overtakes_is_out_of_range(node, store):
    before = store.objects()
    fill(node, "overtaken", tier.numbered(100))
    packs = set(objects_of(store, before, ".pack"))
    position = batches.read(fetch(node, "overtaken", 0)["records"])[-1]["base_offset"] + 1
    damaged = node.metric("mainstem_tier_damaged_total")
    delete_records(node, "overtaken", 100)
    assert fetch(node, "overtaken", position)["error_code"] == OUT_OF_RANGE
    until(lambda: not packs & set(store.objects()), "the packs are deleted", tier.LIMIT_S)
    assert fetch(node, "overtaken", 99)["error_code"] == OUT_OF_RANGE
    assert found_offset(node, "overtaken", EARLIEST)[0] == 100
    assert found_offset(node, "overtaken", LATEST_TIERED)[0] == -1
    assert node.metric("mainstem_tier_damaged_total") == damaged


def expect_only_local_reads(node, topic):
    """The tiered partition comes first, and could fill the response alone."""

    def has_local_records():
        found = fetch_all(node, {topic: 0, f"{topic}-local": 0}, max_bytes=MIB)
        assert found[topic]["error_code"] in (0, NOT_LEADER) and not found[topic]["records"]
        return found[f"{topic}-local"]["records"]

    assert has_local_records() and has_local_records()
    assert list_offset(node, topic, EARLIEST)["offset"] == 0


def fill_tiered_and_local(node, topic):
    tier.create_topic(node, f"{topic}-local", config={})
    tier.produce(node, f"{topic}-local", [b"local"])
    fill(node, topic, tier.numbered(60))


def test_store_that_is_gone_is_no_damage_and_delays_no_local_partition(node, store):
    fill_tiered_and_local(node, "gone")
    damaged = node.metric("mainstem_tier_damaged_total")
    store.stop()
    try:
        expect_only_local_reads(node, "gone")
        assert list_offset(node, "gone", 0)["error_code"] == NOT_LEADER
        # No tiered record is so new.
        assert found_offset(node, "gone", 1 << 60)[0] == -1
    finally:
        store.start()
    assert tier.consume(node, "gone", 60) == tier.numbered(60)
    assert node.metric("mainstem_tier_damaged_total") == damaged


@pytest.mark.long
def test_fetch_from_a_hanging_store_is_answered_empty(make_broker, s3_server):
    node = make_broker("tier-reads-s3", tier.S3Store(s3_server, "reads").settings())
    fill_tiered_and_local(node, "hanging")
    s3_server.pause()
    try:
        expect_only_local_reads(node, "hanging")
    finally:
        s3_server.resume()
    assert tier.consume(node, "hanging", 60) == tier.numbered(60)
    node.stop()
