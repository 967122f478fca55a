"""Share partitions and sessions, request by request: changes of the log, waits, limits, and several gateways."""

from contextlib import ExitStack

import pytest

from differential.batches import Record, batch
from differential.cases.shapes import named, position, quota, records
from differential.cases.share_member import ACCEPT, RELEASE, ack
from harness import operations, tier
from harness.gateways import Gateways
from harness.kafka_connection import KafkaConnection, errors, values
from harness.share_workers import LIMIT_S, configure, lag
from harness.wait import until

SETTINGS = {"share.coordinator.state.topic.num.partitions": "1", "log.cleaner.backoff.ms": "100"}
INVALID_REQUEST, UNKNOWN_TOPIC_ID, SESSION_LIMIT_REACHED = 42, 100, 133
SESSIONS = "mainstem_share_group_sessions"
# Longer than a connection waits for a response: a test fails if the broker lets this time pass.
FOREVER_MS = 60_000


class Member(KafkaConnection):
    """A session of the group `name` in the topic `name`."""

    def __init__(self, node, name, member="m", partitions=(0,)):
        super().__init__(node.ports["kafka"], client_id=member, host=node.host)
        self.identity, self.epoch, self.partitions = {"group_id": name, "member_id": member}, 0, partitions
        self.topic = until(lambda: self.topic_id(name), "the topic is known", LIMIT_S)

    def topic_id(self, name):
        response = self.call("Metadata v12", topics=named(name), allow_auto_topic_creation=False)
        return not errors(response) and response["topics"][0]["topic_id"]

    def ask(self, acks=None, **fields):
        """Sends a fetch, with acknowledgements by partition."""
        acks = acks or {}
        partitions = [{"partition_index": n, "acknowledgement_batches": acks.get(n, [])} for n in self.partitions]
        fields = {"max_wait_ms": FOREVER_MS, "max_records": 500, **self.identity, **fields}
        topics = [{"topic_id": self.topic, "partitions": partitions}]
        self.send("ShareFetch v2", share_session_epoch=self.epoch, topics=topics, **fields)
        self.epoch += 1

    def acquired(self):
        """The partition, the offset and the delivery count of each record in the next response."""
        response = self.receive()
        assert not errors(response) and not any(values(response, "acknowledge_error_code")), response
        return [
            (partition["partition_index"], offset, run["delivery_count"])
            for topic in response["responses"]
            for partition in topic["partitions"]
            for run in partition["acquired_records"]
            for offset in range(run["first_offset"], run["last_offset"] + 1)
        ]

    def fetch(self, acks=None, **fields):
        self.ask(acks, **fields)
        return self.acquired()


def write(node, name, *all_records, partition=0):
    def is_written():
        return not errors(operations.call(node, "Produce v9", **records(name, batch(*all_records), partition)))

    until(is_written, "the batch is written", LIMIT_S)


def queue(broker, name, config=None):
    configure(broker, name)
    tier.create_topic(broker, name, config=config or {})


def test_a_recreated_topic_is_read_from_its_own_start(broker):
    queue(broker, "again")
    write(broker, "again", Record(), Record())
    with Member(broker, "again") as member:
        assert member.fetch() == [(0, 0, 1), (0, 1, 1)]
        member.ask({0: [ack(0, 0, ACCEPT)]})
        until(lambda: lag([broker], "again") == 1, "the accept is stored", LIMIT_S)
        assert not errors(operations.call(broker, "DeleteTopics v5", topic_names=["again"], timeout_ms=30_000))
        assert errors(member.receive()) == {UNKNOWN_TOPIC_ID}
        tier.create_topic(broker, "again", config={})
        write(broker, "again", Record())
        forgotten = [{"topic_id": member.topic, "partitions": [0]}]
        member.topic = member.topic_id("again")
        assert member.fetch(forgotten_topics_data=forgotten) == [(0, 0, 1)]


