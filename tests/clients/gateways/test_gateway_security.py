"""Kafka clients log in at a gateway, and the ACLs of their user hold for what it serves and what it relays."""

import pytest
from confluent_kafka import Consumer, Producer

from differential.batches import batch
from differential.cases.shapes import committing, joining, named, position, records
from harness import tier
from harness.gateways import Gateways
from harness.kafka_connection import KafkaConnection, errors, logged_in, values
from harness.secured_cluster import KafkaLogin, SecuredCluster
from harness.wait import until
from released import FLOOR_LEVEL
from upgrades.test_upgrade import released, run_release  # noqa: F401

LIMIT_S = 60
# Long enough for two commands, and too short for a gateway to count as lost.
DELAY_S = 1.5
USER, PASSWORD = "alice", "a password of alice"
TOPIC_DENIED, GROUP_DENIED, CLUSTER_DENIED, TRANSACTION_DENIED, LOGIN_FAILED = 29, 30, 31, 53, 58
pytestmark = pytest.mark.timeout(240)


@pytest.fixture(scope="module")
def gateways(request):
    """Alice may use the topic and the group `open`, and nothing called `closed`."""
    cluster = SecuredCluster(request.session.directory / "gateway-security", 1, {"group.initial.rebalance.delay.ms": 0})
    request.session.clusters.append(cluster)
    broker = cluster.start().nodes[1]
    broker.add_user(USER, PASSWORD)
    broker.allow(f"User:{USER}", "read,write", "--topic", "open")
    broker.allow(f"User:{USER}", "read", "--group", "open")
    with Gateways(cluster) as gateways:
        gateways.add()
        for topic in ("open", "closed"):
            tier.create_topic(gateways, topic, 1, {}, 1)
            tier.produce(gateways, topic, [topic.encode()])
        yield gateways
    cluster.kill()


@pytest.fixture
def alice(gateways):
    with KafkaLogin(gateways.nodes[0], USER, PASSWORD) as connection:
        assert connection.code == 0
        yield connection


def test_a_user_produces_and_consumes_in_a_group_over_tls(gateways):
    settings = gateways.nodes[0].librdkafka(USER, PASSWORD)
    producer = Producer({**settings, "enable.idempotence": True})
    producer.produce("open", b"from alice")
    assert producer.flush(LIMIT_S) == 0
    consumer = Consumer({**settings, "group.id": "open", "auto.offset.reset": "earliest"})
    consumer.subscribe(["open"])
    assert [message.value() for message in consumer.consume(2, LIMIT_S)] == [b"open", b"from alice"]
    assert [one.offset for one in consumer.commit(asynchronous=False)] == [2]
    consumer.close()


def test_each_listener_is_told_its_own_address_of_the_gateway(gateways, alice):
    gateway = gateways.nodes[0]
    with logged_in(gateway) as plain:
        for connection, listener in ((alice, "kafka"), (plain, "sasl")):
            assert list(values(connection.call("Metadata v12", topics=[]), "port")) == [gateway.ports[listener]]
            assert connection.call("FindCoordinator v3", key="open")["port"] == gateway.ports[listener]


