"""A store that is down, hangs, rejects the keys, is emptied or belongs to another cluster."""

import asyncio
import json
import os
import ssl
import urllib.request

import pytest

from differential.batches import Record, batch
from differential.cases.shapes import position
from harness import disk, tier
from harness.admin_wire import TOPIC, Wire
from harness.broker import Broker, free_ports
from harness.kafka_connection import KafkaConnection, errors, values
from harness.relay import Relay
from harness.secured import init
from harness.wait import until

NOT_LEADER, STORAGE_ERROR = 6, 56
RECORDS = 60
GETS = "mainstem_tier_request_seconds_count"


def let_rounds_pass(node, count=3):
    """Each ends with a read of store.json."""
    wanted = node.metric(GETS, op="get") + count
    until(lambda: node.metric(GETS, op="get") >= wanted, f"{count} more checks of the store", tier.LIMIT_S)


def with_history(make_broker, name, store):
    """A node whose topic `t` has all its sealed segments only in the store."""
    node = make_broker(name, store.settings(), restartable=True)
    tier.create_topic(node, "t")
    tier.produce(node, "t", tier.numbered(RECORDS))
    tier.wait_only_active(node, "t")
    return node


def assert_serves_without_store(node, reason, rounds=3):
    """Adds RECORDS to the first RECORDS of topic `t`."""
    tier.wait_degraded(node, reason)
    assert node.metric("mainstem_tier_up") == 0
    (before,) = tier.status(node, "t")
    tier.produce(node, "t", tier.numbered(RECORDS, first=RECORDS))
    local = tier.numbered(2 * RECORDS)[before.local_start :]
    assert tier.consume(node, "t", len(local), start=before.local_start) == local
    with KafkaConnection(node.ports["kafka"]) as connection:
        fetched = connection.call("Fetch v12", max_wait_ms=10, min_bytes=1, **position("t"))
    assert errors(fetched) <= {NOT_LEADER} and not any(values(fetched, "records")), fetched
    let_rounds_pass(node, rounds)
    (after,) = tier.status(node, "t")
    assert (after.log_start, after.tier_end) == (0, before.tier_end) and after.local_start <= before.tier_end
    assert after.pending_bytes > 0
    assert node.metric("mainstem_tier_damaged_total") == 0


def assert_resumes(node):
    tier.wait_up(node)
    tier.wait_dropped(node, "t", RECORDS + 1)
    assert tier.consume(node, "t", 2 * RECORDS) == tier.numbered(2 * RECORDS)
    until(lambda: node.get("/readyz")[2] == b"ready\n", lambda: f"nothing is degraded: {node.status()}", tier.LIMIT_S)
    node.stop()


def test_a_missing_directory_is_an_outage_and_is_not_created(make_broker, make_store):
    store = make_store("unmounted")
    node = with_history(make_broker, "unmounted", store)
    node.kill()
    store.stop()
    node.start()
    assert_serves_without_store(node, "the directory does not exist")
    assert not store.root.exists()
    store.start()
    assert_resumes(node)


@pytest.mark.parametrize(
    ("marker", "reason"),
    [
        (None, "store.json is missing"),
        pytest.param(b'{"format":1,"cluster_id":"other"}', "names another cluster (other)", marks=pytest.mark.long),
    ],
    ids=["gone", "foreign"],
)
def test_without_our_marker_nothing_in_the_store_is_touched(make_broker, make_store, marker, reason):
    name = f"marker-{len(marker or b'')}"
    store = make_store(name)
    node = with_history(make_broker, name, store)
    ours = store.get("store.json")
    if marker:
        store.put("store.json", marker)
    else:
        store.delete("store.json")
    tier.wait_degraded(node, reason)
    node.stop()
    objects = store.objects()
    node.start()
    assert_serves_without_store(node, reason)
    assert store.objects() == objects
    assert reason in node.log_path.read_text()
    store.put("store.json", ours)
    assert_resumes(node)


