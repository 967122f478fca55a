"""MQTT clients and operators at gateways, without and with security."""

import itertools

import pytest
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource

from harness import tier
from harness.device import V5, V311, Device
from harness.gateways import Gateways
from harness.mqtt_auth import connect, last_words
from harness.mqtt_operator import Operator
from harness.records import Message
from harness.secured import ADMIN
from harness.secured_cluster import SecuredCluster
from harness.wait import until

SETTINGS = {"gateway.registration.timeout.ms": "1000", "mqtt.sys.interval": "1"}
LIMIT_S = 60
NOT_AUTHORIZED, BAD_PASSWORD, BANNED, QUOTA_EXCEEDED = 0x87, 0x86, 0x8A, 0x97


@pytest.fixture(scope="module")
def gateways(make_cluster):
    cluster = make_cluster("gateway-mqtt", 3, SETTINGS)
    with Gateways(cluster) as gateways:
        gateways.add()
        gateways.add()
        yield gateways
    cluster.kill()


@pytest.fixture
def device():
    """A function that connects a client: device(node, client_id, **options of `Device.start`)."""
    made = []

    def make(node, client_id=None, version=V5, websocket=False, **options):
        made.append(Device(node, client_id, version, websocket))
        assert made[-1].start(**options).reason == 0
        return made[-1]

    yield make
    for one in made:
        one.drop()


def payloads(count, first=0):
    return [b"%d" % number for number in range(first, first + count)]


def publish_all(publisher, topic, values, qos=1):
    for value in values[:-1]:
        publisher.send(Message(topic, value, qos))
    assert publisher.publish(topic, values[-1], qos) == 0


@pytest.mark.parametrize(("qos", "version", "websocket"), [(0, V311, False), (1, V5, True), (2, V5, False)])
def test_messages_reach_gateways_and_brokers_in_order(gateways, device, qos, version, websocket):
    first, second = gateways.nodes[:2]
    subscribers = [device(node, None, version, websocket) for node in (first, second, gateways.cluster.nodes[1])]
    for subscriber in subscribers:
        assert subscriber.subscribe(f"qos{qos}/#", qos=qos) == [qos]
    publish_all(device(first, None, version, websocket), f"qos{qos}/a", payloads(20), qos)
    for subscriber in subscribers:
        subscriber.expect_payloads(*payloads(20))


def test_a_persistent_session_moves_between_gateways_and_brokers(gateways, device):
    first, second = gateways.nodes[:2]
    publisher, numbers = device(first), itertools.count(0, 5)
    client = device(first, "mover", clean=False, expiry=600)
    client.subscribe("moves/#")
    for node in (second, gateways.cluster.nodes[2], first):
        client.stop()
        missed = payloads(5, next(numbers))
        publish_all(publisher, "moves/a", missed, qos=2)
        client = device(node, "mover", clean=False, expiry=600)
        assert client.session_present
        client.expect_payloads(*missed)
        assert client.settled() == []
    assert device(second, "mover", clean=False, expiry=600).session_present
    client.wait_closed()


def test_a_new_gateway_has_the_retained_messages_and_the_history(gateways, device):
    publisher = device(gateways.nodes[0])
    publish_all(publisher, "past/a", payloads(10))
    assert publisher.publish("past/kept", b"kept", retain=True) == 0
    fresh = gateways.add()
    client = device(fresh)
    client.subscribe("past/#")
    (message,) = client.expect(1)
    assert (message.payload, message.retain) == (b"kept", True)
    replaying = device(fresh)
    assert replaying.subscribe("$replay/earliest/past/a", qos=1) == [1]
    replaying.expect_payloads(*payloads(10))
    fresh.stop()


def test_a_session_that_resumes_at_a_new_gateway_gets_only_the_qos_0_that_follows(gateways, device):
    publisher = device(gateways.nodes[0])
    client = device(gateways.nodes[0], "returning", clean=False, expiry=600)
    client.subscribe("cold/#")
    client.stop()
    publisher.publish("cold/a", b"offline", qos=0)
    assert publisher.publish("cold/a", b"kept") == 0
    fresh = gateways.add()
    client = device(fresh, "returning", clean=False, expiry=600)
    publisher.publish("cold/a", b"online", qos=0)
    client.expect_payloads(b"kept", b"online")
    client.stop()
    fresh.stop()


