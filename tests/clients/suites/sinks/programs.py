"""Installs the sinks, and runs each with its recipe from examples/databases."""

import json
import os
import re
import signal
import subprocess
import sys
import tomllib
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Self

from harness.wait import until
from released import ROOT

from .. import jvm
from ..install import stamped

HERE = Path(__file__).resolve().parent
RECIPES = ROOT / "examples" / "databases"
PASSWORD = "secret"
# The directory of Confluent's JDBC connector, which Maven Central does not have.
JDBC_CONNECTOR = os.environ.get("JDBC_CONNECTOR")


def telegraf() -> Path:
    source = HERE / "telegraf.toml"

    def build(directory: Path) -> None:
        pinned = tomllib.loads(source.read_text())
        download = ["go", "mod", "download", "-json", pinned["module"]]
        module = json.loads(subprocess.check_output(download, cwd=directory))

        tags = ",".join(["custom", *pinned["plugins"]])
        command = ["go", "build", "-buildvcs=false", "-tags", tags, "-o", str(directory), "./cmd/telegraf"]
        subprocess.run(command, cwd=module["Dir"], env=os.environ | {"CGO_ENABLED": "0"}, check=True)

    return stamped("sinks-telegraf", [source], build) / "telegraf"


def python() -> Path:
    requirements = HERE / "requirements.txt"

    def build(directory: Path) -> None:
        subprocess.run([sys.executable, "-m", "venv", directory], check=True)
        subprocess.run([directory / "bin" / "pip", "install", "-q", "--no-compile", "-r", requirements], check=True)

    return stamped("sinks-python", [requirements], build) / "bin" / "python"


def connect() -> list[str | Path]:
    logging = f"-Dlog4j2.configurationFile={jvm.HERE / 'log4j2.properties'}"
    main = "org.apache.kafka.connect.cli.ConnectStandalone"
    return ["java", *jvm.OPTIONS, logging, "-cp", jvm.classpath("sinks"), main]


# The command of each sink, which is installed when the function is called.
COMMANDS: dict[str, Callable[[], list[str | Path]]] = {
    "telegraf": lambda: [telegraf(), "--config", "telegraf.conf"],
    "connect": lambda: [*connect(), "worker.properties", "jdbc-sink.properties"],
    "clickhouse": lambda: [python(), HERE / "embedded_clickhouse.py"],
    "spark": lambda: [python(), "spark_sink.py"],
    "quix": lambda: [python(), "quix_sink.py"],
}


def copy_recipes(directory: Path, ports: Mapping[str, int]) -> None:
    """Only the ports differ from the manual. `ports` has the replacement for each."""
    directory.mkdir(exist_ok=True)
    for recipe in RECIPES.iterdir():
        text = re.sub(rf"\b({'|'.join(ports)})\b", lambda port: str(ports[port[0]]), recipe.read_text())
        (directory / recipe.name).write_text(text)
    if JDBC_CONNECTOR:
        (directory / "plugins").mkdir()
        (directory / "plugins" / "jdbc").symlink_to(Path(JDBC_CONNECTOR).absolute())


class Sink:
    """Runs in `directory`, which has the recipes, until the end of a `with` block."""

    def __init__(self, command: list[str | Path], directory: Path) -> None:
        self.log_path = directory / "sink.log"
        environment = os.environ | {
            "PGPASSWORD": PASSWORD,
            # A recipe that confuses local time with UTC stores wrong times in this zone.
            "TZ": "Asia/Kolkata",
            "SPARK_LOCAL_IP": "127.0.0.1",
            "SPARK_SUBMIT_OPTS": " ".join([*jvm.OPTIONS, f"-Djava.io.tmpdir={directory}"]),
            "PYSPARK_PYTHON": str(command[0]),
        }
        with self.log_path.open("wb") as log:
            self.process = subprocess.Popen(
                command,
                cwd=directory,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        # Spark's JVM is a child of the Python program.
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait(jvm.LIMIT_S)

    def until(self, condition: Callable[[], bool], what: str) -> None:
        """Waits for `condition`, and fails at once if the sink ends."""

        def checked() -> bool:
            assert self.process.poll() is None, f"ended while waiting for {what}\n{self._log_tail()}"
            return condition()

        until(checked, lambda: f"{what}\n{self._log_tail()}", jvm.LIMIT_S, every_s=0.5)

    def _log_tail(self) -> str:
        lines = self.log_path.read_text(errors="replace").splitlines()
        return "\n".join([f"the end of {self.log_path}:", *(line[:400] for line in lines[-20:])])
