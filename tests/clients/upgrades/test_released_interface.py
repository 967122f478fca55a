"""Nothing that the last release documented for operators and clients disappears. Additions are free.

Each check is also given something that no release has, and must report exactly that.
"""

import json
import subprocess

import pytest

from harness.broker import Broker, binary, free_ports
from harness.wait import until
from released import FIXTURES, LAST_RELEASE, LIMIT_S, interface, metrics, pipes
from released.deployment import environment

RELEASE = FIXTURES / LAST_RELEASE


@pytest.fixture
def released():
    return json.loads((RELEASE / "interface.json").read_text())


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with interface.one_node(tmp_path_factory.mktemp("interface")) as deployment:
        yield deployment


@pytest.fixture(scope="module")
def piped_output(tmp_path_factory):
    return pipes.observe(tmp_path_factory.mktemp("pipes"))


def test_commands_and_flags_parse(released):
    assert interface.missing_commands(released["commands"]) == []
    absent = ["absent", "log absent", "serve --absent", "log verify x --absent=1", "serve --insecure=1"]
    assert interface.missing_commands(absent) == absent


def test_node_keys_are_accepted_in_a_file_and_by_set(released, tmp_path):
    def missing(settings):
        return {*interface.missing_keys_in_file(settings, tmp_path), *interface.missing_keys_in_flags(settings)}

    keys = released["node_keys"]
    assert missing({key: values[0] for key, values in keys.items()}) == set()
    assert [f"{key}={value}" for key, values in keys.items() for value in values[1:] if missing({key: value})] == []
    some = {"num.partitions": "1", "absent.key": "1"}
    assert interface.missing_keys_in_file(some, tmp_path) == interface.missing_keys_in_flags(some) == ["absent.key"]


def test_environment_variables_are_accepted(released):
    assert interface.missing_variables(released["variables"]) == []
    assert interface.missing_variables({"MAINSTEM_NODE_ID": "1", "MAINSTEM_ABSENT": "1"}) == ["MAINSTEM_ABSENT"]


@pytest.mark.parametrize("source", ["flags", "environment", "file"])
def test_settings_take_effect(source, tmp_path):
    """A flag or a variable that is still accepted may have lost its effect."""
    node = Broker(tmp_path, restartable=True)
    listeners = {name: f"127.0.0.1:{port}" for name, port in {**node.ports, "cluster": free_ports(1)[0]}.items()}
    settings = {f"{name.replace('_', '.')}.listen": address for name, address in listeners.items()}
    settings |= {"node.id": "7", "data.dir": str(node.data_dir), "kafka.advertise": "localhost:1"}
    settings["cluster.seeds"] = listeners["cluster"]
    flags, variables = [], {}
    if source == "flags":
        flags = [word for key, value in settings.items() for word in ("--" + key.replace(".", "-"), value)]
    elif source == "environment":
        variables = {"MAINSTEM_" + key.upper().replace(".", "_"): value for key, value in settings.items()}
    else:
        (tmp_path / "mainstem.toml").write_text("".join(f'{key} = "{value}"\n' for key, value in settings.items()))
        flags = ["--config", tmp_path / "mainstem.toml"]
    with node.log_path.open("wb") as log:
        command = [binary(), "serve", *flags, "--set", "mainstem.journal.bytes=0"]
        node.process = subprocess.Popen(command, stdout=log, stderr=log, cwd=tmp_path, env=environment(variables))
    try:
        until(lambda: node.assert_alive() or node.ready(), node.log_tail, LIMIT_S)
        status = node.status()
    finally:
        node.kill()
    assert (status["node_id"], status["data_dir"]) == (7, str(node.data_dir))
    assert status["listeners"].items() >= {**listeners, "kafka_advertised": "localhost:1"}.items()


def test_topic_configs_are_accepted(released, node):
    assert interface.missing_topic_keys(node, released["topic_keys"]) == []
    assert interface.missing_topic_keys(node, {"retention.ms": "1", "absent.key": "1"}) == ["absent.key"]


def test_http_routes_answer_with_their_media_types_and_keys(released, node):
    def missing(routes):
        return interface.missing_items(routes, interface.http(node, list(routes)))

    assert missing(released["http"]) == []
    absent = {"/absent": ["text/plain"], "/status": [".pid", ".listeners.absent"]}
    assert missing(absent) == ["/absent: text/plain", "/status: .listeners.absent"]


def test_the_admin_api_has_its_operations_parameters_and_keys(released):
    operations, found = released["api"], interface.api()
    assert operations.keys() <= found.keys() and interface.missing_items(operations, found) == []
    absent = {"GET /topics": ["?limit", "response.items[].name", "response.absent"]}
    assert interface.missing_items(absent, found) == ["GET /topics: response.absent"]


def test_json_output_of_commands_has_its_keys(released, node, tmp_path):
    found = interface.json_output(node, RELEASE, tmp_path)
    assert interface.missing_items(released["json_output"], found) == []
    assert interface.missing_items({"cluster nodes": [".[].node", ".[].absent"]}, found) == [
        "cluster nodes: .[].absent"
    ]


def test_pipes_get_their_lines_and_fields(released, piped_output):
    assert pipes.missing_lines(released["piped_output"], piped_output) == []


def test_piped_output_may_only_gain_lines_and_last_fields():
    def passes(command, *lines):
        return not pipes.missing_lines({command: ["topic=a size=N", "  partition=N"]}, {command: lines})

    assert passes("topic describe", 'topic=a size=N note="b c" id=UUID', "  rate=N", "  partition=N")
    for first in ("topic=a", "topic=a bytes=N", "size=N topic=a", "topic=a id=UUID size=N", "topic=a size=NKiB"):
        assert not passes("topic describe", first, "  partition=N"), first
    assert not passes("topic describe", "topic=a size=N")
    assert not passes("topic describe", "  partition=N", "topic=a size=N")
    assert not passes("topic consume", "a heading", "topic=a size=N", "  partition=N")


def test_kafka_api_versions_are_advertised(released, node):
    assert interface.missing_kafka_versions(node, released["kafka_apis"]) == []
    assert interface.missing_kafka_versions(node, {"18": [-1, 0], "999": [0, 0]}) == ["API 18 v-1", "API 999 v0"]


def test_metrics_are_reported_with_their_types_and_labels(released, tmp_path):
    families = metrics.collect(tmp_path, released["metrics"])
    assert interface.missing_metrics(released["metrics"], families) == []
    absent = {"mainstem_absent": ["gauge"], "mainstem_topics": ["counter", "label absent"]}
    assert interface.missing_metrics(absent, families) == [
        "mainstem_absent: gauge",
        "mainstem_topics: counter",
        "mainstem_topics: label absent",
    ]


def test_make_targets_have_rules(released):
    targets = interface.make_targets(interface.makefiles())
    assert [target for target in released["make_targets"] if target not in targets] == []
    assert interface.make_targets(".PHONY: a gone\nx := 1\ngone: V = 1\na b: c ## help\n\techo d: e\n") == ["a", "b"]
