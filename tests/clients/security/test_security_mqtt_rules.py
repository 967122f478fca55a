"""The ACLs over MQTT: publishes, subscriptions and deliveries.

That a message does not come is shown by one that is published after it, under the same first level, and comes.
"""

import itertools
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest
from confluent_kafka.admin import AdminClient, NewTopic

from harness.packet_client import PUBACK, PUBREC, PUBREL, field, packet
from harness.ruled import LIMIT_S, NOT_AUTHORIZED, Site
from harness.secured import ADMIN
from harness.wait import until

SETTINGS = {"mqtt.allow.anonymous": "true", "mqtt.sys.interval": 1, "group.initial.rebalance.delay.ms": 0}
LEVELS = (f"t{number}" for number in itertools.count())


@pytest.fixture
def site(secured):
    made = Site(secured, next(LEVELS))
    yield made
    made.close()


def create_topic(site, name, **configs):
    admin = AdminClient(site.node.librdkafka())
    admin.create_topics([NewTopic(name, 1, config=configs)])[name].result(20)


# === publishing ===


def test_a_device_and_a_kafka_group_are_governed_together(site):
    site.node.allow("Role:device", "write", "--mqtt", "sensors/%u/#")
    site.passwords["pump"] = site.node.add_user("pump", roles=["device"])
    analyst = site.user("analyst")
    site.node.allow(f"User:{analyst}", "read", "--topic", "sensors")
    site.node.allow(f"User:{analyst}", "read", "--group", site.level)
    pump = site.connect("pump", "pump-1")
    pump.store("sensors/pump/temp")
    assert pump.publish("sensors/valve/temp", b"x") == NOT_AUTHORIZED
    pump.publish("sensors/valve/temp", b"x", qos=0)
    pump.publish("sensors/pump/state", b"x", retain=True, properties=b"\x26" + field("mqtt.user") + field(ADMIN))
    assert pump.subscribe("sensors/#") == [NOT_AUTHORIZED]

    plain, retained = site.consume(analyst, "sensors", 2)
    assert (plain.key(), plain.headers()) == (b"pump/temp", [("mqtt.client", b"pump-1")])
    assert retained.key() == b"pump/state"
    assert [value for name, value in retained.headers() if name == "mqtt.user"] == [b"pump"]
    assert site.retained(analyst, "#", "sensors/pump/state") == []
    site.node.audited(event="denied", principal="User:pump", operation="write", resource="mqtt:sensors/valve/temp")
    site.node.audited(event="denied", principal="User:pump", operation="read", resource="mqtt:sensors/#")


@pytest.mark.parametrize("is_anonymous", [False, True])
def test_no_rule_no_access(site, is_anonymous):
    user, t = None if is_anonymous else site.user("nobody"), site.level
    before = site.kafka_topics()
    client = site.connect(user)
    for topic in (f"{t}/a", f"/{t}", "$SYS/broker/connection/edge/state"):
        assert [client.publish(topic, b"x", qos, retain=True) for qos in (0, 1, 2)] == [0, *[NOT_AUTHORIZED] * 2]
    filters = ("#", "+/a", f"{t}/a", "$SYS/#", f"$share/g/{t}/a", f"$replay/1h/{t}/a")
    assert client.subscribe(*filters) == [NOT_AUTHORIZED] * len(filters)
    site.connect(user, will=(f"{t}/will", 0), reason=NOT_AUTHORIZED)
    assert site.kafka_topics() == before


@pytest.mark.parametrize("client_id", ["#", "+", "a/b", "$x"])
def test_a_wildcard_as_client_id_gains_nothing(site, client_id):
    t = site.level
    user = site.user("device", "read,write", f"{t}/%c/#")
    site.connect(user, f"{t}-honest").store(f"{t}/{t}-honest/x")
    client = site.connect(user, client_id)
    assert client.subscribe("#", f"{t}/#", f"{t}/a/b/#", f"{t}/{t}-honest/x") == [NOT_AUTHORIZED] * 4
    for topic in (f"{t}/a/b/x", f"{t}/$x/x", f"{t}/{t}-honest/x"):
        assert client.publish(topic, b"x") == NOT_AUTHORIZED
    client.leave()


