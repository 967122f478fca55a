"""Logins through a login service, and the rights that come with them or with a token, on one node."""

import hashlib
import hmac
import itertools
import json
import ssl
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from confluent_kafka import KafkaError, Producer

from harness.api import Api
from harness.broker import binary
from harness.device import V5, V311, Device
from harness.kafka_connection import Closed, KafkaConnection
from harness.login_service import PASSWORD, LoginService, rule
from harness.mqtt_auth import connect, last_words
from harness.ruled import LIMIT_S, NOT_AUTHORIZED, Site
from harness.secured import ADMIN, SecuredNode, basic
from harness.tokens import Issuer, base64url, unsigned, usual_claims
from harness.wait import until

LEVELS = (f"s{number}" for number in itertools.count())
SECRET = b"0123456789abcdef0123456789abcdef"
BAD_PASSWORD, UNAVAILABLE, BANNED, EXPIRED = 0x86, 0x88, 0x8A, 0xA0


@pytest.fixture(scope="module")
def service():
    return LoginService()


@pytest.fixture(scope="module")
def issuer(request):
    return Issuer(request.session.directory / "service-issuer")


@pytest.fixture(scope="module")
def node(request, make_secured, service, issuer):
    """It starts while its service is down."""
    files = request.session.directory / "service-issuer"
    (files / "headers").write_text("Authorization: Bearer of-the-broker\n")
    (files / "secret").write_bytes(SECRET)
    settings = {
        **service.settings,
        **issuer.settings,
        "mainstem.auth.http.headers.file": files / "headers",
        "mainstem.auth.http.deny.cache.ms": 600_000,
        "mainstem.auth.jwt.secret.file": files / "secret",
        "mainstem.auth.jwt.acl.claim": "acl",
        "mainstem.auth.jwt.roles.claim": "groups",
        "connection.failed.authentication.delay.ms": 0,
        "mainstem.log.level": "debug",
        "mqtt.tls.user.from": "password",
        "mqtt.emqx.topics": "true",
        "mqtt.presence.enable": "true",
        "super.users": "User:root",
        # Neither may let a client past the service.
        "mqtt.allow.anonymous": "true",
        "mqtt.allow.unknown.user": "true",
    }
    made = make_secured("service", settings)
    assert code(made, "early") == UNAVAILABLE
    service.start()
    yield made
    service.stop()
    made.stop()
    assert PASSWORD not in made.log_path.read_text() + made.audit_path.read_text()


@pytest.fixture
def site(node):
    made = Site(node, next(LEVELS))
    yield made
    made.close()


@pytest.fixture
def device(site, service):
    """Connects the user that has the level's name, with these rights. Each call has a new password."""

    def make(*acl, client_id=None, clean=True, will=None, reason=0, **fields):
        name = site.level
        service.allow(name, *acl, **fields)
        site.passwords[name] = service.passwords[name] = f"{PASSWORD}-{len(site.clients)}"
        return site.connect(name, client_id, reason, clean=clean, will=will)

    return make


def code(node, user, password=PASSWORD, level=5, **options):
    client = connect(node, f"id-{user}", level=level, user=user, password=password, **options)
    client.close()
    return client.reason


def paho_code(node, user, version):
    client = Device(node, f"paho-{user}", version)
    client.client.username_pw_set(user, PASSWORD)
    reason = client.start().connack[0].value
    client.stop()
    return reason


def kafka_code(node, user):
    with KafkaConnection(node.ports["sasl"]) as connection:
        try:
            return connection.plain(user, PASSWORD)["error_code"]
        except Closed:
            return "closed"


def produce(node, user, topic):
    errors = []
    producer = Producer(node.librdkafka(user, PASSWORD, "PLAIN"))
    producer.produce(topic, b"from kafka", "k", on_delivery=lambda error, _: errors.append(error and error.code()))
    producer.flush(LIMIT_S)
    return errors[0]


def hs256(claims, secret=SECRET, algorithm="HS256"):
    signed = unsigned({"alg": algorithm}, claims)
    return f"{signed}.{base64url(hmac.digest(secret, signed.encode(), hashlib.sha256))}"


