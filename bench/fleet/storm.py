"""The row `fleet-storm`: all devices of `fleet-production` return after an MQTT server is killed."""

import os
import signal
import time
from typing import Any

from ..harness import process
from ..harness.context import alive
from ..harness.setups import Target, Values
from .production import require_sessions
from .readings import wait_for
from .to_kafka import DEVICES

# The servers finish the work of the first connects in this time.
SETTLE_S = 2.0


def load(target: Target) -> Values:
    time.sleep(SETTLE_S)
    return after_fail_over(target) if target.cluster else after_restart(target)


def after_fail_over(target: Target) -> Values:
    """Kills the active controller, so that every round includes an election."""
    victim = target.cluster.nodes[target.cluster.leader()]
    survivors = [node for node in target.nodes if node is not victim]
    began, cpu_before = time.monotonic(), cpu_seconds(survivors)
    victim.stop(signal.SIGKILL)
    return storm(target, survivors, time.monotonic() - began, cpu_before)


def after_restart(target: Target) -> Values:
    """Kills Mosquitto once it has saved its sessions, and starts it again."""
    (mosquitto,) = target.nodes
    os.kill(mosquitto.pid, signal.SIGUSR1)
    wait_for((mosquitto.directory / "data" / "mosquitto.db").exists, "Mosquitto has not saved its sessions")
    os.kill(mosquitto.pid, signal.SIGKILL)
    wait_for(lambda: not alive(mosquitto.pid), "Mosquitto has not ended")
    mosquitto.stop()
    start_ms = mosquitto.start()
    return storm(target, [mosquitto], start_ms / 1000, 0.0)


def storm(target: Target, servers: list[Any], elapsed_s: float, cpu_before: float) -> Values:
    returned: Values = target.devices.storm(servers, [server.tls_port for server in servers])
    cpu_us = (cpu_seconds(servers) - cpu_before) / len(DEVICES) * 1e6
    require_sessions(returned)
    return returned | {"cpu_us": cpu_us, "seconds": elapsed_s + returned["seconds"]}


def cpu_seconds(servers: list[Any]) -> float:
    return float(sum(process.cpu_seconds(server.pid) for server in servers))
