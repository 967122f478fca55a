"""What an operator's mistakes and a crash's leftovers do to the last copy of tiered records."""

import socket
import socketserver
import threading
from contextlib import contextmanager, suppress

import pytest
from confluent_kafka.admin import ConfigResource

from harness import tier
from harness.tier import LIMIT_S, consume, create_topic, numbered, produce
from harness.tier_objects import Objects, admin_of, alter, delete_records, delete_topic, seq_of
from harness.wait import until


def restore(node):
    done = tier.command(node, "restore", "--force")
    assert done.returncode == 0, done.stdout + done.stderr
    return done


@contextmanager
def proxy_with_hook(server, text, hook):
    """The endpoint of a proxy to `server`, which calls `hook` before it forwards a request that begins with `text`."""

    def forward(source, target):
        with suppress(OSError):
            while data := source.recv(1 << 16):
                if data.startswith(text):
                    hook()
                target.sendall(data)
            target.shutdown(socket.SHUT_WR)

    class Handler(socketserver.BaseRequestHandler):
        def handle(self):
            with socket.create_connection(("127.0.0.1", server.port)) as far:
                threading.Thread(target=forward, args=(self.request, far), daemon=True).start()
                forward(far, self.request)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as proxy:
        proxy.daemon_threads = True
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{proxy.server_address[1]}"
        finally:
            proxy.shutdown()


def test_a_restore_keeps_the_retention_that_came_from_the_old_defaults(make_broker, make_store):
    store = make_store("defaults")
    old = make_broker("defaults-old", store.settings({"log.retention.ms": "-1"}))
    create_topic(old, "t")
    produce(old, "t", numbered(60))
    end = tier.wait_only_active(old, "t").tier_end
    old.stop()
    new = make_broker("defaults-new", store.settings({"log.retention.ms": "1", "log.retention.bytes": "1"}))
    warnings = restore(new).stderr
    admin, resource = admin_of(new), ConfigResource(ConfigResource.Type.TOPIC, "t")
    configs = admin.describe_configs([resource])[resource].result(LIMIT_S)
    for name in ("retention.ms", "retention.bytes"):
        assert configs[name].value == "-1" and f"set {name}=-1" in warnings
    assert consume(new, "t", end) == numbered(end)
    new.stop()


@pytest.mark.long
def test_a_restore_has_all_that_a_running_old_cluster_has_dropped(make_broker, s3_server):
    store = tier.S3Store(s3_server, "running")
    old = make_broker("running-old", store.settings())
    create_topic(old, "t")
    produce(old, "t", numbered(60))
    tier.wait_only_active(old, "t")

    def drop_more():
        produce(old, "t", numbered(60, 60))
        tier.wait_dropped(old, "t", 61)

    with proxy_with_hook(s3_server, f"PUT /{tier.BUCKET}/running/store.json".encode(), drop_more) as endpoint:
        new = make_broker("running-new", store.settings({"mainstem.tier.s3.endpoint": endpoint}))
        restore(new)
        tier.wait_degraded(old, "names another cluster")
        dropped = tier.status(old, "t")[0].local_start
        old.stop()
        assert tier.status(new, "t")[0].tier_end >= dropped > 60
        assert consume(new, "t", dropped) == numbered(dropped)
        new.stop()


@pytest.mark.long
def test_a_restored_pack_stays_while_any_of_its_segments_is_named(make_broker, make_store):
    store = make_store("split")
    large_packs = {"mainstem.tier.pack.wait.ms": "3600000", "mainstem.tier.pack.bytes": "200000"}
    old = make_broker("split-old", store.settings(large_packs), restartable=True)
    create_topic(old, "t", config=tier.KEPT_TOPIC)
    produce(old, "t", numbered(300), **{"max.in.flight": 1})
    end, objects = tier.wait_tiered(old, "t").tier_end, Objects(old, store, "t")
    alter(old, "t", {"local.retention.bytes": "220000"})
    tier.wait_dropped(old, "t")
    old.stop()
    # Its local segments are uploaded again, one in each pack.
    (large,) = objects.keys(".pack")
    content = store.get(large)
    store.delete(large)
    old.settings["mainstem.tier.pack.bytes"] = "1"
    old.start()
    until(lambda: len(objects.keys(".pack")) > 1, "segments are uploaded again", LIMIT_S)
    middle = tier.status(old, "t")[0].local_start
    old.stop()
    # As if the node had died after the first of them, and left a corrupt manifest.
    for key in objects.keys(".pack")[1:]:
        store.delete(key)
    store.put(large, content)
    store.put(objects.key(seq_of(objects.keys()[-1]) + 1, "manifest"), b"corrupt")

    new = make_broker("split-new", store.settings())
    restore(new)
    seq = seq_of(objects.wait_one_manifest())
    delete_records(new, "t", middle)
    seq = seq_of(objects.wait_one_manifest(seq))
    # Deletions are in order, so this one follows those of the trim.
    alter(new, "t", {"retention.ms": "-1"})
    objects.wait_one_manifest(seq)
    assert large in objects.keys()
    assert consume(new, "t", end - middle, middle) == numbered(end - middle, middle)
    new.stop()


@pytest.mark.long
def test_a_store_on_the_leaders_own_disk_does_not_replace_the_replicas(make_cluster, end_cluster, make_store):
    store = make_store("own-disk")
    cluster = make_cluster("own-disk", 3, store.settings())
    create_topic(cluster, "t", replicas=3)
    Objects(cluster, store, "t").wait_one_manifest()
    # Each node gets a directory of its own, in which the operator has put the marker.
    own = {number: make_store(f"own-disk-{number}") for number in cluster.nodes}
    cluster.stop()
    for number, node in cluster.nodes.items():
        for key in store.objects():
            own[number].put(key, store.get(key))
        node.settings.update(own[number].settings())
    cluster.start()
    produce(cluster, "t", numbered(60))

    def complaints():
        return [line for node in cluster.running() for line in node.status()["degraded"] if "no other node" in line]

    until(complaints, lambda: f"the leader drops nothing: {tier.status(cluster.nodes[1])}", LIMIT_S)
    assert tier.wait_tiered(cluster.nodes[1], "t").local_start == 0
    end_cluster(cluster)


def test_a_directory_keeps_nothing_of_a_crashed_claim_or_a_deleted_topic(make_broker, make_store):
    store = make_store("leftovers")
    for name in ("store.json.00000000000000ff.tmp", "store.json.tmp"):
        store.put(name, b"planted")
    node = make_broker("leftovers", store.settings())
    tier.wait_up(node)
    assert list(store.objects()) == ["store.json", "store.json.tmp"]
    create_topic(node, "t", partitions=2)
    produce(node, "t", numbered(60))
    tier.wait_tiered(node, "t")
    delete_topic(node, "t")
    until(lambda: not any((store.root / "topics").iterdir()), "the topic's directories are removed", LIMIT_S)
    node.stop()