def test_creating_a_topic_needs_a_filter_allow_or_create(site):
    t, writer = site.level, site.user("writer")
    site.node.allow(f"User:{writer}", "write", "--topic", t)
    client = site.connect(writer)
    assert client.publish(f"{t}/a", b"x") == NOT_AUTHORIZED
    barred = site.user("barred", "write", f"{t}/#")
    site.node.deny(f"User:{barred}", "create", "--topic", t)
    other = site.connect(barred)
    assert other.publish(f"{t}/a", b"x") == NOT_AUTHORIZED
    assert t not in site.kafka_topics()
    site.node.allow(f"User:{writer}", "create", "--topic", t)
    client.store(f"{t}/a")
    other.store(f"{t}/a")


def test_each_publish_of_a_burst_is_checked(site):
    t = site.level
    user = site.user("device", "write", f"{t}/#")
    site.deny(user, "write", f"{t}/secret")
    watcher, client = site.subscriber(ADMIN, f"{t}/#"), site.connect(user)
    topics = [f"{t}/{name}" for name in ("open", "open", "secret", "secret", "open", "secret", "end")]
    client.send(b"".join(client.publish_packet(topic, b"x", 1, number) for number, topic in enumerate(topics, 1)))
    reasons = [(client.expect(PUBACK) + b"\0")[2] for _ in topics]
    assert reasons == [NOT_AUTHORIZED if topic.endswith("secret") else 0 for topic in topics]
    assert watcher.topics_until(f"{t}/end") == [f"{t}/open"] * 3


def test_each_retained_publish_of_a_burst_is_checked_and_names_its_user(site):
    t = site.level
    user = site.user("device", "write", f"{t}/#")
    site.deny(user, "write", f"{t}/secret")
    site.connect().store(f"{t}/zz", retain=True)
    client, allowed = site.connect(user), [f"{t}/{number:02}" for number in range(30)]
    topics = [*allowed[:20], f"{t}/secret", *allowed[20:]]
    client.send(b"".join(client.publish_packet(topic, b"x", 1, number, True) for number, topic in enumerate(topics, 1)))
    reasons = [(client.expect(PUBACK) + b"\0")[2] for _ in topics]
    assert reasons == [NOT_AUTHORIZED if topic.endswith("secret") else 0 for topic in topics]
    assert site.retained(ADMIN, f"{t}/#", f"{t}/zz") == allowed
    site.revoke(user, "write", f"{t}/#")
    assert site.retained(ADMIN, f"{t}/#", f"{t}/zz") == []


def test_a_topic_alias_is_checked_at_every_use(site):
    t = site.level
    user = site.user("device", "write", f"{t}/#")
    site.deny(user, "write", f"{t}/secret")
    watcher, client, alias = site.subscriber(ADMIN, f"{t}/#"), site.connect(user), b"\x23\0\1"
    assert client.publish(f"{t}/open", b"x", properties=alias) == 0
    assert [client.publish(topic, b"x", properties=alias) for topic in (f"{t}/secret", "")] == [NOT_AUTHORIZED] * 2
    assert client.publish(f"{t}/open", b"x", properties=alias) == 0
    site.revoke(user, "write", f"{t}/#")
    assert client.publish("", b"x", properties=alias) == NOT_AUTHORIZED
    site.connect().store(f"{t}/end")
    assert watcher.topics_until(f"{t}/end") == [f"{t}/open"] * 2


