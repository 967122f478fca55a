"""The keys that admit what Mosquitto admits. A message that is published last shows that no other comes."""

import itertools
import json

import pytest
from confluent_kafka.admin import AdminClient

from harness.packet_client import PacketClient
from harness.ruled import LIMIT_S, NOT_AUTHORIZED, Site
from harness.secured import ADMIN, basic

SETTINGS = {
    "mqtt.allow.denied.will": "true",
    "mqtt.allow.denied.subscription": "true",
    "mqtt.allow.user.change": "true",
    "mqtt.allow.unknown.user": "true",
    "mqtt.allow.anonymous": "true",
    "mqtt.v3.refusal": "drop",
}
BAD_PASSWORD = 0x86
LEVELS = (f"h{number}" for number in itertools.count())


@pytest.fixture
def site(secured):
    made = Site(secured, next(LEVELS))
    yield made
    made.close()


def test_a_denied_will_is_dropped(site):
    t = site.level
    user, watcher = site.user("device", "write", f"{t}/end"), site.subscriber(ADMIN, f"{t}/#")
    site.connect(user, will=("$SYS/broker/uptime", 0))
    site.connect(user, t, will=(f"{t}/will", 0))
    # A takeover publishes a will before the new connection's messages.
    site.connect(user, t).store(f"{t}/end")
    assert watcher.topics_until(f"{t}/end") == []


def test_a_denied_mqtt_3_publish_keeps_the_connection(site):
    t, node = site.level, site.node
    user, watcher = site.user("device", "write", f"{t}/end"), site.subscriber(ADMIN, f"{t}/#")
    client = PacketClient((node.host, node.ports["mqtt"]), t, user=user, password=site.passwords[user])
    site.clients.append(client)
    assert [client.publish(topic, b"x") for topic in (f"{t}/denied", f"{t}/end")] == [0, 0]
    assert watcher.topics_until(f"{t}/end") == []


def test_a_filter_beyond_the_rights_delivers_only_what_they_allow(site):
    t, admin = site.level, site.connect()
    admin.store(f"{t}/secret", retain=True)
    user = site.user("reader", "read", f"{t}/end")
    assert site.connect(user).subscribe(f"$share/{t}/{t}/#") == [NOT_AUTHORIZED]
    site.node.allow(f"User:{user}", "read", "--group", f"mqtt:{t}")
    readers = [site.subscriber(user, f"$share/{t}/{t}/#"), site.subscriber(user, f"{t}/secret", f"{t}/end")]
    admin.store(f"{t}/secret")
    admin.store(f"{t}/end")
    assert [reader.topics_until(f"{t}/end") for reader in readers] == [[], []]


def test_a_share_group_keeps_what_only_an_offline_member_may_read(site):
    t, admin = site.level, site.connect()
    admin.store(f"{t}/first")
    share, user = f"$share/{t}/{t}/#", site.user("reader", "read", f"{t}/end")
    site.node.allow(f"User:{user}", "read", "--group", f"mqtt:{t}")
    site.subscriber(ADMIN, share, client_id=t, clean=False).leave()
    reader = site.subscriber(user, share)
    admin.store(f"{t}/secret")
    # The second one is published after the first message was declined.
    for _ in range(2):
        admin.store(f"{t}/end")
        assert reader.topics_until(f"{t}/end") == []
    assert set(site.connect(ADMIN, t, clean=False).topics_until(f"{t}/secret")) <= {f"{t}/end"}


def test_a_session_passes_to_another_user_without_what_that_may_not_read(site):
    t = site.level
    former, later = site.user("former", "read", f"{t}/#"), site.user("later", "read", f"{t}/end")
    site.subscriber(former, f"{t}/#", client_id=t, clean=False).leave()
    admin = site.connect()
    admin.store(f"{t}/secret")
    admin.store(f"{t}/end")
    client = site.connect(later, t, clean=False)
    assert client.session_present
    assert client.topics_until(f"{t}/end") == []


def test_a_banned_name_does_not_become_anonymous(secured):
    secured.cli("ban", "add", "user", "retired")
    for name, reason in (("retired", BAD_PASSWORD), ("unknown", 0)):
        client = PacketClient((secured.host, secured.ports["mqtt"]), name, 5, user=name, password="any")
        client.close()
        assert client.reason == reason


