"""The tables of the links suite."""

from ..harness.results import Section

RATE, ALLOWED, OF_ALLOWED = "messages/s", "the window allows", "rate ÷ allowed"
MEMORY = "added memory, MiB"
BACKLOGS = {"100,000 messages": 100_000, "1,000,000 messages": 1_000_000}

LINK, LINK_NO_FSYNC, BRIDGE, OF_BRIDGE = "link", "link, no fsync", "Mosquitto and a bridge", "link ÷ bridge"
COSTS = {"CPU-µs per message, with Kafka's": "cpu_us", "p50 latency, ms": "p50_ms", "p99 latency, ms": "p99_ms"}

SITES, CENTRE = 1000, "a centre of one node"
SITES_CPU, SITES_LIST = "CPU with idle sites, % of a core", "`link sites`, s"

MOSQUITTO_BRIDGE = "Mosquitto's bridge"
DEVICES, JOBS = "a topic for each device", "a topic for each job"
BACKLOG, LATENESS = "Backlog, s", "Steady load, p95 latency, ms"
DEFAULT_BYTES = "Bytes per message, defaults"
LEAN_BYTES = {
    f"Bytes per message, `{' '.join(options)}`": options
    for options in (("--drop-properties", "all"), ("--protocol", "3.1.1"))
}


def line_row(figure: str, shape: str) -> str:
    return f"{figure}: {shape}"


def line_rows(*figures: str) -> list[str]:
    return [line_row(figure, shape) for figure in figures for shape in (DEVICES, JOBS)]


LINE_ROWS = line_rows(BACKLOG, LATENESS, DEFAULT_BYTES, *LEAN_BYTES)

SECTIONS = (
    Section(
        "line",
        "An MQTT link and Mosquitto's bridge over a long line",
        (LINK, MOSQUITTO_BRIDGE, OF_BRIDGE),
        tuple(LINE_ROWS),
        "Messages of 4 bytes go to a Mosquitto at QoS 1, over a round trip of 300 ms. The backlog has 300 messages, "
        "and the steady load is 20 a second. A job has two messages.",
    ),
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
    Section(
        "sites",
        "A centre with 1,000 sites",
        (CENTRE,),
        (SITES_CPU, SITES_LIST),
        "Each simulated site subscribes to its commands, and sends a report and a ping every 15 s.",
    ),
)

AIMS = {
    **dict.fromkeys(line_rows(BACKLOG, LATENESS), (OF_BRIDGE, "most", 1.0, "")),
    **dict.fromkeys(line_rows(*LEAN_BYTES), (OF_BRIDGE, "most", 1.5, "")),
    **dict.fromkeys(BACKLOGS, (OF_ALLOWED, "least", 0.8, "")),
    next(iter(COSTS)): (OF_BRIDGE, "most", 1.0, ""),
    SITES_CPU: (CENTRE, "most", 5.0, ""),
    SITES_LIST: (CENTRE, "most", 1.0, ""),
}
