"""Finds a peer for a suite that starts its brokers itself."""

import os
from pathlib import Path

from . import targets
from .context import Context


def script(candidates: list[str]) -> Path | None:
    """The first of these scripts that $BENCH_PEERS has."""
    peers = os.environ.get("BENCH_PEERS")
    paths = [Path(peers, candidate) for candidate in candidates] if peers else []
    return next((path for path in paths if os.access(path, os.X_OK)), None)


def mosquitto(context: Context) -> targets.Mosquitto | None:
    """The newest Mosquitto of $BENCH_PEERS, fetched and not started."""
    path = script(targets.MOSQUITTO_SCRIPTS)
    if path is None:
        return None
    peer = targets.Mosquitto(context.work / "mosquitto", path)
    peer.fetch()
    context.results.facts["mosquitto"] = path.parent.name
    return peer
