"""An application's test, on a node of its own: a reading goes in by MQTT, and comes out by Kafka.

    pip install pytest paho-mqtt confluent-kafka
    pytest test_application.py    # with `mainstem` on the path
"""

import json
import subprocess
from contextlib import closing

import pytest
from confluent_kafka import Consumer
from paho.mqtt import publish


@pytest.fixture
def listeners():
    """Runs an empty node. Add "--setup", "setup.toml" for your topics, routes and schemas."""
    with subprocess.Popen(["mainstem", "serve", "--temporary", "--json"], stdout=subprocess.PIPE) as node:
        try:
            yield json.loads(node.stdout.readline())["listeners"]
        finally:
            node.terminate()


def test_a_reading_reaches_kafka(listeners):
    host, port = listeners["mqtt"].split(":")
    publish.single("sensors/kitchen/temp", "21.5", qos=1, hostname=host, port=int(port))

    settings = {"bootstrap.servers": listeners["kafka"], "group.id": "test", "auto.offset.reset": "earliest"}
    with closing(Consumer(settings)) as consumer:
        consumer.subscribe(["sensors"])
        record = consumer.poll(timeout=60)
    assert (record.key(), record.value()) == (b"kitchen/temp", b"21.5")