@pytest.mark.parametrize("creation", ["heartbeat", "reset"])
def test_a_new_group_inherits_nothing_from_a_fetch_without_a_group(broker, creation):
    name = f"stray-{creation}"
    queue(broker, name)
    write(broker, name, Record(), Record())
    with Member(broker, name, "stray") as stray:
        assert stray.fetch() == [(0, 0, 1), (0, 1, 1)]
        assert stray.fetch({0: [ack(0, 1, ACCEPT)]}, max_wait_ms=0) == []
        what, fields = {
            "heartbeat": ("ShareGroupHeartbeat v1", {"member_id": "m", "subscribed_topic_names": [name]}),
            "reset": ("AlterShareGroupOffsets v0", {}),
        }[creation]
        until(lambda: not errors(operations.call(broker, what, group_id=name, **fields)), "the group", LIMIT_S)
        with Member(broker, name) as member:
            assert until(lambda: member.fetch(max_wait_ms=100), "records", LIMIT_S) == [(0, 0, 1), (0, 1, 1)]


def test_an_added_partition_is_read_from_its_beginning(broker):
    tier.create_topic(broker, "grown", config={})
    write(broker, "grown", Record())
    with Member(broker, "grown") as member:
        until(lambda: member.fetch(max_wait_ms=50) == [] and lag([broker], "grown") == 0, "the state", LIMIT_S)
        operations.ask(broker, "topic", "alter", "grown", "-p", "2")
        write(broker, "grown", Record(), partition=1)
        member.partitions = (0, 1)
        assert member.fetch(max_wait_ms=10_000) == [(1, 0, 1)]


def test_a_clean_stop_exhausts_no_record(make_broker):
    node = make_broker("share-stopped", SETTINGS)
    configure(node, "held", {"share.delivery.count.limit": "2"})
    tier.create_topic(node, "held", config={})
    write(node, "held", Record())
    with Member(node, "held") as member:
        assert member.fetch() == [(0, 0, 1)]
        assert member.fetch({0: [ack(0, 0, RELEASE)]}) == [(0, 0, 2)]
        node.restart()
    with Member(node, "held") as member:
        assert member.fetch(max_wait_ms=10_000) == [(0, 0, 2)]
    node.stop()


@pytest.mark.long
def test_a_session_that_outlasts_its_membership_notices_a_reset(broker):
    queue(broker, "idle")
    write(broker, "idle", Record())
    until(lambda: not errors(operations.call(broker, "AlterShareGroupOffsets v0", group_id="idle")), "a group", LIMIT_S)
    with Member(broker, "idle") as member:
        assert member.fetch() == [(0, 0, 1)]
        assert member.fetch({0: [ack(0, 0, ACCEPT)]}, max_wait_ms=0) == []
        operations.ask(broker, "group", "reset", "idle", "--to", "earliest")
        assert until(lambda: member.fetch(max_wait_ms=500), "the record again", LIMIT_S) == [(0, 0, 1)]


def test_released_records_that_compaction_has_removed_are_passed(broker):
    queue(broker, "holes", {"cleanup.policy": "compact", "segment.bytes": "16384", "min.cleanable.dirty.ratio": "0.01"})
    write(broker, "holes", Record(b"replaced"))
    write(broker, "holes", Record(b"kept"))
    with Member(broker, "holes") as member:
        assert member.fetch() == [(0, 0, 1), (0, 1, 1)]
        assert member.fetch({0: [ack(0, 1, RELEASE)]}, max_records=0, max_wait_ms=0) == []
        write(broker, "holes", Record(b"replaced"))

        def is_compacted():
            write(broker, "holes", Record(b"filler", b"x" * 9000))
            (found,) = values(operations.call(broker, "Fetch v12", **position("holes")), "records")
            return found.count(b"replaced") == 1 and found.find(b"kept") in range(found.find(b"replaced"))

        until(is_compacted, "the first record is removed", LIMIT_S, 0.1)
        assert member.fetch(max_records=2, share_acquire_mode=1) == [(0, 1, 2), (0, 2, 1)]


