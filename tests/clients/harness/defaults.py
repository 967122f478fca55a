"""The settings that make test nodes cheap and steady. Every release knows these keys.

A test about one of these subjects gets the product's defaults with the marker `default_journals` or `default_timers`.
A module whose tests share a node or a cluster needs the marker in its `pytestmark`.
BROKER_SCHEDULER sets `mainstem.scheduler`.
"""

import os
from collections.abc import Collection

# A node preallocates a journal for each core, which at the default size is most of what a test writes.
SMALL_JOURNALS = {"mainstem.journal.bytes": "2097152"}
# With these, a busy machine does not make a node look dead. A killed node is still fenced at once, because its port
# rejects connections.
PATIENT_TIMERS = {"broker.session.timeout.ms": "15000", "replica.stall.max.ms": "30000"}

# The settings of the next node that is created, unless its own settings replace them.
current = SMALL_JOURNALS | PATIENT_TIMERS


def choose(markers: Collection[str]) -> None:
    """Sets `current` for a test with these markers."""
    current.clear()
    if "default_journals" not in markers:
        current.update(SMALL_JOURNALS)
    if "default_timers" not in markers:
        current.update(PATIENT_TIMERS)
    if scheduler := os.environ.get("BROKER_SCHEDULER"):
        current["mainstem.scheduler"] = scheduler


def require_default_timers(settings: Collection[str]) -> None:
    """Fails a test that silences a node with patient timers. The fault would end unnoticed, or be noticed late."""
    assert PATIENT_TIMERS.keys().isdisjoint(settings), "mark this test, or its module, with pytest.mark.default_timers"
