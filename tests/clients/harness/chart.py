"""The Helm chart: what it renders, and its pods as the kubelet would start them."""

import base64
import json
import os
import re
import subprocess
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import yaml  # type: ignore[import-untyped]

from .broker import free_ports
from .containers import ROOT, Container, deploy_tool

CHART = ROOT / "deploy" / "helm" / "mainstem"
NAMESPACE = "iot"
HOSTNAME = "external-dns.alpha.kubernetes.io/hostname"
Object = dict[str, Any]


def helm(
    *arguments: str | Path, values: Mapping[str, Any] | None = None, kubeconfig: Path | str = os.devnull
) -> subprocess.CompletedProcess[str]:
    """Never uses the caller's cluster."""
    command = [deploy_tool("helm"), *arguments, "--namespace", NAMESPACE]
    if values is not None:
        command += ["--values", "-"]
        values = {"image": {"repository": "registry.example.com/mainstem"}, **values}
    environment = {"KUBECONFIG": str(kubeconfig), "HOME": "/nonexistent"}
    return subprocess.run(command, input=json.dumps(values), env=environment, capture_output=True, text=True)


def secret(name: str, data: Mapping[str, str]) -> Object:
    encoded = {key: base64.b64encode(text.encode()).decode() for key, text in data.items()}
    return {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "data": encoded}


class Pod(Container):
    """A container that also has the port of the listener `external`."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        (self.ports["9094"],) = free_ports(1)

    def on_loopback(self, text: str) -> str:
        """The advertised external address stays, because only clients use it."""
        advertised = re.search(r'"kafka.advertised.listeners=.*?"', text)
        if not advertised:
            return super().on_loopback(text)
        return advertised[0].join(map(super().on_loopback, text.split(advertised[0])))


class Release:
    """The objects of a rendered release, beside the `existing` ones of its namespace."""

    def __init__(self, values: Mapping[str, Any], name: str = "mainstem", existing: Iterable[Object] = ()) -> None:
        done = helm("install", name, CHART, "--dry-run=client", "--output=json", values=values)
        assert done.returncode == 0, done.stderr
        release = json.loads(done.stdout)
        self.notes: str = release["info"]["notes"]
        self.rendered: list[Object] = [one for one in yaml.safe_load_all(release["manifest"]) if one]
        self.objects = {(one["kind"], one["metadata"]["name"]): one for one in (*self.rendered, *existing)}
        self.domain = f"{NAMESPACE}.svc.{values.get('clusterDomain', 'cluster.local')}"

    def of_kind(self, kind: str) -> list[Object]:
        return [one for one in self.rendered if one["kind"] == kind]

    def secret(self, name: str) -> dict[str, str]:
        return {key: base64.b64decode(text).decode() for key, text in self.objects["Secret", name]["data"].items()}

    def pods(self, directory: Path) -> dict[str, Container]:
        """By the names that the cluster's DNS gives them. Each is in a zone of its own."""
        peers: dict[str, Container] = {}
        for one in self.of_kind("StatefulSet"):
            pod = one["spec"]["template"]["spec"]
            (container,) = pod["containers"]
            assert container["command"] == ["/bin/sh", "-c"]
            service = self.objects["Service", one["spec"]["serviceName"]]
            assert service["spec"]["clusterIP"] == "None" and service["spec"]["publishNotReadyAddresses"]
            for ordinal in range(one["spec"]["replicas"]):
                name = f"{one['metadata']['name']}-{ordinal}"
                fields = {"metadata.name": name, "metadata.labels['topology.kubernetes.io/zone']": f"zone-{ordinal}"}
                environment = self._environment(container["env"], fields)
                command, files = _expand(container["args"][0], environment), self._files(pod)
                host = f"{name}.{service['metadata']['name']}.{self.domain}"
                peers[host] = Pod(directory / name, command, environment, files, peers)
        return peers

    def external_ports(self, pods: Mapping[str, Container]) -> dict[tuple[str, int], int]:
        """Stands in for external-dns and the Services: the pod's port on loopback, by external host and port."""
        by_name = {host.split(".")[0]: pod for host, pod in pods.items()}
        ports = {}
        for service in self.of_kind("Service"):
            if name := service["spec"]["selector"].get("statefulset.kubernetes.io/pod-name"):
                (port,) = service["spec"]["ports"]
                host = service["metadata"]["annotations"][HOSTNAME]
                ports[host, port.get("nodePort", port["port"])] = by_name[name].ports[str(port["port"])]
        return ports

    def _environment(self, variables: Iterable[Object], fields: Mapping[str, str]) -> dict[str, str]:
        found: dict[str, str] = {}
        for variable in variables:
            match variable:
                case {"value": value}:
                    found[variable["name"]] = _expand(value, found)
                case {"valueFrom": {"fieldRef": {"fieldPath": path}}}:
                    found[variable["name"]] = fields[path]
                case _:
                    reference = variable["valueFrom"]["secretKeyRef"]
                    data = self.secret(reference["name"])
                    if reference["key"] in data or not reference.get("optional"):
                        found[variable["name"]] = data[reference["key"]]
        return found

    def _files(self, pod: Object) -> dict[str, str]:
        mounts = {mount["name"]: mount for mount in pod["containers"][0]["volumeMounts"]}
        files: dict[str, str] = {}
        for volume in pod["volumes"]:
            if "secret" in volume:
                data = self.secret(volume["secret"]["secretName"])
            else:
                data = self.objects["ConfigMap", volume["configMap"]["name"]]["data"] if "configMap" in volume else {}
            mount = mounts[volume["name"]]
            if "subPath" in mount:
                files[mount["mountPath"]] = data[mount["subPath"]]
            else:
                files |= {f"{mount['mountPath']}/{key}": text for key, text in data.items()}
        return files


