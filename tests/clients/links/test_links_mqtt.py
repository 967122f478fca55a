"""MQTT links on one node: what is copied, what is skipped, what blocks, and the commands."""

import shutil
import socket
import threading
import time
from contextlib import contextmanager, suppress

import pytest

from harness.api import Api
from harness.bad_line import BadLine
from harness.broker import free_ports
from harness.command_line import CommandLine
from harness.device import Device
from harness.mqtt_link import device, mosquitto, publish_all, stored, wait_drained, wait_link
from harness.scripted_remote import QUOTA_EXCEEDED, ScriptedRemote, once
from harness.secured import basic
from harness.wait import until

RESTARTABLE = True
BLOCK = ("--on-reject", "block")


@pytest.fixture
def cli(broker):
    yield CommandLine(broker)
    for link in Api(broker).get("/links"):
        Api(broker).post("/links/remove", name=link["name"])


def url(target):
    return f"mqtt://{target.host}:{target.mqtt_port}"


def numbers(count):
    return [str(number) for number in range(count)]


def wait_blocked(node, name):
    return wait_link(node, name, "blocked", lambda link: link["state"] == "blocked")


@contextmanager
def scripted(answer):
    """A remote of packets below 16 KiB whose `answer(first_byte, body)` gives the bytes to send, or None to close."""

    def serve(listener):
        with suppress(OSError):
            while True:
                with listener.accept()[0] as peer, peer.makefile("rb") as stream, suppress(ConnectionError):
                    while len(head := stream.read(2)) == 2:
                        length = head[1] if head[1] < 128 else head[1] - 128 + 128 * stream.read(1)[0]
                        if (reply := answer(head[0], stream.read(length))) is None:
                            break
                        peer.sendall(reply)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=serve, args=(listener,), daemon=True).start()
        yield f"mqtt://127.0.0.1:{listener.getsockname()[1]}"
        listener.shutdown(socket.SHUT_RDWR)


def test_retained_messages_come_first_with_prefixes_and_properties(broker, cli, tmp_path):
    with mosquitto(tmp_path) as remote, device(broker) as here, device(remote) as there:
        here.publish("plant/up/state", b"on", qos=1, retain=True)
        here.publish("plant/up/old", b"before the link", qos=1)
        there.subscribe("sites/7/up/#", retainAsPublished=True)
        here.subscribe("plant/down/#")
        prefixes = ("--local-prefix", "plant/", "--remote-prefix", "sites/7/")
        added = cli.text("link", "add", "a", "--url", url(remote), "--out", "up/#", "--in", "down/#", *prefixes)
        assert "7 days" in added
        fields = {"user": (("unit", "C"),), "content_type": "text/plain", "correlation": b"\0", "expiry": 600}
        here.publish("plant/up/t", b"21", qos=0, **fields)
        there.publish("sites/7/down/valve", b"open", qos=1, response_topic="answers")
        state, reading = there.expect(2)
        assert (state.topic, state.payload, state.retain) == ("sites/7/up/state", b"on", True)
        assert (reading.topic, reading.qos, reading.content_type) == ("sites/7/up/t", 1, "text/plain")
        assert reading.correlation == b"\0" and 500 < reading.expiry <= 600 and reading.user[0] == ("unit", "C")
        assert abs(int(dict(reading.user)["origin-time-ms"]) - time.time() * 1000) < 100_000
        assert "mainstem-age" not in dict(reading.user)
        (command,) = here.expect(1)
        assert (command.topic, command.response_topic) == ("plant/down/valve", "answers")
        wait_link(broker, "a", "counts", lambda link: (link["sent"], link["received"]) == (2, 1))
        assert "option=remote-prefix value=sites/7/" in cli.text("link", "show", "a")
        broker.wait_metric(1, "mainstem_link_up", link="a")


@pytest.mark.parametrize(("protocol", "qos"), [("5", 2), ("3.1.1", 1)])
def test_a_backlog_drains_both_ways_after_an_outage_and_a_restart(broker, cli, tmp_path, protocol, qos):
    name = f"outage{qos}"
    with mosquitto(tmp_path) as remote, BadLine(remote.mqtt_port) as line, device(remote) as there:
        both = ("--out", f"{name}/#", "--in", f"{name}/#", "--protocol", protocol, "--qos", qos)
        cli.run("link", "add", name, "--url", f"mqtt://{line.address}", *both)
        there.subscribe(f"{name}/up", qos=0)
        wait_drained(broker, name)
        line.black_hole()
        publish_all(broker, f"{name}/up", numbers(300), qos=0)
        publish_all(remote, f"{name}/down", ["command"])
        wait_link(broker, name, "the lag", lambda link: link["lag_records"] == 300 and line.dropped_bytes)
        broker.stop()
        line.cut()
        line.heal()
        broker.start()
        there.expect_payloads(*(text.encode() for text in numbers(300)))
        wait_link(broker, name, "counts", lambda link: (link["sent"], link["received"]) == (300, 1))
        cli.run("link", "pause", name)
        cli.run("link", "resume", name)
        publish_all(broker, f"{name}/up", ["last"])
        there.expect_payloads(b"last")
        assert stored(broker, name) == [*numbers(300), "command", "last"]


