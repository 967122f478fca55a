"""Under a mount point, the rules of a token reach no further over admin HTTP than over MQTT."""

import pytest

from harness.api import Api
from harness.broker import free_ports
from harness.gateways import Gateways
from harness.secured import basic
from harness.secured_cluster import SecuredCluster
from harness.tokens import Issuer
from harness.wait import until

LIMIT_S = 60.0
MOUNT_POINT = "mqtt.mount.point"
DEVICE = ("deny publish firmware/#", "deny subscribe secret", "allow all #")
X = {"text": "x"}


@pytest.fixture(scope="module")
def issuer(tmp_path_factory):
    return Issuer(tmp_path_factory.mktemp("issuer"))


def settings_of(issuer):
    return {**issuer.settings, "mainstem.auth.jwt.acl.claim": "acl", "num.partitions": 1}


def listener(name, mount_point):
    own = {"listen": f"127.0.0.1:{free_ports(1)[0]}", "mount.point": mount_point}
    return {f"mqtt.listeners.{name}.{key}": value for key, value in own.items()}


def bearer(node, issuer, user, rules=DEVICE):
    acl = [dict(zip(("permission", "action", "topic"), rule.split(" ", 2), strict=True)) for rule in rules]
    return Api(node, {"Authorization": f"Bearer {issuer.token(user, acl=acl)}"})


def publish(api, topic):
    return api.post_status("/mqtt/publish", topic=topic, payload=X, retain=True)


def allowed(api, *topics):
    statuses = {topic: publish(api, topic) for topic in topics}
    assert set(statuses.values()) <= {200, 403}, statuses
    return [topic for topic in topics if statuses[topic] == 200]


@pytest.fixture(scope="module")
def node(make_secured, issuer):
    """A backend's listener has no mount point, which leaves the prefix unambiguous."""
    own = {MOUNT_POINT: "fleet/%u/", "mqtt.emqx.topics": "true", "mqtt.allow.without.acl": "true"}
    node = make_secured("mounted-tokens", {**settings_of(issuer), **own, **listener("backend", "")})
    yield node
    node.stop()


def test_an_allow_holds_only_below_the_users_prefix(node, issuer):
    own = ["fleet/ann/state", "$delayed/600/fleet/ann/state"]
    others = ["fleet/bob/rpc", "$delayed/1/fleet/bob/rpc", "fleet/ann", "fleet/anna/x", "state", "fleet/ann/firmware/x"]
    assert allowed(bearer(node, issuer, "ann"), *own, *others) == own

    narrow = bearer(node, issuer, "ann", ["allow publish state", "allow publish fleet/bob/rpc"])
    assert allowed(narrow, "fleet/ann/state", "state", "fleet/bob/rpc") == ["fleet/ann/state"]
    assert allowed(bearer(node, issuer, "ann/x"), "fleet/ann/x/y", "fleet/bob/rpc") == []


def test_a_deny_holds_with_and_without_the_prefix_and_a_stored_allow_serves_a_backend(node, issuer):
    node.allow("User:backend", "write", "--mqtt", "#")
    node.allow("User:backend", "write", "--topic", "fleet")
    backend = bearer(node, issuer, "backend")
    assert allowed(backend, "fleet/bob/rpc", "firmware/x", "fleet/backend/firmware/x") == ["fleet/bob/rpc"]

    record = {"key": {"text": "backend/firmware/x"}, "value": X}
    assert backend.post_status("/records/produce", topic="fleet", records=[record]) == 403


@pytest.mark.parametrize("topic", ["fleet/ann/request", "$delayed/600/fleet/ann/request"])
def test_a_reply_cannot_be_directed_at_another_device(node, issuer, topic):
    device = bearer(node, issuer, "ann", ["allow publish request"])
    statuses = [
        device.post_status("/mqtt/publish", topic=topic, payload=X, properties={"response_topic": reply})
        for reply in ("fleet/ann/reply", "fleet/bob/rpc")
    ]
    assert statuses == [200, 403]


