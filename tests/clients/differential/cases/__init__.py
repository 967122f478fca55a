"""The requests. Each public function of a module here is a scenario, with topics and groups of its own.

To add a case, add a `k.ask("Api vN: what it is about", field=...)` and run scripts/record-kafka. Fields have the names
of Kafka's message schemas, in snake case.
"""

from collections.abc import Callable
from inspect import isfunction

from ..session import Session
from . import (
    cluster,
    configs,
    consumers,
    groups,
    isolation,
    offsets,
    operating,
    produce,
    reads,
    security,
    share_groups,
    share_records,
    topics,
    transactions,
)

MODULES = (
    cluster, produce, reads, groups, offsets, topics, configs, security, transactions, isolation, operating, consumers,
    share_groups, share_records,
)  # fmt: skip
SCENARIOS: dict[str, Callable[[Session], None]] = {
    name: function
    for module in MODULES
    for name, function in vars(module).items()
    if isfunction(function) and function.__module__ == module.__name__ and not name.startswith("_")
}