def test_records_from_before_a_topic_was_exposed_stay_hidden(gateways, device):
    cluster = gateways.cluster
    cluster.create_topic("hidden", 1, config={"mqtt.access": "none"})
    client = device(gateways.nodes[0], "curious", clean=False, expiry=600)
    client.subscribe("hidden/#")
    client.stop()
    # The second gateway has never followed the partition.
    client = device(gateways.nodes[1], "curious", clean=False, expiry=600)
    tier.produce(cluster, "hidden", [b"secret"])
    admin, entry = cluster.admin(), ConfigEntry("mqtt.access", "both", incremental_operation=AlterConfigOpType.SET)
    resource = ConfigResource("topic", "hidden", incremental_configs=[entry])
    admin.incremental_alter_configs([resource])[resource].result(LIMIT_S)
    until(lambda: tier.produce(cluster, "hidden", [b"shown"]) or client.received, "the topic is delivered", LIMIT_S)
    assert {message.payload for message in client.settled()} == {b"shown"}


@pytest.mark.long
def test_wills_and_sessions_outlive_a_gateway_that_never_returns(gateways, device):
    first, second = gateways.nodes[:2]
    watcher = device(first)
    watcher.subscribe("wills/#")
    device(second, will=Message("wills/a", b"dropped", 1)).drop()
    watcher.expect_payloads(b"dropped")

    doomed = gateways.add()
    device(doomed, will=Message("wills/b", b"at once", 1))
    delayed = device(doomed, "orphan", clean=False, expiry=600, will=Message("wills/c", b"delayed", 1), will_delay=2)
    delayed.subscribe("orphans/#")
    doomed.kill()
    assert watcher.publish("orphans/a", b"missed") == 0
    watcher.expect_payloads(b"at once", b"delayed", limit_s=LIMIT_S)
    gateways.wait_listed(second, "gateways", [first.number, second.number])
    returned = device(second, "orphan", clean=False, expiry=600)
    assert returned.session_present
    returned.expect_payloads(b"missed")
    assert watcher.settled() == []


def test_a_shared_subscription_spans_gateways_and_brokers(gateways, device):
    members = [device(node) for node in (*gateways.nodes[:2], gateways.cluster.nodes[3])]
    for member in members:
        assert member.subscribe("$share/workers/jobs/#", qos=1) == [1]
    publisher, sent = device(gateways.nodes[0]), payloads(30)
    for value in sent:
        assert publisher.publish("jobs/a", value) == 0
    until(lambda: sum(len(member.received) for member in members) >= len(sent), "all jobs arrive", LIMIT_S)
    assert all(member.received for member in members)
    assert sorted(message.payload for member in members for message in member.received) == sorted(sent)


def test_sys_topics_describe_the_gateway(gateways, device):
    client = device(gateways.nodes[0])
    client.subscribe("$SYS/broker/clients/connected")
    until(lambda: any(int(message.payload) >= 1 for message in client.received), "the gateway counts its client")


def test_operators_see_and_change_the_whole_cluster_from_any_node(gateways, device):
    first, second = gateways.nodes[:2]
    broker = gateways.cluster.nodes[1]
    at_gateway, at_broker = Operator(first), Operator(broker)
    remote, local = device(second, "listed-a"), device(broker, "listed-b")
    for operator in (at_gateway, at_broker):
        listed = operator.items("clients", "--prefix", "listed-")
        assert [(one["client_id"], one["node"]) for one in listed] == [("listed-a", second.number), ("listed-b", 1)]

    at_gateway.run("route", "add", "--filter", "plant/{line}/#", "--topic", "routed", "--key", "{line}")
    local.subscribe("plant/#")
    remote.subscribe("plant/#")
    at_gateway.run("publish", "plant/7/speed", "-m", "fast", "--qos", 1, "--retain")
    for client in (local, remote):
        client.expect_payloads(b"fast")
    assert "routed" in gateways.cluster.admin().list_topics(timeout=LIMIT_S).topics
    assert at_gateway.text("retained", "show", "plant/7/speed").endswith('payload="fast"\n')

    assert at_broker.json("kick", "listed-a") == {"client_id": "listed-a", "node": second.number}
    assert at_gateway.json("kick", "listed-b") == {"client_id": "listed-b", "node": 1}
    remote.wait_closed()
    local.wait_closed()


