"""Mount points: a client has its own topics below a prefix, and reaches nothing outside it."""

import itertools
import struct
from collections.abc import Iterator
from contextlib import ExitStack, closing

import pytest

from harness.api import Api
from harness.broker import free_ports
from harness.login_service import PASSWORD, LoginService
from harness.mqtt_auth import last_words
from harness.mqtt_operator import Operator
from harness.packet_client import CONNACK, PUBLISH, PUBREL, PacketConnection, connect_packet, field, packet
from harness.ruled import Site
from harness.secured import ADMIN, SecuredNode

BAD_CLIENT_ID, NOT_AUTHORIZED, BAD_FILTER, BAD_TOPIC, QUOTA = 0x85, 0x87, 0x8F, 0x90, 0x97
# The mount point of each named listener. `by-user` has that of the node.
LISTENERS = {"full": "", "by-user": None, "by-id": "ids/%c/", "one": "one/", "two": "two/", "glued": "one/site"}
WINDOW_OF_TWO = struct.pack(">BH", 0x21, 2)
NAMES = (f"m{number}" for number in itertools.count())


@pytest.fixture(scope="module")
def service():
    service = LoginService()
    service.start()
    yield service
    service.stop()


@pytest.fixture(scope="module")
def node(request, service):
    settings = {"mqtt.mount.point": "fleet/%u/", "mqtt.emqx.topics": "true", "num.partitions": 1}
    settings |= {"connection.failed.authentication.delay.ms": 0, **service.settings}
    node = SecuredNode(request.session.directory / "mount-points", settings)
    request.session.brokers.append(node)
    node.ports.update(zip(LISTENERS, free_ports(len(LISTENERS)), strict=True))
    for name, prefix in LISTENERS.items():
        own = {"listen": node.listener(name), "allow.anonymous": "true", "mount.point": prefix}
        node.settings |= {f"mqtt.listeners.{name}.{key}": value for key, value in own.items() if value is not None}
    node.start()
    node.allow("User:ANONYMOUS", "read,write", "--mqtt", "#")
    node.allow("User:ANONYMOUS", "read", "--mqtt", "$replay/#")
    node.allow("User:ANONYMOUS", "read", "--group", "mqtt:g")
    yield node
    node.stop()


class Clients:
    """The MQTT 5 connections of one test. `name` is the test's own topic level and client id."""

    def __init__(self, node: SecuredNode, stack: ExitStack) -> None:
        self.node, self.stack, self.name = node, stack, next(NAMES)

    def connect(self, listener, client_id=None, reason=0, **options):
        """Without `user`, the client is anonymous, and may use every topic."""
        address = (self.node.host, self.node.ports[listener])
        client = self.stack.enter_context(closing(PacketConnection(address, 5, websocket=listener == "mqtt_ws")))
        if "user" in options:
            options.setdefault("password", PASSWORD)
        client.send(connect_packet(next(NAMES) if client_id is None else client_id, 5, **options))
        assert client.expect(CONNACK)[1] == reason
        return client

    def subscriber(self, listener, *filters, qos=1, **options):
        client = self.connect(listener, **options)
        assert client.subscribe(*filters, qos=qos) == [qos] * len(filters)
        return client


@pytest.fixture
def clients(node) -> Iterator[Clients]:
    with ExitStack() as stack:
        yield Clients(node, stack)


def response_topic(name):
    return b"\x08" + field(name)


def store(client, *topics, qos=1):
    assert [client.publish(topic, b"x", qos) for topic in topics] == [0] * len(topics)


def topics_of(client, count):
    return [client.message().topic for _ in range(count)]


def test_devices_with_the_same_topics_have_their_own_keys_commands_and_retained_values(node, service, clients):
    devices = {}
    for user, listener in (("ann", "mqtt"), ("bob", "mqtt_ws"), ("cat", "by-user")):
        service.allow(user, "allow all me/#")
        devices[user] = clients.connect(listener, user=user)
        assert devices[user].publish("me/state", user.encode(), retain=True) == 0
    records = Site(node, clients.name).consume(ADMIN, "fleet", 3)
    assert [record.key().decode() for record in records] == [f"{user}/me/state" for user in devices]
    for user, device in devices.items():
        assert device.subscribe("#") == [1]
        assert device.message()[:3] == ("me/state", user.encode(), True)
    backend = clients.connect("full")
    for user in devices:
        assert backend.publish(f"fleet/{user}/me/command", user.encode()) == 0
    for user, device in devices.items():
        assert device.message()[:2] == ("me/command", user.encode())


