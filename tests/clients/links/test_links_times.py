"""What a link copies keeps the time at which it was first stored, and the engine still goes by its arrival."""

import struct
import time
from contextlib import closing

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from harness.api import Api
from harness.bad_line import BadLine
from harness.command_line import CommandLine
from harness.kafka_clients import Aiokafka, Java, KafkaJs, KafkaPython
from harness.mqtt_link import device, retained, wait_drained, wait_link
from harness.packet_client import CONNACK, PUBACK, PUBREC, PacketConnection, connect_packet, field
from harness.wait import let_pass, until
from harness.wrong_clock import WrongClock
from upgrades.test_upgrade import consume

RESTARTABLE = True
HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
SETTINGS = {"mqtt.max.backlog.age.ms": HOUR_MS, "mqtt.emqx.topics": "true"}
EXPIRY_600_S = struct.pack(">BI", 0x02, 600)
LIMIT_S = 60
# A busy machine may take this long for what has no wait in it.
SLACK_MS = 10_000


def now_ms():
    return int(time.time() * 1000)


def user_property(name, value):
    return b"\x26" + field(name) + field(value)


class Link(PacketConnection):
    """A connection that has declared itself a link, and so chooses the age of its messages."""

    def __init__(self, node, client_id="site", clean=True):
        super().__init__((node.host, node.mqtt_port), 5)
        self.send(connect_packet(client_id, 5, clean, properties=user_property("mainstem-link", "1")))
        assert self.expect(CONNACK)[1] == 0

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def stamp(self, age_ms):
        return user_property("mainstem-age", f"{age_ms} {now_ms()}")

    def copy(self, topic, payload=b"x", age_ms=DAY_MS, retain=False, properties=b""):
        assert self.publish(topic, payload, 1, retain, properties + self.stamp(age_ms)) == 0


def create(node, topic, config=None, **placement):
    admin = AdminClient(node.librdkafka())
    admin.create_topics([NewTopic(topic, 1, config=config or {}, **placement)])[topic].result(LIMIT_S)


def produce(node, topic, timestamp_ms):
    producer = Producer(node.librdkafka())
    producer.produce(topic, b"produced", b"key", timestamp=timestamp_ms)
    assert producer.flush(LIMIT_S) == 0


def timestamps(node, topic, count):
    return [record.timestamp()[1] for record in consume(node, topic, count)]


def assert_ages(node, topic, *ages_ms):
    """The records of `topic` were dated back by `ages_ms`, a moment ago."""
    now = now_ms()
    found = [now - timestamp for timestamp in timestamps(node, topic, len(ages_ms))]
    assert found == pytest.approx(ages_ms, abs=SLACK_MS)


def add_link(node, name, remote, *options):
    CommandLine(node).run("link", "add", name, "--url", f"mqtt://{remote.host}:{remote.mqtt_port}", *options)
    wait_drained(node, name)


@pytest.fixture
def clock(tmp_path):
    """The clock of `site`."""
    return WrongClock(tmp_path, -30 * DAY_MS / 1000)


@pytest.fixture
def site(request, make_broker, clock):
    with clock.applied():
        node = make_broker(request.node.name)
    yield node
    node.stop()


def test_a_step_of_the_sites_clock_changes_neither_the_time_nor_the_lag(broker, site, clock):
    create(broker, "stepped")
    with BadLine(broker.mqtt_port) as line, device(site) as sensor:
        CommandLine(site).run("link", "add", "stepped", "--url", f"mqtt://{line.address}", "--out", "stepped/#")
        wait_drained(site, "stepped")
        line.cut(stay_down=True)
        before_ms = now_ms()
        assert sensor.publish("stepped/1") == 0

        clock.set(0)
        site.wait_metric(1, "mainstem_clock_steps_total")
        assert wait_link(site, "stepped", "a lag", lambda link: link["lag_records"])["lag_seconds"] < 600
        line.heal()
        assert timestamps(broker, "stepped", 1) == pytest.approx([before_ms], abs=SLACK_MS)


