"""Links of a node with the smallest budget of memory, beside links whose remote is dead."""

import socket
from contextlib import ExitStack

import pytest

from harness import tier
from harness.kafka_link import linked
from harness.kafka_remote import Side
from harness.mqtt_link import publish_all, stored
from harness.wait import until

SETTINGS = {"mainstem.memory.bytes": str(1 << 20), "mainstem.flush": "os"}
SHARE_BYTES = (1 << 20) // 16


@pytest.fixture(scope="module")
def remote(make_broker):
    return make_broker("links-memory-remote", {"mainstem.flush": "os"})


def used(node):
    return node.metric("mainstem_memory_used_bytes", kind="link")


@pytest.fixture(scope="module", autouse=True)
def dead_links(broker):
    local = Side(broker.librdkafka())
    local.create("stuck")
    local.write("stuck", tier.numbered(2000))
    with ExitStack() as stack:
        # The port is taken, and nothing listens on it.
        dead = stack.enter_context(socket.socket())
        dead.bind(("127.0.0.1", 0))
        url = f"kafka://127.0.0.1:{dead.getsockname()[1]}"
        options = "--url", url, "--out", "stuck", "--from", "earliest", "--no-check"
        for number in range(3):
            stack.enter_context(linked(broker, f"dead-{number}", *options))
        until(lambda: used(broker) > SHARE_BYTES // 2, "the dead links have read ahead")
        yield
        assert used(broker) <= SHARE_BYTES * 3 // 2
    until(lambda: used(broker) == 0, "the return of all memory")


def test_a_kafka_link_copies_everything_in_order(broker, remote):
    here, there = Side(broker.librdkafka()), Side(remote.librdkafka())
    values = [*tier.numbered(300), bytes(500_000), *tier.numbered(300, 300)]
    for side in (here, there):
        side.create("up")
        side.create("down")
    here.write("up", values)
    there.write("down", values)
    options = "--url", f"kafka://{remote.bootstrap}", "--out", "up", "--in", "down", "--from", "earliest"
    with linked(broker, "kafka", *options) as link:
        link.wait("all are copied", lambda shown: shown["sent"] == shown["received"] == len(values))
    assert there.values("up") == here.values("down") == values


def test_an_mqtt_link_copies_everything_in_order(broker, remote):
    payloads = [f"{number:01000}" for number in range(300)]
    payloads[150] = "large" * 8000
    options = "--url", f"mqtt://{remote.host}:{remote.mqtt_port}", "--out", "readings/#", "--in", "commands/#"
    with linked(broker, "mqtt", *options) as link:
        link.wait_state("connected")
        publish_all(broker, "readings/a", payloads)
        publish_all(remote, "commands/a", payloads)
        link.wait("all are copied", lambda shown: shown["sent"] == shown["received"] == len(payloads))
    assert stored(remote, "readings") == stored(broker, "commands") == payloads
