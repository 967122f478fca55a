"""A reading keeps its time although its box loses power or is paused, or else says how uncertain that time is."""

import time
from contextlib import ExitStack, closing

import pytest

from harness.api import Api
from harness.bad_line import BadLine
from harness.command_line import CommandLine
from harness.mqtt_link import device, publish_all, stored, wait_drained, wait_link
from harness.packet_client import CONNACK, PacketConnection, connect_packet
from harness.wait import let_pass
from harness.wrong_clock import WrongClock
from links.test_links_times import add_link, create, now_ms, user_property
from upgrades.test_upgrade import consume

UNCERTAINTY = "mainstem-time-uncertainty"
OFF_S = 5
# A time is late by the latency of each hop, which a busy machine adds to.
SLACK_MS = 2000
# The time in which a link stores what it has learnt about the clocks.
CHECKPOINT_S = 2
NTP_TIMES = ("before_the_link", "before_the_start")


class Box:
    """A node without a battery-backed clock, and the true times of its readings."""

    def __init__(self, make_broker, directory, name, is_pausable=False):
        self.clock = WrongClock(directory, is_pausable=is_pausable)
        with self.clock.applied():
            self.node = make_broker(name, restartable=True)
        self.topic = name
        self.readings = []
        create(self.node, self.topic)

    def read(self):
        with device(self.node) as sensor:
            before_ms = now_ms()
            assert sensor.publish(f"{self.topic}/1") == 0
            self.readings.append((before_ms, now_ms()))

    def cut_power(self, saved_s_ago=0, boots_right=False, runs_s=CHECKPOINT_S):
        """The box boots with the time that it last saved."""
        let_pass(runs_s, "the box runs")
        self.node.kill()
        stopped_at = time.monotonic()
        let_pass(OFF_S, "the box is off")
        lost_s = time.monotonic() - stopped_at + saved_s_ago
        self.clock.set(0 if boots_right else self.clock.ahead_s - lost_s)
        with self.clock.applied():
            self.node.start()

    def step_clock(self, ahead_s=0):
        steps = self.node.metric("mainstem_clock_steps_total")
        self.clock.set(ahead_s)
        self.node.wait_metric(steps + 1, "mainstem_clock_steps_total")

    def check(self, centre, uncertain=(), may_be_uncertain=()):
        """Each reading is dated right, or within its uncertainty. Exactly those in `uncertain` have one."""
        records = consume(centre, self.topic, len(self.readings))
        for number, (record, (before_ms, after_ms)) in enumerate(zip(records, self.readings, strict=True)):
            uncertainty_s = int(dict(record.headers()).get(UNCERTAINTY, 0))
            error_ms = max(before_ms - record.timestamp()[1], record.timestamp()[1] - after_ms)
            assert error_ms < SLACK_MS + uncertainty_s * 1000, f"reading {number}"
            if number not in may_be_uncertain:
                assert (uncertainty_s > 0) == (number in uncertain), f"reading {number}"
        return records


@pytest.fixture
def linked(request, broker, make_broker, tmp_path):
    """Returns a box whose readings a link copies to `broker`, and the line between the two."""

    def link(direction="--out", is_pausable=False):
        name = "".join(letter for letter in request.node.name if letter.isalnum())[-40:]
        box = Box(make_broker, tmp_path, name, is_pausable)
        stack.callback(box.node.kill)
        create(broker, name)

        owner, remote = (box.node, broker) if direction == "--out" else (broker, box.node)
        line = stack.enter_context(BadLine(remote.mqtt_port))
        CommandLine(owner).run("link", "add", name, "--url", f"mqtt://{line.address}", direction, f"{name}/#")
        wait_link(owner, name, "connected", lambda link: link["state"] == "connected")
        return box, line

    with ExitStack() as stack:
        yield link


@pytest.mark.parametrize("ntp", ["never", *(pytest.param(it, marks=pytest.mark.long) for it in NTP_TIMES)])
def test_readings_keep_their_time_through_a_power_cut(broker, linked, ntp):
    box, line = linked()
    line.cut(stay_down=True)
    box.read()
    box.cut_power(boots_right=ntp == "before_the_start")
    box.read()
    if ntp == "before_the_link":
        box.step_clock()
        box.read()

    line.heal()
    box.check(broker)


