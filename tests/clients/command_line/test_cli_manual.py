"""The help, `mainstem completions`, `mainstem man`, and `--json` of the commands that call no node."""

import json
import re
import subprocess
from functools import cache

import pytest

from harness.broker import binary


def run(*arguments, **options):
    return subprocess.run([binary(), *map(str, arguments)], capture_output=True, text=True, timeout=60, **options)


@cache
def help_of(words):
    return run(*words, "--help", check=True).stdout


def commands(words=()):
    """Every command and subcommand that `--help` lists."""
    yield words
    listed = help_of(words)
    if words:
        listed = listed.partition("\nCommands:\n")[2].partition("\n\n")[0]
    for name in re.findall(r"^  ([a-z][a-z-]*)", listed, re.M):
        if name != "help":
            yield from commands((*words, name))


@pytest.mark.parametrize(
    ("line", "offered"), [("comp", "completions"), ("topic con", "consume"), ("group reset --dry", "--dry-run")]
)
def test_bash_completes(line, offered):
    ask = f"""
        COMP_WORDS=(mainstem {line}); COMP_CWORD={len(line.split())}
        _mainstem mainstem "${{COMP_WORDS[-1]}}" "${{COMP_WORDS[-2]}}"; echo "${{COMPREPLY[@]}}"
    """
    script = run("completions", "bash").stdout + ask
    done = subprocess.run(["bash"], input=script, capture_output=True, text=True, timeout=60)
    assert (done.stdout, done.stderr) == (f"{offered}\n", "")


@pytest.mark.parametrize(("shell", "mark"), [("zsh", "#compdef mainstem\n"), ("fish", "complete -c mainstem ")])
def test_other_shells_get_their_own_script(shell, mark):
    script = run("completions", shell, check=True).stdout
    assert mark in script
    assert "key-separator" in script


def test_each_command_has_a_page_with_its_options(tmp_path):
    directory = tmp_path / "new" / "man1"
    run("man", directory, check=True)
    names = {"-".join(("mainstem", *words)) + ".1" for words in commands()}
    assert {page.name for page in directory.iterdir()} == names
    page = (directory / "mainstem-topic-consume.1").read_text().replace("\\-", "-")
    assert '.TH MAINSTEM-TOPIC-CONSUME 1 "" "Mainstem ' in page
    assert all(text in page for text in ("mainstem topic consume", "[--follow]", "[--admin <ADDRESS>]"))
    assert "\n.SH EXAMPLES\n.nf\nmainstem topic consume sensors --last 10\n" in page


def test_failures_are_reported(tmp_path):
    assert run("completions", "csh").returncode == 2
    (tmp_path / "file").touch()
    done = run("man", tmp_path / "file")
    assert (done.returncode, done.stderr.startswith(f"mainstem: {tmp_path}/file: ")) == (1, True)
    with open("/dev/full", "w") as full:
        done = subprocess.run([binary(), "completions", "bash"], stdout=full, stderr=subprocess.PIPE, timeout=60)
    assert (done.returncode, b"standard output" in done.stderr) == (1, True)


def test_the_help_begins_with_a_first_step_and_fits_a_terminal():
    text = help_of(())
    assert text.index("$ mainstem demo\n") < text.index("\nRun a node:\n") < text.index("\nAccess:\n")
    assert max(map(len, text.splitlines())) <= 80


def test_each_command_has_an_example():
    for words in filter(None, commands()):
        assert f"\nExamples:\n  $ mainstem {' '.join(words)}" in help_of(words), words


@pytest.mark.parametrize(
    ("line", "tip"),
    [
        ("user create ann", "try `mainstem user add`"),
        ("topic ls", "try `mainstem topic list`"),
        ("mqtt route create", "try `mainstem mqtt route add`"),
        ("version", "try `mainstem --version`"),
        ("status", "try `mainstem cluster health`"),
        ("consume sensors", "try `mainstem topic consume`"),
        ("mqtt presence", "try `mainstem mqtt sessions`"),
        ("topci", "'topic'"),
    ],
)
def test_an_unknown_command_gets_a_tip(line, tip):
    done = run(*line.split())
    assert done.returncode == 2 and tip in done.stderr


def test_an_admin_address_needs_no_port(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    run("profile", "add", "here", "--admin", "localhost", check=True)
    assert " admin=localhost:9404 " in run("profile", "list").stdout


def test_init_and_config_check_print_json(tmp_path):
    created = json.loads(run("init", tmp_path, "--json", check=True).stdout)
    assert set(created["files"]) == {path.name for path in tmp_path.iterdir()}
    checked = json.loads(run("config", "check", created["config"], "--json", check=True).stdout)
    assert checked == {"file": str(tmp_path / "mainstem.toml"), "valid": True, "errors": [], "warnings": []}
    (tmp_path / "ca.pem").unlink()
    (tmp_path / "admin.password").unlink()
    checked = json.loads(run("config", "check", created["config"], "--json", check=True).stdout)
    assert checked["valid"] and any("admin.password" in warning for warning in checked["warnings"])
    (tmp_path / "bad.toml").write_text("num.partitons = 1\n")
    done = run("config", "check", tmp_path / "bad.toml", "--json")
    checked = json.loads(done.stdout)
    assert (done.returncode, checked["valid"], checked["errors"]) == (2, False, done.stderr.splitlines())


def test_import_prints_json(tmp_path):
    (tmp_path / "mosquitto.conf").write_text("allow_anonymous true\nmemory_limit 1000\n")
    out = tmp_path / "node"
    report = json.loads(run("import", "mosquitto", tmp_path / "mosquitto.conf", "--out", out, "--json").stdout)
    assert (report["config"], report["users"], report["lost"]) == (str(out / "mainstem.toml"), 0, [])
    assert any("memory_limit" in note for note in report["notes"])
