"""MQTT sessions of users as they move between three nodes, and subscriptions while their rules keep changing."""

import itertools
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness.ruled import NOT_AUTHORIZED, RuledClient, Site
from harness.secured import ADMIN
from harness.secured_cluster import SecuredCluster
from harness.wait import let_pass, until

pytestmark = [pytest.mark.long, pytest.mark.default_timers]
LEVELS = (f"m{number}" for number in itertools.count())


@pytest.fixture(scope="module")
def cluster(request):
    made = SecuredCluster(request.session.directory / "mqtt-moves", 3, {"mqtt.allow.anonymous": "true"})
    request.session.clusters.append(made)
    made.start()
    yield made
    made.stop()
    request.session.clusters.remove(made)


@pytest.fixture
def sites(cluster):
    """One for each node, with the same users."""
    level = next(LEVELS)
    made = [Site(node, level) for node in cluster.members]
    for site in made:
        site.passwords, site.clients = made[0].passwords, made[0].clients
    yield made
    made[0].close()


def spread():
    let_pass(1.0, "a change holds on the other nodes within a second")


def race(sites, users, client_id, clean):
    """Each user connects at its own node; returns the one that wins, and its connection."""
    with ThreadPoolExecutor(len(users)) as pool:
        logins = [(site.node, client_id, (user, site.passwords[user])) for site, user in zip(sites, users, strict=True)]
        clients = list(pool.map(lambda login: RuledClient(*login, clean=clean), logins))
    sites[0].clients.extend(clients)
    assert sorted(client.reason for client in clients) == [0, NOT_AUTHORIZED, NOT_AUTHORIZED]
    return next((user, client) for user, client in zip(users, clients, strict=True) if client.reason == 0)


def test_one_user_wins_a_race_and_the_id_is_free_when_its_session_ends(sites):
    users = [sites[0].user(name) for name in "abc"]
    spread()
    for _ in range(20):
        _, winner = race(sites, users, sites[0].level, clean=True)
        winner.ping()
        winner.leave()


def test_an_anonymous_session_passes_to_one_of_the_users_that_race_for_it(sites):
    first, t = sites[0], sites[0].level
    first.allow("*", "read", f"{t}/#")
    users = [first.user(name) for name in "abc"]
    spread()
    for number in range(9):
        anonymous = sites[number % 3].subscriber(None, f"{t}/{number}", client_id=f"{t}-id{number}", clean=False)
        if number % 2:
            anonymous.leave()
        user, winner = race(sites, users, f"{t}-id{number}", clean=False)
        assert winner.session_present
        first.connect().store(f"{t}/{number}")
        assert winner.message().topic == f"{t}/{number}"
        for site in sites:
            site.connect(None, f"{t}-id{number}", reason=NOT_AUTHORIZED)
            assert site.connect(user, f"{t}-id{number}", clean=False).session_present


@pytest.mark.parametrize("clean", [False, True])
def test_a_stored_user_gets_its_name_back_from_a_session_at_another_node(sites, clean):
    guest, pump = sites[0].user("guest"), sites[0].user("pump")
    spread()
    for number, site in enumerate(sites):
        other = sites[number - 1]
        other.connect(guest, pump, clean=clean)
        device = site.connect(pump, pump)
        site.node.audited(operation="take-client-id", resource=f"mqtt-session:{pump} of User:{guest}")
        other.connect(guest, pump, reason=NOT_AUTHORIZED)
        device.leave()


def test_a_removal_ends_sessions_and_withholds_retained_messages_on_all_nodes(sites):
    first, t = sites[0], sites[0].level
    user = first.user("device", "read,write", f"{t}/#")
    spread()
    for number, site in enumerate(sites):
        site.subscriber(user, f"{t}/none", client_id=f"{t}-id{number}", clean=False).leave()
        site.connect(user).store(f"{t}/{number}", retain=True)
    first.connect().store(f"{t}/zz", retain=True)
    assert [len(site.retained(ADMIN, f"{t}/#", f"{t}/zz")) for site in sites] == [3] * 3
    first.node.cli("user", "remove", user)
    first.user("device")
    spread()
    for number, site in enumerate(sites):
        assert len(site.retained(ADMIN, f"{t}/#", f"{t}/zz")) == 3
        assert not site.connect(user, f"{t}-id{(number + 1) % 3}", clean=False).session_present


def test_what_stays_allowed_comes_once_and_in_order_while_other_rules_change(sites):
    first, t, count = sites[0], sites[0].level, 2000
    reader = first.user("reader", "read", f"{t}/a/#")
    members = [first.user(name, "read", f"{t}/#") for name in ("steady", "flapping")]
    rights = [(f"User:{member}", "read", "--group", f"mqtt:{t}") for member in members]
    for right in rights:
        first.node.allow(*right)
    publisher = sites[1].connect()
    publisher.store(f"{t}/first")
    plain = first.subscriber(reader, "#", window=5)
    shared = [first.subscriber(member, f"$share/{t}/{t}/a/x", window=1) for member in members]

    with ThreadPoolExecutor(1) as pool:
        publishing = pool.submit(lambda: [publisher.store(f"{t}/a/x", str(number)) for number in range(count)])
        while not publishing.done():
            for change in (first.allow, first.revoke):
                change(reader, "read", f"{t}/+/x")
            for change in (first.node.revoke, first.node.allow):
                change(*rights[1])
        publishing.result()
    first.node.revoke(*rights[1])
    assert [int(plain.message().payload) for _ in range(count)] == list(range(count))
    received = [shared[1].message(), *(shared[0].message() for _ in range(count - 1))]
    assert sorted(int(message.payload) for message in received) == list(range(count))


def test_a_share_group_serves_only_the_members_with_the_right_at_any_node(sites):
    first, t = sites[0], sites[0].level
    users = [first.user(name, "read", f"{t}/#") for name in "abc"]
    rights = [(f"User:{user}", "read", "--group", f"mqtt:{t}") for user in users]
    for right in rights:
        first.node.allow(*right)
    spread()
    members = [site.subscriber(user, f"$share/{t}/{t}/#") for site, user in zip(sites, users, strict=True)]
    publisher = first.connect()
    for keeper, member in enumerate(members):
        first.node.allow(*rights[keeper])
        for loser in range(keeper + 1, 3) if keeper == 0 else [keeper - 1]:
            first.node.revoke(*rights[loser])
        spread()
        topics = [f"{t}/{keeper}/{number}" for number in range(6)]
        for topic in topics:
            publisher.store(topic)
        assert [member.message().topic for _ in topics] == topics


def test_a_removal_ends_the_parked_sessions_of_a_node_that_is_down(cluster, sites):
    controller = cluster.controller()
    owner = next(site for site in sites if site.node.number != controller)
    other = next(site for site in sites if site is not owner)
    user = other.user("parked", "read", f"{other.level}/#")
    spread()
    for number in range(8):
        owner.subscriber(user, f"{other.level}/#", client_id=f"{user}-{number}", clean=False).leave()
    until(lambda: owner.node.metric("mainstem_mqtt_sessions", state="offline") >= 8, "they are offline")
    owner.node.pause()
    other.node.cli("user", "remove", user)
    owner.node.kill()
    owner.node.start()
    cluster.wait_formed()
    until(lambda: user not in other.node.cli("mqtt", "sessions").stdout, "the sessions have ended", 60, every_s=0.5)