@pytest.mark.parametrize(
    ("what", "fields", "code"),
    [
        ("Metadata v12", {"topics": named("closed")}, TOPIC_DENIED),
        ("Fetch v12", position("closed"), TOPIC_DENIED),
        ("Produce v9", records("closed", batch()), TOPIC_DENIED),
        ("Produce v9", records("absent", batch()), TOPIC_DENIED),
        ("ListOffsets v7", {"topics": [{"name": "closed", "partitions": [{"timestamp": -1}]}]}, TOPIC_DENIED),
        ("DeleteRecords v2", {"topics": [{"name": "open", "partitions": [{"offset": 1}]}]}, TOPIC_DENIED),
        ("JoinGroup v5", joining("closed"), GROUP_DENIED),
        ("OffsetCommit v8", committing("open", "closed"), TOPIC_DENIED),
        ("InitProducerId v1", {"transactional_id": "closed", "transaction_timeout_ms": 1000}, TRANSACTION_DENIED),
        ("DescribeLogDirs v4", {"topics": None}, CLUSTER_DENIED),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_denial_is_returned_and_counted_once(gateways, alice, what, fields, code):
    def denials():
        return sum(node.metric("mainstem_denied_total") for node in [*gateways.nodes, *gateways.cluster.running()])

    before = denials()
    assert errors(alice.call(what, **fields)) == {code}
    assert denials() == before + 1


def test_the_broker_audits_a_relayed_denial_with_the_clients_principal(gateways, alice):
    assert errors(alice.call("Heartbeat v4", group_id="audited")) == {GROUP_DENIED}
    gateways.cluster.nodes[1].audited(event="denied", principal=f"User:{USER}", resource="group audited")


def test_listings_show_only_what_the_user_may_see(gateways, alice):
    with logged_in(gateways.nodes[0]) as admin:
        fields = committing("closed", "closed") | {"generation_id_or_member_epoch": -1}
        assert not errors(admin.call("OffsetCommit v8", **fields))
        assert "closed" in values(admin.call("ListGroups v4"), "group_id")
    listed = alice.call("ListGroups v4")
    assert not errors(listed) and "closed" not in values(listed, "group_id")


def test_a_wrong_password_and_an_anonymous_client_get_nothing(gateways):
    with KafkaLogin(gateways.nodes[0], USER, "wrong") as stranger:
        assert stranger.code == LOGIN_FAILED
    with KafkaConnection(gateways.nodes[0].ports["anonymous"]) as anonymous:
        assert errors(anonymous.call("Produce v9", **records("open", batch()))) == {TOPIC_DENIED}


def test_a_changed_acl_reaches_a_channel_that_is_open(gateways, alice):
    broker, rule = gateways.cluster.nodes[1], (f"User:{USER}", "write", "--topic", "closed")
    fields = records("closed", batch())
    for change, wanted in ((broker.allow, set()), (broker.revoke, {TOPIC_DENIED})):
        change(*rule)
        until(lambda it=wanted: errors(alice.call("Produce v9", **fields)) == it, "the ACL", LIMIT_S)


@pytest.mark.parametrize("has_channel", [True, False])
def test_a_request_in_flight_gets_no_rights_from_a_new_user_of_its_name(request, tmp_path, has_channel):
    cluster = SecuredCluster(tmp_path, 1, relayed=True)
    request.session.clusters.append(cluster)
    broker = cluster.start().nodes[1]
    broker.add_user(USER, PASSWORD)
    broker.allow("Role:writers", "write", "--topic", "closed")
    fields = records("closed", batch())
    with Gateways(cluster) as gateways:
        gateway = gateways.add()
        tier.create_topic(gateways, "closed", 1, {}, 1)
        with KafkaLogin(gateway, USER, PASSWORD) as removed:
            if has_channel:
                assert errors(removed.call("Produce v9", **fields)) == {TOPIC_DENIED}
            cluster.delay(DELAY_S, DELAY_S)
            removed.send("Produce v9", **fields)
            broker.cli("user", "remove", USER)
            broker.add_user(USER, "another password", roles=["writers"])
            cluster.delay(0, 0)

            def has_written():
                try:
                    new = KafkaLogin(gateway, USER, "another password")
                except OSError:
                    # The delay can cut the gateway off, and it then rejects connections for a moment.
                    return False
                with new:
                    response = new.code == 0 and new.call("Produce v9", **fields)
                    return response and not errors(response) and response

            assert list(values(until(has_written, "the new user writes", LIMIT_S), "base_offset")) == [0]
    cluster.kill()


@pytest.mark.long
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("old", ["broker", "gateway"])
def test_a_user_is_served_between_a_released_node_and_a_new_one(request, released, tmp_path, old):  # noqa: F811
    cluster = SecuredCluster(tmp_path, 1, {"mainstem.feature.level.max": FLOOR_LEVEL} if old == "gateway" else {})
    request.session.clusters.append(cluster)
    if old == "broker":
        run_release(cluster.nodes[1], released)
    broker = cluster.start().nodes[1]
    broker.add_user(USER, PASSWORD, roles=["writers"])
    broker.allow("Role:writers", "write", "--topic", "open")
    with Gateways(cluster) as gateways:
        gateway = gateways.create()
        if old == "gateway":
            run_release(gateway, released)
        gateway.start()
        gateways.wait_live()
        tier.create_topic(gateways, "open", 1, {}, 1)
        with KafkaLogin(gateway, USER, PASSWORD) as user:
            until(lambda: not errors(user.call("Produce v9", **records("open", batch()))), "a write", LIMIT_S)
    cluster.kill()
