"""The tables of docs/reference/benchmarks.md."""

from ..harness.results import Section

MAINSTEM = "Mainstem"
MAINSTEM_OS = "Mainstem, `flush=os`"
MAINSTEM_ALWAYS = "Mainstem, `flush=always`"
KAFKA = "Apache Kafka"
KAFKA_SYNC = "Apache Kafka, `flush.messages=1`"
MOSQUITTO = "Mosquitto"

# Column: the broker's name in the fleet, and the topic's configs.
POLICIES = {
    MAINSTEM_OS: ("mainstem", {"mainstem.flush": "os"}),
    MAINSTEM_ALWAYS: ("mainstem", {"mainstem.flush": "always"}),
    KAFKA: ("kafka", {}),
    KAFKA_SYNC: ("kafka", {"flush.messages": "1"}),
}

SECTIONS = (
    Section(
        "start",
        "Start to ready, ms",
        (MAINSTEM, KAFKA, MOSQUITTO),
        ("first start", "second start"),
        "From the start of the process until every listener serves (Kafka: ApiVersions answered and a "
        "broker listed; MQTT: CONNACK; Mainstem: both, and `/readyz`). First: an empty directory "
        "(Kafka's is formatted before the clock starts). Second: the same directory after a clean stop.",
    ),
    Section(
        "memory",
        "Resident memory, MiB",
        (MAINSTEM, KAFKA, MOSQUITTO),
        (
            "idle",
            "1,000 Kafka connections, idle",
            "1,000 Kafka consumers in a long poll",
            "1,000 MQTT clean sessions",
            "1,000 MQTT clean sessions, one subscription each",
        ),
        "VmRSS, each row from a process of its own. Idle Kafka connections have asked for ApiVersions; "
        "consumers wait in a Fetch of an empty partition. Kafka's heap is that of its own start script "
        "(1 GiB) and grows with use, not with need.",
    ),
    Section(
        "latency",
        "Latency at 1,000 messages/s, ms",
        (MAINSTEM_OS, MAINSTEM_ALWAYS, KAFKA, KAFKA_SYNC, MOSQUITTO),
        tuple(
            f"{path}, {rank}"
            for path in ("MQTT to MQTT", "Kafka to Kafka", "MQTT to Kafka", "Kafka to MQTT")
            for rank in ("p50", "p99")
        ),
        "From before the publisher's send until the subscriber has the message; 128 bytes, MQTT at QoS 1, "
        "Kafka with librdkafka, `acks=all`, `linger.ms=0`. Open loop: a message held up by the one before "
        "counts from when it was due.",
    ),
    Section("build", "The build", (MAINSTEM,), (), "One profile, `release`."),
)


def rows_of(section_name):
    """The rows of a section."""
    return next(section.rows for section in SECTIONS if section.name == section_name)
