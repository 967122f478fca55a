"""Reading `mqtt.presence` as its users do, and the promise that its records must keep."""

import json
from collections import defaultdict
from typing import Any

from confluent_kafka.admin import AdminClient

from .backups import records
from .tier import Target
from .wait import until

TOPIC = "mqtt.presence"
# The partition count on a single node.
PARTITIONS = 8
LIMIT_S = 90.0

# The values of each client id, in order; None is a tombstone.
History = dict[str, list[Any]]


def history(target: Target) -> History:
    """All of the topic, as confluent-kafka reads it. Fails unless each client's records alternate and `seq` rises."""
    found: History = defaultdict(list)
    admin = AdminClient({**target.librdkafka(), "log_level": 0})
    partitions = admin.list_topics(TOPIC, LIMIT_S).topics[TOPIC].partitions
    for *_, key, value in records(target, TOPIC, len(partitions)):
        found[key.decode()].append(value and json.loads(value))
    for client_id, values in found.items():
        events = [value for value in values if value]
        assert all(one["event"] == ("connected", "disconnected")[at % 2] for at, one in enumerate(events)), events
        assert [one["seq"] for one in events] == sorted({one["seq"] for one in events}), events
        assert {one["clientid"] for one in events} <= {client_id}
    return found


def story(values: list[Any]) -> list[str | None]:
    """`connected` or the reason of each record."""
    return [value and value.get("reason", "connected") for value in values]


def wait_story(target: Target, client_id: str, *expected: str | None) -> list[Any]:
    """Waits for as many records of a client as are expected, compares them, and returns them."""
    found: list[Any] = []

    def has_all() -> bool:
        found[:] = history(target)[client_id]
        return len(found) >= len(expected)

    until(has_all, lambda: f"{expected} of {client_id}: {found}", LIMIT_S)
    assert story(found) == list(expected), found
    return found