def test_a_password_gains_nothing_from_the_default_of_mqtt_clients(node):
    device = Api(node, basic("dan", node.add_user("dan")))
    assert allowed(device, "fleet/bob/rpc") == []


def test_reads_and_deletions_are_confined_too_and_so_is_a_session(node, issuer):
    node.allow("User:cat", "describe,alter", "--cluster")
    node.allow("User:cat", "read", "--mqtt", "$replay/#")
    for topic in ("fleet/cat/state", "fleet/cat/secret", "fleet/dog/state"):
        assert allowed(Api(node), topic, f"$delayed/600/{topic}") == [topic, f"$delayed/600/{topic}"]

    token = bearer(node, issuer, "cat", ["deny all secret", "allow all #"])
    session = Api(node, {"Authorization": f"Session {token.post('/login')['token']}"})
    for api in (token, session):
        assert [one["mqtt"]["topic"] for one in api.records(filter="fleet/#")] == ["fleet/cat/state"]
        for path in ("/mqtt/retained", "/mqtt/delayed"):
            assert [one["topic"] for one in api.items(path, filter="#")] == ["fleet/cat/state"]
        assert api.get_status("/mqtt/retained/show", topic="fleet/dog/state") == 403
        assert api.post_status("/mqtt/retained/delete", topic="fleet/dog/state") == 403
    assert token.post("/mqtt/delayed/cancel", filter="#")["cancelled"] == 1


@pytest.mark.parametrize(
    ("mount_points", "by_allow", "despite_deny"),
    [
        (["", ""], ["a/ann/x", "b/ann/x", "a/sites/x"], ["a/ann/firmware", "b/ann/firmware"]),
        (["a/%u/", "a/ann/"], ["a/ann/x"], ["b/ann/firmware"]),
        (["a/%u/", "b/%u/"], [], []),
        (["a/%c/", ""], [], ["b/ann/firmware"]),
        (["a/site", ""], [], ["a/ann/firmware", "b/ann/firmware"]),
    ],
    ids=["none", "same", "ambiguous", "client-id", "partial-level"],
)
def test_the_mount_points_of_all_listeners_count(request, make_secured, issuer, mount_points, by_allow, despite_deny):
    listeners = listener("one", mount_points[0]) | listener("two", mount_points[1])
    node = make_secured(f"mounted-tokens-{request.node.callspec.id}", settings_of(issuer) | listeners)
    device = bearer(node, issuer, "ann", ["deny publish eq firmware", "allow all #"])
    assert allowed(device, "a/ann/x", "b/ann/x", "a/sites/x") == by_allow

    node.allow("User:ann", "write", "--mqtt", "#")
    assert allowed(device, "firmware", "a/ann/firmware", "b/ann/firmware") == despite_deny
    node.stop()


def test_the_mount_point_of_a_node_counts_although_no_listener_uses_it(tmp_path, issuer):
    cluster = SecuredCluster(tmp_path, 1, settings_of(issuer) | {MOUNT_POINT: "fleet/%u/"})
    (node,) = cluster.members
    flags = ("--mqtt-listen", "--mqtt-ws-listen", "--mqtt-tls-listen", "--mqtt-wss-listen")
    command = node.command()
    for flag in flags:
        command[command.index(flag) + 1] = ""
    node.command = lambda: command

    try:
        wait_allowed(node.start(), issuer, ["fleet/ann/x"])
    finally:
        cluster.kill()


@pytest.fixture
def cluster(tmp_path, issuer):
    cluster = SecuredCluster(tmp_path, 3, settings_of(issuer))
    yield cluster
    cluster.kill()


