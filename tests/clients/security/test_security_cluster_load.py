"""A secured cluster loses nothing in a fail-over, nor while security is switched on node by node."""

from contextlib import closing

import pytest

from harness.admin_wire import Wire
from harness.cluster import SECRET, Cluster
from harness.cluster_drill import EVENTS, GROUP, SHARED, ClusterDrill
from harness.packet_client import PacketClient
from harness.secured_cluster import KafkaLogin, SecuredCluster, SecuredMember

pytestmark = [pytest.mark.long, pytest.mark.timeout(900), pytest.mark.default_timers]

USERS = "__mainstem_users"
TOPIC_AUTHORIZATION_FAILED, NOT_AUTHORIZED = 29, 0x87
# Clients without credentials go on working until they have been given some.
TRANSITION = {
    "listener.security.protocol.map": "kafka:PLAINTEXT,sasl:SASL_PLAINTEXT,ssl:SSL,anonymous:PLAINTEXT",
    "mqtt.allow.anonymous": "true",
    "super.users": "User:ANONYMOUS",
}


def test_fail_over_under_load_over_tls_loses_nothing(request, end_cluster):
    cluster = SecuredCluster(request.session.directory / "secured-fail-over", 3)
    request.session.clusters.append(cluster)
    first = cluster.start().members[0]
    cluster.login = "load", first.add_user("load")
    first.allow("User:load", "create", "--cluster")
    first.allow("User:load", "read,write", "--topic", "*")
    for group in (GROUP, "check"):
        first.allow("User:load", "read", "--group", group)
    with closing(ClusterDrill(cluster)) as drill:
        victim = cluster.nodes[cluster.topic(EVENTS)[0].leader]
        drill.fail_over("kill -9", victim.number, victim.kill)
        drill.wait_flowing()
        cluster.heal()
        print(drill.finish())
    end_cluster(cluster)


def roll(cluster, drill, change):
    """Restarts each node after `change`, which returns the node to start; yields after each."""
    for number in sorted(cluster.nodes):
        cluster.nodes[number].stop()
        node = change(cluster.nodes[number]).start()
        cluster.wait_formed()
        drill.wait_whole()
        drill.wait_flowing()
        yield node


def prepare(node):
    node.settings.update({"cluster.tls": "prefer", "mainstem.security.enable": "false"})
    return node


def secure(node):
    del node.settings["cluster.tls"]
    return SecuredMember(node, TRANSITION)


def mqtt_login(node, user, password, client_id=None):
    """The reason code of a persistent session's CONNACK, and whether the session was present."""
    address, tls = (node.host, node.ports["mqtt_tls"]), node.tls_context()
    client = PacketClient(address, client_id or str(user), 5, clean=False, user=user, password=password, tls=tls)
    client.close()
    return client.reason, client.session_present


def test_security_is_switched_on_node_by_node_under_load(request, end_cluster):
    settings = {"cluster.secret": SECRET, "cluster.tls": "off"}
    cluster = Cluster(request.session.directory / "secured-rolling", 3, settings)
    request.session.clusters.append(cluster)
    cluster.start()
    with closing(PacketClient(cluster.mqtt_addresses()[0], "inherited", 5, clean=False)) as anonymous:
        assert anonymous.subscribe("inherited/#") == [1]
    with closing(ClusterDrill(cluster)) as drill:
        assert len(list(roll(cluster, drill, prepare))) == 3
        assert "peer has no TLS; connecting in plain text" in cluster.nodes[1].log_path.read_text()

        passwords = {}
        for node in roll(cluster, drill, secure):
            passwords[f"user-{node.number}"] = node.add_user(f"user-{node.number}")
            assert [mqtt_login(node, *login)[0] for login in passwords.items()] == [0] * len(passwords)
            for plain in (one for one in cluster.brokers() if not isinstance(one, SecuredMember)):
                wire = Wire(plain.bootstrap)
                with pytest.raises(AssertionError, match=f"Fetch failed with error {TOPIC_AUTHORIZATION_FAILED}"):
                    wire.fetch(USERS)
                assert wire.delete_topics(USERS) == [TOPIC_AUTHORIZATION_FAILED]
        print(drill.finish())

    for node in cluster.brokers():
        node.stop()
        for key in ("mqtt.allow.anonymous", "super.users"):
            del node.settings[key]
        node.settings["listener.security.protocol.map"] = TRANSITION["listener.security.protocol.map"].replace(
            "kafka:PLAINTEXT", "kafka:SASL_SSL"
        )
        node.start()
        cluster.wait_formed()
    assert mqtt_login(cluster.nodes[2], "user-2", passwords["user-2"], "inherited") == (0, True)
    assert mqtt_login(cluster.nodes[3], "user-3", passwords["user-3"], "inherited")[0] == NOT_AUTHORIZED
    for node in cluster.brokers():
        assert mqtt_login(node, None, None)[0] == NOT_AUTHORIZED
        with KafkaLogin(node, "user-1", passwords["user-1"]) as client:
            assert (client.code, client.describe(SHARED)) == (0, TOPIC_AUTHORIZATION_FAILED)
    end_cluster(cluster)
