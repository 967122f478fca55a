"""Login sessions, the ACLs on the routes of `/api/v1`, and requests that other sites make a browser send."""

import itertools
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from harness.api import Api, Rejected, Tail, commit, values
from harness.ruled import NOT_AUTHORIZED, RuledClient
from harness.secured import basic
from harness.tokens import Issuer
from harness.wait import until

SETTINGS = {"admin.allowed.hosts": "broker.example"}
ONE = [{"key": {"text": "k"}, "value": {"text": "one"}}]
# Over plain HTTP, a GET of a page's own origin has neither Origin nor Sec-Fetch-Site.
BROWSER = {"User-Agent": "Mozilla/5.0 (X11; Linux x86_64)"}
NUMBERS = itertools.count()


@pytest.fixture(scope="module")
def issuer(tmp_path_factory):
    return Issuer(tmp_path_factory.mktemp("issuer"))


@pytest.fixture(scope="module")
def root(make_secured, issuer):
    node = make_secured("api-security", {**issuer.settings, "connection.failed.authentication.delay.ms": 0})
    yield Api(node)
    node.stop()


class User(Api):
    """A new user with these operations on Cluster."""

    def __init__(self, root, *operations):
        self.root, self.name = root, f"user-{next(NUMBERS)}"
        self.password = root.post("/users/add", name=self.name)["password"]
        super().__init__(root.node, basic(self.name, self.password))
        for operation in operations:
            self.rule("allow", operation, "kafka-cluster", "cluster")

    def rule(self, permission, operation, name, resource="topic", change="add"):
        rule = {"principal": f"User:{self.name}", "permission": permission, "operation": operation}
        self.root.post(f"/acls/{change}", acls=[{**rule, "resource": resource, "name": name}])


def session_of(api):
    return Api(api.node, {"Authorization": f"Session {api.post('/login')['token']}"})


def publish(api, *names):
    for name in names:
        api.post("/mqtt/publish", topic=name, payload={"text": name}, qos=1)


# === login sessions ===


def test_a_session_has_the_present_rights_of_its_user(root):
    assert Api(root.node, {}).get("/info") == {"security": True}
    assert Api(root.node, {}).post_status("/login") == 401
    assert User(root).post_status("/login") == 403
    user = User(root, "describe")
    assert Api(root.node, basic(user.name, "wrong")).post_status("/login") == 401
    login = user.post("/login")
    assert (login["principal"], login["may_alter"]) == (f"User:{user.name}", False)
    assert login["expires_at_ms"] / 1000 - time.time() == pytest.approx(12 * 3600, abs=300)
    session = session_of(user)
    assert (session.get_status("/status"), session.post_status("/users/add", name="by-session")) == (200, 403)
    user.rule("allow", "alter", "kafka-cluster", "cluster")
    assert session.post_status("/users/add", name="by-session") == 200 and user.post("/login")["may_alter"]
    user.rule("deny", "all", "kafka-cluster", "cluster")
    assert session.get_status("/status") == 403
    for token in ("", login["token"][:-1], login["token"] + "A"):
        assert Api(root.node, {"Authorization": f"Session {token}"}).get_status("/status") == 401
    assert login["token"] not in root.node.log_path.read_text() + root.node.audit_path.read_text()


def test_logout_ends_only_its_session(root):
    user = User(root, "describe")
    first, second = session_of(user), session_of(user)
    assert first.post("/logout") == {}
    assert [one.get_status("/status") for one in (first, second, user)] == [401, 200, 200]


def test_a_session_cannot_prolong_itself(root):
    assert session_of(User(root, "describe")).post_status("/login") == 400


@pytest.mark.parametrize("change", ["password", "roles", "removal", "ban"])
def test_a_change_of_the_user_ends_its_sessions_for_good(root, change):
    user, other = User(root, "describe"), session_of(User(root, "describe"))
    session = session_of(user)
    if change == "password":
        root.post("/users/passwd", name=user.name)
    elif change == "roles":
        root.post("/users/passwd", name=user.name, keep_password=True, roles=["other"])
    elif change == "removal":
        root.post("/users/remove", name=user.name)
        root.post("/users/add", name=user.name, password=user.password)
    else:
        root.post("/bans/add", kind="user", value=user.name)
        assert session.get_status("/status") in (401, 403)
        root.post("/bans/remove", kind="user", value=user.name)
    assert (session.get_status("/status"), other.get_status("/status")) == (401, 200)