def test_an_expired_message_is_skipped_and_counted(broker, cli, tmp_path):
    with mosquitto(tmp_path) as remote, device(remote) as there, device(broker) as here:
        there.subscribe("never/out")
        cli.run("link", "add", "never", "--url", url(remote), "--out", "never/out", "--paused")
        here.publish("never/out", b"expires", qos=1, expiry=1)
        here.publish("never/out", b"stays", qos=1)
        wait_link(broker, "never", "it expires", lambda link: (link["lag_seconds"] or 0) >= 1)
        cli.run("link", "resume", "never")
        there.expect_payloads(b"stays")
        wait_link(broker, "never", "skips", lambda link: link["skipped"] == {"expired": 1})


@pytest.mark.parametrize("limit", ["max_packet_size 1000", "message_size_limit 1000"])
def test_the_remotes_size_limit_blocks_the_link_until_the_message_is_skipped(broker, cli, tmp_path, limit):
    with mosquitto(tmp_path, limit) as remote, device(remote) as there:
        there.subscribe("sized")
        cli.run("link", "add", "sized", "--url", url(remote), "--out", "sized", "--max-inflight", 1, *BLOCK)
        publish_all(broker, "sized", ["a", "x" * 2000, "b"])
        assert wait_blocked(broker, "sized")["skipped"] == {}
        there.expect_payloads(b"a")
        cli.run("link", "skip", "sized")
        there.expect_payloads(b"b")
        assert wait_drained(broker, "sized")["skipped"] == {"operator": 1}


def test_retention_that_overtakes_a_link_is_counted(broker, cli, tmp_path):
    with mosquitto(tmp_path) as remote, device(remote) as there:
        there.subscribe("short")
        publish_all(broker, "short", ["x" * 100_000] * 30 + ["kept"])
        cli.run("link", "add", "short", "--url", url(remote), "--out", "short/#", "--from", "earliest", "--paused")
        Api(broker).post("/records/delete", topic="short", before={"offset": 30})
        cli.run("link", "resume", "short")
        there.expect_payloads(b"kept")
        assert wait_drained(broker, "short")["skipped"] == {"retention": 30}
        remote.close()
        publish_all(broker, "short", ["x" * 100_000] * 30)
        Api(broker).post("/topics/delete", name="short")
        remote.start()
        link = wait_drained(broker, "short")
        assert link["skipped"]["retention"] > 30 and link["sent"] + link["skipped"]["retention"] == 61


def test_a_rate_paces_a_backlog_and_alter_lifts_it(broker, cli, tmp_path):
    with mosquitto(tmp_path) as remote:
        publish_all(broker, "paced", numbers(2000))
        began = time.monotonic()
        paced = ("--from", "1h", "--max-messages-per-second", 10)
        cli.run("link", "add", "paced", "--url", url(remote), "--out", "paced", *paced)
        link = wait_link(broker, "paced", "some are sent", lambda link: (link["sent"] or 0) >= 5)
        assert link["sent"] <= 10 * (time.monotonic() - began) + 2
        cli.run("link", "alter", "paced", "--reset", "max-messages-per-second")
        assert wait_drained(broker, "paced")["sent"] == 2000


@pytest.mark.long
def test_a_remote_that_closes_at_a_message_blocks_the_link_until_it_is_skipped(broker, cli):
    got = []

    def answer(first, body):
        if first >> 4 != 3:
            return {1: b"\x20\x02\x00\x00", 12: b"\xd0\x00"}.get(first >> 4)
        if body.endswith(b"poison"):
            return None
        got.append(body[10:])
        return b"\x40\x02" + body[8:10]

    with scripted(answer) as address:
        cli.run("link", "add", "closes", "--url", address, "--out", "closes", "--protocol", "3.1.1", *BLOCK)
        publish_all(broker, "closes", ["a", "poison", "b"])
        assert wait_blocked(broker, "closes")["blocked_record"] == "closes-0 offset 1"
        assert "skipped closes-0 offset 1" in cli.text("link", "skip", "closes")
        assert wait_drained(broker, "closes")["skipped"] == {"operator": 1}
        assert list(dict.fromkeys(got)) == [b"a", b"b"]


