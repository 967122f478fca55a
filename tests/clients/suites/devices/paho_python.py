"""The driver of Paho for Python. __init__.py describes the arguments."""

import json
import sys
import time
from urllib.parse import urlsplit

from paho.mqtt.client import Client, MQTTMessage
from paho.mqtt.enums import CallbackAPIVersion

SLEEP_S = 0.2


def report(**event: object) -> None:
    print(json.dumps(event), flush=True)


def handle(_client: Client, _userdata: object, command: MQTTMessage) -> None:
    number, milliseconds, _padding = command.payload.split()
    time.sleep(int(milliseconds) / 1000)
    report(handled=int(number))


def connect(client: Client, url: str) -> None:
    parts = urlsplit(url)
    assert parts.hostname and parts.port
    if parts.scheme != "tcp":
        client.transport = "websockets"
    if parts.scheme == "wss":
        client.tls_set()

    client.connect(parts.hostname, parts.port)


def receive(url: str, client_id: str, is_clean: bool) -> None:
    def subscribe(*_: object) -> None:
        client.subscribe(f"commands/{client_id}", qos=1)

    client = Client(CallbackAPIVersion.VERSION2, client_id, clean_session=is_clean)
    client.on_connect = subscribe
    client.on_subscribe = lambda *_: report(subscribed=True)
    client.on_disconnect = lambda _client, _userdata, _flags, reason, _properties: print(reason, file=sys.stderr)
    client.on_message = handle

    connect(client, url)
    client.loop_forever()


def wake(url: str, client_id: str, number: int) -> None:
    client = Client(CallbackAPIVersion.VERSION2, client_id)
    connect(client, url)
    client.loop_start()

    client.subscribe(f"commands/{client_id}", qos=1)
    client.publish(f"readings/{client_id}", number, qos=number % 3).wait_for_publish()

    client.disconnect()
    client.loop_stop()


def main(action: str, url: str, client_id: str, argument: str) -> None:
    if action == "receive":
        receive(url, client_id, is_clean=argument == "clean")
    else:
        for number in range(int(argument)):
            wake(url, client_id, number)
            time.sleep(SLEEP_S)


if __name__ == "__main__":
    main(*sys.argv[1:])
