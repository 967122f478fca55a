"""The Helm chart, rendered by Helm. The real binary reads each pod's configuration, and runs the pods on loopback."""

import asyncio
import re
import socket
import ssl
import tomllib
from contextlib import ExitStack, closing

import pytest
import yaml
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer
from aiokafka.errors import KafkaConnectionError

from harness import tier
from harness.chart import CHART, EVERYTHING, HOSTNAME, NAMESPACE, Release, helm, secret
from harness.containers import LIMIT_S, ROOT
from harness.wait import let_pass, until

CONFIG = "--config /etc/mainstem/mainstem.toml"
NODE_PORTS = {"type": "NodePort", "host": "nodes.example.com", "firstNodePort": 30_000}
BALANCERS = {"type": "LoadBalancer", "host": "kafka-{n}.example.com"}
SAFE_TO_EVICT = "cluster-autoscaler.kubernetes.io/safe-to-evict"


@pytest.fixture(scope="module")
def everything():
    return Release(EVERYTHING, "plant")


@pytest.fixture
def stack():
    with ExitStack() as opened:
        yield opened


def selects(selector, labels):
    return selector.items() <= labels.items()


def start(release, pods, stack):
    """Starts the pods, and waits for their probes."""
    for pod in pods:
        pod.start(stack)
    (container,) = release.of_kind("StatefulSet")[0]["spec"]["template"]["spec"]["containers"]
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    for pod in pods:
        for probe in (container["livenessProbe"]["httpGet"], container["readinessProbe"]["httpGet"]):
            pod.wait_for(f"curl -fsSk {probe['scheme']}://127.0.0.1:{ports[probe['port']]}{probe['path']}")


def wait_for_status(pod, **wanted):
    def status():
        lines = pod.run(f"mainstem cluster status {CONFIG}").splitlines()
        return dict((*line.split(maxsplit=1), "")[:2] for line in lines)

    until(lambda: selects(wanted, status()), status, LIMIT_S, every_s=0.2)


def hook(release):
    """The line that a broker's shell runs before it is stopped."""
    (container,) = release.of_kind("StatefulSet")[0]["spec"]["template"]["spec"]["containers"]
    *shell, line = container["lifecycle"]["preStop"]["exec"]["command"]
    assert shell == ["/bin/sh", "-c"]
    return line


def resolve(pod, pattern):
    """Stands in for the cluster's DNS: `getent hosts` finds the names that match a pattern of the shell."""
    script = pod.directory / "getent"
    script.write_text(f'#!/bin/sh\ncase "$2" in {pattern}) ;; *) exit 2 ;; esac\n')
    script.chmod(0o755)
    script.replace(pod.directory / "bin" / "getent")


def test_the_chart_passes_lint_and_has_the_version_of_the_binary():
    for values in ({}, EVERYTHING):
        done = helm("lint", "--strict", CHART, values=values)
        assert done.returncode == 0, done.stdout
    version = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
    assert yaml.safe_load((CHART / "Chart.yaml").read_text())["appVersion"] == version


def test_the_binary_reads_every_value_as_it_was_given(everything, tmp_path):
    configs = {host: pod.effective_config() for host, pod in everything.pods(tmp_path).items()}
    hosts = list(configs)
    assert hosts[0] == "plant-mainstem-broker-0.plant-mainstem-broker.iot.svc.k8s.example"
    assert [config["node.id"] for config in configs.values()] == [0, 1, 2, 3, 4, 5, 1000, 1001]
    assert [config["broker.rack"] for config in configs.values()] == [*(f"zone-{n}" for n in range(6)), "", ""]
    for host, config in configs.items():
        wanted = {
            "kafka.advertise": f"{host}:9092",
            "cluster.advertise": f"{host}:9301",
            "cluster.seeds": ",".join(f"{seed}:9301" for seed in hosts[:5]),
            "process.roles": "gateway" if "gateway" in host else "broker,controller",
            "mainstem.security.enable": True,
            "num.partitions": 6,
            "log.retention.ms": 2_592_000_000,
            "mqtt.client.id.pattern": '%u"<\\*',
            "mainstem.log.format": "json",
            "mainstem.tier.url": "s3://bucket/prefix",
            "mainstem.tier.s3.region": "eu-west-1",
            "mainstem.tier.s3.credentials": "static",
        }
        assert {key: config[key] for key in wanted} == wanted


