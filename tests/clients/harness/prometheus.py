"""The dashboard and the alert rules of deploy/, and a Prometheus server that runs the example configuration."""

import json
import math
import re
import shutil
import subprocess
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import yaml  # type: ignore[import-untyped]

from .broker import free_ports
from .secured import SecuredNode
from .wait import until

LIMIT_S = 60.0
DEPLOY = Path(__file__).resolve().parents[3] / "deploy"
DASHBOARD = json.loads((DEPLOY / "grafana" / "mainstem.json").read_text())
PANELS = [panel for panel in DASHBOARD["panels"] if panel["type"] != "row"]
QUERIES = [target for panel in PANELS for target in panel["targets"]]
# A metric of the broker in PromQL, with its label matchers.
SELECTOR = re.compile(r"\b(mainstem_\w+)(\{[^}]*\})?")


def read(name: str) -> Any:
    """A file of deploy/prometheus."""
    return yaml.safe_load((DEPLOY / "prometheus" / name).read_text())


RULES = [rule for group in read("alerts.yaml")["groups"] for rule in group["rules"]]


def _write_config(directory: Path, nodes: Sequence[SecuredNode], password: str) -> Path:
    """The example configuration, with other targets and short intervals, and the files that it names."""
    directory.mkdir()
    config = read("prometheus.yaml")
    config["global"] = {"scrape_interval": "1s", "evaluation_interval": "1s"}
    config["scrape_configs"][0]["static_configs"] = [{"targets": [node.listener("admin") for node in nodes]}]
    (directory / "prometheus.yaml").write_text(yaml.safe_dump(config))
    (directory / "prometheus.password").write_text(password + "\n")
    shutil.copy(nodes[0].ca, directory)
    shutil.copy(DEPLOY / "prometheus" / "alerts.yaml", directory)
    return directory / "prometheus.yaml"


class Prometheus:
    """Scrapes `nodes` every second as the user `prometheus`, and evaluates the alert rules."""

    def __init__(self, directory: Path, nodes: Sequence[SecuredNode], password: str) -> None:
        config = _write_config(directory, nodes, password)
        self.address = f"127.0.0.1:{free_ports(1)[0]}"
        self.log_path = directory / "prometheus.log"
        command = ["prometheus", f"--config.file={config}", f"--storage.tsdb.path={directory / 'data'}"]
        with self.log_path.open("wb") as log:
            self.process = subprocess.Popen([*command, f"--web.listen-address={self.address}"], stdout=log, stderr=log)

    def close(self) -> None:
        self.process.kill()
        self.process.wait(LIMIT_S)

    def wait_ready(self) -> None:
        def is_ready() -> bool:
            assert self.process.poll() is None, self.log_path.read_text()
            try:
                urllib.request.urlopen(f"http://{self.address}/-/ready", timeout=LIMIT_S).close()
            except OSError:
                return False
            return True

        until(is_ready, self.log_path.read_text, LIMIT_S, every_s=0.1)

    def get(self, path: str, **parameters: str) -> Any:
        """The data of a response of the HTTP API."""
        url = f"http://{self.address}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
        try:
            with urllib.request.urlopen(url, timeout=LIMIT_S) as response:
                return json.load(response)["data"]
        except urllib.error.HTTPError as error:
            raise AssertionError(f"{path} {parameters}: {error.read()!r}") from None

    def query(self, expression: str) -> list[tuple[dict[str, str], float]]:
        """The labels and the value of each series, without the NaN of a histogram that has no observations."""
        result = self.get("query", query=expression)["result"]
        series = [(one["metric"], float(one["value"][1])) for one in result]
        return [(labels, value) for labels, value in series if math.isfinite(value)]

    def alerts(self) -> set[str]:
        """The names of the pending and firing alerts."""
        return {alert["labels"]["alertname"] for alert in self.get("alerts")["alerts"]}
