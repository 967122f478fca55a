"""Nodes with the smallest budget of memory forward publishes to each other."""

from contextlib import ExitStack

import pytest

from harness.mqtt_link import device
from harness.records import Message
from harness.wait import until

SETTINGS = {"mainstem.memory.bytes": str(1 << 20), "mainstem.flush": "os"}


@pytest.mark.parametrize("retain", [False, True])
def test_large_publishes_cross_between_all_nodes(make_cluster, end_cluster, retain):
    """A retained publish is answered only after a write to `__mqtt_retained`, which another node may lead."""
    cluster = make_cluster(f"forwarding-memory-{retain}", 3, SETTINGS)
    cluster.create_topic("crossing", 12)
    with ExitStack() as stack:
        clients = [stack.enter_context(device(node)) for node in cluster.brokers() for _ in range(4)]
        handles = [
            client.send(Message(f"crossing/{client.client_id}/{number}", bytes(70_000), 1, retain))
            for number in range(5)
            for client in clients
        ]

        def count_open():
            return sum(not handle.is_published() for handle in handles)

        until(lambda: count_open() == 0, lambda: f"all acknowledgements, of which {count_open()} are missing", 40)
    for node in cluster.brokers():
        node.wait_metric(0, "mainstem_memory_used_bytes", kind="forwarded")
    end_cluster(cluster)
