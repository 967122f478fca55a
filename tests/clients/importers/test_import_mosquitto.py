"""`mainstem import mosquitto`: a real Mosquitto is stopped, and its clients go on with a node on its ports."""

import getpass
import json
import os
import shutil
import socket
import ssl
import struct
import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest

from harness.broker import Broker, binary, free_ports
from harness.packet_client import PacketClient, field, packet
from harness.wait import until

ROOT = Path(__file__).parents[3]
PUBLISH, PUBREC, PUBREL = 3, 5, 6
ACLS = "user ann\ntopic readwrite plant/#\ntopic write office/#\nuser bob\ntopic read plant/#\ntopic read office/#\n"


class Imported(Broker):
    """The node of an import's directory. Only the listeners that Mosquitto lacks get free ports."""

    def command(self):
        others = ["--kafka-listen", "127.0.0.1:0", "--admin-listen", "127.0.0.1:0"]
        others += [f"--set={key}={value}" for key, value in self.defaults.items()]
        return [binary(), "serve", "--config", str(self.directory / "mainstem.toml"), *others]

    def wait_ready(self):
        until(self._admin_port, self._describe_start, 60)


def run(*command):
    subprocess.run(list(map(str, command)), check=True, capture_output=True, timeout=600)


def import_mosquitto(conf, out, *options):
    command = [binary(), "import", "mosquitto", str(conf), "--out", str(out), *options]
    return subprocess.run(command, capture_output=True, text=True, timeout=180)


def program(version):
    if version == "2.0":
        return shutil.which("mosquitto") or "/usr/sbin/mosquitto"
    run(ROOT / "bench/peers/mosquitto-2.1/mosquitto21-peer", "fetch")
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    return max((cache / "mainstem/peers").glob("mosquitto-2.1*/mosquitto"))


