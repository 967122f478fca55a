"""Any admin command of `mainstem`, at one node: through pipes, in the background or on a terminal."""

import json
import os
import pty
import select
import subprocess
import tempfile
import termios
import tty
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from .broker import binary
from .mqtt_operator import LIMIT_S, Operator


class Running:
    """A command whose input is a pipe, and whose output goes to the files `out` and `err`."""

    def __init__(self, command: list[str], directory: Path) -> None:
        self.out, self.err = directory / "out", directory / "err"
        with self.out.open("wb") as stdout, self.err.open("wb") as stderr:
            self.process = subprocess.Popen(command, bufsize=0, stdin=subprocess.PIPE, stdout=stdout, stderr=stderr)

    def type(self, data: bytes) -> None:
        assert self.process.stdin
        self.process.stdin.write(data)

    def finish(self) -> int:
        """Ends its input, and returns its exit code."""
        self.process.communicate(timeout=LIMIT_S)
        return self.process.returncode


class CommandLine(Operator):
    """Its arguments begin with the command, such as `topic`."""

    def command(self, arguments: Sequence[object]) -> list[str]:
        program: str = binary()
        words = [os.fsdecode(word) if isinstance(word, bytes) else str(word) for word in arguments]
        return [program, *words, "--admin", self.url, *self.options]

    def records(self, *arguments: object) -> list[dict[str, Any]]:
        """What `topic consume --json` prints."""
        return [json.loads(line) for line in self.run("topic", "consume", *arguments, "--json").stdout.splitlines()]

    @contextmanager
    def running(self, *arguments: object) -> Iterator[Running]:
        with tempfile.TemporaryDirectory(dir=self.node.directory) as directory:
            running = Running(self.command(arguments), Path(directory))
            try:
                yield running
            finally:
                running.process.kill()
                running.process.wait(LIMIT_S)

    def answered(
        self, answer: str, *arguments: object, prompt: str = "[y/N] ", meanwhile: Callable[[], object] | None = None
    ) -> tuple[int, str]:
        """Types `answer` at each prompt of a command on a terminal. Returns the exit code and all that was shown."""
        ours, theirs = pty.openpty()
        command = ["setsid", "--ctty", "--wait", *self.command(arguments)]
        process = subprocess.Popen(command, stdin=theirs, stdout=theirs, stderr=theirs)
        os.close(theirs)
        shown = b""
        with process, open(ours, "r+b", 0) as terminal:
            # Linux reports the end of a terminal as an error.
            with suppress(OSError):
                while select.select([terminal], [], [], LIMIT_S)[0] and (chunk := terminal.read(1 << 16)):
                    shown += chunk
                    if shown.endswith(prompt.encode()):
                        if meanwhile:
                            meanwhile()
                        terminal.write(f"{answer}\n".encode())
                process.kill()
            process.wait(LIMIT_S)
        return process.returncode, shown.decode().replace("\r\n", "\n")

    def on_terminal(self, *arguments: object, columns: int = 0) -> str:
        """What it writes to a terminal. A terminal of 0 columns reports no width."""
        ours, theirs = pty.openpty()
        termios.tcsetwinsize(theirs, (24, columns))
        tty.setraw(theirs)
        with subprocess.Popen(self.command(arguments), stdout=theirs) as process, open(ours, "rb", 0) as terminal:
            os.close(theirs)
            shown = b""
            # Linux reports the end of a terminal as an error.
            with suppress(OSError):
                while chunk := terminal.read(1 << 16):
                    shown += chunk
        assert process.returncode == 0
        return shown.decode()
