"""A pytest plugin that gives each pytest-xdist worker ports and subnets of its own.

The harness looks for a free port or subnet and takes it a moment later, so two workers that drew from the same
range could take the same one.
"""

import os

from harness import broker, network


def pytest_configure() -> None:
    worker = os.environ.get("PYTEST_XDIST_WORKER")
    if worker is None:
        return
    count = int(os.environ["PYTEST_XDIST_WORKER_COUNT"])
    share = slice(int(worker.removeprefix("gw")) % count, None, count)
    broker.FIXED_PORTS = broker.FIXED_PORTS[share]
    network.NETWORKS = network.NETWORKS[share]
