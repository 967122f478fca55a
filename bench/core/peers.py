"""Finds a peer for a suite that starts its brokers itself."""

import os
from pathlib import Path

from . import targets
from .context import Context


def mosquitto(context: Context) -> targets.Mosquitto | None:
    """The newest Mosquitto of $BENCH_PEERS, fetched and not started."""
    peers = os.environ.get("BENCH_PEERS")
    scripts = [Path(peers, script) for script in targets.MOSQUITTO_SCRIPTS] if peers else []
    script = next((script for script in scripts if os.access(script, os.X_OK)), None)
    if script is None:
        return None
    peer = targets.Mosquitto(context.work / "mosquitto", script)
    peer.fetch()
    context.results.facts["mosquitto"] = script.parent.name
    return peer
