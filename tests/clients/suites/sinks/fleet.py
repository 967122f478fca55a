"""Twelve devices that publish numbered readings at QoS 1, through one MQTT gateway for each node."""

import json
import time
from collections.abc import Sequence
from typing import Any, NamedTuple, Self

import paho.mqtt.client as paho
from paho.mqtt.enums import CallbackAPIVersion

from harness.broker import Broker
from harness.paho_loop import stop_loop
from harness.wait import until

from ..jvm import LIMIT_S

DEVICES = 12


class Reading(NamedTuple):
    device: str
    sent_ms: int


def now_ms() -> int:
    return time.time_ns() // 1_000_000


class Fleet:
    """A gateway reconnects to its node, and resends what was not acknowledged."""

    def __init__(self, nodes: Sequence[Broker]) -> None:
        # Each reading has a temperature of its own.
        self.readings: dict[float, Reading] = {}
        self.sent = 0
        self.acknowledged: list[int] = []
        self.gateways = [self._connect(number, node) for number, node in enumerate(nodes)]

    def _connect(self, number: int, node: Broker) -> paho.Client:
        # The client id names no device, and looks like a huge number.
        client = paho.Client(CallbackAPIVersion.VERSION2, f"240e6091234{number}")
        client.on_publish = self._on_publish
        client.reconnect_delay_set(1, 1)
        client.connect(node.host, node.mqtt_port)
        client.loop_start()
        return client

    def _on_publish(self, _client: paho.Client, _data: Any, packet_id: int, *_: Any) -> None:
        self.acknowledged.append(packet_id)

    def publish(self, device: int, payload: str, retain: bool = False) -> None:
        gateway = self.gateways[device % len(self.gateways)]
        gateway.publish(f"sensors/pump-{device}/reading", payload, qos=1, retain=retain)
        self.sent += 1

    def publish_without_name(self, payload: str) -> None:
        self.gateways[0].publish("sensors//reading", payload, qos=1)
        self.sent += 1

    def publish_readings(self) -> None:
        """Publishes one reading of each device. Every other temperature is a JSON integer."""
        for device in range(DEVICES):
            number = len(self.readings)
            celsius = number + 0.25 if number % 2 else number
            self.readings[celsius] = Reading(f"pump-{device}", now_ms())
            self.publish(device, json.dumps({"celsius": celsius, "firmware": 7}))

    def flush(self) -> None:
        until(lambda: len(self.acknowledged) == self.sent, "the acknowledgement of every publish", LIMIT_S)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for gateway in self.gateways:
            gateway.disconnect()
            stop_loop(gateway)
