"""A link and Mosquitto's bridge each carry the same messages to a Mosquitto, over a round trip of 300 ms."""

import statistics
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from functools import partial

from harness.bad_line import BadLine
from harness.packet_client import PUBACK, PacketClient
from harness.wait import until

from ..harness.context import CLIENT_SLACK_S, ClientError, Context
from ..harness.setups import MAINSTEM_DEFAULT, Setup, Values, binary_of, is_available, running
from . import link
from .sections import (
    BACKLOG,
    DEFAULT_BYTES,
    DEVICES,
    JOBS,
    LATENESS,
    LEAN_BYTES,
    LINE_ROWS,
    LINK,
    MOSQUITTO_BRIDGE,
    OF_BRIDGE,
    line_row,
)

ROUND_TRIP_S = 0.3
# The figures depend on the line and hardly vary.
ROUNDS_MAX = 3
BACKLOG_MESSAGES, STEADY_MESSAGES, COUNTED_MESSAGES = 300, 80, 500
STEADY_PAIRS_PER_S = 10
DEVICE_COUNT = 50
# A queue limit would drop a part of the backlog, and Nagle's algorithm would delay messages.
MOSQUITTO = Setup("Mosquitto", "mosquitto", ("max_queued_messages 0", "set_tcp_nodelay true"))
TOPICS: dict[str, Callable[[int], str]] = {
    DEVICES: lambda number: f"site/d{number % DEVICE_COUNT:02}",
    JOBS: lambda number: f"site/j{number // 2:03}",
}
# By default, a job's second message would wait for the acknowledgement of its first.
WINDOW: dict[str, tuple[str, ...]] = {DEVICES: (), JOBS: ("--max-inflight", "20")}
COLUMNS = [LINK, MOSQUITTO_BRIDGE, OF_BRIDGE]


class Traffic:
    """Publishes numbers of four digits at the site, and notes when each first arrives at the centre."""

    def __init__(self, site_port: int, centre_port: int, topic_of: Callable[[int], str]) -> None:
        self.topic_of, self.published = topic_of, 0
        self.arrived_at: dict[int, float] = {}
        self.writer = PacketClient(("127.0.0.1", site_port), "writer")
        self.reader = PacketClient(("127.0.0.1", centre_port), "reader")
        self.reader.subscribe("site/#", qos=0)
        threading.Thread(target=self.read, daemon=True).start()

    def read(self) -> None:
        """Ends when the centre stops."""
        with suppress(OSError), closing(self.reader):
            while found := self.reader.read():
                self.arrived_at.setdefault(int(found[1][-4:]), time.monotonic())

    def publish(self, count: int) -> range:
        numbers = range(self.published, self.published + count)
        self.published += count
        packets = (self.writer.publish_packet(self.topic_of(one), b"%04d" % one, number=one + 1) for one in numbers)
        self.writer.send(b"".join(packets))
        self.writer.expect_answers(PUBACK, (one + 1 for one in numbers))
        return numbers

    def wait(self) -> None:
        """Waits for all messages, and for their acknowledgements to cross the line."""
        until(lambda: len(self.arrived_at) == self.published, "all messages arrive", 3 * CLIENT_SLACK_S)
        if list(self.arrived_at) != sorted(self.arrived_at):
            raise ClientError("a message was reordered")
        time.sleep(ROUND_TRIP_S)

    def close(self) -> None:
        self.writer.close()


def run(context: Context) -> None:
    if not is_available(MOSQUITTO):
        context.attempt("line", COLUMNS, LINE_ROWS, "BENCH_PEERS lacks Mosquitto")
        return
    context = replace(context, rounds=min(context.rounds, ROUNDS_MAX))
    for round_ in range(context.rounds):
        context.begin_round("line", round_)
        for shape in TOPICS:
            rows = [row for row in LINE_ROWS if row.endswith(shape)]
            context.attempt("line", COLUMNS, rows, partial(compare, context, shape))


def compare(context: Context, shape: str) -> dict[str, Values]:
    ours, theirs = measure(context, shape, LINK), measure(context, shape, MOSQUITTO_BRIDGE)
    for figure, options in LEAN_BYTES.items():
        with connected(context, shape, LINK, options) as (line, traffic):
            ours[figure] = bytes_per_message(line, traffic)
        theirs[figure] = theirs[DEFAULT_BYTES]
    ratios = {figure: ours[figure] / theirs[figure] for figure in ours}
    return {
        column: {line_row(figure, shape): value for figure, value in values.items()}
        for column, values in zip(COLUMNS, (ours, theirs, ratios), strict=True)
    }


def measure(context: Context, shape: str, side: str) -> Values:
    with connected(context, shape, side) as (line, traffic):
        size = bytes_per_message(line, traffic)
        line.delay_s = ROUND_TRIP_S / 2
        lateness = lateness_ms(traffic, max(2, int(STEADY_MESSAGES * context.scale) // 2))
        backlog = backlog_s(line, traffic, int(BACKLOG_MESSAGES * context.scale))
    return {DEFAULT_BYTES: size, LATENESS: lateness, BACKLOG: backlog}


@contextmanager
def connected(
    context: Context, shape: str, side: str, options: tuple[str, ...] = ()
) -> Iterator[tuple[BadLine, Traffic]]:
    """A new site and centre, whose line has no delay yet and has carried two messages."""
    with ExitStack() as stack:

        def start(setup: Setup) -> int:
            (node,) = stack.enter_context(running(context, setup, binary_of("BROKER_BINARY"), 0)).nodes
            if setup == MAINSTEM_DEFAULT:
                link.add(node, "--url", f"mqtt://{line.address}", "--out", "site/#", *WINDOW[shape], *options)
            return int(node.mqtt_port)

        centre_port = start(MOSQUITTO)
        line = stack.enter_context(BadLine(centre_port))
        bridge = ("connection bench", f"address {line.address}", "topic site/# out 1", "restart_timeout 1")
        site = MAINSTEM_DEFAULT if side == LINK else replace(MOSQUITTO, settings=(*MOSQUITTO.settings, *bridge))
        traffic = stack.enter_context(closing(Traffic(start(site), centre_port, TOPICS[shape])))
        traffic.publish(2)
        traffic.wait()
        yield line, traffic


def bytes_per_message(line: BadLine, traffic: Traffic) -> float:
    before = line.sent_bytes
    traffic.publish(COUNTED_MESSAGES)
    traffic.wait()
    return (line.sent_bytes - before) / COUNTED_MESSAGES


def lateness_ms(traffic: Traffic, pairs: int) -> float:
    """The 95th percentile of the time from the publish at the site to the read at the centre."""
    began, published_at = time.monotonic(), {}
    for pair in range(pairs):
        time.sleep(max(0.0, began + pair / STEADY_PAIRS_PER_S - time.monotonic()))
        now = time.monotonic()
        published_at.update(dict.fromkeys(traffic.publish(2), now))
    traffic.wait()
    delays = [traffic.arrived_at[number] - at for number, at in published_at.items()]
    return 1000 * statistics.quantiles(delays, n=20, method="inclusive")[-1]


def backlog_s(line: BadLine, traffic: Traffic, count: int) -> float:
    """The time from the first connection after an outage to the last message, without the wait to reconnect."""
    line.cut(stay_down=True)
    last = traffic.publish(count)[-1]
    line.heal()
    until(lambda: line.opened_at > traffic.arrived_at[last - count], "the site reconnects", 3 * CLIENT_SLACK_S)
    began = line.opened_at
    traffic.wait()
    return traffic.arrived_at[last] - began
