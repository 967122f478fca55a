"""The lists and totals that describe a fleet are right at every node, and show no more than the caller may see."""

import json
from collections.abc import Callable
from contextlib import closing
from typing import Any

import pytest

from harness.api import Api, values
from harness.broker import Broker
from harness.cluster import Cluster
from harness.command_line import CommandLine
from harness.packet_client import PUBLISH, PacketClient
from harness.ruled import RuledClient
from harness.secured import ADMIN, SecuredNode, basic
from harness.tier import DirectoryStore
from harness.wait import until

LIMIT_S = 90.0
GAUGES = "mainstem_mqtt_offline_"


def connect(node: Broker, client_id: str, clean: bool = False) -> PacketClient:
    return PacketClient((node.host, node.ports["mqtt"]), client_id, clean=clean)


def publish(api: Api, topic: str, text: str = "x", qos: int = 1, retain: bool = False) -> None:
    api.post("/mqtt/publish", topic=topic, payload={"text": text}, qos=qos, retain=retain)


def produce(api: Api, topic: str, count: int, text: str = "x") -> None:
    api.post("/records/produce", topic=topic, records=[{"value": {"text": text}}] * count)


def wait_offline(api: Api, client_id: str) -> None:
    def is_offline() -> bool:
        return any(one["last_disconnect"] for one in api.items("/mqtt/devices", prefix=client_id, online=False))

    until(is_offline, f"{client_id} is offline", LIMIT_S)


def leave_subscribed(node: Broker, client_id: str, topic_filter: str, qos: int = 1) -> None:
    with closing(connect(node, client_id)) as client:
        assert client.subscribe(topic_filter, qos=qos) == [qos]
    wait_offline(Api(node), client_id)


def waiting(api: Api, **query: object) -> dict[str, int]:
    """The waiting messages of each listed device. Every count must be complete."""
    devices = api.items("/mqtt/devices", **query)
    assert all(one["waiting"]["complete"] for one in devices), devices
    return {one["client_id"]: one["waiting"]["messages"] for one in devices}


def wait_totals(api: Api, **expected: object) -> None:
    def totals() -> dict[str, object]:
        fleet = api.get("/mqtt/fleet")
        found = fleet | (fleet["waiting"] or {})
        return {name: found.get(name) for name in expected}

    until(lambda: totals() == expected, lambda: f"{expected} instead of {totals()}", LIMIT_S, every_s=0.2)


def test_waiting_commands_are_counted_and_then_delivered(make_broker: Callable[..., Broker]) -> None:
    node = make_broker("fleet-one")
    api = Api(node)
    for name in ("idle", "pump", "valve"):
        leave_subscribed(node, name, f"commands/{name}")
    leave_subscribed(node, "lossy", "commands/#", qos=0)
    with closing(connect(node, "tunnel")) as tunnel:
        tunnel.subscribe("commands/tunnel")
        publish(api, "commands/tunnel")
        tunnel.expect(PUBLISH)
    wait_offline(api, "tunnel")
    for command in ("open", "close", "reboot"):
        publish(api, "commands/pump", command)
    publish(api, "commands/valve")
    publish(api, "commands/idle", qos=0)
    publish(api, "commands/tunnel")

    with closing(connect(node, "awake", clean=True)):
        # One command of the tunnel was sent but not acknowledged.
        stuck = {"pump": 3, "tunnel": 2, "valve": 1}
        assert waiting(api, limit=2) == {"awake": 0, "idle": 0, "lossy": 0} | stuck
        assert waiting(api, online=False, waiting=True, limit=1) == stuck
        assert waiting(api, online=True) == {"awake": 0}
        assert waiting(api, prefix="v") == {"valve": 1}
        wait_totals(api, online=1, offline=5, devices=3, messages=6, complete=True)
    gauges = [node.metric(GAUGES + name) for name in ("waiting_messages", "waiting_sessions", "uncounted_sessions")]
    assert gauges == [6, 3, 0]
    assert node.metric("mainstem_mqtt_catch_up_scanned_records_total") == 0

    cli = CommandLine(node)
    question = ("mqtt", "sessions", "--online", "false", "--waiting")
    rows = [dict(word.split("=") for word in line.split()) for line in cli.text(*question).splitlines()]
    assert {row["client_id"]: int(row["waiting"]) for row in rows} == stuck
    assert json.loads(cli.text(*question, "--json"))["items"][0]["waiting"] == {"messages": 3, "complete": True}
    assert cli.text("mqtt", "sessions", "--prefix", "pump").endswith(" awaiting_release=0 will=-\n")
    table = [line.split()[:3] for line in cli.on_terminal(*question).splitlines()]
    assert table[:2] == [["CLIENT_ID", "ONLINE", "WAITING"], ["pump", "false", "3"]]

    with closing(connect(node, "pump")) as pump:
        assert [pump.message().payload for _ in range(3)] == [b"open", b"close", b"reboot"]
        wait_totals(api, online=1, offline=4, devices=2, messages=3)
    node.stop()