def test_a_new_cluster_leaves_the_store_of_another_alone(make_broker, make_store):
    store = make_store("taken")
    store.put("store.json", b'{"format":1,"cluster_id":"other"}')
    node = make_broker("taken", store.settings())
    tier.create_topic(node, "t")
    tier.produce(node, "t", tier.numbered(RECORDS))
    assert "mainstem tier restore" in tier.wait_degraded(node, "names another cluster (other)")
    let_rounds_pass(node)
    assert tier.consume(node, "t", RECORDS) == tier.numbered(RECORDS)
    assert list(store.objects()) == ["store.json"] and b"other" in store.get("store.json")
    # Without a manifest, total retention does not wait for the store.
    assert Wire(node.bootstrap).replace(TOPIC, "t", {**tier.TOPIC, "retention.bytes": "1"}).code == 0
    tier.wait_status(node, "t", lambda row: row.log_start > 0, "loses its oldest records")
    node.stop()


@pytest.mark.long
def test_in_a_cluster_a_node_with_another_directory_is_down(make_cluster, end_cluster, make_store):
    store, empty = make_store("shared"), make_store("unshared")
    cluster = make_cluster("tier-health", 3, store.settings())
    tier.create_topic(cluster, "t", partitions=3)
    for partition in range(3):
        tier.produce(cluster, "t", tier.numbered(RECORDS), partition)
    for node in cluster.running():
        tier.wait_up(node)
        assert json.loads(store.get("store.json"))["cluster_id"] == node.status()["cluster_id"]
        for partition in range(3):
            tier.wait_only_active(node, "t", partition)

    def gauges_add_up():
        total = sum(row.tier_bytes for row in tier.status(cluster.nodes[1]))
        return sum(node.metric("mainstem_tier_bytes", topic="t") for node in cluster.running()) == total

    until(gauges_add_up, "each partition counts once", tier.LIMIT_S)
    node = cluster.nodes[cluster.controller()]
    node.stop()
    node.settings.update(empty.settings())
    node.start()
    tier.wait_degraded(node, "store.json is missing")
    assert len(tier.status(node, "t")) == 3
    end_cluster(cluster)
    assert empty.objects() == {}


def test_s3_that_rejects_the_keys(make_broker, s3_server):
    store = tier.S3Store(s3_server, "rejected")
    node = with_history(make_broker, "s3-rejected", store)
    node.settings["mainstem.tier.s3.secret.access.key"] = "another-dummy-secret"
    node.restart()
    assert_serves_without_store(node, "403 Forbidden (SignatureDoesNotMatch)")
    assert f'is down store="s3://{tier.BUCKET}/rejected at {s3_server.endpoint}"' in node.log_path.read_text()
    node.settings.update(store.settings())
    assert_resumes(node.restart())


@pytest.mark.long
def test_s3_that_is_down(make_broker, s3_server):
    store = tier.S3Store(s3_server, "down")
    node = with_history(make_broker, "s3-down", store)
    store.stop()
    try:
        tier.wait_degraded(node)
        assert_serves_without_store(node.restart(), "Connection refused")
    finally:
        store.start()
    assert_resumes(node)


@pytest.mark.long
def test_s3_that_hangs(make_broker, s3_server):
    node = with_history(make_broker, "s3-hanging", tier.S3Store(s3_server, "hanging"))
    s3_server.pause()
    try:
        assert_serves_without_store(node, "timed out", rounds=0)
        # With requests in flight.
        node.restart()
        assert "timed out waiting" not in node.log_path.read_text()
    finally:
        s3_server.resume()
    assert_resumes(node)


