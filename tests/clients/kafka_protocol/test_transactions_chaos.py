"""Transactions on three nodes while partition leaders, coordinators and clients are killed.

BROKER_SEED repeats a schedule. CHAOS_SECONDS (600) is the duration of the long run.
"""

import os
import random
import time
from collections import Counter

import pytest

from differential.session import Session
from harness.checker import DUPLICATE, LOST, payload
from harness.faults import HOLD_S, Fault, Injector
from harness.transaction_drill import ABORTED, OFFSET, TORN, Transaction, TransactionDrill, judge
from harness.transaction_worker import LIMIT_S, RECORDS
from harness.wait import let_pass, until

pytestmark = pytest.mark.default_timers

GROUP_KEY, TRANSACTION_KEY = 0, 1
# After a fault, so that the next one meets a transaction at any step.
CALM_S = (0.0, 4.0)


class Killer(Injector):
    def coordinator(self, worker, key_type):
        wire = Session(self.cluster.running()[0].ports["kafka"])

        def found():
            return max(wire.call("FindCoordinator v1", key=worker.name, key_type=key_type)["node_id"], 0)

        return until(found, f"a coordinator of {worker.name}", LIMIT_S)

    def kill_transaction_coordinator(self):
        self.kill_node(self.coordinator(self.random.choice(self.drill.workers), TRANSACTION_KEY))

    def kill_group_coordinator(self):
        self.kill_node(self.coordinator(self.random.choice(self.drill.workers), GROUP_KEY))

    def kill_client(self):
        worker = self.random.choice(self.drill.workers)
        worker.kill()
        self.hold()
        worker.start()

    def kill_client_and_its_coordinator(self):
        worker = self.random.choice(self.drill.workers)
        self.cluster.nodes[self.coordinator(worker, TRANSACTION_KEY)].kill()
        worker.kill()
        worker.start()
        self.hold()


KINDS = (
    Killer.kill_leader,
    Killer.kill_transaction_coordinator,
    Killer.kill_group_coordinator,
    Killer.kill_client,
    Killer.kill_client_and_its_coordinator,
)


def chaos(cluster, workers, schedule):
    """`schedule` yields a kind of fault, the seconds before it, and its seconds."""
    seed = int(os.environ.get("BROKER_SEED") or random.SystemRandom().randrange(1 << 32))
    print(f"seed {seed}: repeat with BROKER_SEED={seed}", flush=True)
    chance, counts = random.Random(seed), Counter()
    drill = TransactionDrill(cluster, workers)
    try:
        drill.wait_flowing()
        began = time.monotonic()
        for kind, calm_s, hold_s in schedule(chance):
            let_pass(calm_s, "transactions run between faults")
            kind(Killer(drill, Fault(kind.__name__, hold_s, chance.randrange(1 << 32))))
            cluster.heal()
            drill.wait_flowing()
            counts[kind.__name__] += 1
            print(f"{time.monotonic() - began:4.0f} s: {kind.__name__}, {hold_s:.1f} s; {drill.commits()}", flush=True)
        print(f"seed {seed}: {dict(counts)}; {drill.finish()}", flush=True)
    finally:
        drill.close()


@pytest.mark.long
def test_transactions_survive_the_kill_of_a_leader_a_coordinator_and_a_client(make_cluster, end_cluster):
    cluster = make_cluster("transactions-chaos-short", 3)
    kinds = (Killer.kill_leader, Killer.kill_client_and_its_coordinator)
    chaos(cluster, 1, lambda chance: [(kind, chance.random() / 4, HOLD_S[0]) for kind in kinds])
    end_cluster(cluster)


@pytest.mark.chaos
@pytest.mark.timeout(4 * 3600)
def test_transactions_survive_many_kills(make_cluster, end_cluster):
    def schedule(chance):
        end = time.monotonic() + float(os.environ.get("CHAOS_SECONDS") or 600)
        while time.monotonic() < end:
            for kind in chance.sample(KINDS, len(KINDS)):
                yield kind, chance.uniform(*CALM_S), chance.uniform(*HOLD_S)

    cluster = make_cluster("transactions-chaos", 3)
    chaos(cluster, 2, schedule)
    end_cluster(cluster)


def test_the_judge_finds_each_kind_of_violation():
    def written(number):
        return [(0, payload("w", number * RECORDS + index)) for index in range(RECORDS)]

    def found(first, second, offset=1):
        history = {"w": {0: Transaction("committed", 0), 1: Transaction("begun", 1), 2: Transaction("committing", 1)}}
        return set(judge(history, {"w": offset}, {"first": first, "second": second}).counts)

    good, in_doubt, aborted = written(0), written(0) + written(2), written(0) + written(1)
    assert found(good, good) == found(in_doubt, in_doubt, 2) == set()
    assert found([], []) == {LOST, OFFSET}
    assert found(aborted, aborted) == {ABORTED, OFFSET}
    assert found(in_doubt, good, 2) == found(good, good[1:]) == {TORN}
    assert found(good, good + good[-1:]) == {DUPLICATE}
    assert found(good, good, 2) == {OFFSET}
