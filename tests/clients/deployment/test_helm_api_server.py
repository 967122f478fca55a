"""The Helm chart against a real Kubernetes API server, which validates and stores objects and runs no pod.

`make package-test` runs this, since the server is a large download.
"""

import base64
import json
import re
import secrets
import ssl
import subprocess
import urllib.request
from contextlib import ExitStack

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from harness.broker import free_ports
from harness.chart import CHART, EVERYTHING, NAMESPACE, helm
from harness.containers import ROOT, deploy_tool
from harness.wait import until

pytestmark = [pytest.mark.chaos, pytest.mark.timeout(900)]
CORE = f"/api/v1/namespaces/{NAMESPACE}"


class ApiServer:
    def __init__(self, directory, stack):
        clients, peers, port = free_ports(3)
        self.url, self.token, self.directory = f"https://127.0.0.1:{port}", secrets.token_hex(), directory
        key = ec.generate_private_key(ec.SECP256R1())
        pem = serialization.Encoding.PEM, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
        (directory / "key").write_bytes(key.private_bytes(*pem))
        (directory / "tokens").write_text(f"{self.token},test,test,system:masters\n")
        etcd, peer = f"http://127.0.0.1:{clients}", f"http://127.0.0.1:{peers}"
        commands = {
            "etcd": f"--listen-client-urls={etcd} --advertise-client-urls={etcd} --listen-peer-urls={peer}"
            f" --initial-advertise-peer-urls={peer} --initial-cluster=default={peer}",
            "kube-apiserver": f"--etcd-servers={etcd} --bind-address=127.0.0.1 --secure-port={port} --cert-dir=."
            " --advertise-address=127.0.0.1 --endpoint-reconciler-type=none --token-auth-file=tokens"
            " --service-account-key-file=key --service-account-signing-key-file=key"
            f" --service-account-issuer={self.url} --service-cluster-ip-range=10.96.0.0/24",
        }
        log = stack.enter_context((directory / "log").open("w"))
        for name, flags in commands.items():
            process = subprocess.Popen([deploy_tool(name), *flags.split()], cwd=directory, env={}, stderr=log)
            stack.callback(process.wait)
            stack.callback(process.kill)
        until(self._is_ready, lambda: (directory / "log").read_text()[-3000:], 300, every_s=0.5)
        config = {
            "current-context": "test",
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "clusters": [{"name": "test", "cluster": {"server": self.url, "certificate-authority": "apiserver.crt"}}],
            "users": [{"name": "test", "user": {"token": self.token}}],
        }
        (directory / "kubeconfig").write_text(json.dumps(config))

    def _is_ready(self):
        try:
            return self.call("GET", "/readyz") == b"ok"
        except OSError:
            return False

    def call(self, method, path, body=None):
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": kind}
        request = urllib.request.Request(self.url + path, body and json.dumps(body).encode(), headers, method=method)
        context = ssl.create_default_context(cafile=self.directory / "apiserver.crt")
        with urllib.request.urlopen(request, context=context, timeout=60) as response:
            return response.read()

    def helm(self, *arguments, values=None):
        done = helm(*arguments, values=values, kubeconfig=self.directory / "kubeconfig")
        # The server warns of unknown fields, and of pods that the namespace's policy would reject.
        assert (done.returncode, done.stderr) == (0, ""), done.stderr

    def secrets(self, release):
        found = json.loads(self.call("GET", f"{CORE}/secrets?labelSelector=app.kubernetes.io/instance={release}"))
        return {one["metadata"]["name"]: one["data"] for one in found["items"]}


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with ExitStack() as stack:
        server = ApiServer(tmp_path_factory.mktemp("kubernetes"), stack)
        labels = {f"pod-security.kubernetes.io/{mode}": "restricted" for mode in ("enforce", "warn")}
        server.call("POST", "/api/v1/namespaces", {"metadata": {"name": NAMESPACE, "labels": labels}})
        yield server


def test_the_server_accepts_every_object_and_its_pods_as_restricted(server):
    server.call("POST", "/apis/scheduling.k8s.io/v1/priorityclasses", {"metadata": {"name": "high"}, "value": 1})
    # The longest name. A ServiceMonitor is no object of Kubernetes itself.
    values = {**EVERYTHING, "serviceMonitor": {}, "fullnameOverride": "a" * 43}
    server.helm("install", "plant", CHART, values=values)
    sets = json.loads(server.call("GET", f"/apis/apps/v1/namespaces/{NAMESPACE}/statefulsets"))["items"]
    sets = [one for one in sets if one["metadata"]["labels"]["app.kubernetes.io/instance"] == "plant"]
    assert len(sets) == 2
    for one in sets:
        pod = one["spec"]["template"]
        for claim in one["spec"].get("volumeClaimTemplates", []):
            name = claim["metadata"]["name"]
            server.call("POST", f"{CORE}/persistentvolumeclaims?dryRun=All", claim)
            pod["spec"]["volumes"].append({"name": name, "persistentVolumeClaim": {"claimName": name}})
        pod["metadata"]["name"] = pod["spec"]["hostname"] = f"{one['metadata']['name']}-0"
        server.call("POST", f"{CORE}/pods?dryRun=All", pod)


