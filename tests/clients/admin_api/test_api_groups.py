"""Consumer groups in the admin API, beside real consumers of both protocols."""

import time
from contextlib import ExitStack, closing
from unittest.mock import ANY

import pytest
from confluent_kafka import Consumer

from harness import history, tier
from harness.api import Api, commit, committed
from harness.wait import until

SETTINGS = {"group.consumer.heartbeat.interval.ms": "200", "group.consumer.min.heartbeat.interval.ms": "200"}
LIMIT_S = 30.0
ENDS = [10, 5, 0]
# The lag time differs between two requests.
AGEING = {"lag_time": ANY}
START_MS = int(time.time() * 1000) - 60_000


@pytest.fixture(scope="module")
def api(broker):
    """With the topic `jobs`, whose partitions end at ENDS. Offset N has the time START_MS + 10 N."""
    tier.create_topic(broker, "jobs", 3, {})
    records = [(index, b"job", START_MS + 10 * offset) for index, end in enumerate(ENDS) for offset in range(end)]
    history.produce(broker, "jobs", records)
    return Api(broker)


def offsets(api, group, *keys):
    return [tuple(one[key] for key in keys) for one in api.items("/groups/offsets", id=group, limit=2)]


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_members_and_lag_are_those_of_the_consumers(broker, api, protocol):
    group = f"live-{protocol}"
    settings = {**broker.librdkafka(), "group.id": group, "group.protocol": protocol, "enable.auto.commit": False}
    settings |= {"heartbeat.interval.ms": 200} if protocol == "classic" else {}
    commit(broker, group, "jobs", {0: 4})
    with ExitStack() as stack:
        consumers = {name: stack.enter_context(closing(Consumer({**settings, "client.id": name}))) for name in "ab"}
        for consumer in consumers.values():
            consumer.subscribe(["jobs"])

        def is_balanced():
            for consumer in consumers.values():
                consumer.poll(0.02)
            shares = sorted(len(consumer.assignment()) for consumer in consumers.values())
            return shares == [1, 2] and api.get("/groups/show", id=group)["state"] == "Stable"

        until(is_balanced, "two members with partitions", LIMIT_S)
        shown = api.get("/groups/show", id=group) | AGEING
        kind = {"group_type": protocol, "protocol_type": "consumer", "uncommitted_partitions": 2}
        kind |= {"last_commit_ms": ANY, "lost": 0, **AGEING}
        assert shown == {"id": group, "node": 1, "state": "Stable", "members": 2, "lag": 6, **kind}
        assert api.items("/groups", search=group) == [shown]
        owned = {name: sorted(one.partition for one in it.assignment()) for name, it in consumers.items()}
        members = api.items("/groups/members", id=group, limit=1)
        assert {one["client_id"]: (one["member_id"], one["assignment"]) for one in members} == {
            name: (consumer.memberid(), {"jobs": owned[name]}) for name, consumer in consumers.items()
        }
        assert len(members) == 2 and all("127.0.0.1" in one["host"] for one in members)
        owners = {index: consumers[name].memberid() for name, indexes in owned.items() for index in indexes}
        assert offsets(api, group, "committed", "end_offset", "lag", "member_id") == [
            (4, 10, 6, owners[0]),
            (None, 5, None, owners[1]),
            (None, 0, None, owners[2]),
        ]
        for dry_run in (True, False):
            assert api.post_status("/groups/reset", id=group, to="earliest", dry_run=dry_run) == 409
    until(lambda: api.get("/groups/show", id=group)["state"] == "Empty", "the members have left", LIMIT_S)
    moved = api.post("/groups/reset", id=group, to="earliest")["offsets"]
    assert [one["previous"] for one in moved] == [4, None, None]
    assert committed(broker, group, "jobs", 3) == [0, 0, 0]


def test_lag_is_summed_and_never_negative(broker, api):
    commit(broker, "ahead", "jobs", {0: 3, 1: 99, 2: 0})
    assert offsets(api, "ahead", "partition", "lag", "member_id") == [(0, 7, None), (1, 0, None), (2, 0, None)]
    shown = api.get("/groups/show", id="ahead")
    assert (shown["lag"], shown["members"], shown["state"], shown["protocol_type"]) == (7, 0, "Empty", "")