def test_a_backlog_beyond_the_budget_is_a_lower_bound(broker: Broker) -> None:
    api = Api(broker)
    api.post("/topics/create", name="firmware", partitions=1)
    leave_subscribed(broker, "slow", "firmware/#")
    for _ in range(12):
        produce(api, "firmware", 5, "x" * 100_000)
    (device,) = api.items("/mqtt/devices", prefix="slow", waiting=True)
    assert not device["waiting"]["complete"]
    assert device["waiting"]["messages"] < 60
    until(lambda: broker.metric(GAUGES + "uncounted_sessions") == 1, "the background count", LIMIT_S, every_s=0.2)
    wait_totals(api, complete=False)
    words = CommandLine(broker).on_terminal("mqtt", "sessions", "--prefix", "slow").split()
    assert f"{device['waiting']['messages']}+" in words


def test_a_devices_records_are_those_of_exactly_its_client_id(broker: Broker) -> None:
    api = Api(broker)
    api.post("/cluster/configs/alter", set={"mqtt.presence.enable": "true"})
    for client_id, topic in (("dev-1", "readings/a"), ("dev-10", "readings/a"), ("dev-1", "alarms/a")):
        with closing(connect(broker, client_id, clean=True)) as client:
            assert client.publish(topic, f"{client_id} {topic}".encode()) == 0
    forged = {"value": {"text": "forged"}, "headers": [["mqtt.client", {"text": "dev-1"}]]}
    api.post("/records/produce", topic="readings", records=[forged])
    until(lambda: api.get_status("/mqtt/presence", client="dev-1") == 200, "a presence record", LIMIT_S)
    found = api.records(filter="#", client_id="dev-1", direction="backward", limit=1)
    assert set(values(found)) == {b"dev-1 alarms/a", b"dev-1 readings/a"}
    assert len(found) == 2
    assert api.get_status("/records", filter="#", client_id="") == 400
    assert sum(one["count"] for one in api.get("/records/summary", filter="#", client_id="dev-1")["items"]) == 2


def test_retained_messages_have_values_and_counts(broker: Broker) -> None:
    api = Api(broker)
    for topic, text in (("home", "top"), ("home/a/1", "x" * 300), ("home/a/2", "two"), ("homer/b", "other")):
        publish(api, topic, text, retain=True)
    listed = api.items("/mqtt/retained", filter="home/#", values=True, limit=2)
    assert [one["payload"]["text"] for one in listed] == ["top", "x" * 256, "two"]
    assert "payload" not in api.items("/mqtt/retained")[0]
    home, homer = (one for one in api.items("/mqtt/retained/tree", values=True) if one["topic"].startswith("home"))
    assert (home["retained"]["payload"], home["below"]) == ({"text": "top"}, {"messages": 2, "complete": True})
    assert (homer["retained"], homer["below"]["messages"]) == (None, 1)
    counts = {"home/#": 3, "home/+/1": 1, "+/b": 1, "home": 1, "home/": 0, "nowhere/#": 0}
    assert {text: api.get("/mqtt/retained/count", filter=text)["messages"] for text in counts} == counts
    assert api.get_status("/mqtt/retained/count", filter="a/#/b") == 400

    # One step through the index covers 4,096 topics.
    with closing(connect(broker, "many", clean=True)) as client:
        packets = (client.publish_packet(f"many/{number}", b"x", qos=0, retain=True) for number in range(5_000))
        client.send(b"".join(packets))
        client.ping()
        exact = {"messages": 5_000, "complete": True}
        until(lambda: api.get("/mqtt/retained/count", filter="many/+") == exact, "all are counted", LIMIT_S)