def test_a_large_pack_is_a_multipart_upload_with_keys_from_the_environment(make_broker, s3_server, monkeypatch):
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    # With these two set, no other source of credentials is asked.
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", tier.KEY_ID)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", tier.SECRET)
    # Nothing listens there, and nothing unencrypted goes to a proxy.
    monkeypatch.setenv("HTTP_PROXY", f"http://127.0.0.1:{free_ports(1)[0]}")
    monkeypatch.setattr(urllib.request, "_opener", urllib.request.build_opener(urllib.request.ProxyHandler({})))
    store = tier.S3Store(s3_server, "multipart")
    settings = {key: value for key, value in store.settings().items() if "access.key" not in key}
    node = make_broker("s3-multipart", {**settings, "mainstem.tier.s3.credentials": "environment"})
    tier.create_topic(node, "t", config={**tier.TOPIC, "segment.bytes": str(20 << 20)})
    written = tier.numbered(220, size=100_000)
    tier.produce(node, "t", written)
    tier.wait_only_active(node, "t")
    assert max(store.objects().values()) > 16 << 20
    assert node.metric("mainstem_tier_requests_total", op="put_part", result="ok") == 1
    assert node.metric("mainstem_tier_uploaded_bytes_total") >= sum(store.objects().values())
    assert b"<Upload>" not in s3_server.request("GET", "?uploads=")
    assert tier.consume(node, "t", len(written)) == written
    node.stop()


class TlsRelay(Relay):
    def __init__(self, target, keystore):
        self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.context.load_cert_chain(keystore)
        super().__init__(*free_ports(1), target)

    async def _listen(self):
        self.server = await asyncio.start_server(self._accept, "127.0.0.1", self.port, ssl=self.context)


@pytest.mark.long
def test_s3_over_tls_needs_a_trusted_certificate(request, make_broker, s3_server, monkeypatch, tmp_path):
    for name in ("ours", "other"):
        assert init(tmp_path / name).returncode == 0
    relay = TlsRelay(("127.0.0.1", s3_server.port), tmp_path / "ours" / "node.pem")
    request.addfinalizer(relay.close)
    store = tier.S3Store(s3_server, "tls")
    monkeypatch.setenv("NO_PROXY", "127.0.0.1")
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "other" / "ca.pem"))
    node = make_broker("s3-tls", store.settings({"mainstem.tier.s3.endpoint": f"https://127.0.0.1:{relay.port}"}), True)
    tier.wait_degraded(node, "certificate")
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ours" / "ca.pem"))
    tier.wait_up(node.restart())
    assert list(store.objects()) == ["store.json"]
    node.stop()


@pytest.mark.long
def test_a_disk_that_fills_in_an_outage_rejects_appends_and_drops_nothing(request, make_store):
    if why := disk.unavailable():
        pytest.skip(why)
    store = make_store("filled")
    low = 32 << 20
    node = Broker(request.session.directory / "filled", store.settings({"mainstem.low.space.bytes": str(low)}))
    request.session.brokers.append(node)
    small = disk.Disk(node.directory, size=512 << 20)
    request.addfinalizer(small.close)
    request.addfinalizer(node.kill)
    node.data_dir = small.root / "data"
    node.settings.update({"mainstem.journal.bytes": "0", "mainstem.tier.cache.bytes": str(4 << 20)})
    tier.wait_up(node.start())
    store.stop()
    tier.wait_degraded(node)
    tier.create_topic(node, "t", config={**tier.TOPIC, "segment.bytes": str(1 << 20), "retention.ms": "-1"})
    space = os.statvfs(small.root)
    with open(small.root / "ballast", "wb") as ballast:
        os.posix_fallocate(ballast.fileno(), 0, space.f_bavail * space.f_frsize - low - (12 << 20))
    wire, written = Wire(node.bootstrap), []

    def append():
        (value,) = tier.numbered(1, first=len(written), size=100_000)
        outcome, _ = wire.produce("t", batch(Record(value=value)))
        assert outcome.code in (0, STORAGE_ERROR), outcome
        if outcome.code == 0:
            written.append(value)
        return outcome.code

    until(lambda: append() == STORAGE_ERROR, "the disk is full", tier.LIMIT_S)
    let_rounds_pass(node, 5)
    (status,) = tier.status(node, "t")
    assert (status.log_start, status.local_start, status.tier_end) == (0, 0, 0) and status.pending_bytes > 1 << 20
    assert tier.consume(node, "t", len(written)) == written
    store.start()
    tier.wait_only_active(node, "t")
    until(lambda: append() == 0, "appends resume", tier.LIMIT_S)
    assert tier.consume(node, "t", len(written)) == written
    node.stop()
