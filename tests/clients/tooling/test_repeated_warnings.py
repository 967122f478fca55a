"""The log limits the rate of an event only if the event has both a `client_id` and a `reason` field."""

import re

from released import ROOT

# The code that runs for each connection or subscription, and so for a whole fleet at once.
SOURCES = (
    "broker/mqtt/src/session",
    "broker/mqtt/src/starts",
    "broker/mqtt/retained/src/apply.rs",
    "broker/mqtt/retained/src/store.rs",
    "protocols/mqtt/src/shell/connect",
    "protocols/mqtt/src/shell/connection",
)
ONCE_AT_A_STOP = ("failed to confirm that session checkpoints are durable", "left unstored mqtt sessions")


def warnings():
    for source in SOURCES:
        path = ROOT / source
        for file in path.rglob("*.rs") if path.is_dir() else [path]:
            yield from re.findall(r'warn!\((.*?"\s*)\)[;,\n]', file.read_text(), re.DOTALL)


def is_limited(warning):
    return all(re.search(rf"\b{field}( =|,)", warning) for field in ("client_id", "reason"))


def test_warnings_that_a_storm_repeats_are_rate_limited():
    repeated = [warning for warning in warnings() if not any(text in warning for text in ONCE_AT_A_STOP)]

    assert any("failed to persist a due will" in warning for warning in repeated)
    assert [warning for warning in repeated if not is_limited(warning)] == []