ALLOWED, DENIED, FAILED = (0, 0, 0), (BAD_PASSWORD, 4, 58), (UNAVAILABLE, 3, "closed")
RESPONSES = [
    (204, b"", ALLOWED),
    (200, b'{"result":"allow"}', ALLOWED),
    *((200, body, DENIED) for body in (b'{"result":"deny"}', b'{"result":"ignore"}', b'{"ok":true}')),
    (200, b'{"result":"allow","expire_at":1}', DENIED),
    *((status, b'{"result":"allow"}', DENIED) for status in (400, 401, 403, 404)),
    *((status, b'{"result":"allow"}', FAILED) for status in (201, 307, 429, 500)),
    (200, b"allow", FAILED),
    (200, b'{"result":"allow"}' + b" " * 65_536, FAILED),
    (200, b'{"result":"allow","acl":[{"permission":"deny","action":"all","topic":"#","ipaddr":"::1"}]}', FAILED),
    (200, b'{"result":"allow","acl":[{"permission":"deny","action":"all","topic":"keys/%u"}]}', FAILED),
]


def test_each_response_has_its_outcome_and_only_failures_are_asked_again(node, service):
    for number, (status, body, expected) in enumerate(RESPONSES):
        user = f"row-{number}"
        service.responses[user] = status, body
        found = code(node, user), code(node, user, level=4), kafka_code(node, user)
        assert found == expected, (status, body[:40])
        assert len(service.calls(user)) == (3 if expected == FAILED else 2)
        service.allow(user)
        assert code(node, user) == (BAD_PASSWORD if expected == DENIED else 0)
    assert code(node, "row-0", "wrong") == BAD_PASSWORD
    for result in ("allow", "deny", "error"):
        assert node.metric("mainstem_auth_http_requests_total", result=result) >= 4


def test_a_node_does_not_start_with_a_placeholder_in_the_url(node, service, tmp_path):
    key = "mainstem.auth.http.url"
    other = SecuredNode(tmp_path, {key: service.settings[key] + "/${username}"}, node.home)
    other.launch()
    try:
        assert other.process.wait(LIMIT_S) != 0
    finally:
        other.kill()
    assert "placeholders are not filled in" in other.log_tail()
    file = tmp_path / "copied.toml"
    file.write_text(f'"{key}" = "https://localhost/${{username}}"\n')
    checked = subprocess.run([binary(), "config", "check", file], capture_output=True, text=True, check=False)
    assert checked.returncode != 0 and "placeholders are not filled in" in checked.stderr


def test_the_request_names_the_client_and_its_certificate(node, service):
    service.allow("named")
    certificate = node.authority.issue("CN=pump-1,O=Acme")
    assert code(node, "named", listener="mqtt_tls", certificate=certificate) == 0
    (request,) = service.calls("named")
    assert request.pop("headers")["authorization"] == "Bearer of-the-broker"
    assert request == {
        "clientid": "id-named",
        "username": "named",
        "password": PASSWORD,
        "peerhost": "127.0.0.1",
        "protocol": "mqtt",
        "cert_subject": "CN=pump-1,O=Acme",
        "cert_common_name": "pump-1",
    }
    assert code(node, "named", b"\xff") == BAD_PASSWORD


def test_real_clients_log_in_and_roles_serve_both_protocols(node, service, site):
    level, run = site.level, {"capture_output": True, "timeout": LIMIT_S, "check": False}
    node.allow(f"Role:{level}", "read,write", "--topic", level)
    service.allow("pump", f"allow publish {level}/${{username}}")
    service.allow("backend", roles=[level])
    service.responses["broken"] = 503, b""
    for version in (V5, V311):
        assert [paho_code(node, user, version) for user in ("pump", "nobody", "broken")] == [0, 0x86, 0x88]

    def mosquitto(program, user, *arguments):
        login = ["-h", node.host, "-p", str(node.mqtt_port), "-u", user, "-P", PASSWORD, "-q", "1"]
        return subprocess.run([program, *login, "-t", f"{level}/pump", *arguments], **run)

    assert mosquitto("mosquitto_pub", "pump", "-r", "-m", "21.5").returncode == 0
    assert mosquitto("mosquitto_pub", "nobody", "-m", "0").returncode == 4
    assert mosquitto("mosquitto_sub", "backend", "-C", "1").stdout == b"21.5\n"
    assert produce(node, "backend", level) is None
    assert produce(node, "pump", level) == KafkaError.TOPIC_AUTHORIZATION_FAILED
    login = [f"-X{key}={value}" for key, value in node.librdkafka("backend", PASSWORD, "PLAIN").items()]
    read = subprocess.run(["kcat", *login, "-C", "-t", level, "-e", "-q"], **run)
    assert sorted(read.stdout.splitlines()) == [b"21.5", b"from kafka"]


