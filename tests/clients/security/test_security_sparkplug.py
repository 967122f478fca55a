"""The rules on Sparkplug messages also guard their decoded metrics and their certificates."""

import json
from contextlib import closing

import pytest

from differential.cases.shapes import position
from differential.cases.share_member import BEAT, FETCH, acknowledging, joining
from harness import tier
from harness.api import Api
from harness.gateways import Gateways
from harness.kafka_connection import errors, logged_in
from harness.login_service import PASSWORD, LoginService
from harness.mqtt_link import device, wait_link
from harness.ruled import LIMIT_S, NOT_AUTHORIZED, Site
from harness.secured import ADMIN, basic
from harness.secured_cluster import SecuredCluster
from harness.sparkplug import CERTIFICATES, DECODER, METRICS, birth, data, head, names_in_tools, readings
from harness.wait import until

TOPIC_AUTHORIZATION_FAILED = 29
OVERFLOW = "mqtt.messages"
BORN = birth("Pulse")
# The metrics of the denied group come first, both in the log and by name.
DENIED, OPEN = (f"{METRICS}/{group}/e//Pulse" for group in ("clinic", "open"))
LAST = "$sparkplug/z"


@pytest.fixture(scope="module")
def service():
    made = LoginService()
    made.start()
    yield made
    made.stop()


@pytest.fixture(scope="module")
def node(make_secured, service):
    made = make_secured("sparkplug-rules", {**DECODER, **service.settings, "mqtt.emqx.topics": "true"})
    with closing(Site(made, "setup")) as site:
        publish_births(site)
        site.connect().store(LAST, retain=True)
    made.cli("topic", "alter", METRICS, "-c", "mqtt.retained=last-value")
    yield made
    made.stop()


@pytest.fixture(scope="module")
def remote(make_broker):
    return make_broker("sparkplug-remote")


@pytest.fixture
def site(node, request):
    with closing(Site(node, request.node.name.removeprefix("test_")[:40])) as made:
        yield made


def publish_births(site):
    edge = site.connect()
    for group in ("clinic", "open"):
        edge.store(f"spBv1.0/{group}/NBIRTH/e", BORN.decode())
    until(lambda: readings(site.node, group="open"), "the births are decoded", LIMIT_S)


def report(site, value):
    edge = site.connect()
    for group in ("clinic", "open"):
        edge.store(f"spBv1.0/{group}/NDATA/e", data(value).decode())


def denied_reader(site):
    user = site.user("reader")
    for resource in ("--topic", "--group"):
        site.node.allow(f"User:{user}", "read", resource, "*")
    site.deny(user, "read", "spBv1.0/clinic/#")
    return user


def fetch_errors(node, user, password):
    with logged_in(node, user, password) as connection:
        return errors(connection.call("Fetch v4", **position(METRICS)))


def certificates(site, group):
    """The payloads that a late host gets for a group."""
    messages = site.subscriber(ADMIN, "$sparkplug/#").until_topic(LAST)
    return [message.payload for message in messages if f"/{group}/" in message.topic]


def test_subscribers_get_no_metrics_of_a_denied_group(site):
    user = denied_reader(site)
    assert site.retained(user, f"{METRICS}/#", OPEN) == []
    assert site.subscriber(user, f"$replay/earliest/{METRICS}/#").topics_until(OPEN) == []
    worker = site.connect(user)
    assert worker.subscribe(f"$share/g/{METRICS}/#", f"$share/g/{METRICS}/open/#") == [NOT_AUTHORIZED, 1]
    live = site.subscriber(user, "+/+/e//Pulse")
    assert live.topics_until(OPEN) == []
    report(site, 7)
    assert live.topics_until(OPEN) == worker.topics_until(OPEN) == []
    site.allow(user, "read", f"{METRICS}/#")
    assert site.retained(user, f"{METRICS}/#", OPEN) == [DENIED]