def test_a_denied_qos_2_publish_keeps_no_packet_id_and_a_stored_one_is_completed(site):
    t = site.level
    user = site.user("device", "write", f"{t}/own", f"{t}/end")
    watcher, client = site.subscriber(ADMIN, f"{t}/#"), site.connect(user, t, clean=False)
    assert client.publish(f"{t}/other", b"x", qos=2) == NOT_AUTHORIZED
    unreleased = client.publish_packet(f"{t}/own", b"x", qos=2)
    client.send(unreleased)
    client.expect_answers(PUBREC, [1])
    site.revoke(user, "write", f"{t}/own")
    client = site.connect(user, t, clean=False)
    client.send(bytes([unreleased[0] | 8]) + unreleased[1:])
    client.expect_answers(PUBREC, [1])
    client.release([1])
    client.store(f"{t}/end", qos=2)
    assert watcher.topics_until(f"{t}/end") == [f"{t}/own"]


def test_sys_topics_need_a_rule_of_their_own(site):
    state, user = f"$SYS/broker/connection/{site.level}/state", site.user("bridge", "read,write", "#")
    client = site.connect(user)
    assert client.publish(state, b"1") == NOT_AUTHORIZED
    assert client.subscribe("$SYS/#") == [NOT_AUTHORIZED]
    site.allow(user, "write", state)
    client.store(state)
    for allowed in ("$SYS/broker/+", "$SYS/+/version"):
        site.allow(user, "read", allowed)
    site.deny(user, "read", "$SYS/broker/version")
    assert client.subscribe("$SYS/#") == [1]
    assert [client.message().topic for _ in range(2)] == ["$SYS/broker/uptime"] * 2


def test_a_kafka_producer_reaches_only_mqtt_topics_that_are_routed_to_its_topic(site):
    t, moved, producer = site.level, f"{site.level}moved", site.user("producer")
    admin = site.connect()
    admin.store(f"{t}/first")
    # A level whose topic is closed at its first publish stays in the overflow topic when the topic is opened.
    create_topic(site, moved, **{"mqtt.access": "none"})
    admin.store(f"{moved}/first")
    site.node.cli("topic", "alter", moved, "mqtt.access=both")
    for topic in (t, moved, "mqtt.messages"):
        site.node.allow(f"User:{producer}", "write", "--topic", topic)
    watcher = site.subscriber(ADMIN, f"{t}/#", f"{moved}/#", "victim/#")

    site.produce(producer, t, "a", [("mqtt.topic", "victim/a"), ("mqtt.user", ADMIN), ("mqtt.client", "victim")])
    assert watcher.message() == (f"{t}/a", b"x", False, b"")
    before = site.skipped()
    site.produce(producer, moved, "forged")
    site.produce(producer, "mqtt.messages", f"{t}/forged")
    site.produce(producer, "mqtt.messages", f"{moved}/end")
    admin.store(f"{t}/end")
    assert {watcher.message().topic, watcher.message().topic} == {f"{moved}/end", f"{t}/end"}
    assert site.skipped() == before + 1


def test_a_filter_deny_still_closes_the_overflow_topic_after_its_level_has_moved(site):
    t, reader = site.level, site.user("reader")
    site.node.allow(f"User:{reader}", "read", "--topic", "mqtt.messages")
    site.deny(reader, "read", f"{t}/secret")
    admin = site.connect()
    create_topic(site, t, **{"mqtt.access": "none"})
    admin.store(f"{t}/secret")
    site.node.cli("topic", "delete", t)
    create_topic(site, t)
    admin.store(f"{t}/secret")

    assert f"topic={t} " in site.node.cli("mqtt", "route", "test", f"{t}/secret").stdout
    check = ("acl", "check", "--principal", f"User:{reader}", "--op", "read", "--topic", "mqtt.messages")
    assert f"{t}/secret" in site.node.cli(*check, code=None).stdout


# === subscribing ===


def test_an_underscore_topic_that_is_opened_to_mqtt_is_read_with_an_allow(site):
    name, user = f"_{site.level}", site.user("reader")
    create_topic(site, name, **{"mqtt.access": "read"})
    assert site.connect(user).subscribe(f"{name}/#") == [NOT_AUTHORIZED]
    site.node.allow(f"User:{user}", "read", "--topic", name)
    client = site.subscriber(user, f"{name}/#")
    site.produce(ADMIN, name, "a")
    assert client.message().topic == f"{name}/a"


