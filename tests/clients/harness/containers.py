"""Containers run as processes: each has its own ports on loopback, and its own copy of the files that it mounts."""

import os
import re
import shutil
import signal
import ssl
import subprocess
import tomllib
from collections.abc import Callable, Mapping
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

from .broker import binary, free_ports
from .packet_client import PacketClient
from .wait import until

ROOT = Path(__file__).resolve().parents[3]
PORTS = ("9092", "8883", "8084", "9404", "9301")
# Compose publishes port 9092 of its nodes as these.
PUBLISHED = {"10092": "9092", "11092": "9092"}
LIMIT_S = 90


def deploy_tool(name: str) -> str:
    """The path of a program of scripts/deploy-tool. Skips the test on a machine without conda, as for MinIO."""
    done = subprocess.run([ROOT / "scripts" / "deploy-tool", name], capture_output=True, text=True)
    if done.returncode != 0:
        has_conda = any(map(shutil.which, ("micromamba", "mamba", "conda")))
        (pytest.fail if has_conda or os.environ.get("BROKER_REQUIRE_S3") else pytest.skip)(done.stderr)
    return done.stdout.strip()


def shell(line: str, directory: Path, environment: Mapping[str, str] | None = None) -> dict[str, Any]:
    """The arguments of Popen for a command line in which `mainstem` is the binary under test."""
    programs = directory / "bin"
    if not programs.exists():
        programs.mkdir(parents=True)
        (programs / "mainstem").symlink_to(binary())
    environment = {"PATH": f"{programs}:{os.environ['PATH']}", **(environment or {})}
    return {"args": ["/bin/sh", "-ec", line], "cwd": directory, "env": environment, "text": True}


def output(arguments: Mapping[str, Any]) -> str:
    done = subprocess.run(**arguments, capture_output=True, timeout=LIMIT_S, check=False)
    assert done.returncode == 0, f"{arguments['args']}: {done.stdout}{done.stderr}"
    return str(done.stdout)


class Container:
    """`files` has the text of each mounted file by its path. `peers` has every container by its host name."""

    def __init__(
        self,
        directory: Path,
        command: str,
        environment: Mapping[str, str],
        files: Mapping[str, str],
        peers: Mapping[str, "Container"],
    ) -> None:
        self.directory, self.command, self.environment = directory, command, environment
        self.files, self.peers = files, peers
        self.ports = dict(zip(PORTS, free_ports(len(PORTS)), strict=True))

    def with_paths(self, text: str) -> str:
        return re.sub(r"(?<![\w/])/(secrets|data|etc/mainstem)\b", rf"{self.directory}/\1", text)

    def on_loopback(self, text: str) -> str:
        """A host name that no container has is an error."""

        def address(found: re.Match[str]) -> str:
            host, port = found[1], PUBLISHED.get(found[2], found[2])
            container = self if host in ("0.0.0.0", "127.0.0.1") else self.peers[host]
            return f"127.0.0.1:{container.ports.get(port, port)}"

        return re.sub(r"([\w.-]+):(\d{4,5})\b", address, self.with_paths(text))

    def _shell(self, line: str, translate: Callable[[str], str]) -> dict[str, Any]:
        environment = {name: translate(value) for name, value in self.environment.items()}
        return shell(translate(line), self.directory, environment)

    def _mount(self, translate: Callable[[str], str]) -> None:
        for name, text in self.files.items():
            path = self.directory / name.lstrip("/")
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(translate(text) if path.suffix == ".toml" else text)

    def effective_config(self) -> dict[str, Any]:
        """What the binary makes of the command, the environment and the files, with their real addresses."""
        self._mount(self.with_paths)
        arguments = self._shell(self.command.replace(" serve ", " config show "), self.with_paths)
        done = subprocess.run(**arguments, capture_output=True, timeout=LIMIT_S, check=False)
        # An unknown variable only warns.
        assert (done.returncode, done.stderr) == (0, ""), done.stderr
        lines = (line.split(" = ", 1) for line in done.stdout.splitlines() if " = " in line and line[0] != "#")
        return {key: tomllib.loads(f"value = {value}")["value"] for key, value in lines}

    def start(self, stack: ExitStack) -> None:
        config = self.effective_config()
        mqtt = config["mqtt.tls.listen"] or config["mqtt.listeners.devicestls.listen"]
        assert (config["insecure"], mqtt) == (False, "0.0.0.0:8883")
        self._mount(self.on_loopback)
        log = stack.enter_context((self.directory / "log").open("a"))
        self.process = subprocess.Popen(**self._shell(self.command, self.on_loopback), stdout=log, stderr=log)
        stack.callback(self.process.wait)
        stack.callback(self.process.kill)

    def run(self, line: str) -> str:
        return output(self._shell(line, self.on_loopback))

    def spawn(self, line: str, log: Path, stack: ExitStack) -> "subprocess.Popen[str]":
        """Runs a line in the background, with its output in `log`."""
        file = stack.enter_context(log.open("w"))
        process = subprocess.Popen(**self._shell(line, self.on_loopback), stdout=file, stderr=file, process_group=0)

        @stack.callback
        def end() -> None:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()

        return process

    def wait_for(self, line: str) -> None:
        def succeeds() -> bool:
            return subprocess.run(**self._shell(line, self.on_loopback), capture_output=True).returncode == 0

        until(succeeds, lambda: f"{line}\n{(self.directory / 'log').read_text()}", LIMIT_S, every_s=0.2)

    def tls_context(self) -> ssl.SSLContext:
        (ca,) = (text for name, text in self.files.items() if name.endswith(("/ca.pem", "/ca.crt")))
        return ssl.create_default_context(cadata=ca)

    def assert_rules_of_alice(self, password: str) -> None:
        """The user of the examples, who may have been added at another node, can publish to sensors/# only."""

        def is_allowed() -> bool:
            address, tls = ("127.0.0.1", self.ports["8883"]), self.tls_context()
            with closing(PacketClient(address, "example", 5, user="alice", password=password, tls=tls)) as client:
                if client.reason != 0 or client.publish("sensors/a", b"21") >= 0x80:
                    return False
                assert client.publish("other/a", b"21") == 0x87
                return True

        until(is_allowed, "alice logs in and publishes", LIMIT_S, every_s=0.2)