def test_every_pod_gets_a_second_cluster_secret_only_if_the_secret_has_one(tmp_path):
    values = {"cluster": {"existingSecret": "own"}, "gateways": {"replicas": 1}}
    for name, second in (("without", None), ("with", "the next secret of this cluster")):
        data = {"secret": "the secret of this cluster"} | ({"second-secret": second} if second else {})
        pods = Release(values, existing=[secret("own", data)]).pods(tmp_path / name).values()
        assert [pod.environment.get("MAINSTEM_CLUSTER_SECOND_SECRET") for pod in pods] == [second] * 4


def test_without_keys_for_the_store_nodes_use_their_role(tmp_path):
    # Not started: such a node would ask the cloud's metadata address.
    pod, *_ = Release({"tiering": {"url": "s3://bucket/prefix"}}).pods(tmp_path).values()
    assert pod.effective_config()["mainstem.tier.s3.credentials"] == "environment"


@pytest.mark.parametrize(
    ("resources", "extra", "workers"),
    [
        ({}, None, ["4"]),
        (None, None, ["4"]),
        ({"requests": {"cpu": 6}}, None, ["6"]),
        ({"requests": {"cpu": "6.5"}}, None, ["7"]),
        ({"requests": {"cpu": "8100m"}, "limits": {"memory": "2Gi"}}, None, ["9"]),
        ({"requests": {"cpu": 6}, "limits": {"cpu": 8}}, None, []),
        ({"requests": {"cpu": 6}}, "2", ["2"]),
    ],
)
def test_a_pod_without_a_cpu_limit_has_a_worker_for_each_requested_core(resources, extra, workers):
    values = {"brokers": {"resources": resources}, "gateways": {"replicas": 1, "resources": resources}}
    if extra:
        values["extraEnv"] = [{"name": "TOKIO_WORKER_THREADS", "value": extra}]

    brokers, gateways = Release(values).of_kind("StatefulSet")
    for one in (brokers, gateways):
        (container,) = one["spec"]["template"]["spec"]["containers"]
        assert [it["value"] for it in container["env"] if it["name"] == "TOKIO_WORKER_THREADS"] == workers


def test_each_role_has_its_own_services_budget_and_volumes(everything):
    for one in everything.of_kind("StatefulSet"):
        labels, pod = one["spec"]["template"]["metadata"]["labels"], one["spec"]["template"]["spec"]
        assert pod["enableServiceLinks"] is False and one["spec"]["podManagementPolicy"] == "Parallel"
        assert ("volumeClaimTemplates" in one["spec"]) == (labels["app.kubernetes.io/component"] == "broker")
        budgets = [budget["spec"] for budget in everything.of_kind("PodDisruptionBudget")]
        assert [it["maxUnavailable"] for it in budgets if selects(it["selector"]["matchLabels"], labels)] == [1]
        services = [service["spec"] for service in everything.of_kind("Service")]
        headless, public = (it for it in services if selects(it["selector"], labels))
        ports = {port["name"]: port["containerPort"] for port in pod["containers"][0]["ports"]}
        assert all(ports[port["name"]] == port["port"] for port in headless["ports"] + public["ports"])
        assert [port["name"] for port in public["ports"]] == ["kafka", "mqtts", "mqtt-wss"]
        assert (public["externalTrafficPolicy"], public["loadBalancerSourceRanges"]) == ("Local", ["192.0.2.0/24"])
        assert public["loadBalancerClass"] == "example.com/internal" and "loadBalancerClass" not in headless
        assert one["spec"]["updateStrategy"] == {"type": "OnDelete"}


def test_only_the_services_of_the_pods_get_the_external_class():
    release = Release({"brokers": {"external": {**BALANCERS, "loadBalancerClass": "service.k8s.aws/nlb"}}})
    classes = [one["spec"].get("loadBalancerClass", "absent") for one in release.of_kind("Service")]
    assert sorted(classes) == ["absent"] * 2 + ["service.k8s.aws/nlb"] * 3


@pytest.mark.parametrize(("families", "policy"), [(["IPv6"], "SingleStack"), (["IPv4", "IPv6"], "RequireDualStack")])
def test_with_ipv6_every_listener_and_service_has_it(families, policy, tmp_path):
    release = Release({"ipFamilies": families})
    services = [(one["spec"]["ipFamilies"], one["spec"]["ipFamilyPolicy"]) for one in release.of_kind("Service")]
    assert services == [(families, policy)] * 2
    pod, *_ = release.pods(tmp_path).values()
    config = pod.effective_config()
    for listener in ("cluster", "kafka", "mqtt.tls", "mqtt.wss", "admin"):
        assert config[f"{listener}.listen"].startswith("[::]:")


