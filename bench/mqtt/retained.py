"""What retained messages cost: memory, a restart, and their delivery."""

import time

from ..harness import wire
from ..harness.context import Context
from . import brokers
from .client import Client, subscribe
from .sections import Retained

COUNT = 100_000
RETAINED_PUBLISH = wire.PUBLISH | 1


def run(context: Context) -> None:
    # By default Mosquitto drops all but the first 1,000 that wait for a subscriber.
    brokers.measure(context, "retained", list(Retained), COUNT, load, "max_queued_messages 0")


def message(number: int) -> tuple[str, bytes]:
    # Not in the order of their topics, as devices do not publish in it.
    device = number * 7919 % 10_000_000
    return f"state/site-{device % 1000:03}/device-{device:08}", b"%0100d" % device


def load(broker: brokers.Broker, count: int) -> brokers.Rows:
    rows: brokers.Rows = {}
    with brokers.running(broker) as port:
        publisher = Client(port, "publisher").accepted()
        with brokers.cpu(broker, rows, Retained.STORE):
            publisher.publish(map(message, range(count)), retain=True)
        publisher.disconnect()
        rows[Retained.RESIDENT] = brokers.resident_mb(broker)

        ready_s, began = brokers.restart(broker), time.monotonic()
        last = message(count - 1)
        check(port, last[0], {last})
        rows[Retained.START] = ready_s + time.monotonic() - began
        rows[Retained.RESTARTED] = brokers.resident_mb(broker)

        expected = set(map(message, range(count)))
        with brokers.cpu(broker, rows, Retained.DELIVER):
            check(port, "state/#", expected)
        rows[Retained.DELIVERED] = brokers.resident_mb(broker)
    return rows


def check(port: int, topic_filter: str, expected: set[tuple[str, bytes]]) -> None:
    subscriber = Client(port, "subscriber").accepted()
    subscriber.exchange([subscribe(topic_filter, 0)], wire.SUBACK)
    if {subscriber.message(RETAINED_PUBLISH) for _ in expected} != expected:
        raise wire.WireError(f"{topic_filter} has other retained messages than were published")
    subscriber.disconnect()
