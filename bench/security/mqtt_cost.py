"""Broker CPU per MQTT message at QoS 0, 1 and 2."""

from ..harness import process
from ..harness.context import ClientError, output

WINDOW = 32
PAYLOAD_BYTES = 128
# A cell ends here even when the messages are not all sent.
SECONDS = 3.0


def load(program, broker, topic, plan, port=None, login=()):
    """One run of `plan` (QoS, messages); a message lost, or twice at QoS 2, is an error."""
    qos, messages = plan
    before = process.cpu_seconds(broker.pid)
    command = [program, port or broker.mqtt_port, f"{topic}/t", qos, messages, WINDOW, PAYLOAD_BYTES, SECONDS, *login]
    done = output(list(map(str, command)), SECONDS)
    used = process.cpu_seconds(broker.pid) - before
    if done["delivered"] != done["sent"] or done["completed"] != done["sent"]:
        raise ClientError(f"QoS {qos}: not every message got through: {done}")
    if done["duplicates"]:
        raise ClientError(f"QoS 2: {done['duplicates']} messages came twice")
    return {
        f"QoS {qos}, CPU-µs per message": used / done["delivered"] * 1e6,
        f"QoS {qos}, messages/s": done["delivered"] / done["seconds"],
    }
