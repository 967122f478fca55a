"""What one change of the metadata costs, on a node with little metadata and on one with much."""

import base64
import http.client
import json
import secrets
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

from ..harness import process, targets, wire
from ..harness.context import ClientError, Context, say
from ..harness.results import Section
from ..mqtt.client import Client, subscribe
from ..security.brokers import Node, admin_password

LIMIT_S = 120
CHANGES = 50
CONNECTIONS = 10
# Topics, ACLs, quotas and bans each; a tenth as many routes.
MUCH = 5000
# For the work that follows the answer.
SETTLE_S = 0.3
SEGMENT_BYTES = 16_384

Request = tuple[str, object]


def acl(name: str) -> object:
    return {"principal": f"User:{name}", "permission": "allow", "operation": "read", "resource": "topic", "name": name}


# In an order in which each finds what it needs.
KINDS: dict[str, Callable[[str], Request]] = {
    "create a topic": lambda name: ("topics/create", {"name": name, "partitions": 1}),
    "change a topic's config": lambda name: (
        "topics/alter",
        {"name": name, "set": {"segment.bytes": str(SEGMENT_BYTES)}},
    ),
    "fill and roll a segment": lambda name: (
        "records/produce",
        {"topic": name, "records": [{"value": {"text": "x" * (SEGMENT_BYTES - 200)}}]},
    ),
    "add a partition": lambda name: ("topics/grow", {"name": name, "partitions": 2}),
    "delete a topic": lambda name: ("topics/delete", {"name": name}),
    "add an ACL": lambda name: ("acls/add", {"acls": [acl(name)]}),
    "remove an ACL": lambda name: ("acls/remove", {"acls": [acl(name)]}),
    "set a quota": lambda name: ("quotas/set", {"entity": {"client-id": name}, "quotas": {"producer_byte_rate": 1000}}),
    "add a ban": lambda name: ("bans/add", {"kind": "client", "value": name, "seconds": 3600}),
    "remove a ban": lambda name: ("bans/remove", {"kind": "client", "value": name}),
    "add a route": lambda name: ("mqtt/routes/add", {"filter": f"site/{name}/#", "topic": "routed"}),
    "remove a route": lambda name: ("mqtt/routes/remove", {"filter": f"site/{name}/#"}),
}
SECTION = Section(
    "changes",
    "CPU-ms for one change of the metadata",
    ("Little metadata", "Much metadata"),
    tuple(KINDS),
    "One node of a cluster, with security. Much is 5,000 each of topics, ACLs, quotas and bans, and 500 routes. "
    "Each of those topics has a retained message, and an MQTT subscriber follows all topics.",
)


class Admin:
    """One connection to the admin API."""

    def __init__(self, node: Node) -> None:
        password = (node.home / "admin.password").read_text().strip()
        login = base64.b64encode(f"admin:{password}".encode()).decode()
        self.headers = {"Authorization": f"Basic {login}", "Content-Type": "application/json"}
        self.connection = http.client.HTTPConnection("127.0.0.1", node.admin_port, timeout=LIMIT_S)

    def post(self, path: str, body: object) -> None:
        self.connection.request("POST", f"/api/v1/{path}", json.dumps(body).encode(), self.headers)
        response = self.connection.getresponse()
        answer = response.read()
        if response.status >= http.HTTPStatus.BAD_REQUEST:
            raise ClientError(f"{path}: {response.status} {answer[:200]!r}")

    def repeat(self, kind: str, prefix: str, count: int) -> None:
        for number in range(count):
            self.post(*KINDS[kind](f"{prefix}-{number}"))


def fill(node: Node, admin: Admin, device: Client, count: int) -> None:
    say(f"adding {count} topics, ACLs, quotas and bans")
    admin.post("acls/add", {"acls": [acl(f"base-{number}") for number in range(count)]})
    admin.repeat("add a route", "base", count // 10)
    each = count // CONNECTIONS
    for kind in ("set a quota", "add a ban", "create a topic"):
        with ThreadPoolExecutor(CONNECTIONS) as pool:
            shares = [pool.submit(Admin(node).repeat, kind, f"base{n}", each) for n in range(CONNECTIONS)]
        for share in shares:
            share.result()
    device.publish(((f"base{n}-{m}/state", b"on") for n in range(CONNECTIONS) for m in range(each)), retain=True)
    time.sleep(SETTLE_S)


def cpu_ms(node: Node, admin: Admin, kind: str, prefix: str) -> float:
    before = process.cpu_seconds(node.pid)
    admin.repeat(kind, prefix, CHANGES)
    time.sleep(SETTLE_S)
    return float(process.cpu_seconds(node.pid) - before) / CHANGES * 1000


def measure(context: Context) -> dict[str, dict[str, float]]:
    (port,) = targets.free_ports(1)
    settings = {"cluster.listen": f"127.0.0.1:{port}", "cluster.secret": secrets.token_hex()}
    node: Any = Node(context, "changes", is_secured=True, overrides=settings)
    node.start()
    try:
        admin, (little, much) = Admin(node), SECTION.columns
        device = Client(node.mqtt_port, "device", login=("admin", admin_password(context))).accepted()
        device.exchange([subscribe("+/alarm", 0)], wire.SUBACK)
        values = {little: {kind: cpu_ms(node, admin, kind, "first") for kind in KINDS}}
        fill(node, admin, device, int(MUCH * context.scale))
        return {**values, much: {kind: cpu_ms(node, admin, kind, "second") for kind in KINDS}}
    finally:
        node.stop()
        node.erase()


def run(context: Context, _options: object) -> None:
    context.attempt("changes", SECTION.columns, SECTION.rows, partial(measure, context))
