"""The interface of a release: how it is recorded, and how a binary is asked for each part of it.

Only recording reads `--help` and config/mainstem.toml. The checks go by exit codes and by what a node serves.
"""

import json
import re
import tempfile
import tomllib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any, TypedDict

from confluent_kafka import KafkaError, KafkaException
from confluent_kafka.admin import ConfigResource, NewTopic  # type: ignore[attr-defined, unused-ignore]

from harness import openapi

from . import LIMIT_S, ROOT, metrics, pipes, wire
from .contents import unpack
from .deployment import Deployment, json_lines, run

# The routes outside `/api/v1`. The last is the console.
ROUTES = ["/metrics", "/healthz", "/readyz", "/status", "/"]
OPENMETRICS = "application/openmetrics-text"
# Accepted like keys, but config/mainstem.toml mentions them only in prose.
COARSER_UNITS = ["log.retention.hours", "log.retention.minutes", "log.roll.hours", "log.roll.jitter.hours"]
# Kubernetes sets these beside a Service called `mainstem`. They must not stop a node.
SERVICE_LINKS = ["MAINSTEM_PORT", "MAINSTEM_PORT_9092_TCP_ADDR", "MAINSTEM_SERVICE_HOST", "MAINSTEM_SERVICE_PORT_KAFKA"]
# The first of these that a flag or a positional argument takes is recorded as its value.
VALUES = ["1", "127.0.0.1:1", "127.0.0.1", "00000000-0000-0000-0000-000000000000/0", "User:a", "read"]
VALUES += ["user", "bash", "producer_byte_rate", "producer_byte_rate=1", "earliest"]
VALUES += ["00000000-0000-0000-0000-000000000000", "10", "2.0", "auto", "sha256", "prefix", "true", "3.1.1"]
VALUES += ["lost", "off", "1s", "1000000", "a=b", "acls"]
FREE_PORT = "127.0.0.1:0"
LISTENERS = dict.fromkeys(
    ["kafka.listen", "mqtt.listen", "mqtt.ws.listen", "admin.listen", "cluster.listen"], FREE_PORT
)
# `serve` exits with 1 when it fails to start, and with 2 when it rejects its configuration.
FAILED, REJECTED = 1, 2


class Interface(TypedDict):
    # Command lines that must parse.
    commands: list[str]
    # Key -> the default, then the other values of an enumeration.
    node_keys: dict[str, list[str]]
    variables: dict[str, str]
    topic_keys: dict[str, str]
    # Request -> media type and JSON keys.
    http: dict[str, list[str]]
    # Operation of the OpenAPI file -> its parameters, and the JSON keys of its request and its response.
    api: dict[str, list[str]]
    # Command -> JSON keys.
    json_output: dict[str, list[str]]
    # Command -> the lines that a pipe gets.
    piped_output: dict[str, list[str]]
    # API key -> lowest and highest version.
    kafka_apis: dict[str, list[int]]
    # Name -> type, then labels.
    metrics: dict[str, list[str]]
    make_targets: list[str]


# === checks: each returns the part of its argument that the binary does not have ===


def missing_commands(commands: Sequence[str]) -> list[str]:
    """Arguments are parsed from the left, so `--help` succeeds only if all before it are known, hidden or not."""
    # To start fewer processes, the long flags of a command are first tried together, and so are its short ones.
    groups: dict[str, list[str]] = {}
    for command in commands:
        groups.setdefault(re.sub(r"( --?)\w.*", r"\1", command), []).append(command)
    missing = []
    for group in groups.values():
        if not _parses(*group[0].split(), *(command.split()[-1] for command in group[1:])):
            missing += [command for command in group if not _parses(*command.split())]
    return [command for command in commands if command in missing]


