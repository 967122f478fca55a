"""One fleet on one node: it connects, publishes, and returns after a restart."""

import time
from contextlib import ExitStack
from enum import StrEnum
from typing import Any

from ..fleet import to_kafka
from ..fleet.devices import Devices
from ..harness import process
from ..harness.context import ClientError, Context, say
from ..harness.setups import binary_of
from ..security.access import add_all_users

ACLS = to_kafka.ACL + "pattern read commands/%u\n"
# Each device publishes this often.
PERIOD_S = 2
PUBLISH_S = 6.0


class Row(StrEnum):
    CONNECT = "All connect, log in and subscribe, s"
    CONNECT_CPU = "CPU-µs per first connect"
    ONLINE = "Resident memory with all connected, MB"
    MESSAGE_CPU = "CPU-µs per message"
    LATENCY = "Latency to the Kafka consumer, p99, ms"
    MESSAGE_DISK = "Disk per message, bytes"
    STATE_DISK = "Disk for users and sessions, MB"
    STOP = "Restart: the node stops, s"
    START = "Restart: the node starts, s"
    OFFLINE = "Resident memory before they return, MB"
    RETURN = "Restart: all devices return, s"
    RETURN_CPU = "CPU-µs per returning device"


def segment_bytes(node: Any) -> int:
    return sum(file.stat().st_size for file in node.directory.glob("data/log/partitions/*/*/*.log"))


def resident_mb(node: Any) -> float:
    return float(process.resident_mib(node.pid) * process.MIB / 1e6)


def measure(context: Context, count: int) -> dict[str, float]:
    rows: dict[str, float] = {}
    with ExitStack() as stack:
        node = to_kafka.secured_node(stack, context, binary_of("BROKER_BINARY"), ACLS)
        to_kafka.administer(node, "topic", "create", "commands")
        say(f"adding {count} users")
        logins = add_all_users(node, [f"device-{number}" for number in range(count)])
        devices = stack.enter_context(Devices(context, [node.tls_port], node.kafka_port, logins, is_clean=False))
        connected = devices.connect([node])
        rows[Row.CONNECT], rows[Row.CONNECT_CPU] = connected["seconds"], connected["cpu_us"]
        state_bytes = segment_bytes(node)
        published = devices.publish([node], PUBLISH_S * context.scale, count // PERIOD_S)
        rows[Row.ONLINE] = resident_mb(node)
        rows[Row.MESSAGE_CPU], rows[Row.LATENCY] = published["cpu_us"], published["p99_ms"]
        rows[Row.MESSAGE_DISK] = (segment_bytes(node) - state_bytes) / published["messages"]
        rows[Row.STATE_DISK] = state_bytes / 1e6

        began = time.monotonic()
        if code := node.stop():
            raise ClientError(f"the node stopped with exit code {code}")
        rows[Row.STOP] = time.monotonic() - began
        rows[Row.START] = node.start() / 1000
        rows[Row.OFFLINE] = resident_mb(node)
        returned = devices.connect([node])
        if returned["resumed"] != count:
            raise ClientError(f"{returned['resumed']} of {count} sessions were present after the restart")
        rows[Row.RETURN], rows[Row.RETURN_CPU] = returned["seconds"], returned["cpu_us"]
        # With the warm-up, every device publishes again.
        devices.publish([node], PERIOD_S, count // PERIOD_S)
    return rows
