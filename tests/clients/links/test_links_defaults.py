"""At its defaults, a link keeps moving: what one message or topic does wrong holds up no other."""

import os
import time

import pytest

from harness.api import Api
from harness.bad_line import BadLine
from harness.command_line import CommandLine
from harness.kafka_link import linked
from harness.kafka_remote import Side
from harness.mqtt_link import device, mosquitto, publish_all, retained, stored, wait_drained, wait_link, wait_retained
from harness.scripted_remote import ACCEPT, CLOSE, NOT_AUTHORIZED, TOO_LARGE, ScriptedRemote
from harness.wait import until
from links.test_links_inbound_rejections import LARGE, SMALL_TOPIC, lift_limit, wait_stored
from links.test_links_inbound_rejections import wait_set_aside as wait_inbound
from links.test_links_mqtt import cli, numbers, url  # noqa: F401 a fixture
from links.test_links_set_aside import denying, wait_set_aside

# ruff: noqa: F811 the imported fixture is an argument
PICTURE = "p" * 2000


@pytest.fixture(scope="module")
def centre(make_broker):
    node = make_broker("defaults-centre")
    yield node
    node.stop()


def rejecting_pictures(message):
    return TOO_LARGE if len(message.payload) > 1000 else ACCEPT


def wait_connected(node, name):
    wait_link(node, name, "it connects", lambda link: link["state"] == "connected")


def wait_skipped(node, name, skipped):
    wait_link(node, name, f"{skipped} are skipped", lambda link: link["skipped"] == skipped)


def test_a_message_that_is_too_large_is_set_aside_alone_or_skipped_at_qos_0(broker, cli):
    with ScriptedRemote(rejecting_pictures) as remote:
        cli.run("link", "add", "alone", "--url", remote.url, "--out", "alone/#", "--no-check")
        publish_all(broker, "alone/camera", ["a", PICTURE, "b"])
        publish_all(broker, "alone/camera", [PICTURE], qos=0)
        publish_all(broker, "alone/meter", numbers(200))
        assert "too large" in wait_set_aside(broker, "alone", {"alone/camera": 1})["alone/camera"]
        wait_skipped(broker, "alone", {"too_large": 1})
        assert (remote.payloads("alone/camera"), remote.payloads("alone/meter")) == (["a", "b"], numbers(200))

        remote.answer = denying()
        cli.run("link", "retry", "alone")
        wait_set_aside(broker, "alone", {})
        assert remote.payloads("alone/camera") == ["a", "b", PICTURE]


def test_a_remote_of_mqtt_3_that_closes_at_a_picture_gets_the_later_messages_of_its_topic(broker, cli):
    with ScriptedRemote(lambda message: CLOSE if len(message.payload) > 1000 else ACCEPT) as remote:
        options = ("--out", "closing", "--protocol", "3.1.1", "--max-inflight", 1, "--no-check")
        cli.run("link", "add", "closing", "--url", remote.url, *options)
        picture = "p" * 50_000
        publish_all(broker, "closing", ["a", picture, "b"])
        remote.wait_for("closing", "b")
        wait_set_aside(broker, "closing", {"closing": 1})

        logins = remote.logins
        publish_all(broker, "closing", [picture] * 20, qos=0)
        publish_all(broker, "closing", ["c"])
        remote.wait_for("closing", "c")
        wait_set_aside(broker, "closing", {"closing": 21})
        assert remote.logins == logins

        remote.answer = denying()
        cli.run("link", "retry", "closing")
        wait_set_aside(broker, "closing", {})
        publish_all(broker, "closing", [picture, "d"])
        remote.wait_for("closing", "d")
        assert remote.payloads("closing") == ["a", "b", "c", *[picture] * 22, "d"]


def test_a_large_message_that_a_remote_of_mqtt_3_may_have_denied_is_never_skipped(make_broker):
    node = make_broker("defaults-guess", {"mainstem.link.set.aside.max.bytes": 200_000})
    large = [f"{number}" + "x" * 20_000 for number in range(20)]
    with ScriptedRemote(lambda message: CLOSE if message.topic == "site/denied" else ACCEPT) as remote:
        options = ("--out", "site/#", "--protocol", "3.1.1", "--max-inflight", 1, "--no-check")
        CommandLine(node).run("link", "add", "up", "--url", remote.url, *options)
        publish_all(node, "site/denied", large, qos=0)
        publish_all(node, "site/meter", ["21"])
        remote.wait_for("site/meter", "21")
        wait_set_aside(node, "up", {"site/denied": 20})

        remote.answer = denying()
        CommandLine(node).run("link", "retry", "up")
        wait_set_aside(node, "up", {})
        assert remote.payloads("site/denied") == large
        assert wait_drained(node, "up")["skipped"] == {}
    node.stop()