def test_an_unknown_user_is_anonymous_and_a_known_one_needs_its_password(site):
    t, known = site.level, site.user("known")
    site.allow("stranger", "write", f"{t}/named")
    site.allow("ANONYMOUS", "write", f"{t}/open")
    site.passwords.update({"stranger": "any", known: "wrong", ADMIN: "wrong"})
    for user in (known, ADMIN):
        site.connect(user, reason=BAD_PASSWORD)
    client = site.connect("stranger")
    assert [client.publish(f"{t}/{name}", b"x") for name in ("named", "open")] == [NOT_AUTHORIZED, 0]


def test_without_acls_mqtt_is_open_and_nothing_else(make_secured):
    node = make_secured("without-acls", {"mqtt.allow.without.acl": "true"})
    site = Site(node, "open")
    user = site.user("device")
    site.deny(user, "write", "open/secret")
    client = site.connect(user)
    client.store("open/first")
    readers = [site.subscriber(user, each) for each in ("#", "$share/g/open/#")]
    assert client.publish("open/secret", b"x") == NOT_AUTHORIZED
    client.store("open/end")
    assert [reader.topics_until("open/end") for reader in readers] == [[], []]
    client.store("$vendor/x")
    site.subscriber(user, "$SYS/#")

    password = site.passwords[user]
    kafka = AdminClient(node.librdkafka(user, password))
    assert kafka.list_topics(timeout=LIMIT_S).topics == {}
    headers = {**basic(user, password), "Content-Type": "application/json"}
    message = json.dumps({"topic": "open/http", "payload": {"text": "x"}}).encode()
    assert node.request("POST", "/api/v1/mqtt/publish", headers, message)[0] == 403
    site.close()
    node.stop()


def test_patterns_mean_what_they_mean_in_mosquitto(make_secured, tmp_path):
    t = "rooms"
    site = Site(make_secured("patterns", {"mqtt.allow.user.exception": "true"}), t)
    plain, keeper = (site.user(name, "read,write", f"{t}/end") for name in ("plain", "keeper"))
    lines = [f"pattern {t}/dev-%u/#", f"pattern deny {t}/+/key", f"user {keeper}", f"topic {t}/+/key"]
    (tmp_path / "acl").write_text("\n".join([*lines, f"topic deny {t}/root/key"]))
    site.node.cli("acl", "import", "--mosquitto", tmp_path / "acl")
    readers = [site.subscriber(user, f"{t}/#") for user in (plain, keeper)]
    device, admin = site.connect(plain), site.connect(keeper)
    own = f"{t}/dev-{plain}"
    device.store(f"{own}/temp")
    for denied in (f"{own}/key", f"{own}x/temp", f"{t}/dev-{keeper}/temp"):
        assert device.publish(denied, b"x") == NOT_AUTHORIZED
    admin.store(f"{own}/key")
    assert admin.publish(f"{t}/root/key", b"x") == NOT_AUTHORIZED
    admin.store(f"{t}/end")
    assert [reader.topics_until(f"{t}/end") for reader in readers] == [[f"{own}/temp"], [f"{own}/key"]]
    site.close()
    site.node.stop()


@pytest.mark.parametrize(
    "hashed",
    [
        "$2b$04$abcdefghijklmnopqrstuujydOTSfIH/d5oUHpsygqV5X9xJLQc6e",
        "PBKDF2$sha512$100$MDEyMzQ1Njc4OWFiY2RlZg==$/yFakMlDl2xIXcbIvCmwQ3f5b+vB2Ui5",
    ],
    ids=["bcrypt", "pbkdf2"],
)
def test_the_hash_of_a_plugin_admits_its_password_only(site, tmp_path, hashed):
    user = f"{site.level}-imported"
    (tmp_path / "passwords").write_text(f"{user}:{hashed}\n")
    site.node.cli("user", "import", "--mosquitto", tmp_path / "passwords")
    # The first login replaces the hash.
    for password, reason in [("correct horsf", BAD_PASSWORD), ("correct horse", 0)] * 2:
        site.passwords[user] = password
        site.connect(user, reason=reason)
