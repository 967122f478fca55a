"""An MQTT session and its will belong to a user: theft, removal, bans, restarts, and security switched off."""

import itertools
from contextlib import closing

import pytest

from harness.packet_client import DISCONNECT, PacketClient
from harness.ruled import NOT_AUTHORIZED, Site
from harness.secured import ADMIN
from harness.secured_cluster import SecuredCluster
from harness.wait import let_pass, until

SETTINGS = {"mqtt.allow.anonymous": "true", "mqtt.cursor.checkpoint.ms": 100}
LEVELS = (f"s{number}" for number in itertools.count())


@pytest.fixture
def site(secured):
    made = Site(secured, next(LEVELS))
    yield made
    made.close()


def try_to_steal(site, client_id, *thieves):
    for thief, clean in itertools.product(thieves, (False, True)):
        site.connect(thief, client_id, clean=clean, reason=NOT_AUTHORIZED)


@pytest.mark.parametrize("clean", [False, True])
def test_another_users_connect_disturbs_nothing(site, clean):
    t = site.level
    owner, thief = site.user("owner", "read,write", f"{t}/#"), site.user("thief", "read,write", f"{t}/#")
    admin = site.connect()
    client = site.subscriber(owner, f"{t}/#", client_id=t, clean=clean, will=(f"{t}/will", 0))
    try_to_steal(site, t, thief, ADMIN, None)
    admin.store(f"{t}/online")
    assert client.message().topic == f"{t}/online"
    site.node.audited(event="denied", principal=f"User:{thief}", operation="connect", resource=f"mqtt-session:{t}")
    client.leave()
    if clean:
        assert not site.connect(thief, t, clean=False).session_present
        return
    admin.store(f"{t}/offline")
    try_to_steal(site, t, thief, ADMIN, None)
    client = site.connect(owner, t, clean=False)
    assert client.session_present
    assert client.message().topic == f"{t}/offline"


def test_an_anonymous_session_passes_to_the_first_user_under_that_users_rules(site):
    t = site.level
    site.allow("ANONYMOUS", "read", f"{t}/#")
    first, second = site.user("first", "read", f"{t}/end"), site.user("second")
    site.subscriber(None, f"{t}/#", client_id=t, clean=False).leave()
    admin = site.connect()
    admin.store(f"{t}/a")
    admin.store(f"{t}/end")
    client = site.connect(first, t, clean=False)
    assert client.session_present
    assert client.topics_until(f"{t}/end") == []
    try_to_steal(site, t, second, None)


def test_removing_a_user_ends_its_sessions_and_its_namesake_inherits_nothing(site):
    t = site.level
    user = site.user("device", "read", f"{t}/#")

    def sessions():
        let_pass(0.3, "the gauges are set at each checkpoint")
        return site.node.metric("mainstem_mqtt_sessions")

    before = sessions()
    site.subscriber(user, f"{t}/#", client_id=f"{t}-offline", clean=False).leave()
    online = site.subscriber(user, f"{t}/#", client_id=f"{t}-online", clean=False)
    until(lambda: sessions() == before + 2, "both sessions are counted")
    site.node.cli("user", "remove", user)
    assert online.expect(DISCONNECT)[0] == NOT_AUTHORIZED
    until(lambda: sessions() == before, "both sessions have ended")
    assert not site.connect(site.user("device"), f"{t}-offline", clean=False).session_present
    assert not site.connect(site.user("other"), f"{t}-online", clean=False).session_present


def test_a_will_fires_only_for_a_user_that_still_may_write_it(site):
    t, node = site.level, site.node
    watcher = site.subscriber(ADMIN, f"{t}/#")
    site.allow("*", "write", f"{t}/%u")
    users = {name: site.user(name) for name in ("revoked", "removed", "banned", "kept")}
    site.connect(users["kept"], will=(f"{t}/other", 0), reason=NOT_AUTHORIZED)
    online = {name: site.connect(user, will=(f"{t}/{user}", 0)) for name, user in users.items()}
    for user in users.values():
        site.connect(user, clean=False, will=(f"{t}/{user}", 3)).close()
    site.deny(users["revoked"], "write", f"{t}/#")
    node.cli("user", "remove", users["removed"])
    node.cli("ban", "add", "user", users["banned"])
    assert online["banned"].expect(DISCONNECT)[0] == NOT_AUTHORIZED
    for client in online.values():
        client.close()
    let_pass(0.5, "the ban is in force for a while, and over before the delayed will is due")
    node.cli("ban", "remove", "user", users["banned"])
    assert [watcher.message().topic for _ in range(2)] == [f"{t}/{users['kept']}"] * 2
    site.connect().store(f"{t}/end")
    assert watcher.topics_until(f"{t}/end") == []


