"""Clients of both protocols that know only two gateways, one of which is killed under load."""

import paho.mqtt.client as paho
import pytest
from confluent_kafka.admin import AdminClient, NewTopic

from harness.cluster_drill import EVENTS, KEEPALIVE_S, LIMIT_S, SHARED, ClusterDrill
from harness.cluster_load import LibrdkafkaLoad
from harness.gateways import Gateways
from harness.load import Listener, MqttLoad
from harness.wait import until

pytestmark = [pytest.mark.long, pytest.mark.default_timers]


class OnlyGateways(Gateways):
    """What a drill needs of a cluster, without any client connection to a broker."""

    @property
    def directory(self):
        return self.cluster.directory

    def admin(self):
        return AdminClient({**self.librdkafka(), "log_level": 0})

    def create_topic(self, name, partitions, replicas, config):
        admin, topic = self.admin(), NewTopic(name, partitions, replicas, config=config)
        admin.create_topics([topic], request_timeout=LIMIT_S)[name].result()

    def wait_whole(self, _name, limit_s):
        def is_whole():
            status = self.cluster.nodes[1].cluster_status()
            return status["leaderless"] == status["under_replicated"] == "0"

        until(is_whole, self.cluster.describe, limit_s, every_s=0.2)

    def leaders(self, name):
        partitions = self.admin().list_topics(name, timeout=LIMIT_S).topics[name].partitions
        return {partition.leader for partition in partitions.values()}


class GatewayDrill(ClusterDrill):
    """MQTT publishers at QoS 1 and 2, and a subscriber at QoS 2 that may get only QoS 1 messages twice."""

    def make_publishers(self):
        return [
            MqttLoad(self.cluster, SHARED, qos, f"mqtt-qos{qos}", version=version, keepalive=10 * KEEPALIVE_S)
            for qos, version in [(1, paho.MQTTv311), (2, paho.MQTTv5)]
        ]

    def make_listener(self):
        once = {LibrdkafkaLoad.NAME: False, **{load.name: load.once for load in self.mqtt}}
        return Listener(self.cluster, "listener", f"{SHARED}/#", 2, once, keepalive=10 * KEEPALIVE_S)


def client_connections(node):
    """How many the node has accepted since its start, on every listener but the admin's."""
    accepted = "mainstem_connections_accepted_total"
    return node.metric(accepted) - node.metric(accepted, listener="admin")


def test_nothing_acknowledged_is_lost_when_one_of_two_gateways_is_killed(make_cluster):
    cluster = make_cluster("gateway-failover", 3)
    with OnlyGateways(cluster) as gateways:
        # MQTT clients connect to the first.
        doomed, survivor = gateways.add(), gateways.add()
        drill = GatewayDrill(gateways)
        try:
            drill.wait_flowing()
            until(lambda: drill.group.committed, "the group has committed", LIMIT_S)
            assert doomed.number in gateways.leaders(EVENTS) <= {doomed.number, survivor.number}
            assert doomed.metric("mainstem_mqtt_connections") == len(drill.mqtt) + 1
            doomed.kill()
            drill.wait_flowing()
            gateways.wait_listed(survivor, "nodes", [1, 2, 3, survivor.number])
            print(drill.finish())
            assert all(client.connects > 1 for client in (*drill.mqtt, drill.listener))
        finally:
            drill.close()
        assert client_connections(survivor) > 0
        assert [client_connections(broker) for broker in cluster.brokers()] == [0, 0, 0]
    cluster.kill()
