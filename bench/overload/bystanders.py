"""The devices that are not part of the load: two that are connected throughout, and a newcomer afterwards."""

import select
import time
from collections import deque
from contextlib import closing

from ..harness import wire
from ..mqtt.client import Client, subscribe
from .node import LIMIT_S, SmallNode

PERIOD_S = 0.02
PINGREQ, PINGRESP = b"\xc0\0", 0xD0
# A node has recovered when it serves a newcomer within this time.
PROMPT_S = 0.25


def listener(node: SmallNode, name: str) -> Client:
    """Returns a device that has subscribed to a topic of its own."""
    client = node.client(name)
    client.exchange([subscribe(f"bystanders/{name}", 0)], wire.SUBACK)
    return client


def message(name: str, number: int) -> bytes:
    return bytes(wire.mqtt_publish(f"bystanders/{name}", b"m" * 64, 1, number % 0xFFFF + 1))


def p99_ms(client: Client, requests: list[bytes], answer: int) -> float:
    """Sends a request every PERIOD_S. The wait for each `answer` counts from when its request was due."""
    began, decoder = time.monotonic(), wire.MqttPackets()
    unsent = deque((began + number * PERIOD_S, request) for number, request in enumerate(requests))
    unanswered: deque[float] = deque()
    waits: list[float] = []
    while unsent or unanswered:
        while unsent and unsent[0][0] <= time.monotonic():
            due, request = unsent.popleft()
            client.socket.sendall(request)
            unanswered.append(due)
        poller = select.poll()
        poller.register(client.socket, select.POLLIN)
        if poller.poll(1000 * (max(0.0, unsent[0][0] - time.monotonic()) if unsent else LIMIT_S)):
            if not (data := client.receive()):
                raise wire.WireError("the node has closed the connection of a bystander")
            waits += [time.monotonic() - unanswered.popleft() for first, _ in decoder.feed(data) if first == answer]
        elif not unsent:
            raise wire.WireError(f"a bystander got no answer for {LIMIT_S:g} s")
    return 1000 * sorted(waits)[len(waits) * 99 // 100]


def recovery_s(node: SmallNode) -> float:
    """Returns the time until a newcomer has connected, subscribed and got its own message within PROMPT_S."""
    began = time.monotonic()
    while (tried := time.monotonic()) < began + LIMIT_S:
        client = listener(node, "newcomer")
        with closing(client.socket):
            client.socket.sendall(message("newcomer", 0))
            if not any(first == wire.PUBLISH for first, _ in client.packets):
                raise wire.WireError("the node has closed the connection of a newcomer")
        if time.monotonic() - tried < PROMPT_S:
            return time.monotonic() - began
    raise wire.WireError(f"the node has not recovered after {LIMIT_S:g} s")
