"""`mainstem import mosquitto` reads a file as Mosquitto does, and a bridge's options become those of a link."""

import socket
import ssl
import subprocess
from contextlib import contextmanager

import pytest

from harness.broker import binary, free_ports
from harness.command_line import CommandLine
from harness.mqtt_link import device, wait_link
from harness.scripted_remote import ScriptedRemote
from harness.wait import until
from importers.test_import_mosquitto import Imported, import_mosquitto, listens
from importers.test_import_mosquitto_tls import CA, imported, issue

LOCAL_NOTIFICATIONS = "notifications_local_only true\nnotification_topic up"


@contextmanager
def moved(directory, lines):
    """Yields the running node that the import makes of a listener and `lines`, and the import's report."""
    (port,) = free_ports(1)
    (directory / "mosquitto.conf").write_text(f"listener {port} 127.0.0.1\nallow_anonymous true\n{lines}")
    done = import_mosquitto(directory / "mosquitto.conf", directory / "node")
    assert done.returncode == 0, done.stderr
    node = Imported(directory / "node")
    try:
        node.start()
        node.ports |= {"admin": node._admin_port(), "mqtt": port}
        until(lambda: listens(port) and node.ready(), "the node is ready")
        yield node, done.stdout
    finally:
        node.stop()


def options_by_name(node):
    return {link["name"]: link["options"] for link in CommandLine(node).json("link", "list")}


def test_a_comment_may_follow_a_value(tmp_path):
    (tmp_path / "mosquitto.conf").write_text(
        "allow_anonymous true # for now\npersistent_client_expiration 14d # two weeks\n"
        "listener 1 # MQTT\nlistener 2 127.0.0.1 # browsers\nprotocol websockets # not MQTT\n"
        "connection b\naddress 127.0.0.1:3 # the centre\ntopic t/# out 1 # readings\n"
    )
    done = import_mosquitto(tmp_path / "mosquitto.conf", tmp_path / "node")
    assert done.returncode == 0, done.stderr
    assert "left out" not in done.stdout and "link resume b" in done.stdout
    written = (tmp_path / "node/mainstem.toml").read_text()
    assert all(text in written for text in (':1"', '"ws"', "1209600", 'mqtt.ws.allowed.origins = "*"')), written


def test_quotes_belong_to_a_password_and_let_a_topic_have_spaces(tmp_path):
    login = 'remote_username site\nremote_password "se # cret"\n'
    topics = 'topic "living room/#" out 1 # lamps\ntopic # in 1 down/ ""\n'
    with moved(tmp_path, f"connection b\naddress 127.0.0.1:1 # the centre\n{login}{topics}") as (node, _):
        inbound, outbound = options_by_name(node).values()
    assert (outbound["url"], outbound["out"]) == ("mqtt://127.0.0.1:1", ["living room/#"])
    assert (inbound["in"], inbound["local_prefix"], inbound.get("remote_prefix", "")) == (["#"], "down/", "")
    assert (tmp_path / "node/link-secrets" / outbound["password_file"]).read_text().rstrip("\n") == '"se # cret"'


def test_a_bridges_options_become_those_of_its_link(tmp_path):
    issue(tmp_path, "root", "/CN=root", None, CA)
    bridges = {
        "usual": ("remote_clientid site", {"state_topic": "$SYS/broker/connection/site/state", "round_robin": None}),
        "named": ("notification_topic up/7", {"state_topic": "up/7", "local_state_topic": "up/7"}),
        "quiet": ("notifications false", {"state_topic": None, "max_packet_size": None, "no_bridge_bit": None}),
        "local": (LOCAL_NOTIFICATIONS, {"state_topic": None, "local_state_topic": "up"}),
        "clean": ("cleansession true", {"clean_session": True, "tls_provider": None}),
        "turns": ("round_robin true", {"round_robin": True}),
        "small": ("bridge_max_packet_size 1000", {"max_packet_size": 1000}),
        "plain": ("try_private false", {"no_bridge_bit": True}),
        "secure": (f"bridge_cafile {tmp_path}/root.crt\nbridge_insecure true", {"tls_provider": "openssl"}),
    }
    lines = [f"connection {name}\naddress 127.0.0.1:1\ntopic {name} out 1\n{bridges[name][0]}\n" for name in bridges]
    with moved(tmp_path, "".join(lines)) as (node, report):
        links = options_by_name(node)
    for name, (_, expected) in bridges.items():
        assert {option: links[name].get(option) for option in expected} == expected, name
        assert "on_reject" not in links[name]
    copy = tmp_path / "node/link-secrets" / links["secure"]["ca"]
    assert f"{tmp_path}/root.crt is copied to {copy}" in report and "--tls-server-name" in report


