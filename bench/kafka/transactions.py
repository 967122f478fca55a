"""Transactions per second, against a warm Kafka."""

import json
import subprocess
import time
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from ..harness import process, targets
from ..harness.context import ClientError, Context, compiled, say
from . import brokers
from .sections import ALWAYS, CLIENT_SHARE, KAFKA, LOADS, MAINSTEM, RATIO, TRANSACTION_CPU, TRANSACTIONS, Load

SECTION = "transactions"
PARTITIONS = 4
RUN_S = 1.0
WARM_UP_RUN_S = 2.5
WARM_UP_MIN_S, WARM_UP_MAX_S = 90.0, 135.0
# Kafka is warm when this many passes over all loads have not lowered its best CPU cost by 3%.
STEADY_PASSES, STEADY_SHARE = 3, 0.97


@dataclass
class Run:
    transactions: int
    seconds: float
    client_cpu_seconds: float
    retries: int
    broker_cpu_seconds: float

    def rows(self, load: Load) -> dict[str, float]:
        return {
            TRANSACTIONS[load]: self.transactions / self.seconds,
            TRANSACTION_CPU[load]: self.broker_cpu_seconds / self.transactions * 1e6,
            CLIENT_SHARE: self.client_cpu_seconds / (self.client_cpu_seconds + self.broker_cpu_seconds),
        }


def run(context: Context) -> None:
    program = compiled(Path(__file__).parent / "clients" / "transactions.c", context.work)
    kafka = brokers.kafka(context)
    if kafka:
        context.warm_up(SECTION, partial(warm_up, context, program, kafka))
    else:
        context.skip(SECTION, [KAFKA, RATIO], list(TRANSACTIONS.values()), context.absent("kafka"))
    with brokers.node(context, "os") as cached, brokers.node(context, "always") as synced:
        columns = {MAINSTEM: cached, **({KAFKA: kafka} if kafka else {}), ALWAYS: synced}
        for node in (cached, synced):
            context.warm_up(SECTION, partial(commit, program, node, LOADS[-1], RUN_S * context.scale))
        for round_ in range(context.rounds):
            context.begin_round(SECTION, round_)
            order = dict(reversed(columns.items())) if round_ % 2 else columns
            for load in LOADS:
                work = partial(compare, program, order, load, RUN_S * context.scale)
                context.attempt(SECTION, list(order), [TRANSACTIONS[load]], work)


def compare(program: Path, order: dict[str, targets.Broker], load: Load, seconds: float) -> dict[str, dict[str, float]]:
    cells = {column: commit(program, broker, load, seconds).rows(load) for column, broker in order.items()}
    if KAFKA in cells:
        rows = (TRANSACTIONS[load], TRANSACTION_CPU[load])
        cells[RATIO] = {row: cells[MAINSTEM][row] / cells[KAFKA][row] for row in rows}
    return cells


def warm_up(context: Context, program: Path, kafka: targets.Broker) -> None:
    """Until the JIT compiler, whose work is part of Kafka's CPU time, has nothing left to gain."""
    began = time.monotonic()
    costs: list[float] = []
    is_steady = False
    while not is_steady and time.monotonic() - began < WARM_UP_MAX_S * context.scale:
        # Many producers call the hot methods most often, and so get most of the time.
        shares = {load: 1.0 if load.producers > 1 else 0.2 for load in LOADS}
        runs = [commit(program, kafka, load, WARM_UP_RUN_S * share * context.scale) for load, share in shares.items()]
        costs.append(sum(run.broker_cpu_seconds for run in runs) / sum(run.transactions for run in runs) * 1e6)
        say(f"Kafka warms up: {costs[-1]:.0f} CPU-µs per transaction")
        earlier, last = costs[:-STEADY_PASSES], costs[-STEADY_PASSES:]
        is_due = time.monotonic() - began > WARM_UP_MIN_S * context.scale
        is_steady = is_due and bool(earlier) and min(last) > STEADY_SHARE * min(earlier)
    context.results.facts["Kafka's warm-up"] = (
        f"{time.monotonic() - began:.0f} s, {'steady' if is_steady else 'NOT steady'}; "
        f"CPU-µs per transaction: {', '.join(f'{cost:.0f}' for cost in costs)}"
    )


def commit(program: Path, broker: targets.Broker, load: Load, seconds: float) -> Run:
    """One run on a topic of its own. The reader's work is not counted."""
    with brokers.topic(broker, PARTITIONS) as topic:
        arguments = [program, broker.kafka_port, topic, PARTITIONS, load.producers, load.version, seconds]
        pipe = subprocess.PIPE
        with subprocess.Popen(list(map(str, arguments)), stdout=pipe, stderr=pipe, text=True) as client:
            assert client.stdout is not None and client.stderr is not None
            # The client limits each of its own waits.
            lines = [(line, process.cpu_seconds(broker.pid)) for line in client.stdout]
            errors = client.stderr.read()
    if client.returncode:
        raise ClientError(errors.strip() or f"exit code {client.returncode}")
    (_, started), (_, stopped), (report, _) = lines
    return Run(**json.loads(report), broker_cpu_seconds=stopped - started)
