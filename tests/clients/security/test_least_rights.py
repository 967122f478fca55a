"""Admin HTTP asks for no more rights than a job needs, and its listings name no more than the caller may describe."""

import base64
from contextlib import closing

import pytest

from harness.api import Api
from harness.mqtt_auth import connect
from harness.secured import ADMIN, basic

ONE = [{"value": {"text": "one"}}]


@pytest.fixture(scope="module")
def root(secured):
    return Api(secured)


def user(secured, name, *rules):
    password = secured.add_user(name)
    for rule in rules:
        secured.allow(f"User:{name}", *rule.split())
    return Api(secured, basic(name, password))


def publish(api, topic, **more):
    return api.post_status("/mqtt/publish", topic=topic, payload={"text": "x"}, qos=1, **more)


def test_a_scraper_gets_the_metrics_and_nothing_else(secured):
    login = basic("scraper", secured.add_user("scraper"))
    assert secured.request("GET", "/metrics", login)[0] == 403
    secured.allow("User:scraper", "describe", "--metrics")
    paths = ("/metrics", "/api/v1/metrics", "/status", "/api/v1/users", "/api/v1/mqtt/clients")
    assert [secured.request("GET", path, login)[0] for path in paths] == [200, 200, 403, 403, 403]


def test_write_on_the_topic_is_enough_to_publish(secured, root):
    root.post("/topics/create", name="orders")
    writer = user(secured, "writer", "write --mqtt plant/a/#", "write --topic orders")
    assert [publish(writer, topic) for topic in ("plant/a/1", "plant/b/1")] == [200, 403]
    produced = [writer.post_status("/records/produce", topic=topic, records=ONE) for topic in ("orders", "plant")]
    assert produced == [200, 403]
    assert writer.get_status("/status") == 403
    assert publish(user(secured, "looker", "describe --cluster"), "plant/a/1") == 403


def test_a_publishers_quota_holds_over_http(secured):
    metered = user(secured, "metered", "write --mqtt metered/#")
    secured.cli("quota", "set", "--user", "metered", "mqtt_message_rate=0.001")
    assert [publish(metered, "metered/a") for _ in range(2)] == [200, 429]


def test_retained_listings_name_only_what_the_caller_may_describe(secured, root):
    for topic in ("farm/a-secret/1", "farm/mine/1", "farm/mine/2", "town/secret", "yard/gate", "yard/secret"):
        assert publish(root, topic, retain=True) == 200
    farmer = user(secured, "farmer", "describe --cluster", "read --mqtt farm/mine/#", "describe --topic yard")
    secured.cli("acl", "add", "--principal", "User:farmer", "--deny", "read", "--mqtt", "yard/secret")

    def topics(path, **query):
        return [one["topic"] for one in farmer.items(path, limit=1, **query)]

    assert topics("/mqtt/retained") == ["farm/mine/1", "farm/mine/2", "yard/gate"]
    assert topics("/mqtt/retained/tree") == ["farm", "yard"]
    assert topics("/mqtt/retained/tree", parent="farm") == ["farm/mine"]
    assert b"secret" not in base64.urlsafe_b64decode(farmer.get("/mqtt/retained", limit=1)["next"] + "==")
    assert {farmer.get_status("/mqtt/retained/show", topic=topic) for topic in ("town/secret", "town/absent")} == {403}


def test_subscriptions_and_wills_name_only_what_the_caller_may_describe(secured, root):
    reader = user(secured, "reader", "describe --cluster", "read --mqtt shop/open/#")
    login = {"user": ADMIN, "password": secured.admin_password}
    with closing(connect(secured, "till", will=("shop/closed/will", b"x"), **login)) as client:
        for text in ("shop/closed/a", "shop/open/a", "shop/open/b", "shop/private/#"):
            client.subscribe(text, qos=0)
        assert [one["filter"] for one in reader.items("/mqtt/subscriptions", limit=1)] == ["shop/open/a", "shop/open/b"]
        wills = [api.get("/mqtt/sessions/show", client_id="till")["will"]["topic"] for api in (root, reader)]
        assert wills == ["shop/closed/will", ""]
        assert "shop/closed" not in str(reader.items("/mqtt/sessions"))