@pytest.mark.parametrize(
    ("to", "expected"),
    [
        ("earliest", [0, 0, 0]),
        ("latest", ENDS),
        ({"offset": 7}, [7, 5, 0]),
        ({"time_ms": START_MS + 25}, [3, 3, 0]),
        ({"time_ms": START_MS + 80}, [8, 5, 0]),
    ],
    ids=["earliest", "latest", "offset", "time", "time-beyond"],
)
def test_a_consumer_resumes_where_a_reset_has_put_it(request, broker, api, to, expected):
    group = request.node.name
    commit(broker, group, "jobs", {0: 1})
    planned = api.post("/groups/reset", id=group, topic="jobs", to=to, dry_run=True)
    assert [(one["previous"], one["offset"]) for one in planned["offsets"]] == list(
        zip([1, None, None], expected, strict=True)
    )
    assert committed(broker, group, "jobs", 3) == [1, None, None]
    assert api.post("/groups/reset", id=group, topic="jobs", to=to) == planned | {"dry_run": False}
    assert committed(broker, group, "jobs", 3) == expected


def test_a_reset_of_one_partition_creates_its_group_and_a_dry_run_does_not(broker, api):
    api.post("/groups/reset", id="new", topic="jobs", partition=1, to="latest", dry_run=True)
    for part in ("show", "members", "offsets"):
        assert api.get_status(f"/groups/{part}", id="new") == 404
    api.post("/groups/reset", id="new", topic="jobs", partition=1, to="latest")
    assert committed(broker, "new", "jobs", 3) == [None, 5, None]


def test_a_previewed_reset_may_be_repeated_but_replaces_no_later_commit(broker, api):
    reset = {"id": "previewed", "topic": "jobs", "to": "latest"}
    previewed = api.post("/groups/reset", **reset, dry_run=True)["offsets"]
    for _ in range(2):
        api.post("/groups/reset", **reset, previewed=previewed)
    commit(broker, "previewed", "jobs", {0: 2})
    assert api.post_status("/groups/reset", **reset, previewed=previewed) == 409
    assert api.post_status("/groups/reset", **reset, previewed=[]) == 400
    assert committed(broker, "previewed", "jobs", 3) == [2, 5, 0]


def test_bad_resets_are_rejected(api):
    api.post("/groups/reset", id="known", topic="jobs", to="latest")
    for status, change in [
        (404, {"topic": None}),
        (404, {"topic": "absent"}),
        (404, {"partition": 3}),
        (400, {"id": "known", "topic": None, "partition": 0}),
        (400, {"id": ""}),
        (400, {"to": "middle"}),
        (400, {"to": {"offset": 1, "time_ms": 1}}),
    ]:
        assert api.post_status("/groups/reset", **{"id": "no", "topic": "jobs", "to": "latest", **change}) == status
    assert api.get_status("/groups/show", id="no") == 404


def test_groups_with_any_id_are_listed_in_order(api):
    names = sorted(f"any {text}" for text in ("<b>", "a&b=c", "ü/#", "\x1b[2J\n", "x" * 20_000, "1", "2"))
    for name in names:
        api.post("/groups/reset", id=name, topic="jobs", to="earliest")
    listed = api.items("/groups", search="any ", limit=2)
    assert [(one["id"], one["lag"]) for one in listed] == [(name, 15) for name in names]
    assert [api.post("/groups/show", id=name) | AGEING for name in names] == listed


def test_offsets_of_a_deleted_topic_do_not_hide_the_lag(broker, api):
    api.post("/topics/create", name="gone")
    commit(broker, "survivor", "gone", {0: 0})
    commit(broker, "survivor", "jobs", {0: 8})
    api.post("/topics/delete", name="gone")
    until(lambda: offsets(api, "survivor", "topic") == [("jobs",)], "the offsets of the topic are gone")
    assert api.get("/groups/show", id="survivor")["lag"] == 2
