"""`link rewind` sends an MQTT link's records again, and they replace no value at the remote."""

import json
import shutil
import time
from contextlib import closing

import pytest

from harness import sparkplug
from harness.api import Api
from harness.broker import Broker
from harness.command_line import CommandLine
from harness.kafka_link import linked
from harness.kafka_remote import Side
from harness.mqtt_link import LIMIT_S, device, mosquitto, publish_all, retained, stored, wait_drained, wait_retained
from harness.ruled import RuledClient
from harness.scripted_remote import ACCEPT, DISCARD, ScriptedRemote
from harness.secured import ADMIN, basic
from harness.secured_cluster import SecuredCluster
from harness.wait import let_pass, until
from upgrades.test_upgrade import released, run_release  # noqa: F401

RESTARTABLE = True
MARK = "mainstem-resent"
LAST_VALUES = {"mqtt.retained": "last-value"}


@pytest.fixture(scope="module")
def centre(make_broker):
    node = make_broker("rewind-centre", sparkplug.DECODER | {"log.cleaner.backoff.ms": 100})
    yield node
    node.stop()


def url(node):
    return f"mqtt://{node.host}:{node.mqtt_port}"


def moment():
    """A time in milliseconds that is after all earlier publishes, and before all later ones."""
    let_pass(0.02, "timestamps differ")
    now_ms = int(time.time() * 1000)
    let_pass(0.02, "timestamps differ")
    return now_ms


def rewind(node, name, to_ms=0, **options):
    return Api(node).post("/links/rewind", name=name, to_ms=to_ms, **options)


def numbers(count):
    return [str(number) for number in range(count)]


def resent(remote):
    return [message.payload for message in remote.accepted if MARK in message.property_names]


def test_a_restored_centre_gets_the_readings_that_its_backup_lacks(broker, make_broker, tmp_path):
    old = make_broker("rewind-old")
    publish_all(broker, "readings/1", ["before the link"])
    with linked(broker, "restored", "--url", url(old), "--out", "readings/#", "--paused") as link:
        publish_all(broker, "readings/1", ["saved"])
        link.run("resume")
        wait_drained(broker, "restored")
        # A link reports when it connects.
        until(lambda: Api(old).get("/links/sites")["sites"], "the first report")
        CommandLine(old).run("backup", "--to", f"file://{tmp_path}")
        publish_all(broker, "readings/1", numbers(152))
        wait_drained(broker, "restored")
        published_ms = moment()
        old.stop()

        new = make_broker("rewind-new", restartable=True)
        CommandLine(new).run("restore", "--from", f"file://{tmp_path}")
        rewound_ms = moment()
        link.run("alter", "--url", url(new))
        until(lambda: "151" in stored(new, "readings"), "the link rewinds by itself", LIMIT_S)
        wait_drained(broker, "restored")
        once = stored(new, "readings")
        assert list(dict.fromkeys(once)) == ["saved", *numbers(152)]
        headers = dict(Side(new.librdkafka()).read("readings")[-1].headers())
        assert MARK in headers and int(headers["mqtt.age"]) >= rewound_ms - published_ms - 100

        for node in (new, broker):
            node.restart()
        publish_all(broker, "readings/1", ["later"])
        until(lambda: "later" in stored(new, "readings"), "the next reading", LIMIT_S)
        assert stored(new, "readings") == [*once, "later"]

        assert link.run("rewind", "--to", f"@{published_ms}").startswith("link restored sends 1 record again, from 20")
    new.stop()


def test_a_restored_centre_gets_what_was_set_aside_at_its_backup_and_the_present_values(broker, make_broker, tmp_path):
    old, large = make_broker("aside-old", {"mqtt.max.packet.size": 5000}, restartable=True), "x" * 6000
    with linked(broker, "aside", "--url", url(old), "--out", "aside/#") as link, device(broker) as pump:
        pump.publish("aside/state", b"old", retain=True)
        publish_all(broker, "aside/camera", [large, "behind"])
        until(lambda: [site["set_aside"] for site in Api(old).get("/links/sites")["sites"]] == [1], "the report")
        CommandLine(old).run("backup", "--to", f"file://{tmp_path}")

        del old.settings["mqtt.max.packet.size"]
        old.restart()
        pump.publish("aside/state", b"new", retain=True)
        wait_drained(broker, "aside")
        link.run("retry")
        until(lambda: {large, "new"} <= set(stored(old, "aside")), "the centre has all", LIMIT_S)
        link.wait("nothing is set aside", lambda shown: "set_aside" not in shown)
        link.run("pause")

        old.stop()
        shutil.rmtree(old.data_dir)
        old.start()
        CommandLine(old).run("restore", "--from", f"file://{tmp_path}")
        link.run("resume")
        until(lambda: large in stored(old, "aside"), "the link sends the picture again", LIMIT_S)
        wait_retained(old, "aside/state", {"aside/state": "new"})
    old.stop()


