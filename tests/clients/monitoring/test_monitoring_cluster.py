"""A real Prometheus scrapes a secured, tiered cluster under load: the dashboard has data, and faults raise alerts.

The tests share one cluster and run in order; the last one breaks it.
"""

import re
import shutil
from contextlib import ExitStack, closing

import pytest
from confluent_kafka import Consumer, TopicPartition

from harness import tier
from harness.broker import free_ports
from harness.cluster_load import LibrdkafkaLoad
from harness.group_reader import GroupReader
from harness.load import Listener, MqttLoad
from harness.packet_client import PacketClient
from harness.prometheus import DASHBOARD, LIMIT_S, PANELS, QUERIES, RULES, SELECTOR, Prometheus
from harness.secured_cluster import KafkaLogin, SecuredCluster
from harness.wait import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(600), pytest.mark.default_timers]

PARTITIONS, UNREAD = 3, 100
BACKUP_INTERVAL_S = 200
COMMANDS = 3
SETTINGS = {"offsets.topic.num.partitions": "3", "mqtt.sessions.partitions": "3", "mqtt.retained.partitions": "1"}
TOPIC_AUTHORIZATION_FAILED = 29
NOT_AUTHORIZED = 0x87
VARIABLES = {variable["name"]: variable for variable in DASHBOARD["templating"]["list"]}


def interpolate(expression, instance=VARIABLES["instance"]["allValue"]):
    """What Grafana sends for an expression."""
    return expression.replace("$job", "mainstem").replace("$instance", instance).replace("$__rate_interval", "1m")


def mqtt(node, client_id, user, password, clean=False):
    address = node.host, node.ports["mqtt_tls"]
    return closing(PacketClient(address, client_id, 5, clean, user=user, password=password, tls=node.tls_context()))


@pytest.fixture(scope="module")
def store(make_store):
    return make_store("monitoring")


@pytest.fixture(scope="module")
def cluster(request, store):
    # The metrics of the login service exist only with one. No client needs it.
    service = {"mainstem.auth.http.url": f"http://127.0.0.1:{free_ports(1)[0]}/login"}
    backups = request.session.directory / "monitoring-backups"
    backups.mkdir()
    schedule = {"mainstem.backup.url": f"file://{backups}", "mainstem.backup.interval.ms": BACKUP_INTERVAL_S * 1000}
    settings = store.settings(SETTINGS | service | schedule)
    cluster = SecuredCluster(request.session.directory / "monitoring", 3, settings)
    request.session.clusters.append(cluster)
    return cluster.start()


@pytest.fixture(scope="module")
def prometheus(cluster):
    """The server, while Kafka and MQTT clients write to and read from a tiered topic."""
    assert shutil.which("prometheus"), "Prometheus is not installed: run scripts/install-clients"
    first = cluster.members[0]
    password = first.add_user("prometheus")
    first.allow("User:prometheus", "describe", "--metrics")
    with ExitStack() as stack:
        server = stack.enter_context(closing(Prometheus(cluster.directory / "prometheus", cluster.members, password)))
        cluster.create_topic("events", PARTITIONS, config={**tier.KEPT_TOPIC, "segment.bytes": "65536"})
        cluster.wait_whole("events")
        leave_state(cluster)
        provoke_errors(first, password)
        stack.callback(Listener(cluster, "subscriber", "events/#", 1, {}).leave)
        stack.callback(LibrdkafkaLoad(cluster, "events", PARTITIONS, rate=100).kill)
        stack.enter_context(closing(GroupReader(cluster, "readers", ["events"])))
        publisher = stack.enter_context(closing(MqttLoad(cluster, "events", 1)))
        publisher.start()
        stack.callback(publisher.stopping.set)
        server.wait_ready()
        yield server


def leave_state(cluster):
    """An offline session with commands, a retained message, a paused link, and a group with unreplicated partitions."""
    first = cluster.members[0]
    link = ["--url", f"kafka://{first.bootstrap}", "--out", "spare", "--as", cluster.login[0], "--no-check", "--paused"]
    first.cli("link", "add", "spare", *link)
    with mqtt(cluster.members[1], "sleeper", *cluster.login) as client:
        assert client.publish("events/state", b"on", retain=True) < 0x80
        assert client.subscribe("commands/sleeper") == [1]
    for _ in range(COMMANDS):
        first.cli("mqtt", "publish", "commands/sleeper", "--message", "reboot", "--qos", "1")
    cluster.create_topic("unread", PARTITIONS, replicas=1)
    cluster.wait_whole("unread")
    assert len({partition.leader for partition in cluster.topic("unread").values()}) > 1
    for partition in range(PARTITIONS):
        tier.produce(cluster, "unread", tier.numbered(UNREAD, size=10), partition)
    with closing(Consumer({**cluster.librdkafka(), "group.id": "stopped"})) as consumer:
        consumer.commit(offsets=[TopicPartition("unread", n, 0) for n in range(PARTITIONS)], asynchronous=False)


