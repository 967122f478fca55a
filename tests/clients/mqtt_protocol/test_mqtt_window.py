"""The in-flight window adapts to models of small devices, slow handlers and collectors, and costs none a message."""

import time

import pytest

from harness.api import Api
from harness.history import Client, create_topic, numbered
from harness.mqtt_operator import Operator
from harness.packet_client import BRIDGE, PINGRESP, PUBLISH, PacketClient, packet
from harness.wait import let_pass, until

WINDOW_MIN, WINDOW_MAX = 20, 1024
BATCH = 1000
PINGREQ = packet(0xC0)


@pytest.fixture
def t(request):
    """The test's own topic, which is also its subscriber's client id."""
    return f"window/{request.node.name}"


def with_backlog(node, t, count):
    """Returns an MQTT 5 client that comes back to `count` waiting messages."""
    client = Client(node, t, clean=False)
    assert client.subscribe(t) == [1]
    client.leave()

    Client(node).store(t, numbered(0, count))
    return Client(node, t, clean=False)


def subscribed(node, topic_filter):
    """Returns an MQTT 5 client whose subscription is at the end of an existing topic."""
    Client(node).store("window/first", [b"creates the topic"])
    client = Client(node)
    assert client.subscribe(topic_filter) == [1]
    return client


def hold(client, count):
    """Reads `count` messages, and returns their unsent PUBACKs and their payloads."""
    held = [client.hold() for _ in range(count)]
    return b"".join(puback for puback, _ in held), [payload for _, payload in held]


def hold_until_pingresp(client):
    """Sends PINGREQ, and returns the PUBACK and the payload of each message that is ahead of the answer."""
    client.send(PINGREQ)
    held = []
    while client.stream.peek(1)[0] >> 4 == PUBLISH:
        held.append(client.hold())
    client.expect(PINGRESP)
    return held


def window_of(node, client_id):
    return Api(node).get("/mqtt/device", client_id=client_id)["window"]


def test_a_small_queue_of_acknowledgements_never_overflows(broker, t):
    """Like MQTT-C, the device reads all that has come before it writes, and has room for 46 PUBACKs."""
    device, got = with_backlog(broker, t, 200), []

    while len(got) < 200:
        queue = [device.hold(), *hold_until_pingresp(device)]
        assert len(queue) <= 46
        device.send(b"".join(puback for puback, _ in queue))
        got += [payload for _, payload in queue]

    assert got == numbered(0, 200)


def test_a_slow_handler_gets_its_pingresp_behind_few_messages(broker, t):
    """Like MQTT.js, the client reads nothing while its handler takes 120 ms for a message."""
    client = with_backlog(broker, t, 900)

    for _ in range(20):
        puback, _ = client.hold()
        time.sleep(0.12)
        client.send(puback)

    assert len(hold_until_pingresp(client)) <= WINDOW_MIN


def test_a_pause_opens_the_window_step_by_step(broker, t):
    """Like a service that opens its database for its first message."""
    began = time.monotonic()
    client = with_backlog(broker, t, WINDOW_MAX)
    hold(client, WINDOW_MIN + 1)
    let_pass(0.3, "the open window fills")

    in_flight = WINDOW_MIN + 1 + len(hold_until_pingresp(client))
    assert in_flight <= WINDOW_MIN * 2 ** (time.monotonic() - began)


def test_messages_that_a_client_passes_over_do_not_fill_its_window(broker, t):
    """The service never acknowledges the messages that it has failed to handle."""
    service = with_backlog(broker, t, 100)
    hold(service, WINDOW_MIN + 5)

    for _ in range(15):
        puback, _ = service.hold()
        time.sleep(0.12)
        service.send(puback)

    assert window_of(broker, t) == WINDOW_MAX


@pytest.mark.long
def test_a_collector_gets_its_batches_also_after_a_reconnect(broker, t):
    """Like Telegraf, the client acknowledges nothing until it has a thousand messages."""
    collector = with_backlog(broker, t, 5 * BATCH)
    pubacks, got = hold(collector, BATCH)
    collector.send(pubacks)
    hold(collector, WINDOW_MAX)
    collector.leave()

    collector = Client(broker, t, clean=False)
    for _ in range(4):
        pubacks, payloads = hold(collector, BATCH)
        collector.send(pubacks)
        got += payloads

    assert got == numbered(0, 5 * BATCH)


