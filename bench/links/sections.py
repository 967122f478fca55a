"""The tables of the links suite."""

from ..core.results import Section

RATE, ALLOWED, OF_ALLOWED = "messages/s", "the window allows", "rate ÷ allowed"
MEMORY = "added memory, MiB"
BACKLOGS = {"100,000 messages": 100_000, "1,000,000 messages": 1_000_000}

LINK, LINK_NO_FSYNC, BRIDGE, OF_BRIDGE = "link", "link, no fsync", "Mosquitto and a bridge", "link ÷ bridge"
COSTS = {"CPU-µs per message, with Kafka's": "cpu_us", "p50 latency, ms": "p50_ms", "p99 latency, ms": "p99_ms"}

SECTIONS = (
    Section(
        "drain-mqtt",
        "A backlog through an MQTT link",
        (RATE, ALLOWED, OF_ALLOWED, MEMORY),
        tuple(BACKLOGS),
        "Messages of 200 bytes go to another node over a round trip of 100 ms, with `--max-inflight 2000`.",
    ),
    Section(
        "drain-kafka",
        "A backlog through a Kafka link",
        (RATE, ALLOWED, OF_ALLOWED, MEMORY),
        tuple(BACKLOGS),
        "The same, to one partition. The window is five requests of 512 KiB before compression.",
    ),
    Section(
        "cost",
        "Devices to Apache Kafka",
        (LINK, LINK_NO_FSYNC, BRIDGE, OF_BRIDGE),
        tuple(COSTS),
        "2,000 devices publish 10,000 messages a second at QoS 1, and a consumer reads them from Apache Kafka.",
    ),
)

AIMS = {
    **dict.fromkeys(BACKLOGS, (OF_ALLOWED, "least", 0.8, "")),
    next(iter(COSTS)): (OF_BRIDGE, "most", 1.0, ""),
}