def test_no_wildcard_or_prefix_evades_a_deny(site):
    t = site.level
    user, admin = site.user("reader", "read", f"{t}/#"), site.connect()
    site.deny(user, "read", f"{t}/secret/#")
    site.node.allow(f"User:{user}", "read", "--group", "mqtt:g")
    admin.store(f"{t}/secret/kept", retain=True)
    client = site.connect(user)
    denied = (f"{t}/secret/#", f"$share/g/{t}/#", "$share/g/#", f"$share/g/{t}/secret/a", f"$share/h/{t}/open")
    assert client.subscribe(*denied) == [NOT_AUTHORIZED] * len(denied)
    client.subscribe(f"$replay/1h/{t}/secret/#", "$replay/#", f"$queue/{t}/secret/#")
    before = site.skipped()
    assert client.subscribe("#") == [1]
    assert client.subscribe("+/secret/#", f"{t}/+/a")[1] == 1
    for topic in ("secret/a", "open", "end"):
        admin.store(f"{t}/{topic}")
    assert client.topics_until(f"{t}/end") == [f"{t}/open"]
    assert site.skipped() >= before + 2


def test_overlapping_allows_duplicate_neither_a_message_nor_its_identifiers(site):
    t = site.level
    user, admin = site.user("reader", "read", f"{t}/+/x", f"{t}/a/+", f"{t}/end"), site.connect()
    for topic in ("a/x", "a/y", "b/x", "b/y"):
        admin.store(f"{t}/{topic}", retain=True)
    client = site.connect(user, t, clean=False)
    assert client.subscribe_as(7, "#") == 1
    assert sorted(client.message().topic for _ in range(3)) == [f"{t}/a/x", f"{t}/a/y", f"{t}/b/x"]
    for is_online in (True, False):
        if not is_online:
            client.leave()
        for topic in ("a/x", "b/y", "end"):
            admin.store(f"{t}/{topic}")
        client = client if is_online else site.connect(user, t, clean=False)
        assert client.until_topic(f"{t}/end") == [(f"{t}/a/x", b"x", False, b"\x0b\x07")]


def test_subscriptions_that_are_narrowed_to_one_filter_stay_apart(site):
    t = site.level
    client = site.subscriber(site.user("reader", "read", f"{t}/a"), "#", "+/a", f"{t}/a", "#")
    admin = site.connect()
    for leaving in (f"{t}/a", "#"):
        client.unsubscribe(leaving)
        admin.store(f"{t}/a", leaving)
        assert client.message().payload == leaving.encode()


def test_a_live_subscription_follows_grants_and_revocations(site):
    t, other = site.level, f"{site.level}other"
    user, admin = site.user("reader", "read", f"{t}/end"), site.connect()
    client = site.subscriber(user, "#")
    for level in (t, other):
        admin.store(f"{level}/a", "before")
        site.allow(user, "read", f"{level}/a")
        admin.store(f"{level}/a", "granted")
        assert client.message()[:2] == (f"{level}/a", b"granted")
        site.revoke(user, "read", f"{level}/a")
        admin.store(f"{level}/a", "revoked")
        site.allow(user, "read", f"{level}/a")
        admin.store(f"{level}/a", "again")
        assert client.message()[:2] == (f"{level}/a", b"again")


def test_a_stored_subscription_is_widened_from_when_its_client_left(site):
    t, other = site.level, f"{site.level}other"
    user, admin = site.user("reader", "read", f"{t}/#"), site.connect()
    admin.store(f"{other}/before")
    client = site.subscriber(user, "#", client_id=t, clean=False)
    admin.store(f"{other}/denied")
    client.leave()
    site.allow(user, "read", f"{other}/#")
    admin.store(f"{other}/granted")
    assert site.connect(user, t, clean=False).message().topic == f"{other}/granted"


# === a right does not outlive its revocation ===


