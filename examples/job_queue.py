#!/usr/bin/env python3
"""Cameras publish jobs by MQTT, and the workers of a Kafka share group take them from one partition.

    mainstem group config thumbnails share.auto.offset.reset=earliest
    python job_queue.py publish [--port 1883] [--count 200]
    python job_queue.py work [--bootstrap 127.0.0.1:9092] [--workers 4] [--idle 10]

One job is malformed. Each worker that gets it releases it, until the broker gives it up at the group's delivery limit.
"""

import argparse
import json
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from confluent_kafka import AcknowledgeType, ShareConsumer
from paho.mqtt import publish as mqtt

CAMERAS = 8
POISON = 13


def publish(arguments: argparse.Namespace) -> None:
    for number in range(arguments.count):
        job = "not JSON" if number == POISON else json.dumps({"picture": number})
        mqtt.single(f"jobs/camera-{number % CAMERAS}", job, qos=1, hostname=arguments.host, port=arguments.port)
    print(json.dumps({"published": arguments.count}))


def make_thumbnail(job: bytes) -> int:
    """Stands for slow work. Returns the number of the picture."""
    picture: int = json.loads(job)["picture"]
    time.sleep(0.02)
    return picture


def work(arguments: argparse.Namespace, worker: int) -> dict[str, Any]:
    """Takes jobs until none has come for `--idle` seconds."""
    done, failed = [], []
    config = {
        "bootstrap.servers": arguments.bootstrap,
        "group.id": "thumbnails",
        "share.acknowledgement.mode": "explicit",
        "max.poll.records": 5,
    }
    with ShareConsumer(config) as consumer:
        consumer.subscribe(["jobs"])
        last = time.monotonic()
        while time.monotonic() - last < arguments.idle:
            for message in consumer.poll(0.5):
                try:
                    done.append(make_thumbnail(message.value() or b""))
                    consumer.acknowledge(message, AcknowledgeType.ACCEPT)
                except ValueError:
                    failed.append(message.delivery_count())
                    consumer.acknowledge(message, AcknowledgeType.RELEASE)
                last = time.monotonic()
            for error in filter(None, consumer.commit_sync().values()):
                print(f"worker {worker}: some jobs may be delivered again: {error}")
    return {"worker": worker, "done": len(done), "sum": sum(done), "failed_attempts": failed}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("role", choices=["publish", "work"])
    parser.add_argument("--host", default="127.0.0.1")
    parser.add_argument("--port", type=int, default=1883)
    parser.add_argument("--count", type=int, default=200)
    parser.add_argument("--bootstrap", default="127.0.0.1:9092")
    parser.add_argument("--workers", type=int, default=4)
    parser.add_argument("--idle", type=float, default=10, help="seconds")
    arguments = parser.parse_args()
    if arguments.role == "publish":
        publish(arguments)
        return
    with ThreadPoolExecutor(arguments.workers) as pool:
        for result in pool.map(lambda worker: work(arguments, worker), range(arguments.workers)):
            print(json.dumps(result))


if __name__ == "__main__":
    main()