def _expand(text: str, environment: Mapping[str, str]) -> str:
    """Kubernetes replaces $(NAME) by an earlier variable, and $$ by $."""
    return re.sub(r"\$\$|\$\((.*?)\)", lambda it: "$" if it[0] == "$$" else environment.get(it[1], it[0]), text)


# Every optional object and field of the chart.
_PLACEMENT = {
    "antiAffinity": "required",
    "nodeSelector": {"pool": "brokers"},
    "tolerations": [{"key": "dedicated", "operator": "Exists"}],
    "priorityClassName": "high",
    "podAnnotations": {"example.com/owner": "iot"},
    "updateStrategy": "OnDelete",
    "service": {
        "type": "LoadBalancer",
        "annotations": {"example.com/internal": "true"},
        "externalTrafficPolicy": "Local",
        "loadBalancerClass": "example.com/internal",
        "loadBalancerSourceRanges": ["192.0.2.0/24"],
    },
}
EVERYTHING = {
    "image": {"repository": "registry.example.com/mainstem", "tag": "1", "pullSecrets": ["registry"]},
    "clusterDomain": "k8s.example",
    "ipFamilies": ["IPv4"],
    "config": {"num": {"partitions": 6}, "log.retention.ms": 2_592_000_000, "mqtt.client.id.pattern": '%u"<\\*'},
    "brokers": {"replicas": 6, "voters": 5, "persistence": {"size": "1Ti", "storageClass": "fast"}, **_PLACEMENT},
    "gateways": {"replicas": 2, **_PLACEMENT},
    "tls": {"extraDnsNames": ["mqtt.example.com"], "extraIpAddresses": ["192.0.2.1"]},
    "tiering": {"url": "s3://bucket/prefix", "region": "eu-west-1", "accessKeyId": "id", "secretAccessKey": "key"},
    "serviceAccount": {"annotations": {"example.com/role": "mainstem"}},
    "serviceMonitor": {"enabled": True, "existingSecret": "scraper", "labels": {"release": "prometheus"}},
    "extraEnv": [{"name": "MAINSTEM_LOG_FORMAT", "value": "json"}],
    "extraVolumes": [{"name": "audit", "emptyDir": {}}],
    "extraVolumeMounts": [{"name": "audit", "mountPath": "/audit"}],
}
