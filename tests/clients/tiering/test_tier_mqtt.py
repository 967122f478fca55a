"""MQTT sessions, replays and share groups catch up from the object store, at any node."""

import time

import pytest

from harness import tier, transactional
from harness.admin_wire import TOPIC, Wire
from harness.gateways import Gateways
from harness.history import Client, produce
from harness.wait import until

MIB = 1 << 20
VALUES = tier.numbered(100)


@pytest.fixture(scope="module")
def store(make_store):
    return make_store("tier-mqtt")


@pytest.fixture(scope="module")
def node(make_broker, store):
    made = make_broker("tier-mqtt", store.settings({"mqtt.max.queued.messages": "30"}))
    yield made
    made.stop()


@pytest.fixture(scope="module")
def cluster(request, make_cluster, make_store):
    made = make_cluster("tier-mqtt-cluster", 3, make_store("tier-mqtt-cluster").settings())
    yield made
    made.stop()
    request.session.clusters.remove(made)


@pytest.fixture
def connect():
    made = []

    def make(*arguments, **options):
        made.append(Client(*arguments, **options))
        return made[-1]

    yield make
    for client in made:
        client.close()


def go_offline(client, *filters):
    assert client.subscribe(*filters) == [1] * len(filters)
    client.leave()


def publish(client, topic, values):
    """In small batches, so that the segments roll."""
    for start in range(0, len(values), 5):
        client.store(topic, values[start : start + 5])


def expect_history(connect, site, writer, readers, level, replicas=-1):
    """An offline session and a replay get everything at each of `readers`, and then live messages."""
    tier.create_topic(site, level, replicas=replicas)
    for number in range(len(readers)):
        go_offline(connect(writer, f"{level}-{number}", level=4, clean=False), f"{level}/#")
    publisher = connect(writer)
    publish(publisher, f"{level}/a", VALUES)
    clients = []
    for number, reader in enumerate(readers):
        tier.wait_dropped(reader, level, 60)
        clients += [connect(reader, f"{level}-{number}", level=4, clean=False), connect(reader)]
        assert clients[-1].subscribe(f"$replay/earliest/{level}/#") == [1]
    publisher.store(f"{level}/a", [b"live"])
    for client in clients:
        assert client.payloads_until(b"live") == VALUES


def test_offline_session_and_replay_get_everything(node, connect):
    expect_history(connect, node, node, [node], "one")


def test_each_node_reads_the_store_itself_with_or_without_a_replica(cluster, connect):
    nodes = list(cluster.nodes.values())
    for node in nodes:
        tier.wait_up(node)
    expect_history(connect, cluster, nodes[0], nodes, "three", replicas=2)
    assert all(node.metric("mainstem_tier_cache_bytes") > 0 for node in nodes)


@pytest.mark.long
def test_gateway_reads_the_store_and_asks_the_leader_if_its_tiering_is_off(cluster, connect):
    with Gateways(cluster) as gateways:
        on, off = gateways.add(), gateways.add({"remote.log.storage.system.enable": "false"})
        tier.wait_up(on)
        expect_history(connect, cluster, cluster.nodes[min(cluster.nodes)], [on, off], "relayed")
        assert on.metric("mainstem_tier_cache_bytes") > 0
        assert not (off.data_dir / "tier-cache").exists()


def test_replay_from_a_time_skips_older_and_aborted_records(node, connect):
    tier.create_topic(node, "timed")
    now = int(time.time() * 1000)
    for start in range(0, 40, 10):
        produce(node, "timed", [(0, VALUES[at], now - 1000 + at) for at in range(start, start + 10)])
    aborting = transactional.Librdkafka(node.bootstrap, "timed")
    aborting.write("timed", [(0, "aborted")])
    tier.produce(node, "timed", VALUES[40:70])
    aborting.abort()
    tier.produce(node, "timed", VALUES[70:])
    tier.wait_dropped(node, "timed", 60)
    client = connect(node)
    assert client.subscribe(f"$replay/{now - 1000 + 25}/timed/#") == [1]
    assert client.payloads(75) == VALUES[25:]


def test_share_group_catches_up(node, connect):
    tier.create_topic(node, "shared")
    go_offline(connect(node, "member", level=4, clean=False), "$share/group/shared/#")
    publish(connect(node), "shared/a", VALUES)
    tier.wait_dropped(node, "shared", 60)
    cached = node.metric("mainstem_tier_cache_bytes")
    assert connect(node, "member", level=4, clean=False).payloads(100) == VALUES
    assert node.metric("mainstem_tier_cache_bytes") > cached