def test_resends_begin_with_a_small_window_and_keep_their_order(broker, t):
    client = with_backlog(broker, t, 100)
    hold(client, 100)
    client.leave()

    client = Client(broker, t, clean=False)
    pubacks, got = hold(client, WINDOW_MIN)
    Client(broker).publish(t, b"live", qos=0)
    assert hold_until_pingresp(client) == []

    client.send(pubacks)
    assert got + client.payloads(81) == [*numbered(0, 100), b"live"]


def test_a_client_may_acknowledge_what_it_got_on_its_last_connection(broker, t):
    client = with_backlog(broker, t, 100)
    late_pubacks = [client.hold()[0] for _ in range(100)]
    client.leave()

    client = Client(broker, t, clean=False)
    hold(client, WINDOW_MIN)
    client.send(b"".join(reversed(late_pubacks)))
    Client(broker).store(t, [b"next"])
    assert client.payloads(1) == [b"next"]


def test_the_window_of_a_fast_client_grows_and_is_shown(broker, t):
    client = with_backlog(broker, t, 0)
    assert "\nwindow messages=20\n" in Operator(broker).text("device", t)

    def has_grown():
        Client(broker).store(t, numbered(0, 500))
        client.payloads(500)
        return window_of(broker, t) > 100

    until(has_grown, "the window grows")
    client.leave()
    assert window_of(broker, t) is None


def test_a_receive_maximum_and_a_bridge_have_a_fixed_window(broker, t):
    stating = Client(broker, "stating", window=100)
    bridge = PacketClient(broker.mqtt_addresses()[0], "bridge", level=4 | BRIDGE)
    assert stating.subscribe(t) == bridge.subscribe(t) == [1]
    Client(broker).store(t, numbered(0, 200))

    hold(stating, 100)
    for _ in range(WINDOW_MIN):
        bridge.expect(PUBLISH)
    let_pass(2, "an adaptive window would open")
    stating.ping()
    bridge.ping()
    assert (window_of(broker, "stating"), window_of(broker, "bridge")) == (100, WINDOW_MIN)


def test_a_configured_window_is_fixed_even_at_the_default(make_broker, t):
    node = make_broker("fixed-window", {"mqtt.max.inflight": WINDOW_MAX})
    client = with_backlog(node, t, 0)
    assert window_of(node, t) == WINDOW_MAX
    client.leave()
    node.stop()


def test_a_slow_member_leaves_the_rest_to_a_fast_one(broker, t):
    slow = subscribed(broker, f"$share/workers/{t}")
    Client(broker).store(t, numbered(0, 200))
    hold(slow, WINDOW_MIN)

    fast = subscribed(broker, f"$share/workers/{t}")
    assert fast.payloads(200 - WINDOW_MIN) == numbered(WINDOW_MIN, 200)


def test_a_member_that_collects_gets_its_batch(broker, t):
    collector = subscribed(broker, f"$share/collectors/{t}")
    Client(broker).store(t, numbered(0, 300))
    assert hold(collector, 300)[1] == numbered(0, 300)


@pytest.mark.parametrize(
    "settings",
    [
        {"mqtt.max.backlog.messages": 50},
        {"mqtt.max.backlog.bytes": 100},
        {"mqtt.max.backlog.age.ms": 1000},
        {"mqtt.qos0.lag.max.ms": 1000},
        {"mqtt.max.subscriber.lag": 150, "mqtt.max.queued.messages": 50},
    ],
    ids=lambda settings: next(iter(settings)),
)
def test_what_fits_the_largest_window_reaches_no_limit(make_broker, settings):
    node = make_broker(f"window-{next(iter(settings))}", settings)
    client, publisher = subscribed(node, "window/limits"), Client(node)

    for start in range(0, 300, 10):
        publisher.store("window/limits", numbered(start, start + 10))
    publisher.publish("window/limits", b"last", qos=0)

    assert hold(client, 300)[1] == numbered(0, 300)
    assert client.payloads(1) == [b"last"]
    node.stop()


def test_a_backlog_limit_applies_beyond_the_largest_window(make_broker):
    node = make_broker("window-beyond", {"mqtt.max.backlog.messages": 50})
    client, publisher = subscribed(node, "window/limits"), Client(node)

    for start in range(0, 1200, 20):
        publisher.store("window/limits", numbered(start, start + 20))
    pubacks, got = hold(client, WINDOW_MAX)
    skipped = 1200 - WINDOW_MAX - 50
    until(lambda: node.metric("mainstem_mqtt_dropped_total", reason="backlog_limit") == skipped, "the oldest go")

    client.send(pubacks)
    assert got + client.payloads(50) == numbered(0, WINDOW_MAX) + numbered(1150, 1200)
    node.stop()


