"""Members of shared subscriptions that stop reading for longer than 30 s, at any node of a cluster."""

import contextlib
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness.history import Client, numbered
from harness.wait import let_pass

# With this many groups, some have their coordinator at another node than their member.
GROUPS = 6


@pytest.mark.long
def test_a_blocked_member_is_closed_only_if_another_member_waits(make_cluster):
    first, second, _ = make_cluster("pauses", 3).brokers()
    payloads = numbered(0, 20, 200_000)
    with contextlib.ExitStack() as stack:

        def member(node, group):
            client = stack.enter_context(contextlib.closing(Client(node)))
            assert client.subscribe(f"$share/{group}/plant/#") == [1]
            return client

        alone = [member(first, f"alone-{number}") for number in range(GROUPS)]
        for number in range(GROUPS):
            member(first, f"pair-{number}")
            # Neither of these two reads, so neither waits for the other.
            member(first, f"blocked-{number}")
            member([first, second][number % 2], f"blocked-{number}")
        # Half of the waiting members are at the node of the blocked one.
        waiting = [member([first, second][number % 2], f"pair-{number}") for number in range(GROUPS)]

        def receive(client):
            return [client.message().payload for _ in payloads]

        with ThreadPoolExecutor(GROUPS) as pool, contextlib.closing(Client(first)) as service:
            received = pool.map(receive, waiting)
            service.store("plant/line-1", payloads)
            for messages in received:
                assert sorted(messages) == sorted(payloads)

        let_pass(5, "the members that nobody waits for have been blocked for over 30 s too")
        assert first.metric("mainstem_mqtt_disconnects_total", reason="write_stall") == GROUPS
        for client in alone:
            assert receive(client) == payloads
