"""Adds a link to a node that is measured."""

import subprocess
from typing import Any

from ..harness.context import CLIENT_SLACK_S, ClientError


def add(node: Any, *options: str) -> None:
    command = [node.binary, "link", "add", "bench", *options, "--admin", f"127.0.0.1:{node.admin_port}"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=CLIENT_SLACK_S, check=False)
    if done.returncode:
        raise ClientError(done.stderr.strip())