@pytest.mark.parametrize("how", ["revoke", "deny"])
def test_nothing_queued_or_in_flight_comes_after_a_revocation(site, how):
    """I-MQTT-6: a message leaves for a client only if the present rules allow it."""
    t = site.level
    user, admin = site.user("reader", "read", f"{t}/a", f"{t}/end"), site.connect()
    client = site.subscriber(user, f"{t}/#", qos=2, client_id=t, clean=False)
    admin.store(f"{t}/a", qos=1)
    admin.store(f"{t}/a", qos=2)
    _, exactly_once = client.hold(), client.hold()
    client.leave()
    admin.store(f"{t}/a")
    admin.store(f"{t}/end")
    getattr(site, how)(user, "read", f"{t}/a")

    client = site.connect(user, t, clean=False)
    # The client may have the message, and must learn that its packet id is free.
    assert client.expect(PUBREL) == exactly_once
    client.send(packet(0x70, exactly_once))
    assert client.topics_until(f"{t}/end") == []


def test_what_waits_for_a_connected_client_is_checked_when_it_leaves(site):
    t = site.level
    user, admin = site.user("reader", "read", f"{t}/a", f"{t}/end"), site.connect()
    client = site.subscriber(user, f"{t}/#", window=1, client_id=t, clean=False)
    for topic in ("a", "a", "a", "end"):
        admin.store(f"{t}/{topic}")
    first, before = client.hold(), site.skipped()
    site.revoke(user, "read", f"{t}/a")
    client.send(packet(0x40, first))
    assert client.topics_until(f"{t}/end") == []
    assert site.skipped() == before + 2
    # The cursor has moved on.
    client.leave()
    site.allow(user, "read", f"{t}/a")
    admin.store(f"{t}/end")
    assert site.connect(user, t, clean=False).topics_until(f"{t}/end") == []


def test_a_retained_message_is_withheld_while_its_user_lacks_write(site):
    t, mine, end = site.level, f"{site.level}/{site.level}-c", f"{site.level}/zz"
    user = site.user("device")
    rule = ("--principal", f"User:{user}", "--allow", "write", "--mqtt", f"{t}/%c", "--host", site.node.host)
    site.node.cli("acl", "add", *rule)
    site.connect(user, f"{t}-c").store(mine, retain=True)
    site.connect().store(end, retain=True)
    assert site.retained(ADMIN, f"{t}/#", end) == [mine]
    site.node.cli("acl", "remove", *rule)
    site.allow(user, "write", f"{t}/%u")
    assert site.retained(ADMIN, f"{t}/#", end) == []
    site.allow(user, "write", f"{t}/#")
    assert site.retained(ADMIN, f"{t}/#", end) == [mine]


def test_what_a_removal_below_level_9_has_withheld_stays_so(make_secured):
    node = make_secured("removed-at-8", {"mainstem.feature.level.max": 8})
    with closing(Site(node, "old")) as site:
        user = site.user("device", "write", "old/#")
        site.connect(user).store("old/a", retain=True)
        site.connect().store("old/z", retain=True)
        assert "withheld 1 retained message" in node.cli("user", "remove", user).stdout

    del node.settings["mainstem.feature.level.max"]
    node.restart()
    with closing(Site(node, "old")) as site:
        site.connect(site.user("device")).store("old/b", retain=True)
        node.cli("user", "remove", user)
        assert site.retained(ADMIN, "old/#", "old/z") == ["old/b"]
    node.stop()