def test_a_session_ends_with_its_token(root, issuer):
    user = User(root, "describe")
    bearer = Api(root.node, {"Authorization": f"Bearer {issuer.token(user.name, expires_in=600)}"})
    assert bearer.post("/login")["expires_at_ms"] / 1000 - time.time() == pytest.approx(600, abs=120)
    assert session_of(bearer).get_status("/status") == 200


def test_without_security_there_is_no_login(broker):
    api = Api(broker)
    assert api.get("/info") == {"security": False}
    assert (api.post_status("/login"), api.get_status("/denials"), api.get_status("/acls/page")) == (409, 409, 409)


# === ACLs ===


def test_topics_need_kafkas_rights(root):
    user = User(root, "alter")
    root.post("/topics/create", name="hidden")
    assert user.items("/topics", internal=True, limit=1) == []
    for name in ("hidden", "absent"):
        assert {user.get_status(f"/topics/{part}", name=name) for part in ("show", "partitions")} == {403}
        assert user.get_status("/topics/segments", name=name, partition=0) == 403
        assert {user.post_status(f"/topics/{change}", name=name) for change in ("create", "delete")} == {403}
        assert user.post_status("/records/produce", topic=name, records=ONE) == 403
        assert user.get_status("/records", topic=name) == 403
    user.rule("allow", "write", "own")
    assert user.post_status("/records/produce", topic="own", records=ONE) in (403, 404)
    user.rule("allow", "create", "own")
    assert user.post("/topics/create", name="own")["configs"] is None
    user.post("/records/produce", topic="own", records=ONE)
    assert [one["name"] for one in user.items("/topics", limit=1)] == ["own"]
    assert (user.get_status("/records", topic="own"), user.post_status("/topics/delete", name="own")) == (403, 403)
    for operation in ("read", "describe-configs", "delete"):
        user.rule("allow", operation, "own")
    assert values(user.records(topic="own")) == [b"one"] and user.get("/topics/show", name="own")["configs"]
    user.post("/topics/delete", name="own")
    root.node.audited(event="change", principal=f"User:{user.name}", protocol="admin")


def test_groups_need_kafkas_rights(root):
    user = User(root, "alter")
    for topic in ("seen", "unseen"):
        root.post("/records/produce", topic=topic, partition=0, records=ONE)
        commit(root.node, "team", topic, {0: 0})
    assert user.items("/groups", limit=1) == []
    for group in ("team", "absent"):
        assert {user.get_status(f"/groups/{part}", id=group) for part in ("show", "members", "offsets")} == {403}
    user.rule("allow", "describe", "team", "group")
    user.rule("allow", "read", "seen")
    assert [(one["id"], one["lag"]) for one in user.items("/groups")] == [("team", 1)]
    assert [one["topic"] for one in user.items("/groups/offsets", id="team")] == ["seen"]
    for dry_run in (True, False):
        assert user.post_status("/groups/reset", id="team", topic="seen", to="latest", dry_run=dry_run) == 403
    user.rule("allow", "read", "team", "group")
    assert user.post_status("/groups/reset", id="team", topic="unseen", to="latest") == 403
    user.post("/groups/reset", id="team", topic="seen", partition=0, to="latest")
    user.post_status("/groups/reset", id="team", to="latest")
    assert [one["committed"] for one in root.items("/groups/offsets", id="team")] == [1, 0]


def test_a_filter_rule_gives_only_the_mqtt_view_of_its_topics(root):
    user = User(root, "describe")
    publish(root, "farm/mine/1", "farm/theirs/1", "farm/mine/2", "town/mine/1")
    assert user.get_status("/records", filter="#") == 403
    user.rule("allow", "read", "mqtt:farm/mine/#")
    user.rule("allow", "read", "mqtt:$replay/#")
    for direction in ("forward", "backward"):
        items = user.records(filter="#", limit=1, direction=direction)
        assert sorted(values(items)) == [b"farm/mine/1", b"farm/mine/2"]
        assert [one["kafka"] for one in items] == [None, None]
    assert (user.get_status("/records", topic="farm"), user.get_status("/records", filter="town/#")) == (403, 403)
    assert sorted(values(user.records(filter="#", text="/1"))) == [b"farm/mine/1"]
    names = {one["name"] for one in user.get("/records/summary", filter="#")["items"]}
    assert names <= {"farm/mine/1", "farm/mine/2"} and names
    assert user.get_status("/records/summary", topic="farm") == 403


