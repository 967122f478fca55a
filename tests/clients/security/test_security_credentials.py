"""A secured cluster under load gains a node, and changes a password, its secret and its CA by the manual's commands."""

import os
import shutil
import ssl
import subprocess
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest

from harness.api import Api
from harness.broker import START_LIMIT_S, binary
from harness.checker import TopicLog
from harness.cluster import SECRET, Cluster
from harness.cluster_load import LibrdkafkaLoad
from harness.gateways import Gateways
from harness.load import Listener, MqttLoad
from harness.packet_client import PacketClient
from harness.read_back import read
from harness.secured_cluster import KafkaLogin, SecuredCluster, SecuredMember
from harness.wait import until
from manual.shell import blocks
from released import ROOT

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

LIMIT_S = 180.0
PARTITIONS, KAFKA_RATE = 8, 100
BAD_PASSWORD, SASL_AUTHENTICATION_FAILED = 0x86, 58
PAGES = [ROOT / "docs/tasks/routine.md", ROOT / "docs/tasks/credentials.md"]
# The manual's addresses, and those that stand for them here.
HOSTS = {"10.0.0.4": "127.0.0.4", "10.0.0.3": "127.0.0.4", "10.0.0.2": "localhost", "10.0.0.1": "127.0.0.1"}
SECRET_KEYS = {"MAINSTEM_CLUSTER_SECRET": "cluster.secret", "MAINSTEM_CLUSTER_SECOND_SECRET": "cluster.second.secret"}


class FourthMember(SecuredMember):
    host = "127.0.0.4"


class Manual:
    """Runs blocks of the manual. Each node's directory stands for its machine, and the shells share their variables."""

    def __init__(self):
        self.variables = {"PATH": os.environ["PATH"], "MAINSTEM_CLUSTER_SECRET": SECRET}
        self.unused = blocks(PAGES[1])

    def run(self, node, text):
        """Runs the one block that has `text` at `node`."""
        [block] = [block for page in PAGES for block in blocks(page) if text in block]
        self.unused = [other for other in self.unused if other != block]
        for written, host in HOSTS.items():
            block = block.replace(written, host)

        script = f'set -ae -o pipefail\nmainstem() {{ "{Path(binary()).absolute()}" "$@"; }}\n{block}env -0 >variables'
        own = {"MAINSTEM_CONFIG": str(node.config), "MAINSTEM_ADMIN_LISTEN": node.listener("admin")}
        done = subprocess.run(
            ["bash", "-c", script], cwd=node.directory, env=self.variables | own, capture_output=True, timeout=LIMIT_S
        )
        assert done.returncode == 0, f"{block}{done.stderr.decode()}"

        lines = (node.directory / "variables").read_text().split("\0")
        self.variables = dict(line.split("=", 1) for line in lines if line and not line.startswith("BASH_FUNC"))

    def secrets(self):
        return {key: self.variables.get(variable, "") for variable, key in SECRET_KEYS.items()}


