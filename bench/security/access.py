"""What many users and ACLs cost: per message, per login and in memory."""

import base64
import http.client
import json
import subprocess
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from ..harness import wire
from ..harness.context import ClientError, Context, compiled, output, say
from .brokers import MessageLoad, Node, resident_bytes
from .sections import FURTHER_USER_BYTES, LOGINS, MESSAGE, OFF, ON, RATIO, USER_BYTES

SECTION = "access"
USERS = 100_000
ACLS = 10_000
LOGINS_PER_ROUND = 20_000
ADMIN_CONNECTIONS = 8
LIMIT_S = 60.0

Login = tuple[str, str]


def run(context: Context) -> None:
    nodes = {OFF: Node(context, "off", is_secured=False), ON: Node(context, "on", is_secured=True)}
    try:
        logins = populate(context, nodes[ON])
        nodes[OFF].start()
        measure(context, nodes, logins)
    finally:
        for node in nodes.values():
            node.stop()


def populate(context: Context, node: Node) -> list[Login]:
    """Adds the users and the ACLs, and measures the users' memory on the way."""
    names = [f"device-{number}" for number in range(int(USERS * context.scale))]
    half = len(names) // 2
    logins: list[Login] = []
    resident = []
    node.start()
    for part in ([], names[:half], names[half:]):
        say(f"adding {len(part)} users")
        logins += add_all_users(node, part)
        node.stop()
        node.start()
        resident.append(resident_bytes(node))
    with_none, with_half, with_all = resident
    memory = {USER_BYTES: (with_all - with_none) / len(names), FURTHER_USER_BYTES: (with_all - with_half) / half}
    context.results.add(SECTION, ON, memory)
    import_acls(node, names[: int(ACLS * context.scale)], context.work / "acls")
    return logins


def add_all_users(node: Node, names: list[str]) -> list[Login]:
    """Over several connections at once. The logins are in the order of `names`."""
    shares = [names[first::ADMIN_CONNECTIONS] for first in range(ADMIN_CONNECTIONS)]
    with ThreadPoolExecutor(ADMIN_CONNECTIONS) as pool:
        passwords = dict(login for share in pool.map(partial(add_users, node), shares) for login in share)
    return [(name, passwords[name]) for name in names]


def add_users(node: Node, names: list[str]) -> list[Login]:
    password = (node.home / "admin.password").read_text().strip()
    headers = {
        "Authorization": "Basic " + base64.b64encode(f"admin:{password}".encode()).decode(),
        "Content-Type": "application/json",
    }
    connection = http.client.HTTPConnection("127.0.0.1", node.admin_port, timeout=LIMIT_S)
    logins = []
    for name in names:
        connection.request("POST", "/api/v1/users/add", json.dumps({"name": name}).encode(), headers)
        response = connection.getresponse()
        body = response.read()
        if response.status >= 300:
            raise ClientError(f"failed to add user {name}: {body!r}")
        logins.append((name, json.loads(body)["password"]))
    connection.close()
    return logins


def import_acls(node: Node, names: list[str], file: Path) -> None:
    """One rule for each name, and for everybody an Allow, which the load uses, and a Deny."""
    lines = ["pattern readwrite sensors/%u/#", "pattern deny sensors/%u/keys/#"]
    lines += [f"user {name}\ntopic read commands/{name}/#" for name in names]
    file.write_text("\n".join(lines) + "\n")
    login = ["--login", "admin", "--login-password-file", str(node.home / "admin.password")]
    command = [node.binary, "acl", "import", "--mosquitto", str(file), "--admin", f"127.0.0.1:{node.admin_port}"]
    subprocess.run([*command, *login], check=True, capture_output=True, timeout=LIMIT_S)


def measure(context: Context, nodes: dict[str, Node], logins: list[Login]) -> None:
    load = MessageLoad(context)
    program = compiled(Path(__file__).parent / "clients" / "mqtt_logins.c", context.work)
    count = int(LOGINS_PER_ROUND * context.scale)

    def compare(qos: int, order: list[str]) -> dict[str, dict[str, float]]:
        costs = {column: load.cost(nodes[column], nodes[column].mqtt_port or 0, qos, logins[0]) for column in order}
        row = MESSAGE[qos]
        return {**costs, RATIO: {row: costs[ON][row] / costs[OFF][row]}}

    def log_in(node: Node, first: int) -> dict[str, float]:
        chosen = (logins[number % len(logins)] for number in range(first, first + count))
        packets = context.work / "connects"
        packets.write_bytes(b"".join(wire.mqtt_connect(user, user, password) for user, password in chosen))
        done = output([program, str(node.mqtt_port), packets], LIMIT_S)
        return {LOGINS: done["logins"] / done["seconds"]}

    context.warm_up(SECTION, partial(compare, 1, [OFF, ON]))
    for round_ in range(context.rounds):
        context.begin_round(SECTION, round_)
        order = [OFF, ON] if round_ % 2 else [ON, OFF]
        for qos, row in MESSAGE.items():
            context.attempt(SECTION, [OFF, ON, RATIO], [row], partial(compare, qos, order))
        for column in order:
            context.cell(SECTION, column, [LOGINS], partial(log_in, nodes[column], round_ * count))
