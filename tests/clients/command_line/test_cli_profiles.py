"""Profiles and MAINSTEM_CONFIG reach a secured node without options."""

import json
import os
import socket
import subprocess

import pytest

from harness.broker import binary
from harness.mqtt_operator import LIMIT_S
from harness.secured import ADMIN


@pytest.fixture
def run(tmp_path):
    """Runs a command with profiles of its own; keywords are environment variables."""

    def run(*arguments, code=0, cwd=tmp_path, **variables):
        env = {name: value for name, value in os.environ.items() if not name.startswith("MAINSTEM_")}
        env |= {"XDG_CONFIG_HOME": str(tmp_path), **variables}
        command = [binary(), *map(str, arguments)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S, env=env, cwd=cwd)
        assert done.returncode == code, done.stderr
        return done

    return run


def test_a_profile_logs_in_only_where_and_as_whom_it_says(secured, run, tmp_path):
    address = f"https://{secured.listener('admin')}"
    login = ("--login", ADMIN, "--login-password-file", "admin.password")
    run("profile", "add", "prod", "--admin", address, "--ca", "ca.pem", *login, cwd=secured.home)
    file = tmp_path / "mainstem" / "profiles.json"
    assert (file.stat().st_mode & 0o777, secured.admin_password in file.read_text()) == (0o600, False)
    run("--profile", "prod", "user", "list")
    run("user", "list", MAINSTEM_PROFILE="prod")
    run("profile", "use", "prod")
    run("user", "list")
    assert run("profile", "list").stdout.startswith(f"profile=prod default=true admin={address} login={ADMIN} ")

    assert "login required" in run("user", "list", "--admin", address, "--ca", secured.ca, code=1).stderr
    assert "--login-password-file" in run("user", "list", "--login", "other", code=2).stderr
    assert "did you mean prod?" in run("user", "list", "--profile", "prud", code=2).stderr

    run("profile", "delete", "prod")
    assert json.loads(run("profile", "list", "--json").stdout) == {"default": None, "profiles": {}}


def test_a_configuration_does_not_redirect_a_profile(secured, run):
    address = secured.listener("admin")
    run("profile", "add", "node", "--config", secured.config, MAINSTEM_ADMIN_LISTEN=address)
    assert json.loads(run("profile", "list", "--json").stdout)["profiles"]["node"]["admin"] == address
    run("user", "list", "--profile", "node", MAINSTEM_ADMIN_LISTEN="127.0.0.1:0")
    assert "not both" in run("user", "list", "--profile", "node", "--config", secured.config, code=2).stderr


def test_a_variable_that_overrides_the_default_profile_is_named(secured, run, tmp_path):
    config = {"MAINSTEM_CONFIG": str(secured.config), "MAINSTEM_ADMIN_LISTEN": secured.listener("admin")}
    for name in ("staging", "prod"):
        run("profile", "add", name, "--config", secured.config, **config)
    assert run("topic", "create", "overridden", **config).stderr == ""
    warning = f"MAINSTEM_CONFIG={secured.config} overrides the default profile staging"
    assert warning in run("profile", "use", "staging", **config).stderr
    done = run("topic", "delete", "overridden", **config)
    assert (done.stdout, done.stderr.count(warning)) == ("deleted topic overridden\n", 1)
    assert f"cluster at {secured.listener('admin')}\n" in done.stderr
    assert "MAINSTEM_PROFILE=prod overrides" in run("topic", "list", MAINSTEM_PROFILE="prod").stderr
    assert "warning" not in run("topic", "list", **config, MAINSTEM_PROFILE="staging").stderr
    assert "warning" not in run("--profile", "prod", "schema", "list", **config).stderr
    (tmp_path / "mainstem" / "profiles.json").write_text("{")
    assert "warning" not in run("topic", "list", **config).stderr


def test_a_profile_with_several_addresses_sends_a_change_only_to_a_ready_node(secured, run):
    address = secured.listener("admin")
    with socket.socket() as down, socket.create_server(("127.0.0.1", 0)) as hung:
        down.bind(("127.0.0.1", 0))
        faulty = [f"127.0.0.1:{one.getsockname()[1]}" for one in (down, hung)]
        listed = ",".join(f"http://{one}" for one in faulty)
        run("profile", "add", "faulty", "--admin", listed)
        assert "not ready" in run("topic", "create", "unsent", "--profile", "faulty", code=1).stderr
        with hung.accept()[0] as probe:
            assert probe.recv(4096).startswith(b"GET /readyz ")
        hung.setblocking(False)
        with pytest.raises(BlockingIOError):
            hung.accept()
        add = ("profile", "add", "all", "--config", secured.config, "--admin", f"{faulty[0]},{address}")
        assert "need --ca" in run(*add, code=2).stderr
        run(*add, "--ca", secured.ca)
        run("profile", "use", "all")
        run("topic", "create", "listed")
        assert f"cluster at {address}\n" in run("topic", "delete", "listed").stderr
    assert "--admin" in run("cluster", "wait", code=2).stderr
    assert "same scheme" in run("topic", "list", "--admin", f"https://{address},{address}", code=2).stderr


def test_a_bad_profile_is_not_stored(secured, run, tmp_path):
    add = ("profile", "add", "a", "--admin", secured.listener("admin"))
    assert "--admin or --config" in run("profile", "add", "a", code=2).stderr
    assert "absent.pem" in run(*add, "--ca", "absent.pem", code=1).stderr
    assert "--login-password-file" in run(*add, "--login", "ann", code=2).stderr
    assert "does not exist" in run("profile", "use", "a", code=2).stderr
    file = tmp_path / "mainstem" / "profiles.json"
    assert not file.exists()
    file.parent.mkdir()
    file.write_text("{")
    assert str(file) in run(*add, code=1).stderr
    assert file.read_text() == "{"


def test_the_environment_names_the_configuration_file(secured, run):
    variables = {"MAINSTEM_CONFIG": str(secured.config), "MAINSTEM_ADMIN_LISTEN": secured.listener("admin")}
    run("user", "list", **variables)
    shown = run("config", "show", **variables)
    assert str(secured.config) in shown.stdout and "MAINSTEM_CONFIG" not in shown.stderr
    assert "absent.toml" in run("serve", code=2, MAINSTEM_CONFIG="absent.toml").stderr


def test_a_user_that_is_not_stored_gets_a_hint(secured):
    secured.add_user("operator")
    assert "did you mean operator?" in secured.cli("user", "delete", "operater", code=1).stderr
    rule = ("--allow", "read", "--topic", "t")
    assert "did you mean operator?" in secured.cli("acl", "add", "--principal", "User:operater", *rule).stderr
    assert secured.cli("acl", "add", "--principal", "User:operator", *rule).stderr == ""
