"""What subscribers hold of the node's memory, and what they get while it is short."""

import contextlib
import select
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from harness.history import Client, create_topic, numbered, produce
from harness.packet_client import connect_packet, field, packet
from harness.wait import let_pass, until

MIB = 1 << 20


@pytest.fixture(scope="module")
def tiny(make_broker):
    """A node with the smallest budget."""
    settings = {"mainstem.memory.bytes": MIB}
    node = make_broker("delivery-tiny", settings)
    yield node
    node.stop()


def anonymous_mib(node):
    lines = Path(f"/proc/{node.process.pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("RssAnon:")) / 1024


def until_returned(node):
    until(lambda: node.metric("mainstem_memory_used_bytes", kind="delivery") == 0, "the share is free again")


@pytest.fixture
def small(make_broker, request):
    """A node with 3 MiB for delivery, which keeps its paused readers."""
    node = make_broker(request.node.name, {"mainstem.memory.bytes": 16 * MIB, "mqtt.write.stall.ms": 600_000})
    yield node
    node.stop()


def never_reading(node, client_id, topic):
    reader = socket.socket()
    reader.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    reader.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1400)
    reader.connect(node.mqtt_addresses()[0])
    reader.sendall(connect_packet(client_id) + packet(0x82, b"\0\1" + field(topic) + b"\0"))
    assert reader.recv(9, socket.MSG_WAITALL)[-1] == 0
    return reader


def expect_a_whole_batch(node, collector):
    """The collector gets a thousand messages before it acknowledges any of them."""
    batch = numbered(0, 1000)
    Client(node).store("readings/a", batch)
    assert [collector.hold()[1] for _ in batch] == batch


def test_bytes_that_wait_for_paused_readers_leave_a_collector_its_window(small):
    publisher, collector = Client(small), Client(small, window=1000)
    assert collector.subscribe("readings/a") == [1]

    with contextlib.ExitStack() as readers:
        for number in range(150):
            readers.enter_context(never_reading(small, f"paused-{number}", f"files/{number}"))
            publisher.store(f"files/{number}", [bytes(30_000)] * 3)
        until(lambda: small.metric("mainstem_memory_used_bytes", kind="delivery") > 2.5 * MIB, "the share is full")

        expect_a_whole_batch(small, collector)


def test_windows_of_paused_readers_leave_a_collector_its_own(small):
    publisher, collector = Client(small), Client(small, window=1000)
    readers = [Client(small, window=1000) for _ in range(20)]
    for reader in readers:
        assert reader.subscribe("news/a") == [1]
    publisher.store("news/a", numbered(0, 1000))
    let_pass(2, "the readers' sockets take what their windows allow")

    assert collector.subscribe("readings/a") == [1]
    publisher.store("readings/a", [b"first"])
    assert collector.payloads(1) == [b"first"]
    expect_a_whole_batch(small, collector)


def test_the_cap_on_stalled_queues_leaves_a_new_collector_its_window(make_broker):
    node = make_broker("delivery-capped", {"mqtt.max.stalled.bytes": 0})
    collector = Client(node, window=1000)
    assert collector.subscribe("readings/a") == [1]

    expect_a_whole_batch(node, collector)
    node.stop()


def test_slow_devices_hold_little_of_an_image(make_broker):
    node = make_broker("delivery-image")
    create_topic(node, "firmware", 1)
    names, chunks = [f"device-{number}" for number in range(40)], numbered(0, 250, 16_000)
    for name in names:
        device = Client(node, name, clean=False)
        assert device.subscribe("firmware/0") == [1]
        device.leave()
    produce(node, "firmware", [(0, chunk, int(time.time() * 1000)) for chunk in chunks])
    node.restart()
    before = anonymous_mib(node)
    devices = [Client(node, name, clean=False, window=2) for name in names]
    for chunk in chunks[:20]:
        assert all(device.payloads(1) == [chunk] for device in devices)
    assert anonymous_mib(node) - before < 60
    node.stop()


@pytest.mark.parametrize("is_retained", [False, True], ids=["live", "retained"])
def test_an_image_that_many_devices_wait_for_is_charged_once(make_broker, is_retained):
    node = make_broker(f"delivery-once-{is_retained}")
    publisher, image = Client(node), bytes(900_000)
    devices = [Client(node) for _ in range(40)]
    assert publisher.publish("image/a", image, retain=is_retained) == 0
    for device in devices:
        device.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 << 10)
        assert device.subscribe("image/a") == [1]
    if not is_retained:
        assert publisher.publish("image/a", image) == 0
    until(lambda: all(select.select([it.socket], [], [], 0)[0] for it in devices), "each device has begun the image")
    until(lambda: MIB / 2 < node.metric("mainstem_memory_used_bytes", kind="delivery") < 4 * MIB, "it counts once")
    assert all(device.payloads(1) == [image] for device in devices)
    until_returned(node)
    node.stop()


@pytest.mark.parametrize("name", ["{}/a", "$replay/1h/{}/a", "$share/g/{}/a"], ids=["plain", "replay", "shared"])
def test_messages_of_any_size_arrive_in_order_within_the_smallest_budget(tiny, name):
    level = f"any{len(name)}"
    sizes = [10, 20_000, 10, 50_000, 3000, 900_000]
    payloads = [str(number).encode().ljust(sizes[number % len(sizes)]) for number in range(30)]
    publisher, client = Client(tiny), Client(tiny, window=3)
    publisher.store(f"{level}/b", [b"creates the topic"])
    assert client.subscribe(name.format(level)) == [1]
    publisher.store(f"{level}/a", payloads)
    assert client.payloads(len(payloads)) == payloads
    client.leave()
    until_returned(tiny)


def test_large_retained_messages_and_resends_arrive_within_the_smallest_budget(tiny):
    publisher, payloads = Client(tiny), numbered(0, 4, 200_000)
    for number, payload in enumerate(payloads):
        assert publisher.publish(f"kept/{number}", payload, retain=True) == 0
    with contextlib.closing(Client(tiny, "keeper", clean=False)) as client:
        assert client.subscribe("kept/#") == [1]
        assert [client.hold()[1] for _ in payloads] == payloads
    client = Client(tiny, "keeper", clean=False)
    assert client.payloads(len(payloads)) == payloads
    client.leave()
    until_returned(tiny)


def test_a_busy_member_gives_up_its_turn_for_a_message_that_another_has_got(tiny):
    publisher, members, device = Client(tiny), [Client(tiny), Client(tiny)], Client(tiny)
    large = bytes(200_000)
    for topic in ("jobs/b", "image/b"):
        publisher.store(topic, [b"creates the topic"])
    for member in members:
        assert member.subscribe("$share/g/jobs/a") == [1]
    assert device.subscribe("image/a") == [1]
    publisher.store("image/a", [b"small"])
    assert device.payloads(1) == [b"small"]
    with ThreadPoolExecutor() as pool:
        jobs = [pool.submit(member.payloads_until, b"end") for member in members]
        try:
            publisher.store("jobs/a", [b"small"] * 8)
            let_pass(0.3, "the members acknowledge and get new credit")
            publisher.store("jobs/a", [large])
            let_pass(0.3, "both members ask for a turn")
            publisher.store("image/a", [large])
            image = pool.submit(device.payloads, 1)

            def has_image():
                publisher.store("jobs/a", [b"small"] * 4)
                return image.done()

            until(has_image, "the device has its message while the members stay busy")
        finally:
            until(lambda: publisher.store("jobs/a", [b"end"]) or all(job.done() for job in jobs), "the members end")
    assert image.result() == [large]
    for client in (*members, device):
        client.leave()
