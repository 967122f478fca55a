"""What offline sessions cost, when their topic has one partition and when it has many."""

from functools import partial

from ..harness import targets, topics, wire
from ..harness.context import Context
from . import brokers
from .client import DISCONNECT, QOS_1_PUBLISH, Client, subscribe
from .sections import PARTITION_COUNTS, Sessions

COUNT = 10_000
# Sessions that connect at once. Between two waves, records move the ends of the partitions.
WAVE = 200
RECORDS_PER_WAVE = 300
CHECKED = 100


def run(context: Context) -> None:
    for partitions in PARTITION_COUNTS:
        rows = [row.at(partitions) for row in Sessions]
        brokers.measure(context, "sessions", rows, COUNT, partial(load, partitions))


def load(partitions: int, broker: brokers.Broker, count: int) -> brokers.Rows:
    rows: brokers.Rows = {}
    # The baselines come from the same records without the sessions.
    with brokers.running(broker) as port:
        fill(broker, port, partitions, count, has_sessions=False)
        idle_mb = brokers.resident_mb(broker)
        brokers.restart(broker)
        restarted_mb = brokers.resident_mb(broker)
    with brokers.running(broker) as port:
        with brokers.cpu(broker, rows, Sessions.CREATE):
            fill(broker, port, partitions, count, has_sessions=True)
        rows[Sessions.BYTES] = (brokers.resident_mb(broker) - idle_mb) * 1e6 / count
        rows[Sessions.START] = brokers.restart(broker)
        rows[Sessions.RESTARTED] = (brokers.resident_mb(broker) - restarted_mb) * 1e6 / count
        check(port, range(0, count, count // CHECKED))
    return {Sessions(row).at(partitions): value for row, value in rows.items()}


def fill(broker: brokers.Broker, port: int, partitions: int, count: int, has_sessions: bool) -> None:
    if isinstance(broker, targets.Mainstem):
        topics.create(broker.kafka_port, "fleet", {}, ((None,),) * partitions)
    publisher = Client(port, "publisher").accepted()
    for first in range(0, count, WAVE):
        publisher.publish((f"fleet/other-{first + number}/state", b"x") for number in range(RECORDS_PER_WAVE))
        if has_sessions:
            create(port, range(first, min(count, first + WAVE)))
    publisher.disconnect()


def create(port: int, numbers: range) -> None:
    clients = [Client(port, f"device-{number:08}", clean=False) for number in numbers]
    for number, client in zip(numbers, clients, strict=True):
        client.socket.sendall(subscribe(f"fleet/device-{number:08}/#", 1))
    for client in clients:
        client.accepted().expect(wire.SUBACK)
        client.socket.sendall(DISCONNECT)
    for client in clients:
        client.wait_closed()


def check(port: int, numbers: range) -> None:
    """These sessions get what is published while they are offline."""
    messages = [(f"fleet/device-{number:08}/command", b"%d" % number) for number in numbers]
    publisher = Client(port, "publisher").accepted()
    publisher.publish(messages)
    publisher.disconnect()
    for number, message in zip(numbers, messages, strict=True):
        client = Client(port, f"device-{number:08}", clean=False).accepted(session_present=True)
        if client.message(QOS_1_PUBLISH) != message:
            raise wire.WireError(f"session {number} got another message")
        client.disconnect()
