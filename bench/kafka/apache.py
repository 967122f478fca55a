"""The Apache Kafka broker that all rows with a single one share, so that it starts and warms up once."""

from typing import Any

from ..harness import targets
from ..harness.context import Context
from ..harness.setups import KAFKA, directory, single_node
from ..security.brokers import admin_password, init

WARM_UP_S = 100.0
# For another load on a warm broker, which has compiled most of the load's code already.
FURTHER_WARM_UP_S = 28.0


class SharedKafka:
    """Starts with its first use. It has a plain listener, and one with TLS and SASL."""

    def __init__(self, context: Context) -> None:
        self.context = context
        self.tls_port: int = targets.free_ports(1)[0]
        self.running: Any = None
        self.warm_loads: set[str] = set()

    def node(self) -> Any:
        if self.running is None:
            node = single_node(self.context, KAFKA, "", directory(self.context))
            node.port, controller_port = targets.free_ports(2)
            node.settings += listeners(self.context, node.port, self.tls_port, controller_port)
            node.settings += (f"controller.quorum.bootstrap.servers=127.0.0.1:{controller_port}",)
            node.start()
            self.running = node
        return self.running

    def warm_up_s(self, load: str) -> float:
        """How long the caller must run `load` before it measures."""
        seconds = 0 if load in self.warm_loads else FURTHER_WARM_UP_S if self.warm_loads else WARM_UP_S
        self.warm_loads.add(load)
        return seconds

    def stop(self) -> None:
        node, self.running, self.warm_loads = self.running, None, set()
        if node is not None:
            node.stop()
            node.erase()


def listeners(context: Context, port: int, tls_port: int, controller_port: int) -> tuple[str, ...]:
    """The settings of a broker with a plain listener, and one with TLS and SASL."""
    ports = {"PLAINTEXT": port, "SASL_SSL": tls_port, "CONTROLLER": controller_port}
    addresses = ",".join(f"{name}://127.0.0.1:{number}" for name, number in ports.items())
    module, password = "org.apache.kafka.common.security.plain.PlainLoginModule", admin_password(context)
    return (
        f"listeners={addresses}",
        f"advertised.listeners={addresses}",
        "listener.security.protocol.map=PLAINTEXT:PLAINTEXT,SASL_SSL:SASL_SSL,CONTROLLER:PLAINTEXT",
        "ssl.keystore.type=PEM",
        f"ssl.keystore.location={init(context) / 'node.pem'}",
        "sasl.enabled.mechanisms=PLAIN",
        f'listener.name.sasl_ssl.plain.sasl.jaas.config={module} required user_admin="{password}";',
    )