def test_a_filter_deny_hides_its_records_and_closes_the_topic(root):
    user = User(root, "alter")
    publish(root, "house/door", "house/safe")
    user.rule("allow", "all", "house")
    assert all(one["kafka"] for one in user.records(filter="house/#"))
    cursor = user.get("/records", topic="house", limit=1)["next"]
    user.rule("deny", "all", "mqtt:house/safe")
    (door,) = user.records(filter="house/#")
    assert (door["mqtt"]["topic"], door["kafka"]) == ("house/door", None)
    assert user.get_status("/records", filter="house/safe") == 403
    assert {user.get_status("/records", topic="house", cursor=one) for one in (None, cursor)} == {403}
    assert user.post_status("/records/produce", topic="house", records=ONE) == 403


def test_the_cursor_of_another_user_opens_nothing(root):
    user = User(root, "describe")
    user.rule("allow", "read", "public")
    publish(root, "public/1")
    cursors = [root.get("/records", filter="#", direction="backward", limit=1)["tail"]]
    publish(root, "private/1", "private/2")
    cursors.append(root.get("/records", topic="private", limit=1)["next"])
    for cursor, selector in itertools.product(cursors, ({"topic": "public"}, {"filter": "#"})):
        status, page = user.send("GET", "/records", {**selector, "cursor": cursor})
        assert status == 400 or {one["topic"] for one in page["items"]} <= {"public"}


@pytest.mark.parametrize("loss", ["rule", "logout"])
def test_a_waiting_tail_gets_nothing_that_was_written_after_its_right_ended(root, loss):
    user, topic = User(root, "describe"), f"watched-{loss}"
    user.rule("allow", "read", topic)
    publish(root, topic)
    session = session_of(user)
    tail = Tail(session, topic=topic)
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(tail.read, 2000)
        # No route shows that a read waits. If it has not begun after this one, it is rejected at once.
        Tail(session, topic=topic).read(200)
        if loss == "rule":
            user.rule("allow", "read", topic, change="remove")
        else:
            session.post("/logout")
        publish(root, topic)
    assert isinstance(waiting.exception(), Rejected) or waiting.result() == []


def test_internal_topics_stay_closed(root):
    user = User(root, "alter")
    user.rule("allow", "all", "*")
    root.post("/mqtt/publish", topic="kept/a", payload={"text": "x"}, retain=True)
    root.post("/groups/reset", id="any", topic="kept", to="latest")
    internal = [one["name"] for one in root.items("/topics", internal=True) if one["internal"]]
    assert {"__consumer_offsets", "__mqtt_retained"} <= set(internal)
    for name in {*internal, "__mainstem_users"}:
        assert root.post_status("/records/produce", topic=name, records=ONE) in (400, 403), name
        if name.startswith(("__mqtt", "__mainstem")):
            assert root.post_status("/topics/delete", name=name) in (400, 403), name
            assert user.get_status("/records", topic=name) == 403, name
        assert root.records(filter=f"{name}/#") == []
    assert root.get_status("/records", topic="__mainstem_users") == 403
    assert root.records(topic="__mqtt_retained")
    assert not {one["topic"] for one in root.records(filter="#")} & set(internal)