def test_at_a_remote_of_mqtt_3_neither_a_denied_topic_nor_a_picture_holds_what_is_allowed_again(broker, cli):
    denied, picture = {"again/a", "again/b"}, "p" * 20_000

    def answer(message):
        return CLOSE if message.topic in denied or message.payload == picture else ACCEPT

    with ScriptedRemote(answer) as remote:
        cli.run("link", "add", "again", "--url", remote.url, "--out", "again/#", "--protocol", "3.1.1", "--no-check")
        for topic in sorted(denied):
            publish_all(broker, topic, ["first"])
        wait_set_aside(broker, "again", {"again/a": 1, "again/b": 1})
        publish_all(broker, "again/b", [picture, picture, "behind"])
        wait_set_aside(broker, "again", {"again/a": 1, "again/b": 4})

        def has_passed():
            cli.run("link", "retry", "again")
            return "behind" in remote.payloads("again/b")

        denied.remove("again/b")
        until(has_passed, "the message behind the pictures", 60, every_s=2)
        wait_set_aside(broker, "again", {"again/a": 1, "again/b": 2})
        assert remote.last_arrivals() == {"again/b": ["first", "behind"]}


def test_a_close_below_the_known_limit_of_a_remote_is_a_denial(broker, cli):
    large = "x" * 20_000
    with ScriptedRemote(lambda message: CLOSE if message.payload == large else ACCEPT) as remote:
        options = ("--out", "known", "--protocol", "3.1.1", "--max-inflight", 1, "--max-packet-size", 100_000)
        cli.run("link", "add", "known", "--url", remote.url, *options, "--no-check")
        publish_all(broker, "known", [large, "behind"])
        wait_set_aside(broker, "known", {"known": 2})
        assert remote.accepted == []


@pytest.mark.parametrize("way", ["--out", "--in"])
def test_a_retried_message_replaces_no_newer_retained_value(broker, cli, centre, way):
    name = f"values{way}"
    source, target = (broker, centre) if way == "--out" else (centre, broker)
    Side(target.librdkafka()).create(name, config=SMALL_TOPIC)
    cli.run("link", "add", name, "--url", url(centre), way, f"{name}/#")
    wait_connected(broker, name)
    with device(source) as camera:
        for topic, payload in (("kept", LARGE), ("replaced", LARGE), ("replaced", "newer")):
            camera.publish(f"{name}/{topic}", payload.encode(), retain=True)
    wait_retained(target, f"{name}/#", {f"{name}/replaced": "newer"})
    wait_inbound(broker, name, {f"{name}/kept": 1, f"{name}/replaced": 1})

    lift_limit(target, name)
    cli.run("link", "retry", name)
    wait_inbound(broker, name, {})
    assert stored(target, name).count(LARGE) == 2
    wait_retained(target, f"{name}/#", {f"{name}/kept": LARGE, f"{name}/replaced": "newer"})


def test_a_retried_message_brings_back_no_value_that_was_deleted_before_a_restart(make_broker, centre):
    node = make_broker("defaults-deleted", restartable=True)
    Side(node.librdkafka()).create("deleted", config=SMALL_TOPIC)
    CommandLine(node).run("link", "add", "down", "--url", url(centre), "--in", "deleted/#")
    with device(centre) as camera:
        for payload in (LARGE.encode(), b""):
            camera.publish("deleted/1", payload, retain=True)
    until(lambda: stored(node, "deleted"), "the deletion arrives")
    wait_inbound(node, "down", {"deleted/1": 1})

    lift_limit(node, "deleted")
    for _ in range(2):
        node.restart()
        wait_inbound(node, "down", {"deleted/1": 1})
    CommandLine(node).run("link", "retry", "down")
    wait_inbound(node, "down", {})
    assert LARGE in stored(node, "deleted") and retained(node, "deleted/#") == {}
    node.stop()