def test_kafka_readers_need_an_allow_that_names_the_metrics_topic(site, node):
    user = denied_reader(site)
    login = user, site.passwords[user]
    assert fetch_errors(node, *login) == {TOPIC_AUTHORIZATION_FAILED}
    with logged_in(node, *login) as connection:
        (topic,) = connection.call("Metadata v12", topics=[{"name": METRICS}])["topics"]
        assert errors(connection.call(BEAT, **joining("workers", "a", METRICS))) == set()
        shared = connection.call(FETCH, group_id="workers", member_id="a", **acknowledging(topic["topic_id"]))
        assert errors(shared) == {TOPIC_AUTHORIZATION_FAILED}
    check = node.cli("acl", "check", "--principal", f"User:{user}", "--op", "read", "--topic", METRICS, code=3)
    assert "spBv1.0/clinic/#" in check.stdout
    node.allow(f"User:{user}", "read", "--topic", METRICS)
    assert site.consume(user, METRICS, 1)[0].key() == b"clinic/e//Pulse"


def test_the_admin_api_shows_no_metrics_of_a_denied_group(site, node):
    user = denied_reader(site)
    node.allow(f"User:{user}", "describe", "--cluster")
    api = Api(node, basic(user, site.passwords[user]))
    assert api.get_status("/records", topic=METRICS) == 403
    for search in ({}, {"text": "Pulse"}):
        records = api.records(filter=f"{METRICS}/#", **search)
        assert {json.loads(record["value"]["text"])["group"] for record in records} == {"open"}
    assert [item["topic"] for item in api.items("/mqtt/retained", filter=f"{METRICS}/#")] == [OPEN]
    assert api.get_status("/mqtt/retained/show", topic=DENIED) == 403


def test_rules_and_roles_of_a_login_withhold_metrics(site, node, service):
    node.allow("Role:all", "read", "--topic", "*")
    node.deny("Role:visitor", "read", "--mqtt", "spBv1.0/clinic/#")
    service.allow("by-role", roles=["all", "visitor"])
    service.allow("by-rule", "deny subscribe spBv1.0/clinic/#", roles=["all"])
    for user in ("by-role", "by-rule"):
        site.passwords[user] = PASSWORD
        assert site.retained(user, f"{METRICS}/#", OPEN) == []
        assert fetch_errors(node, user, PASSWORD) == {TOPIC_AUTHORIZATION_FAILED}


def test_links_copy_no_metrics_of_a_denied_group(site, node, remote):
    user = denied_reader(site)
    url = f"mqtt://{remote.host}:{remote.mqtt_port}"
    node.cli("link", "add", "by-mqtt", "--url", url, "--out", f"{METRICS}/#", "--as", user)
    report(site, 42)
    until(lambda: readings(remote, group="open", value=42), "the link copies the open group", LIMIT_S)
    node.cli("link", "remove", "by-mqtt")
    assert readings(remote, group="clinic") == []
    url = f"kafka://{remote.bootstrap}"
    node.cli("link", "add", "by-kafka", "--url", url, "--out", METRICS, "--as", user, "--no-check")
    blocked = wait_link(node, "by-kafka", "the link is blocked", lambda link: link["state"] == "blocked")
    assert "not allowed to read" in blocked["last_error"]
    node.cli("link", "remove", "by-kafka")


def test_acl_add_says_who_loses_metrics(site, node):
    principal = f"User:{site.user('reader')}"

    def deny(operation, *resource):
        return node.cli("acl", "add", "--principal", principal, "--deny", operation, *resource)

    done = deny("read", "--mqtt", "spBv1.0/clinic/#")
    assert done.stdout == f"added 1 ACL\nover Kafka, the Deny closes whole topics to {principal}: spBv1.0\n"
    assert f"{principal} also loses the decoded Sparkplug metrics of the denied messages in {METRICS}," in done.stderr
    assert principal in deny("all", "--topic", "spBv1.0").stderr
    assert deny("write", "--mqtt", "spBv1.0/#").stderr == ""
    node.allow(principal, "read", "--topic", METRICS)
    assert deny("read", "--mqtt", "spBv1.0/open/#").stderr == ""


