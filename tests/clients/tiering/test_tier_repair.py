"""Bit rot in a tiered segment, on a broker, in the store or in both."""

import pytest

from differential.cases.shapes import position
from harness import tier
from harness.history import Client
from harness.kafka_connection import KafkaConnection
from harness.tier import LIMIT_S, consume, create_topic, numbered, produce
from harness.tier_objects import Objects, alter
from harness.wait import until

VALUES = numbered(60)
DROP_ALL = {"local.retention.bytes": "0"}
# The scrub of the log begins 10 s after a start, and would be the first to find what a test corrupts.
NO_LOG_SCRUB = {"mainstem.scrub.bytes.per.second": "0"}


def flipped(data, value):
    """`data` with one wrong bit in the record that has `value`."""
    changed = bytearray(data)
    changed[data.index(value) + 500] ^= 4
    return bytes(changed)


class Tiered:
    """A node whose topic `t` has VALUES in its first segment, which is both local and in the store."""

    def __init__(self, node, store):
        self.node, self.store = node, store
        create_topic(node, "t", config={**tier.KEPT_TOPIC, "segment.bytes": "1000000"})
        produce(node, "t", VALUES)
        # A restart seals the segment.
        tier.wait_tiered(node.restart(), "t", len(VALUES))
        self.objects = Objects(node, store, "t")
        (self.pack,) = self.objects.keys(".pack")
        files = node.data_dir.glob("log/partitions/*/*/*.log")
        (self.file,) = (path for path in files if VALUES[0] in path.read_bytes())
        self.intact = self.file.read_bytes()

    def corrupt_file(self, offset):
        self.file.write_bytes(flipped(self.intact, VALUES[offset]))

    def corrupt_pack(self, offset):
        self.store.put(self.pack, flipped(self.store.get(self.pack), VALUES[offset]))

    def wait_rebuilt(self):
        until(lambda: self.file.read_bytes() == self.intact, "the segment is rebuilt", LIMIT_S)
        until(lambda: not self.node.status()["degraded"], lambda: f"not degraded: {self.node.status()}", LIMIT_S)

    def assert_only_the_store_serves_all(self):
        alter(self.node, "t", DROP_ALL)
        tier.wait_dropped(self.node, "t", len(VALUES))
        assert consume(self.node.restart(), "t", len(VALUES)) == VALUES


@pytest.fixture
def start(request, make_broker, make_store):
    nodes = []

    def make(more=None):
        name = request.node.name[5:45]
        store = make_store(name)
        nodes.append(make_broker(name, store.settings(NO_LOG_SCRUB | (more or {})), restartable=True))
        return Tiered(nodes[-1], store)

    yield make
    for node in nodes:
        node.stop()


def fetch_first(node):
    """Has the node read offset 0, whatever comes of it."""
    with KafkaConnection(node.ports["kafka"]) as connection:
        connection.call("Fetch v12", max_wait_ms=10, min_bytes=1, **position("t"))


def wait_found_corrupt(node):
    def is_found():
        fetch_first(node)
        return node.metric("mainstem_repair_segments_copied_total") or "corrupt record" in node.log_path.read_text()

    until(is_found, "the node finds the corrupt batch", LIMIT_S)


def replay(node, last):
    """What an MQTT client gets of `t` before `last`. Unlike a Kafka consumer, it skips what counts as lost."""
    client = Client(node)
    try:
        assert client.subscribe("$replay/earliest/t/#") == [1]
        return client.payloads_until(last)
    finally:
        client.close()


def test_a_corrupt_segment_is_served_while_the_store_is_down_and_then_rebuilt(start):
    it = start()
    it.node.stop()
    it.corrupt_file(0)
    it.store.stop()
    wait_found_corrupt(it.node.start())
    until(lambda: it.node.metric("mainstem_repair_failures_total"), "repair has tried", LIMIT_S)
    assert consume(it.node, "t", 40, start=20) == VALUES[20:]
    it.store.start()
    it.wait_rebuilt()
    assert consume(it.node, "t", len(VALUES)) == VALUES


