"""The tables of the MQTT suite."""

from enum import StrEnum

from ..harness.results import Section

SMALL, LARGE, GROWTH, MOSQUITTO = "Mainstem, N", "Mainstem, 10 N", "10 N ÷ N", "Mosquitto, 10 N"
COLUMNS = (SMALL, LARGE, GROWTH, MOSQUITTO)


class Retained(StrEnum):
    RESIDENT = "resident, MB"
    STORE = "CPU to store them, s"
    START = "restart to the first retained message, s"
    RESTARTED = "resident after the restart, MB"
    DELIVER = "CPU to deliver all to one subscriber, s"
    DELIVERED = "resident after that, MB"


class Sessions(StrEnum):
    BYTES = "bytes per session"
    CREATE = "CPU to create them, s"
    START = "restart to ready, s"
    RESTARTED = "bytes per session after the restart"

    def at(self, partitions: int) -> str:
        return f"{partitions} partition{'s' * (partitions > 1)}: {self}"


PARTITION_COUNTS = (1, 300)
STALLED = {
    (qos, is_common): f"QoS {qos}, {'one topic for all' if is_common else 'a topic each'}: added MB"
    for is_common in (True, False)
    for qos in (0, 1)
}


class Subscriptions(StrEnum):
    SUBSCRIBE = "CPU to subscribe, a packet each, s"
    RESUME = "CPU to disconnect and resume, s"
    UNSUBSCRIBE = "CPU to unsubscribe, s"


SECTIONS = (
    Section(
        "retained",
        "Retained messages",
        COLUMNS,
        tuple(Retained),
        "N is 100,000 topics of 30 bytes, each with 100 bytes at QoS 1.",
    ),
    Section(
        "sessions",
        "Offline sessions",
        COLUMNS,
        tuple(row.at(partitions) for partitions in PARTITION_COUNTS for row in Sessions),
        "N is 10,000 sessions, each with a wildcard subscription. All partitions get records while they are created.",
    ),
    Section(
        "stalled",
        "Subscribers that never read",
        COLUMNS,
        tuple(STALLED.values()),
        "N is 100 subscribers. A topic for all gets 20,000 messages of 1 kB, and each own topic 1,200.",
    ),
    Section(
        "subscriptions",
        "Subscriptions of one client",
        COLUMNS,
        tuple(Subscriptions),
        "N is 10,000 subscriptions of a persistent session.",
    ),
)

# Ten times the work may cost this much more: linear, within the noise of a short run.
LINEAR = 13
AIMS = {
    Retained.RESIDENT: (LARGE, "most", 250, ""),
    Retained.RESTARTED: (LARGE, "most", 250, ""),
    Retained.START: (LARGE, "most", 5, ""),
    **dict.fromkeys(map(Sessions.BYTES.at, PARTITION_COUNTS), (LARGE, "most", 1000, "")),
    **dict.fromkeys(map(Sessions.RESTARTED.at, PARTITION_COUNTS), (LARGE, "most", 1000, "")),
    **dict.fromkeys(STALLED.values(), (LARGE, "most", 50, "")),
    **dict.fromkeys(
        (Retained.STORE, Retained.DELIVER, *map(Sessions.CREATE.at, PARTITION_COUNTS), *Subscriptions),
        (GROWTH, "most", LINEAR, ""),
    ),
}
