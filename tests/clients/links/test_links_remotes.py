"""MQTT links to remotes that throttle, lose acknowledgements, limit, deny and echo, and to several addresses."""

import subprocess

import pytest

from harness.bad_line import BadLine
from harness.broker import free_ports
from harness.command_line import CommandLine
from harness.kafka_remote import Side
from harness.mqtt_link import LIMIT_S, device, mosquitto, publish_all, stored, wait_drained, wait_link
from harness.scripted_remote import (
    ACCEPT,
    ACCEPT_SILENTLY,
    CLOSE,
    DISCARD,
    QUOTA_EXCEEDED,
    ScriptedRemote,
    above_rate,
    once,
)
from harness.wait import until
from importers.test_import_mosquitto import listens, run
from links.test_links_mqtt import cli, numbers, wait_blocked  # noqa: F401 a fixture

# ruff: noqa: F811 the imported fixture is an argument
PROPERTIES = {"content-type", "correlation-data", "message-expiry", "payload-format", "response-topic", "unit"}


def fill(node, name, count):
    """Stores `count` messages, in turn on ten MQTT topics. Returns the payloads of each."""
    side = Side(node.librdkafka())
    side.create(name)
    producer = side.producer()
    for number in range(count):
        producer.produce(name, str(number), str(number % 10))
    assert producer.flush(LIMIT_S) == 0
    return {f"{name}/{key}": numbers(count)[key::10] for key in range(10)}


def wait_address(node, name, address):
    wait_link(node, name, f"it is at {address}", lambda link: link.get("address") == address)


@pytest.mark.parametrize(
    ("name", "code", "burst"),
    [("quota", QUOTA_EXCEEDED, 10), pytest.param("discard", DISCARD, 100, marks=pytest.mark.long)],
)
def test_a_throttled_link_slows_down_on_its_one_connection(broker, cli, name, code, burst):
    expected, states = fill(broker, name, 300), set()

    def is_drained(link):
        states.add(link["state"])
        return link["sent"] == 300

    with ScriptedRemote(above_rate(100, burst, code)) as remote:
        cli.run("link", "add", name, "--url", remote.url, "--out", f"{name}/#", "--from", "earliest", "--no-check")
        assert wait_link(broker, name, "all are sent", is_drained)["skipped"] == {}
    assert len(remote.seen) > len(remote.accepted), "the remote has throttled"
    assert remote.last_arrivals() == expected
    assert remote.logins == 1 and states <= {"connecting", "connected"}


@pytest.mark.parametrize(("code", "qos"), [(ACCEPT_SILENTLY, 1), (DISCARD, 1), (DISCARD, 2)])
def test_a_message_without_a_puback_is_sent_again_with_the_later_ones_of_its_topic(broker, cli, code, qos):
    name = f"silent{code}-{qos}"
    expected = fill(broker, name, 200)
    with ScriptedRemote(once("13", code)) as remote:
        options = ("--out", f"{name}/#", "--from", "earliest", "--keep-alive", 2, "--qos", qos, "--no-check")
        cli.run("link", "add", name, "--url", remote.url, *options)
        wait_link(broker, name, "all are sent", lambda link: link["sent"] == 200)
    assert (remote.last_arrivals(), remote.logins) == (expected, 1)


@pytest.mark.long
def test_a_link_without_progress_says_so_in_its_state_in_the_health_and_in_a_gauge(broker, cli):
    def health():
        return subprocess.run(cli.command(["cluster", "health"]), capture_output=True, text=True, check=False).stdout

    with ScriptedRemote(lambda _: DISCARD) as remote:
        cli.run("link", "add", "mute", "--url", remote.url, "--out", "mute")
        publish_all(broker, "mute", ["waits"])
        assert "mute" not in health()
        link = wait_link(broker, "mute", "it is stalled", lambda link: link["state"] == "stalled")
        assert link["address"] == remote.address and link["stalled_seconds"] >= 60 and link["last_error"]
        assert remote.address in cli.text("link", "show", "mute")
        broker.wait_metric(1, "mainstem_link_stalled", link="mute")
        until(lambda: "mute" in health(), health)
        remote.answer = lambda _: ACCEPT
        remote.cut()
        assert "stalled_seconds" not in wait_drained(broker, "mute")
        broker.wait_metric(0, "mainstem_link_stalled", link="mute")
        until(lambda: "mute" not in health(), health)


