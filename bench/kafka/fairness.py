"""The latency of a small client, alone and beside a greedy one."""

from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import partial

from ..footprint import latency
from ..harness import machine, targets
from ..harness.context import ClientError, Context
from . import brokers, neighbours
from .sections import KAFKA, LATENCY, MAINSTEM, MQTT, MQTT_SLOWDOWN, RATIO, SLOWDOWN, Neighbour

SECTION = "fairness"
ROUNDS_MAX = 3
FETCHES = 10_000
# At 1,000 a second. The first 500 are not counted.
MESSAGES, WARM_UP_MESSAGES = 1500, 10_000
# A probe that is held up this long fails. Below that, its delay is the result.
SLACK_S = 45.0

Cells = dict[str, dict[str, float]]


def run(context: Context) -> None:
    context = replace(context, rounds=min(context.rounds, ROUNDS_MAX))
    kafka = brokers.kafka(context)
    if kafka:
        context.warm_up(SECTION, partial(warm_up, context, kafka))
    else:
        rows = [row for pair in LATENCY.values() for row in pair]
        context.skip(SECTION, [KAFKA, RATIO], rows, context.absent("kafka"))
    with brokers.node(context, "os") as node:
        pair: list[targets.Broker] = [node, kafka] if kafka else [node]
        for round_ in range(context.rounds):
            context.begin_round(SECTION, round_)
            order = pair[::-1] if round_ % 2 else pair
            alone: Cells = {}
            for neighbour in Neighbour:
                work = partial(compare, context, order, neighbour, alone)
                context.attempt(SECTION, [MAINSTEM], LATENCY[neighbour], work)


def warm_up(context: Context, kafka: targets.Broker) -> None:
    """Fetches that expire call most of the code of a consumer, thousands of times a second."""
    with brokers.topic(kafka, 1) as topic, neighbours.polling(kafka, FETCHES // 2):
        messages = max(MESSAGES, int(WARM_UP_MESSAGES * context.scale))
        latency.measure(kafka, topic, "", (("kafka", "kafka"), messages), SLACK_S)


def compare(context: Context, order: list[targets.Broker], neighbour: Neighbour, alone: Cells) -> Cells:
    """The first call of a round fills `alone`."""
    cells: Cells = {}
    for broker in order:
        try:
            cells |= probe(context, broker, neighbour)
        except ClientError as error:
            if broker.mqtt_port:
                raise
            # That Kafka starves the probe is a result, and leaves Mainstem's figures valid.
            context.skip(SECTION, [KAFKA, RATIO], LATENCY[neighbour], error, failed=True)
    if KAFKA in cells:
        cells[RATIO] = {row: value / cells[KAFKA][row] for row, value in cells[MAINSTEM].items()}
    if neighbour is Neighbour.NONE:
        alone |= cells
    elif alone:
        rows = list(zip(LATENCY[neighbour], LATENCY[Neighbour.NONE], strict=True))
        for column, slowdown in ((MAINSTEM, SLOWDOWN), (MQTT, MQTT_SLOWDOWN)):
            cells[slowdown] = {row: cells[column][row] / alone[column][base] for row, base in rows}
    return cells


def probe(context: Context, broker: targets.Broker, neighbour: Neighbour) -> Cells:
    protocols = {MAINSTEM: "kafka", MQTT: "mqtt"} if broker.mqtt_port else {KAFKA: "kafka"}
    cells = {}
    with brokers.topic(broker, 1) as topic, beside(broker, neighbour, topic, int(FETCHES * context.scale)):
        for column, protocol in protocols.items():
            quantiles = latency.measure(broker, topic, "", ((protocol, protocol), MESSAGES), SLACK_S)
            cells[column] = dict(zip(LATENCY[neighbour], quantiles.values(), strict=True))
    if neighbour is Neighbour.HUGE:
        machine.wait_for_disk(context.work)
    return cells


def beside(broker: targets.Broker, neighbour: Neighbour, topic: str, fetches: int) -> AbstractContextManager[None]:
    match neighbour:
        case Neighbour.NONE:
            return nullcontext()
        case Neighbour.HUGE:
            return neighbours.huge(broker)
        case Neighbour.COMPRESSED:
            return neighbours.compressed(broker)
        case Neighbour.PARKED:
            return neighbours.parked(broker, topic, fetches)
        case Neighbour.POLLING:
            return neighbours.polling(broker, fetches)