@pytest.mark.parametrize("lost", ["--group", "--mqtt"])
def test_a_member_that_loses_its_right_leaves_its_messages_to_the_others(site, lost):
    t, group = site.level, f"mqtt:{site.level}"
    loser, keeper = (site.user(name, "read", f"{t}/#") for name in ("loser", "keeper"))
    for user in (loser, keeper):
        site.node.allow(f"User:{user}", "read", "--group", group)
    admin, share = site.connect(), f"$share/{t}/{t}/#"
    losing = site.subscriber(loser, share, window=1)
    for number in range(4):
        admin.store(f"{t}/{number}")
    # The others wait for its window.
    first = losing.hold()
    keeping = site.subscriber(keeper, share)
    right = (f"User:{loser}", "read", lost, group if lost == "--group" else f"{t}/#")
    site.node.revoke(*right)
    for number in range(4, 8):
        admin.store(f"{t}/{number}")
    assert sorted(keeping.message().topic for _ in range(7)) == [f"{t}/{number}" for number in range(1, 8)]
    losing.send(packet(0x40, first))
    losing.ping()

    site.node.allow(*right)
    keeping.leave()
    admin.store(f"{t}/end")
    assert losing.topics_until(f"{t}/end") == []


@pytest.mark.parametrize("keeps", [False, True])
def test_user_remove_withholds_no_retained_message(site, keeps):
    t, cli = site.level, site.node.cli
    user = site.user("device", "write", f"{t}/a", f"{t}/revoked")
    client = site.connect(user)
    client.store(f"{t}/a", retain=True)
    client.store(f"{t}/revoked", retain=True)
    site.revoke(user, "write", f"{t}/revoked")
    site.connect().store(f"{t}/z", retain=True)
    assert "would keep 1 retained message" in cli("user", "remove", user, "--dry-run").stdout
    removal = cli("user", "remove", user, *(["--keep-retained"] if keeps else []))
    assert "withh" not in removal.stderr
    counts = ["kept 1 retained message", "withheld 1 retained message"]
    assert removal.stdout.splitlines()[1:] == (counts if keeps else [])
    assert site.retained(ADMIN, f"{t}/#", f"{t}/z") == [f"{t}/a"]
    listed = cli("mqtt", "retained", "--filter", f"{t}/#").stdout.splitlines()
    assert [line.endswith(" withheld=true") for line in listed] == [False, True, False]

    site.revoke(user, "write", f"{t}/a")
    assert site.retained(ADMIN, f"{t}/#", f"{t}/z") == ([f"{t}/a"] if keeps else [])


def test_a_removed_users_retained_messages_stay_by_its_roles_until_it_is_retired(site):
    t, name = site.level, f"{site.level}-engineer"
    site.node.allow(f"Role:{t}", "write", "--mqtt", f"{t}/#")
    site.passwords[name] = site.node.add_user(name, roles=[t])
    site.connect(name).store(f"{t}/config", retain=True)
    site.connect().store(f"{t}/z", retain=True)

    for command in (("remove", name), ("add", name), ("remove", name)):
        site.node.cli("user", *command)
        assert site.retained(ADMIN, f"{t}/#", f"{t}/z") == [f"{t}/config"]
    assert name not in site.node.cli("user", "list").stdout

    assert "1 retained message" in site.node.cli("user", "retire", name, "--yes").stdout
    assert site.retained(ADMIN, f"{t}/#", f"{t}/z") == []


def test_user_remove_keeps_what_is_published_until_the_removal(site):
    user, stored = site.user("busy", "write", f"{site.level}/#"), []
    client = site.connect(user)

    def publish():
        with suppress(AssertionError, OSError):
            for number in itertools.count():
                client.store(f"{site.level}/{number}", retain=True)
                stored.append(f"topic={site.level}/{number}")

    with ThreadPoolExecutor(1) as pool:
        pool.submit(publish)
        until(lambda: len(stored) > 100, "the client publishes", LIMIT_S)
        site.node.cli("user", "remove", user, "--keep-retained")
    listed = site.node.cli("mqtt", "retained", "--all", "--filter", f"{site.level}/#").stdout.splitlines()
    assert set(stored) <= {line.split()[0] for line in listed if "withheld" not in line}


def test_the_log_names_a_denied_will_as_the_cause(site):
    will = (f"$SYS/broker/connection/{site.level}/state", 0)
    site.connect(site.user("bridge", "read,write", "#"), will=will, reason=NOT_AUTHORIZED)
    until(lambda: "no Write on the will topic" in site.node.log_path.read_text(), "the cause in the log")
