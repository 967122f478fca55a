"""What stops a link or makes it speak up: its user, deleted topics, rejections and loops."""

import socket
import struct
import threading

import pytest

from harness.api import Api
from harness.broker import free_ports
from harness.kafka_link import KafkaLink, linked
from harness.kafka_remote import Side
from harness.mqtt_link import device, mosquitto, publish_all, stored, wait_drained, wait_link
from harness.secured import basic
from harness.wait import until
from importers.test_import_mosquitto import import_mosquitto
from links.test_links_mqtt import cli, numbers, scripted, url, wait_blocked  # noqa: F401 a fixture

# ruff: noqa: F811 the imported fixture is an argument
RESTARTABLE = True


@pytest.fixture(scope="module")
def other(make_broker):
    return make_broker("links-other")


@pytest.fixture(scope="module")
def site(make_secured):
    return make_secured("links-user")


def address(kind, node):
    return url(node) if kind == "mqtt" else f"kafka://{node.bootstrap}"


def publish(node, topic, text):
    Api(node).post("/mqtt/publish", topic=topic, payload={"text": text}, qos=1)


@pytest.mark.parametrize("kind", ["mqtt", "kafka"])
def test_a_banned_or_removed_user_blocks_its_link_until_it_is_back(site, other, kind):
    user, up, down = kind, f"{kind}-up", f"{kind}-down"
    for node in (site, other):
        for topic in (up, down):
            Side(node.librdkafka()).create(topic)
    add = ("link", "add", kind, "--url", address(kind, other), "--out", up, "--in", down, "--as", user)
    site.allow(f"User:{user}", "read,write", "--topic", "*")
    site.allow(f"User:{user}", "read,write", "--mqtt", "#")
    assert f"User:{user} does not exist" in site.cli(*add, code=1).stderr
    site.add_user(user)
    site.cli(*add)
    steps = {
        "is banned": (("ban", "add", "user", user), lambda: site.cli("ban", "remove", "user", user)),
        "does not exist": (("user", "remove", user), lambda: site.add_user(user)),
    }
    copied = []
    for error, (revoke, restore) in steps.items():
        wait_drained(site, kind)
        site.cli(*revoke)
        publish(site, up, error)
        publish(other, down, error)
        assert error in wait_blocked(site, kind)["last_error"]
        assert stored(other, up) == stored(site, down) == copied
        restore()
        copied.append(error)
        until(lambda: stored(other, up) == stored(site, down) == copied, "both directions go on")


def test_a_link_from_before_security_is_blocked_until_it_has_a_user(make_broker, make_secured, other):
    plain = make_broker("links-secured-later")
    Api(plain).post("/links/add", name="early", options={"url": url(other), "in": ["early"]})
    plain.stop()
    node = make_secured("links-secured-later")
    assert "needs --as" in wait_blocked(node, "early")["last_error"]
    node.add_user("link")
    node.cli("link", "alter", "early", "--as", "link")
    wait_link(node, "early", "it is connected", lambda link: link["state"] == "connected")


@pytest.mark.parametrize("kind", ["mqtt", "kafka"])
@pytest.mark.parametrize("recreates", [False, True])
def test_the_unsent_records_of_a_deleted_topic_are_counted(broker, other, cli, kind, recreates):
    name, local = f"gone-{kind}-{recreates}", Side(broker.librdkafka())
    for side in (local, Side(other.librdkafka())):
        side.create(name)
    cli.run("link", "add", name, "--url", address(kind, other), "--out", name, "--paused")
    # More than a link reads ahead.
    publish_all(broker, name, ["x" * 50_000] * 40)
    wait_link(broker, name, "the lag", lambda link: link["lag_records"] == 40)
    Api(broker).post("/topics/delete", name=name)
    if recreates:
        local.create(name)
        publish_all(broker, name, ["new"])
    cli.run("link", "resume", name)
    link = wait_drained(broker, name)
    assert (link["skipped"], link["sent"]) == ({"retention": 40}, int(recreates))
    assert f"the topic {name} was deleted with at least" in link["last_error"]
    assert broker.metric("mainstem_link_deleted_topics_total", link=name) == 1
    assert stored(other, name) == ["new"] * recreates


@pytest.mark.long
def test_a_remote_topic_that_is_recreated_between_two_fetches_is_read_from_its_start(broker, other):
    local, remote = Side(broker.librdkafka()), Side(other.librdkafka())
    old, new = ([b"%s %d" % (age, number) for number in range(count)] for age, count in ((b"old", 30), (b"new", 35)))
    remote.create("reborn")
    remote.write("reborn", old)
    paced = ("--from", "earliest", "--max-messages-per-second", "15")
    with linked(broker, "reborn", "--url", address("kafka", other), "--in", "reborn", *paced) as link:
        link.wait("it copies", lambda shown: shown["received"])
        Api(other).post("/topics/delete", name="reborn")
        remote.create("reborn")
        for value in (new[:30], new[30:]):
            remote.write("reborn", value)
        local.wait_for("reborn", new[-1:])
        assert [value for value in local.values("reborn") if value.startswith(b"new")] == new
        assert "the remote topic reborn was deleted" in link.show()["last_error"]


def test_a_remote_whose_fetch_is_older_than_record_batches_is_rejected_for_inbound(broker):
    def serve():
        with server.accept()[0] as connection:
            connection.recv(1000)
            connection.sendall(struct.pack(">iihi6h", 22, 1, 0, 2, 1, 0, 3, 3, 0, 8))

    with socket.create_server(("127.0.0.1", 0)) as server:
        threading.Thread(target=serve, daemon=True).start()
        old = f"kafka://127.0.0.1:{server.getsockname()[1]}"
        assert "does not support Fetch" in KafkaLink(broker, "old").run("add", "--url", old, "--in", "t", code=1)


