"""A publish says which sessions will get the message, and why others will not."""

from contextlib import ExitStack, closing
from itertools import product

import pytest

from harness.api import Api
from harness.command_line import CommandLine
from harness.gateways import Gateways
from harness.packet_client import PacketClient
from harness.ruled import Site
from harness.secured import basic
from harness.wait import until

SETTINGS = {"mqtt.emqx.topics": "true"}
LIMIT_S = 60.0
NO_MATCH = "no matching subscription was found"


def publish(api, topic, qos=1, text="x"):
    message = {"topic": topic, "payload": {"text": text}, "qos": qos}
    status, report = api.send("POST", "/mqtt/publish", {"recipients": True}, message)
    assert status == 200, report
    return report["recipients"]


def counts(found):
    return found["online"], found["offline"], found["complete"]


def connect(node, client_id):
    return closing(PacketClient((node.host, node.ports["mqtt"]), client_id, clean=False))


def wait_offline(node, client_id):
    until(lambda: Api(node).items("/mqtt/sessions", prefix=client_id, online=False), "it is offline", LIMIT_S)


def leave_subscribed(node, client_id, *filters, qos=1):
    with connect(node, client_id) as client:
        assert client.subscribe(*filters, qos=qos) == [qos] * len(filters)
    wait_offline(node, client_id)


@pytest.mark.parametrize(("prefix", "subscribed", "sent"), product(["", "$share/g/", "$replay/1h/"], [0, 1], [0, 1]))
def test_an_offline_session_is_counted_if_it_later_gets_the_message(broker, prefix, subscribed, sent):
    api = Api(broker)
    name = f"sleeper{len(prefix)}-{subscribed}-{sent}"
    topic = f"later/{name}"
    leave_subscribed(broker, name, prefix + topic, qos=subscribed)
    found = publish(api, topic, sent, "command")
    with connect(broker, name) as client:
        assert counts(publish(api, topic, text="end")) == (1, 0, True)
        has_arrived = client.message().payload == b"command"
    assert counts(found) == (0, int(has_arrived), True)
    if not has_arrived:
        (reason,) = found["reasons"]
        assert name in reason and "QoS 0" in reason


def test_a_near_miss_is_named_but_not_another_device(broker):
    api = Api(broker)
    leave_subscribed(broker, "dev-015", "commands/dev-015", "$share/w/firmware/+/start")
    for typo in ("comands/dev-015", "Commands/DEV-015", "/commands/dev-015", "commands/dev-15", "commands/dev-015/go"):
        assert publish(api, typo)["reasons"] == [f"{NO_MATCH}, but there is one to 'commands/dev-015'"], typo
    assert "'firmware/+/start'" in publish(api, "firmwrae/a/start")["reasons"][0]
    for other in ("commands/dev-016", "comands/dev-15", "weather/berlin", "commands/" + "x" * 1000):
        assert publish(api, other)["reasons"] == [NO_MATCH], other
    assert counts(publish(api, "$delayed/600/commands/dev-015")) == (0, 1, True)
    assert api.post("/mqtt/publish", topic="commands/dev-015", payload={"text": "x"})["recipients"] is None


def test_a_topic_that_is_closed_to_subscribers_is_a_reason(broker):
    api = Api(broker)
    leave_subscribed(broker, "auditor", "+/closed")
    api.post("/topics/create", name="inbox", configs={"mqtt.access": "write"})
    found = publish(api, "inbox/closed")
    assert counts(found) == (0, 0, True)
    assert found["reasons"] == ["the topic config mqtt.access withholds it from 'auditor'"]


def test_a_warning_changes_neither_the_exit_code_nor_a_pipe(broker):
    cli = CommandLine(broker)
    leave_subscribed(broker, "door", "doors/front")
    command = ("mqtt", "publish", "doors/front", "-m", "open")
    missed = cli.run(*command)
    reached = cli.run(*command, "-q", 1)
    assert missed.stdout == reached.stdout == b"published 4 bytes to doors/front\n"
    assert b"warning: no MQTT session will get" in missed.stderr and b"QoS 1 to reach 'door'" in missed.stderr
    assert reached.stderr == b""
    assert "0 online and 1 offline session will get it" in cli.on_terminal(*command, "-q", 1)
    assert counts(cli.json(*command, "-q", 1)["recipients"]) == (0, 1, True)


def test_acls_are_a_reason_and_limit_what_the_caller_learns(secured):
    api = Api(secured)
    with closing(Site(secured, "orders")) as site:
        device = site.user("gate", "read", "orders/%u")
        topic = f"orders/{device}/reboot"
        client = site.subscriber(device, f"orders/{device}/#", client_id="gate", clean=False)
        assert counts(publish(api, f"orders/{device}")) == (1, 0, True)
        assert publish(api, topic)["reasons"] == ["the ACLs withhold it from 'gate'"]
        client.leave()
        wait_offline(secured, "gate")
        assert publish(api, topic)["reasons"] == ["the ACLs withhold it from 'gate'"]
        site.allow(device, "read", "orders/#")
        assert counts(publish(api, topic)) == (0, 1, True)
        site.deny(device, "read", topic)
        assert counts(publish(api, topic)) == (0, 0, True)

        sender = site.user("sender", "write", "#")
        limited = Api(secured, basic(sender, site.passwords[sender]))
        assert publish(limited, topic) is None
        secured.allow(f"User:{sender}", "describe", "--cluster")
        assert device in publish(limited, f"ordrs/{device}")["reasons"][0]
        site.deny(sender, "all", "orders/#")
        assert publish(limited, f"ordrs/{device}")["reasons"] == [NO_MATCH]


def test_a_cluster_counts_ranks_and_finds_the_sessions_of_all_nodes(make_cluster, end_cluster):
    cluster = make_cluster("recipients-cluster", 3)
    with Gateways(cluster) as gateways, ExitStack() as clients:
        nodes = [*cluster.running(), gateways.add()]
        for number, node in enumerate(nodes):
            leave_subscribed(node, f"off-{number}", "all/#", "all/+")
            client = clients.enter_context(connect(node, f"on-{number}"))
            client.subscribe("all/now", "$share/workers/jobs/#")
            for _ in range(number):
                client.publish("readings/a", b"x")
        for api in map(Api, nodes):
            until(lambda api=api: counts(publish(api, "all/now")) == (4, 4, True), "all are counted", LIMIT_S)
            assert counts(publish(api, "jobs/1")) == (1, 0, True)
            ranked = api.get("/mqtt/top/devices", limit=3, window_ms=100)["items"]
            assert [one["client_id"] for one in ranked] == ["on-3", "on-2", "on-1"]
            found = api.items("/mqtt/devices", address="127.", online=True, limit=3)
            assert [one["client_id"] for one in found] == ["on-0", "on-1", "on-2", "on-3"]
        nodes[2].stop()
        assert not publish(Api(nodes[0]), "all/now")["complete"]
        assert not Api(nodes[0]).get("/mqtt/top/devices")["complete"]
    end_cluster(cluster)
