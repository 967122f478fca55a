"""No message of an MQTT link overtakes a rejected one of its topic."""

import pytest

from harness.api import Api
from harness.mqtt_link import publish_all, stored, wait_drained
from harness.scripted_remote import ACCEPT, QUOTA_EXCEEDED, ScriptedRemote
from links.test_links_mqtt import cli, numbers, url, wait_blocked  # noqa: F401 a fixture
from links.test_links_set_aside import SET_ASIDE, wait_set_aside

# ruff: noqa: F811 the imported fixture is an argument


@pytest.fixture(scope="module")
def centre(make_broker):
    return make_broker("order-centre")


@pytest.mark.parametrize("qos", [1, 2])
def test_with_one_in_flight_another_broker_gets_nothing_behind_a_message_that_it_throttles(broker, cli, qos):
    name, throttled = f"throttled{qos}", []

    def answer(message):
        if message.payload != "3" or throttled:
            return ACCEPT
        throttled.append(message)
        return QUOTA_EXCEEDED

    with ScriptedRemote(answer) as remote:
        options = ("--out", name, "--qos", qos, "--max-inflight", 1, "--no-check", "--paused")
        cli.run("link", "add", name, "--url", remote.url, *options)
        publish_all(broker, name, numbers(10))
        cli.run("link", "resume", name)
        remote.wait_for(name, "9")
        wait_drained(broker, name)
        assert throttled and remote.payloads(name) == numbers(10)


@pytest.mark.parametrize(("policy", "qos"), [("block", 1), ("set-aside", 1), ("set-aside", 2)])
def test_a_mainstem_remote_stores_nothing_behind_a_message_that_it_rejects(broker, cli, centre, policy, qos):
    name, large = f"{policy}{qos}", "x" * 5000
    api = Api(centre)
    api.post("/topics/create", name=name, partitions=1, configs={"max.message.bytes": "10000"})
    cli.run("link", "add", name, "--url", url(centre), "--out", f"{name}/#", "--qos", qos, "--on-reject", policy)
    publish_all(broker, f"{name}/a", [large])
    wait_drained(broker, name)

    # The connection has carried a message of this size, so the link has no reason for caution.
    api.post("/topics/alter", name=name, set={"max.message.bytes": "2000"})
    publish_all(broker, f"{name}/a", [large, *numbers(50)])
    if policy == "block":
        wait_blocked(broker, name)
        cli.run("link", "alter", name, *SET_ASIDE)
    publish_all(broker, f"{name}/b", ["other"])
    wait_set_aside(broker, name, {f"{name}/a": 51})
    assert stored(centre, name) == [large, "other"]

    api.post("/topics/alter", name=name, set={"max.message.bytes": "10000"})
    cli.run("link", "retry", name)
    wait_set_aside(broker, name, {})
    assert stored(centre, name) == [large, "other", large, *numbers(50)]