@pytest.mark.parametrize(("window", "overtaking"), [(1, 0), (100, 2)])
def test_one_message_in_flight_keeps_the_order_and_more_are_counted(broker, cli, window, overtaking):
    name, got, rejected = f"window{window}", [], []

    def answer(first, body):
        if first >> 4 != 3:
            return {1: b"\x20\x03\x00\x00\x00", 12: b"\xd0\x00"}.get(first >> 4)
        packet_id = body[2 + body[1] :][:2]
        if body.endswith(b"1") and not rejected:
            rejected.append(body)
            return b"\x40\x03" + packet_id + b"\x97"
        got.append(body[-1:].decode())
        return b"\x40\x02" + packet_id

    with scripted(answer) as remote:
        options = ("--out", name, "--max-inflight", window, "--paused", "--no-check")
        cli.run("link", "add", name, "--url", remote, *options)
        publish_all(broker, name, numbers(4))
        cli.run("link", "resume", name)
        wait_link(broker, name, "all are sent", lambda link: link["sent"] == 4)
    assert broker.metric("mainstem_link_overtaking_total", link=name) == overtaking
    assert got[-3:] == ["1", "2", "3"] and (overtaking or got == numbers(4))
    assert not overtaking or "may have overtaken" in broker.log_path.read_text()


@pytest.mark.parametrize("kind", ["mqtt", "kafka"])
def test_two_links_of_a_cluster_that_would_loop_are_rejected(cli, other, kind):
    remote = ("--url", address(kind, other), "--no-check", "--paused")
    cli.run("link", "add", "there", *remote, "--out", "round")
    assert "would copy round in a loop" in cli.error("link", "add", "back", *remote, "--in", "round")
    cli.run("link", "add", "back", *remote, "--in", "straight")
    assert "in a loop" in cli.error("link", "alter", "there", "--out", "straight", "--no-check")


@pytest.mark.parametrize("kind", ["mqtt", "kafka"])
@pytest.mark.parametrize("way", ["--out", "--in"])
def test_a_loop_of_two_clusters_ends_after_one_round(broker, other, kind, way):
    name = f"loop-{kind}{way}"
    for node in (broker, other):
        Side(node.librdkafka()).create(name)
    with (
        linked(broker, name, "--url", address(kind, other), way, name),
        linked(other, name, "--url", address(kind, broker), way, name),
    ):
        publish_all(broker, name, numbers(3))
        first = broker if way == "--out" else other
        wait_link(first, name, "the loop ends", lambda link: link["skipped"] == {"loop": 3})
        assert (stored(other, name), sorted(stored(broker, name))) == (numbers(3), sorted(numbers(3) * 2))


def test_a_record_that_an_application_gave_the_headers_of_a_copy_is_copied(broker, other):
    local, remote = Side(broker.librdkafka()), Side(other.librdkafka())
    for side in (local, remote):
        side.create("dialog")
    with linked(broker, "dialog", "--url", address("kafka", other), "--out", "dialog", "--in", "dialog"):
        remote.write("dialog", [b"question"])
        (question,) = local.wait_for("dialog", [b"question"])
        local.write("dialog", [b"answer"], headers=question.headers())
        local.write("dialog", [b"last"])
        remote.wait_for("dialog", [b"last"])
    assert remote.values("dialog") == [b"question", b"answer", b"last"]


def test_an_imported_bridge_has_the_rights_that_it_had_and_the_report_says_so(tmp_path):
    (tmp_path / "acls").write_text("topic write #\n")
    for name in ("centre", "site"):
        (tmp_path / name).mkdir()
    with mosquitto(tmp_path / "centre") as centre, device(centre) as watcher:
        watcher.subscribe("up")
        bridge = f"acl_file {tmp_path}/acls\nconnection c\naddress 127.0.0.1:{centre.mqtt_port}\ntopic up out 1\n"
        with mosquitto(tmp_path / "site", bridge) as site, device(site) as pump:
            pump.publish("up", b"nobody may read this", qos=1, retain=True)
            until(watcher.settled, "Mosquitto's bridge ignores the ACL")
    (port,) = free_ports(1)
    remote = f"address 127.0.0.1:{centre.mqtt_port}\n"
    named = f"connection named\n{remote}local_username bob\ntopic other\n"
    split = f'connection split\n{remote}topic # out 1 a/ b/\ntopic b/# in 1 a/ ""\n'
    (tmp_path / "import.conf").write_text(f"listener {port} 127.0.0.1\nallow_anonymous true\n{bridge}{named}{split}")
    done = import_mosquitto(tmp_path / "import.conf", tmp_path / "node")
    assert done.returncode == 0, done.stderr
    for note in ("runs as the super user, and only its topics limit it", "needs the user bob", "in a loop"):
        assert note in done.stdout


def test_a_blocked_message_is_named_only_to_those_who_may_describe_its_topic(site, other):
    site.add_user("mute")
    site.allow("User:mute", "write", "--mqtt", "secret/allowed")
    site.cli("link", "add", "spy", "--url", url(other), "--in", "secret/#", "--as", "mute", "--on-reject", "block")
    wait_link(site, "spy", "it is connected", lambda link: link["state"] == "connected")
    publish(other, "secret/plans", "attack")
    assert "secret/plans" in wait_blocked(site, "spy")["last_error"]
    viewer = basic("viewer", site.add_user("viewer"))
    site.allow("User:viewer", "describe", "--cluster")
    for path in ("/api/v1/links", "/api/v1/links/show?name=spy"):
        shown = str(site.get(path, viewer))
        assert "blocked" in shown and "plans" not in shown
    site.cli("link", "remove", "spy")