def test_a_bridge_without_the_bridge_bit_carries_two_way_and_renamed_topics(tmp_path):
    with ScriptedRemote(closes_at_bridge_bit=True, echoes=True) as remote:
        bridge = f"connection b\naddress {remote.address}\ntry_private false\nnotifications false\n"
        topics = 'topic shadow/# both 1\ntopic "" out 1 boiler/temp sites/7/boiler\n'
        with moved(tmp_path, bridge + topics) as (node, _), device(node) as pump:
            pump.subscribe("shadow/#")
            for topic in ("shadow/pump", "boiler/temp/raw", "boiler/temp"):
                pump.publish(topic, b"ours")
            CommandLine(node).run("link", "resume", "b")
            wait_link(node, "b", "it is sent", lambda link: link["sent"] == 1)
            remote.publish("shadow/pump", "theirs")
            pump.expect_payloads(b"ours", b"theirs")
            remote.echoes = False
            CommandLine(node).run("link", "resume", "b-2")
            remote.wait_for("sites/7/boiler", "ours")
    assert [message.topic for message in remote.accepted] == ["shadow/pump", "sites/7/boiler"]


def test_tls_version_is_a_floor(tmp_path):
    def shake_hands(port, version):
        tls = ssl.create_default_context(cafile=tmp_path / "root.crt")
        tls.maximum_version = version
        with socket.create_connection(("127.0.0.1", port), 30) as plain:
            tls.wrap_socket(plain, server_hostname="127.0.0.1").close()

    issue(tmp_path, "root", "/CN=root", None, CA)
    issue(tmp_path, "server", "/CN=server")
    with imported(tmp_path, ["tls_version tlsv1.2", "tls_version tlsv1.3"], "topic #\n") as (lenient, strict):
        shake_hands(lenient, ssl.TLSVersion.TLSv1_2)
        shake_hands(strict, ssl.TLSVersion.TLSv1_3)
        with pytest.raises((ssl.SSLError, ConnectionError)):
            shake_hands(strict, ssl.TLSVersion.TLSv1_2)


def test_serve_names_the_import_when_it_is_given_mosquittos_file(tmp_path):
    (tmp_path / "mosquitto.conf").write_text("# The site\nlistener 1 127.0.0.1\nallow_anonymous true\n")
    command = [binary(), "serve", "--config", tmp_path / "mosquitto.conf", "--data-dir", tmp_path / "data"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode != 0 and "mainstem import mosquitto" in done.stderr
    assert not (tmp_path / "data").exists()


@pytest.mark.parametrize(
    ("lines", "count", "has_time"),
    [
        ("", 1000, True),
        ("max_queued_messages 50\nmax_queued_bytes 1000", 50, True),
        ("max_queued_messages 0\nmax_queued_bytes 1000", 1_000_000, False),
    ],
)
def test_qos_0_is_skipped_no_sooner_than_in_mosquitto_and_the_report_names_replays(tmp_path, lines, count, has_time):
    (tmp_path / "mosquitto.conf").write_text(f"listener 1 127.0.0.1\nallow_anonymous true\n{lines}\n")
    report = import_mosquitto(tmp_path / "mosquitto.conf", tmp_path / "node").stdout
    assert "gets no history" in report and "remove mqtt.max.replays.per.client = 0" in report
    written = (tmp_path / "node/mainstem.toml").read_text()
    assert f"mqtt.qos0.backlog.messages = {count}\n" in written
    assert "mqtt.write.stall.ms = 3600000\n" in written
    assert ("mqtt.qos0.lag.max.ms = 10000\n" in written) == has_time
