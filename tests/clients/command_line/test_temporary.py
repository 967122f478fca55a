"""`mainstem serve --temporary`: its line, its isolation, its set-up file and its end."""

import json
import os
import signal
import socket
import subprocess
import urllib.request
from contextlib import contextmanager
from subprocess import PIPE

import pytest

from harness.broker import START_LIMIT_S, STOP_LIMIT_S, binary

SETUP = """version = 1
[topics.orders]
partitions = 3
[users.pump]
password_file = "not-in-git.password"
[links.centre]
url = "mqtt://127.0.0.1:{port}"
out = ["orders/#"]
"""


@pytest.fixture
def launch(tmp_path):
    """Starts nodes in an environment that names a real node, and checks that they leave only the neighbour's file."""
    temporary, real = tmp_path / "temporary", tmp_path / "real"
    temporary.mkdir()
    (temporary / "neighbour").touch()
    variables = {"DATA_DIR": real, "CONFIG": f"{real}.toml", "PROFILE": "production", "LOG_LEVEL": "no=level"}
    environment = os.environ | {f"MAINSTEM_{name}": str(value) for name, value in variables.items()}
    environment["TMPDIR"] = str(temporary)

    @contextmanager
    def launched(*flags):
        command = [binary(), "serve", "--temporary", "--json", *map(str, flags)]
        with (tmp_path / "log").open("w") as log:
            node = subprocess.Popen(command, env=environment, cwd=temporary, stdin=PIPE, stdout=PIPE, stderr=log)
        with node:
            try:
                yield node
            finally:
                node.kill()
        assert os.listdir(temporary) == ["neighbour"] and not real.exists()

    return launched


def get(listeners, path):
    with urllib.request.urlopen(f"http://{listeners['admin']}{path}", timeout=START_LIMIT_S) as response:
        return json.load(response)


def stop(node, number=signal.SIGTERM):
    node.send_signal(number)
    assert (node.wait(STOP_LIMIT_S), node.stdout.read()) == (0, b"")


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP], ids=lambda number: number.name)
def test_the_node_is_ready_and_empty_at_its_line_and_leaves_nothing(launch, number):
    with launch() as node:
        line = json.loads(node.stdout.readline())
        listeners = line["listeners"]
        status = get(listeners, "/status")
        assert (status["ready"], status["user_topics"]) == (True, 0)
        assert line == {"listeners": status["listeners"], "data_dir": status["data_dir"]}
        assert {listeners[name].split(":")[0] for name in ("kafka", "mqtt", "mqtt_ws", "admin")} == {"127.0.0.1"}
        stop(node, number)


def test_nothing_of_a_real_node_is_accepted(launch, tmp_path):
    real, other = tmp_path / "real", "127.0.0.1:1"
    settings = [f"{key}={real}" for key in ("data.dir", " data.dir ", "log.dir", "log.dirs")]
    settings += [f"mainstem.{store}.url=file://{real}" for store in ("tier", "backup")]
    settings += [f"cluster.seeds={other}", f"controller.quorum.voters=2@{other}", f"listeners=CONTROLLER://{other}"]
    flags = [("--config", real), ("--data-dir", real), ("--cluster-seeds", other), ("--cluster-listen", other)]
    for flag, value in [*flags, *(("--set", setting) for setting in settings)]:
        with launch(flag, value) as node:
            assert node.wait(START_LIMIT_S) == 2, value
        assert "cannot be used with" in (tmp_path / "log").read_text()


def test_an_ordinary_node_does_not_ignore_the_flags_of_a_temporary_one(tmp_path):
    for flags in (["--json"], ["--setup", "a.toml"], ["--setup", "a.toml", "--data-dir", "data"]):
        command = [binary(), "serve", *flags, "--set", "unknown=1"]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=START_LIMIT_S)
        assert done.returncode == 2 and flags[0] in done.stderr, done.stderr


def test_a_failed_start_leaves_nothing(launch):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        with launch("--mqtt-listen", f"127.0.0.1:{taken.getsockname()[1]}") as node:
            assert (node.wait(START_LIMIT_S), node.stdout.read()) == (1, b"")


def test_the_set_up_is_complete_at_the_line_and_its_links_are_paused(launch):
    with socket.create_server(("127.0.0.1", 0)) as centre:
        with launch("--setup", "/dev/stdin") as node:
            node.stdin.write(SETUP.format(port=centre.getsockname()[1]).encode())
            node.stdin.close()
            listeners = json.loads(node.stdout.readline())["listeners"]
            assert get(listeners, "/status")["user_partitions"] == 3
            links = subprocess.check_output([binary(), "link", "list", "--admin", listeners["admin"]], text=True)
            assert "paused" in links
            stop(node)
        centre.setblocking(False)
        with pytest.raises(BlockingIOError):
            centre.accept()


def test_the_set_up_of_a_cluster_fits_one_node(launch, tmp_path):
    topic = '[topics.orders]\nreplication_factor = 3\nconfigs = { "min.insync.replicas" = 2 }\n'
    (tmp_path / "setup.toml").write_text(f"version = 1\n{topic}")
    with launch("--setup", tmp_path / "setup.toml") as node:
        admin = json.loads(node.stdout.readline())["listeners"]["admin"]
        subprocess.run([binary(), "topic", "produce", "orders", "--admin", admin], input=b"one\n", check=True)
        stop(node)


def test_a_set_up_for_a_node_with_security_is_rejected(launch, tmp_path):
    (tmp_path / "setup.toml").write_text("version = 1\n")
    (tmp_path / "password").write_text("only-a-test-password\n")
    security = ["--set=mainstem.security.enable=true", f"--set=mainstem.bootstrap.password.file={tmp_path}/password"]
    with launch("--setup", tmp_path / "setup.toml", *security) as node:
        assert (node.wait(START_LIMIT_S), node.stdout.read()) == (1, b"")
    assert "use `mainstem apply`" in (tmp_path / "log").read_text()


@pytest.mark.parametrize(("table", "code"), [("partitons = 1", 2), ('[schemas.orders]\nsubject = "orders-value"', 1)])
def test_a_failed_set_up_prints_no_line_and_leaves_nothing(launch, tmp_path, table, code):
    (tmp_path / "setup.toml").write_text(f"version = 1\n[topics.orders]\n{table}\n")
    with launch("--setup", tmp_path / "setup.toml") as node:
        assert (node.wait(START_LIMIT_S), node.stdout.read()) == (code, b"")
    assert ("partitons" if code == 2 else "orders") in (tmp_path / "log").read_text()
