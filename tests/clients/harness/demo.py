"""`mainstem demo` as a node of the harness."""

import re
from collections.abc import Sequence
from pathlib import Path

from .broker import START_LIMIT_S, Broker, binary
from .wait import until

# The state of each troubled device, and a word of its verdict.
TROUBLED = {
    "freezer-1": ("lost", "Lost"),
    "gate-2": ("rejected", "password"),
    "tracker-3": ("flapping", "Flapping"),
    "meter-4": ("shared_id", "shares its id"),
    "valve-5": ("withheld", "commands/valve-5/#"),
    "pump-6": ("throttled", "mqtt_message_rate"),
}


class Demo(Broker):
    """`start` returns once the fleet is complete. The demo makes its directory in `temporary`.

    `wrapper` is a command that runs the demo, such as `env NAME=VALUE`.
    """

    def __init__(self, directory: Path, wrapper: Sequence[str] = (), flags: Sequence[str] = ("--free-ports",)) -> None:
        super().__init__(directory)  # type: ignore[no-untyped-call]
        self.wrapper = wrapper
        self.flags = flags
        self.temporary: Path = self.directory / "temporary"
        self.temporary.mkdir()

    def command(self) -> list[str]:
        return ["env", f"TMPDIR={self.temporary}", *self.wrapper, binary(), "demo", *self.flags]

    def wait_ready(self) -> None:
        def is_ready() -> bool:
            self.assert_alive()
            return "Ctrl-C" in self.text

        until(is_ready, self._describe_start, START_LIMIT_S)
        for name, row in (("admin", "Console"), ("mqtt", "MQTT"), ("kafka", "Kafka")):
            self.ports[name] = int(self.row(row).rstrip("/").rsplit(":", 1)[1])

    @property
    def text(self) -> str:
        return str(self.banner())

    def row(self, name: str) -> str:
        (value,) = re.findall(rf"^  {name} +(.+)$", self.text, re.MULTILINE)
        return str(value)

    @property
    def admin_port(self) -> int:
        return int(self.ports["admin"])

    @property
    def kafka_port(self) -> int:
        return int(self.ports["kafka"])

    @property
    def console_url(self) -> str:
        return self.row("Console")

    @property
    def plot_url(self) -> str:
        return self.row("Plot")

    @property
    def commands(self) -> list[str]:
        """The shell commands that the demo suggests."""
        return re.findall(r"^  # .*\n  (.+)$", self.text, re.MULTILINE)