def test_times_cross_two_hops_in_both_directions_despite_a_wrong_clock(broker, site, make_broker):
    region = make_broker("times-region")
    for node in (site, region, broker):
        for topic in ("up", "down", "state"):
            create(node, topic)

    # The region's link is added last, so the value comes from its retained messages and not from its log.
    with Link(site) as gateway:
        gateway.copy("state/pump", age_ms=2 * HOUR_MS, retain=True)
    filters = ("--out", "up/#", "--out", "state/#", "--in", "down/#")
    add_link(site, "region", region, *filters)
    until(lambda: retained(region, "state/#"), "the value is at the region", LIMIT_S)
    add_link(region, "centre", broker, *filters)
    assert timestamps(broker, "state", 1) == pytest.approx([now_ms() - 2 * HOUR_MS], abs=LIMIT_S * 1000)

    CommandLine(site).run("link", "pause", "region")
    forged = (("origin-time-ms", "5"), ("mqtt.age", "86400000"), ("mainstem-age", "86400000 0"))
    with device(site) as sensor, device(broker) as watcher:
        watcher.subscribe("up/sensor")
        before_ms = now_ms()
        assert sensor.publish("up/sensor", b"21", user=forged) == 0
        after_ms = now_ms()
        produce(site, "up", before_ms - 30 * DAY_MS - HOUR_MS)
        produce(broker, "down", before_ms - HOUR_MS)
        let_pass(3, "an outage")
        CommandLine(site).run("link", "resume", "region")
        (message,) = watcher.expect(1, LIMIT_S)

    assert [pair for pair in message.user if pair[0] != "mainstem-link"] == list(forged)
    reading, backfill = consume(broker, "up", 2)
    assert before_ms - 2000 < reading.timestamp()[1] < after_ms + 2000
    assert int(dict(reading.headers())["mqtt.age"]) >= 1000
    assert backfill.timestamp()[1] == pytest.approx(before_ms - HOUR_MS, abs=SLACK_MS)
    assert timestamps(site, "down", 1) == pytest.approx([before_ms - 30 * DAY_MS - HOUR_MS], abs=SLACK_MS)
    region.stop()


def test_the_wait_on_a_slow_line_counts_for_the_time_and_the_expiry(broker, make_broker):
    site = make_broker("times-slow")
    create(broker, "slow")
    with BadLine(broker.mqtt_port) as line, device(site) as sensor, device(broker) as watcher:
        CommandLine(site).run("link", "add", "slow", "--url", f"mqtt://{line.address}", "--out", "slow/#")
        wait_drained(site, "slow")
        watcher.subscribe("slow/#")
        line.delay_s = 3
        before_ms = now_ms()
        assert sensor.publish("slow/1", b"21", expiry=600) == 0
        after_ms = now_ms()
        (message,) = watcher.expect(1, LIMIT_S)

    assert message.expiry < 600
    assert before_ms - 2000 < timestamps(broker, "slow", 1)[0] < after_ms + 2000
    site.stop()


@pytest.mark.long
def test_a_queue_that_stands_for_over_30_seconds_misdates_nothing(broker, make_broker):
    site, count = make_broker("times-queue"), 40
    sources = {"queued1": site, "queued0": site, "queuedin": broker}
    links = {"queued1": ["--out"], "queued0": ["--qos=0", "--out"], "queuedin": ["--keep-alive=300", "--in"]}
    with BadLine(broker.mqtt_port) as line, device(site) as at_site, device(broker) as at_centre:
        for name, options in links.items():
            create(site, name)
            create(broker, name)
            CommandLine(site).run("link", "add", name, "--url", f"mqtt://{line.address}", *options, f"{name}/#")
            wait_link(site, name, "connected", lambda link: link["state"] == "connected")

        line.delay_s = 4
        for _ in range(count):
            for name, source in sources.items():
                assert (at_site if source is site else at_centre).publish(f"{name}/1") == 0
            let_pass(1, "the sensors' interval")
        for name in links:
            assert timestamps(broker, name, count) == pytest.approx(timestamps(site, name, count), abs=2000), name
    site.stop()


