"""docs/start/tutorial.md runs as written, on free ports, and prints what the page says."""

import os
import re
import signal
import subprocess
from contextlib import ExitStack, suppress
from functools import cache

import pytest

from harness.broker import START_LIMIT_S, binary, free_ports
from harness.wait import until
from released import ROOT

PAGE = ROOT / "docs" / "start" / "tutorial.md"
# A block of commands, and the block of their output if one follows.
STEP = re.compile(r"^```sh\n(.*?)^```\n(?:\n```text\n(.*?)^```)?", re.S | re.M)
LIMIT_S = 60
# What the page's sentences say of each command that only looks, in the page's order. A reader may repeat these.
LOOKS = (
    ("mainstem group describe", r"\blag=1\b"),
    ("mainstem mqtt device", r"\bbacklog messages=1 "),
    ("mainstem topic describe", r"(?s)(?=.*\b2592000000\b)(?=.*\b10000000000\b)"),
    ("mainstem cluster health", r"\bhealthy\b"),
    # Until node 1 is fenced, the reason goes on with "or does not report", and the fail-over has not begun.
    ("mainstem cluster health", r"(?s)\bdegraded\b.*Node 1 is down\n"),
)


class Shell:
    """Runs the page's commands in `directory`, with a free port for each port that they name or default to."""

    def __init__(self, directory, cleanup):
        self.directory, self.cleanup = directory, cleanup
        self.port = cache(lambda _written: free_ports(1)[0])
        (directory / "mainstem").symlink_to(os.path.abspath(binary()))
        inherited = {key: value for key, value in os.environ.items() if not key.startswith("MAINSTEM_")}
        self.environment = {**inherited, "PATH": f"{directory}:{os.environ['PATH']}", "XDG_CONFIG_HOME": str(directory)}

    def on_free_ports(self, commands):
        if "--kafka-listen" not in commands:
            defaults = {"kafka": 9092, "mqtt": 1883, "mqtt-ws": 8083, "admin": 9404}
            flags = "".join(f" --{name}-listen 127.0.0.1:{port}" for name, port in defaults.items())
            commands = commands.replace("mainstem serve", f"mainstem serve{flags}")
        commands = re.sub(r"^mainstem (?!serve|.*--admin ).*", r"\g<0> --admin 127.0.0.1:9404", commands, flags=re.M)
        commands = re.sub(r"mosquitto_[ps]ub(?! -p )", r"\g<0> -p 1883", commands)
        return re.sub(r"(127\.0\.0\.1:| -p )(\d+)(\$n)?", self.replace_port, commands)

    def replace_port(self, found):
        before, digits, node = found.groups()
        if not node:
            return f"{before}{self.port(digits)}"
        ports = " ".join(str(self.port(f"{digits}{n}")) for n in (1, 2, 3))
        return f"{before}$(echo {ports} | cut -d ' ' -f $n)"

    def launch(self, commands, **streams):
        """In a process group of its own, so that the end of the test finds the nodes in the background too."""
        process = subprocess.Popen(
            ["bash", "-e", "-o", "pipefail", "-c", self.on_free_ports(commands)],
            cwd=self.directory,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            text=True,
            start_new_session=True,
            **streams,
        )
        self.cleanup.callback(kill_group, process, has_background=" &\n" in commands)
        return process

    def run(self, commands):
        """The exit code, standard output and standard error."""
        process = self.launch(commands, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        out, errors = process.communicate(timeout=LIMIT_S)
        return process.returncode, out, errors

    def serve(self, commands):
        """The node of the reader's first shell, once it is ready."""
        log = self.directory / "first.log"
        with open(log, "w") as file:
            node = self.launch(f"exec {commands}", stdout=file, stderr=file)
        until(lambda: "is ready" in log.read_text(), log.read_text, START_LIMIT_S)
        return node

    def look(self, commands, pattern):
        seen = []

        def shows():
            seen[:] = self.run(commands)
            return re.search(pattern, seen[1])

        until(shows, lambda: f"{commands} prints {pattern}, not {seen}", LIMIT_S, every_s=0.25)


def kill_group(process, has_background):
    # The id of a group that has ended may belong to another by now.
    if has_background or process.poll() is None:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
    process.wait()


@pytest.fixture
def shell(tmp_path):
    with ExitStack() as cleanup:
        yield Shell(tmp_path, cleanup)


def test_the_tutorial_runs_as_written(shell):
    (start, _), *steps = STEP.findall(PAGE.read_text())
    first_node = shell.serve(start)
    looks = list(LOOKS)
    for commands, output in steps:
        if looks and commands.startswith(looks[0][0]):
            shell.look(commands, looks.pop(0)[1])
            continue
        if "mainstem serve" in commands:
            first_node.terminate()
            assert first_node.wait(LIMIT_S) == 0
        code, out, errors = shell.run(commands)
        assert code == 0, f"{commands}{errors}"
        assert not output or out == output, commands
    assert looks == []
