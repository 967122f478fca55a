"""QoS 2 with persistent sessions on three nodes, while nodes are killed and connections are cut.

BROKER_SEED repeats a schedule. CHAOS_SECONDS (600) is the duration of the long run.
"""

import os
import random
import time
from collections import Counter

import pytest

from harness.faults import HOLD_S, Fault, Injector
from harness.qos2_drill import Qos2Drill
from harness.wait import let_pass

pytestmark = pytest.mark.default_timers

# A node is the leader of some partitions and the owner of some sessions.
KINDS = (Injector.kill_leader, Injector.kill_follower, Injector.kill_two, Injector.kill_all)
WEIGHTS = (4, 4, 1, 1)
CALM_S = (1.0, 6.0)


def chaos(cluster, schedule):
    """`schedule` yields a kind of fault, the seconds before it, and its seconds."""
    seed = int(os.environ.get("BROKER_SEED") or random.SystemRandom().randrange(1 << 32))
    print(f"seed {seed}: repeat with BROKER_SEED={seed}", flush=True)
    chance, counts = random.Random(seed), Counter()
    drill = Qos2Drill(cluster, chance.randrange(1 << 32))
    try:
        began = time.monotonic()
        for kind, calm_s, hold_s in schedule(chance):
            let_pass(calm_s, "messages flow between faults")
            if counts.total() == 1:
                drill.add_replay()
            kind(Injector(drill, Fault(kind.__name__, hold_s, chance.randrange(1 << 32))))
            cluster.heal()
            drill.wait_flowing()
            counts[kind.__name__] += 1
            took = time.monotonic() - began
            print(f"{took:4.0f} s: {kind.__name__}, {hold_s:.1f} s; {drill.acknowledged()} messages", flush=True)
        print(f"seed {seed}: {dict(counts)}; {drill.finish()}", flush=True)
    finally:
        drill.close()


@pytest.mark.long
def test_qos_2_is_exact_across_kills_and_cut_connections(make_cluster, end_cluster):
    cluster = make_cluster("qos2-chaos-short", 3)
    chaos(cluster, lambda chance: [(kind, 1.0, HOLD_S[0]) for kind in (Injector.kill_leader, Injector.kill_all)])
    end_cluster(cluster)


@pytest.mark.chaos
@pytest.mark.timeout(4 * 3600)
def test_qos_2_is_exact_across_many_faults(make_cluster, end_cluster):
    def schedule(chance):
        end = time.monotonic() + float(os.environ.get("CHAOS_SECONDS") or 600)
        while time.monotonic() < end:
            yield chance.choices(KINDS, WEIGHTS)[0], chance.uniform(*CALM_S), chance.uniform(*HOLD_S)

    cluster = make_cluster("qos2-chaos", 3)
    chaos(cluster, schedule)
    end_cluster(cluster)