def test_max_packet_size_keeps_a_large_message_from_an_mqtt_3_remote(broker, cli):
    with ScriptedRemote(lambda message: CLOSE if len(message.payload) > 1000 else ACCEPT) as remote:
        options = ("--out", "sized", "--protocol", "3.1.1", "--max-packet-size", 1000, "--no-check")
        cli.run("link", "add", "sized", "--url", remote.url, *options, "--on-reject", "block")
        publish_all(broker, "sized", ["a", "x" * 2000, "b"])
        link = wait_link(broker, "sized", "it blocks", lambda link: link["state"] == "blocked")
        assert "at most 1000 bytes" in link["last_error"]
        assert [message.payload for message in remote.seen] == ["a"]
        remote.answer = lambda _: ACCEPT
        cli.run("link", "alter", "sized", "--reset", "max-packet-size")
        remote.wait_for("sized", "b")
        assert wait_drained(broker, "sized")["skipped"] == {}
    assert remote.last_arrivals() == {"sized": ["a", "x" * 2000, "b"]}


@pytest.mark.parametrize("protocol", ["5", "3.1.1"])
def test_a_denied_subscription_is_reported_and_stops_nothing_else(broker, cli, protocol):
    up, down = f"up{protocol}", f"down{protocol}"
    with ScriptedRemote(denied_filters=["secret/#"]) as remote:
        options = ("--out", up, "--in", "secret/#", "--in", down, "--protocol", protocol, "--no-check")
        cli.run("link", "add", "denied", "--url", remote.url, *options)
        assert "subscription to secret/#" in wait_blocked(broker, "denied")["last_error"]
        publish_all(broker, up, ["reading"])
        remote.wait_for(up, "reading")
        remote.publish(down, "command")
        until(lambda: stored(broker, down) == ["command"], "the granted filter works")
        assert remote.logins == 1


def test_nine_filters_reach_a_remote_that_takes_eight_at_a_time(broker, cli):
    filters = {f"nine/{number}" for number in range(9)}
    options = [f"--in={name}" for name in filters]
    for check in ([], ["--no-check"]):
        with ScriptedRemote(filters_max=8) as remote:
            cli.run("link", "add", f"nine{len(check)}", "--url", remote.url, *options, *check)
            wait_address(broker, f"nine{len(check)}", remote.address)
            until(lambda: remote.filters == filters, "all are subscribed")


@pytest.mark.parametrize("options", [(), ("--protocol", "3.1.1", "--no-bridge-bit")], ids=["mark", "no-bridge-bit"])
def test_an_echo_is_not_stored_but_the_remotes_own_equal_message_is(broker, cli, options):
    name = f"echo{len(options)}"
    with ScriptedRemote(echoes=True, closes_at_bridge_bit=True) as remote:
        cli.run("link", "add", name, "--url", remote.url, "--out", f"{name}/#", "--in", f"{name}/#", *options)
        publish_all(broker, f"{name}/lamp", ["on", "on", "off"])
        wait_link(broker, name, "all are sent", lambda link: link["sent"] == 3)
        for payload in ("on", "last"):
            remote.publish(f"{name}/lamp", payload)
        until(lambda: "last" in stored(broker, name), "the remote's messages arrive")
    assert stored(broker, name) == ["on", "on", "off", "on", "last"]
    assert remote.payloads(f"{name}/lamp") == ["on", "on", "off"]


def test_topic_aliases_stay_within_the_remotes_maximum_and_end_with_the_connection(broker, cli):
    topics = [f"aliased/{number}" for number in range(3)]
    with ScriptedRemote(aliases_max=2) as remote:
        cli.run("link", "add", "aliased", "--url", remote.url, "--out", "aliased/#", "--no-check")
        for logins in (1, 2):
            until(lambda: remote.logins == logins, "the link logs in")  # noqa: B023
            for topic in topics * 2:
                count = len(remote.seen) + 1
                publish_all(broker, topic, ["on"])
                # An alias stands alone only once the remote has acknowledged its definition.
                wait_link(broker, "aliased", "it is sent", lambda link: link["sent"] == count)  # noqa: B023
            assert [message.topic for message in remote.seen[-6:]] == topics * 2
            assert [message.is_by_alias for message in remote.seen[-6:]] == [False] * 3 + [True, True, False]
            remote.cut()


@pytest.mark.parametrize(
    ("dropped", "kept"),
    [
        (["all"], set()),
        (["mainstem-link", "origin-time-ms"], PROPERTIES),
        (["user", "content-type", "message-expiry"], PROPERTIES - {"unit", "content-type", "message-expiry"}),
        (["payload-format", "response-topic", "correlation-data"], {"unit", "content-type", "message-expiry"}),
    ],
)
def test_dropped_properties_are_not_sent(broker, cli, dropped, kept):
    own = set() if "all" in dropped else {"mainstem-link", "origin-time-ms"} - set(dropped)
    fields = {"content_type": "text/plain", "correlation": b"1", "expiry": 600, "payload_format": 1}
    with ScriptedRemote() as remote, device(broker) as here:
        options = [f"--drop-properties={name}" for name in dropped]
        cli.run("link", "add", "lean", "--url", remote.url, "--out", "lean", *options)
        here.publish("lean", b"21", user=(("unit", "C"),), response_topic="answers", **fields)
        remote.wait_for("lean", "21")
    assert remote.accepted[0].property_names == kept | own