def test_the_service_speaks_for_no_known_user_and_bans_hold(node, service, site):
    stored = site.user("stored")
    for name in (stored, ADMIN, "root", "ANONYMOUS"):
        service.allow(name)
        assert (code(node, name), kafka_code(node, name), service.calls(name)) == (BAD_PASSWORD, 58, [])
    service.allow("guest", is_superuser=True)
    assert node.request("GET", "/status", basic("guest", PASSWORD))[0] == 401
    guest = connect(node, "guest", user="guest", password=PASSWORD)
    node.cli("ban", "add", "client", "id-guest")
    assert code(node, "guest") == BANNED
    node.add_user("guest")
    assert last_words(guest) == NOT_AUTHORIZED
    assert connect(node, "guest", user="guest", password=PASSWORD).reason == BAD_PASSWORD, "despite the cache"


def test_a_user_that_is_stored_later_gives_the_services_login_no_role(node, site, device):
    at = site.level
    node.allow(f"Role:{at}", "write", "--mqtt", f"{at}/#")
    site.allow(at, "read,write", f"{at}/own/#")
    watcher = site.subscriber(ADMIN, f"{at}/#")
    device(client_id=f"{at}-gone", clean=False, will=(f"{at}/own/will", 600)).close()
    client = device(client_id=at, clean=False)
    client.store(f"{at}/own/retained", retain=True)
    site.connect().store(f"{at}/zz", retain=True)
    assert watcher.topics_until(f"{at}/zz") == [f"{at}/own/retained"]
    site.revoke(at, "write", f"{at}/own/#")
    dropped = node.metric("mainstem_mqtt_dropped_total", reason="will")
    site.passwords[at] = node.add_user(at, roles=[at])
    assert last_words(client) == NOT_AUTHORIZED
    # A clean start makes the will due.
    site.connect(at, f"{at}-gone")
    node.wait_metric(dropped + 1, "mainstem_mqtt_dropped_total", reason="will")
    assert site.retained(ADMIN, f"{at}/#", f"{at}/zz") == []
    shown = Api(node).get("/mqtt/device", client_id=at)
    assert (shown["by_service"], shown["login_rights"], shown["rights"]["roles"]) == (True, None, [])

    stored = site.connect(at, at, clean=False)
    assert stored.session_present
    stored.store(f"{at}/role")
    assert watcher.topics_until(f"{at}/role") == []


def test_a_dead_connection_is_replaced_and_a_hanging_service_delays_no_stored_user(node, service, site):
    for name in ("first", "second", "waiting"):
        service.allow(name)
    assert code(node, "first") == 0
    service.hangs_up_once = True
    assert (code(node, "second"), len(service.calls("second"))) == (0, 2)
    stored = site.user("stored")
    service.open.clear()
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(code, node, "waiting")
        until(lambda: service.calls("waiting"), "the service is called")
        site.connect(stored)
        assert not waiting.done()
        assert waiting.result() == UNAVAILABLE
    service.open.set()
    assert code(node, "waiting") == 0
    node.wait_metric(1, "mainstem_auth_http_requests_total", result="timeout")


def test_a_login_ends_at_its_expiry(device):
    assert last_words(device(expire_at=int(time.time()) + 3)) == EXPIRED