def test_at_the_bound_a_picture_is_skipped_and_a_denied_message_is_not(make_broker):
    node = make_broker("defaults-bound", {"mainstem.link.set.aside.max.bytes": 5000}, restartable=True)

    def answer(message):
        return NOT_AUTHORIZED if message.topic == "site/denied" else rejecting_pictures(message)

    with ScriptedRemote(answer) as remote:
        CommandLine(node).run("link", "add", "up", "--url", remote.url, "--out", "site/#", "--no-check")
        publish_all(node, "site/camera", [PICTURE] * 5)
        publish_all(node, "site/denied", ["1", "2"])
        wait_set_aside(node, "up", {"site/camera": 2, "site/denied": 2})
        wait_skipped(node, "up", {"too_large": 3})

        node.restart()
        publish_all(node, "site/camera", ["small"])
        remote.wait_for("site/camera", "small")
        wait_set_aside(node, "up", {"site/camera": 2, "site/denied": 2})

        publish_all(node, "site/denied", numbers(100))
        wait_set_aside(node, "up", {"site/camera": 2, "site/denied": 102})
        remote.answer = rejecting_pictures
        CommandLine(node).run("link", "retry", "up", "--topic", "site/denied")
        wait_set_aside(node, "up", {"site/camera": 2})
        assert remote.payloads("site/denied") == ["1", "2", *numbers(100)]
        assert wait_drained(node, "up")["skipped"] == {}
    node.stop()


def test_an_inbound_message_that_is_too_large_takes_no_other_along(broker, cli, tmp_path):
    with mosquitto(tmp_path) as remote:
        cli.run("link", "add", "down", "--url", url(remote), "--in", "down")
        publish_all(remote, "down", ["a", "x" * 2_500_000, "b", "x" * 16_000_000, "c"])
        wait_stored(broker, "down", ["a", "b", "c"])
        wait_inbound(broker, "down", {"down": 1})
        wait_skipped(broker, "down", {"too_large": 1})


def test_one_topic_has_many_messages_in_flight_to_another_broker(broker, cli):
    with ScriptedRemote() as remote, BadLine(remote.port) as line:
        cli.run("link", "add", "busy", "--url", f"mqtt://{line.address}", "--out", "busy")
        wait_drained(broker, "busy")
        line.black_hole(answers_only=True)
        publish_all(broker, "busy", numbers(150))
        remote.wait_for("busy", "99")
        assert remote.payloads("busy") == numbers(100)


def test_a_copy_of_a_qos_0_message_is_marked(broker, cli, centre):
    cli.run("link", "add", "marked", "--url", url(centre), "--out", "marked")
    for qos in (0, 1):
        publish_all(broker, "marked", [str(qos)], qos=qos)
    records = Side(centre.librdkafka()).wait_for("marked", [b"0", b"1"])
    assert ["mainstem-qos0" in dict(record.headers()) for record in records] == [True, False]


def test_a_default_node_takes_by_kafka_what_another_took_by_mqtt(broker, centre):
    largest = "x" * 1_999_900
    Side(centre.librdkafka()).create("largest")
    publish_all(broker, "largest/1", ["first"])
    with linked(broker, "largest", "--url", f"kafka://{centre.bootstrap}", "--out", "largest"):
        publish_all(broker, "largest/1", [largest])
        Side(centre.librdkafka()).wait_for("largest", [largest.encode()])


def test_a_kafka_link_sets_a_large_record_aside_alone(broker, centre):
    local, remote = Side(broker.librdkafka()), Side(centre.librdkafka())
    for up, down in ((local, remote), (remote, local)):
        topic = "records-out" if up is local else "records-in"
        up.create(topic)
        down.create(topic, config=SMALL_TOPIC)

    options = ("--url", f"kafka://{centre.bootstrap}", "--out", "records-out", "--in", "records-in")
    with linked(broker, "records", *options):
        for source, topic, target in ((local, "records-out", remote), (remote, "records-in", local)):
            source.write(topic, [b"a", os.urandom(20_000), b"b"], key="k")
            assert [record.value() for record in target.wait_for(topic, [b"b"])] == [b"a", b"b"]
        wait_inbound(broker, "records", {"records-out/k": 1, "records-in/k": 1})