def provoke_errors(node, password):
    """Causes a failed login, a denied write and a Kafka error code. The scraper has no right to topics."""
    with mqtt(node, "mistyped", "prometheus", "wrong") as client:
        assert client.reason >= 0x80
    with mqtt(node, "denied", "prometheus", password, clean=True) as client:
        assert client.publish("events/denied", b"x") == NOT_AUTHORIZED
    with KafkaLogin(node, "prometheus", password) as client:
        assert client.describe("events") == TOPIC_AUTHORIZATION_FAILED


def wait_none(find, what):
    until(lambda: not find(), lambda: f"{what}: {find()}", LIMIT_S, every_s=0.5)


def shown(prometheus, title, **variables):
    """Legend -> value, for each series of a panel."""
    (panel,) = (panel for panel in PANELS if panel["title"] == title)
    return {
        re.sub(r"\{\{(\w+)\}\}", r"{\1}", target.get("legendFormat", "")).format(**labels): value
        for target in panel["targets"]
        for labels, value in prometheus.query(interpolate(target["expr"], **variables))
    }


def wait_shown(prometheus, title, expected):
    def is_shown():
        return expected.items() <= shown(prometheus, title).items()

    until(is_shown, lambda: f"{title} shows {expected}, not {shown(prometheus, title)}", LIMIT_S, every_s=0.5)


def test_every_query_of_the_dashboard_returns_data(prometheus):
    expressions = [interpolate(query["expr"]) for query in QUERIES]
    wait_none(lambda: [one for one in expressions if not prometheus.query(one)], "queries without data")
    for panel in PANELS:
        # It raises KeyError if a legend names a label that the series lacks.
        shown(prometheus, panel["title"])


def test_every_selector_of_the_rules_matches_a_series(prometheus):
    selectors = {match.group() for rule in RULES for match in SELECTOR.finditer(rule["expr"])}
    wait_none(lambda: [one for one in selectors if not prometheus.query(one)], "selectors without a series")


def test_variables_offer_the_job_and_its_nodes(prometheus, cluster):
    def options(name):
        selector, label = re.fullmatch(r"label_values\((.*), (\w+)\)", VARIABLES[name]["query"]).groups()
        return {labels[label] for labels, _ in prometheus.query(interpolate(selector))}

    wait_shown(prometheus, "Nodes up", {"": 3})
    nodes = {node.listener("admin") for node in cluster.members}
    # A slow scrape removes a node's series until the next one.
    until(lambda: (options("job"), options("instance")) == ({"mainstem"}, nodes), "all nodes are offered")
    for node in nodes:
        until(lambda node=node: shown(prometheus, "Memory", instance=node).keys() & nodes == {node}, f"{node} alone")


def test_panels_count_everything_once(prometheus):
    wait_shown(prometheus, "Controllers", {"": 1})
    wait_shown(prometheus, "Sessions", {"online": 2, "offline": 1})
    wait_shown(prometheus, "Connections", {"mqtt": 2})
    wait_shown(prometheus, "Subscriptions and retained messages", {"subscriptions": 1, "retained messages": 1})
    wait_shown(prometheus, "Consumer lag", {"stopped": PARTITIONS * UNREAD})
    wait_shown(prometheus, "Waiting messages", {"for offline devices": COMMANDS})
    wait_shown(prometheus, "Offline devices with waiting messages", {"with waiting messages": 1})
    wait_shown(prometheus, "Backup age", {"interval": BACKUP_INTERVAL_S})


def test_free_space_is_that_of_the_file_system(prometheus, cluster):
    total = shutil.disk_usage(cluster.directory).total
    until(lambda: [value for _, value in prometheus.query("mainstem_log_disk_size_bytes")] == [total] * 3, "sizes")
    assert all(0 < free < total for free in shown(prometheus, "Free space").values())


@pytest.mark.parametrize("title", ["Records in", "Records out", "Bytes in", "Bytes out"])
def test_throughput_shows_the_load_of_both_protocols(prometheus, title):
    def idle():
        return [protocol for protocol in ("kafka", "mqtt") if not shown(prometheus, title).get(protocol)]

    wait_none(idle, f"{title} shows no load")


def test_a_healthy_cluster_raises_no_alert_and_faults_do(prometheus, cluster, store):
    def unevaluated():
        groups = prometheus.get("rules")["groups"]
        return [rule for group in groups for rule in group["rules"] if rule["health"] != "ok"]

    wait_none(unevaluated, "rules that fail")
    # Two alerts depend on the disk of the machine, and `provoke_errors` causes the third.
    expected = {"MainstemDiskLow", "MainstemDiskFillingUp", "MainstemWritesDenied"}
    wait_none(lambda: prometheus.alerts() - expected, "alerts without a fault")
    until(lambda: "MainstemWritesDenied" in prometheus.alerts(), "the denied write raises its alert")

    victim = next(p.leader for p in cluster.topic("unread").values() if p.leader != cluster.controller())
    store.stop()
    cluster.nodes[victim].kill()
    # Pending is enough: alerts.test.yaml covers the minutes until they fire.
    names = ("NodeDown", "BrokerFenced", "UnderReplicatedPartitions", "LeaderlessPartitions", "TierDown")
    wait_none(lambda: {f"Mainstem{name}" for name in names} - prometheus.alerts(), "alerts that are not raised")
    wait_shown(prometheus, "Nodes down", {"": 1})
    wait_shown(prometheus, "Fenced brokers", {"": 1})