@pytest.mark.parametrize("source", ["backup", "tier"])
def test_a_restored_cluster_without_the_key_keeps_the_deny(make_secured, make_store, tmp_path, source):
    store = make_store(f"sparkplug-denied-{source}")
    settings = store.settings() if source == "tier" else {}
    old = make_secured(f"sparkplug-old-{source}", DECODER | settings)
    with closing(Site(old, "old")) as site:
        publish_births(site)
    if source == "tier":
        old.cli("topic", "alter", METRICS, "-c", "remote.storage.enable=true", "-c", "segment.ms=1")
        with closing(Site(old, "later")) as site:

            def is_uploaded():
                report(site, 1)
                return any(status.tier_end >= 2 for status in tier.status(old, METRICS))

            until(is_uploaded, "the metrics are uploaded", LIMIT_S, every_s=0.5)
    else:
        old.cli("backup", "--to", str(tmp_path))
    old.stop()
    new = make_secured(f"sparkplug-new-{source}", settings)
    if source == "tier":
        new.cli("tier", "restore", "--force")
    else:
        new.cli("restore", "--from", str(tmp_path))
        new.admin_password = old.admin_password
    with closing(Site(new, "new")) as site:
        user = denied_reader(site)
        assert fetch_errors(new, user, site.passwords[user]) == {TOPIC_AUTHORIZATION_FAILED}
        assert site.subscriber(user, f"$replay/earliest/{METRICS}/#").topics_until(OPEN) == []
    new.stop()


def test_a_node_without_the_key_keeps_the_deny(request):
    cluster = SecuredCluster(request.session.directory / "sparkplug-gateway", 1, DECODER)
    request.session.clusters.append(cluster)
    cluster.start()
    (broker,) = cluster.members
    with closing(Site(broker, "plant")) as site, Gateways(cluster) as gateways:
        publish_births(site)
        user = denied_reader(site)

        def check(target):
            site.node = target
            assert site.subscriber(user, f"$replay/earliest/{METRICS}/#").topics_until(OPEN) == []
            assert fetch_errors(target, user, site.passwords[user]) == {TOPIC_AUTHORIZATION_FAILED}

        check(gateways.add({"mqtt.sparkplug.metrics.topic": ""}))
        broker.settings["mqtt.sparkplug.metrics.topic"] = ""
        broker.restart()
        check(broker)
    cluster.stop()
    request.session.clusters.remove(cluster)


def test_only_who_may_write_a_birth_may_write_its_certificate(site, node):
    topic = "spBv1.0/ward/NBIRTH/e"
    certificate = CERTIFICATES + topic
    edge, user = site.connect(), site.user("writer")
    edge.store(topic, BORN.decode())
    node.allow(f"User:{user}", "write", "--topic", "*")
    node.allow(f"User:{user}", "describe,alter", "--cluster")
    site.deny(user, "write", "spBv1.0/ward/#")
    client = site.connect(user)
    for name in (certificate, f"$delayed/1/{certificate}"):
        for payload in (b"forged", b""):
            assert client.publish(name, payload, retain=True) == NOT_AUTHORIZED
    site.connect(user, will=(certificate, 0), reason=NOT_AUTHORIZED)
    api = Api(node, basic(user, site.passwords[user]))
    assert api.post_status("/mqtt/publish", topic=certificate, payload={"text": "forged"}, retain=True) == 403
    assert api.post_status("/mqtt/retained/delete", topic=certificate) == 403
    assert certificates(site, "ward") == [BORN]

    client.store(CERTIFICATES + "spBv1.0/yard/NBIRTH/e", "its own", retain=True)
    edge.store(certificate, "corrected", retain=True)
    assert certificates(site, "ward") == [b"corrected"]
    edge.store(topic, BORN.decode())
    assert certificates(site, "ward") == [BORN]


def test_an_inbound_link_cannot_replace_a_certificate(site, node, remote):
    topic = "spBv1.0/linked/NBIRTH/e"
    site.connect().store(topic, BORN.decode())
    user = site.user("link", "write", "$sparkplug/#")
    url = f"mqtt://{remote.host}:{remote.mqtt_port}"
    node.cli("link", "add", "inbound", "--url", url, "--in", "$sparkplug/#", "--as", user, "--on-reject", "block")
    wait_link(node, "inbound", "the link is connected", lambda link: link["state"] == "connected")
    with device(remote) as client:
        client.publish(CERTIFICATES + topic, b"forged", retain=True)
    blocked = wait_link(node, "inbound", "the link is blocked", lambda link: link["state"] == "blocked")
    assert topic in blocked["last_error"]
    node.cli("link", "remove", "inbound")
    assert certificates(site, "linked") == [BORN]