def test_add_says_what_is_wrong(broker, cli, tmp_path):
    def error(address, *options, code=1):
        return cli.error("link", "add", "bad", "--url", address, "--out", "a/#", *options, code=code)

    assert "failed to connect" in error(f"mqtt://127.0.0.1:{free_ports(1)[0]}")
    # No resolver is asked for a label of over 63 characters.
    assert "failed to resolve the name" in error(f"mqtt://{'x' * 70}")
    assert "hunter2" not in error("mqtt://ann:hunter2@127.0.0.1", code=2)
    with scripted(lambda *_: b"HTTP/1.1 400 Bad Request\r\n\r\n" * 9) as address:
        assert "violates MQTT" in error(address, "--protocol", "3.1.1")
        outside = tmp_path / "password"
        outside.write_text("hunter2")
        assert "mainstem.link.secrets.dir" in error(address, "--user", "ann", "--password-file", outside)

    def without_bridge_bit(first, body):
        connack = b"\x20\x02\x00" + bytes([first == 0x10 and body[6] != 4])
        return {1: connack, 8: b"\x90\x03" + body[:2] + b"\x01"}.get(first >> 4)

    with scripted(without_bridge_bit) as address:
        assert cli.json("link", "list") == []
        cli.run("link", "add", "plain", "--url", address, "--out", "a/#", "--in", "a/b", "--protocol", "3.1.1")
        wait_drained(broker, "plain")
        assert "not blocked" in cli.error("link", "skip", "plain")
    assert "does not exist" in cli.error("link", "show", "bad")
    assert Device(broker, "$link/plain").start().reason == 0x85


def test_logins_and_rights_bind_both_ends(make_secured, tmp_path):
    site, centre = make_secured("link-site", {"mainstem.link.secrets.dir": tmp_path}), make_secured("link-centre")
    password = centre.add_user("site7")
    (tmp_path / "password").write_text(password + "\r\n", encoding="utf-8-sig")
    (tmp_path / "wrong").write_text("wrong\n")
    shutil.copy(centre.ca, tmp_path / "ca.pem")
    shutil.copy(site.ca, tmp_path / "other.pem")
    shutil.copy(centre.authority.issue("CN=site7"), tmp_path / "site7.pem")
    base = ("link", "add", "c", "--url", f"mqtts://{centre.listener('mqtt_tls')}", "--out", "up/#", "--in", "down/#")

    def add(ca="ca.pem", file="password", code=1):
        return site.cli(*base, "--as", "link", "--ca", ca, "--user", "site7", "--password-file", file, code=code).stderr

    def publish(node, topic, text):
        Api(node).post("/mqtt/publish", topic=topic, payload={"text": text}, qos=1)

    assert "needs --as" in site.cli(*base, code=1).stderr
    site.add_user("link")
    assert "not allowed to read up/#" in add()
    site.allow("User:link", "read", "--mqtt", "up/#")
    site.deny("User:link", "read", "--mqtt", "up/secret")
    assert "certificate" in add(ca="other.pem")
    assert "rejected the login" in add(file="wrong")
    (tmp_path / "utf-16").write_text(password + "\r\n", encoding="utf-16")
    assert "save it as UTF-8" in add(file="utf-16")
    (tmp_path / "cr").write_text(password + "\rnote\n")
    assert "carriage return" in add(file="cr")
    assert "subscription to down/#" in add()
    centre.allow("User:site7", "read", "--mqtt", "down/#")
    add(code=0)
    site.cli("link", "alter", "c", *BLOCK)

    publish(site, "up/a", "one")
    assert "not authorized" in wait_blocked(site, "c")["last_error"]
    centre.allow("User:site7", "write", "--mqtt", "up/#")
    publish(site, "up/secret", "withheld")
    publish(site, "up/a", "two")
    assert wait_drained(site, "c")["skipped"] == {"not_authorized": 1}
    assert stored(centre, "up") == ["one", "two"]

    site.cli("link", "alter", "c", "--reset=user", "--reset=password-file", "--cert=site7.pem", "--key=site7.pem")
    publish(centre, "down/denied", "no")
    publish(centre, "down/allowed", "yes")
    site.allow("User:link", "write", "--mqtt", "down/allowed")
    assert wait_blocked(site, "c")["blocked_record"] == "the inbound message to down/denied"
    Api(site).post("/links/skip", name="c")
    until(lambda: stored(site, "down") == ["yes"], "the message behind the skipped one")

    operator = basic("ann", site.add_user("ann"))
    site.allow("User:ann", "alter", "--cluster")
    assert Api(site, operator).post_status("/links/remove", name="c") == 403
    site.audited(operation="skip-link-record")
    shown = [site.log_path.read_text(), site.audit_path.read_text(), site.cli("link", "show", "c").stdout]
    assert not any(password in text for text in shown)