@pytest.mark.parametrize("policy", ["compact", "delete"])
@pytest.mark.parametrize("way", ["--out", "--in"])
def test_a_retried_record_replaces_no_newer_one_in_a_compacted_topic(broker, centre, way, policy):
    name, large = f"table{way}-{policy}", os.urandom(20_000)
    source, target = (broker, centre) if way == "--out" else (centre, broker)
    up, down = Side(source.librdkafka()), Side(target.librdkafka())
    up.create(name)
    down.create(name, config={**SMALL_TOPIC, "cleanup.policy": policy})

    with linked(broker, name, "--url", f"kafka://{centre.bootstrap}", way, name) as link:
        up.write(name, [large], key="kept")
        up.write(name, [large, b"newer"], key="replaced")
        down.wait_for(name, [b"newer"])
        wait_inbound(broker, name, {f"{name}/kept": 1, f"{name}/replaced": 1})

        lift_limit(target, name)
        link.run("retry")
        expected = [(b"replaced", b"newer"), (b"kept", large)]
        if policy == "compact":
            wait_inbound(broker, name, {f"{name}/replaced": 1})
            link.wait("the reason", lambda shown: "is compacted" in shown["set_aside_topics"][0]["reason"])
        else:
            wait_inbound(broker, name, {})
            expected.append((b"replaced", large))
        assert [(record.key(), record.value()) for record in down.read(name)] == expected


def test_a_denied_inbound_message_of_qos_0_is_set_aside(make_secured, centre):
    site = make_secured("defaults-qos0", {"mainstem.link.set.aside.max.bytes": 5000})
    site.cli("user", "add", "uplink", "--no-password")
    site.allow("User:uplink", "write", "--mqtt", "zero/open")
    site.cli("link", "add", "down", "--url", url(centre), "--in", "zero/#", "--as", "uplink")
    publish_all(centre, "zero/open", ["first"])
    wait_stored(site, "zero", ["first"])
    publish_all(centre, "zero/closed", ["lamp on"], qos=0)
    wait_inbound(site, "down", {"zero/closed": 1})

    # Only the message that the remote would send again may use the second half of the bound.
    large = "x" * 3000
    for qos in (0, 1):
        publish_all(centre, "zero/closed", [large], qos=qos)
    wait_inbound(site, "down", {"zero/closed": 2})
    wait_skipped(site, "down", {"not_authorized": 1})

    site.allow("User:uplink", "write", "--mqtt", "zero/closed")
    site.cli("link", "retry", "down")
    wait_inbound(site, "down", {})
    assert stored(site, "zero") == ["first", "lamp on", large]
    site.stop()


@pytest.mark.parametrize("is_healed", [False, pytest.param(True, marks=pytest.mark.long)])
@pytest.mark.timeout(400)
def test_a_kafka_topic_that_the_remote_hides_holds_up_no_other(broker, secured, is_healed):
    local, remote, name = Side(broker.librdkafka()), Side(secured.librdkafka()), f"hidden{is_healed:d}"
    topics = [f"{name}-{way}-{state}" for way in ("out", "in") for state in ("closed", "open")]
    closed_out, open_out, closed_in, open_in = topics
    for topic in topics:
        local.create(topic)
        remote.create(topic)
        secured.allow("User:ANONYMOUS", "read,write", "--topic", topic)

    options = ["--out", closed_out, "--out", open_out, "--in", closed_in, "--in", open_in]
    with linked(broker, name, "--url", f"kafka://{secured.listener('anonymous')}", *options) as link:
        link.run("pause")
        for topic in (closed_out, closed_in):
            secured.revoke("User:ANONYMOUS", "read,write", "--topic", topic)
        for side, topic in zip((local, local, remote, remote), topics, strict=True):
            side.write(topic, [b"1", b"2"], key="k")
        link.run("resume")

        remote.wait_for(open_out, [b"1", b"2"])
        local.wait_for(open_in, [b"1", b"2"])
        assert "TOPIC_AUTHORIZATION_FAILED" in wait_inbound(broker, name, {f"{closed_out}/k": 2})[f"{closed_out}/k"]
        assert closed_in in link.wait_state("blocked")["last_error"]

        if is_healed:
            for topic in (closed_out, closed_in):
                secured.allow("User:ANONYMOUS", "read,write", "--topic", topic)
            local.wait_for(closed_in, [b"1", b"2"])
            remote.wait_for(closed_out, [b"1", b"2"])
            wait_set_aside(broker, name, {})
            assert local.values(closed_in) == remote.values(closed_out) == [b"1", b"2"]