def test_a_fetch_that_waits_for_more_bytes_does_not_hold_up_another(broker):
    queue(broker, "waits")
    write(broker, "waits", Record())
    with Member(broker, "waits", "modest") as modest, Member(broker, "waits", "greedy") as greedy:
        assert modest.fetch() == [(0, 0, 1)]
        sessions = broker.metric(SESSIONS)
        greedy.ask(min_bytes=100_000)
        until(lambda: broker.metric(SESSIONS) > sessions, "the first fetch waits", LIMIT_S)
        modest.ask({0: [ack(0, 0, ACCEPT)]})
        until(lambda: lag([broker], "waits") == 0, "the second fetch waits", LIMIT_S)
        write(broker, "waits", Record())
        assert modest.acquired() == [(0, 1, 1)]
        write(broker, "waits", Record(value=b"x" * 200_000))
        assert greedy.acquired() == [(0, 2, 1)]


def test_a_connection_and_a_request_are_limited(broker):
    def opening(member, **fields):
        return connection.call("ShareFetch v2", group_id="limits", member_id=member, max_wait_ms=0, **fields)

    queue(broker, "limits")
    with Member(broker, "limits") as connection:
        forgotten = [{"topic_id": connection.topic, "partitions": list(range(20_001))}]
        assert errors(opening("m", forgotten_topics_data=forgotten)) == {INVALID_REQUEST}
        assert [opening(f"m{n}")["error_code"] for n in range(17)] == [0] * 16 + [SESSION_LIMIT_REACHED]
    with Member(broker, "limits") as connection:
        assert not errors(opening("another"))


def test_records_count_towards_the_quota_and_a_new_connection_does_not_escape_it(broker):
    queue(broker, "metered")
    for _ in range(2):
        write(broker, "metered", Record(value=b"x" * 200_000))
    entries = [quota({"client-id": "slow"}, consumer_byte_rate=1000)]
    assert not errors(operations.call(broker, "AlterClientQuotas v1", entries=entries))
    with Member(broker, "metered", "slow") as member, KafkaConnection(broker.ports["kafka"], client_id="slow") as again:
        member.ask()
        response = member.receive()
        assert list(values(response, "last_offset")) == [0] and response["throttle_time_ms"] > 100_000
        topics = [{"topic_id": member.topic, "partitions": [{"partition_index": 0}]}]
        response = again.call("ShareFetch v2", group_id="metered", member_id="new", max_records=500, topics=topics)
        assert not list(values(response, "last_offset")) and response["throttle_time_ms"] > 0


@pytest.mark.long
def test_gateways_relay_one_member_to_several_leaders(make_cluster, end_cluster):
    cluster = make_cluster("share-gateways", 3, SETTINGS)
    configure(cluster, "spread")
    leaders = [cluster.nodes[number] for number in (1, 2, 3, 1)]
    operations.create(leaders[0], "spread", *([leader.number] for leader in leaders))
    with Gateways(cluster) as gateways, ExitStack() as stack:
        near, far = gateways.add(), gateways.add()
        first = stack.enter_context(Member(near, "spread", partitions=(0, 1, 2)))
        second = stack.enter_context(Member(far, "spread", partitions=(3,)))
        # A record at any leader ends the wait.
        held = {}
        for partition, member in ((2, first), (3, second), (0, first), (1, first)):
            member.ask()
            write(leaders[partition], "spread", Record(), partition=partition)
            assert member.acquired() == [(partition, 0, 1)]
            held[partition] = [ack(0, 0, ACCEPT)]
        for partition in range(3):
            write(leaders[partition], "spread", *[Record()] * 4, partition=partition)
        # The limit holds for all leaders together, and they take turns.
        taken = [first.fetch(acks, max_records=2, share_acquire_mode=1) for acks in (held, None, None)]
        assert sorted(taken) == [[(partition, 1, 1), (partition, 2, 1)] for partition in range(3)]
        first.socket.close()
        until(lambda: sum(node.metric(SESSIONS) for node in cluster.brokers()) == 1, "its sessions end", LIMIT_S)
        assert second.fetch(held, max_wait_ms=0) == []
        third = stack.enter_context(Member(far, "spread", "other", (1,)))
        assert third.fetch() == [(1, 1, 2), (1, 2, 2), (1, 3, 1), (1, 4, 1)]
    end_cluster(cluster)
