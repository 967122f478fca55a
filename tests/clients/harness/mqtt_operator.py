"""`mainstem mqtt …` and its HTTP routes, at one node."""

import json
import subprocess
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from .broker import Broker, binary
from .secured import SecuredNode, basic
from .wait import until

LIMIT_S = 60.0


class Operator:
    """At a secured node it logs in as `login`, a name and a password."""

    def __init__(self, node: Broker, login: tuple[str, str] | None = None) -> None:
        self.node = node
        self.headers = {"Content-Type": "application/json"}
        self.url = f"http://{node.host}:{node.ports['admin']}"
        self.tls = None
        self.options: list[str] = []
        if login and isinstance(node, SecuredNode):
            file = node.directory / f"{login[0]}.password"
            file.write_text(login[1])
            self.headers.update(basic(*login))
            self.url, self.tls = self.url.replace("http", "https"), node.tls_context()
            self.options = ["--ca", str(node.ca), "--login", login[0], "--login-password-file", str(file)]

    def command(self, arguments: Sequence[object]) -> list[str]:
        program: str = binary()
        return [program, "mqtt", *map(str, arguments), "--admin", self.url, *self.options]

    def run(self, *arguments: object, stdin: bytes = b"", code: int = 0) -> subprocess.CompletedProcess[bytes]:
        """It must exit with `code`."""
        done = subprocess.run(self.command(arguments), input=stdin, capture_output=True, timeout=LIMIT_S, check=False)
        assert done.returncode == code, f"exit code {done.returncode}: {done.stderr[:2000]!r}"
        return done

    def text(self, *arguments: object) -> str:
        return self.run(*arguments).stdout.decode()

    def error(self, *arguments: object, code: int = 1) -> str:
        return self.run(*arguments, code=code).stderr.decode()

    def json(self, *arguments: object) -> Any:
        return json.loads(self.text(*arguments, "--json"))

    def items(self, *arguments: object) -> list[dict[str, Any]]:
        """All of a listing, which must be complete."""
        page = self.json(*arguments, "--all")
        assert (page["next"], page["unreachable"]) == (None, [])
        return list(page["items"])

    def get(self, path: str, **parameters: object) -> tuple[int, Any]:
        """The status and the body; a parameter that is None is left out."""
        query = urllib.parse.urlencode({name: value for name, value in parameters.items() if value is not None})
        return self._send(f"{path}?{query}", None)

    def post(self, path: str, **body: object) -> tuple[int, Any]:
        return self._send(path, json.dumps(body).encode())

    def _send(self, path: str, body: bytes | None) -> tuple[int, Any]:
        request = urllib.request.Request(f"{self.url}/api/v1/mqtt/{path}", body, self.headers)
        try:
            with urllib.request.urlopen(request, timeout=LIMIT_S, context=self.tls) as answer:
                return answer.status, json.load(answer)
        except urllib.error.HTTPError as error:
            return error.code, json.load(error)

    @contextmanager
    def tracing(self, client_id: str) -> Iterator["Trace"]:
        status, started = self.post("traces/start", client_id=client_id, seconds=600)
        assert status == 200, started
        try:
            yield Trace(self, started["id"])
        finally:
            self.post("traces/stop", id=started["id"])

    @contextmanager
    def trace_command(self, directory: Path, *arguments: object) -> Iterator[Path]:
        """Runs `mqtt trace` from when it has started; gives the file of its output."""
        out, err = directory / "trace.out", directory / "trace.err"
        with out.open("wb") as stdout, err.open("wb") as stderr:
            process = subprocess.Popen(self.command(["trace", *arguments]), stdout=stdout, stderr=stderr)
        try:
            until(lambda: "tracing" in err.read_text(), err.read_text)
            yield out
        finally:
            process.terminate()
            process.wait(LIMIT_S)


class Trace:
    """A running trace, and the events that were read of it."""

    def __init__(self, operator: Operator, trace_id: str) -> None:
        self.operator, self.id = operator, trace_id
        self.cursor: str | None = None
        self.events: list[dict[str, Any]] = []
        self.dropped = 0

    def read(self) -> list[dict[str, Any]]:
        status, page = self.operator.get("traces/events", id=self.id, cursor=self.cursor)
        assert status == 200, page
        self.cursor = page["next"]
        self.dropped += page["dropped"]
        self.events += page["items"]
        return self.events

    def until_closed(self, count: int = 1) -> list[dict[str, Any]]:
        """All events, once that many connections have ended."""

        def is_closed() -> bool:
            return sum(event["kind"] == "closed" for event in self.read()) >= count

        until(is_closed, lambda: f"{count} closed in {self.events[-20:]}", LIMIT_S)
        return self.events