@pytest.mark.long
def test_a_gateway_reads_tiered_history_from_the_store(make_cluster, make_store, device):
    cluster = make_cluster("gateway-tier", 1, make_store("gateway-tier").settings())
    broker = cluster.nodes[1]
    tier.create_topic(cluster, "archive")
    with Gateways(cluster) as gateways:
        gateway = gateways.add()
        offline = device(gateway, "archivist", clean=False, expiry=600)
        offline.subscribe("archive/#", qos=1)
        offline.stop()
        publisher, values = device(gateway), tier.numbered(100)
        for value in values:
            assert publisher.publish("archive/a", value) == 0
        tier.wait_dropped(broker, "archive", 50)
        downloaded = "mainstem_tier_downloaded_bytes_total"
        before = gateway.metric(downloaded)
        device(gateway, "archivist", clean=False, expiry=600).expect_payloads(*values, limit_s=LIMIT_S)
        assert gateway.metric(downloaded) - before >= 50 * len(values[0])
        replaying = device(gateway)
        replaying.subscribe("$replay/earliest/archive/#", qos=1)
        replaying.expect_payloads(*values, limit_s=LIMIT_S)
    cluster.kill()


# === security ===


@pytest.fixture(scope="module")
def secured_gateways(request):
    """One broker, which has a user before its gateway starts."""
    cluster = SecuredCluster(request.session.directory / "gateway-secured", 1)
    request.session.clusters.append(cluster)
    cluster.start().members[0].add_user("early", "early password")
    with Gateways(cluster) as gateways:
        gateways.add()
        yield gateways
    cluster.kill()


def login(node, user, password, listener="mqtt_tls"):
    return connect(node, "", listener, user=user, password=password)


def test_users_and_acls_apply_at_a_gateway_and_are_revoked_there(secured_gateways):
    (gateway,), broker = secured_gateways.nodes, secured_gateways.cluster.members[0]
    assert login(gateway, "early", "wrong").reason == BAD_PASSWORD
    gateway.allow("User:early", "read,write", "--mqtt", "own/#")
    client, other = login(gateway, "early", "early password"), login(gateway, "early", "early password", "mqtt_wss")
    assert client.subscribe("own/#", "foreign/#") == [1, NOT_AUTHORIZED]
    assert (other.publish("own/a", b"allowed"), other.publish("foreign/a", b"denied")) == (0, NOT_AUTHORIZED)
    assert client.message().payload == b"allowed"
    broker.revoke("User:early", "write", "--mqtt", "own/#")
    until(lambda: other.publish("own/a", b"late") == NOT_AUTHORIZED, "the revocation reaches the gateway")
    broker.cli("user", "remove", "early")
    assert last_words(client) == NOT_AUTHORIZED
    assert login(gateway, "early", "early password").reason == BAD_PASSWORD
    assert [path.name for path in gateway.data_dir.iterdir()] == ["lock"]


def test_a_gateway_adds_users_and_enforces_quotas_and_bans(secured_gateways):
    (gateway,), broker = secured_gateways.nodes, secured_gateways.cluster.members[0]
    password = gateway.add_user("late")
    assert login(broker, "late", password).reason == 0
    gateway.cli("quota", "set", "--user", "late", "max_connections=1")
    client = login(gateway, "late", password)
    assert (client.reason, login(gateway, "late", password).reason) == (0, QUOTA_EXCEEDED)
    operator = Operator(gateway, (ADMIN, gateway.admin_password))
    assert gateway.number in [one["node"] for one in operator.items("clients", "--user", "late")]
    broker.cli("ban", "add", "user", "late")
    assert last_words(client) == NOT_AUTHORIZED
    assert login(gateway, "late", password).reason == BANNED


@pytest.mark.parametrize(
    ("setting", "message"),
    [({"cluster.secret": "not the secret of the cluster"}, "secret"), ({"cluster.tls": "off"}, "TLS")],
)
def test_a_gateway_needs_the_secret_and_tls_between_nodes(secured_gateways, setting, message):
    gateway = secured_gateways.create()
    secured_gateways.nodes.remove(gateway)
    gateway.settings.update(setting)
    gateway.launch()
    try:
        assert gateway.process.wait(LIMIT_S) == 1
        assert message in gateway.log_tail(1)
    finally:
        gateway.kill()