@pytest.mark.parametrize("options", [(), ("--round-robin",)], ids=["preferred", "round-robin"])
def test_a_cut_connection_moves_a_link_only_with_round_robin(broker, cli, options):
    with ScriptedRemote() as main, ScriptedRemote() as standby:
        hosts = f"{main.url},{standby.address}"
        cli.run("link", "add", "two", "--url", hosts, "--out", "two", "--no-check", *options)
        for number, remote in enumerate([main, standby, main] if options else [main] * 3):
            until(lambda: main.logins + standby.logins > number, "the link logs in", LIMIT_S)  # noqa: B023
            publish_all(broker, "two", [str(number)])
            remote.wait_for("two", str(number))
            assert wait_drained(broker, "two")["address"] == remote.address
            remote.cut()


@pytest.mark.long
def test_a_link_returns_to_its_first_address(broker, cli):
    with ScriptedRemote() as main, BadLine(main.port) as line, ScriptedRemote() as standby:
        cli.run("link", "add", "back", "--url", f"mqtt://{line.address},{standby.address}", "--out", "back")
        wait_address(broker, "back", line.address)
        line.cut(stay_down=True)
        publish_all(broker, "back", ["meanwhile"])
        standby.wait_for("back", "meanwhile")
        wait_drained(broker, "back")
        line.heal()
        wait_address(broker, "back", line.address)
        publish_all(broker, "back", ["afterwards"])
        main.wait_for("back", "afterwards")
        assert (standby.payloads("back"), standby.logins) == (["meanwhile"], 1)


@pytest.fixture(scope="module")
def tutorial(make_broker, tmp_path_factory):
    """A node, and its directory of certificates as mosquitto-tls(7) makes them: a name only in CN, no extensions."""
    files = tmp_path_factory.mktemp("tutorial")

    def request(name, common_name, *options):
        key = ("-newkey", "rsa:2048", "-nodes", "-keyout", files / f"{name}.key")
        run("openssl", "req", *key, "-subj", f"/CN={common_name}", "-out", files / f"{name}.crt", *options)

    for name, common_name in (("ca", "ca"), ("other-ca", "ca"), ("self-signed", "localhost")):
        request(name, common_name, "-x509")
    for name, common_name in (("server", "localhost"), ("misnamed", "centre.example"), ("site", "site")):
        request(name, common_name)
        file, signer = files / f"{name}.crt", ("-CA", files / "ca.crt", "-CAkey", files / "ca.key", "-CAcreateserial")
        run("openssl", "x509", "-req", "-in", file, *signer, "-out", files / "signed")
        (files / "signed").replace(file)
    return make_broker("links-tutorial", {"mainstem.link.secrets.dir": files}), files


@pytest.mark.parametrize(
    ("served", "trusted", "is_accepted"),
    [
        ("server", "ca", True),
        ("self-signed", "self-signed", True),
        ("server", "other-ca", False),
        ("self-signed", "ca", False),
        ("misnamed", "ca", False),
    ],
)
def test_openssl_takes_tutorial_certificates_and_still_verifies_them(tutorial, tmp_path, served, trusted, is_accepted):
    (node, files), (port,) = tutorial, free_ports(1)
    cli, name = CommandLine(node), f"{served}.{trusted}"
    listener = [f"listener {port} 127.0.0.1", f"certfile {files}/{served}.crt", f"keyfile {files}/{served}.key"]
    add = ("link", "add", name, "--url", f"mqtts://localhost:{port}", "--out", name, "--ca", f"{trusted}.crt")
    openssl = ("--tls-provider", "openssl", "--cert", "site.crt", "--key", "site.key")
    with mosquitto(tmp_path, *listener, f"cafile {files}/ca.crt", "require_certificate true") as remote:
        until(lambda: listens(port), "Mosquitto listens")
        assert "certificate" in cli.error(*add)
        if not is_accepted:
            assert "certificate" in cli.error(*add, *openssl)
            return
        with device(remote) as there:
            there.subscribe(name)
            cli.run(*add, *openssl)
            publish_all(node, name, ["verified"])
            there.expect_payloads(b"verified")
        cli.run("link", "remove", name)