def test_a_restored_centre_loses_the_values_that_the_site_has_deleted_since(broker, make_broker, tmp_path):
    old, new = make_broker("deleted-old"), make_broker("deleted-new")
    with linked(broker, "deleted", "--url", url(old), "--out", "deleted/#") as link, device(broker) as pump:
        for topic in ("gone", "back", "kept"):
            pump.publish(f"deleted/{topic}", b"old", retain=True)
        wait_retained(old, "deleted/kept", {"deleted/kept": "old"})
        until(lambda: Api(old).get("/links/sites")["sites"], "the first report")
        CommandLine(old).run("backup", "--to", f"file://{tmp_path}")

        for topic, payload in (("gone", b""), ("back", b""), ("back", b"new"), ("end", b"end")):
            pump.publish(f"deleted/{topic}", payload, retain=topic != "end")
        until(lambda: "end" in stored(old, "deleted"), "the centre has all", LIMIT_S)
        wait_drained(broker, "deleted")
        old.stop()

        CommandLine(new).run("restore", "--from", f"file://{tmp_path}")
        link.run("alter", "--url", url(new))
        until(lambda: "end" in stored(new, "deleted"), "the link rewinds by itself", LIMIT_S)
        wait_retained(new, "deleted/#", {"deleted/back": "new", "deleted/kept": "old"})
    new.stop()


def test_a_restore_rewinds_no_link_beyond_its_last_change_of_filters(broker, make_broker, tmp_path):
    old = make_broker("filters-old")
    with linked(broker, "filters", "--url", url(old), "--out", "filters/open") as link:
        until(lambda: Api(old).get("/links/sites")["sites"], "the first report")
        CommandLine(old).run("backup", "--to", f"file://{tmp_path}")
        publish_all(broker, "filters/private", ["never selected"])
        wait_drained(broker, "filters")
        link.run("alter", "--out", "filters/#")
        publish_all(broker, "filters/private", ["selected"])
        wait_drained(broker, "filters")
        old.stop()

        new = make_broker("filters-new")
        CommandLine(new).run("restore", "--from", f"file://{tmp_path}")
        link.run("alter", "--url", url(new))
        until(lambda: stored(new, "filters"), "the link rewinds by itself", LIMIT_S)
        wait_drained(broker, "filters")
        assert stored(new, "filters") == ["selected"]
    new.stop()


def check_values_stay(site, remote, name):
    """The remote has newer values than the site, in a topic with RETAIN and in one with last values."""
    flagged, last = f"{name}-flagged", f"{name}-last"
    for node in (site, remote):
        Side(node.librdkafka()).create(last, config=LAST_VALUES)

    with linked(site, name, "--url", url(remote), "--out", f"{flagged}/#", "--out", f"{last}/#"):
        with device(site) as pump, device(remote) as service:
            for topic in (flagged, last):
                pump.publish(f"{topic}/set", b"old", retain=topic == flagged)
                pump.publish(f"{topic}/cleared", b"", retain=topic == flagged)
            until(lambda: len(stored(remote, flagged) + stored(remote, last)) == 4, "the copies", LIMIT_S)
            wait_drained(site, name)
            for topic in (flagged, last):
                for key in ("set", "cleared"):
                    service.publish(f"{topic}/{key}", b"new", retain=True)

            assert rewind(site, name)["records"] == 4
            for topic in (flagged, last):
                # The record after the resent ones is an ordinary one again.
                pump.publish(f"{topic}/later", b"live", retain=True)
                values = {f"{topic}/set": "new", f"{topic}/cleared": "new", f"{topic}/later": "live"}
                until(lambda topic=topic: len(stored(remote, topic)) == 7, "the resent records", LIMIT_S)
                wait_retained(remote, f"{topic}/#", values)