@pytest.mark.long
def test_two_runs_whose_timestamps_overlap_are_told_apart(broker, linked):
    box, line = linked()
    line.cut(stay_down=True)
    box.read()
    box.cut_power(saved_s_ago=CHECKPOINT_S + 3)
    for _ in range(5):
        box.read()
        let_pass(1, "the sensor's interval")

    line.heal()
    box.check(broker)
    box.step_clock()
    box.read()
    box.check(broker)


@pytest.mark.long
@pytest.mark.parametrize("has_ntp", [False, True], ids=["alone", "ntp"])
def test_a_run_between_two_power_cuts_is_uncertain_unless_its_clock_was_set(broker, linked, has_ntp):
    box, line = linked()
    line.cut(stay_down=True)
    box.read()
    box.cut_power()
    box.read()
    if has_ntp:
        box.step_clock()
    box.cut_power()
    box.read()

    line.heal()
    box.check(broker, uncertain=[] if has_ntp else [1])
    last_error = wait_drained(box.node, box.topic).get("last_error") or ""
    assert (UNCERTAINTY in last_error) != has_ntp


def test_a_clock_that_is_set_back_misdates_no_waiting_reading(broker, linked):
    box, line = linked()
    box.step_clock(3600)
    line.cut(stay_down=True)
    box.read()
    box.step_clock()
    let_pass(3, "an outage")
    box.read()

    line.heal()
    box.check(broker)


@pytest.mark.long
def test_a_link_notices_the_power_cut_of_its_remote(broker, linked):
    box, line = linked("--in")
    line.cut(stay_down=True)
    box.read()
    box.cut_power()

    line.heal()
    (record,) = box.check(broker, uncertain=[0])
    assert record.timestamp()[1] == pytest.approx(box.readings[0][0], abs=SLACK_MS + 1000)


@pytest.mark.long
@pytest.mark.parametrize("saved_s_ago", [0, 60])
def test_a_run_of_the_remote_that_the_link_has_missed_is_uncertain(broker, linked, saved_s_ago):
    box, line = linked("--in")
    line.cut(stay_down=True)
    box.read()
    box.cut_power(saved_s_ago)
    box.read()
    box.cut_power(boots_right=True)
    box.read()

    line.heal()
    # A boot far in the past is a step of the clock, which casts doubt on the earlier readings too.
    box.check(broker, uncertain=[1], may_be_uncertain=[0, 2] if saved_s_ago else [])


@pytest.mark.long
def test_a_remote_that_boots_before_its_last_records_misdates_none(broker, linked):
    box, line = linked("--in")
    let_pass(6, "the box runs, so that it boots after the time that it has recorded, and without a step")
    line.cut(stay_down=True)
    box.read()
    box.cut_power(saved_s_ago=CHECKPOINT_S + 4)
    line.heal()
    (record,) = box.check(broker, uncertain=[0])
    assert record.timestamp()[1] == pytest.approx(box.readings[0][0], abs=SLACK_MS + 1000)


@pytest.mark.long
@pytest.mark.parametrize("has_ntp", [False, True], ids=["alone", "ntp"])
def test_a_reading_from_before_the_link_and_a_power_cut_is_uncertain(broker, make_broker, tmp_path, has_ntp):
    box = Box(make_broker, tmp_path, f"before-the-link-{has_ntp}")
    create(broker, box.topic)
    box.read()
    box.cut_power()
    if has_ntp:
        box.step_clock()

    add_link(box.node, "centre", broker, "--out", f"{box.topic}/#", "--from", "earliest")
    box.read()
    box.check(broker, uncertain=[0])
    box.node.kill()


@pytest.mark.long
def test_a_reading_just_after_a_boot_is_uncertain_if_the_power_fails_again_at_once(broker, linked):
    box, line = linked()
    line.cut(stay_down=True)
    box.read()
    box.cut_power()
    box.read()
    box.cut_power(runs_s=0)
    box.read()

    line.heal()
    box.check(broker, uncertain=[1])