class Fleet:
    """An MQTT publisher, a Kafka producer and an MQTT subscriber, with one password and one file of CAs."""

    def __init__(self, cluster, topic, password, ca):
        self.cluster, self.topic, self.password, self.ca = cluster, topic, password, ca
        cluster.wait_whole(topic, LIMIT_S)

        self.mqtt = MqttLoad(self, topic, 1)
        self.listener = Listener(self, topic, f"{topic}/#", 1, {self.mqtt.name: False, LibrdkafkaLoad.NAME: False})
        self.kafka = LibrdkafkaLoad(self, topic, PARTITIONS, KAFKA_RATE)
        self.loads = [self.mqtt, self.kafka]
        self.mqtt.start()

    def mqtt_addresses(self):
        return self.cluster.mqtt_addresses()

    def prepare_mqtt(self, client):
        client.tls_set_context(ssl.create_default_context(cafile=self.ca))
        client.username_pw_set("fleet", self.password)

    def librdkafka(self):
        own = {"sasl.username": "fleet", "sasl.password": self.password, "ssl.ca.location": str(self.ca)}
        return self.cluster.librdkafka() | own

    def wait_flowing(self):
        before = [load.acked_count() for load in self.loads]

        def flowing():
            assert [load.errors for load in self.loads] == [[], []]
            return all(load.acked_count() > count + 50 for load, count in zip(self.loads, before, strict=True))

        until(flowing, lambda: [load.describe() for load in self.loads], LIMIT_S, every_s=0.2)

    def stop(self):
        """Ends the clients, once the subscriber has everything that was acknowledged."""
        self.kafka.stop()
        self.mqtt.pause()
        acknowledged = {self.mqtt.name: self.mqtt.acked, self.kafka.name: self.kafka.numbers()}
        until(lambda: not self.listener.missing(acknowledged), "the subscriber has everything", LIMIT_S, every_s=1)

        assert not self.kafka.errors and not self.listener.violations, (self.kafka.errors, self.listener.violations)
        assert self.mqtt.lost_sessions == self.listener.lost_sessions == 0
        self.close()

    def close(self):
        self.kafka.kill()
        self.mqtt.stopping.set()
        self.mqtt.close()
        self.listener.leave()

    def check_log(self):
        log = TopicLog(self.topic, {load.name: load.once for load in self.loads})
        read(self.cluster, log)
        log.acknowledged(self.kafka.name, self.kafka.numbers(), self.kafka.places())
        log.acknowledged(self.mqtt.name, self.mqtt.acked)
        for load in self.loads:
            log.sent(load.name, load.sent_count)

        assert not log.violations, log.violations
        print(self.topic, [load.describe() for load in self.loads])


def copy_home(source, node, with_key=False):
    """Gives a node its own copy of the directory of `mainstem init`."""
    home = node.directory / "node"
    shutil.copytree(source, home, ignore=None if with_key else shutil.ignore_patterns("ca.key"), dirs_exist_ok=True)
    node.home, node.config, node.ca = home, home / "mainstem.toml", home / "ca.pem"
    node.config.write_text(node.config.read_text().replace(str(source), str(home)))


def wait_healthy(cluster, fleet):
    """Waits until all nodes are in sync. No node may ever seem to differ from the others."""

    def is_healthy(node):
        reasons = Api(node).get("/cluster/health")["reasons"]
        assert not [reason for reason in reasons if "differs" in reason and "truststore" not in reason], reasons
        return not reasons

    for node in cluster.brokers():
        until(lambda node=node: is_healthy(node), lambda node=node: Api(node).get("/cluster/health"), LIMIT_S, 0.5)
    fleet.wait_flowing()


def restart(node, cluster, fleet):
    node.cli("cluster", "wait")
    node.restart()
    wait_healthy(cluster, fleet)


def log_in(node, context, user=None, password=None):
    """Returns an MQTT client that has its CONNACK, or None if TLS fails."""
    with suppress(ConnectionError, ssl.SSLError, AssertionError):
        return PacketClient((node.host, node.ports["mqtt_tls"]), "", 5, user=user, password=password, tls=context)
    return None


def reason_of(client):
    if client is None:
        return None
    client.close()
    return client.reason


def add_fourth_node(cluster, manual, fleet):
    first = cluster.members[0]
    fourth = FourthMember(Cluster.add(cluster))
    copy_home(first.home, fourth)
    early = subprocess.run(fourth.command(), capture_output=True, text=True, timeout=START_LIMIT_S, check=False)
    assert early.returncode == 1 and f"cert renew --host {fourth.host}" in early.stderr, early.stderr

    manual.run(first, "cert renew --host")
    copy_home(first.home, fourth)
    fourth.start()
    until(lambda: cluster.led_by(fleet.topic, fourth.number), "the new node leads a partition", LIMIT_S, every_s=1)
    wait_healthy(cluster, fleet)