def test_the_verdict_on_backups_follows_the_store(
    make_broker: Callable[..., Broker], make_store: Callable[[str], DirectoryStore]
) -> None:
    root = make_store("fleet-backups").root
    url = f"file://{root}"
    node = make_broker("fleet-backups", {"mainstem.backup.url": url, "mainstem.backup.interval.ms": "0"})
    api = Api(node)
    api.post("/topics/create", name="orders")

    def back_up(**options: object) -> Any:
        api.post("/backup/start", to=url, **options)
        return until(lambda: api.get("/backup/status")["backup"], "a backup", LIMIT_S)

    partial = back_up(topics=["orders"])
    assert api.get("/backups")["state"] == "none"
    whole = back_up()
    found = api.get("/backups")
    assert (found["state"], found["url"], found["interval_ms"]) == ("good", url, None)
    assert (found["items"], found["last_job"]["backup"]) == ([whole, partial], whole)
    assert found["reason"].endswith("It is 0 h old; without a schedule, none is overdue.")

    # Without a schedule, the earlier backup does not hide a failure.
    root.rename(root.with_name("fleet-backups-away"))
    CommandLine(node).run("backup", "--to", url, code=1)
    root.with_name("fleet-backups-away").rename(root)
    assert CommandLine(node).run("backup", "status", code=1).stdout.startswith(b"failed: The last job has failed: ")
    whole = back_up()
    assert api.get("/backups")["state"] == "good"

    # The verdict survives a restart, and a scheduled backup that makes no progress does not hide the age.
    produce(api, "orders", 5, "x" * 100_000)
    node.stop()
    node.settings |= {"mainstem.backup.interval.ms": "500", "mainstem.backup.bytes.per.second": "1"}
    node.start()
    until(lambda: api.get("/backups")["state"] == "overdue", "an overdue backup", LIMIT_S)

    (descriptor,) = root.glob(f"backups/index/*/{whole['id']}.json")
    descriptor.write_bytes(descriptor.read_bytes()[:-10])
    found = api.get("/backups")
    assert found["state"] == "failed"
    assert descriptor.name in found["reason"]
    root.rename(root.with_name("fleet-backups-unmounted"))
    assert api.get("/backups")["state"] == "failed"
    node.stop()


def test_a_failing_schedule_is_reported_until_a_backup_succeeds(
    make_broker: Callable[..., Broker], make_store: Callable[[str], DirectoryStore]
) -> None:
    root = make_store("fleet-schedule").root
    # The store can be listed, but a file is in the way of the backups' data.
    obstacle = root / "backups" / "data"
    obstacle.parent.mkdir()
    obstacle.touch()
    schedule = {"mainstem.backup.url": f"file://{root}", "mainstem.backup.interval.ms": "5000"}
    node = make_broker("fleet-schedule", schedule)
    api = Api(node)
    api.post("/topics/create", name="orders")
    until(lambda: "scheduled backup has failed" in api.get("/backups")["reason"], "the failure", LIMIT_S, every_s=0.2)
    obstacle.unlink()
    until(lambda: api.get("/backups")["state"] == "good", "a good backup", LIMIT_S, every_s=0.2)
    node.stop()


def test_a_viewer_sees_only_what_the_acls_allow(secured: SecuredNode) -> None:
    root = Api(secured)
    with closing(RuledClient(secured, "till", (ADMIN, secured.admin_password), will=("closed/will", 60))) as till:
        for topic in ("open/a", "named/a", "closed/a"):
            till.store(topic, f"value of {topic}", retain=True)
        for group in ("mine", "theirs"):
            root.post("/groups/reset", id=group, topic="open", to="earliest")
        viewer = Api(secured, basic("viewer", secured.add_user("viewer")))
        for path in ("/mqtt/fleet", "/mqtt/devices", "/mqtt/retained/count", "/groups/lagging", "/backups"):
            assert viewer.get_status(path) == 403, path
        for rule in ("--cluster", "--topic named", "--topic open", "--group mine"):
            secured.allow("User:viewer", "describe", *rule.split())
        for topic_filter in ("open/#", "$replay/#"):
            secured.allow("User:viewer", "read", "--mqtt", topic_filter)
        assert [api.items("/mqtt/devices")[0]["will"]["topic"] for api in (root, viewer)] == ["closed/will", ""]

    payloads = {"named/a": None, "open/a": {"text": "value of open/a"}}
    assert {one["topic"]: one["payload"] for one in viewer.items("/mqtt/retained", values=True)} == payloads
    assert viewer.items("/mqtt/retained/tree", parent="named", values=True)[0]["retained"]["payload"] is None
    assert [one["topic"] for one in viewer.items("/mqtt/retained/tree", values=True)] == ["named", "open"]
    assert [api.get("/mqtt/retained/count")["messages"] for api in (root, viewer)] == [3, 2]
    assert values(viewer.records(filter="#", client_id="till")) == [b"value of open/a"]
    assert [one["name"] for one in viewer.items("/topics", rates=True)] == ["named", "open"]
    lagging = viewer.get("/groups/lagging")
    assert ([one["id"] for one in lagging["items"]], lagging["groups"]) == (["mine"], 1)
    assert viewer.get("/backups")["state"] == "not_configured"