@pytest.mark.long
@pytest.mark.timeout(300)
def test_a_denied_topic_goes_on_by_itself_in_both_directions(make_secured, centre):
    site = make_secured("defaults-denied")
    site.cli("user", "add", "uplink", "--no-password")
    site.allow("User:uplink", "read", "--mqtt", "up/#")
    site.allow("User:uplink", "write", "--mqtt", "denied/open")
    with ScriptedRemote(denying("up/closed")) as remote:
        site.cli("link", "add", "up", "--url", remote.url, "--out", "up/#", "--as", "uplink", "--no-check")
        site.cli("link", "add", "down", "--url", url(centre), "--in", "denied/#", "--as", "uplink")
        for topic in ("closed", "open"):
            publish_all(centre, f"denied/{topic}", [f"{topic} 1", f"{topic} 2"])
            for payload in "12":
                site.cli("mqtt", "publish", f"up/{topic}", "-m", payload)

        def commands():
            return site.cli("topic", "consume", "denied", code=None).stdout

        remote.wait_for("up/open", "2")
        until(lambda: "open 2" in commands(), "the allowed command")
        assert "closed" not in commands()

        remote.answer = denying()
        site.allow("User:uplink", "write", "--mqtt", "denied/closed")
        remote.wait_for("up/closed", "2")
        until(lambda: "closed 2" in commands(), "the denied command", 90, every_s=1)
        assert remote.payloads("up/closed") == ["1", "2"]
    site.stop()


def test_a_clean_session_leaves_nothing_at_the_remote(broker, cli, centre):
    options = ("--in", "clean/#", "--client-id", "clean-site", "--clean-session")
    cli.run("link", "add", "clean", "--url", url(centre), *options)
    wait_connected(broker, "clean")
    cli.run("link", "pause", "clean")
    until(lambda: "clean-site" not in str(Api(centre).get("/mqtt/sessions")), "the session ends")
    publish_all(centre, "clean/1", ["while paused"])

    cli.run("link", "resume", "clean")
    wait_connected(broker, "clean")
    publish_all(centre, "clean/1", ["connected"])
    wait_stored(broker, "clean", ["connected"])
    assert broker.metric("mainstem_link_lost_sessions_total", link="clean") == 0


def test_a_local_topic_has_the_state_of_the_link(broker, cli):
    with ScriptedRemote() as remote:
        options = ("--out", "state/#", "--local-state-topic", "state/link", "--no-check")
        cli.run("link", "add", "state", "--url", remote.url, *options)
        wait_retained(broker, "state/link", {"state/link": "1"})

        remote.is_down = True
        remote.cut()
        wait_retained(broker, "state/link", {"state/link": "0"})
        remote.is_down = False
        wait_retained(broker, "state/link", {"state/link": "1"})

        wait_drained(broker, "state")
        cli.run("link", "remove", "state")
        wait_retained(broker, "state/link", {"state/link": "0"})
        assert remote.seen == []
    assert retained(broker, "state/#") == {"state/link": "0"}


def test_the_certificate_is_verified_for_the_server_name(broker, cli, secured):
    secrets = broker.data_dir / "link-secrets"
    secrets.mkdir(exist_ok=True)
    (secrets / "named-ca.pem").write_bytes(secured.ca.read_bytes())
    (secrets / "named.password").write_text(secured.add_user("named"))
    login = ("--ca", "named-ca.pem", "--user", "named", "--password-file", "named.password", "--out", "named")
    add = ("link", "add", "named", "--url", f"mqtts://{secured.listener('mqtt_tls')}", *login)

    assert "is not trusted" in cli.error(*add, "--tls-server-name", "serial-0815")
    cli.run(*add, "--tls-server-name", "localhost")
    wait_drained(broker, "named")


def test_two_logins_at_a_host_are_a_second_apart(broker, cli):
    with ScriptedRemote() as remote:
        began = time.monotonic()
        cli.run("link", "add", "paced", "--url", remote.url, "--out", "paced")
        until(lambda: remote.logins == 2, "the link logs in after the test of its connection")
        assert time.monotonic() - began >= 1
