"""Retained publishes that replace a value: from many devices, and from one that sends many at a time."""

from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial

from ..harness import peers, process, wire
from ..harness.context import Context
from ..mqtt import brokers
from ..mqtt.client import QOS_1_PUBLISH, Client, packet_id
from .node import reading, running
from .sections import MAINSTEM, MOSQUITTO, RATIO, Publish

TOPICS, TURNS = 500, 100

# Given a broker's connections, and how often each topic is published.
Load = Callable[[list[Client], int], None]


def run(context: Context) -> None:
    turns = int(TURNS * context.scale)
    with ExitStack() as stack:
        targets: dict[str, brokers.Broker] = {MAINSTEM: stack.enter_context(running(context))}
        if peer := peers.mosquitto(context):
            peer.settings = ("set_tcp_nodelay true",)
            stack.enter_context(brokers.running(peer))
            targets[MOSQUITTO] = peer
        else:
            context.attempt("retained", [MOSQUITTO, RATIO], list(Publish), "BENCH_PEERS has no Mosquitto")

        for round_ in range(context.rounds):
            context.begin_round("retained", round_)
            for row, load in ((Publish.FLEET, from_fleet), (Publish.PIPELINED, pipelined)):
                context.attempt("retained", list(targets), [row], partial(measure, targets, row, load, turns))


def measure(targets: dict[str, brokers.Broker], row: str, load: Load, turns: int) -> dict[str, dict[str, float]]:
    costs = {column: cpu_us(broker, load, turns) for column, broker in targets.items()}
    if MOSQUITTO in costs:
        costs[RATIO] = costs[MAINSTEM] / costs[MOSQUITTO]
    return {column: {row: cost} for column, cost in costs.items()}


def cpu_us(broker: brokers.Broker, load: Load, turns: int) -> float:
    """Per publish, after one turn that creates the topics."""
    port = broker.mqtt_port
    assert port is not None
    with ExitStack() as stack:
        clients = []
        for device in range(TOPICS):
            client = Client(port, f"device-{device}")
            stack.enter_context(closing(client.socket))
            clients.append(client.accepted())
        load(clients, 1)

        before = process.cpu_seconds(broker.pid)
        load(clients, turns)
        return float(process.cpu_seconds(broker.pid) - before) / (TOPICS * turns) * 1e6


def topic_of(device: int) -> str:
    return f"state/device-{device}"


def from_fleet(clients: list[Client], turns: int) -> None:
    for turn in range(turns):
        for device, client in enumerate(clients):
            body = wire.mqtt_string(topic_of(device)) + packet_id(turn) + reading(turn)
            client.socket.sendall(wire.mqtt_packet(QOS_1_PUBLISH | 1, body))
        for client in clients:
            client.expect(wire.PUBACK)


def pipelined(clients: list[Client], turns: int) -> None:
    messages = ((topic_of(device), reading(turn)) for turn in range(turns) for device in range(TOPICS))
    clients[0].publish(messages, retain=True)
