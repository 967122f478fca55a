#!/usr/bin/env python3
"""Aggregates sensor readings in Kafka transactions; MQTT displays show only committed results.

    python exactly_once.py display [--host 127.0.0.1] [--port 1883] [--count 17518]
    python exactly_once.py aggregate [--bootstrap 127.0.0.1:9092] [--abort-every 3] [--idle 5]

A transaction holds the subtotals of one batch of readings and the consumer's offsets. An aborted batch
is read and written again, so its subtotals are in the log twice, and the display gets them once.
"""

import argparse
import json
from collections import defaultdict
from decimal import Decimal

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaException, Message, Producer
from paho.mqtt.client import Client, MQTTMessage, MQTTv5
from paho.mqtt.enums import CallbackAPIVersion

READINGS_TOPIC = "weather"
RESULTS_TOPIC = "subtotals"
APPLICATION = "weather-subtotals"
BATCH_RECORDS = 2000
TIMEOUT_S = 60


def readings_by_city(messages: list[Message]) -> dict[str, list[Decimal]]:
    """The temperatures among the records, whose keys are <city>/<sensor>/<kind>."""
    cities = defaultdict(list)
    for message in messages:
        if error := message.error():
            raise KafkaException(error)
        city, _sensor, kind = (message.key() or b"").decode().split("/")
        if kind == "temperature":
            cities[city].append(Decimal(json.loads(message.value() or b"")["degrees"]))
    return cities


def rewind(consumer: Consumer) -> None:
    """Goes back to the offsets of the last committed transaction."""
    for partition in consumer.committed(consumer.assignment(), TIMEOUT_S):
        if partition.offset < 0:
            partition.offset = OFFSET_BEGINNING
        consumer.seek(partition)


def aggregate(arguments: argparse.Namespace) -> None:
    """Consumes, transforms and produces until nothing has come for `--idle` seconds."""
    producer = Producer({"bootstrap.servers": arguments.bootstrap, "transactional.id": APPLICATION})
    if READINGS_TOPIC not in producer.list_topics(timeout=TIMEOUT_S).topics:
        raise SystemExit(f"there is no topic {READINGS_TOPIC}: run `sensor_fleet.py publish` first")
    # Fences an earlier run, and aborts the transaction that it left open.
    producer.init_transactions(TIMEOUT_S)
    consumer = Consumer(
        {
            "bootstrap.servers": arguments.bootstrap,
            "group.id": APPLICATION,
            # A run takes over from one that crashed, without waiting for its session to expire.
            "group.instance.id": APPLICATION,
            "auto.offset.reset": "earliest",
            "enable.auto.commit": False,
        }
    )
    consumer.subscribe([READINGS_TOPIC])
    committed = aborted = 0
    while first := consumer.consume(1, arguments.idle):
        messages = first + consumer.consume(BATCH_RECORDS - 1, 0.1)
        producer.begin_transaction()
        for city, degrees in readings_by_city(messages).items():
            subtotal = {"count": len(degrees), "sum": str(sum(degrees))}
            # MQTT subscribers receive it as subtotals/<city>.
            producer.produce(RESULTS_TOPIC, json.dumps(subtotal), key=city)
        offsets = consumer.position(consumer.assignment())
        producer.send_offsets_to_transaction(offsets, consumer.consumer_group_metadata(), TIMEOUT_S)
        if arguments.abort_every and (committed + aborted + 1) % arguments.abort_every == 0:
            # A simulated failure, after the results have reached the log.
            producer.flush(TIMEOUT_S)
            producer.abort_transaction(TIMEOUT_S)
            rewind(consumer)
            aborted += 1
        else:
            producer.commit_transaction(TIMEOUT_S)
            committed += 1
    consumer.close()
    print(json.dumps({"committed": committed, "aborted": aborted}))


def display(arguments: argparse.Namespace) -> None:
    """Adds up the subtotals until they cover `--count` readings."""
    count, total = 0, Decimal(0)

    def on_message(client: Client, _data: object, message: MQTTMessage) -> None:
        nonlocal count, total
        subtotal = json.loads(message.payload)
        count, total = count + subtotal["count"], total + Decimal(subtotal["sum"])
        if count >= arguments.count:
            client.disconnect()

    client = Client(CallbackAPIVersion.VERSION2, client_id="display", protocol=MQTTv5)
    client.on_message = on_message
    client.on_subscribe = lambda *_: print("listening", flush=True)
    client.connect(arguments.host, arguments.port)
    client.subscribe(f"{RESULTS_TOPIC}/+", qos=1)
    client.loop_forever()
    print(json.dumps({"count": count, "sum": str(total)}))


def main() -> None:
    """Runs one of the two commands."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    commands = parser.add_subparsers(required=True)
    application = commands.add_parser("aggregate")
    application.add_argument("--bootstrap", default="127.0.0.1:9092")
    application.add_argument("--abort-every", type=int, default=3, help="transactions; 0 for never")
    application.add_argument("--idle", type=float, default=5, help="seconds")
    application.set_defaults(run=aggregate)
    device = commands.add_parser("display")
    device.add_argument("--host", default="127.0.0.1")
    device.add_argument("--port", type=int, default=1883)
    device.add_argument("--count", type=int, default=17_518, help="readings")
    device.set_defaults(run=display)
    arguments = parser.parse_args()
    arguments.run(arguments)


if __name__ == "__main__":
    main()
