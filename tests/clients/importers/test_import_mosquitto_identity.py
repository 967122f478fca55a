"""`mount_point`, `use_username_as_clientid` and the PROXY identity give the same access after an import."""

import getpass
import socket
import struct
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from harness.broker import free_ports
from harness.packet_client import PacketClient, PacketConnection, connect_packet, field
from harness.wait import until
from importers.test_import_mosquitto import Imported, import_mosquitto, leave, listens, program, run

HOST = "127.0.0.1"
NOT_AUTHORIZED = 0x87
ACLS = """\
user backend
topic readwrite #
pattern readwrite site/%c/#
pattern readwrite outside/%u
pattern deny site/%c/secret
"""
PROXY_IDENTITY = "enable_proxy_protocol 2\nrequire_certificate true\nuse_identity_as_username true\n"


@contextmanager
def mosquitto(version: str, conf: Path, port: int) -> Iterator[None]:
    with subprocess.Popen([program(version), "-c", conf]) as process:
        try:
            until(lambda: listens(port), "Mosquitto listens")
            yield
        finally:
            process.terminate()


@contextmanager
def imported(conf: Path, port: int) -> Iterator[str]:
    """Yields the import's report while its node runs."""
    done = import_mosquitto(conf, conf.parent / "node")
    assert done.returncode == 0, done.stderr
    node = Imported(conf.parent / "node")
    try:
        node.start()
        until(lambda: listens(port), "the node listens")
        yield done.stdout
    finally:
        node.stop()


def test_mounted_devices_with_one_client_id_keep_their_sessions_and_rights(tmp_path):
    conf, passwords, (plain, mounted) = tmp_path / "mosquitto.conf", tmp_path / "passwords", free_ports(2)
    passwords.touch(0o600)
    for user in ("ann", "bob", "backend"):
        run("mosquitto_passwd", "-b", passwords, user, "secret")
    (tmp_path / "acls").write_text(ACLS)
    conf.write_text(
        f"user {getpass.getuser()}\npersistence true\npersistence_location {tmp_path}/\nallow_anonymous true\n"
        f"password_file {passwords}\nacl_file {tmp_path}/acls\nlistener {plain} {HOST}\n"
        f"listener {mounted} {HOST}\nmount_point site/\nuse_username_as_clientid true\n"
    )

    def connect(user, port=mounted):
        return PacketClient((HOST, port), "esp32", 5, port == plain, user=user, password=user and "secret")

    def access():
        """The devices leave a subscription each, for which one message then waits."""
        with closing(connect("backend", plain)) as backend:
            backend.subscribe("site/+/state")
            ann, bob = connect("ann"), connect("bob")
            topics = ("bob/state", "ann/secret", "site/ann/state", "outside/ann", "ann/state")
            assert [ann.publish(topic, b"on") == NOT_AUTHORIZED for topic in topics] == [True] * 4 + [False]
            assert backend.message().topic == "site/ann/state"
            assert connect(None).reason == NOT_AUTHORIZED
            for device in (ann, bob):
                device.subscribe("+/command")
                leave(device)
            for user in ("ann", "bob"):
                assert backend.publish(f"site/{user}/command", b"waits") == 0

    with mosquitto("2.0", conf, mounted):
        access()
    with imported(conf, mounted) as report:
        assert "left out" not in report
        until(lambda: connect("backend", plain).reason == 0, "the users are loaded")
        for user in ("bob", "ann"):
            device = connect(user)
            assert device.message()[:2] == (f"{user}/command", b"waits")
            device.ping()
            leave(device)
        access()


def behind_a_proxy(port: int, flags: int = 0x07, result: int = 0) -> list[bool] | None:
    """Whether the holder of ann's certificate may publish as ann and as bob, or None if it is not admitted."""
    details = struct.pack(">BI", flags, result) + b"\x22" + field("ann")
    body = socket.inet_aton(HOST) * 2 + struct.pack(">HH", 40000, port) + b"\x20" + field(details)
    with closing(PacketConnection((HOST, port), 5)) as client:
        try:
            client.send(b"\r\n\r\n\0\r\nQUIT\n\x21\x11" + field(body) + connect_packet("c", 5, user="bob"))
            answer = client.read()
        except OSError:
            return None
        if answer is None or answer[1][1] != 0:
            return None
        return [client.publish(f"outside/{user}", b"") != NOT_AUTHORIZED for user in ("ann", "bob")]


def proxied_conf(directory: Path, port: int, lines: str) -> Path:
    conf = directory / "mosquitto.conf"
    (directory / "acls").write_text(ACLS)
    (directory / "passwords").touch(0o600)
    lines = lines.format(passwords=directory / "passwords")
    conf.write_text(f"user {getpass.getuser()}\nacl_file {directory}/acls\nlistener {port} {HOST}\n{lines}")
    return conf


def assert_only_a_verified_certificate_is_admitted(port: int) -> None:
    assert until(lambda: behind_a_proxy(port), "the user is admitted") == [True, False]
    assert [behind_a_proxy(port, flags=0x01), behind_a_proxy(port, result=21)] == [None, None]


ADMITTING = f"{PROXY_IDENTITY}proxy_protocol_v2_require_tls true\nallow_anonymous true\n"
REJECTING = [PROXY_IDENTITY, ADMITTING + "password_file {passwords}\n"]


def test_the_identity_of_a_proxy_is_trusted_only_from_this_machine(tmp_path):
    [port] = free_ports(1)
    with imported(proxied_conf(tmp_path, port, ADMITTING), port) as report:
        key = "mqtt.listeners.listener1.proxy.trusted.addresses"
        assert f"add the address of your load balancer to {key}" in report
        assert f'{key} = "127.0.0.1,::1"' in (tmp_path / "node/mainstem.toml").read_text()
        assert_only_a_verified_certificate_is_admitted(port)


@pytest.mark.parametrize(
    "lines",
    [
        *REJECTING,
        ADMITTING.replace("protocol 2", "protocol 1"),
        ADMITTING.replace("require_certificate true\n", ""),
        ADMITTING.replace("use_identity_as_username true\n", ""),
        "mount_point fleet/%u/\n",
        "mount_point $SYS/\n",
    ],
)
def test_a_listener_is_left_out_if_its_access_would_change(lines, tmp_path):
    done = import_mosquitto(proxied_conf(tmp_path, 1, lines), tmp_path / "node")
    assert done.returncode == 1
    assert "the listener on port 1: left out" in done.stderr


@pytest.mark.long
def test_mosquitto_2_1_admits_the_same_users_of_a_proxy(tmp_path):
    [port] = free_ports(1)
    with mosquitto("2.1", proxied_conf(tmp_path, port, ADMITTING), port):
        assert_only_a_verified_certificate_is_admitted(port)
    for lines in REJECTING:
        with mosquitto("2.1", proxied_conf(tmp_path, port, lines), port):
            assert behind_a_proxy(port) is None
