"""The layers of broker configs: one broker's over the cluster default, over the node's configuration."""

import re

import pytest

from harness.admin_wire import APPEND, BROKER, BROKER_LOGGER, DELETE, SUBTRACT, TOPIC, Wire
from harness.kafka_clients import Tools
from harness.wait import until

RESTARTABLE = True
SETTINGS = {
    "log.retention.ms": "4000000",
    "num.partitions": "1",
    "cluster.secret": "a secret of sufficient length, never described",
    "mainstem.log.level": "info,mainstem_log=warn",
}
OF_TOPIC, OF_BROKER, OF_CLUSTER, STATIC, DEFAULT, OF_LOGGER = range(1, 7)
INVALID_TOPIC, INVALID_CONFIG, INVALID_REQUEST = 17, 40, 42
RETENTION, MIN_INSYNC = "log.retention.ms", "min.insync.replicas"


@pytest.fixture
def wire(broker):
    wire = Wire(broker.bootstrap)
    wire.create_topics({"t": 1})
    yield wire
    wire.alter(BROKER, "", MIN_INSYNC, None, DELETE)
    for kind, name in [(TOPIC, "t"), (BROKER, "1"), (BROKER, "")]:
        assert wire.replace(kind, name, {}).code == 0


def in_force(wire, kind, name, key):
    entry = wire.describe(kind, name)[key]
    return entry.value, entry.source


def test_layers_have_kafkas_precedence_and_survive_a_restart(broker, wire):
    layers = [(TOPIC, "t", "retention.ms", "1000000"), (BROKER, "1", RETENTION, "2000000")]
    layers.append((BROKER, "", RETENTION, "3000000"))
    for layer in layers:
        assert wire.alter(*layer).code == 0
    broker.restart()
    synonyms = [
        ("retention.ms", "1000000", OF_TOPIC),
        (RETENTION, "2000000", OF_BROKER),
        (RETENTION, "3000000", OF_CLUSTER),
        (RETENTION, "4000000", STATIC),
        (RETENTION, "604800000", DEFAULT),
    ]
    assert wire.describe(BROKER, "1")[RETENTION] == ("2000000", False, OF_BROKER, False, synonyms[1:], 5)
    assert wire.describe(BROKER, "") == {RETENTION: ("3000000", False, OF_CLUSTER, False, synonyms[2:3], 5)}
    for kind, name, key, _ in layers:
        assert wire.alter(kind, name, key, None, DELETE).code == 0
        synonyms.pop(0)
        entry = wire.describe(TOPIC, "t")["retention.ms"]
        assert (entry.value, entry.source, entry.synonyms) == (*synonyms[0][1:], synonyms)


def test_alter_configs_replaces_one_layer_only(wire):
    assert wire.replace(BROKER, "", {RETENTION: "-1"}).code == 0
    assert wire.replace(BROKER, "1", {"log.roll.ms": "5000000"}).code == 0
    assert wire.replace(BROKER, "1", {"log.segment.bytes": "2000000"}).code == 0
    assert in_force(wire, TOPIC, "t", "retention.ms") == ("-1", OF_CLUSTER)
    assert in_force(wire, TOPIC, "t", "segment.ms") == ("604800000", DEFAULT)
    assert wire.replace(BROKER, "", {}).code == 0
    assert in_force(wire, TOPIC, "t", "segment.bytes") == ("2000000", OF_BROKER)
    assert in_force(wire, TOPIC, "t", "retention.ms") == ("4000000", STATIC)


def test_min_insync_replicas_is_never_one_brokers_and_is_not_removed_by_omission(wire):
    assert wire.alter(BROKER, "1", MIN_INSYNC, "2").code == INVALID_CONFIG
    assert wire.alter(BROKER, "1", MIN_INSYNC, None, DELETE).code == INVALID_CONFIG
    assert wire.alter(BROKER, "", MIN_INSYNC, "2").code == 0
    assert wire.replace(BROKER, "", {RETENTION: "-1"}).code == INVALID_CONFIG
    assert wire.replace(BROKER, "1", {RETENTION: "-1"}).code == 0
    assert in_force(wire, BROKER, "1", MIN_INSYNC) == ("2", OF_CLUSTER)


def test_a_key_is_read_only_exactly_if_it_cannot_be_altered(wire):
    for key, entry in wire.describe(BROKER, "1").items():
        code = wire.alter(BROKER, "", key, entry.value or "").code
        assert code == (INVALID_REQUEST if entry.read_only else 0), key


def test_static_keys_and_secrets_are_described_as_such(broker, wire):
    assert in_force(wire, BROKER, "1", "num.partitions") == ("1", STATIC), "set, although to its default"
    assert in_force(wire, BROKER, "1", "delete.topic.enable") == ("true", DEFAULT)
    assert in_force(wire, BROKER, "1", "log.dirs") == (str(broker.data_dir), STATIC)
    secret = wire.describe(BROKER, "1")["cluster.secret"]
    assert (secret.value, secret.sensitive, secret.source) == (None, True, STATIC)
    assert {value for _, value, _ in secret.synonyms} == {None}


def test_consoles_find_the_keys_that_they_read(broker, wire):
    assert in_force(wire, BROKER, "1", "default.replication.factor") == ("1", DEFAULT)
    assert in_force(wire, BROKER, "1", "advertised.listeners") == (f"KAFKA://{broker.bootstrap}", STATIC)
    assert in_force(wire, BROKER, "1", "inter.broker.protocol.version") == ("4.0-IV3", DEFAULT)
    assert in_force(wire, BROKER, "1", "log.roll.hours") == ("168", DEFAULT)
    assert wire.alter(BROKER, "1", RETENTION, "-1").code == 0
    assert in_force(wire, BROKER, "1", "log.retention.hours") == ("2", STATIC)


