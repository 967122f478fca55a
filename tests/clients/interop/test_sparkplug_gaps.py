"""A gap in `seq` may hide a birth, so it ends the names. A duplicate or a partial read is no gap."""

import time

import pytest
from confluent_kafka import Producer

from harness.api import Api
from harness.command_line import CommandLine
from harness.mqtt_link import device
from harness.sparkplug import (
    DECODER,
    LIMIT_S,
    birth,
    data,
    expect_names,
    head,
    names_in_tools,
    wait_checkpoint,
)

SETTINGS = DECODER
ALIAS = "alias 1"


class Edge:
    """An edge node whose clock advances by a second with each message."""

    def __init__(self, target, group):
        self.target, self.group = target, group
        self.clock_ms = int(time.time() * 1000)

    def message(self, seq, content, device_id=None):
        """A text is a birth that gives the alias 1 this name, and a number is its value."""
        self.clock_ms += 1000
        kind, metrics = ("BIRTH", birth(content)) if isinstance(content, str) else ("DATA", data(content))
        sender = f"D{kind}/edge/{device_id}" if device_id else f"N{kind}/edge"
        return f"spBv1.0/{self.group}/{sender}", head(seq, self.clock_ms) + metrics

    def publish(self, *messages):
        with device(self.target) as client:
            for topic, payload in messages:
                client.publish(topic, payload)

    def send(self, *steps):
        self.publish(*(self.message(*step) for step in steps))

    def expect(self, names):
        """The last value must have a name, which shows that the decoder has passed the others."""
        named = {value: name for value, name in names.items() if name != ALIAS}
        expect_names(self.target, named, group=self.group)
        for paging in ({}, {"limit": 1}, {"limit": 1, "direction": "backward"}):
            shown = names_in_tools(Api(self.target), f"spBv1.0/{self.group}/#", **paging)
            shown.pop(0)
            assert shown == names


@pytest.mark.parametrize(("last", "seq"), [(3, 9), (3, 5), (253, 2), (255, 1), (3, 3)])
def test_any_gap_ends_the_names_until_the_next_birth(broker, last, seq):
    edge = Edge(broker, f"gap-{last}-{seq}")
    edge.send((0, "Old"), *((count, 1) for count in range(1, last + 1)))
    edge.send((seq, 2), (seq + 1, 3), (0, "New"), (1, 4))
    edge.expect({1: "Old", 2: ALIAS, 3: ALIAS, 4: "New"})


def test_a_gap_ends_the_names_of_all_devices_and_a_birth_restores_only_its_own(broker):
    edge = Edge(broker, "devices")
    edge.send((0, "Node"), (1, "Pump", "pump"), (2, "Fan", "fan"), (3, 1, "pump"), (4, 2, "fan"), (5, 3))
    edge.send((7, 4, "fan"), (8, 5, "pump"), (9, 6), (10, "Flow", "pump"), (11, 7, "fan"), (12, 8, "pump"))
    edge.expect({1: "Pump", 2: "Fan", 3: "Node", 4: ALIAS, 5: ALIAS, 6: ALIAS, 7: ALIAS, 8: "Flow"})
    # The filter hides the other device's numbers, and the gap.
    assert names_in_tools(Api(broker), "spBv1.0/devices/DDATA/edge/pump") == {1: "Pump", 5: ALIAS, 8: "Flow"}


def test_a_gap_counts_although_the_edge_nodes_own_birth_was_never_stored(broker):
    edge = Edge(broker, "unborn")
    edge.send((1, "Old", "pump"), (2, 1, "pump"), (9, 2, "pump"), (10, "New", "pump"), (11, 3, "pump"))
    edge.expect({1: "Old", 2: ALIAS, 3: "New"})


def test_a_gap_counts_although_the_clock_has_stepped_back(broker):
    edge = Edge(broker, "stepped")
    edge.send((0, "Old"), (1, 1), (2, 1), (3, 1))
    edge.clock_ms -= 2500
    edge.send((2, 2), (3, 3), (4, 4), (5, 5), (0, "New"), (1, 6))
    edge.expect({1: "Old", 2: ALIAS, 3: ALIAS, 4: ALIAS, 5: ALIAS, 6: "New"})


def test_duplicates_are_no_gap(broker):
    edge = Edge(broker, "duplicates")
    born, first, second, third, fourth = (edge.message(seq, seq or "Flow") for seq in range(5))
    edge.publish(born, born, first, second, born, first, second, second, third, first, second, fourth)
    edge.send((5, 5))
    edge.expect(dict.fromkeys(range(1, 6), "Flow"))


def test_every_tool_sees_a_gap_long_before_its_records(broker):
    edge, topic = Edge(broker, "distant"), "spBv1.0/distant/NDATA/edge"
    edge.send((0, "Old"), (1, 1), (9, 2))
    producer = Producer({"bootstrap.servers": broker.bootstrap})
    for _ in range(70_000):
        producer.produce("spBv1.0", b"", "STATE/host", partition=0)
    assert producer.flush(LIMIT_S) == 0
    edge.send((10, 3), (11, 77))

    last = Api(broker).records(filter=topic)[-1]["offset"]
    assert names_in_tools(Api(broker), topic, offset=last) == {77: ALIAS}
    cli, where = CommandLine(broker), ("--filter", topic)
    found = cli.text("topic", "search", *where, "--where", "metrics.Old>0", "--json")
    assert len(found.splitlines()) == 1
    assert "=77" not in cli.text("topic", "plot", *where, "--field", "metrics.Old")
    assert '{"alias 1":77}' in cli.text("topic", "consume", *where, "--decode", "auto")


def test_a_restart_of_the_decoder_neither_hides_a_gap_nor_adds_one(make_broker):
    target = make_broker("sparkplug-gap-restart", DECODER)
    broken, whole = Edge(target, "broken"), Edge(target, "whole")
    for edge in (broken, whole):
        edge.send((0, "Old"), (1, 1))
        edge.expect({1: "Old"})
    wait_checkpoint(target)
    target.restart()

    broken.send((9, 2), (0, "New"), (1, 3))
    whole.send((2, 2))
    broken.expect({1: "Old", 2: ALIAS, 3: "New"})
    whole.expect({1: "Old", 2: "Old"})
    target.stop()
