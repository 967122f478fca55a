"""A schema registry that others wrote: franz-go's srfake, which scripts/install-clients builds."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest


def program() -> Path:
    """Skips the test if the registry is missing, or fails it with BROKER_REQUIRE_REGISTRY."""
    path = Path(os.environ["BROKER_CLIENTS"]) / "srfake"
    if not path.exists():
        why = "the schema registry is not installed: install Go, and run scripts/install-clients"
        assert not os.environ.get("BROKER_REQUIRE_REGISTRY"), why
        pytest.skip(why)
    return path


@contextmanager
def running() -> Iterator[str]:
    """Yields the URL of an empty registry, which gives each text its own id."""
    with subprocess.Popen([program()], stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout
            yield process.stdout.readline().strip()
        finally:
            process.kill()