def change_secret(cluster, manual, fleet):
    manual.run(cluster.members[0], "/dev/urandom")
    for step in ("SECOND_SECRET=$NEW", "SECOND_SECRET=$OLD", "unset"):
        manual.run(cluster.members[0], step)
        for node in cluster.brokers():
            node.settings |= manual.secrets()
            restart(node, cluster, fleet)
    assert SECRET not in manual.secrets().values()


def trust_both_authorities(cluster, manual):
    first, *others = cluster.brokers()
    manual.run(first, "mainstem init new")
    for node in others:
        shutil.copy(first.directory / "both.pem", node.directory)
        (node.directory / "new").mkdir()
        for name in ("ca.pem", "node.pem"):
            shutil.copy(first.directory / "new" / name, node.directory / "new")

    for node in cluster.brokers():
        manual.run(node, "cp both.pem")


def install_new_certificates(cluster, manual):
    only_new = ssl.create_default_context(cafile=cluster.members[0].directory / "new/ca.pem")
    for node in cluster.brokers():
        manual.run(node, "cp new/node.pem")
        until(lambda node=node: reason_of(log_in(node, only_new)) is not None, "the new certificate", LIMIT_S)


def test_a_cluster_under_load_gains_a_node_and_changes_a_password_its_secret_and_its_ca(request, end_cluster):
    settings = {"leader.imbalance.check.interval.seconds": "5"}
    cluster = SecuredCluster(request.session.directory / "credentials", 3, settings)
    request.session.clusters.append(cluster)
    first, manual = cluster.members[0], Manual()
    old_ca = first.ca
    for node in cluster.members:
        copy_home(old_ca.parent, node, with_key=node is first)
    cluster.start()

    old_password = first.add_user("fleet")
    for topic in ("before", "after"):
        cluster.create_topic(topic, PARTITIONS, config={"min.insync.replicas": "2"})
        first.allow("User:fleet", "read,write", "--topic", topic)
    old_device = first.directory / "pump-7.pem"
    first.cli("cert", "issue", "pump-7", "--out", old_device)

    with ExitStack() as stack:
        # These clients keep the old password and the old CA, and reconnect with them at each restart.
        before = stack.enter_context(closing(Fleet(cluster, "before", old_password, old_ca)))
        add_fourth_node(cluster, manual, before)
        manual.run(first, "--keep-old 7d")
        password = (first.directory / "fleet.password").read_text().strip()
        change_secret(cluster, manual, before)
        trust_both_authorities(cluster, manual)

        # The updated clients take over.
        after = stack.enter_context(closing(Fleet(cluster, "after", password, first.directory / "both.pem")))
        after.wait_flowing()
        before.stop()
        manual.run(first, "--password-stdin")
        install_new_certificates(cluster, manual)
        wait_healthy(cluster, after)
        manual.run(first, "cp new/ca.key")

        for node in cluster.brokers():
            with closing(log_in(node, node.tls_context(old_device))) as connected:
                assert connected.reason == 0
                manual.run(node, "cp new/ca.pem")
                with suppress(ConnectionError, ssl.SSLError):
                    assert connected.read() is None
        restart(first, cluster, after)
        after.stop()

    assert manual.unused == []
    before.check_log()
    after.check_log()

    for node in cluster.brokers():
        assert reason_of(log_in(node, node.tls_context(), "fleet", password)) == 0
        assert reason_of(log_in(node, node.tls_context(), "fleet", old_password)) == BAD_PASSWORD
        assert reason_of(log_in(node, node.tls_context(first.directory / "pump-7-new.pem"))) == 0
        assert reason_of(log_in(node, node.tls_context(old_device))) is None
        assert reason_of(log_in(node, ssl.create_default_context(cafile=old_ca), "fleet", password)) is None
    with KafkaLogin(first, "fleet", old_password) as kafka:
        assert kafka.code == SASL_AUTHENTICATION_FAILED

    with Gateways(cluster) as gateways:
        stranger = gateways.create()
        stranger.settings["cluster.secret"] = SECRET
        stranger.launch()
        until(lambda: "cluster secrets differ" in stranger.log_path.read_text(), stranger.log_tail, LIMIT_S)
    end_cluster(cluster)