def test_no_retained_or_last_value_is_replaced_or_cleared(broker, centre):
    check_values_stay(broker, centre, "values")


@pytest.mark.long
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("released", ["245dbc21"], indirect=True)
def test_no_value_is_replaced_at_release_0_7_0(request, broker, released):  # noqa: F811
    remote = Broker(request.session.directory / "rewind-released")
    request.session.brokers.append(remote)
    run_release(remote, released)
    check_values_stay(broker, remote.start(), "released")
    remote.stop()


@pytest.mark.parametrize("protocol", ["5", "3.1.1"])
def test_no_retained_message_is_replaced_at_mosquitto(broker, tmp_path, protocol):
    topic = f"lamps-{protocol}/1"
    with mosquitto(tmp_path) as remote, device(remote) as service, device(broker) as lamp:
        with linked(broker, "mosquitto", "--url", url(remote), "--out", topic, "--protocol", protocol):
            service.subscribe(topic, qos=1)
            for payload in (b"old", b""):
                lamp.publish(topic, payload, retain=True)
            service.expect_payloads(b"old", b"")
            wait_drained(broker, "mosquitto")
            service.publish(topic, b"new", retain=True)

            notes = " ".join(rewind(broker, "mosquitto")["notes"])
            assert ("last value" in notes) == (protocol == "3.1.1")
            service.expect_payloads(b"new", b"old", b"", limit_s=LIMIT_S)
            assert retained(remote, topic) == {topic: "new"}


def test_compaction_keeps_the_newest_value_and_one_resent_record_and_the_mark_travels_on(broker, centre):
    config = LAST_VALUES | {"cleanup.policy": "compact", "segment.ms": "100", "min.cleanable.dirty.ratio": "0.001"}
    Side(centre.librdkafka()).create("state", config=config)

    def wait_compacted(expected):
        def kept():
            service.publish("state/other", b"rolls the segment")
            return [record.value() for record in Side(centre.librdkafka()).read("state") if record.key() == b"1"]

        until(lambda: kept() == expected, kept, LIMIT_S, every_s=0.1)

    with ScriptedRemote() as beyond, device(centre) as service:
        with linked(broker, "state", "--url", url(centre), "--out", "state/#", "--drop-properties", "user"):
            publish_all(broker, "state/1", numbers(20))
            wait_drained(broker, "state")
            service.publish("state/1", b"new")

            with linked(centre, "beyond", "--url", beyond.url, "--out", "state/1"):
                beyond.wait_for("state/1", "new")
                for _ in range(2):
                    rewind(broker, "state")
                    wait_drained(broker, "state")
                    wait_compacted([b"new", b"19"])
                until(lambda: "19" in resent(beyond), "the next hop has the mark", LIMIT_S)
                assert [message.payload for message in beyond.accepted if message.retain] == ["new"]

            assert retained(centre, "state/1") == {"state/1": "new"}
            service.publish("state/1", b"newest")
            wait_compacted([b"newest"])


def test_resent_sparkplug_messages_are_historical_and_replace_no_certificate(broker, centre):
    birth_topic = "spBv1.0/g/NBIRTH/edge"
    with linked(broker, "sparkplug", "--url", url(centre), "--out", "spBv1.0/#"):
        with device(broker) as edge, device(centre) as moved_edge:
            edge.publish(birth_topic, sparkplug.birth("Old"))
            edge.publish("spBv1.0/g/NDATA/edge", sparkplug.data(7))
            until(lambda: sparkplug.readings(centre, value=7), "the reading", LIMIT_S)
            wait_drained(broker, "sparkplug")
            moved_edge.publish(birth_topic, sparkplug.birth("New"))

            rewind(broker, "sparkplug")
            until(lambda: len(sparkplug.readings(centre, value=7)) == 2, "the resent reading", LIMIT_S)
            assert [one["historical"] for one in sparkplug.readings(centre, value=7)] == [False, True]
            moved_edge.subscribe(sparkplug.CERTIFICATES + birth_topic, qos=1)
            moved_edge.expect_payloads(sparkplug.birth("New"))