def missing_keys_in_file(settings: Mapping[str, str], directory: Path) -> list[str]:
    def accepts(some: Mapping[str, str]) -> bool:
        path = directory / "mainstem.toml"
        lines = (f"{json.dumps(key)} = {_toml(value)}\n" for key, value in {**LISTENERS, **some}.items())
        path.write_text("".join(lines))
        done = run("config", "check", path)
        return done.returncode == 0 or _needs_other_keys(done.stderr)

    return _rejected(settings, accepts)


def missing_keys_in_flags(settings: Mapping[str, str]) -> list[str]:
    return _rejected(settings, lambda some: _serve_accepts(some, {}))


def missing_variables(variables: Mapping[str, str]) -> list[str]:
    return _rejected(variables, lambda some: _serve_accepts({}, some))


def missing_topic_keys(deployment: Deployment, configs: Mapping[str, str]) -> list[str]:
    admin = deployment.admin()

    def accepts(some: Mapping[str, str]) -> bool:
        topic = NewTopic("configured", 1, 1, config=dict(some))
        try:
            admin.create_topics([topic], validate_only=True, request_timeout=LIMIT_S)["configured"].result()
        except KafkaException as error:
            if error.args[0].code() != KafkaError.INVALID_CONFIG:
                raise
            return False
        return True

    return _rejected(configs, accepts)


def missing_kafka_versions(deployment: Deployment, apis: Mapping[str, Sequence[int]]) -> list[str]:
    advertised = wire.api_versions(deployment.bootstrap)
    missing = []
    for key, (low, high) in apis.items():
        first, last = advertised.get(int(key), (0, -1))
        missing += [f"API {key} v{version}" for version in range(low, high + 1) if not first <= version <= last]
    return missing


def missing_metrics(released: Mapping[str, Sequence[str]], families: Mapping[str, metrics.Family]) -> list[str]:
    return missing_items(released, {name: _shape(family) for name, family in families.items()})


def missing_items(released: Mapping[str, Sequence[str]], found: Mapping[str, Sequence[str]]) -> list[str]:
    return [f"{name}: {item}" for name, items in released.items() for item in items if item not in found.get(name, [])]


@cache
def _parses(*words: str) -> bool:
    return run(*words, "--help").returncode == 0


def _needs_other_keys(stderr: str) -> bool:
    """The keys and their values are known, and one is valid only beside another, as `cluster.tls=require` is."""
    others = ("warning: ", "mainstem: invalid configuration:")
    errors = [line for line in stderr.splitlines() if not line.startswith(others)]
    return bool(errors) and all(": needs " in line for line in errors)


def _rejected(settings: Mapping[str, str], accepts: Callable[[Mapping[str, str]], bool]) -> list[str]:
    """Tries all at once, and one by one only to name the culprits."""
    if accepts(settings):
        return []
    return [key for key, value in settings.items() if not accepts({key: value})] or ["(all together)"]


def _serve_accepts(settings: Mapping[str, str], variables: Mapping[str, str]) -> bool:
    """The data directory cannot be created, so a node that accepts its configuration fails right after that."""
    flags = [f"--set={key}={value}" for key, value in {**settings, **LISTENERS}.items()]
    done = run("serve", *flags, "--data-dir=/dev/null/data", variables=variables)
    assert done.returncode in (FAILED, REJECTED), f"exit code {done.returncode}\n{done.stderr}"
    # An unknown variable only warns.
    return (done.returncode == FAILED or _needs_other_keys(done.stderr)) and "unknown variable" not in done.stderr


def _toml(value: str) -> str:
    """Numbers and booleans bare, as users write them."""
    return value if re.fullmatch(r"true|false|-?\d+(\.\d+)?(e\+?\d+)?", value) else json.dumps(value)


def _shape(family: metrics.Family) -> list[str]:
    return [family["type"], *(f"label {label}" for label in family["labels"])]


# === observations ===


@contextmanager
def one_node(directory: Path) -> Iterator[Deployment]:
    """A node with every kind of listener, so that its status has all keys."""
    settings = {**metrics.SETTINGS, "cluster.listen": FREE_PORT, "kafka.listeners": f"named://{FREE_PORT}"}
    with Deployment(directory, 1, settings) as deployment:
        deployment.start()
        yield deployment


