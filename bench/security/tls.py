"""What TLS costs per message, per handshake and per idle connection, beside Mosquitto."""

import ssl
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial

from ..harness import process, wire
from ..harness.context import Context
from ..harness.targets import Mosquitto
from .brokers import MessageLoad, Node, init, mosquitto, resident_bytes
from .sections import HANDSHAKE, IDLE_BYTES, MAINSTEM, MAINSTEM_OPENSSL, MAINSTEM_TLS, MESSAGE, MOSQUITTO, MOSQUITTO_TLS

SECTION = "tls"
CONNECTIONS = 5000
HANDSHAKES = 1000
# Opened before the first reading, so that what is allocated once does not count.
WARM_UP_CONNECTIONS = 100


@dataclass
class Target:
    broker: Node | Mosquitto
    # None: the listener without TLS.
    tls_port: int | None

    @property
    def port(self) -> int:
        return int(self.tls_port or self.broker.mqtt_port or 0)


def run(context: Context) -> None:
    node = Node(context, "tls", is_secured=False)
    columns = {MAINSTEM: Target(node, None), MAINSTEM_TLS: Target(node, node.tls_port)}
    columns[MAINSTEM_OPENSSL] = Target(node, node.openssl_port)
    if peer := mosquitto(context):
        columns |= {MOSQUITTO: Target(peer[0], None), MOSQUITTO_TLS: Target(*peer)}
    else:
        rows = [*MESSAGE.values(), HANDSHAKE, IDLE_BYTES]
        context.skip(SECTION, [MOSQUITTO, MOSQUITTO_TLS], rows, "not in BENCH_PEERS")
    for column, target in columns.items():
        context.cell(SECTION, column, [IDLE_BYTES], partial(idle_connections, context, target))
    with ExitStack() as started:
        for target in columns.values():
            if target.broker.pid is None:
                target.broker.start()  # type: ignore[no-untyped-call]
                started.callback(target.broker.stop)
        messages(context, columns)


def client_tls(context: Context) -> ssl.SSLContext:
    """With OpenSSL's own first key exchange, whatever the machine's openssl.cnf prefers."""
    tls = ssl.create_default_context(cafile=init(context) / "ca.pem")
    tls.set_ecdh_curve("X25519")
    return tls


def idle_connections(context: Context, target: Target) -> dict[str, float]:
    """In a process of its own."""
    tls = client_tls(context) if target.tls_port else None
    count = int(CONNECTIONS * context.scale)
    with ExitStack() as opened:
        target.broker.start()  # type: ignore[no-untyped-call]
        opened.callback(target.broker.stop)

        def resident_with(numbers: range) -> float:
            for number in numbers:
                opened.enter_context(wire.mqtt_session(target.port, f"bench-{number}", tls))
            return resident_bytes(target.broker)

        before = resident_with(range(-WARM_UP_CONNECTIONS, 0))
        return {IDLE_BYTES: (resident_with(range(count)) - before) / count}


def handshakes(context: Context, target: Target) -> dict[str, float]:
    """No session is resumed."""
    tls = client_tls(context) if target.tls_port else None
    count = max(1, int(HANDSHAKES * context.scale))
    before = process.cpu_seconds(target.broker.pid)
    for number in range(count):
        wire.mqtt_session(target.port, f"bench-{number}", tls).close()
    return {HANDSHAKE: (process.cpu_seconds(target.broker.pid) - before) * 1e6 / count}


def messages(context: Context, columns: dict[str, Target]) -> None:
    loads = {with_tls: MessageLoad(context, with_tls) for with_tls in (False, True)}

    def cost(target: Target, qos: int) -> dict[str, float]:
        return loads[target.tls_port is not None].cost(target.broker, target.port, qos)

    for target in columns.values():
        context.warm_up(SECTION, partial(cost, target, 1))
    for round_ in range(context.rounds):
        context.begin_round(SECTION, round_)
        for qos, row in MESSAGE.items():
            for column, target in columns.items():
                context.cell(SECTION, column, [row], partial(cost, target, qos))
        for column, target in columns.items():
            context.cell(SECTION, column, [HANDSHAKE], partial(handshakes, context, target))