def test_the_preview_warns_and_counts_what_the_link_then_skips(broker):
    cli = CommandLine(broker)
    with ScriptedRemote() as remote, device(broker) as pump:
        pump.publish("mixed/plain", b"before the link")
        with linked(broker, "preview", "--url", remote.url, "--out", "mixed/#") as link:
            service = Side(broker.librdkafka())
            service.write("mixed", [b"old"] * 3, key="plain", timestamp=moment() - 7_200_000)
            publish_all(broker, "mixed/live", ["live"] * 2)
            pump.publish("mixed/plain", b"expiring", expiry=1)
            pump.publish("mixed/plain", b"reading")
            remote.wait_for("mixed/plain", "reading")
            wait_drained(broker, "preview")
            link.run("alter", "--max-age", "1h", "--live", "mixed/live")
            skipped = {"max_age": 3, "not_connected": 2, "expired": 1}
            until(lambda: rewind(broker, "preview", dry_run=True)["skipped"] == skipped, "the expiry", LIMIT_S)

            preview = link.run("rewind", "--to", "earliest", "--dry-run")
            code, question = cli.answered("n", "link", "rewind", "preview", "--to", "1d")
            assert code == 1
            for text in (preview, question):
                for part in ("1 record again", "3 because of --max-age", "2 because of --live", "commands among them"):
                    assert part in text
            before = wait_drained(broker, "preview")["skipped"]
            assert resent(remote) == []

            assert json.loads(link.run("rewind", "--to", "1d", "--json"))["skipped"] == skipped
            after = wait_drained(broker, "preview")["skipped"]
            assert {reason: count - before.get(reason, 0) for reason, count in after.items()} == skipped
            assert resent(remote) == ["reading"]


def test_resent_records_keep_their_order_across_a_change_of_routes(broker):
    with ScriptedRemote() as remote, linked(broker, "routed", "--url", remote.url, "--out", "routed/#"):
        publish_all(broker, "routed/1", numbers(200)[:100])
        CommandLine(broker).run("mqtt", "route", "add", "--filter", "routed/#", "--topic", "a-new-home", "--from-now")
        publish_all(broker, "routed/1", numbers(200)[100:])
        remote.wait_for("routed/1", "199")
        wait_drained(broker, "routed")

        assert rewind(broker, "routed")["records"] == 200
        until(lambda: len(resent(remote)) == 200, "all is resent", LIMIT_S)
        assert resent(remote) == numbers(200)


def test_no_position_moves_forward_and_bad_requests_change_nothing(broker):
    api = Api(broker)
    with ScriptedRemote() as remote:
        with linked(broker, "forward", "--url", remote.url, "--out", "waiting/#") as link:
            publish_all(broker, "waiting/1", ["sent"])
            wait_drained(broker, "forward")
            link.run("pause")
            publish_all(broker, "waiting/1", ["unsent"])
            assert rewind(broker, "forward", moment() + 3_600_000)["records"] == 0

            assert api.post_status("/links/rewind", name="forward", to_ms=-1) == 400
            assert api.post_status("/links/rewind", name="absent", to_ms=0) == 404
            for mistake in ("latest", "17", "soon"):
                assert "an age such as" in link.run("rewind", "--to", mistake, code=2)
            link.run("resume")
            wait_drained(broker, "forward")
            assert (remote.payloads("waiting/1"), resent(remote)) == (["sent", "unsent"], [])

        for options in ([remote.url, "--in", "a"], [f"kafka://{remote.address}", "--out", "a"]):
            with linked(broker, "other", "--paused", "--no-check", "--url", *options) as link:
                assert "only an MQTT link with --out" in link.run("rewind", "--to", "1h", code=1)


