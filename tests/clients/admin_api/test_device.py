"""What an operator sees of one device."""

from contextlib import closing

from playwright.sync_api import expect

from harness.api import Api
from harness.browser import cell
from harness.command_line import CommandLine
from harness.ruled import RuledClient
from harness.secured import basic
from harness.wait import until


def publish(api, topic, text, qos=1):
    api.post("/mqtt/publish", topic=topic, payload={"text": text}, qos=qos)


def offline(api, client_id):
    def ended():
        device = api.get("/mqtt/device", client_id=client_id)
        is_online = device["session"] and device["session"]["online"]
        return not is_online and device["last_disconnect"] and device

    return until(ended, f"{client_id} is offline", 30)


def backlog(api, client_id):
    def counted():
        found = api.get("/mqtt/device", client_id=client_id)["backlog"]
        return found["complete"] and found

    return until(counted, f"the backlog of {client_id} is counted", 30)


def test_an_offline_devices_three_commands_are_shown_and_then_delivered(broker, devices, visit):
    api, commands = Api(broker), ["open", "close", "reboot"]
    pump = devices("pump-199").start(clean=False, expiry=3600)
    pump.subscribe("commands/pump-199/#", qos=1)
    pump.publish("status/pump-199", b"ready")
    pump.stop()
    last = offline(api, "pump-199")["last_disconnect"]
    assert last["reason"] == "client"
    assert last["counters"] == {"messages_in": 1, "bytes_in": 5, "messages_out": 0, "bytes_out": 0}
    for command in commands:
        publish(api, "commands/pump-199/do", command)
        publish(api, "commands/pump-200/do", "for another device")
    publish(api, "commands/pump-199/do", "not kept for an offline session", qos=0)
    waiting = backlog(api, "pump-199")
    assert (waiting["messages"], [one["payload"]["text"] for one in waiting["oldest"]]) == (3, commands)
    assert "backlog messages=3 payload_bytes=15 " in CommandLine(broker).text("mqtt", "device", "pump-199")

    console = visit(broker)
    console.open("/sessions/show", id="pump-199")
    expect(console.fact("State")).to_have_text("Offline")
    expect(console.fact("Waiting")).to_have_text("3 messages, 15 B")
    expect(cell(console.rows("Waiting messages"), "Payload")).to_have_text(commands)
    expect(console.fact("Reason")).to_have_text("The client disconnected")

    devices("pump-199").start(clean=False, expiry=3600).expect_payloads(*map(str.encode, commands))
    expect(console.fact("Waiting")).to_have_text("0 messages, 0 B")
    expect(console.fact("Delivered")).to_have_text("3 messages, 15 B")


def test_a_long_backlog_is_counted_whole_and_listed_in_part(broker, devices):
    api = Api(broker)
    api.post("/topics/create", name="firmware", partitions=1)
    device = devices("slow").start(clean=False, expiry=3600)
    device.subscribe("firmware/#", qos=1)
    device.stop()
    offline(api, "slow")
    api.post("/records/produce", topic="firmware", records=[{"value": {"text": "x" * 1000}}] * 600)
    waiting = backlog(api, "slow")
    assert (waiting["messages"], waiting["payload_bytes"]) == (600, 600_000)
    assert [(one["offset"], len(one["payload"]["text"])) for one in waiting["oldest"]] == [(n, 256) for n in range(20)]
    gauge = "mainstem_mqtt_session_backlog_records_max"
    until(lambda: broker.metric(gauge, state="offline") == 600, "the gauge has the backlog", 60, every_s=0.5)


def test_the_last_disconnect_outlives_a_clean_session(broker, devices):
    api = Api(broker)
    assert api.get_status("/mqtt/device", client_id="brief") == 404
    devices("brief").start()
    until(lambda: api.items("/mqtt/clients", prefix="brief"), "the client is listed")
    api.post("/mqtt/clients/kick", client_id="brief")
    device = offline(api, "brief")
    assert (device["session"], device["last_disconnect"]["reason"]) == (None, "kicked")


def test_rights_include_roles_and_payloads_need_the_right_to_read(secured):
    password = secured.add_user("meter", roles=["meters"])
    secured.allow("Role:meters", "read", "--mqtt", "orders/%u/#")
    secured.deny("User:meter", "read", "--mqtt", "orders/meter/secret")
    viewer = Api(secured, basic("viewer", secured.add_user("viewer")))
    secured.allow("User:viewer", "describe", "--cluster")
    api = Api(secured)
    with closing(RuledClient(secured, "meter", ("meter", password), clean=False)) as client:
        assert client.subscribe("orders/#") == [1]
    rights = offline(api, "meter")["rights"]
    assert rights["roles"] == ["meters"]
    assert [one["principal"] for one in rights["acls"][:2]] == ["User:meter", "Role:meters"]
    for topic in ("meter/read", "meter/secret", "other/read"):
        publish(api, f"orders/{topic}", "now")
    assert [one["topic"] for one in backlog(api, "meter")["oldest"]] == ["orders/meter/read"]
    assert backlog(viewer, "meter") == {"messages": 1, "payload_bytes": 3, "complete": True, "oldest": []}
