"""What a session needs lasts as long as the session: its messages and its QoS 2 identities."""

from confluent_kafka import Consumer, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource, NewTopic

from harness.packet_client import PUBACK, PUBREC
from harness.socket_device import SocketDevice, publish
from harness.wait import let_pass

WEEK_S = 7 * 24 * 3600


def configs(node, kind, name):
    admin = AdminClient({"bootstrap.servers": node.bootstrap})
    (found,) = admin.describe_configs([ConfigResource(kind, name)]).values()
    return {key: entry.value for key, entry in found.result(30).items()}


def test_a_topic_created_by_mqtt_keeps_a_week(broker, devices):
    assert devices().start().publish("week/a", b"x") == 0
    assert configs(broker, "topic", "week")["retention.ms"] == str(WEEK_S * 1000)


def test_a_topic_with_one_day_keeps_it_and_is_reported_at_start(make_broker):
    node = make_broker("one-day", {"mqtt.created.topic.retention.ms": "86400000"}, True)
    device = SocketDevice(node, "a", then=publish("daily/a", b"x", 1))
    device.accepted().expect(PUBACK)
    device.close()
    del node.settings["mqtt.created.topic.retention.ms"]
    node.restart()
    assert configs(node, "topic", "daily")["retention.ms"] == "86400000"
    lines = node.log_tail(1000).splitlines()
    assert sum("for one day" in line and "daily" in line for line in lines) == 1
    node.stop()


def test_a_qos_2_repeat_is_stored_once_after_producer_expiry_rolls_and_a_crash(make_broker):
    node = make_broker("qos2-identity", {"producer.id.expiration.ms": "1"}, True)
    admin = AdminClient({"bootstrap.servers": node.bootstrap})
    topic = NewTopic("once", 1, config={"segment.bytes": str(1 << 20)})
    admin.create_topics([topic])["once"].result(30)

    def send_without_pubrel():
        device = SocketDevice(node, "meter", clean=False, then=publish("once/a", b"once", 2))
        device.accepted().expect(PUBREC)
        device.close()

    send_without_pubrel()
    filler = SocketDevice(node, "filler").accepted()
    for _ in range(8):
        filler.send(publish("once/b", bytes(500_000), 1))
        filler.expect(PUBACK)
    filler.close()
    node.kill()
    node.start()
    let_pass(0.05, "producer.id.expiration.ms")
    send_without_pubrel()
    consumer = Consumer({"bootstrap.servers": node.bootstrap, "group.id": "ends"})
    assert consumer.get_watermark_offsets(TopicPartition("once", 0), 30) == (0, 9)
    consumer.close()
    node.stop()