@pytest.mark.parametrize(
    ("brokers", "grace"), [({}, 86_740), ({"majorityWaitSeconds": 0}, 340), ({"syncWaitSeconds": 0}, 40)]
)
def test_only_brokers_wait_for_others_and_their_grace_period_covers_it(brokers, grace):
    release = Release({"brokers": brokers, "gateways": {"replicas": 1}})
    pods = [one["spec"]["template"]["spec"] for one in release.of_kind("StatefulSet")]
    assert [pod["terminationGracePeriodSeconds"] for pod in pods] == [grace, 40]
    assert ["cluster wait" in str(pod["containers"][0]["lifecycle"]) for pod in pods] == [grace > 40, False]
    mounts = pods[0]["containers"][0]["volumeMounts"]
    # An upgrade must not change the hook's files under it, and renewed certificates must arrive.
    assert [mount["name"] for mount in mounts if "subPath" in mount] == ["config", "admin"]


@pytest.mark.parametrize(
    ("brokers", "wanted"),
    [({}, "false"), ({"majorityWaitSeconds": 260}, None), ({"podAnnotations": {SAFE_TO_EVICT: "true"}}, "true")],
)
def test_the_autoscaler_does_not_evict_a_broker_that_may_wait_longer_than_600_s(brokers, wanted):
    sets = Release({"brokers": brokers, "gateways": {"replicas": 1}}).of_kind("StatefulSet")
    assert [one["spec"]["template"]["metadata"]["annotations"].get(SAFE_TO_EVICT) for one in sets] == [wanted, None]


def test_the_hook_holds_a_broker_until_the_others_are_in_sync_or_its_time_is_up(stack, tmp_path):
    release, impatient = Release({}), Release({"brokers": {"syncWaitSeconds": 1, "majorityWaitSeconds": 1}})
    pods = list(release.pods(tmp_path).values())
    first, _, last = pods
    start(release, pods, stack)
    for pod in pods:
        resolve(pod, "*")
    wait_for_status(last, brokers="0,1,2", voters="0,1,2")
    last.wait_for(f"mainstem topic create t -r 3 --if-not-exists {CONFIG}")
    first.process.kill()
    wait_for_status(last, fenced="0")

    held, late, dead = (tmp_path / name for name in ("held", "late", "dead"))
    holding = last.spawn(hook(release), held, stack)
    failing = [last.spawn(hook(impatient), late, stack), first.spawn(hook(release), dead, stack)]
    assert [process.wait(LIMIT_S) for process in failing] == [1, 1]
    assert re.search("node 2 should not stop yet: .*node 0 is offline", late.read_text())
    assert "is the node running" in dead.read_text()
    until(lambda: "under-replicated partitions" in held.read_text(), held.read_text, LIMIT_S)
    assert holding.poll() is None, held.read_text()

    first.start(stack)
    logs = [held, *(pod.directory / "log" for pod in pods)]
    until(lambda: holding.poll() == 0, lambda: "\n".join(log.read_text()[-4000:] for log in logs), LIMIT_S)
    assert held.read_text().endswith("node 2 can stop\n")
    # With the first broker back in sync, the topic takes writes without the last.
    last.process.terminate()
    assert last.process.wait(LIMIT_S) == 0
    first.wait_for(f"mainstem topic produce t -v after {CONFIG}")


@pytest.mark.long
def test_the_hook_holds_a_voter_beyond_its_time_until_the_others_are_a_majority_or_uninstalled(stack, tmp_path):
    release = Release({"brokers": {"syncWaitSeconds": 1}})
    first, second, last = pods = list(release.pods(tmp_path).values())
    start(release, pods, stack)
    wait_for_status(last, brokers="0,1,2", voters="0,1,2")
    first.process.kill()
    wait_for_status(last, fenced="0")
    for pod in pods:
        resolve(pod, "*")
    uninstalled, holding = (pod.spawn(hook(release), pod.directory / "hook", stack) for pod in (second, last))
    let_pass(12, "the wait for replicas ends after 5 s, and the first wait for a majority after 5 s more")
    assert (uninstalled.poll(), holding.poll()) == (None, None)
    resolve(second, "kubernetes.default.*")
    uninstalled.wait(LIMIT_S)
    assert holding.poll() is None
    first.start(stack)
    holding.wait(LIMIT_S)