def test_a_name_that_is_no_topic_level_is_rejected(service, clients):
    for client_id in ("", "a/b", "+", "#", "a+", "$SYS", "${username}", "x" * 1025):
        clients.connect("by-id", client_id, BAD_CLIENT_ID)
    clients.connect("by-user", reason=NOT_AUTHORIZED)
    service.allow("ann/me", "allow all #")
    clients.connect("full", user="ann/me")
    clients.connect("by-user", reason=NOT_AUTHORIZED, user="ann/me")
    backend = clients.subscriber("full", "ids/%u/#")
    store(clients.connect("by-id", "%u"), "a")
    assert topics_of(backend, 1) == ["ids/%u/a"]


def test_stored_acls_see_the_full_topic_and_the_rules_of_a_login_are_relative(node, service, clients):
    service.allow("ruled", "deny all secret/#", "deny publish eq a/exact", "allow all +/#")
    node.deny("User:ruled", "write", "--mqtt", "fleet/%u/stored")
    node.deny("User:ruled", "write", "--mqtt", "unprefixed")
    device = clients.connect("by-user", user="ruled")
    assert [device.publish(topic, b"") for topic in ("secret/a", "a/exact", "stored")] == [NOT_AUTHORIZED] * 3
    store(device, "a/other", "unprefixed")
    assert device.subscribe("secret/a", "#") == [NOT_AUTHORIZED, 1]
    store(clients.connect("full"), "fleet/ruled/secret/a", "fleet/ruled/open")
    assert topics_of(device, 1) == ["open"]
    clients.connect("by-user", reason=NOT_AUTHORIZED, user="ruled", will=("secret/will", b""))


def test_a_prefix_that_ends_inside_a_level_keeps_the_denies_of_a_login(service, clients):
    service.allow("glued", "deny publish +/secret", "allow all #")
    device, backend = clients.connect("glued", user="glued"), clients.subscriber("full", "one/site7/#")
    assert [device.publish(topic, b"") for topic in ("7/secret", "7/open")] == [NOT_AUTHORIZED, 0]
    assert topics_of(backend, 1) == ["one/site7/open"]
    assert device.subscribe("#", "+/a", "7/#") == [BAD_FILTER, BAD_FILTER, 1]


def test_wills_delays_replays_and_bursts_stay_inside(clients):
    t = clients.name
    backend = clients.subscriber("full", f"ids/{t}/#")
    device = clients.connect("by-id", t, will=("will", b""), will_retain=False, will_properties=response_topic("r"))
    device.send(b"".join(device.publish_packet(topic, b"", qos=0) for topic in ("a", "a", "$SYS/b")))
    store(device, "$delayed/0/late")
    assert device.publish("$delayed/soon/late", b"") == BAD_TOPIC
    names = ["a", "a", "$SYS/b", "late"]
    assert topics_of(backend, 4) == [f"ids/{t}/{name}" for name in names]
    assert device.subscribe("$SYS/broker/version", "$replay/earliest/#") == [1, 1]
    assert topics_of(device, 4) == names
    device.close()
    assert backend.message()[::3] == (f"ids/{t}/will", response_topic(f"ids/{t}/r"))


def test_each_receiver_gets_the_response_topic_by_its_own_name_or_not_at_all(clients):
    t = clients.name
    device, backend = clients.subscriber("one", t), clients.subscriber("full", f"one/{t}")
    assert device.publish(t, b"", properties=response_topic("r")) == 0
    assert (device.message().properties, backend.message().properties) == (response_topic("r"), response_topic("one/r"))
    for outside in ("two/r", "one/"):
        assert backend.publish(f"one/{t}", b"", properties=response_topic(outside)) == 0
        assert (device.message().properties, backend.message().properties) == (b"", response_topic(outside))
    device.unsubscribe(t)
    assert device.subscribe(f"{t}/end") == [1]
    store(backend, f"one/{t}", f"one/{t}/end")
    assert topics_of(device, 1) == [f"{t}/end"]