@pytest.mark.long
@pytest.mark.parametrize("change", ["pause", "restart"])
def test_a_downtime_is_uncertain_if_the_remotes_clock_changes_meanwhile(make_broker, tmp_path, change):
    (tmp_path / "centre").mkdir()
    site = Box(make_broker, tmp_path, f"site-of-a-{change}")
    centre = Box(make_broker, tmp_path / "centre", f"centre-with-a-{change}", is_pausable=True)
    create(centre.node, site.topic)

    with BadLine(centre.node.mqtt_port) as line:
        CommandLine(site.node).run("link", "add", "up", "--url", f"mqtt://{line.address}", "--out", f"{site.topic}/#")
        wait_drained(site.node, "up")
        line.cut(stay_down=True)
        site.read()
        site.cut_power(boots_right=True)
        if change == "pause":
            centre.clock.pause(centre.node.process.pid, OFF_S)
        else:
            centre.cut_power(saved_s_ago=-30)

        line.heal()
        (record,) = consume(centre.node, site.topic, 1)
    assert int(dict(record.headers())[UNCERTAINTY]) >= OFF_S - 1
    site.node.kill()
    centre.node.kill()


@pytest.mark.parametrize("direction", ["--out", "--in"], ids=["out", "in"])
def test_a_pause_of_the_senders_machine_misdates_nothing(broker, linked, direction):
    box, _ = linked(direction, is_pausable=True)
    box.read()
    box.check(broker)

    box.clock.pause(box.node.process.pid, OFF_S)
    for _ in range(3):
        box.read()
    # The link may learn of the pause while it has the second reading, which could also be from before the pause.
    records = box.check(broker, may_be_uncertain=[2, 3])
    for record, (before_ms, _) in zip(records, box.readings, strict=True):
        assert record.timestamp()[1] > before_ms - SLACK_MS


@pytest.mark.parametrize("direction", ["--out", "--in"], ids=["out", "in"])
def test_a_burst_that_is_held_after_a_pause_keeps_its_order(broker, linked, direction):
    box, line = linked(direction, is_pausable=True)
    line.delay_s = 0.2
    box.clock.pause(box.node.process.pid, 3)

    payloads = [str(number) for number in range(500)]
    publish_all(box.node, f"{box.topic}/1", payloads)
    consume(broker, box.topic, len(payloads))
    assert stored(broker, box.topic) == payloads


@pytest.mark.long
def test_the_time_and_its_uncertainty_cross_a_further_hop(broker, linked, make_broker):
    box, line = linked()
    line.cut(stay_down=True)
    box.read()
    for _ in range(2):
        box.cut_power()
        box.read()

    beyond = make_broker("power-cuts-beyond")
    create(beyond, box.topic)
    add_link(broker, "beyond", beyond, "--out", f"{box.topic}/#")
    line.heal()
    box.check(beyond, uncertain=[1])
    Api(broker).post("/links/remove", name="beyond")
    beyond.stop()


def test_a_pause_during_an_outage_makes_its_readings_uncertain(broker, linked):
    box, line = linked(is_pausable=True)
    line.cut(stay_down=True)
    box.read()
    box.clock.pause(box.node.process.pid, OFF_S)
    box.read()

    line.heal()
    box.check(broker, uncertain=[0, 1])
    box.read()
    box.check(broker, uncertain=[0, 1])


def test_the_remote_asks_back_before_it_answers_a_links_question(broker):
    """The answer may show the link a pause. The remote must know of it before the next stamps, or it counts twice."""
    reading = f"1000 {now_ms()} {now_ms()}"
    handshake = user_property("mainstem-link", "1") + user_property("mainstem-clock", reading)
    with closing(PacketConnection((broker.host, broker.mqtt_port), 5)) as link:
        link.send(connect_packet("asking-site", 5, True, properties=handshake))
        assert link.expect(CONNACK)[1] == 0

        link.publish("$link/clock", f"ask {reading}".encode(), qos=0)
        assert link.message().payload.startswith(b"ask ")
        assert link.message().payload.startswith(b"answer ")