def test_a_value_that_is_only_to_be_resent_wins_no_conflict_and_refills_a_new_session(broker, centre, tmp_path):
    def hold_resending(link, topic):
        """The resent value waits behind more records than the link reads ahead."""
        publish_all(broker, f"{topic}/filler", ["x" * 100_000] * 20)
        with device(broker) as pump:
            pump.publish(f"{topic}/1", b"site", retain=True)
        wait_drained(broker, topic)
        link.run("pause")
        link.run("alter", "--max-bytes-per-second", "1MB", "--no-check")
        assert "paused" in link.run("rewind", "--to", "earliest")

    for node in (broker, centre):
        Side(node.librdkafka()).create("both")
    with linked(broker, "both", "--url", url(centre), "--out", "both/#", "--in", "both/1") as link:
        hold_resending(link, "both")
        with device(centre) as service:
            service.publish("both/1", b"centre", retain=True)
        link.run("resume")
        wait_retained(broker, "both/1", {"both/1": "centre"})

    Side(broker.librdkafka()).create("refill")
    with mosquitto(tmp_path) as remote, linked(broker, "refill", "--url", url(remote), "--out", "refill/#") as link:
        hold_resending(link, "refill")
        remote.close()
        remote.database.unlink(missing_ok=True)
        remote.start()
        link.run("resume")
        wait_retained(remote, "refill/1", {"refill/1": "site"})


def interrupt_resending(remote, begin, interrupt):
    """Calls `interrupt` while the remote has half of the 100 retained messages again."""
    remote.answer = lambda message: ACCEPT if int(message.payload) < 50 else DISCARD
    del remote.accepted[:]
    begin()
    until(lambda: "49" in resent(remote), "half is resent", LIMIT_S)
    interrupt()
    # A change within a connection would accept messages behind discarded ones.
    logins, discarding = remote.logins, remote.answer
    remote.answer = lambda message: ACCEPT if remote.logins > logins else discarding(message)
    remote.cut()

    until(lambda: "99" in resent(remote), "all is resent", LIMIT_S)
    assert list(dict.fromkeys(resent(remote))) == numbers(100)
    assert all(MARK in message.property_names and not message.retain for message in remote.accepted)


def test_the_marks_outlast_a_kill_and_a_second_rewind(broker):
    with ScriptedRemote() as remote, linked(broker, "killed", "--url", remote.url, "--out", "meters/#"):
        with device(broker) as meter:
            for number in numbers(100):
                meter.publish("meters/1", number.encode(), retain=True)
        wait_drained(broker, "killed")

        def rewind_again_and_kill():
            until(lambda: rewind(broker, "killed", dry_run=True)["records"] == 50, "the position", LIMIT_S)
            assert rewind(broker, "killed")["records"] == 50
            broker.kill()
            broker.start()

        interrupt_resending(remote, lambda: rewind(broker, "killed"), rewind_again_and_kill)


@pytest.mark.long
@pytest.mark.timeout(300)
def test_a_super_user_rewinds_at_any_node_and_the_resending_outlasts_a_failover(request):
    cluster = SecuredCluster(request.session.directory / "rewind-cluster", 3)
    request.session.clusters.append(cluster)
    first = cluster.start().nodes[1]
    cluster.create_topic("meters", 3)
    first.add_user("uplink")
    first.allow("User:uplink", "read", "--mqtt", "meters/#")
    operator = basic("operator", first.add_user("operator"))
    first.allow("User:operator", "alter,describe", "--cluster")

    with ScriptedRemote() as remote:
        Api(first).post("/links/add", name="up", options={"url": remote.url, "out": ["meters/#"], "as": "uplink"})
        with closing(RuledClient(first, "meter", (ADMIN, first.admin_password))) as meter:
            meter.store("meters/secret", "0")
            for number in numbers(100):
                meter.store("meters/1", number, retain=True)
        until(lambda: len(remote.accepted) == 101, "the first copies", LIMIT_S)
        owner = cluster.nodes[wait_drained(first, "up")["node"]]
        other = next(node for node in cluster.brokers() if node is not owner)

        for dry_run in (True, False):
            assert Api(other, operator).post_status("/links/rewind", name="up", to_ms=0, dry_run=dry_run) == 403
        first.deny("User:uplink", "read", "--mqtt", "meters/secret")
        until(lambda: rewind(other, "up", dry_run=True)["skipped"] == {"not_authorized": 1}, "the Deny", LIMIT_S)

        interrupt_resending(remote, lambda: rewind(other, "up"), owner.kill)
        assert remote.payloads("meters/secret") == []
        assert other.audited(operation="rewind-link")["resource"] == "up to_ms=0"
        assert len(other.audit(operation="rewind-link")) == 1
    cluster.kill()
