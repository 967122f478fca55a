"""Devices to one Apache Kafka: through a node and its link, or through Mosquitto and a bridge."""

from contextlib import ExitStack
from dataclasses import replace
from functools import partial

from ..fleet import to_kafka
from ..fleet.devices import TOPIC
from ..harness.context import Context
from ..harness.setups import BRIDGED, MAINSTEM, MAINSTEM_DEFAULT, Target, Values, binary_of, is_available, running
from ..kafka.apache import SharedKafka
from . import link
from .sections import BRIDGE, COSTS, LINK, LINK_NO_FSYNC, OF_BRIDGE

ROUND_S = 3.0
# All sides take turns at one Kafka, so a shorter warm-up favours none.
WARM_UP_SHARE = 0.4
COLUMNS = [LINK, LINK_NO_FSYNC, BRIDGE, OF_BRIDGE]


def run(context: Context) -> None:
    if not is_available(BRIDGED):
        context.attempt("cost", COLUMNS, list(COSTS), "BENCH_PEERS lacks Kafka or Mosquitto")
        return
    with ExitStack() as stack:
        shared = SharedKafka(context)
        stack.callback(shared.stop)
        warming = replace(context, scale=context.scale * WARM_UP_SHARE)
        targets = {BRIDGE: to_kafka.bridged(stack, warming, BRIDGED.kind, shared, ROUND_S)}
        kafka = shared.node()
        for column, setup in ((LINK, MAINSTEM_DEFAULT), (LINK_NO_FSYNC, MAINSTEM)):
            (node,) = stack.enter_context(running(context, setup, binary_of("BROKER_BINARY"), ROUND_S)).nodes
            to_kafka.create_topic([node])
            link.add(node, "--url", f"kafka://127.0.0.1:{kafka.kafka_port}", "--out", TOPIC)
            devices = to_kafka.anonymous_devices(stack, context, [node.mqtt_port], kafka.kafka_port)
            targets[column] = Target(context, [node, kafka], None, ROUND_S, devices)
        for round_ in range(context.rounds):
            context.begin_round("cost", round_)
            context.attempt("cost", COLUMNS, list(COSTS), partial(measure, targets, round_))


def measure(targets: dict[str, Target], round_: int) -> dict[str, Values]:
    """Another side goes first in each round."""
    order = list(targets)
    turn = round_ % len(order)
    columns = {}
    for column in order[turn:] + order[:turn]:
        values = to_kafka.measure(targets[column], ROUND_S)
        columns[column] = {row: values[key] for row, key in COSTS.items()}
    return {**columns, OF_BRIDGE: {row: columns[LINK][row] / columns[BRIDGE][row] for row in COSTS}}
