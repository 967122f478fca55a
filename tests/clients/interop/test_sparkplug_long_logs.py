"""No limit of the tools' search for births gives a repeat the wrong names, or takes the names from live data."""

import time

import pytest
from confluent_kafka import Producer

from harness import tier
from harness.api import Api
from harness.sparkplug import LIMIT_S, birth, data, field, names_in_tools

SOURCE = "spBv1.0"


@pytest.fixture(scope="module")
def producer(broker):
    tier.create_topic(broker, SOURCE, config={})
    return Producer({"bootstrap.servers": broker.bootstrap})


class Edge:
    """Sends the value 1 at 60 ms under the name Old, and is born again as New with a clock of 30 ms."""

    def __init__(self, broker, producer, name):
        self.api, self.producer, self.name = Api(broker), producer, name
        self.received_ms = int(time.time() * 1000)
        self.send("NBIRTH", 0, 10, birth("Old"))
        self.send("NDATA", 9, 60, data(1), later_ms=0)
        self.separate(5000)
        self.send("NBIRTH", 0, 30, birth("New"))

    def send(self, kind, seq, time_ms, metrics, later_ms=None):
        """By default, a message arrives just when the clock of the birth New shows its timestamp."""
        received_ms = self.received_ms + (max(time_ms - 30, 0) if later_ms is None else later_ms)
        payload = bytes([0x18, seq, 0x08, time_ms]) + metrics
        self.producer.produce(SOURCE, payload, f"g/{kind}/{self.name}", partition=0, timestamp=received_ms)

    def repeat(self):
        self.send("NDATA", 9, 60, data(1))

    def separate(self, count):
        for _ in range(count):
            self.producer.produce(SOURCE, b"", "STATE/host", partition=0)

    def new_names(self, skipped=0):
        """The names of the data after the rebirth. The second read uses what the node has cached."""
        assert self.producer.flush(LIMIT_S) == 0
        topic = f"spBv1.0/g/NDATA/{self.name}"
        offset = self.api.records(filter=topic)[1 + skipped]["offset"]
        names = names_in_tools(self.api, topic, offset=offset)
        assert names_in_tools(self.api, topic, offset=offset) == names
        return names


def test_many_large_births_hide_no_former_aliases(broker, producer):
    edge = Edge(broker, producer, "reborn")
    for _ in range(24):
        edge.send("NBIRTH", 0, 30, birth("New") + field(6, bytes(800_000)))
    edge.separate(5000)
    # The repeat has the due number, so only the former aliases give it away.
    edge.send("NBIRTH", 8, 30, birth("New"))
    edge.repeat()
    edge.send("NDATA", 10, 70, data(2))
    assert edge.new_names() == {1: "alias 1", 2: "New"}


def test_a_repeat_far_from_the_end_of_a_read_is_checked(broker, producer):
    edge = Edge(broker, producer, "sparse")
    for seq in range(1, 9):
        edge.send("NDATA", seq, 40 + seq, data(2))
    edge.repeat()
    edge.separate(70_000)
    edge.send("NDATA", 10, 70, data(3))
    assert edge.new_names() == {1: "alias 1", 2: "New", 3: "New"}


def test_the_number_of_a_quiet_edge_node_is_compared_with_its_last_message(broker, producer):
    repeated, live = Edge(broker, producer, "quiet"), Edge(broker, producer, "quiet-live")
    live.separate(5000)
    repeated.repeat()
    live.send("NDATA", 1, 60, data(2))
    assert [repeated.new_names(), live.new_names()] == [{1: "alias 1"}, {2: "New"}]


def test_a_read_that_begins_within_a_repeat_takes_none_of_it_for_live(broker, producer):
    repeated, live = Edge(broker, producer, "within"), Edge(broker, producer, "within-live")
    live.separate(5000)
    repeated.send("NDATA", 8, 59, data(5))
    repeated.repeat()
    live.send("NDATA", 1, 59, data(5))
    live.send("NDATA", 2, 60, data(2))
    assert [repeated.new_names(skipped=1), live.new_names(skipped=1)] == [{1: "alias 1"}, {2: "New"}]


def test_a_repeat_with_the_due_number_is_compared_with_the_messages_long_before_the_birth(broker, producer):
    edge = Edge(broker, producer, "due")
    for seq in range(1, 9):
        edge.send("NDATA", seq, 40 + seq, data(2))
    edge.repeat()
    assert edge.new_names() == {1: "alias 1", 2: "New"}


@pytest.mark.parametrize(("seq", "time_ms", "name"), [(1, 120, "alias 1"), (6, 90, "New")], ids=["restart", "step"])
def test_large_messages_before_a_read_hide_no_restart_or_step_of_the_clock(broker, producer, seq, time_ms, name):
    edge = Edge(broker, producer, f"large-{seq}")
    for _ in range(4000):
        edge.send("NCMD", 0, 40, field(6, bytes(2500)))
    edge.send("NBIRTH", 4, 100, birth("New"))
    edge.send("NDATA", 5, 110, data(2))
    edge.send("NDATA", seq, time_ms, data(3))
    assert edge.new_names() == {2: "New", 3: name}