def wait_allowed(node, issuer, expected):
    """Waits out the 503 of a partition without a leader. No other topic may ever be allowed."""

    def is_settled():
        device = bearer(node, issuer, "ann")
        statuses = {topic: publish(device, topic) for topic in ("fleet/ann/x", "fleet/bob/x")}
        assert all(topic in expected for topic, status in statuses.items() if status == 200), statuses
        return all(status == (200 if topic in expected else 403) for topic, status in statuses.items())

    until(is_settled, f"node {node.number} allows {expected}", LIMIT_S)


@pytest.mark.long
def test_the_mount_point_of_a_gateway_counts_at_a_broker(cluster, issuer):
    first = cluster.start().members[0]
    wait_allowed(first, issuer, ["fleet/ann/x", "fleet/bob/x"])
    with Gateways(cluster) as gateways:
        hidden = {"cluster.intended.differences": "mqtt.listeners.devices.mount.point"}
        gateways.add(listener("devices", "fleet/%u/") | hidden)
        wait_allowed(first, issuer, ["fleet/ann/x"])

        # The last gateway with a mount point still counts after it has left the cluster.
        plain = gateways.add()
        gateways.nodes[0].stop()
        gateways.wait_listed(first, "gateways", [plain.number])
        wait_allowed(first, issuer, ["fleet/ann/x"])


@pytest.mark.long
@pytest.mark.parametrize(
    ("mount_point", "expected"), [("fleet/%u/", ["fleet/ann/x"]), ("", ["fleet/ann/x", "fleet/bob/x"])]
)
def test_a_node_that_is_down_still_counts(cluster, issuer, mount_point, expected):
    first, second, third = cluster.members
    third.settings[MOUNT_POINT] = mount_point
    cluster.start()
    wait_allowed(second, issuer, expected)

    third.stop()
    first.restart()
    wait_allowed(first, issuer, expected)


def restart_without_the_third(cluster):
    """Afterwards no running node has ever heard from the third."""
    first, second, third = cluster.members
    third.stop()
    restart_together(first, second)


def restart_together(*nodes):
    for node in nodes:
        node.kill()
    for node in nodes:
        node.launch()
    for node in nodes:
        node.wait_ready()


@pytest.mark.long
@pytest.mark.parametrize("mounted", [0, 2], ids=["running", "down"])
def test_a_restart_of_all_running_nodes_forgets_no_mount_point(cluster, issuer, mounted):
    cluster.members[mounted].settings[MOUNT_POINT] = "fleet/%u/"
    restart_without_the_third(cluster.start())
    wait_allowed(cluster.members[1], issuer, ["fleet/ann/x"])


@pytest.mark.long
def test_a_gateways_mount_point_outlasts_a_restart_of_all_brokers(cluster, issuer):
    first = cluster.start().members[0]
    with Gateways(cluster) as gateways:
        gateway = gateways.add({MOUNT_POINT: "fleet/%u/"})
        gateway.stop()
        gateways.wait_listed(first, "gateways", [])
        restart_together(*cluster.members)
        wait_allowed(first, issuer, ["fleet/ann/x"])

        gateway.settings[MOUNT_POINT] = ""
        wait_allowed(gateway.start(), issuer, ["fleet/ann/x", "fleet/bob/x"])


@pytest.mark.long
def test_a_prefix_stays_ambiguous_while_one_of_its_gateways_is_stopped(cluster, issuer):
    first = cluster.start().members[0]
    with Gateways(cluster) as gateways:
        other = gateways.add({MOUNT_POINT: "plant/%u/"})
        gateway = gateways.add({MOUNT_POINT: "fleet/%u/"})
        wait_allowed(first, issuer, [])

        other.stop()
        gateways.wait_listed(first, "gateways", [gateway.number])
        wait_allowed(first, issuer, [])


@pytest.mark.long
def test_a_cluster_without_mount_points_does_not_wait_for_an_unknown_node(cluster, issuer):
    restart_without_the_third(cluster.start())
    wait_allowed(cluster.members[0], issuer, ["fleet/ann/x", "fleet/bob/x"])