def test_devices_get_a_certificate_of_their_own(stack, tmp_path):
    other = Release({"tls": {"extraDnsNames": ["mqtt.example.com"]}}).secret("mainstem-tls")
    public = secret("public", {key: other[key] for key in ("tls.crt", "tls.key")})
    release = Release({"brokers": {"replicas": 1}, "tls": {"mqttExistingSecret": "public"}}, existing=[public])
    (pod,) = release.pods(tmp_path).values()
    start(release, [pod], stack)
    devices = ssl.create_default_context(cadata=other["ca.crt"]), "mqtt.example.com"
    for port, (tls, name) in {"8883": devices, "8084": devices, "9092": (pod.tls_context(), "mainstem")}.items():
        with socket.create_connection(("127.0.0.1", pod.ports[port])) as connection:
            tls.wrap_socket(connection, server_hostname=name).close()


def test_a_named_listener_gets_a_port_of_the_pods_and_of_the_clients_services():
    release = Release({"gateways": {"replicas": 1}, "extraPorts": [{"name": "legacy", "port": 8884}]})
    containers = [one["spec"]["template"]["spec"]["containers"][0] for one in release.of_kind("StatefulSet")]
    assert [{"name": "legacy", "containerPort": 8884} in one["ports"] for one in containers] == [True] * 2
    public = [one["spec"] for one in release.of_kind("Service") if one["spec"].get("clusterIP") != "None"]
    assert [{"name": "legacy", "port": 8884} in one["ports"] for one in public] == [True] * 2


def test_only_a_change_of_configuration_restarts_pods():
    def template(values):
        return Release(values).of_kind("StatefulSet")[0]["spec"]["template"]

    assert template({}) == template({"brokers": {"replicas": 5}, "gateways": {"replicas": 1}})
    assert template({}) != template({"config": {"num.partitions": 2}})
    assert template({}) == template({"gateways": {"replicas": 1, "external": BALANCERS}})
    for external in (NODE_PORTS, BALANCERS):
        three, five = (template({"brokers": {"replicas": count, "external": external}}) for count in (3, 5))
        assert three == five


class Outside(asyncio.SelectorEventLoop):
    """The network of a client outside Kubernetes, in which only the external addresses lead to a pod."""

    def __init__(self, ports):
        super().__init__()
        self.ports, self.reached = ports, set()

    async def create_connection(self, factory, host, port, *, ssl):
        self.reached.add((host, port))
        tls = {"ssl": ssl, "server_hostname": host} if ssl else {}
        return await super().create_connection(factory, "127.0.0.1", self.ports[host, port], **tls)


def round_trip(network, bootstrap, **login):
    """Produces to every partition of the topic `t`, and returns the partitions that a group then consumes."""
    settings = {"bootstrap_servers": bootstrap, "security_protocol": "SASL_SSL", **login}

    async def produce_and_consume():
        producer = AIOKafkaProducer(**settings, acks="all")
        try:
            await producer.start()
            for partition in await producer.partitions_for("t"):
                await producer.send_and_wait("t", bootstrap.encode(), partition=partition)
        finally:
            await producer.stop()
        partitions = set()
        async with AIOKafkaConsumer("t", **settings, group_id=bootstrap, auto_offset_reset="earliest") as consumer:
            while len(partitions) < 12:
                if (record := await consumer.getone()).value == bootstrap.encode():
                    partitions.add(record.partition)
        return partitions

    return network.run_until_complete(asyncio.wait_for(produce_and_consume(), LIMIT_S))


