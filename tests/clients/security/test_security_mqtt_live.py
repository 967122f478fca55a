"""MQTT connections after their login: removal, bans, the expiry of tokens, and quotas."""

import time
import uuid

import pytest

from harness.mqtt_auth import ASSIGNED_CLIENT_ID, LISTENERS, connect, last_words, properties_of
from harness.packet_client import PINGRESP, PUBACK, packet
from harness.tokens import Issuer
from harness.wait import until

EVERYWHERE = [(listener, level) for listener in LISTENERS for level in (4, 5)]
DISCONNECT_PACKET = packet(0xE0)


@pytest.fixture(scope="module")
def issuer(tmp_path_factory):
    return Issuer(tmp_path_factory.mktemp("issuer"))


@pytest.fixture(scope="module")
def node(make_secured, issuer):
    node = make_secured("mqtt-live", issuer.settings | {"quota.window.num": 1})
    node.allow("User:*", "read,write", "--mqtt", "live/#")
    yield node
    node.stop()


class User:
    """A user and a topic of one test, and a subscriber to that topic whom nothing restricts."""

    def __init__(self, node):
        self.node, self.name = node, uuid.uuid4().hex
        self.password = node.add_user(self.name)
        self.topic = f"live/{self.name}"
        self.watcher = self.admin()
        assert self.watcher.subscribe(self.topic) == [1]

    def admin(self):
        return connect(self.node, "", user="admin", password=self.node.admin_password)

    def connect(self, listener="mqtt", level=5, client_id="", **options):
        client = connect(self.node, client_id, listener, level, user=self.name, password=self.password, **options)
        assert client.reason == 0
        return client

    def limit(self, quota):
        self.node.cli("quota", "set", "--user", self.name, quota)

    def publishes(self, client, count, qos=0, size=1):
        numbered = enumerate(payloads(count, size), 1)
        return b"".join(client.publish_packet(self.topic, payload, qos, number) for number, payload in numbered)

    def seen(self, count):
        return [self.watcher.message().payload for _ in range(count)]

    def assert_nothing_else_was_published(self):
        assert self.admin().publish(self.topic, b"end") == 0
        assert self.seen(1) == [b"end"]


@pytest.fixture
def user(node):
    return User(node)


def payloads(count, size=1):
    return [str(number).encode().ljust(size) for number in range(count)]


def disconnects(node, reason):
    return node.metric("mainstem_mqtt_disconnects_total", reason=reason)


# === revocation ===


@pytest.mark.parametrize("command", ["user remove", "user retire", "ban add user"])
def test_a_revoked_user_is_disconnected_everywhere_without_its_wills(node, user, command):
    clients = [user.connect(*where, will=(user.topic, b"will")) for where in EVERYWHERE]
    warnings = node.cli(*command.split(), user.name).stderr
    assert ("token can still log" in warnings) == (command == "user remove")
    assert [last_words(client) for client in clients] == [None, 0x87] * len(LISTENERS)
    user.assert_nothing_else_was_published()


def test_a_ban_of_an_assigned_client_id_closes_only_that_client(node, user):
    banned, other = user.connect(), user.connect()
    node.cli("ban", "add", "client", properties_of(banned.connack[2:])[ASSIGNED_CLIENT_ID].decode())
    assert last_words(banned) == 0x87
    other.ping()


def test_revocation_reaches_a_connection_that_is_blocked_or_throttled(node, user):
    blocked, throttled = user.connect("mqtt_tls"), user.connect()
    blocked.subscribe(f"{user.topic}/large", qos=0)
    publisher = user.admin()
    for _ in range(8):
        assert publisher.publish(f"{user.topic}/large", bytes(1_500_000)) == 0
    user.limit("mqtt_message_rate=0.01")
    throttled.send(user.publishes(throttled, 5))
    assert user.seen(1) == payloads(1)
    before = disconnects(node, "user_removed")
    node.cli("user", "remove", user.name)
    until(lambda: disconnects(node, "user_removed") == before + 2, "both connections are closed")
    assert last_words(throttled) == 0x87
    user.assert_nothing_else_was_published()


def test_an_expired_token_disconnects_and_leaves_the_will(node, issuer, user):
    token, will = issuer.token("tom", expires_in=4), (user.topic, b"will")
    clients = [connect(node, "", *where, user="tom", password=token, will=will) for where in EVERYWHERE]
    assert [client.reason for client in clients] == [0] * len(clients)
    assert [last_words(client) for client in clients] == [None, 0xA0] * len(LISTENERS)
    assert user.seen(len(clients)) == [b"will"] * len(clients)