def test_the_first_rule_decides_between_stored_denies_and_allows(site, device):
    at = site.level
    site.deny(at, "read,write", f"{at}/own/stored")
    site.allow(at, "read,write", f"{at}/other/#")
    rules = [
        rule(f"deny publish {at}/own/#", retain=True),
        rule(f"allow all {at}/low", qos=[0]),
        f"allow all {at}/own/#",
        f"allow all {at}/id-${{clientid}}",
        f"deny all {at}/other/listed",
    ]
    client, admin = device(*rules, client_id="c"), site.connect()
    topics = [f"{at}/{rest}" for rest in ("own/stored", "other/listed", "id-d", "low", "own/a", "id-c", "other/a")]
    assert [client.publish(topic, b"x") for topic in topics] == [NOT_AUTHORIZED] * 4 + [0] * 3
    assert client.publish(f"{at}/own/a", b"x", retain=True) == NOT_AUTHORIZED
    assert client.subscribe(f"{at}/low", f"$share/g/{at}/own/a", f"$replay/earliest/{at}/id-d") == [NOT_AUTHORIZED] * 3
    assert client.subscribe(f"$replay/earliest/{at}/#") == [NOT_AUTHORIZED]
    site.allow(at, "read", "$replay/#")
    assert client.subscribe(f"$replay/earliest/{at}/#") == [1]
    for topic in topics:
        admin.store(topic)
    assert sorted(client.message().topic for _ in range(6)) == sorted(topics[4:] * 2)
    client.ping()

    wild = device(*rules, client_id="+")
    assert wild.subscribe(f"{at}/id-c") == [NOT_AUTHORIZED]
    superuser = device("deny all #", is_superuser=True)
    assert [superuser.publish(topic, b"x") for topic in topics[:2]] == [NOT_AUTHORIZED, 0]


def test_a_replaced_subscription_is_granted_at_its_new_qos(site, device):
    at = site.level
    client = device(rule(f"allow subscribe {at}/low", qos=[0]), f"allow subscribe {at}/any")
    admin = site.connect()
    for qos, expected in ((1, []), (0, [f"{at}/low"]), (1, [])):
        assert client.subscribe(f"{at}/+", qos=qos) == [qos]
        admin.store(f"{at}/any", "first")
        assert client.topics_until(f"{at}/any") == []
        admin.store(f"{at}/low")
        admin.store(f"{at}/any")
        assert client.topics_until(f"{at}/any") == expected


def test_a_reconnect_replaces_the_rules_also_for_what_is_queued(site, device):
    at = site.level
    first = device(f"allow subscribe {at}/#", client_id=at, clean=False)
    assert first.subscribe(f"{at}/#") == [1]
    admin = site.connect()
    admin.store(f"{at}/in-flight")
    first.hold()
    first.leave()
    for rest in ("queued", "kept"):
        admin.store(f"{at}/{rest}")
    second = device(f"allow subscribe {at}/kept", client_id=at, clean=False)
    assert (second.session_present, second.topics_until(f"{at}/kept")) == (True, [])


def test_wills_and_retained_messages_keep_what_the_login_allowed_until_a_stored_deny(node, site, device):
    at = site.level
    device(f"allow publish {at}/a", will=(f"{at}/b", 0), reason=NOT_AUTHORIZED)
    node.allow(f"Role:{at}", "write", "--mqtt", f"{at}/role")
    watcher = site.subscriber(ADMIN, f"{at}/will")
    client = device(f"allow publish {at}/will", f"allow publish {at}/list", roles=[at], will=(f"{at}/will", 0))
    for rest in ("list", "role"):
        client.store(f"{at}/{rest}", retain=True)
    site.connect().store(f"{at}/zz", retain=True)
    client.close()
    assert watcher.message().payload == b"will"
    assert site.retained(ADMIN, f"{at}/#", f"{at}/zz") == [f"{at}/list", f"{at}/role"]
    node.revoke(f"Role:{at}", "write", "--mqtt", f"{at}/role")
    assert site.retained(ADMIN, f"{at}/#", f"{at}/zz") == [f"{at}/list"]
    node.deny(f"Role:{at}", "write", "--mqtt", f"{at}/list")
    assert site.retained(ADMIN, f"{at}/#", f"{at}/zz") == []


