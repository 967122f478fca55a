"""Routes are bound by the ACLs of their Kafka topic and by filter rules, and `acl check` agrees."""

import itertools
import json

import pytest
from confluent_kafka import KafkaError, Producer

from harness.api import Api
from harness.ruled import LIMIT_S, NOT_AUTHORIZED, Site
from harness.secured import ADMIN, basic

LEVELS = (f"t{number}" for number in itertools.count())


@pytest.fixture
def site(secured):
    made = Site(secured, next(LEVELS))
    made.topic = f"{made.level}-routed"
    yield made
    made.close()


def add_route(site, topic_filter, *options):
    site.node.cli("mqtt", "route", "add", "--filter", topic_filter, "--topic", site.topic, *options)


def user_of_topic(site, name, operations, topic):
    user = site.user(name)
    site.node.allow(f"User:{user}", operations, "--topic", topic)
    return user


def is_allowed(site, user, operation, *resource):
    done = site.node.cli("acl", "check", "--principal", f"User:{user}", "--op", operation, *resource, code=None)
    assert done.returncode in (0, 3), done.stderr
    return done.returncode == 0


def test_the_rules_of_the_routes_topic_and_filter_rules_decide(site):
    name = f"{site.level}/pump/temp"
    add_route(site, site.level + "/{d}/temp", "--key", "{d}")
    by_filter, denied = (site.user(each, "read,write", f"{site.level}/#") for each in ("filter", "denied"))
    site.node.deny(f"User:{denied}", "read,write", "--topic", site.topic)
    by_topic = user_of_topic(site, "topic", "read,write", site.topic)
    by_level = user_of_topic(site, "level", "read,write", site.level)
    for user, expected in ((by_filter, True), (by_topic, True), (by_level, False), (denied, False)):
        client = site.connect(user)
        assert client.publish(name, b"x") == (0 if expected else NOT_AUTHORIZED), user
        for topic_filter in (name, f"$share/{site.level}/{name}"):
            site.node.allow(f"User:{user}", "read", "--group", f"mqtt:{site.level}")
            assert client.subscribe(topic_filter, qos=1) == [1 if expected else NOT_AUTHORIZED], user
        client.close()
        assert [is_allowed(site, user, each, "--mqtt", name) for each in ("write", "read")] == [expected] * 2
    site.connect(by_level, will=(name, 0), reason=NOT_AUTHORIZED)
    assert site.connect(by_topic).publish(f"{site.level}/pump/other", b"x") == NOT_AUTHORIZED


def test_a_wide_subscription_gets_what_its_topics_hold_from_when_the_route_is_added(site):
    routed, plain = f"{site.level}/pump/temp", f"{site.level}/pump/other"
    of_topic = site.subscriber(user_of_topic(site, "topic", "read", site.topic), "#")
    of_level = site.subscriber(user_of_topic(site, "level", "read", site.level), "#")
    add_route(site, site.level + "/{d}/temp")
    publisher = site.connect(ADMIN)
    for topic in (routed, plain, f"{site.topic}/last"):
        publisher.store(topic, retain=topic == routed)
    assert of_topic.topics_until(f"{site.topic}/last") == [routed]
    publisher.store(f"{site.level}/last")
    assert of_level.topics_until(f"{site.level}/last") == [plain]
    site.node.cli("mqtt", "route", "remove", "--filter", site.level + "/{d}/temp")
    assert site.subscriber(f"{site.level}-topic", f"{site.level}/#").message().topic == routed


def test_a_filter_deny_closes_the_routes_topic_over_kafka_also_after_a_removal(site):
    user = user_of_topic(site, "app", "read,write", site.topic)
    site.deny(user, "read,write", f"/{site.level}/secret/#")
    assert is_allowed(site, user, "read", "--topic", site.topic)
    route = f"/{site.level}/" + "{rest...}"
    add_route(site, route)
    errors = []
    producer = Producer(site.node.librdkafka(user, site.passwords[user]))
    producer.produce(site.topic, b"x", f"/{site.level}/secret/x", on_delivery=lambda error, _: errors.append(error))
    producer.flush(LIMIT_S)
    assert [error.code() for error in errors] == [KafkaError.TOPIC_AUTHORIZATION_FAILED]
    client = site.connect(user)
    assert [client.publish(f"/{site.level}/{each}", b"x") for each in ("open", "secret")] == [0, NOT_AUTHORIZED]
    added = site.node.cli("acl", "add", "--principal", "User:other", "--deny", "read", "--mqtt", f"/{site.level}/x")
    assert site.topic in added.stdout + added.stderr
    site.node.cli("mqtt", "route", "remove", "--filter", route)
    assert not is_allowed(site, user, "read", "--topic", site.topic)


def test_the_retained_message_of_a_removed_route_is_shown_to_who_gets_it_by_subscribing(site):
    name, route = f"{site.level}/pump", site.level + "/{d}"
    add_route(site, route, "--key", "{d}")
    assert site.connect(ADMIN).publish(name, b"on", retain=True) == 0
    site.node.cli("mqtt", "route", "remove", "--filter", route)
    reader, other = user_of_topic(site, "reader", "read", site.topic), site.user("other")
    assert site.subscriber(reader, name).message().payload == b"on"
    for user, statuses in ((reader, [200, 403]), (other, [403, 403])):
        site.node.allow(f"User:{user}", "describe", "--cluster")
        api = Api(site.node, basic(user, site.passwords[user]))
        assert [api.get_status("/mqtt/retained/show", topic=one) for one in (name, name + "/absent")] == statuses


def test_changing_routes_needs_alter_on_the_cluster_and_is_audited(site):
    user = site.user("operator")
    headers = {**basic(user, site.passwords[user]), "Content-Type": "application/json"}
    removal = {"filter": f"{site.level}/#"}
    route = {**removal, "topic": site.topic}

    def statuses():
        return [
            site.node.request("GET", "/api/v1/mqtt/routes", headers)[0],
            site.node.request("GET", "/api/v1/mqtt/routes/test?topic=a", headers)[0],
            site.node.request("POST", "/api/v1/mqtt/routes/add", headers, json.dumps(route).encode())[0],
            site.node.request("POST", "/api/v1/mqtt/routes/remove", headers, json.dumps(removal).encode())[0],
        ]

    assert statuses() == [403, 403, 403, 403]
    site.node.allow(f"User:{user}", "describe", "--cluster")
    assert statuses() == [200, 200, 403, 403]
    site.node.allow(f"User:{user}", "alter", "--cluster")
    assert statuses() == [200, 200, 200, 200]
    for operation in ("add-route", "remove-route"):
        site.node.audited(operation=operation, resource=f"route {route['filter']} to {site.topic}")
    assert site.node.request("POST", "/api/v1/mqtt/routes/add", headers, b'{"filter": "a"}')[0] == 400