def test_limits_count_the_prefix_and_a_clients_packet_size_does_not(clients):
    long_id = clients.name.ljust(1024, "x")
    device = clients.subscriber("by-id", "a", client_id=long_id, properties=struct.pack(">BI", 0x27, 100))
    assert device.publish("t" * 65_000, b"") == BAD_TOPIC
    assert device.publish("a", b"", properties=response_topic("t" * 65_000)) == BAD_TOPIC
    assert device.publish("/" * 200, b"") == BAD_TOPIC
    assert device.subscribe("t" * 65_000) == [BAD_FILTER]
    store(device, "a")
    assert topics_of(device, 1) == ["a"]
    device.send(packet(0x82, b"\0\1\0" + (field("a") + b"\0") * 5000))
    assert last_words(device) == QUOTA


@pytest.mark.parametrize("qos", [1, 2])
@pytest.mark.parametrize(("former", "prefix"), [("full", "one/"), ("one", "")])
def test_a_session_resumed_under_another_prefix_resends_nothing_and_keeps_its_window(
    node, clients, former, prefix, qos
):
    t = clients.name
    session = {"client_id": t, "clean": False, "properties": WINDOW_OF_TWO}
    dropped = node.metric("mainstem_mqtt_dropped_total", reason="mount_point")
    backend, old = clients.connect("full"), clients.subscriber(former, f"{prefix}{t}", qos=qos, **session)
    store(backend, *[f"one/{t}"] * 4, qos=qos)
    unacknowledged = [old.expect(PUBLISH)[-4:-2] for _ in range(2)]
    device = clients.connect("two", **session)
    for packet_id in unacknowledged if qos == 2 else []:
        assert device.expect(PUBREL) == packet_id
        device.send(packet(0x70, packet_id))
    assert device.subscribe(t) == [1]
    store(backend, f"one/{t}", *[f"two/{t}"] * 3)
    assert topics_of(device, 3) == [t] * 3
    device.ping()
    assert node.metric("mainstem_mqtt_dropped_total", reason="mount_point") == dropped + 2
    assert "subscription outside its mount point" in node.log_path.read_text()


def test_a_wide_subscription_is_narrowed_only_while_the_client_is_mounted(clients):
    t = clients.name
    session = {"client_id": t, "clean": False}
    clients.subscriber("full", f"ids/+/{t}", **session).close()
    backend = clients.connect("full")
    device = clients.connect("by-id", **session)
    store(backend, f"ids/other/{t}", f"ids/{t}/{t}")
    assert topics_of(device, 1) == [t]
    device.ping()
    diagnosis = Api(clients.node).get("/mqtt/device", client_id=t)
    assert f'its mount point or the ACLs withhold every topic of its subscription "ids/+/{t}" except' in str(diagnosis)
    device = clients.connect("full", **session)
    store(backend, f"ids/last/{t}")
    assert topics_of(device, 1) == [f"ids/last/{t}"]


def test_other_members_get_what_a_mounted_member_cannot(clients):
    t = clients.name
    backend, session = clients.connect("full"), {"client_id": t, "clean": False}
    mounted = clients.subscriber("by-id", "$share/g/#", **session)
    store(backend, f"ids/{t}/held")
    assert mounted.expect(PUBLISH).startswith(field("held"))
    member = clients.subscriber("full", f"$share/g/ids/{t}/#")
    nameless = [f"ids/{t}", f"ids/{t}/"] * 2
    store(backend, *nameless)
    assert sorted(topics_of(member, 4)) == sorted(nameless)
    moved = clients.connect("two", **session)
    store(backend, *[f"ids/{t}/a"] * 4)
    assert sorted(topics_of(member, 5)) == [f"ids/{t}/a"] * 4 + [f"ids/{t}/held"]
    moved.ping()


def test_a_trace_hides_a_message_by_its_full_topic(node, clients):
    t = clients.name
    operator = Operator(node, ("tracer", node.add_user("tracer")))
    node.allow("User:tracer", "alter", "--cluster")
    for readable in ("relative", "one/open"):
        node.allow("User:tracer", "read", "--mqtt", readable)
    with operator.tracing(t) as trace:
        device = clients.connect("one", t)
        store(device, "relative", "open")
        assert device.subscribe("relative", "open") == [1, 1]
        device.close()
        events = trace.until_closed()
    messages = [event["message"] for event in events if event["message"]]
    assert [(one["topic"], one["payload"]) for one in messages] == [("", None), ("one/open", {"text": "x"})]
    filters = [value for event in events for name, value in event["fields"] if name == "filter"]
    assert filters == ["(hidden)", "one/open"]
