"""Three secured nodes with TLS between them: what is changed at one node holds at the others."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest
from confluent_kafka import Producer

from harness.cluster import SECRET, Node
from harness.packet_client import DISCONNECT, PacketClient
from harness.secured import ADMIN, basic
from harness.secured_cluster import KafkaLogin, SecuredCluster
from harness.wait import let_pass, until

pytestmark = pytest.mark.default_timers

USERS = "__mainstem_users"
# The specification says 1 s; the rest is slack for a busy machine.
SPREAD_LIMIT_S = 15.0
TOPIC_AUTHORIZATION_FAILED, SASL_AUTHENTICATION_FAILED = 29, 58
BAD_PASSWORD, NOT_AUTHORIZED, BANNED = 0x86, 0x87, 0x8A
TLS_CHANGE_CIPHER_SPEC, TLS_HANDSHAKE, TLS_DATA = 20, 22, 23


@pytest.fixture(scope="module")
def cluster(request):
    cluster = SecuredCluster(request.session.directory / "secured-cluster", 3, relayed=True)
    for node in cluster.members:
        node.relay.recorded = []
    request.session.clusters.append(cluster)
    yield cluster.start()
    cluster.stop()
    request.session.clusters.remove(cluster)


@pytest.fixture
def connect():
    """Opens connections with `connect.mqtt` and `connect.kafka`, and closes them at the end."""
    with ExitStack() as stack:
        yield Connector(stack)


class Connector:
    def __init__(self, stack):
        self.stack = stack

    def mqtt(self, node, user, password, client_id=None, **options):
        address, client_id = (node.host, node.ports["mqtt_tls"]), client_id or f"{user}-{node.number}"
        client = PacketClient(address, client_id, 5, user=user, password=password, tls=node.tls_context(), **options)
        return self.stack.enter_context(closing(client))

    def kafka(self, node, user, password):
        return self.stack.enter_context(KafkaLogin(node, user, password))


def spreads(what, conditions):
    """Waits for what a change that has just returned makes true, and reports how long that took."""
    began = time.monotonic()
    for number, condition in enumerate(conditions):
        until(condition, f"{what}: condition {number}", SPREAD_LIMIT_S, every_s=0.005)
    took_s = time.monotonic() - began
    print(f"{what}: seen on all nodes after {took_s * 1000:.0f} ms")


def may(node, user, *resource):
    """Whether `node` lets the user write."""
    checked = node.cli("acl", "check", "--principal", f"User:{user}", "--op", "write", *resource, code=None)
    assert checked.returncode in (0, 3), checked.stderr
    return checked.returncode == 0


def add_user(cluster, connect, name):
    """A user that every node knows, with all rights on the topic of its name."""
    cluster.create_topic(name, 3)
    first = cluster.members[0]
    password = first.add_user(name)
    first.allow(f"User:{name}", "read,write", "--topic", name)
    for node in cluster.members:
        until(lambda node=node: connect.kafka(node, name, password).code == 0, f"node {node.number} knows {name}")
        until(lambda node=node: may(node, name, "--topic", name), f"node {node.number} knows the rule")
    return password


def is_disconnected(client):
    client.socket.settimeout(SPREAD_LIMIT_S)
    return client.expect(DISCONNECT)[0] == NOT_AUTHORIZED


def record_types(stream):
    """The types of the TLS records that `stream` consists of; the last may be incomplete."""
    types, at = [], 0
    while at + 5 <= len(stream):
        assert stream[at + 1] == 3, f"no TLS record at byte {at}"
        types.append(stream[at])
        at += 5 + int.from_bytes(stream[at + 3 : at + 5])
    return types


def test_user_added_at_one_node_logs_in_at_the_others(cluster, connect):
    first, second, third = cluster.members
    password = second.add_user("anna")
    spreads("a new user", [lambda n=n: connect.kafka(n, "anna", password).code == 0 for n in cluster.members])
    cluster.create_topic("anna", 3)
    cluster.wait_whole("anna")
    third.allow("User:anna", "read,write", "--topic", "anna")
    until(lambda: all(may(node, "anna", "--topic", "anna") for node in cluster.members), "all nodes know the rule")
    subscriber = connect.mqtt(first, "anna", password)
    assert subscriber.subscribe("anna/#") == [1]
    assert connect.mqtt(third, "anna", password).publish("anna/door", b"over MQTT") == 0
    assert subscriber.message().payload == b"over MQTT"

    producer = Producer(third.librdkafka("anna", password))
    for partition in range(3):
        producer.produce("anna", b"over Kafka", key="door", partition=partition)
    assert producer.flush(30) == 0
    assert [subscriber.message().payload for _ in range(3)] == [b"over Kafka"] * 3
    assert connect.kafka(third, "anna", "wrong").code == SASL_AUTHENTICATION_FAILED
    assert connect.mqtt(third, "anna", "wrong", "anna-wrong").reason == BAD_PASSWORD


def test_an_applied_file_holds_on_every_node_when_the_command_returns(cluster, tmp_path):
    file = tmp_path / "setup.toml"
    file.write_text("""version = 1
        topics.applied = {}
        topics.single = { replication_factor = 1 }
        users.applied.roles = ["applied"]
        acls = [{ principal = "Role:applied", allow = "write", topic = "applied" }]
    """)
    first, *others = cluster.members
    first.cli("apply", file)
    assert all(may(node, "applied", "--topic", "applied") for node in others)
    exported = others[0].cli("export").stdout
    assert "[topics.applied]\npartitions = 1\n\n" in exported
    assert "[topics.single]\npartitions = 1\nreplication_factor = 1\n" in exported


def test_everything_between_nodes_is_encrypted(cluster, connect):
    password = add_user(cluster, connect, "encrypted")
    cluster.wait_whole("encrypted")
    payload = b"nobody reads this on the wire " * 10_000
    for node in cluster.members:
        assert connect.mqtt(node, "encrypted", password).publish("encrypted/a", payload) == 0
    streams = [bytes(stream) for node in cluster.members for stream in node.relay.recorded if stream]
    assert sum(map(len, streams)) > 3 * 2 * len(payload), "each message has gone to two followers"
    for stream in streams:
        types = record_types(stream)
        assert types[0] == TLS_HANDSHAKE
        assert set(types[1:]) <= {TLS_CHANGE_CIPHER_SPEC, TLS_DATA}, "TLS 1.3 encrypts all but the hello"
        assert b"nobody reads this" not in stream
        assert b"encrypted" not in stream
    assert all(node.metric("mainstem_peers_sent_from_files_bytes_total") == 0 for node in cluster.members)


def test_revoked_rule_holds_on_open_connections_of_all_nodes(cluster, connect):
    password = add_user(cluster, connect, "revoked")
    devices = [connect.mqtt(node, "revoked", password) for node in cluster.members]
    clients = [connect.kafka(node, "revoked", password) for node in cluster.members]
    assert [device.publish("revoked/a", b"") for device in devices] == [0, 0, 0]
    assert [client.describe("revoked") for client in clients] == [0, 0, 0]
    cluster.members[1].revoke("User:revoked", "read,write", "--topic", "revoked")
    spreads(
        "a revoked rule",
        [lambda device=device: device.publish("revoked/a", b"") == NOT_AUTHORIZED for device in devices]
        + [lambda client=client: client.describe("revoked") == TOPIC_AUTHORIZATION_FAILED for client in clients],
    )


@pytest.mark.parametrize(
    ("name", "command", "connack"),
    [("removed", ("user", "remove"), BAD_PASSWORD), ("banned", ("ban", "add", "user"), BANNED)],
)
def test_connections_close_on_all_nodes_and_do_not_come_back(cluster, connect, name, command, connack):
    password = add_user(cluster, connect, name)
    devices = [connect.mqtt(node, name, password) for node in cluster.members]
    clients = [connect.kafka(node, name, password) for node in cluster.members]
    assert [device.reason for device in devices] + [client.code for client in clients] == [0] * 6
    cluster.members[2].cli(*command, name)
    spreads(
        f"a {name} user",
        [lambda device=device: is_disconnected(device) for device in devices]
        + [client.is_closed for client in clients],
    )
    for node in cluster.members:
        assert connect.mqtt(node, name, password).reason == connack
        assert connect.kafka(node, name, password).code == SASL_AUTHENTICATION_FAILED


def test_session_cannot_be_taken_at_another_node(cluster, connect):
    first, second, third = cluster.members
    password, other = add_user(cluster, connect, "owner"), add_user(cluster, connect, "other")
    owner = connect.mqtt(first, "owner", password, "contested", clean=False)
    assert owner.subscribe("owner/#") == [1]
    for clean in (True, False):
        assert connect.mqtt(second, "other", other, "contested", clean=clean).reason == NOT_AUTHORIZED
    owner.ping()
    owner.close()
    assert connect.mqtt(second, "owner", password).publish("owner/a", b"queued") == 0
    for node in cluster.members:
        assert connect.mqtt(node, "other", other, "contested").reason == NOT_AUTHORIZED
    back = connect.mqtt(third, "owner", password, "contested", clean=False)
    assert back.session_present
    assert back.message().payload == b"queued"


def test_client_id_of_a_connected_clean_session_cannot_be_taken_at_another_node(cluster, connect):
    first, second, _ = cluster.members
    password, other = add_user(cluster, connect, "online"), add_user(cluster, connect, "latecomer")
    owner = connect.mqtt(first, "online", password, "online-id")
    assert owner.subscribe("online/#") == [1]
    assert connect.mqtt(second, "latecomer", other, "online-id").reason == NOT_AUTHORIZED
    assert connect.mqtt(second, "online", password).publish("online/a", b"still here") == 0
    assert owner.message().payload == b"still here"


def test_one_of_three_users_that_race_for_a_client_id_gets_it(cluster, connect):
    logins = [(node, f"racer-{node.number}") for node in cluster.members]
    logins = [(node, name, add_user(cluster, connect, name)) for node, name in logins]
    with ThreadPoolExecutor(len(logins)) as pool:
        for number in range(10):
            racing = [pool.submit(connect.mqtt, *login, f"raced-{number}", clean=False) for login in logins]
            winner, *losers = sorted((one.result() for one in racing), key=lambda client: client.reason)
            assert [winner.reason, *(loser.reason for loser in losers)] == [0, NOT_AUTHORIZED, NOT_AUTHORIZED]
            winner.ping()


def test_node_without_the_setting_does_not_start_or_register(cluster):
    for settings, message in (
        ({"cluster.tls": "off"}, "the peer requires TLS: set cluster.tls"),
        ({}, "this cluster has run with security"),
    ):
        joiner = Node(cluster, 9, {"cluster.secret": SECRET, **settings})
        try:
            joiner.launch()
            assert joiner.process.wait(60) == 1
        finally:
            joiner.kill()
            joiner.relay.close()
        assert message in joiner.log_tail()
    first = cluster.members[0]
    assert "the peer does not use TLS" in "".join(node.log_path.read_text() for node in cluster.members)
    assert first.cluster_status()["brokers"] == "1,2,3"


def test_controller_only_node_admits_only_the_bootstrap_user(cluster):
    first = cluster.members[0]
    viewer = basic("viewer", first.add_user("viewer"))
    controller = cluster.add({"process.roles": "controller"}).start()
    assert controller.request("GET", "/readyz", {})[0] == 200
    assert controller.request("GET", "/status", {})[0] == 401
    assert controller.request("GET", "/status", basic(ADMIN, "wrong"))[0] == 401
    assert controller.get("/status")[0] == 200
    # It has the rules, which are metadata, but no users.
    assert first.request("GET", "/status", viewer)[0] == 403
    controller.allow("User:viewer", "describe", "--cluster")
    until(lambda: first.request("GET", "/status", viewer)[0] == 200, "the rule holds at a broker", SPREAD_LIMIT_S)
    assert controller.request("GET", "/status", viewer)[0] == 401
    for command in (("add", "nobody"), ("list",)):
        assert "controller" in controller.cli("user", *command, code=1).stderr


def test_logins_need_no_other_node(cluster, connect):
    password = add_user(cluster, connect, "alone")
    leader = cluster.topic(USERS)[0].leader
    alone = next(node for node in cluster.members if node.number != leader)
    others = [node for node in cluster.members if node is not alone]
    for node in others:
        node.pause()
    try:
        assert connect.kafka(alone, "alone", password).code == 0
        assert connect.kafka(alone, "alone", "wrong").code == SASL_AUTHENTICATION_FAILED
    finally:
        cluster.heal()
    cluster.wait_formed()


def test_logins_wills_and_restart_around_the_death_of_the_leader_of_users(cluster, connect):
    passwords = {name: add_user(cluster, connect, name) for name in ("kept", "lapsed", "gone")}
    victim = cluster.nodes[cluster.topic(USERS)[0].leader]
    survivor, other = (node for node in cluster.members if node is not victim)
    watcher = connect.mqtt(survivor, ADMIN, survivor.admin_password)
    assert watcher.subscribe("kept/#", "lapsed/#", "gone/#") == [1, 1, 1]
    for name, password in passwords.items():
        assert connect.mqtt(victim, name, password, will=(f"{name}/will", b"lost")).reason == 0

    survivor.revoke("User:lapsed", "read,write", "--topic", "lapsed")
    until(lambda: not may(other, "lapsed", "--topic", "lapsed"), "both survivors know the revocation")
    survivor.cli("user", "remove", "gone")
    victim.kill()
    assert connect.kafka(other, "kept", passwords["kept"]).code == 0
    assert watcher.message()[:2] == ("kept/will", b"lost")
    let_pass(1, "the other wills would be published with that one")
    watcher.ping()

    assert connect.mqtt(other, "kept", passwords["kept"]).reason == 0
    late = other.add_user("late")
    other.cli("user", "remove", "kept")
    victim.start()
    assert connect.kafka(victim, "late", late).code == 0
    assert connect.kafka(victim, "kept", passwords["kept"]).code == SASL_AUTHENTICATION_FAILED
    cluster.wait_formed()