GROUP_LIMITS = {"mqtt.qos0.lag.max.ms": 1000, "mqtt.max.subscriber.lag": 150}
BY_TOPIC = {"mqtt.shared.subscription.strategy": "hash_topic", "mqtt.max.queued.messages": 50}


def two_members(node, publisher):
    """Returns two members of a group with the strategy `hash_topic`, each with a topic that it gets."""
    members = [Client(node, "collector"), Client(node, "display")]
    for member in members:
        assert member.subscribe("$share/by-topic/plant/#") == [1]

    for number in range(20):
        publisher.publish(f"plant/{number}", f"plant/{number}".encode(), qos=0)
    own_topics = [member.message().payload.decode() for member in members]
    return zip(members, own_topics, strict=True)


def payloads_after_probes(member, count):
    """Reads past the messages of `two_members`, and then reads and acknowledges `count` messages."""
    while (first := member.message().payload).startswith(b"plant/"):
        pass
    return [first, *member.payloads(count - 1)]


def test_a_small_window_does_not_put_its_group_beyond_the_lag_limit(make_broker):
    node = make_broker("window-group-lag", GROUP_LIMITS)
    member, publisher = subscribed(node, "$share/workers/window/limits"), Client(node)

    publisher.store("window/limits", numbered(0, 30))
    publisher.publish("window/limits", b"live", qos=0)
    publisher.store("window/limits", numbered(30, 300))

    assert hold(member, 30)[1] == numbered(0, 30)
    assert member.payloads(271) == [b"live", *numbered(30, 300)]
    node.stop()


def test_a_small_window_costs_another_member_no_message_at_any_node(make_cluster):
    nodes = make_cluster("window-members", 3, GROUP_LIMITS | BY_TOPIC).brokers()
    create_topic(nodes[0], "plant", 1)

    for node in nodes:
        publisher = Client(node)
        (collector, collected), (display, displayed) = two_members(node, publisher)

        for start in range(0, 400, 10):
            publisher.store(collected, numbered(start, start + 10))
            if start == 200:
                publisher.publish(displayed, b"live", qos=0)
        publisher.store(displayed, [b"last"])

        assert payloads_after_probes(display, 1) == [b"live"]
        assert display.payloads(1) == [b"last"]
        assert payloads_after_probes(collector, 400) == numbered(0, 400)
        collector.leave()
        display.leave()


def test_a_group_at_its_lag_limit_lifts_the_window_of_a_slow_member_at_any_node(make_cluster):
    nodes = make_cluster("window-lift", 3, {"mqtt.max.subscriber.lag": 150}).brokers()
    create_topic(nodes[0], "jobs", 1)

    for node in nodes:
        worker, publisher = Client(node, "worker"), Client(node)
        assert worker.subscribe("$share/workers/jobs/#") == [1]
        publisher.store("jobs/slow", numbered(0, 25))
        publisher.publish("jobs/slow", b"live", qos=0)
        publisher.store("jobs/slow", numbered(25, 300))

        # Evenly spaced acknowledgements would keep the window at 20.
        for _ in range(15):
            worker.message()
            time.sleep(0.12)

        assert window_of(node, "worker") == WINDOW_MAX
        assert worker.payloads(286) == [*numbered(15, 25), b"live", *numbered(25, 300)]
        worker.leave()


@pytest.mark.long
def test_a_group_skips_what_the_largest_window_would_have_held_up_too(make_broker):
    node = make_broker("window-group-beyond", {"mqtt.qos0.lag.max.ms": 1000} | BY_TOPIC)
    create_topic(node, "plant", 1)
    publisher = Client(node)
    (collector, collected), (display, displayed) = two_members(node, publisher)

    publisher.store(collected, numbered(0, 1200))
    publisher.publish(displayed, b"late", qos=0)
    publisher.store(displayed, [b"last"])
    until(lambda: window_of(node, "collector") == WINDOW_MAX, "the window opens")
    let_pass(2, "the open window holds the message up for longer than the limit")

    assert payloads_after_probes(collector, 1200) == numbered(0, 1200)
    assert payloads_after_probes(display, 1) == [b"last"]
    node.stop()
