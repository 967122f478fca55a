"""Retained publishes that a client sends together keep their order and their limit, also after a crash."""

from harness.api import Api
from harness.packet_client import PUBACK
from harness.socket_device import SocketDevice, publish

LIMIT = 200
SETTINGS = {"num.partitions": "1", "mqtt.retained.max.messages": str(LIMIT), "mqtt.v3.refusal": "drop"}


def send_together(node, messages):
    """`messages` are topics, payloads and RETAIN flags."""
    device = SocketDevice(node, "gateway").accepted()
    packets = [publish(topic, payload, 1, retain, mid) for mid, (topic, payload, retain) in enumerate(messages, 1)]
    device.send(b"".join(packets))
    for _ in messages:
        device.expect(PUBACK)
    device.close()


def retained(node, root):
    """What a new subscriber gets."""
    reader = SocketDevice(node, "reader").accepted().subscribed(f"{root}/#")
    count = len(Api(node).items("/mqtt/retained", filter=f"{root}/#"))
    found = dict(reader.messages(count))
    reader.close()
    return found


def test_the_last_of_each_topic_is_retained_up_to_the_limit(broker):
    messages = [(f"state/{n % 20}", b"%d" % n, True) for n in range(400)]
    messages[390:390] = [("state/0", b"", True), ("state/1", b"plain", False), ("state/15", b"", True)]
    send_together(broker, messages)
    wanted = {f"state/{n % 20}": b"%d" % n for n in range(381, 400)}
    assert retained(broker, "state") == wanted

    records = Api(broker).records(topic="state")
    stored = [(record["mqtt"]["topic"], record["mqtt"]["retain"]) for record in records]
    assert stored == [(topic, retain) for topic, _, retain in messages]
    # The records of a burst share their timestamp.
    times = [record["timestamp_ms"] for record in records]
    assert max(map(times.count, times)) >= 50

    # A publish beyond the limit loses its flag, and the replacement behind it keeps its own.
    room = LIMIT - len(wanted)
    send_together(broker, [*((f"state/new/{n}", b"new", True) for n in range(room + 30)), ("state/1", b"last", True)])
    broker.kill()
    broker.start()
    wanted |= {f"state/new/{n}": b"new" for n in range(room)} | {"state/1": b"last"}
    assert retained(broker, "state") == wanted
