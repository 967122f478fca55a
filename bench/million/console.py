"""The requests of the console's pages, each with a check of the answer."""

import time
from collections.abc import Sequence
from itertools import islice, zip_longest
from typing import Any

from ..harness.context import ClientError
from . import seed
from .nodes import items, read, wait_until

# The rows of one page of the console.
ROWS = 50


def first_page_ms(node: Any, path: str, key: str, expected: Sequence[str], **parameters: object) -> float:
    """Joins short pages as the console does, until its page is full."""
    began = time.monotonic()
    found = [item[key] for item in islice(items(node, path, ROWS, **parameters), ROWS)]
    if found != list(expected):
        raise ClientError(f"{path} {parameters} lists {len(found)} items from {found[:2]}, not from {expected[:2]}")
    return (time.monotonic() - began) * 1000


def slowest_devices_ms(node: Any, size: int, online: range) -> float:
    """The first page of all, online and waiting devices, and a search for the last device."""
    pages: list[tuple[range, dict[str, object]]] = [
        (range(size), {}),
        (online, {"online": "true"}),
        (seed.queued_devices(size), {"online": "false", "waiting": "true"}),
        (range(size - 1, size), {"prefix": seed.client_id(size - 1)}),
    ]
    return max(
        first_page_ms(node, "/mqtt/devices", "client_id", [seed.client_id(one) for one in devices[:ROWS]], **selection)
        for devices, selection in pages
    )


def slowest_retained_ms(node: Any, size: int) -> float:
    """The first page of the list, and of the tree's two levels."""
    first = [seed.state_topic(device) for device in range(ROWS)]
    last = seed.state_topic(size - 1)
    return max(
        first_page_ms(node, "/mqtt/retained/tree", "topic", ["state"], values="true"),
        first_page_ms(node, "/mqtt/retained/tree", "topic", first, parent="state", values="true"),
        first_page_ms(node, "/mqtt/retained", "topic", first, filter="#", values="true"),
        first_page_ms(node, "/mqtt/retained", "topic", [last], filter=last, values="true"),
    )


def wait_for_totals(node: Any, size: int, online: int) -> None:
    """Waits until the fleet's totals are exact, which takes one background count at each node."""
    queued = len(seed.queued_devices(size))

    def are_exact() -> bool:
        fleet = read(node, "/mqtt/fleet")
        waiting = fleet["waiting"] or {}
        counted = [waiting.get(key) for key in ("devices", "messages", "complete")]
        return [fleet["online"], fleet["offline"], *counted] == [online, size - online, queued, queued, True]

    wait_until("exact totals of the fleet", are_exact)


def check_all_subscriptions(node: Any, size: int) -> None:
    found = ((item["client_id"], item["filter"], item["qos"]) for item in items(node, "/mqtt/subscriptions"))
    expected = ((seed.client_id(device), seed.command_topic(device), 1) for device in range(size))
    for subscription, imported in zip_longest(found, expected):
        if subscription != imported:
            raise ClientError(f"expected the subscription {imported}, found {subscription}")
