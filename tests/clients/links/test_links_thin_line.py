"""A link whose one large message needs over a minute on a thin line is not stalled."""

import os
from contextlib import closing

import pytest

from harness.api import Api
from harness.bad_line import BadLine
from harness.kafka_remote import MainstemRemote, Side
from harness.mqtt_link import mosquitto, publish_all, wait_drained
from harness.wait import until

# A large message takes 70 s.
LARGE_BYTES, BYTES_PER_S = 980_000, 14_000


@pytest.mark.long
@pytest.mark.timeout(400)
def test_a_large_message_in_transit_is_progress(broker, tmp_path):
    api, local, stalled = Api(broker), Side(broker.librdkafka()), set()
    # The records that each link has copied at the end. The acknowledgement of `mqtt-in` waits behind its large message.
    goals = {"mqtt-out": 1, "mqtt-in": 2, "kafka-out": 1, "kafka-in": 2}

    def is_done():
        links = api.get("/links")
        stalled.update(link["name"] for link in links if link["state"] == "stalled" or "stalled_seconds" in link)
        return all((link["sent"] or 0) + (link["received"] or 0) >= goals[link["name"]] for link in links)

    with (
        mosquitto(tmp_path) as mqtt,
        BadLine(mqtt.mqtt_port) as line,
        closing(MainstemRemote(tmp_path / "kafka")) as kafka,
    ):
        kafka.start()
        for side in (local, kafka):
            side.create("kafka-out")
            side.create("kafka-in")
        # The first response has only the smaller record, and shows that the large one is left.
        kafka.write("kafka-in", [os.urandom(100_000)])
        kafka.write("kafka-in", [os.urandom(LARGE_BYTES)])
        line.bytes_per_s = kafka.line.bytes_per_s = BYTES_PER_S
        mqtt_url, kafka_url = f"mqtt://{line.address}", f"kafka://{kafka.line.address}"
        for name, options in {
            "mqtt-out": {"url": mqtt_url, "out": ["large"]},
            "mqtt-in": {"url": mqtt_url, "out": ["small"], "in": ["down"]},
            "kafka-out": {"url": kafka_url, "out": ["kafka-out"]},
            "kafka-in": {"url": kafka_url, "in": ["kafka-in"], "from": "earliest"},
        }.items():
            api.post("/links/add", name=name, options=options)
        for name in ("mqtt-out", "mqtt-in", "kafka-out"):
            wait_drained(broker, name)
        publish_all(broker, "large", ["x" * LARGE_BYTES])
        publish_all(mqtt, "down", ["x" * LARGE_BYTES])
        publish_all(broker, "small", ["x"])
        local.write("kafka-out", [os.urandom(LARGE_BYTES)])
        until(is_done, lambda: f"all is copied: {api.get('/links')}", 240, every_s=0.5)
    assert stalled == set()
