"""The message for a new user's mistake in a file or a flag names the remedy."""

import socket

import pytest

from harness.operations import ask, at, run

QUOTES = "a text or a value with a unit needs straight quotes"


@pytest.mark.parametrize(
    ("name", "text", "code", "message"),
    [
        ("a.toml", "log.retention.ms = 7d", 2, f"a.toml:1: log.retention.ms: {QUOTES}"),
        ("a.toml", "node.id = 1\n[log]\nretention.ms = 7d", 2, f"a.toml:3: log.retention.ms: {QUOTES}"),
        ("a.toml", "data.dir = “/x”", 2, f"a.toml:1: data.dir: {QUOTES}"),
        ("a.properties", "data.dir=“/x”", 0, "data.dir: the curly quotes are taken as part of the value"),
        ("a.toml", "security.enable = true", 2, "did you mean mainstem.security.enable?"),
        ("a.toml", "security.providers = 'x'", 2, "not supported"),
        ("mosquitto.conf", "max_queued_messages 100", 2, "mainstem import mosquitto"),
        ("mosquitto.conf", "port 1883", 2, "mainstem import mosquitto"),
    ],
)
def test_a_mistake_in_a_configuration_is_explained(tmp_path, name, text, code, message):
    (tmp_path / name).write_text(text + "\n")
    assert message in run("config", "check", tmp_path / name, code=code).stderr


def test_config_check_warns_of_a_missing_directory_for_backups(tmp_path):
    file, store = tmp_path / "a.toml", tmp_path / "store"
    file.write_text(f'mainstem.backup.url = "file://{store}"\n')
    assert f"mainstem.backup.url: {store} is not a directory" in run("config", "check", file).stderr
    store.mkdir()
    assert run("config", "check", file).stderr == ""


@pytest.mark.parametrize(
    ("key", "prefix", "setting"),
    [
        ("kafka.listen", "", "--kafka-listen"),
        ("mqtt.listen", "", "--mqtt-listen"),
        ("mqtt.ws.listen", "", "--mqtt-ws-listen"),
        ("admin.listen", "", "--admin-listen"),
        ("cluster.listen", "", "--cluster-listen"),
        ("kafka.listeners", "SECOND://", "the key kafka.listeners"),
        ("mqtt.listeners.old.listen", "", "the key mqtt.listeners.old.listen"),
    ],
)
def test_a_port_in_use_names_its_setting(tmp_path, key, prefix, setting):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        settings = {f"{name}.listen": "127.0.0.1:0" for name in ("kafka", "mqtt", "mqtt.ws", "admin")}
        settings[key] = prefix + address
        flags = [f"--set={name}={value}" for name, value in settings.items()]
        errors = run("serve", "--data-dir", tmp_path / "data", *flags, code=1).stderr
    assert address in errors and f"choose another address with {setting}\n" in errors


def test_a_link_explains_another_clients_scheme_and_a_prefix_without_a_slash(broker):
    link = ("link", "add", "site", "--out", "sensors/#", "--no-check", "--paused")
    assert "tcp:// is mqtt:// here" in run(*link, "--url", "tcp://127.0.0.1:1", *at(broker), code=2).stderr
    added = ask(broker, *link, "--url", "mqtt://127.0.0.1:1", "--remote-prefix", "sites/berlin")
    assert "--remote-prefix does not end in a slash, so sensors/# becomes sites/berlinsensors/#" in added["notes"]
    assert "notes" not in ask(broker, "link", "alter", "site", "--remote-prefix", "sites/berlin/", "--no-check")
