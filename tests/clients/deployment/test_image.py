"""The image in containers of Podman, which stands in for `docker`.

`make image-test` builds the image, and runs these tests in a network namespace, where the manual's ports are free.
"""

import json
import os
import re
import signal
import ssl
import subprocess
from contextlib import closing
from types import SimpleNamespace

import pytest

from documentation import test_docs
from harness.containers import deploy_tool
from harness.packet_client import PacketClient
from harness.wait import until
from released import ROOT

# The tests remove all containers and volumes, so they must never see the user's own.
HAS_OWN_STORE = os.environ.get("CONTAINERS_STORAGE_CONF", "").endswith("/mainstem/images/storage.conf")
pytestmark = [pytest.mark.chaos, pytest.mark.skipif(not HAS_OWN_STORE, reason="`make image-test` runs these tests")]
LIMIT_S = 60
BLOCKS = re.findall(r"```sh\n(docker .*?)```", (ROOT / "docs/start/install.md").read_text(), re.S)
PUBLISHED = "-p 127.0.0.1:9092:9092 -p 127.0.0.1:1883:1883 -p 127.0.0.1:9404:9404"


def sh(script, **options):
    done = subprocess.run(["bash", "-ec", script], capture_output=True, text=True, timeout=3 * LIMIT_S, **options)
    assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}"
    return done.stdout


def block(text):
    (found,) = (one for one in BLOCKS if text in one)
    return found


@pytest.fixture(autouse=True)
def docker(tmp_path, monkeypatch):
    """Puts `docker` on the path, and removes all containers and volumes afterwards."""
    program = tmp_path / "bin" / "docker"
    program.parent.mkdir()
    compose = deploy_tool("docker-compose")
    program.write_text(f'#!/bin/sh\n[ "$1" != compose ] || {{ shift; exec "{compose}" "$@"; }}\nexec podman "$@"\n')
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(program.parent), prepend=":")
    monkeypatch.chdir(tmp_path)
    sh("ip link set lo up")
    yield
    sh("podman rm --all --force --time 0; podman volume prune --force; podman network prune --force")


def wait_healthy(name):
    """Podman schedules the checks only under systemd."""

    def is_healthy():
        return subprocess.run(["podman", "healthcheck", "run", name], capture_output=True).returncode == 0

    until(is_healthy, lambda: sh(f"docker logs {name} 2>&1"), LIMIT_S, 0.5)


def assert_stops_cleanly(name):
    assert sh(f"docker stop {name} >&2; docker inspect --format '{{{{.State.ExitCode}}}}' {name}") == "0\n"


def assert_rules_of_alice(password, port):
    tls = ssl.create_default_context(cafile="ca.pem")

    def is_allowed():
        with closing(PacketClient(("127.0.0.1", port), "example", 5, user="alice", password=password, tls=tls)) as one:
            return one.reason == 0 and (one.publish("sensors/a", b"21"), one.publish("other/a", b"21")) == (0, 0x87)

    until(is_allowed, "alice may publish to sensors/# only", LIMIT_S, 0.5)


def test_the_tour_passes_and_its_data_outlives_the_container():
    start = block("--name mainstem ").strip() + " --set num.partitions=1"
    sh(start)
    wait_healthy("mainstem")
    node = SimpleNamespace(bootstrap="127.0.0.1:9092", mqtt_port=1883, ports={"admin": 9404})
    test_docs.test_the_readme_tour_runs_as_written(node)
    assert sh("docker exec mainstem sh -c 'id -u; cat /proc/1/comm'") == "10001\nmainstem\n"
    assert "<html" in sh("curl -fsS -H 'Accept: text/html' 127.0.0.1:9404/")
    assert_stops_cleanly("mainstem")
    sh(f"docker rm mainstem\n{start}")
    wait_healthy("mainstem")
    assert sh("docker exec mainstem mainstem topic consume sensors --count 3").split() == ["21.5", "19", "14"]