def http(deployment: Deployment, requests: Sequence[str]) -> dict[str, list[str]]:
    """The media type and JSON keys of each request that gets a 200. A request is a route, and perhaps an `Accept`."""
    found = {}
    for request in requests:
        route, _, accept = request.partition(" ")
        status, headers, body = deployment.nodes[0].get(route, {"Accept": accept or "*/*"}, LIMIT_S)
        if status == 200:
            media_type = headers.get_content_type()
            found[request] = [media_type, *(json_keys(json.loads(body)) if media_type == "application/json" else [])]
    return found


def json_output(deployment: Deployment, release: Path, directory: Path) -> dict[str, list[str]]:
    """The keys that commands print with `--json`. Those of `log` are asked about a fixture of the release."""
    node, keys = deployment.nodes[0], dict[str, set[str]]()
    for command in ("status", "nodes"):
        printed = run("cluster", command, "--json", "--admin", f"{node.host}:{node.ports['admin']}").stdout
        keys[f"cluster {command}"] = set(json_keys(json.loads(printed)))
    unpack(release / "one-node-killed.tar.xz", directory)
    data_dir = directory / "node-1" / "data"
    for item in json_lines("log", "dump", "--json", "--records", "--index", data_dir):
        keys.setdefault(f"log dump, kind {item['kind']}", set()).update(item)
    # Cut short, so that there is a finding.
    max(data_dir.glob("log/partitions/*/*/*.log"), key=lambda path: path.stat().st_size).write_bytes(b"")
    for item in map(json.loads, run("log", "verify", "--json", data_dir).stdout.splitlines()):
        if item["severity"] in ("damage", "summary"):
            keys.setdefault(f"log verify, severity {item['severity']}", set()).update(item)
    return {command: sorted(names) for command, names in sorted(keys.items())}


def json_keys(value: Any, path: str = "") -> list[str]:
    """The path of every key, as jq writes it."""
    if isinstance(value, dict):
        return [found for key in sorted(value) for found in (f"{path}.{key}", *json_keys(value[key], f"{path}.{key}"))]
    if isinstance(value, list):
        return sorted({found for item in value for found in json_keys(item, f"{path or '.'}[]")})
    return []


def api() -> dict[str, list[str]]:
    """What the OpenAPI file describes. test_api_contract.py checks that a node does what the file says."""
    found = {}
    for path, methods in openapi.document()["paths"].items():
        for method in methods:
            operation = openapi.operation(method, path)
            items = [f"?{parameter['name']}" for parameter in operation.get("parameters", [])]
            bodies = {"request": operation.get("requestBody", {}), "response": operation["responses"].get("200", {})}
            for name, body in bodies.items():
                items += _schema_keys(body.get("content", {}).get(openapi.JSON, {}).get("schema"), name)
            found[f"{method.upper()} {path}"] = sorted(set(items))
    return found


def _schema_keys(schema: Any, path: str) -> Iterator[str]:
    if not isinstance(schema, dict):
        return
    for name, value in schema.get("properties", {}).items():
        yield f"{path}.{name}"
        yield from _schema_keys(value, f"{path}.{name}")
    for keyword in ("items", "additionalProperties"):
        yield from _schema_keys(schema.get(keyword), f"{path}[]")
    for part in (*schema.get("allOf", []), *schema.get("oneOf", [])):
        yield from _schema_keys(part, path)


def makefiles() -> str:
    """The text of the Makefile and of the file that it includes."""
    return (ROOT / "Makefile").read_text() + (ROOT / "deploy/release.mk").read_text()


