"""Tiering behind a proxy that fails requests, and behind a slow uplink."""

import itertools
import random
from contextlib import closing

import pytest

from harness import tier
from harness.admin_wire import TOPIC, Wire
from harness.s3_proxy import FAULTS, S3Proxy
from harness.wait import until

MIB = 1 << 20
VALUE_BYTES = 100_000
CATCH_UP_LIMIT_S = 600


def tier_backlog(make_broker, name, proxy, partitions, segment_bytes, records, settings=None):
    """Tiers `records` of each partition, which are all there beforehand. Returns the bytes of their sealed segments."""
    store = tier.S3Store(proxy.target, name)
    settings = {"mainstem.tier.s3.endpoint": proxy.endpoint, **(settings or {})}
    node = make_broker(name, store.settings(settings))
    tier.wait_up(node)
    config = {**tier.TOPIC, "segment.bytes": str(segment_bytes), "remote.storage.enable": "false"}
    tier.create_topic(node, "t", partitions, config)
    written = tier.numbered(records, size=VALUE_BYTES)
    for partition in range(partitions):
        tier.produce(node, "t", written, partition)
    assert Wire(node.bootstrap).alter(TOPIC, "t", "remote.storage.enable", "true").code == 0

    def caught_up():
        rows = tier.status(node, "t")
        return len(rows) == partitions and all(row.tier_end and row.segments == 1 for row in rows)

    until(caught_up, lambda: f"tiering catches up: {tier.status(node, 't')}", CATCH_UP_LIMIT_S, every_s=0.2)
    for partition in range(partitions):
        assert tier.consume(node, "t", records, partition=partition) == written
    assert node.metric("mainstem_tier_damaged_total") == 0
    assert node.metric("mainstem_tier_retries_total") > 0 or not proxy.faults
    tiered = sum(row.tier_bytes for row in tier.status(node, "t"))
    node.stop()
    return tiered


def test_a_pack_is_begun_once_although_each_of_its_steps_fails(make_broker, s3_server):
    faults, seen = itertools.cycle(FAULTS), set()

    def first_attempt(method, target):
        if ".pack" not in target or (method, target) in seen:
            return None
        seen.add((method, target))
        return next(faults)

    with closing(S3Proxy(s3_server, first_attempt)) as proxy:
        tier_backlog(make_broker, "each-step", proxy, 1, 20 * MIB, 220, {"mainstem.tier.s3.checksum": "sha256"})
    # The beginning, two parts, the completion and the read-back.
    assert set(proxy.faults) == set(FAULTS)
    assert len({target.partition("?")[0] for _, target in seen}) == 1


@pytest.mark.long
def test_tiering_catches_up_when_one_request_in_twenty_fails(make_broker, s3_server):
    faults, chance = itertools.cycle(FAULTS), random.Random(1)
    # Each 20 requests have one failure, at a random place.
    fails = itertools.chain.from_iterable(chance.sample([True] + [False] * 19, 20) for _ in itertools.count())
    with closing(S3Proxy(s3_server, lambda *_: next(faults) if next(fails) else None)) as proxy:
        tiered = tier_backlog(make_broker, "failing", proxy, 3, 256 * MIB, 2750)
    assert set(proxy.faults) == set(FAULTS)
    assert 600 * MIB < tiered <= proxy.sent <= 1.2 * tiered


@pytest.mark.long
def test_tiering_catches_up_when_six_packs_share_one_megabit(make_broker, s3_server):
    with closing(S3Proxy(s3_server, bytes_per_second=125_000)) as proxy:
        tiered = tier_backlog(make_broker, "slow", proxy, 6, MIB, 12)
    assert 5 * MIB < tiered <= proxy.sent <= 1.2 * tiered