def test_a_corrupt_segment_and_its_corrupt_pack_repair_each_other(start):
    it = start()
    it.node.stop()
    it.corrupt_file(0)
    it.corrupt_pack(40)
    # Neither copy can serve the first batch, because a pack is checked by the MiB.
    assert replay(it.node.start(), VALUES[-1]) == VALUES[:-1]
    it.wait_rebuilt()
    it.assert_only_the_store_serves_all()


def test_only_a_batch_that_is_corrupt_in_every_copy_is_skipped(make_cluster, end_cluster, make_store):
    store = make_store("corrupt-everywhere")
    cluster = make_cluster("corrupt-everywhere", 3, store.settings(NO_LOG_SCRUB | {"mainstem.tail.cache.bytes": "0"}))
    cluster.create_topic("t", 1, 3, tier.KEPT_TOPIC)
    cluster.wait_whole("t")
    produce(cluster, "t", VALUES, **{"batch.num.messages": 2, "linger.ms": 100})
    nodes = cluster.brokers()
    tier.wait_tiered(nodes[0], "t", 10)
    pack = next(key for key in Objects(cluster, store, "t").keys(".pack") if VALUES[0] in store.get(key))
    store.put(pack, flipped(store.get(pack), VALUES[2]))
    for node in nodes:
        (file,) = node.data_dir.glob(f"log/partitions/{pack.split('/')[1]}/0/{0:020}-*.log")
        intact = file.read_bytes()
        # The first copy's damage goes on where the others are sound again.
        file.write_bytes(intact[: intact.index(VALUES[2])] if node is nodes[0] else flipped(intact, VALUES[2]))
    for node in nodes:
        received = replay(node, VALUES[-1])
        lost = [offset for offset, value in enumerate(VALUES[:-1]) if value not in received]
        assert lost in ([2], [1, 2], [2, 3]) and received == sorted(set(received))
    end_cluster(cluster)


def test_a_pack_that_was_taken_back_still_repairs_its_segment(start):
    it = start()
    it.node.stop()
    it.corrupt_file(0)
    it.corrupt_pack(40)
    # Local retention finds the corrupt pack first, and the upload that replaces it finds the corrupt segment.
    it.node.start()
    it.assert_only_the_store_serves_all()
    log = it.node.log_path.read_text()
    assert log.index("uploading segments again") < log.index("repaired segment replica")


def test_local_retention_waits_until_a_corrupt_pack_is_replaced(start):
    it = start()
    # The pack counts as verified until the uploader's next pass, which also deletes the former manifest.
    it.objects.wait_one_manifest()
    it.corrupt_pack(40)
    it.assert_only_the_store_serves_all()
    it.objects.wait_gone(it.pack)


def test_the_scrub_finds_a_corrupt_pack_that_nobody_reads(start):
    it = start({"mainstem.tier.scrub.interval.ms": "500"})
    until(lambda: it.node.metric("mainstem_tier_scrub_bytes_total"), "the scrub has run", LIMIT_S)
    assert it.node.metric("mainstem_tier_damaged_total") == 0
    it.corrupt_pack(40)
    it.objects.wait_gone(it.pack)
    assert it.node.metric("mainstem_tier_damaged_total") > 0 and it.pack in it.node.log_path.read_text()
    it.assert_only_the_store_serves_all()


def test_the_scrub_goes_on_behind_a_pack_that_the_store_does_not_serve(start):
    it = start({"mainstem.tier.scrub.interval.ms": "500", "mainstem.tier.sweep.interval.ms": "3600000"})
    produce(it.node, "t", numbered(60, 60))
    tier.wait_tiered(it.node.restart(), "t", 120)
    # Opening a link to itself fails, which is neither a missing object nor a corrupt one.
    link = it.store.root.with_name(it.store.root.name + "-link")
    link.symlink_to(it.store.root / it.pack)
    link.replace(it.store.root / it.pack)
    until(lambda: "skipping until the next pass" in it.node.log_path.read_text(), "the scrub gives up", LIMIT_S)
    before = it.node.metric("mainstem_tier_scrub_bytes_total")
    until(lambda: it.node.metric("mainstem_tier_scrub_bytes_total") > before, "it reads the other pack", LIMIT_S)
