"""How long the lists take with 100,000 MQTT sessions. It asserts no speed, and runs only when it is named:

    scripts/client-tests measure_lists.py -s
"""

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from statistics import median
from typing import Any

import pytest
from playwright.sync_api import expect

from harness.api import Api
from harness.broker import Broker
from harness.packet_client import PacketClient, packet

SESSIONS = 100_000
REPEATS = 5
LAST = f"device-{SESSIONS - 1:06}"
REQUESTS: list[tuple[str, dict[str, str]]] = [
    ("/mqtt/sessions", {}),
    ("/mqtt/sessions", {"prefix": LAST}),
    ("/mqtt/sessions", {"user": "nobody"}),
    ("/mqtt/clients", {}),
    ("/mqtt/subscriptions", {}),
    ("/mqtt/subscriptions", {"topic": f"commands/{LAST}/do"}),
    ("/mqtt/device", {"client_id": LAST}),
    ("/topics", {}),
    ("/groups", {}),
    ("/cluster/usage", {}),
    ("/cluster/health", {}),
]


def leave_session(node: Broker, number: int) -> None:
    name = f"device-{number:06}"
    with closing(PacketClient((node.host, node.ports["mqtt"]), name, clean=False)) as client:
        assert client.subscribe(f"commands/{name}/#") == [1]
        client.send(packet(0xE0))
        while client.read():
            pass


def report(what: str, action: Callable[[], object]) -> None:
    seconds = []
    for _ in range(REPEATS):
        began = time.monotonic()
        action()
        seconds.append(time.monotonic() - began)
    print(f"{median(seconds):6.3f} s median, {max(seconds):6.3f} s at most: {what}")


@pytest.mark.timeout(3600)
def test_lists_with_many_sessions(broker: Broker, visit: Any) -> None:
    api = Api(broker)
    api.post("/topics/create", name="commands")
    with ThreadPoolExecutor(32) as pool:
        list(pool.map(partial(leave_session, broker), range(SESSIONS)))
    api.post("/mqtt/publish", topic=f"commands/{LAST}/do", payload={"text": "open"}, qos=1)
    assert api.get("/mqtt/device", client_id=LAST)["backlog"]["messages"] == 1
    print()
    for path, parameters in REQUESTS:
        report(f"{path} {parameters}", partial(api.get, path, **parameters))
    console = visit(broker)

    def open_devices() -> None:
        console.page.goto("about:blank")
        console.open("/devices")
        expect(console.rows("Devices")).to_have_count(50)

    report("the console's Devices page, from a blank tab", open_devices)