@pytest.mark.parametrize(
    ("role", "external", "addresses"),
    [
        ("brokers", NODE_PORTS, {("nodes.example.com", port) for port in (30_000, 30_001, 30_002)}),
        ("gateways", BALANCERS, {("kafka-0.example.com", 9094)}),
        ("gateways", {"type": "LoadBalancer", "hosts": ["192.0.2.1"]}, {("192.0.2.1", 9094)}),
    ],
)
def test_a_kafka_client_outside_reaches_every_pod_by_a_certified_name(role, external, addresses, stack, tmp_path):
    values = {"config": {"group.initial.rebalance.delay.ms": 0}, "brokers": {}}
    if role == "gateways":
        values |= {"brokers": {"replicas": 1}, "gateways": {"replicas": 1}}
    values[role]["external"] = {**external, "annotations": {HOSTNAME: "{host}"}}
    release = Release(values)
    pods = release.pods(tmp_path)
    first, *_, last = pods.values()
    start(release, pods.values(), stack)
    wait_for_status(first, **({"brokers": "0,1,2"} if role == "brokers" else {"live_gateways": "1000"}))
    first.wait_for(f"mainstem topic create t --partitions 12 --if-not-exists {CONFIG}")
    login = {
        "ssl_context": first.tls_context(),
        "sasl_plain_username": "admin",
        "sasl_plain_password": release.secret("mainstem-admin")["password"],
    }

    def network(ports):
        return stack.enter_context(closing(Outside(ports)))

    outside = network(release.external_ports(pods))
    (listed,) = re.findall(r"outside Kubernetes.*\n.*\) +(\S+)", release.notes)
    assert set(listed.split(",")) == {f"{host}:{port}" for host, port in addresses}
    bootstrap = listed.split(",")[0]
    assert round_trip(outside, bootstrap, **login) == set(range(12))
    assert outside.reached == addresses

    with pytest.raises(KafkaConnectionError):
        round_trip(outside, bootstrap, **{**login, "sasl_plain_password": "wrong"})
    with pytest.raises(KafkaConnectionError):
        round_trip(outside, bootstrap, **login, security_protocol="SASL_PLAINTEXT")
    with pytest.raises(KafkaConnectionError):
        round_trip(network({("other.example.com", 9094): last.ports["9094"]}), "other.example.com:9094", **login)

    # A client inside Kubernetes is still sent to the pods' own addresses, which are on loopback here.
    inside = network({("127.0.0.1", pod.ports["9092"]): pod.ports["9092"] for pod in pods.values()})
    assert round_trip(inside, f"127.0.0.1:{last.ports['9092']}", **login) == set(range(12))


@pytest.mark.parametrize(
    ("external", "addresses"),
    [
        (BALANCERS, [f"kafka-{n}.example.com:9094" for n in range(2)]),
        ({**NODE_PORTS, "host": "2001:db8::1"}, ["[2001:db8::1]:30000", "[2001:db8::1]:30001"]),
        ({"type": "LoadBalancer", "hosts": ["2001:db8::1", "b.test", "spare"]}, ["[2001:db8::1]:9094", "b.test:9094"]),
    ],
)
def test_each_pod_advertises_the_address_of_its_own_service(external, addresses, tmp_path):
    external = {**external, "annotations": {"example.com/pod": "{n}"}, "externalTrafficPolicy": "Local"}
    release = Release({"ipFamilies": ["IPv6"], "brokers": {"replicas": 2, "external": external}})
    services = [release.objects["Service", f"mainstem-broker-{n}"] for n in range(2)]
    for n, (pod, service) in enumerate(zip(release.pods(tmp_path).values(), services, strict=True)):
        config, spec = pod.effective_config(), service["spec"]
        assert config["kafka.advertised.listeners"] == f"external://{addresses[n]}"
        assert config["kafka.listeners"] == "external://[::]:9094"
        assert service["metadata"]["annotations"] == {"example.com/pod": str(n)}
        assert (spec["externalTrafficPolicy"], spec["ipFamilies"]) == ("Local", ["IPv6"])
        assert spec["publishNotReadyAddresses"] and [port["port"] for port in spec["ports"]] == [9094]


def test_a_pod_with_an_external_address_does_not_start_without_security(tmp_path):
    variables = {"MAINSTEM_SECURITY_ENABLE": "false", "MAINSTEM_INSECURE": "true"}
    environment = [{"name": name, "value": value} for name, value in variables.items()]
    pod, *_ = Release({"brokers": {"external": BALANCERS}, "extraEnv": environment}).pods(tmp_path).values()
    with pytest.raises(AssertionError, match=r"listener\.security\.protocol\.map"):
        pod.effective_config()


