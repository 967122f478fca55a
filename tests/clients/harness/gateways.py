"""Gateways in front of a cluster: `Gateways(cluster).add()` starts one.

A `Gateways` has the client methods of a `Cluster` (`bootstrap`, `librdkafka`, `mqtt_addresses`, ...), with the
gateways' addresses only. The gateways are not in `cluster.nodes`, so the cluster's own methods still mean its brokers.
"""

import itertools
from collections.abc import Mapping

import paho.mqtt.client as paho

from .cluster import FORM_LIMIT_S, Cluster, Node
from .secured_cluster import SecuredCluster, SecuredMember
from .wait import until

FIRST_ID = 101
# Settings that name the ports and files of one node.
OWN_KEYS = ("cluster.advertise", "kafka.listeners", "mainstem.audit.file")


def ids(text: str) -> list[int]:
    """The node ids in a value of `cluster status`."""
    return [int(one) for one in text.split(",") if one]


class Gateways:
    """Gateways from node id 101 on, with the settings of the cluster's first node, and secured if it is."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.nodes: list[Node] = []
        self.numbers = itertools.count(FIRST_ID)

    def __enter__(self) -> "Gateways":
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def create(self, settings: Mapping[str, object] | None = None, node_id: int | None = None) -> Node:
        """A gateway that is not started, with its own directory and ports even if `node_id` is in use."""
        number = next(self.numbers)
        inherited = {key: value for key, value in self.cluster.nodes[1].settings.items() if key not in OWN_KEYS}
        node = Node(self.cluster, number, {**inherited, "process.roles": "gateway", **(settings or {})})
        if isinstance(self.cluster, SecuredCluster):
            node = SecuredMember(node)
            del self.cluster.nodes[number]
        node.number = number if node_id is None else node_id
        self.nodes.append(node)
        return node

    def add(self, settings: Mapping[str, object] | None = None, node_id: int | None = None) -> Node:
        """Starts a gateway, and waits until every running gateway lists exactly the running ones as live."""
        node = self.create(settings, node_id)
        node.start()
        self.wait_live()
        return node

    def running(self) -> list[Node]:
        return [node for node in self.nodes if node.is_running]

    def wait_live(self) -> None:
        """Every running gateway and broker lists exactly the running gateways as live."""
        wanted = sorted(node.number for node in self.running())
        for node in [*self.running(), *self.cluster.running()]:
            self.wait_listed(node, "live_gateways", wanted)

    @staticmethod
    def wait_listed(node: Node, name: str, wanted: list[int]) -> None:
        """Line `name` of `cluster status` at `node` lists exactly these ids."""
        until(
            lambda: ids(node.cluster_status()[name]) == wanted,
            lambda: f"{name} at node {node.number} is {wanted}: {node.cluster_status()}",
            FORM_LIMIT_S,
            every_s=0.1,
        )

    def kill(self) -> None:
        for node in self.nodes:
            node.kill()
            if node.relay:
                node.relay.close()
                node.relay = None

    # === what clients see ===

    @property
    def bootstrap(self) -> str:
        return ",".join(node.bootstrap for node in self.nodes)

    def mqtt_addresses(self) -> list[tuple[str, int]]:
        port = "mqtt_tls" if isinstance(self.cluster, SecuredCluster) else "mqtt"
        return [(node.host, node.ports[port]) for node in self.nodes]

    def librdkafka(self) -> dict[str, str]:
        return {**self.cluster.librdkafka(), "bootstrap.servers": self.bootstrap}

    def java(self) -> list[str]:
        settings: list[str] = self.cluster.java()
        return settings

    def prepare_mqtt(self, client: paho.Client) -> None:
        self.cluster.prepare_mqtt(client)