def test_sessions_wills_and_retained_messages_keep_their_users_over_a_crash(make_secured):
    node = make_secured("mqtt-rules-restart", SETTINGS)
    site = Site(node, "t")
    site.allow("*", "read,write", "t/%u/#")
    owner, revoked, removed = site.user("owner"), site.user("revoked"), site.user("removed")
    site.subscriber(ADMIN, "t/+/will", "t/end", client_id="watcher", clean=False).leave()
    for user in (revoked, removed, owner):
        site.connect(user).store(f"t/{user}/kept", retain=True)
        site.connect(user, user, clean=False, will=(f"t/{user}/will", 0))
    site.subscriber(owner, "t/+/queued", client_id="stored", clean=False).leave()
    site.connect().store("t/zz", retain=True)
    site.deny(revoked, "write", "t/#")
    node.cli("user", "remove", removed)
    node.kill()
    node.start()

    watcher = site.connect(ADMIN, "watcher", clean=False)
    assert watcher.message().topic == f"t/{owner}/will"
    admin = site.connect()
    for topic in ("t/end", f"t/{revoked}/queued", f"t/{owner}/queued"):
        admin.store(topic)
    assert watcher.topics_until("t/end") == []
    assert site.retained(ADMIN, "t/#", "t/zz") == [f"t/{owner}/kept", f"t/{removed}/kept"]
    try_to_steal(site, "stored", revoked, None)
    assert site.connect(owner, "stored", clean=False).message().topic == f"t/{owner}/queued"
    assert not site.connect(site.user("removed"), removed, clean=False).session_present
    site.close()
    node.stop()


def test_sessions_and_retained_messages_outlive_switching_security_off_and_on(make_secured):
    node = make_secured("mqtt-rules-switch", SETTINGS)
    site = Site(node, "t")
    owner, other = site.user("owner", "read", "t/a/#"), site.user("other", "read", "t/#")
    for client_id in ("used", "unused"):
        site.subscriber(owner, "t/+/live", client_id=client_id, clean=False).leave()

    secured = dict(node.settings)
    node.stop()
    plain = "kafka:SSL,sasl:PLAINTEXT,ssl:SSL,anonymous:PLAINTEXT"
    node.settings.update({"mainstem.security.enable": "false", "listener.security.protocol.map": plain})
    node.start()
    client, publisher = site.connect(None, "used", clean=False), site.connect(None)
    assert client.session_present
    publisher.store("t/b/live")
    assert client.message().topic == "t/b/live"
    client.leave()
    publisher.store("t/a/kept", retain=True)

    node.stop()
    node.settings.clear()
    node.settings.update(secured)
    node.start()
    try_to_steal(site, "unused", other)
    assert site.connect(other, "used", clean=False).session_present
    assert site.retained(owner, "t/#", "t/a/kept") == []
    site.close()
    node.stop()


def test_a_connect_waits_for_a_new_leader_to_learn_whose_the_session_is(request):
    cluster = SecuredCluster(request.session.directory / "mqtt-rules-failover", 3, {"mqtt.sessions.partitions": 1})
    request.session.clusters.append(cluster)
    cluster.start()
    leader = cluster.nodes[cluster.topic("__mqtt_sessions")[0].leader]
    home, away = (node for node in cluster.members if node is not leader)
    thief_password = away.add_user("thief")

    def connect(node, user, password):
        address = (node.host, node.ports["mqtt_tls"])
        return closing(PacketClient(address, "device", 5, user=user, password=password, tls=node.tls_context()))

    with connect(home, *cluster.login) as owner:
        assert owner.reason == 0
        with connect(away, "thief", thief_password) as thief:
            assert thief.reason == NOT_AUTHORIZED
        leader.kill()
        with connect(away, "thief", thief_password) as thief:
            assert thief.reason == NOT_AUTHORIZED
        owner.ping()
    cluster.kill()