def test_the_notes_say_that_an_existing_certificate_needs_the_external_hosts():
    notes = Release({"brokers": {"external": BALANCERS}, "tls": {"existingSecret": "own"}}).notes
    assert re.search("kafka-2.example.com:9094\n.*WARNING.*Secret own", notes)


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"image": {}}, "image.repository is required"),
        ({"broker": {"replicas": 1}}, "'broker' not allowed"),
        ({"brokers": {"replicas": 0}}, "/brokers/replicas"),
        ({"fullnameOverride": "a" * 44}, "set fullnameOverride"),
        ({"config": {"kafka": {"listen": ":1"}}}, "config.kafka.listen is set twice, or is set by the chart"),
        ({"config": {"cluster.secret": "in a ConfigMap"}}, "config.cluster.secret is set by the chart"),
        ({"config": {"a = 1\nb": 2}}, "invalid propertyName"),
        ({"tiering": {"url": "s3://b/p", "accessKeyId": "id"}}, "need each other"),
        ({"tiering": {"existingSecret": "keys"}}, "tiering.url is required"),
        ({"tls": {"existingSecret": "own", "extraDnsNames": ["a.example"]}}, "do not apply"),
        ({"ipFamilies": ["IPv6", "IPv6"]}, "/ipFamilies"),
        ({"brokers": {"service": {"externalTrafficPolicy": "Local"}}}, "needs the type NodePort or LoadBalancer"),
        ({"brokers": {"service": {"loadBalancerSourceRanges": ["192.0.2.0/24"]}}}, "needs the type LoadBalancer"),
        ({"brokers": {"service": {"loadBalancerClass": "nlb"}}}, "loadBalancerClass needs the type LoadBalancer"),
        ({"brokers": {"external": {**NODE_PORTS, "loadBalancerClass": "nlb"}}}, "loadBalancerClass needs the type"),
        ({"brokers": {"external": {**BALANCERS, "loadBalancerClass": "a b"}}}, "/brokers/external/loadBalancerClass"),
        ({"serviceMonitor": {"enabled": True}}, "serviceMonitor.existingSecret is required"),
        ({"gateways": {"external": BALANCERS}}, "gateways.external needs gateways.replicas above 0"),
        ({"brokers": {"external": {**NODE_PORTS, "host": "0.0.0.0"}}}, "needs a host that clients can reach"),
        ({"gateways": {"external": {"host": "a.example"}}}, "gateways.external.host needs gateways.external.type"),
        ({"brokers": {"external": {"type": "ClusterIP"}}}, "/brokers/external/type"),
        ({"brokers": {"external": {"type": "LoadBalancer"}}}, "needs either brokers.external.host or"),
        ({"brokers": {"external": {**BALANCERS, "hosts": ["a"]}}}, "needs either brokers.external.host or"),
        ({"brokers": {"external": {**BALANCERS, "host": "a.example:9094"}}}, "/brokers/external/host"),
        ({"brokers": {"external": {**BALANCERS, "host": "$(id)"}}}, "/brokers/external/host"),
        ({"brokers": {"external": {**BALANCERS, "host": "a.example"}}}, "address a.example:9094, which"),
        ({"brokers": {"external": {**BALANCERS, "host": "192.0.2.99{n}"}}}, "192.0.2.990"),
        ({"brokers": {"external": {"type": "LoadBalancer", "hosts": ["a"]}}}, "an entry for each of the 3 pods"),
        ({"brokers": {"external": {**BALANCERS, "type": "NodePort"}}}, "firstNodePort and the type NodePort need"),
        ({"brokers": {"external": {**NODE_PORTS, "firstNodePort": 65_535}}}, "no port for pod 1"),
        ({"brokers": {"external": {**NODE_PORTS, "loadBalancerSourceRanges": ["::/0"]}}}, "the type LoadBalancer"),
        (
            {"brokers": {"external": NODE_PORTS}, "gateways": {"replicas": 1, "external": {**NODE_PORTS, "host": "b"}}},
            "the node port 30000",
        ),
        ({"brokers": {"external": BALANCERS}, "config": {"kafka": {"listeners": "a://:1"}}}, "config.kafka.listeners"),
        ({"brokers": {"external": BALANCERS}, "extraEnv": [{"name": "MAINSTEM_KAFKA_LISTENERS"}]}, "of extraEnv"),
        ({"brokers": {"external": BALANCERS}, "extraPorts": [{"name": "a", "port": 9094}]}, "the port 9094"),
    ],
)
def test_bad_values_are_rejected(values, message):
    done = helm("template", CHART, values=values)
    assert done.returncode != 0 and message in done.stderr, done.stderr


