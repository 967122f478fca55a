"""History is a right of its own, and a Deny covers a record by a key that is no MQTT topic.

That a message does not come is shown by one that is published after it, under the same first level, and comes.
"""

import itertools

import pytest

from harness.api import Api, Rejected
from harness.ruled import NOT_AUTHORIZED, Site
from harness.secured import ADMIN, basic
from harness.secured_cluster import SecuredCluster
from harness.wait import until

HISTORY = "$replay/#"
LEVELS = (f"h{number}" for number in itertools.count())


@pytest.fixture
def site(secured):
    made = Site(secured, next(LEVELS))
    yield made
    made.close()


def records(site, user, topic_filter):
    """The MQTT topics that a read by filter gives."""
    site.node.allow(f"User:{user}", "describe", "--cluster")
    api = Api(site.node, basic(user, site.passwords[user]))
    return sorted(item["mqtt"]["topic"] for item in api.records(filter=topic_filter))


def check(site, user, topic_filter):
    arguments = ("acl", "check", "--principal", f"User:{user}", "--op", "read", "--mqtt", topic_filter)
    return site.node.cli(*arguments, code=None)


def assert_no_history(site, user, topic_filter):
    replay = f"$replay/earliest/{topic_filter}"
    assert site.connect(user).subscribe(replay, topic_filter) == [NOT_AUTHORIZED, 1]
    assert check(site, user, replay).returncode != 0
    with pytest.raises(Rejected, match=r"Read on the MQTT filter \$replay/#"):
        records(site, user, topic_filter)


# === history ===


def test_the_next_owner_of_a_device_gets_no_history_until_a_role_grants_it(site):
    t = site.level
    site.connect().store(f"{t}/battery/wifi")
    owner = site.user("owner", "read", f"{t}/battery/#", "#")
    assert_no_history(site, owner, f"{t}/battery/#")
    assert "no ACL allows Read on $replay/#" in check(site, owner, f"$replay/1h/{t}/#").stdout

    site.node.allow(f"Role:{t}", "read", "--mqtt", HISTORY)
    site.node.cli("user", "passwd", owner, "--keep-password", "--role", t)
    assert site.subscriber(owner, f"$replay/earliest/{t}/#").message().topic == f"{t}/battery/wifi"
    assert records(site, owner, f"{t}/#") == [f"{t}/battery/wifi"]
    assert [check(site, owner, name).returncode for name in (HISTORY, f"$replay/1h/{t}/#")] == [0, 0]


def test_the_right_to_history_opens_no_topic(site):
    user = site.user("support", "read", HISTORY)
    assert site.connect(user).subscribe(f"$replay/earliest/{site.level}/#") == [NOT_AUTHORIZED]


def test_a_topic_rule_grants_the_history_of_its_topic_alone_and_a_deny_wins(site):
    t, admin = site.level, site.connect()
    user = site.user("analyst", "read", f"{t}-other/#")
    site.node.allow(f"User:{user}", "read", "--topic", t)
    for topic in (f"{t}/{t}", f"{t}-other/{t}"):
        admin.store(topic, "old")
    assert records(site, user, f"+/{t}") == [f"{t}/{t}"]
    assert_no_history(site, user, f"{t}-other/#")

    client = site.subscriber(user, f"$replay/earliest/+/{t}")
    admin.store(f"{t}-other/{t}", "new")
    got = {(message.topic, message.payload) for message in (client.message(), client.message())}
    assert got == {(f"{t}/{t}", b"old"), (f"{t}-other/{t}", b"new")}

    site.allow(user, "read", HISTORY)
    site.deny(user, "read", HISTORY)
    assert_no_history(site, user, f"{t}/#")


def test_an_open_node_grants_no_history(make_secured):
    site = Site(make_secured("history-open", {"mqtt.allow.without.acl": "true"}), "open")
    site.connect().store("open/a")
    assert site.connect(site.user("any")).subscribe("$replay/earliest/open/#", "open/#") == [NOT_AUTHORIZED, 1]
    site.close()
    site.node.stop()


def test_a_stored_replay_that_loses_the_right_keeps_what_follows_its_subscribe(site):
    t, admin = site.level, site.connect()
    user = site.user("reader", "read", f"{t}/#", HISTORY)
    for topic in ("in-flight", "unsent"):
        admin.store(f"{t}/{topic}")
    replay, session = f"$replay/earliest/{t}/#", {"client_id": t, "clean": False, "window": 1}
    client = site.subscriber(user, replay, **session)
    client.hold()
    client.leave()

    admin.store(f"{t}/while-away")
    site.revoke(user, "read", HISTORY)
    admin.store(f"{t}/end")
    client = site.connect(user, **session)
    assert client.topics_until(f"{t}/end") == [f"{t}/while-away"]
    assert client.subscribe(replay, f"$replay/1h/{t}/#") == [1, NOT_AUTHORIZED]


# === keys that are no MQTT topic ===


@pytest.mark.parametrize("key", ["salary/ann+hr", "salary/#", "salary/a\0b", b"salary/\xff", "salary" + "/x" * 300])
def test_a_deny_covers_a_key_by_its_levels(site, key):
    t = site.level
    Api(site.node).post("/topics/create", name=t)
    user = site.user("intern", "read", f"{t}/#", HISTORY)
    site.deny(user, "read", f"{t}/salary/#")
    live = site.subscriber(user, f"{t}/#")
    # A wildcard in a key is text.
    for each in (key, "+/menu", "end"):
        site.produce(ADMIN, t, each)

    for client in (live, site.subscriber(user, f"$replay/earliest/{t}/#")):
        assert client.topics_until(f"{t}/end") == [t]
    assert records(site, user, f"{t}/#") == [t, f"{t}/end"]
    assert records(site, ADMIN, f"{t}/#") == [t, t, f"{t}/end"]


def test_a_deny_covers_a_key_that_fits_a_route(site):
    t = site.level
    site.node.cli("mqtt", "route", "add", "--filter", f"{t}-pay/{{name}}", "--topic", t, "--key", "{name}")
    user = site.user("intern", "read", f"{t}/#")
    site.deny(user, "read", f"{t}-pay/+")
    client = site.subscriber(user, f"{t}/#")
    for key in ("ann+hr", "the/end"):
        site.produce(ADMIN, t, key)
    assert client.topics_until(f"{t}/the/end") == []


def test_a_deny_covers_such_a_key_in_a_shared_subscription_at_every_node(request):
    cluster = SecuredCluster(request.session.directory / "history-cluster", 2, {})
    request.session.clusters.append(cluster)
    first, second = cluster.start().members
    here, there = Site(first, "staff"), Site(second, "staff")
    Api(first).post("/topics/create", name="staff")
    user = here.user("intern", "read", "staff/#")
    there.passwords = here.passwords
    here.deny(user, "read", "staff/salary/#")
    first.allow(f"User:{user}", "read", "--group", "mqtt:g")
    until(lambda: check(there, user, "$share/g/staff").returncode == 0, "the second node has the rules")

    # One of the two nodes coordinates the group, and sends the messages to the other.
    for site in (here, there):
        member = site.subscriber(user, "$share/g/staff", client_id=f"member-{site.node.number}")
        here.produce(ADMIN, "staff", "salary/ann+hr", [("dish", "none")])
        here.produce(ADMIN, "staff", "menu+", [("dish", "soup")])
        assert member.message().properties.endswith(b"soup")
        member.leave()
    cluster.kill()
