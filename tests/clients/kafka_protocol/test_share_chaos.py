"""Devices publish to one partition whose segments roll, while a share group's workers and every node are killed."""

import pytest

from harness.backups import records
from harness.checker import parse
from harness.load import MqttLoad
from harness.share_workers import SHORT, Pool, configure, lag
from harness.wait import until

pytestmark = pytest.mark.default_timers

NAME = "jobs"
STATE_TOPIC = "__share_group_state"
SETTINGS = SHORT | {"share.coordinator.state.topic.num.partitions": "1", "group.share.record.lock.duration.ms": "15000"}
WORKERS = ["java"] + ["librdkafka"] * 7
POISON_EVERY, DELIVERY_LIMIT = 50, 5
# The devices stay this far ahead of the workers, at most.
BACKLOG_MAX = 300
# Accepted records between two faults.
PROGRESS = 200
LIMIT_S = 120.0


class Devices(MqttLoad):
    def __init__(self, cluster, name, is_ahead):
        self.is_ahead = is_ahead
        super().__init__(cluster, NAME, 1, name)

    def step(self):
        return not self.is_ahead() and super().step()


def accepted(pool):
    """Offset -> when its first accept was confirmed."""
    latest_first = sorted(pool.events("confirmed"), key=lambda delivery: -delivery.at)
    return {delivery.offset: delivery.at for delivery in latest_first if delivery.offset % POISON_EVERY}


def wait_progress(pool):
    wanted = len(accepted(pool)) + PROGRESS
    until(lambda: len(accepted(pool)) >= wanted, f"{PROGRESS} more accepted records", LIMIT_S, every_s=0.1)


def inject_faults(cluster, pool, workers):
    roles = {
        "leader": lambda: cluster.topic(NAME)[0].leader,
        "group coordinator": lambda: cluster.coordinator(NAME),
        "state coordinator": lambda: cluster.topic(STATE_TOPIC)[0].leader,
    }
    for turn, (client, worker) in enumerate(zip(WORKERS, workers, strict=True)):
        until(lambda worker=worker: pool.events("received") and worker in pool.busy, "the worker works", LIMIT_S)
        worker.kill()
        pool.add(client)
        wait_progress(pool)
        if turn < 2 * len(roles):
            role, find = list(roles.items())[turn % len(roles)]
            node = cluster.nodes[find()]
            print(f"killing the {role}, node {node.number}")
            node.kill()
            wait_progress(pool)
            node.start()
            cluster.wait_whole(NAME)
    for node in cluster.brokers():
        node.kill()
    cluster.heal()
    wait_progress(pool)


def check(pool, stored):
    confirmed, received = accepted(pool), pool.events("received")
    returned = [delivery for delivery in received if delivery.at > confirmed.get(delivery.offset, delivery.at)]
    assert not returned, "records returned after a confirmed accept"
    attempts = {delivery.offset: delivery.attempt for delivery in sorted(received)}
    assert sorted(attempts) == stored, "the workers did not get exactly the records of the log"
    assert max(attempts.values()) == DELIVERY_LIMIT
    # A fault can take the answer to an accept with it, or the last delivery of a record.
    finished = {delivery.offset for delivery in pool.events("finished")}
    assert not set(stored) - finished, "records of killed workers were not delivered again"
    early = {offset: n for offset, n in attempts.items() if offset % POISON_EVERY == 0 and n < DELIVERY_LIMIT - 1}
    assert not early, "records were given up before their delivery limit"
    print(f"{len(stored)} records, {len(received)} deliveries, {len(confirmed)} confirmed accepts")


@pytest.mark.long
@pytest.mark.timeout(900)
def test_every_record_is_accepted_or_exhausted_and_none_returns(make_cluster, end_cluster):
    cluster = make_cluster("share-chaos", 3, SETTINGS)
    configure(cluster, NAME)
    cluster.create_topic(NAME, 1, config={"segment.bytes": "65536", "min.insync.replicas": "2"})
    with Pool(cluster.bootstrap, NAME, cluster.directory, POISON_EVERY, work_ms=150) as pool:
        workers = [pool.add(client) for client in WORKERS]
        loads = []

        def is_ahead():
            return sum(load.sent_count for load in loads) > len(pool.reported["received"]) + BACKLOG_MAX

        loads += [Devices(cluster, f"device{number}", is_ahead) for number in range(2)]
        try:
            for load in loads:
                load.start()
            inject_faults(cluster, pool, workers)
            for load in loads:
                load.pause()
        finally:
            for load in loads:
                load.stopping.set()
                load.close()
        until(lambda: lag(cluster.brokers(), NAME) == 0, "the group has no lag", LIMIT_S, every_s=0.2)
        log = records(cluster, NAME)
        published = {(load.name, number) for load in loads for number in load.acked}
        assert published <= {parse(value.decode()) for *_, value in log}
        assert sum(len(value) for *_, value in log) > 10 * 65536, "too few segments have rolled"
        check(pool, [offset for _, offset, *_ in log])
    end_cluster(cluster)
