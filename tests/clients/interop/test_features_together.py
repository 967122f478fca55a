"""Features that must keep each other's promises."""

import socket
import struct
import time
from contextlib import ExitStack, closing

import pytest
from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition

from harness import share_workers
from harness.api import Api
from harness.backups import records
from harness.device import Device
from harness.packet_client import PacketClient
from harness.wait import let_pass, until


def client(node, client_id, **options):
    return closing(PacketClient(node.mqtt_addresses()[0], client_id, **options))


def first_headers(node, topic, count=1):
    consumer = Consumer({**node.librdkafka(), "group.id": "unused", "enable.auto.commit": False})
    with closing(consumer):
        partitions = consumer.list_topics(topic, 30).topics[topic].partitions
        consumer.assign([TopicPartition(topic, index, OFFSET_BEGINNING) for index in partitions])
        return [dict(message.headers()) for message in consumer.consume(count, 30)]


def test_a_worker_gets_only_the_jobs_that_it_asks_for_from_a_batch_of_publishes(broker):
    jobs = [b"%d" % number for number in range(40)]
    with client(broker, "sender") as sender:
        sender.publish("jobs/1", b"first")
        sender.send(b"".join(sender.publish_packet("jobs/1", job, number=at) for at, job in enumerate(jobs, 1)))
        sender.expect_answers(4, range(1, len(jobs) + 1))
    share_workers.configure(broker, "jobs")
    done = []
    with share_workers.Consumer(broker, "jobs", **{"max.poll.records": 3}) as worker:
        while len(done) <= len(jobs):
            taken = worker.take()
            assert len(taken) <= 3 and worker.finish(taken) == []
            done += [message.value() for message in taken]
    assert done == [b"first", *jobs]


@pytest.mark.long
def test_an_idle_share_group_writes_nothing(make_cluster):
    node = make_cluster("idle-share", 3).nodes[1]

    def written():
        return sum(one["end_offset"] for one in Api(node).items("/topics/partitions", name="__share_group_state"))

    with client(node, "sender") as sender:
        sender.publish("idle/1", b"job")
    share_workers.configure(node, "idle")
    with share_workers.Consumer(node, "idle") as worker:
        worker.accept(1)
        before, end = written(), time.monotonic() + 25
        while time.monotonic() < end:
            assert worker.poll() == []
        assert written() == before


@pytest.mark.parametrize(
    ("form", "numbers"), [("binary", (b"\0\0\x0e\x10", b"\1")), ("text", (b"03600", b"1"))], ids=["binary", "text"]
)
def test_opaque_headers_are_text_and_numbers_follow_the_config(make_broker, form, numbers):
    node = make_broker(f"headers-{form}", {"mqtt.header.format": form, "mqtt.presence.enable": "true"})
    device = Device(node, "device").start()
    device.subscribe("meter/#")
    device.publish("meter/1", b"21.5", qos=2, expiry=3600, payload_format=1)
    (message,) = device.expect(1)
    assert message.payload_format == 1 and 3500 < message.expiry <= 3600
    device.stop()
    (headers,) = first_headers(node, "meter")
    assert (headers["mqtt.expiry"], headers["mqtt.payload-format"]) == numbers
    assert len(bytes.fromhex(headers["mqtt.qos2"].decode())) == 28
    assert first_headers(node, "mqtt.presence")[0]["mqtt.presence"].decode("ascii").isprintable()
    node.stop()


def test_four_digits_of_an_expiry_are_decimal_only_from_a_producer(make_broker):
    node, digits = make_broker("expiry-digits"), int.from_bytes(b"3600")
    device = Device(node, "device").start()
    device.subscribe("lock/#")
    device.publish("lock/1", b"own", expiry=digits)
    assert digits - 100 < device.expect(1)[0].expiry <= digits
    producer = Producer(node.librdkafka())
    for value in (b"3600", b"03600", (3600).to_bytes(4)):
        producer.produce("lock", b"open", b"1", headers={"mqtt.expiry": value})
    assert producer.flush(30) == 0
    assert [3500 < message.expiry <= 3600 for message in device.expect(3)] == [True] * 3
    device.stop()
    node.stop()


# A long period lets a few quiet clients keep the pacer in its passes, as a fleet does.
@pytest.mark.parametrize("settings", [{"mqtt.linger.ms": 50}, {}], ids=["passes", "light"])
def test_a_will_precedes_the_birth_message_of_the_same_program_under_a_new_id(make_broker, settings):
    node, count = make_broker(f"reborn-{len(settings)}", settings), 30
    with ExitStack() as stack:
        old = [stack.enter_context(client(node, f"old-{n}", will=(f"status/{n}", b"offline"))) for n in range(count)]
        old[0].publish("status/created", b"")
        for _ in range(3):
            let_pass(0.15, "the clients count as quiet")
            for one in old:
                one.send(b"\xc0\0")
        for number, one in enumerate(old):
            one.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            one.close()
            new = stack.enter_context(client(node, f"new-{number}"))
            new.publish(f"status/{number}", b"online", qos=0, retain=True)
        until(lambda: Api(node).items("/topics/partitions", name="status")[0]["end_offset"] > 2 * count, "all wills")
        last = {key: value for *_, key, value in records(node, "status")[1:]}
        assert [key for key, value in last.items() if value != b"online"] == []
    node.stop()


def test_presence_is_bounded_in_bytes(make_broker):
    limits = {"mqtt.presence.max.bytes": 3000, "mqtt.sessions.partitions": 1}
    node = make_broker("bounded-presence", {"mqtt.presence.enable": "true", **limits})
    with client(node, "x" * 1025, level=5) as long_id:
        assert long_id.reason == 0x85
    ids = [f"{number}".ljust(1024, "x") for number in range(5)]
    with client(node, "online"):
        for client_id in ids:
            with client(node, client_id) as short_lived:
                assert short_lived.reason == 0

        def known():
            last = {key.decode(): value for *_, key, value in records(node, "mqtt.presence")}
            return {client_id for client_id, value in last.items() if value is not None}

        until(lambda: known() == {"online", *ids[3:]}, "the oldest get tombstones", 30)
    node.stop()