def test_a_restored_link_is_paused_and_keeps_its_position(make_broker, make_store, tmp_path):
    old, store = make_broker("link-old"), f"file://{make_store('link-backups').root}"
    with mosquitto(tmp_path) as remote, device(remote) as there:
        there.subscribe("kept")
        Api(old).post("/links/add", name="kept", options={"url": url(remote), "out": ["kept"]})
        publish_all(old, "kept", ["sent"])
        there.expect_payloads(b"sent")
        wait_drained(old, "kept")
        Api(old).post("/links/pause", name="kept")
        publish_all(old, "kept", ["unsent"])
        Api(old).post("/links/add", name="running", options={"url": url(remote), "out": ["other"]})
        CommandLine(old).run("backup", "--to", store)
        old.stop()
        new = make_broker("link-new")
        CommandLine(new).run("restore", "--from", store)
        assert [link["state"] for link in Api(new).get("/links")] == ["paused"] * 2
        Api(new).post("/links/resume", name="kept")
        there.expect_payloads(b"unsent")
        assert wait_drained(new, "kept")["skipped"] == {}


def test_a_rejected_message_and_the_later_ones_of_its_topic_are_sent_again_in_order(broker, cli):
    with ScriptedRemote(once("b", QUOTA_EXCEEDED)) as remote:
        cli.run("link", "add", "trial", "--url", remote.url, "--out", "trial/#", "--paused", "--no-check")
        publish_all(broker, "trial/known", ["a"])
        publish_all(broker, "trial/new", ["b", "c", "d"])
        publish_all(broker, "trial/other", ["e"])
        cli.run("link", "resume", "trial")
        wait_link(broker, "trial", "all are sent", lambda link: link["sent"] == 5)
    assert remote.payloads("trial/new")[-3:] == ["b", "c", "d"]
    assert (remote.payloads("trial/known"), remote.payloads("trial/other"), remote.logins) == (["a"], ["e"], 1)


def test_a_rate_paces_inbound_messages(broker, cli, tmp_path):
    with mosquitto(tmp_path) as remote:
        cli.run("link", "add", "slow", "--url", url(remote), "--in", "slow", "--max-messages-per-second", 10)
        wait_link(broker, "slow", "it is connected", lambda link: link["state"] == "connected")
        began = time.monotonic()
        publish_all(remote, "slow", numbers(500))
        link = wait_link(broker, "slow", "some are received", lambda link: (link["received"] or 0) >= 5)
        assert link["received"] <= 10 * (time.monotonic() - began) + 2
        assert link["lag_records"] is None


def test_a_link_that_is_added_again_does_not_return_retained_messages(broker, cli, tmp_path):
    with mosquitto(tmp_path) as remote, device(remote) as there:
        there.publish("again/theirs", b"theirs", qos=1, retain=True)
        cli.run("link", "add", "again", "--url", url(remote), "--out", "again/#", "--in", "again/#")
        wait_link(broker, "again", "it is received", lambda link: link["received"] == 1)
        cli.run("link", "remove", "again")
        there.subscribe("again/#")
        there.expect_payloads(b"theirs")
        cli.run("link", "add", "again", "--url", url(remote), "--out", "again/#")
        publish_all(broker, "again/ours", ["ours"])
        there.expect_payloads(b"ours")


def test_a_link_of_3_1_1_subscribes_in_the_session_of_another_client_id(broker, cli, tmp_path):
    def alter(*options):
        altered = cli.text("link", "alter", "a", *options)
        wait_link(broker, "a", "connected", lambda link: link["state"] == "connected")
        return altered

    with mosquitto(tmp_path) as remote:
        options = ("--url", url(remote), "--protocol", "3.1.1", "--client-id", "first")
        cli.text("link", "add", "a", *options, "--in", "former/#")
        altered = alter("--client-id", "second", "--in", "latter/#")
        alter("--client-id", "first")
        publish_all(remote, "latter/t", ["arrives"])
        until(lambda: stored(broker, "latter") == ["arrives"], "the message arrives")
        assert "still holds only for former/#" in altered


def test_a_link_that_is_moved_gets_the_retained_messages_of_its_new_remote(broker, cli, tmp_path):
    (tmp_path / "new").mkdir()
    with mosquitto(tmp_path) as old, mosquitto(tmp_path / "new") as new:
        for remote, payload in ((old, b"old"), (new, b"new")):
            with device(remote) as there:
                there.publish("moved/state", payload, qos=1, retain=True)
        cli.text("link", "add", "a", "--url", url(old), "--in", "moved/#")
        until(lambda: stored(broker, "moved") == ["old"], "the first remote's message arrives")
        cli.text("link", "alter", "a", "--url", url(new))
        until(lambda: "new" in stored(broker, "moved"), "the second remote's message arrives")