def test_last_values_are_derived_from_tiered_records(node, connect):
    tier.create_topic(node, "state")
    publisher = connect(node)
    publisher.store("state/old", [b"first", b"last"])
    publish(publisher, "state/busy", VALUES)
    tier.wait_dropped(node, "state", 60)
    assert Wire(node.bootstrap).alter(TOPIC, "state", "mqtt.retained", "last-value").code == 0

    def retained():
        client = connect(node)
        assert client.subscribe("state/old", "marker/a") == [1, 1]
        publisher.store("marker/a", [b"end"])
        return client.payloads_until(b"end")

    assert until(retained, "the last value is retained", tier.LIMIT_S, every_s=0.1) == [b"last"]


def test_selective_filter_downloads_only_the_chunks_with_its_messages(node, connect):
    tier.create_topic(node, "rare", config={**tier.TOPIC, "segment.bytes": str(12 * MIB)})
    publisher = connect(node)
    for number in range(130):
        publisher.store("rare/noise", [bytes(100_000)])
        if number in (35, 77):
            publisher.store("rare/wanted", [b"%d" % number])
    publisher.store("rare/wanted", [b"end"])
    assert tier.wait_only_active(node, "rare").tier_bytes > 9 * MIB
    before = node.metric("mainstem_tier_downloaded_bytes_total")
    client = connect(node)
    assert client.subscribe("$replay/earliest/rare/wanted") == [1]
    assert client.payloads_until(b"end") == [b"35", b"77"]
    assert 2 * MIB <= node.metric("mainstem_tier_downloaded_bytes_total") - before < 3 * MIB


def test_session_waits_for_a_failing_store_and_holds_up_nothing_else(node, store, connect):
    tier.create_topic(node, "waiting")
    go_offline(connect(node, "waiting", level=4, clean=False), "waiting/#", "elsewhere/#")
    publisher = connect(node)
    publish(publisher, "waiting/a", VALUES)
    publisher.store("elsewhere/a", [b"stored"])
    tier.wait_dropped(node, "waiting", 60)
    dropped = node.metric("mainstem_mqtt_dropped_total")
    store.stop()
    try:
        waiting, replay, other = connect(node, "waiting", level=4, clean=False), connect(node), connect(node)
        assert replay.subscribe("$replay/earliest/waiting/#") == [1]
        assert other.subscribe("$replay/earliest/elsewhere/#") == [1]
        tier.wait_degraded(node)
        publisher.store("elsewhere/a", [b"live"])
        assert other.payloads(2) == waiting.payloads(2) == [b"stored", b"live"]
    finally:
        store.start()
    assert waiting.payloads(100) == replay.payloads(100) == VALUES
    assert node.metric("mainstem_mqtt_dropped_total") == dropped


def test_session_skips_a_pack_that_is_lost_and_counts_it(node, store, connect):
    known = {key.split("/")[1] for key in store.objects("topics/")}
    tier.create_topic(node, "lost")
    go_offline(connect(node, "lost", level=4, clean=False), "lost/#")
    publisher = connect(node)
    publish(publisher, "lost/a", VALUES[:40])
    tier.wait_only_active(node, "lost")
    publish(publisher, "lost/a", [*VALUES[40:], b"end"])
    tier.wait_dropped(node, "lost", 60)
    dropped = node.metric("mainstem_mqtt_dropped_total")
    store.delete(next(key for key in store.objects() if key.endswith(".pack") and key.split("/")[1] not in known))
    received = connect(node, "lost", level=4, clean=False).payloads_until(b"end")
    lost = len(VALUES) - len(received)
    assert 0 < lost <= 40 and received == VALUES[lost:]
    until(lambda: node.metric("mainstem_mqtt_dropped_total") == dropped + lost, "the loss is counted")


def test_session_waits_until_the_leader_has_replaced_a_corrupt_manifest(make_broker, make_store, connect):
    store = make_store("tier-mqtt-manifest")
    # No sweep finds it before the reader does.
    node = make_broker("tier-mqtt-manifest", store.settings({"mainstem.tier.sweep.interval.ms": "86400000"}))
    tier.create_topic(node, "replaced")
    go_offline(connect(node, "replaced", level=4, clean=False), "replaced/#")
    publish(connect(node), "replaced/a", [*VALUES, b"end"])
    tier.wait_only_active(node, "replaced")
    for key in store.objects():
        if key.endswith(".manifest"):
            store.put(key, b"corrupt")
    assert connect(node, "replaced", level=4, clean=False).payloads_until(b"end") == VALUES
    node.stop()
