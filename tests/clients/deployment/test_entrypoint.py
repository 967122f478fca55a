"""The Dockerfile's entrypoint, variables and health check, as processes in namespaces. test_image.py runs the image."""

import json
import os
import re
import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest

from harness import network
from harness.broker import START_LIMIT_S, binary
from harness.wait import until
from released import ROOT

DOCKERFILE = (ROOT / "Dockerfile").read_text().replace("\\\n", " ").rpartition("\nFROM ")[2]
ENTRYPOINT = json.loads(re.search(r"^ENTRYPOINT (.*)", DOCKERFILE, re.M)[1])
HEALTH_CHECK = re.search(r"^HEALTHCHECK .*? CMD (.*)", DOCKERFILE, re.M)[1]
VARIABLES = dict(re.findall(r"^ENV (\w+)=(.*)", DOCKERFILE, re.M))
PLAIN = {"0.0.0.0:1883", "0.0.0.0:8083", "0.0.0.0:9092", "0.0.0.0:9404"}


class Image:
    """The image's paths are in `directory`."""

    def __init__(self, directory):
        self.directory, self.config, self.data = directory, directory / "mainstem.toml", directory / "data"
        self.config.write_text((ROOT / "config" / "mainstem.toml").read_text())
        paths = {"mainstem": binary(), "/etc/mainstem/mainstem.toml": self.config, "/data": self.data}
        self.entrypoint = [paths.get(word, word) for word in ENTRYPOINT]

    def environment(self, variables):
        return {"PATH": os.environ["PATH"], "TMPDIR": str(self.directory), **VARIABLES, **variables}

    def run(self, *arguments, **variables):
        command, environment = [*self.entrypoint, *arguments], self.environment(variables)
        return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=START_LIMIT_S)

    def data_dir(self, *arguments, **variables):
        shown = json.loads(self.run("config", "show", "--json", *arguments, **variables).stdout)
        return Path(shown["data.dir"]["value"])

    @contextmanager
    def running(self, *arguments, ready="is ready", **variables):
        """Yields the output so far, the listening addresses, and whether the health check passes."""
        if why := network.unavailable():
            pytest.skip(why)
        setup = 'ip link set lo up; mount -t tmpfs shm /dev/shm; exec "$@"'
        command = ["unshare", "--net", "--mount", "sh", "-ec", setup, "sh", *self.entrypoint, *arguments]
        log = self.directory / "log"
        with log.open("w") as output:
            node = subprocess.Popen(command, env=self.environment(variables), stdout=output, stderr=output)
        try:
            until(lambda: ready in log.read_text(), log.read_text, START_LIMIT_S)
            inside = ["nsenter", f"--target={node.pid}", "--net", "--mount"]
            sockets = subprocess.check_output([*inside, "ss", "-Hltn"], text=True)
            checked = subprocess.run([*inside, "sh", "-c", HEALTH_CHECK], capture_output=True)
            yield log.read_text(), {line.split()[3] for line in sockets.splitlines()}, checked.returncode == 0
        finally:
            node.kill()
            node.wait()


@pytest.fixture
def image(tmp_path):
    return Image(tmp_path)


def test_a_node_without_security_is_open_and_healthy(image):
    with image.running("--set", "num.partitions=4") as (output, listening, is_healthy):
        assert (listening, is_healthy) == (PLAIN, True)
        assert "advertised as 127.0.0.1:9092" in output and "--insecure" in output
    assert (image.data / "lock").exists()


def test_variables_and_flags_move_listeners_and_the_health_check_follows(image):
    flags = ("serve", "--admin-listen", "0.0.0.0:80", "--mqtt-ws-listen", "")
    with image.running(*flags, MAINSTEM_MQTT_LISTEN="0.0.0.0:2883") as (_, listening, is_healthy):
        assert (listening, is_healthy) == ({"0.0.0.0:2883", "0.0.0.0:9092", "0.0.0.0:80"}, True)


def test_the_listeners_of_a_file_win_over_those_of_the_image(image):
    image.config.write_text('kafka.listen = ""\nmqtt.ws.listen = ""\nadmin.listen = "127.0.0.1:9405"\n')
    with image.running() as (_, listening, is_healthy):
        assert (listening, is_healthy) == ({"0.0.0.0:1883", "127.0.0.1:9405"}, True)


def test_security_by_a_variable_takes_passwords_without_tls_only_with_insecure(image, tmp_path):
    password = tmp_path / "password"
    password.write_text("the password of the first user\n")
    variables = {"MAINSTEM_SECURITY_ENABLE": "true", "MAINSTEM_BOOTSTRAP_PASSWORD_FILE": str(password)}

    rejected = image.run("config", "show", **variables)
    assert rejected.returncode == 2
    assert "mainstem init --host" in rejected.stderr and "--insecure" in rejected.stderr

    with image.running("--insecure", **variables) as (_, listening, is_healthy):
        assert (listening, is_healthy) == (PLAIN, True)


@pytest.mark.parametrize("is_mounted", [True, False])
def test_the_file_of_init_decides_the_listeners(image, tmp_path, is_mounted):
    assert image.run("init", tmp_path / "secrets", "--host", "broker.example.com").returncode == 0
    file = tmp_path / "secrets" / "mainstem.toml"
    if is_mounted:
        image.config.write_text(file.read_text())
    with image.running(**({} if is_mounted else {"MAINSTEM_CONFIG": str(file)})) as (output, listening, is_healthy):
        assert (listening, is_healthy) == ({"0.0.0.0:8883", "0.0.0.0:8084", "0.0.0.0:9092", "0.0.0.0:9404"}, True)
        assert "advertised as broker.example.com:9092" in output and "insecure" not in output
    assert (image.data / "lock").exists() and not (tmp_path / "secrets" / "data").exists()


def test_only_a_flag_moves_the_data(image, tmp_path):
    other = tmp_path / "other"
    image.config.write_text(f'data.dir = "{other}"')
    assert image.data_dir(MAINSTEM_DATA_DIR=str(other)) == image.data
    assert image.data_dir("--data-dir", other) == image.data_dir("--set", f"data.dir={other}") == other
    # A container that has had this flag all along has its data in the image's directory.
    image.data.mkdir()
    (image.data / "lock").touch()
    assert image.data_dir("--set", f"data.dir={other}") == image.data
    assert image.data_dir("--data-dir", other) == other


def test_the_demo_is_reachable_through_published_ports(image):
    with image.running("demo", ready="Ctrl-C", HOSTNAME="f00d") as (output, listening, is_healthy):
        assert (listening, is_healthy) == (PLAIN, True)
        assert "http://127.0.0.1:9404/" in output and "docker exec f00d " in output


def test_a_temporary_node_gets_no_setting_of_the_image(image):
    with image.running("--temporary") as (_, listening, is_healthy):
        assert ({address.split(":")[0] for address in listening}, is_healthy) == ({"127.0.0.1"}, True)
    assert not image.data.exists()


def test_other_arguments_are_commands(image):
    assert image.run("--version").stdout.startswith("mainstem ")
    assert "--kafka-advertise" in image.run("--help").stdout
    assert "Run a node" in image.run("help").stdout
    assert "'demo'" in image.run("dmeo").stderr
    for words in (("topic", "list", "--admin", "no address"), ("--admin", "no address", "topic", "list")):
        assert "no address" in image.run(*words).stderr