def test_a_release_of_the_earlier_chart_upgrades_and_changes_its_strategy(server, tmp_path):
    archive = subprocess.run(["git", "archive", "a197609c:deploy/helm"], cwd=ROOT, capture_output=True, check=True)
    subprocess.run(["tar", "-x", "-C", tmp_path], input=archive.stdout, check=True)
    sets = f"/apis/apps/v1/namespaces/{NAMESPACE}/statefulsets"
    # The earlier release has no `brokers.majorityWaitSeconds`, and gets its default of a day.
    grace_s = 340 + 86_400

    def upgraded(name, *flags):
        server.helm("upgrade", name, CHART, "--reuse-values", *flags)
        spec = json.loads(server.call("GET", f"{sets}/{name}-mainstem-broker"))["spec"]
        return spec["updateStrategy"]["type"], spec["template"]["spec"]["terminationGracePeriodSeconds"]

    for name in ("rolling", "manual"):
        server.helm("install", name, tmp_path / "mainstem", values={})
    assert upgraded("rolling") == ("RollingUpdate", grace_s)
    assert upgraded("rolling", "--set=brokers.updateStrategy=OnDelete") == ("OnDelete", grace_s)
    assert upgraded("rolling", "--set=brokers.updateStrategy=RollingUpdate") == ("RollingUpdate", grace_s)

    (patch,) = re.findall(r"kubectl patch .* -p '(.*)'", (ROOT / "CHANGELOG.md").read_text())
    server.call("PATCH", f"{sets}/manual-mainstem-broker", json.loads(patch))
    assert upgraded("manual", "--set=brokers.updateStrategy=OnDelete") == ("OnDelete", grace_s)


def test_an_upgrade_of_the_released_chart_adds_external_addresses_and_certifies_them(server, tmp_path):
    archive = subprocess.run(["git", "archive", "47fa2cc3:deploy/helm"], cwd=ROOT, capture_output=True, check=True)
    subprocess.run(["tar", "-x", "-C", tmp_path], input=archive.stdout, check=True)
    # The longest name.
    name = "b" * 43
    server.helm("install", "open", tmp_path / "mainstem", values={"fullnameOverride": name})
    before = server.secrets("open")[f"{name}-tls"]

    def certified_after(values):
        server.helm("upgrade", "open", CHART, "--reuse-values", values=values)
        issued = server.secrets("open")[f"{name}-tls"]
        assert issued["ca.crt"] == before["ca.crt"]
        certificate = x509.load_pem_x509_certificate(base64.b64decode(issued["tls.crt"]))
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        return {str(one.value) for one in names}

    released = certified_after({})
    assert server.secrets("open")[f"{name}-tls"] == before
    brokers = {"type": "NodePort", "host": "kafka-{n}.example.com", "firstNodePort": 30_000}
    gateways = {"type": "LoadBalancer", "hosts": ["192.0.2.1"], "loadBalancerSourceRanges": ["192.0.2.0/24"]}
    added = certified_after({"brokers": {"external": brokers}, "gateways": {"replicas": 1, "external": gateways}})
    assert added - released == {"192.0.2.1", *(f"kafka-{n}.example.com" for n in range(3))}
    assert certified_after({"brokers": {"replicas": 4}}) - added == {"kafka-3.example.com"}
    (port,) = json.loads(server.call("GET", f"{CORE}/services/{name}-broker-3"))["spec"]["ports"]
    assert (port["nodePort"], port["targetPort"]) == (30_003, 9094)


def test_generated_secrets_survive_upgrades_and_a_reinstallation(server):
    def upgraded(values):
        server.helm("upgrade", "--install", "mainstem", CHART, values=values)
        return server.secrets("mainstem")

    first = upgraded({})
    assert sorted(first) == ["mainstem-admin", "mainstem-ca", "mainstem-cluster", "mainstem-tls"]
    assert upgraded({"brokers": {"replicas": 5}, "gateways": {"replicas": 2}, "config": {"num.partitions": 2}}) == first
    server.helm("uninstall", "mainstem")
    assert upgraded({}) == first

    # A new name, or a deleted Secret, gives a new certificate from the same CA.
    values = {"tls": {"extraDnsNames": ["mqtt.example.com"]}}
    renamed = upgraded(values)
    server.call("DELETE", f"{CORE}/secrets/mainstem-tls")
    renewed = upgraded(values)
    issued = [found.pop("mainstem-tls") for found in (first, renamed, renewed)]
    assert first == renamed == renewed
    assert len({one["tls.crt"] for one in issued}) == 3 and len({one["ca.crt"] for one in issued}) == 1
    certificate, ca = (x509.load_pem_x509_certificate(base64.b64decode(issued[2][it])) for it in ("tls.crt", "ca.crt"))
    certificate.verify_directly_issued_by(ca)
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert "mqtt.example.com" in names.get_values_for_type(x509.DNSName)
