"""`mainstem completions` and `mainstem man`."""

import re
import subprocess

import pytest

from harness.broker import binary


def run(*arguments, **options):
    return subprocess.run([binary(), *map(str, arguments)], capture_output=True, text=True, timeout=60, **options)


def commands(words=()):
    """Every command and subcommand that `--help` lists."""
    yield words
    listed = run(*words, "--help").stdout.partition("\nCommands:\n")[2].partition("\n\n")[0]
    for name in re.findall(r"^  ([a-z-]+)", listed, re.M):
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
    assert all(text in page for text in ("mainstem topic consume", "--follow", "--admin"))


def test_failures_are_reported(tmp_path):
    assert run("completions", "csh").returncode == 2
    (tmp_path / "file").touch()
    done = run("man", tmp_path / "file")
    assert (done.returncode, done.stderr.startswith(f"mainstem: {tmp_path}/file: ")) == (1, True)
    with open("/dev/full", "w") as full:
        done = subprocess.run([binary(), "completions", "bash"], stdout=full, stderr=subprocess.PIPE, timeout=60)
    assert (done.returncode, b"standard output" in done.stderr) == (1, True)
