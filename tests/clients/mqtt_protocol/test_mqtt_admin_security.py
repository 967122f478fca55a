"""`mainstem mqtt` with security: rights to the cluster, rights to topics, and secrets."""

from contextlib import closing

import pytest

from harness.mqtt_auth import Scram, connect, dial
from harness.mqtt_operator import Operator, Trace
from harness.packet_client import CONNACK
from harness.secured import ADMIN
from harness.wait import until


@pytest.fixture(scope="module")
def admin(secured):
    return Operator(secured, (ADMIN, secured.admin_password))


@pytest.fixture(scope="module")
def limited(secured):
    """It may change the cluster, and read and write below `open/`."""
    password = secured.add_user("limited")
    secured.allow("User:limited", "alter", "--cluster")
    secured.allow("User:limited", "read,write", "--mqtt", "open/#")
    return Operator(secured, ("limited", password))


@pytest.fixture(scope="module")
def password(secured):
    """That of the user `device`."""
    secured.allow("User:device", "read,write", "--mqtt", "#")
    return secured.add_user("device")


def test_clients_are_selected_by_user_and_actions_are_audited(secured, admin, password):
    with (
        closing(connect(secured, "over-tls", "mqtt_tls", user="device", password=password)),
        closing(connect(secured, "over-wss", "mqtt_wss", user="device", password=password)),
        closing(connect(secured, "other", user=ADMIN, password=secured.admin_password)),
    ):
        listed = admin.items("clients", "--user", "device", "--prefix", "o")
        assert [(one["user"], one["transport"]) for one in listed] == [("device", "tls"), ("device", "wss")]
        assert [one["client_id"] for one in admin.items("sessions", "--user", ADMIN)] == ["other"]
        admin.run("kick", "over-tls")
        admin.run("sessions", "delete", "other")
    secured.audited(event="change", principal="User:admin", operation="kick-client", resource="mqtt-session:over-tls")
    secured.audited(event="change", operation="delete-session", resource="mqtt-session:other")


def test_messages_need_the_rights_of_a_client(secured, admin, limited):
    admin.run("publish", "closed/a", "-r", "-m", "secret")
    limited.run("publish", "open/a", "-r", "-m", "public")
    assert [one["topic"] for one in limited.items("retained")] == ["open/a"]
    assert limited.json("retained", "show", "open/a")["payload"] == {"text": "public"}
    assert "not allowed to read" in limited.error("retained", "show", "closed/a")
    assert "not authorized" in limited.error("retained", "delete", "closed/a")
    assert "not authorized" in limited.error("publish", "closed/a", "-r", "-m", "forged")
    assert admin.json("retained", "show", "closed/a")["payload"] == {"text": "secret"}
    limited.run("retained", "delete", "open/a")
    for operation in ("read", "write"):
        secured.audited(event="denied", principal="User:limited", operation=operation, resource="mqtt:closed/a")
    secured.audited(event="change", principal="User:limited", operation="publish", resource="mqtt:open/a")


def test_describe_on_the_cluster_only_looks(secured):
    looker = Operator(secured, ("looker", secured.add_user("looker")))
    assert looker.post("clients")[0] == 403
    secured.allow("User:looker", "describe", "--cluster")
    secured.allow("User:looker", "write", "--mqtt", "#")
    assert looker.post("clients")[0] == 200
    for arguments in (["kick", "a"], ["sessions", "delete", "a"], ["trace", "a"], ["retained", "delete", "open/a"]):
        assert "not allowed to alter the cluster" in looker.error(*arguments)
    assert "not allowed to alter the cluster" in looker.error("rebalance")


def test_a_trace_shows_content_only_to_readers_of_its_topic(secured, admin, limited, password):
    with limited.tracing("watched") as trace:
        with closing(connect(secured, "watched", user="device", password=password)) as client:
            for topic in ("open/b", "closed/b"):
                client.publish(topic, b"content", properties=b"\x03\0\4text")
        messages = [event["message"] for event in trace.until_closed() if event["message"]]
        assert [(one["topic"], one["payload"], one["properties"]) for one in messages] == [
            ("open/b", {"text": "content"}, [["content_type", "text"]]),
            ("", None, []),
        ]
        assert str(Trace(admin, trace.id).read()).count("'content'") == 2
    secured.audited(event="change", operation="trace-client", resource="mqtt-session:watched")


def test_a_trace_shows_logins_without_their_secrets(secured, admin, password):
    with admin.tracing("login") as trace:
        connect(secured, "login", user="device", password=f"{password}-wrong").close()
        trace.until_closed()
        scram = Scram("device", password)
        with closing(dial(secured)) as client:
            client.send(scram.connect_packet("login"))
            client.send(scram.answer(client))
            assert client.expect(CONNACK)[1] == 0
        events = trace.until_closed(2)
    packets = [event["packet"] for event in events]
    assert packets == ["CONNECT", "CONNACK", None, "CONNECT", "AUTH", "AUTH", "CONNACK", None]
    assert dict(events[2]["fields"])["cause"] == "invalid user name or password"
    assert password not in str(events)
    assert [dict(event["fields"])["authentication_data"] for event in events[3:7]] == ["(hidden)"] * 4


@pytest.mark.long
def test_no_cursor_names_what_is_hidden(secured, limited, password):
    """More hidden entries than a node examines for one page precede the visible one."""
    names = [f"closed/{number:05}" for number in range(60_000)] + ["open/last"]
    before = secured.metric("mainstem_mqtt_retained_messages")
    with closing(connect(secured, "many", user="device", password=password)) as client:
        for start in range(0, len(names), 1000):
            part = names[start : start + 1000]
            client.subscribe(*(f"{name}/in" for name in part), qos=0)
            client.send(b"".join(client.publish_packet(name, b"x", qos=0, retain=True) for name in part))
        until(lambda: secured.metric("mainstem_mqtt_retained_messages") == before + len(names), "all are retained", 120)

        for listing, key, last in (("retained", "topic", "open/last"), ("subscriptions", "filter", "open/last/in")):
            _, page = limited.get(listing)
            assert page["next"] is None and last in [one[key] for one in page["items"]], listing