def test_the_secured_container_of_the_manual_serves_only_tls():
    commands = block("--name secured ").replace("broker.example.com", "127.0.0.1")
    sh(commands.replace("docker run -d", "docker run -d --read-only"))
    wait_healthy("secured")
    password = sh(block("docker exec secured")).split()[0]
    assert_rules_of_alice(password, 8883)
    login = "-X security.protocol=SASL_SSL -X ssl.ca.location=ca.pem -X sasl.mechanism=SCRAM-SHA-256"
    login += f" -X sasl.username=alice -X sasl.password={password}"
    assert "127.0.0.1:9092" in sh(f"kcat -b 127.0.0.1:9092 {login} -L")
    listening = re.findall(r":([0-9A-F]{4}) 0+:0000 0A", sh("docker exec secured cat /proc/net/tcp"))
    assert sorted(int(port, 16) for port in listening) == [8084, 8883, 9092, 9404]
    assert_stops_cleanly("secured")


def test_the_demo_is_reachable_and_its_commands_run():
    sh(f"docker run -d --name demo {PUBLISHED} mainstem demo")
    banner = until(lambda: re.search(r"(?s).*Ctrl-C", sh("docker logs demo")), "the demo's banner", LIMIT_S, 0.5)[0]
    commands = re.findall(r"^  (docker exec .*)", banner, re.M)
    assert len(commands) == 3
    for command in commands:
        sh(command)
    assert len(sh("kcat -b 127.0.0.1:9092 -C -t sensors -o beginning -c 5").splitlines()) == 5
    assert json.loads(sh("curl -fsS 127.0.0.1:9404/status"))["ready"]
    assert_stops_cleanly("demo")


def test_commands_run_and_signals_end_them():
    assert sh("docker run --rm mainstem --version") == sh("docker run --rm --entrypoint mainstem mainstem --version")
    assert sh("docker run --rm mainstem config check /etc/mainstem/mainstem.toml").endswith(": valid\n")
    # This command waits for its standard input, and handles no signal.
    sh("docker run -d -i --name waiting mainstem config check /dev/stdin")
    until(lambda: "tini" in sh("docker exec waiting cat /proc/1/comm"), "tini is process 1", LIMIT_S)
    assert sh("docker kill --signal INT waiting >&2; docker wait waiting") == f"{128 + signal.SIGINT}\n"


def test_an_entrypoint_of_ones_own_advertises_the_local_address():
    arguments = "serve --data-dir /data --insecure --kafka-listen 0.0.0.0:9092"
    sh(f"docker run -d --name own {PUBLISHED} --entrypoint mainstem mainstem {arguments}")
    wait_healthy("own")
    assert "at 127.0.0.1:9092" in sh("kcat -b 127.0.0.1:9092 -L")


def test_compose_runs_the_secured_cluster_and_the_commands_of_its_page(tmp_path, monkeypatch):
    page = (ROOT / "examples/cluster/README.md").read_text()
    socket = tmp_path / "engine"
    monkeypatch.setenv("DOCKER_HOST", f"unix://{socket}")
    monkeypatch.setenv("COMPOSE_FILE", str(ROOT / "examples/cluster/compose.yaml"))
    with subprocess.Popen(["podman", "system", "service", "--time=0", f"unix://{socket}"]) as engine:
        try:
            until(socket.exists, "Podman serves Docker's API", LIMIT_S)
            sh("docker compose up --no-build -d")
            for number in (1, 2, 3):
                wait_healthy(f"mainstem-cluster-mainstem-{number}-1")
            commands = re.findall(r"^docker compose (?:exec|cp) .*", page, re.M)
            status, password, _rule, _copied = (sh(one, stdin=subprocess.DEVNULL) for one in commands)
            assert re.search(r"brokers +1,2,3", status), status
            assert_rules_of_alice(password.strip(), 10883)
            sh("docker compose exec mainstem-1 test ! -e /secrets/ca.key", stdin=subprocess.DEVNULL)
            sh("docker compose down")
        finally:
            engine.terminate()