@pytest.mark.parametrize("stored_in", [OVERFLOW, "routed"])
def test_a_kafka_producer_cannot_replace_a_certificate(site, node, stored_in):
    topic = f"spBv1.0/{stored_in}/NBIRTH/e"
    certificate, marker = CERTIFICATES + topic, f"{CERTIFICATES}spBv1.0/{stored_in}/z"
    if stored_in != OVERFLOW:
        filter_ = f"{CERTIFICATES}spBv1.0/{stored_in}/#"
        node.cli("mqtt", "route", "add", "--filter", filter_, "--topic", stored_in, "--from-now")
    node.cli("topic", "alter", stored_in, "-c", "mqtt.retained=last-value")
    site.connect().store(topic, BORN.decode())
    user = site.user(stored_in)
    node.allow(f"User:{user}", "write", "--topic", stored_in)
    host = site.subscriber(ADMIN, f"{CERTIFICATES}spBv1.0/{stored_in}/#")
    assert host.message().payload == BORN
    site.produce(user, stored_in, certificate)
    site.produce(user, stored_in, "any", [("mqtt.topic", certificate)])
    site.produce(user, stored_in, marker)
    assert host.topics_until(marker) == []
    assert certificates(site, stored_in) == [BORN, b"x"]


def test_a_rebirth_restores_a_certificate_for_good(make_broker, make_secured):
    topic = "spBv1.0/ward/NBIRTH/e"
    plain = make_broker("sparkplug-forged")
    with device(plain) as client:
        client.publish(topic, BORN)
        client.publish(CERTIFICATES + topic, b"forged", retain=True)
        client.publish(LAST, b"x", retain=True)
    plain.kill()
    secured = make_secured("sparkplug-forged")
    with closing(Site(secured, "plant")) as site:
        assert certificates(site, "ward") == [b"forged"]
        site.connect().store(topic, BORN.decode())
        assert certificates(site, "ward") == [BORN]
        # After a crash, the node scans the forged record again.
        secured.kill()
        secured.start()
        assert certificates(site, "ward") == [BORN]
    secured.stop()


def test_a_certificate_is_withheld_like_its_publishers_retained_messages(make_secured, service):
    secured = make_secured("sparkplug-removed", service.settings)
    with closing(Site(secured, "plant")) as site:
        site.connect().store(LAST, retain=True)
        users = {group: site.user(group, "write", f"spBv1.0/{group}/+/%c") for group in ("kept", "removed", "revoked")}
        service.allow("listed", "allow publish spBv1.0/listed/#")
        site.passwords["listed"], users["listed"] = PASSWORD, "listed"
        for group, user in users.items():
            site.connect(user, group).store(f"spBv1.0/{group}/NBIRTH/{group}", BORN.decode())
            assert certificates(site, group) == [BORN]
        site.connect().store("spBv1.0/z", retain=True)
        assert site.retained(ADMIN, "spBv1.0/#", "spBv1.0/z") == []
        secured.cli("user", "remove", users["removed"])
        secured.cli("user", "remove", users["kept"], "--keep-retained")
        site.revoke(users["revoked"], "write", "spBv1.0/revoked/+/%c")
        expected = {"kept": [BORN], "removed": [BORN], "revoked": [], "listed": [BORN]}
        assert {group: certificates(site, group) for group in users} == expected
        secured.kill()
        secured.start()
        assert {group: certificates(site, group) for group in users} == expected
    secured.stop()


def test_a_denied_device_neither_adds_a_gap_nor_hides_one(site, node):
    user = site.user("reader", "read", "spBv1.0/zone/#")
    site.deny(user, "read", "spBv1.0/zone/+/e/secret")
    site.allow(user, "read", "$replay/#")
    node.allow(f"User:{user}", "describe", "--cluster")
    edge = site.connect()
    for seq, kind, device_id, metrics in (
        (1, "DBIRTH", "pump", birth("Flow")),
        (2, "DBIRTH", "secret", birth("Pulse")),
        (3, "DDATA", "pump", data(1)),
        (9, "DDATA", "secret", data(2)),
        (10, "DDATA", "pump", data(3)),
    ):
        edge.store(f"spBv1.0/zone/{kind}/e/{device_id}", (head(seq, seq) + metrics).decode())

    api = Api(node, basic(user, site.passwords[user]))
    assert names_in_tools(api, "spBv1.0/zone/DDATA/#") == {1: "Flow", 3: "alias 1"}
