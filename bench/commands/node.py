"""The node of the commands suite, and the readings that it gets."""

import os
from collections.abc import Iterator
from contextlib import contextmanager

from ..harness import targets
from ..harness.context import Context
from ..mqtt import brokers

START_MS = 1_798_812_000_000


@contextmanager
def running(context: Context) -> Iterator[targets.Mainstem]:
    """Without fsync, as the peers are."""
    node = targets.Mainstem(context.work / "mainstem", os.environ["BROKER_BINARY"], ("--set=mainstem.flush=os",))
    with brokers.running(node):
        yield node


def reading(number: int) -> bytes:
    """About 70 bytes of JSON."""
    measured = f'"celsius":{12 + number * 7919 % 1600 / 100:.2f},"humidity":{number * 31 % 100}'
    return f'{{"ts":{START_MS + 10 * number},{measured},"state":"ok","seq":{number}}}'.encode()