def test_values_are_printed_as_kafka_prints_them(wire):
    for key, value, shown in [
        ("cleanup.policy", " delete , compact,delete", "delete,compact"),
        ("retention.ms", " +5", "5"),
        ("preallocate", "TRUE", "true"),
        ("min.cleanable.dirty.ratio", "1e-4", "1.0E-4"),
        ("max.message.bytes", "2147483647", "2147483647"),
    ]:
        assert wire.alter(TOPIC, "t", key, value).code == 0
        assert in_force(wire, TOPIC, "t", key) == (shown, OF_TOPIC)


def test_list_operations_start_from_the_value_in_force_in_their_layer(wire):
    key = "log.cleanup.policy"
    assert wire.alter(BROKER, "1", key, "compact", APPEND).code == 0
    assert in_force(wire, TOPIC, "t", "cleanup.policy") == ("delete,compact", OF_BROKER)
    assert wire.alter(BROKER, "", key, "delete", SUBTRACT).code == 0
    assert in_force(wire, BROKER, "", key) == ("", OF_CLUSTER)


@pytest.mark.parametrize(
    ("request_", "code"),
    [
        ((BROKER, "1", RETENTION, "x"), INVALID_REQUEST),
        ((BROKER, "", RETENTION, "0"), INVALID_REQUEST),
        ((BROKER, "", RETENTION, "-2"), 0),
        ((BROKER, "2", RETENTION, "1"), INVALID_REQUEST),
        ((BROKER, "1", RETENTION, "1", APPEND), INVALID_CONFIG),
        ((BROKER, "1", "num.partitions", None, DELETE), 0),
        ((TOPIC, "t", "absent.key", None, DELETE), 0),
        ((TOPIC, "t", "absent.key", "1"), INVALID_CONFIG),
        ((TOPIC, "t", "retention.ms", None), INVALID_REQUEST),
        ((TOPIC, "absent", "retention.ms", "x"), INVALID_CONFIG),
        ((TOPIC, "", "retention.ms", "1"), INVALID_REQUEST),
        ((TOPIC, "a b", "retention.ms", "1"), INVALID_TOPIC),
    ],
)
def test_alterations_get_kafkas_error_codes(wire, request_, code):
    assert wire.alter(*request_).code == code


def test_log_levels_are_described_and_read_only(wire):
    levels = {name: entry[:3] for name, entry in wire.describe(BROKER_LOGGER, "1").items()}
    assert levels == {"root": ("INFO", True, OF_LOGGER), "mainstem_log": ("WARN", True, OF_LOGGER)}
    outcome = wire.alter(BROKER_LOGGER, "1", "root", "DEBUG")
    assert outcome.code == INVALID_REQUEST and "mainstem.log.level" in outcome.message


def test_a_dynamic_log_level_applies_until_it_is_deleted(broker, wire):
    key = "mainstem.log.level"

    def applies(level):
        until(lambda: re.search(f'changed the log level filter="?{level}', broker.log_path.read_text()), level)

    def logs_debug_lines():
        start = len(broker.log_path.read_text())
        Wire(broker.bootstrap).describe(BROKER, "1")
        return "DEBUG" in broker.log_path.read_text()[start:]

    assert wire.alter(BROKER, "", key, "debug").code == 0
    until(logs_debug_lines, "a debug line")
    assert wire.describe(BROKER_LOGGER, "1")["root"].value == "DEBUG"
    assert wire.alter(BROKER, "1", key, "info,own=warn").code == 0
    applies("info,own=warn")
    assert not logs_debug_lines()
    before = broker.log_path.read_text().count(SETTINGS[key])
    for name in ("", "1"):
        assert wire.alter(BROKER, name, key, None, DELETE).code == 0
    until(lambda: broker.log_path.read_text().count(SETTINGS[key]) > before, "the node's own level")


def test_kafka_configs_shows_each_layer_by_itself(broker, wire):
    tools = Tools(broker, broker.directory)

    def configs(*arguments):
        return tools.run("kafka.admin.ConfigCommand", *arguments).text

    own, default = ("--broker", "1"), ("--broker-defaults",)
    try:
        configs(*own, "--alter", "--add-config", "log.roll.ms=5000000")
        configs(*default, "--alter", "--add-config", "log.retention.ms=-1")
        shown = configs(*own, "--describe")
        assert "log.roll.ms=5000000" in shown and RETENTION not in shown
        shown = configs(*default, "--describe")
        assert "log.retention.ms=-1" in shown and "log.roll.ms" not in shown
        assert "root=INFO" in configs("--broker-logger", "1", "--describe")
    finally:
        tools.close()


def test_one_brokers_config_does_not_reach_the_others(make_cluster, end_cluster):
    cluster = make_cluster("broker-configs", 3)
    wires = {number: Wire(node.bootstrap) for number, node in cluster.nodes.items()}
    until(lambda: wires[2].alter(BROKER, "2", RETENTION, "5000000").code == 0, "the feature level is raised", 60)
    assert wires[1].alter(BROKER, "", RETENTION, "-1").code == 0
    for number, wire in wires.items():
        until(lambda wire=wire: RETENTION in wire.describe(BROKER, ""), "the cluster default has arrived")
        expected = ("5000000", OF_BROKER) if number == 2 else ("-1", OF_CLUSTER)
        assert in_force(wire, BROKER, str(number), RETENTION) == expected
    end_cluster(cluster)
