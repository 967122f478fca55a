"""What subscribers cost that never read."""

from functools import partial
from pathlib import Path

from ..harness import wire
from ..harness.context import Context
from . import brokers
from .client import Client, subscribe
from .sections import STALLED

COUNT = 100
PAYLOAD = b"x" * 1000
# For each subscriber: more than the kernel buffers and either broker queues by default.
COMMON_MESSAGES, OWN_MESSAGES = 20_000, 1_200
TCP_ESTABLISHED = "01"


def run(context: Context) -> None:
    for is_common in (True, False):
        rows = [STALLED[qos, is_common] for qos in (0, 1)]
        brokers.measure(context, "stalled", rows, COUNT, partial(load, is_common))


def load(is_common: bool, broker: brokers.Broker, count: int) -> brokers.Rows:
    names = ["feed/all" if is_common else f"feed/{number}" for number in range(count)]
    messages = [(names[0], PAYLOAD)] * COMMON_MESSAGES if is_common else [(it, PAYLOAD) for it in names] * OWN_MESSAGES
    without = resident_mb(broker, [], 0, messages)
    return {STALLED[qos, is_common]: resident_mb(broker, names, qos, messages) - without for qos in (0, 1)}


def resident_mb(broker: brokers.Broker, filters: list[str], qos: int, messages: list[tuple[str, bytes]]) -> float:
    with brokers.running(broker) as port:
        subscribers = [Client(port, f"stalled-{it}", is_narrow=True) for it in range(len(filters))]
        try:
            for subscriber, topic_filter in zip(subscribers, filters, strict=True):
                subscriber.accepted().exchange([subscribe(topic_filter, qos)], wire.SUBACK)
            publisher = Client(port, "publisher").accepted()
            publisher.publish(messages)
            publisher.disconnect()
            found = brokers.resident_mb(broker)
            if connections(port) < len(subscribers):
                raise wire.WireError("the broker closed a subscriber, which makes it look small")
            return found
        finally:
            for subscriber in subscribers:
                subscriber.socket.close()


def connections(port: int) -> int:
    """Counted at the broker's end: its FIN would not reach a client that does not read."""
    rows = (line.split() for line in Path("/proc/net/tcp").read_text().splitlines())
    return sum(row[1].endswith(f":{port:04X}") and row[3] == TCP_ESTABLISHED for row in rows)