def listens(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


class Site:
    """A Mosquitto's files, and its clients."""

    def __init__(self, directory):
        self.conf, self.database = directory / "mosquitto.conf", directory / "mosquitto.db"
        self.port, self.tls_port = free_ports(2)
        certificate, key, passwords = (directory / name for name in ("server.pem", "server.key", "passwords"))
        new_key = ["-newkey", "rsa:2048", "-nodes", "-keyout", key]
        run("openssl", "req", "-x509", *new_key, "-subj", "/CN=localhost", "-out", certificate)
        self.tls = ssl.create_default_context(cafile=certificate)
        self.tls.check_hostname = False
        passwords.touch(0o600)
        for user in ("ann", "bob"):
            run("mosquitto_passwd", "-b", passwords, user, f"{user}-secret")
        (directory / "acls").write_text(ACLS)
        (directory / "conf.d").mkdir()
        (directory / "conf.d/listeners.conf").write_text(
            f"listener {self.port} 127.0.0.1\n"
            f"listener {self.tls_port} 127.0.0.1\ncertfile {certificate}\nkeyfile {key}\n"
        )
        self.conf.write_text(
            f"user {getpass.getuser()}\npersistence true\npersistence_location {directory}/\n"
            f"password_file {passwords}\nacl_file {directory}/acls\ninclude_dir {directory}/conf.d\n"
        )

    @contextmanager
    def mosquitto(self, version):
        with subprocess.Popen([program(version), "-c", self.conf]) as process:
            try:
                until(lambda: listens(self.port) and listens(self.tls_port), "Mosquitto listens")
                yield
            finally:
                process.terminate()

    def client(self, user, client_id, clean=True, password=None, level=4):
        """ann connects with TLS."""
        port, tls = (self.tls_port, self.tls) if user == "ann" else (self.port, None)
        password = password or f"{user}-secret"
        return PacketClient(("127.0.0.1", port), client_id, level, clean, user=user, password=password, tls=tls)

    def results(self):
        """What clients observe, and change nothing by."""
        bob = self.client("bob", "reader", level=5)
        bob.subscribe("plant/state")
        return (
            bob.message()[:3],
            bob.publish("plant/denied", b"no"),
            self.client("bob", "guesser", password="wrong").reason != 0,
        )


def leave(client):
    client.send(packet(0xE0))
    assert client.read() is None


def next_publish(client):
    """The topic, payload, QoS and packet id of an MQTT 3 PUBLISH, which is not acknowledged."""
    first, body = client.read()
    assert first >> 4 == PUBLISH, (first, body)
    end = 2 + int.from_bytes(body[:2], "big")
    return body[2:end].decode(), body[end + 2 :], first >> 1 & 3, body[end : end + 2]


@pytest.mark.parametrize("version", ["2.0", pytest.param("2.1", marks=pytest.mark.long)])
def test_clients_go_on_where_mosquitto_stopped(version, tmp_path):
    site = Site(tmp_path)
    with site.mosquitto(version):
        ann, away = site.client("ann", "writer", clean=False), site.client("bob", "away", clean=False)
        ann.publish("plant/state", b"on", retain=True)
        away.subscribe("plant/line/#", "office/#", qos=2)
        # One message is received and not completed, and one is not acknowledged.
        ann.publish("plant/line/1", b"received", qos=2)
        received = next_publish(away)[3]
        away.send(packet(0x50, received))
        away.expect(PUBREL)
        ann.publish("plant/line/1", b"in flight", qos=2)
        in_flight = next_publish(away)
        leave(away)
        ann.publish("office/door", b"first")
        late = site.client("bob", "late", clean=False)
        late.subscribe("office/#")
        leave(late)
        ann.publish("plant/line/2", b"second", qos=2)
        ann.publish("office/door", b"third")
        ann.send(ann.publish_packet("office/door", b"unreleased", qos=2, number=9))
        ann.expect(PUBREC)
        leave(ann)
        before = site.results()
    assert before == (("plant/state", b"on", True), 0x87, True)
    saved = site.database.read_bytes()

    done = import_mosquitto(site.conf, tmp_path / "node")
    assert done.returncode == 0, done.stderr
    assert f"{site.conf}: line 1: user: " in done.stdout
    assert site.database.read_bytes() == saved

    node = Imported(tmp_path / "node")
    try:
        node.start()
        until(lambda: listens(site.port) and listens(site.tls_port), "the node listens")
        until(lambda: site.client("bob", "probe").reason == 0, "the users are loaded")
        assert site.results() == before
        ann = site.client("ann", "writer", clean=False)
        ann.send(packet(0x3C, field("office/door") + struct.pack(">H", 9) + b"unreleased"))
        ann.expect(PUBREC)
        ann.release([9])
        ann.publish("office/door", b"new")
        away, late = (site.client("bob", name, clean=False) for name in ("away", "late"))
        assert away.session_present
        assert away.expect(PUBREL) == received
        assert next_publish(away) == in_flight
        queue = [(b"first", 1), (b"second", 2), (b"third", 1), (b"unreleased", 2), (b"new", 1)]
        assert [next_publish(away)[1:3] for _ in queue] == queue
        assert [late.message().payload for _ in range(3)] == [b"third", b"unreleased", b"new"]
    finally:
        node.stop()


@pytest.mark.parametrize(
    ("lines", "database", "named"),
    [
        ("", slice(0, 60), "mosquitto.db: offset 47: "),
        ("listener many\n", slice(None), "mosquitto.conf: line 3: listener: "),
        ("listener 8883\ncertfile missing.pem\n", slice(None), "missing.pem"),
        ("listener 1\nacl_file a\nlistener 2\nacl_file b\n", slice(None), "line 6: acl_file: "),
        ("per_listener_settings true\nlistener 1\nacl_file {acls}\nlistener 2\n", slice(None), "2: it has no ACLs"),
        ("acl_fil {acls}\n", slice(None), "line 3: acl_fil: "),
        ("listener 1\nmount_point $a/\n", slice(None), "no listener is left"),
        ("plugin /lib/go-auth.so\n", slice(None), "line 3: plugin: "),
    ],
)
def test_bad_input_is_named_and_nothing_is_written(lines, database, named, tmp_path):
    (tmp_path / "acls").write_text(ACLS)
    lines = lines.format(acls=tmp_path / "acls")
    (tmp_path / "mosquitto.db").write_bytes((ROOT / "tests/fixtures/mosquitto-2.0.db").read_bytes()[database])
    (tmp_path / "mosquitto.conf").write_text(f"persistence true\npersistence_location {tmp_path}\n{lines}")
    done = import_mosquitto(tmp_path / "mosquitto.conf", tmp_path / "node")
    assert done.returncode == 1
    assert named in done.stderr
    assert not (tmp_path / "node").exists()


def test_dynamic_security_keeps_out_whom_it_kept_out(tmp_path):
    conf, file, [port] = tmp_path / "mosquitto.conf", tmp_path / "dynamic-security.json", free_ports(1)
    run("mosquitto_ctrl", "dynsec", "init", file, "ann", "secret")
    rules = json.loads(file.read_text())
    ann = rules["clients"][0]
    rules["clients"] += [{**ann, "username": "off", "disabled": True}, {**ann, "username": "bound", "clientid": "one"}]
    rules["roles"][0]["acls"] += [
        {"acltype": "publishClientSend", "topic": "plant/secret", "priority": 2, "allow": False},
        {"acltype": "publishClientSend", "topic": "plant/#", "priority": 1, "allow": True},
    ]
    file.write_text(json.dumps(rules))
    conf.write_text(f"listener {port} 127.0.0.1\nplugin mosquitto_dynamic_security.so\nplugin_opt_config_file {file}\n")
    done = import_mosquitto(conf, tmp_path / "node")
    assert done.returncode == 0, done.stderr
    assert "client bound: its password is left out" in done.stdout

    def client(user, password="secret"):
        return PacketClient(("127.0.0.1", port), "other", 5, user=user, password=password)

    node = Imported(tmp_path / "node")
    try:
        node.start()
        until(lambda: listens(port) and client("ann").reason == 0, "the users are loaded")
        assert [client("off").reason, client("bound").reason, client(None, None).reason] == [0x86, 0x86, 0x87]
        writer = client("ann")
        assert writer.publish("plant/state", b"on", retain=True) < 0x80
        assert [writer.publish(topic, b"no") for topic in ("plant/secret", "office")] == [0x87, 0x87]
        writer.subscribe("plant/#")
        assert writer.message().payload == b"on"
    finally:
        node.stop()


def test_placeholders_of_dynamic_security_grant_nothing_unless_mosquitto_replaced_them(tmp_path):
    conf, file = tmp_path / "mosquitto.conf", tmp_path / "dynamic-security.json"
    rule = {"acltype": "publishClientSend", "topic": "plant/%u", "allow": True}
    file.write_text(json.dumps({"roles": [{"rolename": "r", "acls": [rule]}]}))
    conf.write_text(f"listener 1 127.0.0.1\nplugin mosquitto_dynamic_security.so\nplugin_opt_config_file {file}\n")
    unknown = import_mosquitto(conf, tmp_path / "unknown")
    assert " 1 ACLs" in unknown.stdout, unknown.stderr
    assert "role r, plant/%u: it is left out" in unknown.stdout
    named = import_mosquitto(conf, tmp_path / "named", "--mosquitto-version", "2.1")
    assert " 2 ACLs" in named.stdout, named.stderr


@pytest.mark.parametrize(
    "restriction", ["bind_interface lo", "mount_point %c/", "use_identity_as_username true"]
)
def test_a_listener_is_left_out_rather_than_opened(restriction, tmp_path):
    conf, acls = tmp_path / "mosquitto.conf", tmp_path / "acls"
    acls.write_text(ACLS)
    listeners = f"listener 1 127.0.0.1\nlistener 2 127.0.0.1\n{restriction}\n"
    conf.write_text(f"{listeners}allow_anonymous true\nacl_file {acls}\n")
    done = import_mosquitto(conf, tmp_path / "node")
    assert done.returncode == 0, done.stderr
    assert "line 2: listener: left out" in done.stdout
    written = (tmp_path / "node/mainstem.toml").read_text()
    assert "listener2" not in written
    for key in ("listeners.listener1.allow.anonymous", "allow.unknown.user", "allow.user.exception"):
        assert f"mqtt.{key} = true\n" in written


def test_a_second_import_changes_nothing(tmp_path):
    conf, config = tmp_path / "mosquitto.conf", tmp_path / "node/mainstem.toml"
    conf.write_text("\ufeffmax_keepalive\t'90'\r\nremote_password secret\r\n", encoding="utf-8")
    done = import_mosquitto(conf, config.parent)
    assert done.returncode == 0, done.stderr
    assert "line 2: remote_password: " in done.stdout
    assert "secret" not in done.stdout.replace(str(tmp_path), "")
    written = config.read_text()
    assert "mqtt.max.keepalive = 90\n" in written
    assert "not empty" in import_mosquitto(conf, config.parent).stderr
    assert config.read_text() == written


def test_anonymous_sessions_behind_a_named_one_keep_their_queues(tmp_path):
    site = Site(tmp_path)
    site.conf.write_text(site.conf.read_text().replace(f"acl_file {tmp_path}/acls", "allow_anonymous true"))
    users = {"named": "bob", "first": None, "second": None, "third": None}

    def client(name):
        user = users[name]
        return PacketClient(("127.0.0.1", site.port), name, 4, False, user=user, password=user and f"{user}-secret")

    with site.mosquitto("2.0"):
        for name in users:
            away = client(name)
            away.subscribe("news", qos=1)
            leave(away)
        site.client("bob", "writer").publish("news", b"kept")
    done = import_mosquitto(site.conf, tmp_path / "node")
    assert done.returncode == 0, done.stderr
    assert "4 sessions, 4 queued messages" in done.stdout
    node = Imported(tmp_path / "node")
    try:
        node.start()
        until(lambda: listens(site.port) and site.client("bob", "probe").reason == 0, "the users are loaded")
        assert [client(name).message().payload for name in users] == [b"kept"] * 4
    finally:
        node.stop()


def import_saved(directory, rules, passwords, *options):
    """The database has a message that ann has retained on `state`, and two below `q` that wait for bob."""
    saved = bytearray((ROOT / "tests/fixtures/mosquitto-2.0.db").read_bytes())
    # The expiry times of the message and the session, 24 bytes before their texts, become "never".
    for texts in (b"pannstate", b"awaybob"):
        start = saved.index(texts) - 24
        saved[start : start + 8] = bytes(8)
    (directory / "mosquitto.db").write_bytes(saved)
    (directory / "acls").write_text(rules)
    (directory / "passwords").touch()
    (directory / "mosquitto.conf").write_text(
        f"persistence true\npersistence_location {directory}\nlistener 1 127.0.0.1\nallow_anonymous true\n"
        f"acl_file {directory}/acls\n" + (f"password_file {directory}/passwords\n" if passwords else "")
    )
    return import_mosquitto(directory / "mosquitto.conf", directory / "node", *options)


def test_a_message_is_lost_only_on_request(tmp_path):
    """Without passwords, bob returns as an anonymous client."""
    rules, loss = "user ann\ntopic #\nuser bob\ntopic #\n", "session away: 2 queued messages that its client may not"
    done = import_saved(tmp_path, rules, False)
    assert done.returncode == 1
    assert loss in done.stderr
    assert "--allow-message-loss" in done.stderr
    assert not (tmp_path / "node").exists()
    done = import_saved(tmp_path, rules, False, "--allow-message-loss")
    assert done.returncode == 0, done.stderr
    assert loss in done.stdout
    assert "1 sessions, 0 queued messages" in done.stdout


def test_what_mosquitto_withholds_too_is_listed_and_not_counted(tmp_path):
    done = import_saved(tmp_path, "topic other\n", True)
    assert done.returncode == 0, done.stderr
    assert "0 retained messages, 1 sessions, 0 queued messages" in done.stdout
    assert done.stdout.count(", as in Mosquitto") == 2


def test_the_report_is_true_of_listeners(tmp_path):
    conf = tmp_path / "mosquitto.conf"
    conf.write_text("listener 1\nlistener 2\nsocket_domain ipv4\nlistener 3\nmount_point $a/\ncertfile a.pem\n")
    done = import_mosquitto(conf, tmp_path / "node")
    assert done.returncode == 0, done.stderr
    assert "line 6: certfile: its listener is left out" in done.stdout
    written = (tmp_path / "node/mainstem.toml").read_text()
    assert ('listener1.listen = "[::]:1"' in written) != ("port 1: it serves only IPv4" in done.stdout)
    assert 'listener2.listen = ":2"' in written


def test_a_listener_on_all_ipv6_addresses_leaves_ipv4_to_another(tmp_path):
    conf = tmp_path / "mosquitto.conf"
    conf.write_text("listener 1 ::\nlistener 1 0.0.0.0\nlistener 2\n")
    done = import_mosquitto(conf, tmp_path / "node")
    assert done.returncode == 0, done.stderr
    written = (tmp_path / "node/mainstem.toml").read_text()
    assert "listener1.ipv6.only = true" in written
    assert written.count("ipv6.only") == 1
