"""A second cluster on the store of one that may still run."""

import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from harness import tier
from harness.tier import LIMIT_S, consume, create_topic, numbered, produce
from harness.tier_objects import Objects, seq_of
from harness.wait import until


@pytest.fixture
def owned(request, make_broker, make_store):
    """A store, its idle owner, the end of what only the store has, and a function that starts a second cluster."""
    name = request.node.name[5:45]
    store = make_store(name)
    nodes = [make_broker(name, store.settings())]
    create_topic(nodes[0], "t")
    produce(nodes[0], "t", numbered(60))

    def start_second():
        nodes.append(make_broker(f"{name}-second", store.settings()))
        return nodes[-1]

    yield store, nodes[0], tier.wait_only_active(nodes[0], "t").tier_end, start_second
    for node in nodes:
        node.stop()


def assert_rejected(done):
    assert done.returncode == 1, done.stdout + done.stderr
    assert "still running" in done.stderr and "--force" in done.stderr


def test_a_restore_spares_a_running_owner_unless_it_is_forced(owned):
    store, owner, end, start_second = owned
    marker, second = store.get("store.json"), start_second()
    assert_rejected(tier.command(second, "restore"))
    assert store.get("store.json") == marker and "restore.json" not in store.objects()
    assert tier.status(second) == [] and owner.status()["degraded"] == []
    assert consume(owner, "t", 60) == numbered(60)
    assert "rejecting its restore" in owner.log_path.read_text()

    assert tier.command(second, "restore", "--force").returncode == 0
    tier.wait_degraded(owner, "names another cluster")
    assert consume(second, "t", end) == numbered(end)


def test_a_store_without_its_marker_is_neither_claimed_nor_taken_from_its_owner(owned):
    store, owner, _, start_second = owned
    store.delete("store.json")
    tier.wait_degraded(owner, "store.json is missing")
    second = start_second()
    tier.wait_degraded(second, "has topics of another cluster")
    assert_rejected(tier.command(second, "restore"))
    assert tier.command(owner, "restore").stdout.startswith("present topic=t")
    assert consume(owner, "t", 60) == numbered(60)


class BucketBehindDeleteMarkers(BaseHTTPRequestHandler):
    """A bucket without store.json. Its listing shows another cluster's pack only on the second page."""

    def do_GET(self):
        if "list-type" not in self.path:
            self.answer(404, "<Error><Code>NoSuchKey</Code></Error>")
            return

        if "continuation-token" in self.path:
            key = f"topics/{uuid.uuid4()}/0/{1:020}-{uuid.uuid4()}.pack"
            fields = f"<Key>{key}</Key><Size>1</Size><LastModified>2020-01-01T00:00:00Z</LastModified>"
            page = f"<Contents>{fields}</Contents>"
        else:
            page = "<IsTruncated>true</IsTruncated><NextContinuationToken>next</NextContinuationToken>"
        self.answer(200, f"<ListBucketResult>{page}</ListBucketResult>")

    def do_PUT(self):
        self.server.written.append(self.path)
        self.answer(403, "<Error><Code>AccessDenied</Code></Error>")

    def answer(self, status, body):
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(body.encode())


def test_a_store_is_not_claimed_if_the_first_page_of_its_listing_is_empty(make_broker):
    with ThreadingHTTPServer(("127.0.0.1", 0), BucketBehindDeleteMarkers) as bucket:
        bucket.written = []
        threading.Thread(target=bucket.serve_forever, daemon=True).start()
        settings = {
            "mainstem.tier.url": f"s3://{tier.BUCKET}",
            "mainstem.tier.s3.endpoint": f"http://127.0.0.1:{bucket.server_port}",
            "mainstem.tier.s3.access.key.id": tier.KEY_ID,
            "mainstem.tier.s3.secret.access.key": tier.SECRET,
        }
        node = make_broker("empty-page", tier.QUICK | settings)

        def is_decided():
            return bucket.written or "has topics of another cluster" in str(node.status()["degraded"])

        until(is_decided, "the node has listed the store", LIMIT_S)
        node.stop()
        bucket.shutdown()

    assert bucket.written == []


@pytest.mark.long
def test_a_restore_proceeds_only_once_the_store_is_quiet(owned):
    store, owner, end, start_second = owned
    objects = Objects(owner, store, "t")
    owner.stop()
    second = start_second()
    with ThreadPoolExecutor() as pool:
        restoring = pool.submit(tier.command, second, "restore")
        until(lambda: "restore.json" in store.objects(), "the restore watches", LIMIT_S)
        # As an owner of release 0.2.0 does, which answers no probe.
        store.put(objects.key(seq_of(objects.keys()[-1]) + 1, "pack"), b"planted")
        assert_rejected(restoring.result())

    done = tier.command(second, "restore")
    assert done.returncode == 0, done.stderr
    assert consume(second, "t", end) == numbered(end)
    until(lambda: "restore.json" not in store.objects(), "the probe is deleted", LIMIT_S)