def make_targets(makefile: str) -> list[str]:
    """The targets that have a rule. A name that is only declared `.PHONY` has none."""
    rules = re.findall(r"^([a-z][\w -]*):(?![:=]*=)(?!\s*(?:export\s+)?\w+\s*[:+?]?=)", makefile, re.MULTILINE)
    return sorted({target for rule in rules for target in rule.split()})


# === recording ===


def record(release: Path) -> Interface:
    """The interface of the binary under test, which must be built from this checkout."""
    node_keys = _documented_keys()
    variables = {_variable(key): values[0] for key, values in node_keys.items()}
    registered = metrics.in_sources()
    with tempfile.TemporaryDirectory() as scratch, one_node(Path(scratch, "node")) as deployment:
        families = metrics.collect(Path(scratch, "cluster"), registered)
        assert families.keys() == registered, f"reported or registered, not both: {families.keys() ^ registered}"
        deployment.create_topic("plain", 1, {})
        admin, topic = deployment.admin(), ConfigResource("topic", "plain")
        topic_configs = admin.describe_configs([topic])[topic].result()
        return Interface(
            commands=["--version", "-V", "-h", *_commands([])],
            node_keys=node_keys,
            variables={**variables, **dict.fromkeys(SERVICE_LINKS, "1")},
            topic_keys={name: entry.value for name, entry in sorted(topic_configs.items())},
            http=http(deployment, [*ROUTES, f"/metrics {OPENMETRICS}"]),
            api=api(),
            json_output=json_output(deployment, release, Path(scratch, "fixture")),
            piped_output=pipes.observe(Path(scratch, "pipes")),
            kafka_apis={str(key): list(span) for key, span in sorted(wire.api_versions(deployment.bootstrap).items())},
            metrics={name: _shape(family) for name, family in families.items()},
            make_targets=_documented_make_targets(),
        )


def _commands(words: list[str]) -> Iterator[str]:
    """Every command below `words`, and one command line for each flag."""
    text = run(*words, "-h").stdout
    line = list(words)
    for _ in re.findall(r"^  <[\w=]+>", text, re.MULTILINE):
        line.append(next(value for value in VALUES if _parses(*line, value)))
    if words:
        yield " ".join(line)
    for short, flag, takes_value in re.findall(r"^  (?:(-\w), | {4})(--[\w-]+)( <)?", text, re.MULTILINE):
        if flag not in ("--help", "--version"):
            suffix = next(f"={value}" for value in VALUES if _parses(*line, f"{flag}={value}")) if takes_value else ""
            yield from (" ".join([*line, name + suffix]) for name in (flag, short) if name)
    for command in re.findall(r"^  ([a-z][\w-]*) ", text, re.MULTILINE):
        if command != "help":
            yield from _commands([*words, command])


def _variable(key: str) -> str:
    return "MAINSTEM_" + key.removeprefix("mainstem.").upper().replace(".", "_")


def _documented_make_targets() -> list[str]:
    """The targets that `make help` lists or the manual shows."""
    rules = makefiles()
    manual = "".join(page.read_text() for page in (*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md")))
    listed = re.findall(r"^([a-z-]+):.*## ", rules, re.MULTILINE)
    shown = re.findall(r"\bmake (?:-s )?([a-z][a-z-]*)", manual)
    return [target for target in make_targets(rules) if target in listed or target in shown]


def _documented_keys() -> dict[str, list[str]]:
    keys = {}
    for paragraph in (ROOT / "config" / "mainstem.toml").read_text().split("\n\n"):
        if setting := re.search(r'^#"?([a-z][\w.]*)"? = (.*)$', paragraph, re.MULTILINE):
            default = tomllib.loads(f"value = {setting[2]}")["value"]
            default = default if isinstance(default, str) else setting[2]
            choices = re.search(r"Allowed: one of (.*?)\. ", paragraph.replace("\n# ", " "))
            keys[setting[1]] = list(dict.fromkeys([default, *(choices[1].split(", ") if choices else [])]))
    return {**keys, **{key: ["1"] for key in COARSER_UNITS}}