def test_denials_are_listed_newest_first_and_can_be_explained(root):
    user = User(root, "describe")

    def denials():
        return [one for one in root.get("/denials")["items"] if one["principal"] == f"User:{user.name}"]

    with closing(RuledClient(root.node, "<pump>", (user.name, user.password))) as client:
        assert [client.publish("vault/a", b"x", 1) for _ in range(3)] == [NOT_AUTHORIZED] * 3
    until(lambda: sum(one["count"] for one in denials()) == 3, denials)
    assert user.get_status("/records", topic="vault") == 403
    newest, *_, oldest = until(lambda: (found := denials())[0]["protocol"] == "admin" and found, denials)
    assert (newest["operation"], newest["resource"]) == ("read", "topic vault")
    keys = ("protocol", "client_id", "host", "operation", "resource")
    assert [oldest[key] for key in keys] == ["mqtt", "<pump>", "127.0.0.1", "write", "mqtt:vault/a"]
    asked = {key: oldest[key] for key in ("principal", "operation", "host", "client_id")}
    assert not root.get("/acls/check", **asked, resource="mqtt", name="vault/a")["allowed"]
    for number in range(110):
        user.get_status("/topics/show", name=f"flood-{number}")
    until(lambda: any(one["resource"] == "topic flood-109" for one in denials()), "the last denial")
    assert len(root.get("/denials")["items"]) == 100


def test_acls_and_users_are_paged_and_searched(root):
    rule = {"permission": "allow", "resource": "topic"}
    combinations = itertools.product(["User:paged-a", "Role:b"], ["paged-t", "other"], ["read", "write"])
    root.post("/acls/add", acls=[{**rule, "principal": p, "name": n, "operation": o} for p, n, o in combinations])
    everything = root.get("/acls")
    assert root.items("/acls/page", limit=7) == everything
    found = root.items("/acls/page", search="paged-", limit=1)
    assert len(found) == 6 and found == [one for one in everything if "paged-" in one["principal"] + one["name"]]
    for name in ("pre", "pre-1", "pre-2", "pre-3", "prf"):
        root.post("/users/add", name=name)
    first = root.get("/users", prefix="pre-", limit=2)
    last = root.get("/users", prefix="pre-", limit=2, after=first["next"])
    assert ([one["name"] for one in first["users"] + last["users"]], last["next"]) == (
        ["pre-1", "pre-2", "pre-3"],
        None,
    )


# === other sites ===


@pytest.mark.parametrize("is_secured", [False, True], ids=["open", "secured"])
def test_a_page_of_another_origin_is_rejected(broker, root, is_secured):
    api = root if is_secured else Api(broker)
    scheme, port = "https" if is_secured else "http", api.node.ports["admin"]
    own = f"{scheme}://127.0.0.1:{port}"
    for origin in ("https://site.example", "null", f"{scheme}://127.0.0.1:1", f"{own}.site.example", own[:-1]):
        page = Api(api.node, {**api.headers, **BROWSER, "Origin": origin})
        assert page.post_status("/topics/create", name="planted") == 403, origin
        assert (page.get_status("/topics"), page.post_status("/topics")) == (403, 403), origin
        message = b'{"topic": "planted", "payload": {"text": ""}}'
        assert page.exchange("POST", "/api/v1/mqtt/publish", message)[0] == 403
        assert "Access-Control-Allow-Origin" not in page.exchange("OPTIONS", "/api/v1/topics/create")[1]
    assert Api(api.node, {**api.headers, **BROWSER, "Origin": own}).post_status("/topics/create", name="planted") == 200


def test_a_proxy_may_replace_the_host_and_another_site_may_not_embed(broker):
    def status(**headers):
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        return Api(broker, BROWSER | named).get_status("/topics")

    assert status(origin="https://proxy.example", sec_fetch_site="same-origin") == 200
    assert status(origin="http://broker.example") == 200
    assert status(origin="https://broker.example", sec_fetch_site="same-site") == 403
    assert status(sec_fetch_mode="no-cors", sec_fetch_site="cross-site") == 403


def test_without_security_a_browser_must_use_a_known_host(broker, root):
    def status(host, headers=BROWSER, api=None):
        api = api or Api(broker)
        named = {"Host": f"{host}:{api.node.ports['admin']}"}
        return Api(api.node, {**api.headers, **headers, **named}).get_status("/topics")

    for host in ("127.0.0.1", "[::1]", "localhost", "broker.example", "Broker.Example"):
        assert status(host) == 200, host
    for host in ("site.example", "localhost.site.example", "127.0.0.1.site.example", "not-broker.example"):
        assert status(host) == 403, host
    assert status("site.example", {"Origin": f"http://site.example:{broker.ports['admin']}"}) == 403
    # Prometheus and curl may use any name, and with security so may a browser.
    assert (status("site.example", {"User-Agent": "curl/8"}), status("site.example", api=root)) == (200, 200)