@pytest.fixture(scope="module")
def cluster(make_cluster: Callable[..., Cluster]) -> Cluster:
    return make_cluster("fleet-cluster", 3)


def test_every_node_ranks_the_groups_and_knows_the_rates(cluster: Cluster) -> None:
    api = Api(cluster.nodes[1])
    for topic in ("events", "quiet"):
        api.post("/topics/create", name=topic, partitions=1)
    until(lambda: api.get("/topics/show", name="events")["records"] == 0, "a leader", LIMIT_S)
    produce(api, "events", 10)
    for group, offset in (("a", 9), ("b", 0), ("c", 10), ("d", 5)):
        api.post("/groups/reset", id=group, topic="events", to={"offset": offset})
    for node in cluster.running():
        lagging = Api(node).get("/groups/lagging")
        assert [(one["id"], one["lag"]) for one in lagging["items"]] == [("b", 10), ("d", 5), ("a", 1)]
        assert (lagging["groups"], lagging["complete"]) == (4, True)
        assert Api(node).get("/backups")["node"] == 1
    assert [one["id"] for one in api.get("/groups/lagging", limit=1)["items"]] == ["b"]
    assert [api.get_status("/groups/lagging", limit=limit) for limit in (0, 101)] == [400, 400]

    def has_rates(node: Broker) -> bool:
        produce(api, "events", 1)
        rates = {one["name"]: one["per_second"]["records_in"] for one in Api(node).items("/topics", rates=True)}
        return bool(rates["events"] > 0 and rates["quiet"] == 0)

    until(lambda: all(map(has_rates, cluster.running())), "the rates at every node", LIMIT_S, every_s=0.5)


def test_every_node_counts_the_whole_fleet_and_says_when_it_cannot(cluster: Cluster) -> None:
    api = Api(cluster.nodes[1])
    # With one replica, most nodes must count in a partition that they do not have.
    api.post("/topics/create", name="commands", partitions=3, replication_factor=1)
    for number, node in cluster.nodes.items():
        until(lambda node=node: Api(node).get_status("/topics/show", name="commands") == 200, "the topic is known")
        leave_subscribed(node, f"pump-{number}", f"commands/{number}")
        for _ in range(number):
            publish(api, f"commands/{number}")
    leave_subscribed(cluster.nodes[2], "roamer", "commands/roamer")
    with closing(connect(cluster.nodes[3], "roamer")):
        for node in cluster.running():
            wait_totals(Api(node), online=1, offline=3, devices=3, messages=6, complete=True)
            assert waiting(Api(node), waiting=True, limit=2) == {"pump-1": 1, "pump-2": 2, "pump-3": 3}
        (roamer,) = api.items("/mqtt/devices", online=True)
        assert (roamer["node"], roamer["last_disconnect"]["node"]) == (3, 2)

    cluster.nodes[3].kill()
    # The other nodes take over the sessions of the lost node.
    wait_totals(api, online=0, offline=4, complete=False)
    assert [one["node"] for one in api.get("/mqtt/fleet")["unreachable"]] == [3]
    assert not api.get("/groups/lagging")["complete"]
    assert {one["per_second"] for one in api.items("/topics", rates=True)} == {None}
    cluster.heal()
    wait_totals(api, online=0, offline=4, devices=3, messages=6, complete=True)