def test_the_pods_form_a_cluster_that_the_commands_of_the_notes_manage(stack, tmp_path):
    values = {"gateways": {"replicas": 1}, "serviceMonitor": {"enabled": True, "existingSecret": "scraper"}}
    release = Release(values)
    pods = release.pods(tmp_path)
    first, *_, gateway = pods.values()
    start(release, pods.values(), stack)
    wait_for_status(first, brokers="0,1,2", voters="0,1,2", live_gateways="1000")
    commands = re.findall(rf"kubectl -n {NAMESPACE} exec mainstem-broker-0 -- (.*)", release.notes)
    _status, password, _rule = map(first.run, commands)
    gateway.assert_rules_of_alice(password.strip())

    services = re.findall(r"(\S+):9092", release.notes)
    assert services == [f"{name}.{release.domain}" for name in ("mainstem", "mainstem-gateways")]
    for name in (*pods, *services, "mainstem", "mainstem.iot", "localhost"):
        with socket.create_connection(("127.0.0.1", first.ports["9092"])) as connection:
            first.tls_context().wrap_socket(connection, server_hostname=name).close()

    # A scrape as the ServiceMonitor describes it, by the user of the manual.
    manual = (ROOT / "docs" / "start" / "install.md").read_text()
    password, _rule = map(first.run, re.findall(r" -- (mainstem .*prometheus[^)\n]*)", manual))
    ((endpoint,),) = (one["spec"]["endpoints"] for one in release.of_kind("ServiceMonitor"))
    name, ca = endpoint["tlsConfig"]["serverName"], endpoint["tlsConfig"]["ca"]["secret"]
    (tmp_path / "ca").write_text(release.secret(ca["name"])[ca["key"]])
    curl = f"curl -fsS --cacert {tmp_path}/ca --connect-to ::127.0.0.1:9404 -u prometheus:{password.strip()}"
    for pod in pods.values():
        pod.wait_for(f"{curl} {endpoint['scheme']}://{name}{endpoint['path']} | grep mainstem_uptime_seconds")


def test_the_service_monitor_selects_one_service_of_each_role(everything):
    (monitor,) = (one["spec"] for one in everything.of_kind("ServiceMonitor"))
    (endpoint,) = monitor["endpoints"]
    scraped = [
        service["metadata"]["name"]
        for service in everything.of_kind("Service")
        if selects(monitor["selector"]["matchLabels"], service["metadata"]["labels"])
        and endpoint["port"] in (port["name"] for port in service["spec"]["ports"])
    ]
    assert scraped == ["plant-mainstem-broker", "plant-mainstem-gateway"]
    (relabeling,) = endpoint["relabelings"]
    assert (relabeling["targetLabel"], relabeling["replacement"]) == ("job", "iot/plant-mainstem")


def test_a_broker_with_existing_secrets_reaches_the_store_and_grows_to_three(s3_server, stack, tmp_path):
    existing = [
        secret("own-cluster", {"secret": "the secret of this cluster"}),
        secret("own-admin", {"username": "root", "password": "a password"}),
        secret("own-tls", Release({}).secret("mainstem-tls")),
        secret("own-tiering", {"access-key-id": tier.KEY_ID, "secret-access-key": tier.SECRET}),
    ]
    values = {section: {"existingSecret": f"own-{section}"} for section in ("cluster", "admin", "tls", "tiering")}
    values["tiering"] |= {"url": f"s3://{tier.BUCKET}/chart", "endpoint": s3_server.endpoint}
    one, three = (Release({**values, "brokers": {"replicas": count}}, existing=existing) for count in (1, 3))
    assert one.of_kind("Secret") == []
    (single,) = one.pods(tmp_path).values()
    start(one, [single], stack)
    single.run("curl -fsSk -u 'root:a password' https://127.0.0.1:9404/status")
    until(lambda: "store.json" in tier.S3Store(s3_server, "chart").objects(), "the node claims the store", LIMIT_S)

    # As a StatefulSet does: the new pods first, and then the update of the old one.
    first, *added = three.pods(tmp_path).values()
    first.ports = single.ports
    start(three, added, stack)
    single.process.terminate()
    assert single.process.wait(LIMIT_S) == 0
    start(three, [first], stack)
    wait_for_status(first, brokers="0,1,2", voters="0,1,2")