def test_the_rules_bind_delayed_publishes_queues_and_presence(node, site, device):
    at = site.level
    device("deny publish $delayed/#", reason=UNAVAILABLE)
    node.allow(f"User:{at}", "read", "--group", "mqtt:$queue")
    rules = [f"allow all {at}/a", rule(f"allow publish {at}/b", retain=False), "allow subscribe $presence/${clientid}"]
    device(*rules, will=(f"$delayed/1/{at}/c", 0), reason=NOT_AUTHORIZED)
    watcher, client = site.subscriber(ADMIN, f"{at}/#"), device(*rules, client_id=at)
    delayed = [client.publish(f"$delayed/0/{at}/{rest}", b"x", retain=True) for rest in "bca"]
    assert delayed == [NOT_AUTHORIZED, NOT_AUTHORIZED, 0]
    assert watcher.message().topic == f"{at}/a"
    assert site.subscriber(ADMIN, f"{at}/a").message().topic == f"{at}/a"
    client.store(f"$delayed/0/{at}/b")
    assert watcher.message().topic == f"{at}/b"
    assert client.subscribe(f"$queue/{at}/a", f"$queue/{at}/#") == [1, NOT_AUTHORIZED]
    assert client.subscribe("$presence/other", "$SYS/brokers/+/clients/+/connected") == [NOT_AUTHORIZED] * 2
    assert client.subscribe("$presence/+") == [1]
    assert client.message().topic == f"$presence/{at}"
    assert f"login allow all {at}/a" in node.cli("mqtt", "device", at).stdout


def test_a_token_brings_rules_and_roles_and_a_key_verifies_only_its_algorithm(node, site, issuer):
    at = site.level
    node.allow(f"Role:{at}", "write", "--mqtt", f"{at}/role")
    rights = {"acl": [rule(f"allow publish {at}/${{username}}")], "groups": [at]}
    claims = {**usual_claims("jwt", 600), **rights}
    for token in (hs256(claims), issuer.token("jwt", **rights)):
        client = connect(node, at, user="jwt", password=token)
        assert [client.publish(f"{at}/{rest}", b"x") for rest in ("jwt", "role", "x")] == [0, 0, NOT_AUTHORIZED]
        client.close()
    for token in (
        hs256(claims, b"another secret"),
        hs256(claims, algorithm="RS256"),
        hs256(claims, algorithm="HS512"),
        hs256({**claims, "aud": "other"}),
        hs256({**claims, "acl": [{"topic": "#"}]}),
        issuer.forgeries("jwt")["HS256 with the public key"],
    ):
        assert code(node, "jwt", token) == BAD_PASSWORD


def test_user_test_says_what_a_login_gets(node, service):
    def tried(name, exit_code, *options, password=PASSWORD):
        return node.cli("user", "test", name, *options, stdin=f"{password}\n", code=exit_code).stdout

    service.allow("tried", rule("allow publish t/${clientid}", qos=[0, 1]), "deny all #", roles=["r"])
    assert tried("tried", 0).splitlines() == [
        "allowed (the node asked the login service)",
        "roles: r",
        "allow publish t/${clientid}, at QoS [0, 1]",
        "deny all #",
    ]
    assert json.loads(tried("tried", 3, "--json", "--kafka", password="x"))["result"] == "denied"
    assert service.calls("tried")[-1]["protocol"] == "kafka"
    service.allow("tried", "permit all #")
    assert "rule 1 of `acl`: `permission` must be allow or deny" in tried("tried", 1)
    assert tried(ADMIN, 3).startswith("denied (checked by the node itself)")


@pytest.mark.long
def test_status_mode_over_tls_trusts_only_its_ca(node, make_secured):
    service, tls = LoginService(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(node.home / "node.pem")
    service.start(tls)
    service.responses.update(a=(201, b'{"result":"deny"}'), b=(403, b""), c=(302, b""))
    url = f"https://localhost:{service.port}/login"
    settings = {"mainstem.auth.http.url": url, "mainstem.auth.http.response": "status"}
    other = make_secured("service-tls", {**settings, "mainstem.auth.http.ca.file": node.ca})
    assert [code(other, user) for user in "abc"] == [0, BAD_PASSWORD, UNAVAILABLE]
    other.settings["mainstem.auth.http.ca.file"] = other.ca
    other.restart()
    assert (code(other, "a"), len(service.requests)) == (UNAVAILABLE, 3)
    other.stop()
    service.stop()
