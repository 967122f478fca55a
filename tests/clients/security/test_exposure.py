"""A node beyond loopback, in a network namespace of its own: passwords over plain HTTP, and the advisories."""

import json
import os
import subprocess
from contextlib import contextmanager

import pytest

from harness import network
from harness.broker import START_LIMIT_S, binary
from harness.wait import until

# The namespace gives this address to its own loopback device, and reaches nothing else.
HOST = "192.0.2.1"
SECURITY = 'mainstem.security.enable = true\nmainstem.bootstrap.password.file = "password"\n'
LOGIN = ("--login", "admin", "--login-password-file", "password")


@contextmanager
def running(directory, lines):
    """Starts a node whose file ends with `lines`. Yields a function that runs a command in the node's namespace."""
    if why := network.unavailable():
        pytest.skip(why)

    (directory / "password").write_text("the password of the first user\n")
    file, log = directory / "mainstem.toml", directory / "log"
    file.write_text(f'insecure = true\nadmin.listen = "0.0.0.0:9404"\n{lines}')
    file.chmod(0o644)

    options = {"cwd": directory, "env": {"PATH": os.environ["PATH"], "HOME": str(directory)}}
    setup = f'ip link set lo up; ip address add {HOST}/32 dev lo; exec "$@"'
    command = ["unshare", "--net", "sh", "-ec", setup, "sh", binary(), "serve", "--config", file]
    with log.open("w") as output:
        node = subprocess.Popen(command, stdout=output, stderr=output, **options)

    def run(*words):
        inside = ["nsenter", f"--target={node.pid}", "--net", binary(), *words]
        return subprocess.run(inside, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=180, **options)

    try:
        until(lambda: "is ready" in log.read_text(), log.read_text, START_LIMIT_S)
        yield run
    finally:
        node.kill()
        node.wait()


def advisories(run):
    found = json.loads(run("cluster", "health", "--json").stdout).get("attention", [])
    return json.dumps([one for one in found if one.get("advisory")])


def test_a_password_leaves_the_machine_without_tls_only_with_the_flag(tmp_path):
    with running(tmp_path, SECURITY) as run:
        for words in (
            ("topic", "list", "--admin", HOST, *LOGIN),
            ("topic", "list", "--admin", f"127.0.0.1,{HOST}", *LOGIN),
            ("user", "add", "alice", "--admin", HOST),
        ):
            rejected = run(*words)
            assert rejected.returncode == 2 and "--allow-plaintext" in rejected.stderr, rejected.stderr

        for words in (
            ("topic", "list", "--admin", "127.0.0.1", *LOGIN),
            ("--allow-plaintext", "topic", "list", "--admin", HOST, *LOGIN),
            ("profile", "add", "lan", "--admin", HOST, "--allow-plaintext", *LOGIN),
            ("topic", "list", "--profile", "lan"),
        ):
            done = run(*words)
            assert done.returncode == 0, done.stderr

        # The profile's permission does not cover an address of the command line.
        assert run("topic", "list", "--profile", "lan", "--admin", f"{HOST}:9405").returncode == 2


def test_a_command_without_a_password_needs_no_flag(tmp_path):
    with running(tmp_path, "") as run:
        for words in (("topic", "list"), ("backup", "nightly.bak", "--without-records")):
            done = run(*words, "--admin", HOST)
            assert done.returncode == 0, done.stderr

        assert advisories(run) == "[]"


def test_a_secret_in_a_file_that_all_can_read_is_an_advisory_until_the_mode_changes(tmp_path):
    with running(tmp_path, 'cluster.secret = "what only the nodes may know"\n') as run:
        found = advisories(run)
        assert "mainstem.toml, which holds cluster.secret" in found and "only the nodes" not in found

        (tmp_path / "mainstem.toml").chmod(0o640)
        assert advisories(run) == "[]"


def test_an_empty_list_of_proxies_is_an_advisory_beyond_loopback(tmp_path):
    lines = f"""
        kafka.listen = "{HOST}:9092"
        kafka.proxy.protocol = true
        mqtt.proxy.protocol = true
        mqtt.listeners.open = {{ listen = "{HOST}:1", proxy.protocol = true }}
        mqtt.listeners.listed = {{ listen = "{HOST}:2", proxy.protocol = true, proxy.trusted.addresses = "{HOST}" }}
    """
    with running(tmp_path, lines) as run:
        found = advisories(run)
        assert "kafka.proxy.trusted" in found and "mqtt.listeners.open.proxy.trusted" in found
        assert "mqtt.proxy.trusted" not in found and "listed" not in found
