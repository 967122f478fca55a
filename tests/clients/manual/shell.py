"""Joins the shell blocks of a page into one script, and runs it on free ports in a directory of its own."""

import os
import re
import signal
import subprocess
import sys
import textwrap
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from harness import srfake
from harness.broker import binary, free_ports
from harness.defaults import SMALL_JOURNALS

LIMIT_S = 150
FUNCTIONS = Path(__file__).with_name("functions.sh")
FENCED = re.compile(r"^ *```(\w*)\n(.*?)^ *```", re.S | re.M)
DEFAULT_PORTS = ("1883", "8083", "8084", "8883", "9092", "9404")
PORT = re.compile(rf"\b({'|'.join(DEFAULT_PORTS)})\b")
# A script must touch neither the machine's own files nor another host.
OUTSIDE = re.compile(r"\bsudo\b|/etc/|/var/|\bkubectl\b|s3://|example\.com|\b10\.0\.\d|--host\b")
PLAIN_NODE = """\
kafka.listen = "127.0.0.1:9092"
mqtt.listen = "127.0.0.1:1883"
mqtt.ws.listen = "127.0.0.1:8083"
admin.listen = "127.0.0.1:9404"
"""


@dataclass(frozen=True)
class Page:
    """What a page assumes. A block is named by a text that only this block has."""

    # The commands that prepare the page, with the functions of functions.sh.
    given: str = "serve"
    # The commands that the page's sentences ask for ahead of a block.
    before: Mapping[str, str] = field(default_factory=dict)
    # The commands that check the result of the page.
    then: str = ""
    # The replacements for what stands for the reader's own hosts and paths, and for Ctrl-C.
    edits: Mapping[str, str] = field(default_factory=dict)
    # The reason why a block does not run.
    exempt: Mapping[str, str] = field(default_factory=dict)
    # The regular expressions that the output must match.
    prints: Sequence[str] = ()


def blocks(path: Path) -> list[str]:
    """The commands of each shell block. In a transcript, the commands are the lines that begin with `$ `."""
    found = []
    for language, indented in FENCED.findall(path.read_text()):
        text = textwrap.dedent(indented)
        if typed := re.findall(r"^\$ (.*\n)", text, re.M):
            found.append("".join(typed))
        elif language in ("sh", "bash", "shell", "console"):
            found.append(text)
    return found


def runnable(path: Path, page: Page) -> list[str]:
    return [block for block in blocks(path) if not any(name in block for name in page.exempt)]


def script(path: Path, page: Page) -> str:
    """The commands of the page. They can run the page's Python program as `program.py`."""
    steps = [
        f"cat >program.py <<'END'\n{text}END"
        for language, text in FENCED.findall(path.read_text())
        if language == "python"
    ]
    for block in runnable(path, page):
        steps += [commands for name, commands in page.before.items() if name in block]
        steps.append(re.sub(r"^mainstem (serve|init)\b", r"\1", block, flags=re.M))
    text = "\n".join([page.given, *steps, page.then])
    for written, replacement in page.edits.items():
        assert written in text, f"no block has {written}"
        text = text.replace(written, replacement)
    outside = OUTSIDE.search(text)
    assert not outside, f"a block has {outside[0]}: give it an edit or an exemption in manual/pages.py"
    return re.sub(r"(mosquitto_[ps]ub)(?!.* -p )(?= )", r"\1 -p 1883", text)


def choose_ports(directory: Path, node: str) -> dict[str, str]:
    """A free port for each default port, which `init` puts into the configuration of the node."""
    ports = dict(zip(DEFAULT_PORTS, map(str, free_ports(len(DEFAULT_PORTS))), strict=True))
    (directory / f"{node}.sed").write_text("".join(f"s/:{old}\\b/:{new}/\n" for old, new in ports.items()))
    return ports


def run(text: str, directory: Path, is_tour: bool = False) -> str:
    """The output of the script, which must succeed. Only the nodes of the tour have journals of the default size."""
    ports = choose_ports(directory, "node")
    remote_ports = choose_ports(directory, "remote")
    (directory / "mainstem.toml").write_text(PORT.sub(lambda port: ports[port[0]], PLAIN_NODE))
    (directory / "page.sh").write_text(FUNCTIONS.read_text() + PORT.sub(lambda port: ports[port[0]], text))
    (directory / "mainstem").symlink_to(Path(binary()).absolute())
    environment = {
        "PATH": f"{directory}:{os.environ['PATH']}",
        "XDG_CONFIG_HOME": str(directory),
        "MAINSTEM_GROUP_INITIAL_REBALANCE_DELAY_MS": "0",
        "PYTHON": sys.executable,
        "REMOTE_MQTT": f"localhost:{remote_ports['8883']}",
        "REMOTE_KAFKA": f"localhost:{remote_ports['9092']}",
        "SERVICE_PORT": remote_ports["8083"],
    }
    if not is_tour:
        environment["MAINSTEM_JOURNAL_BYTES"] = SMALL_JOURNALS["mainstem.journal.bytes"]
    if "$SRFAKE" in text:
        environment["SRFAKE"] = str(srfake.program())
    output = directory / "output"
    with output.open("w") as file:
        shell = subprocess.Popen(
            ["bash", "page.sh"],
            cwd=directory,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=file,
            stderr=file,
            start_new_session=True,
        )
    with suppress(subprocess.TimeoutExpired):
        shell.wait(LIMIT_S)
    code = shell.returncode
    # The nodes and clients in the background are in the shell's process group.
    with suppress(ProcessLookupError):
        os.killpg(shell.pid, signal.SIGKILL)
    shell.wait()
    printed = output.read_text(errors="replace")
    assert code is not None, f"the page has not ended in {LIMIT_S} s:\n{printed[-3000:]}"
    assert code == 0, printed[-3000:]
    return printed