def test_only_a_link_sets_a_time_and_only_within_the_topics_bounds(broker):
    create(broker, "plain")
    create(broker, "appended", {"message.timestamp.type": "LogAppendTime"})
    create(broker, "bounded", {"message.timestamp.before.max.ms": str(HOUR_MS)})
    with device(broker) as ordinary:
        assert ordinary.publish("plain/1", user=(("mainstem-age", f"{DAY_MS} 0"),)) == 0

    with Link(broker) as link:
        # Publishes that arrive together are appended together, and each has its own time.
        stamps = [link.stamp(DAY_MS), link.stamp(HOUR_MS), b"", user_property("mainstem-age", "-5 x"), link.stamp(0)]
        link.send(b"".join(link.publish_packet("plain/1", b"x", 1, n + 1, False, it) for n, it in enumerate(stamps)))
        link.expect_answers(PUBACK, range(1, len(stamps) + 1))
        link.copy("plain/1", age_ms=2**64 - 1)
        link.copy("$delayed/1/plain/1")
        link.copy("appended/1")
        link.copy("bounded/1", age_ms=HOUR_MS // 2)
        link.copy("bounded/1")

    assert_ages(broker, "appended", 0)
    assert_ages(broker, "bounded", HOUR_MS // 2, HOUR_MS)
    assert_ages(broker, "plain", 0, DAY_MS, HOUR_MS, 0, 0, 0, now_ms(), 0)


@pytest.mark.parametrize("client_type", [Aiokafka, KafkaPython, Java, KafkaJs], ids=lambda it: it.name)
@pytest.mark.long
def test_kafka_clients_read_a_batch_whose_times_fall(broker, client_type):
    topic, ages_ms = f"falling-{client_type.__name__}", [HOUR_MS, DAY_MS, 2 * HOUR_MS]
    with Link(broker) as link:
        packets = [link.publish_packet(topic, b"x", 1, n + 1, False, link.stamp(it)) for n, it in enumerate(ages_ms)]
        link.send(b"".join(packets))
        link.expect_answers(PUBACK, range(1, len(ages_ms) + 1))
    now = now_ms()

    with closing(client_type(broker, broker.directory)) as client:
        records = client.consume([topic])[topic]
    assert [now - record.timestamp for record in records] == pytest.approx(ages_ms, abs=SLACK_MS)


def test_kafka_finds_records_by_their_time_and_lag_counts_from_the_arrival(broker):
    create(broker, "found")
    with Link(broker) as link:
        for hours in (3, 1, 2):
            link.copy("found/1", age_ms=hours * HOUR_MS)

    with closing(Consumer({**broker.librdkafka(), "group.id": "sink"})) as consumer:
        for minutes, offset in ((200, 0), (90, 1), (30, -1)):
            asked = TopicPartition("found", 0, now_ms() - minutes * 60_000)
            assert consumer.offsets_for_times([asked], LIMIT_S)[0].offset == offset
        consumer.commit(offsets=[TopicPartition("found", 0, 0)], asynchronous=False)

    def lag_time():
        lag = Api(broker).get("/groups/show", id="sink")["lag_time"]
        return lag and lag["complete"] and lag

    assert until(lag_time, "the lag time is known", LIMIT_S)["seconds"] < 600


def test_expiry_backlog_limits_and_replays_count_from_the_arrival(broker):
    with device(broker) as away:
        away.stop()
        away.start(clean=False, expiry=600)
        away.subscribe("aged/#")
        away.stop()
        with Link(broker) as link:
            link.copy("aged/1", b"late", retain=True, properties=EXPIRY_600_S)
        away.start(clean=False, expiry=0)
        (message,) = away.expect(1)

    assert 500 < message.expiry <= 600
    assert retained(broker, "aged/#") == {"aged/1": "late"}
    with device(broker) as reader:
        reader.subscribe("$replay/10m/aged/#")
        reader.expect_payloads(b"late")


def test_a_backlog_counts_for_the_rate_of_its_topic(broker):
    with Link(broker) as link:

        def is_ranked():
            link.copy("busy/1")
            return Api(broker).get("/mqtt/top/topics", filter="busy/#")["items"]

        assert until(is_ranked, "the topic has a rate", every_s=0.2)[0]["topic"] == "busy/1"


def test_the_last_retained_message_to_arrive_wins_across_partitions(broker):
    with device(broker) as local:
        assert local.publish("moved/1", b"first", retain=True) == 0
    CommandLine(broker).run("mqtt", "route", "add", "--filter", "moved/#", "--topic", "moved-routed", "--from-now")
    with Link(broker) as link:
        link.copy("moved/1", b"second", retain=True)
    assert_ages(broker, "moved-routed", DAY_MS)
    assert retained(broker, "moved/#") == {"moved/1": "second"}


def test_a_subscriber_follows_a_link_into_a_closed_level(broker):
    create(broker, "closed")
    with device(broker) as watcher, Link(broker) as link:
        watcher.subscribe("closed/#")
        CommandLine(broker).run("topic", "alter", "closed", "mqtt.access=none", "--yes")
        link.copy("closed/1", b"late")
        watcher.expect_payloads(b"late")


def test_after_a_crash_a_late_will_and_a_qos_2_resend_find_what_arrived_late(broker):
    def send_unreleased(link):
        link.send(link.publish_packet("once/1", b"x", 2, 1, properties=link.stamp(DAY_MS)))
        link.expect_answers(PUBREC, [1])

    create(broker, "once")
    with closing(PacketConnection((broker.host, broker.mqtt_port), 5)) as lost, Link(broker, "resender", False) as link:
        delayed = struct.pack(">BI", 0x18, 3600)
        lost.send(connect_packet("lost", 5, False, will=("status/1", b"offline"), will_properties=delayed))
        lost.expect(CONNACK)
        send_unreleased(link)
        broker.kill()
    broker.start()

    # The resend goes to another partition, so only a search of the log can find the first attempt.
    CommandLine(broker).run("mqtt", "route", "add", "--filter", "once/#", "--topic", "once-routed", "--from-now")
    with Link(broker, "resender", False) as link, device(broker) as watcher:
        send_unreleased(link)
        link.release([1])
        link.copy("once/1", b"next")
        link.copy("status/1", b"online", retain=True)
        watcher.subscribe("status/#", retainHandling=2)
        # A clean start ends the session, and with it the delay of the will.
        with Link(broker, "lost"):
            watcher.expect_payloads(b"offline", b"online")

    stored = [record["value"]["text"] for it in ("once", "once-routed") for record in Api(broker).records(topic=it)]
    assert stored == ["x", "next"]


def test_a_further_link_keeps_the_time_and_skips_nothing_that_has_just_arrived(broker, make_broker):
    beyond = make_broker("times-beyond")
    for node in (broker, beyond):
        create(node, "by-kafka")
        create(node, "by-mqtt")
    cli = CommandLine(broker)
    cli.run("link", "add", "kafka", "--url", f"kafka://{beyond.bootstrap}", "--out", "by-kafka", "--max-age", "1h")
    add_link(broker, "mqtt", beyond, "--out", "by-mqtt/#", "--max-age", "1h")

    with Link(broker) as link, device(beyond) as watcher:
        watcher.subscribe("by-kafka/#", "by-mqtt/#")
        link.copy("by-kafka/1", properties=EXPIRY_600_S)
        link.copy("by-mqtt/1", properties=EXPIRY_600_S)
        assert all(500 < message.expiry <= 600 for message in watcher.expect(2))
    assert timestamps(beyond, "by-kafka", 1) == timestamps(broker, "by-kafka", 1)
    assert_ages(beyond, "by-mqtt", DAY_MS)
    for name in ("kafka", "mqtt"):
        Api(broker).post("/links/remove", name=name)
    beyond.stop()


@pytest.mark.long
def test_a_forwarded_publish_keeps_its_time_and_a_replay_goes_by_its_arrival(make_cluster, end_cluster):
    cluster = make_cluster("times-forwarded", 3)
    first, second, third = cluster.brokers()
    create(cluster, "far", replica_assignment=[[third.number]])
    with Link(first) as link, device(second) as reader:
        link.copy("far/1", b"late")
        reader.subscribe("$replay/10m/far/#")
        reader.expect_payloads(b"late")
    assert_ages(cluster, "far", DAY_MS)
    end_cluster(cluster)