# === quotas ===


@pytest.mark.parametrize(
    ("quota", "listener", "qos"), [("mqtt_message_rate=10", "mqtt_wss", 0), ("producer_byte_rate=10000", "mqtt", 1)]
)
def test_a_publisher_is_slowed_and_loses_nothing(user, quota, listener, qos):
    user.limit(quota)
    # Before the connection, so that the node cannot have started to count earlier.
    began = time.monotonic()
    client = user.connect(listener, keep_alive=1)
    client.send(user.publishes(client, 30, qos, size=1000))
    for number, payload in enumerate(payloads(30, size=1000)):
        assert user.seen(1) == [payload]
        assert number <= 10 + 10 * (time.monotonic() - began)
    client.expect_answers(PUBACK, range(1, 31) if qos else [])
    # It has sent nothing for longer than its keep alive allows.
    client.ping()


def test_pings_and_acknowledgements_overtake_throttled_publishes(node, user):
    user.limit("mqtt_message_rate=0.01")
    client = user.connect(level=4)
    client.subscribe(f"{user.topic}/in")
    client.send(user.publishes(client, 100) + packet(0xC0))
    client.expect(PINGRESP)
    # More than may be in flight, so the last ones need the acknowledgements of the first.
    publisher, count = user.admin(), 1100
    publisher.send(b"".join(publisher.publish_packet(f"{user.topic}/in", b"x", 1, n + 1) for n in range(count)))
    assert [client.message().payload for _ in range(count)] == [b"x"] * count
    assert user.seen(1) == payloads(1)
    user.assert_nothing_else_was_published()
    node.cli("quota", "remove", "--user", user.name, "mqtt_message_rate")
    assert user.seen(99) == payloads(100)[1:]


@pytest.mark.parametrize("listener", ["mqtt", "mqtt_wss"])
@pytest.mark.parametrize("then", ["nothing", "takeover", "deliveries"])
def test_what_a_throttled_client_sent_before_it_left_is_stored(user, listener, then):
    user.limit("mqtt_message_rate=20")
    client = user.connect(listener, client_id=user.name, will=(user.topic, b"will"))
    if then == "deliveries":
        client.subscribe(f"{user.topic}/in", qos=0)
    client.send(user.publishes(client, 35) + DISCONNECT_PACKET)
    client.close()
    if then == "takeover":
        user.connect(client_id=user.name)
    publisher = user.admin()
    for payload in payloads(35):
        assert user.seen(1) == [payload]
        assert publisher.publish(f"{user.topic}/in", b"to a closed socket") == 0
    user.assert_nothing_else_was_published()


def test_reconnecting_does_not_escape_a_quota(user):
    user.limit("mqtt_message_rate=5")
    began = time.monotonic()
    for _ in range(11):
        assert user.connect().publish(user.topic, b"x") == 0
    assert time.monotonic() - began >= 1


def test_a_subscriber_is_fed_slowly_and_loses_nothing(user):
    user.limit("consumer_byte_rate=10000")
    began = time.monotonic()
    client, publisher = user.connect("mqtt_tls"), user.admin()
    client.subscribe(user.topic, qos=0)
    publisher.send(user.publishes(publisher, 25, size=1000))
    for number, payload in enumerate(payloads(25, size=1000)):
        assert client.message().payload == payload
        assert number <= 10 + 10 * (time.monotonic() - began)


def test_messages_that_wait_for_a_quota_are_checked_by_the_present_rules(node, user):
    user.limit("consumer_byte_rate=10")
    client, publisher = user.connect(client_id=user.name, clean=False), user.admin()
    client.subscribe(user.topic, f"{user.topic}/end")
    client.send(DISCONNECT_PACKET)
    assert client.read() is None
    publisher.send(user.publishes(publisher, 20, qos=1, size=1000))
    publisher.expect_answers(PUBACK, range(1, 21))
    client = user.connect(client_id=user.name, clean=False)
    assert client.message().payload == payloads(1, size=1000)[0]
    client.ping()
    node.deny(f"User:{user.name}", "read", "--mqtt", user.topic)
    assert publisher.publish(f"{user.topic}/end", b"end") == 0
    node.cli("quota", "remove", "--user", user.name, "consumer_byte_rate")
    assert client.message().payload == b"end"
