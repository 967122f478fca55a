"""What idle sites cost their centre, and how long it takes to list them."""

import subprocess
import time
from contextlib import ExitStack, closing
from functools import partial
from typing import Any

from harness.sites import REPORT_INTERVAL_S, SimulatedSite

from ..fleet import to_kafka
from ..harness import process, targets
from ..harness.context import CLIENT_SLACK_S, ClientError, Context
from ..harness.setups import Values, binary_of, directory
from .sections import CENTRE, SITES, SITES_CPU, SITES_LIST

MEASURED_INTERVALS = 2


def run(context: Context) -> None:
    """One round is enough, because it averages over 2,000 reports."""
    context.begin_round("sites", 0)
    context.cell("sites", CENTRE, [SITES_CPU, SITES_LIST], partial(measure, context))


def measure(context: Context) -> Values:
    with ExitStack() as stack:
        centre: Any = targets.Mainstem(directory(context), binary_of("BROKER_BINARY"))
        stack.callback(centre.erase)
        to_kafka.started(stack, centre)

        sites = []
        for number in range(int(SITES * context.scale)):
            site = stack.enter_context(closing(SimulatedSite(("127.0.0.1", centre.mqtt_port), f"site-{number}")))
            site.subscribe(f"sites/site-{number}/commands/#")
            sites.append(site)
        report_in_turn(sites)

        began, cpu_before_s = time.monotonic(), process.cpu_seconds(centre.pid)
        for _ in range(MEASURED_INTERVALS):
            report_in_turn(sites)
        share = (process.cpu_seconds(centre.pid) - cpu_before_s) / (time.monotonic() - began)
        return {SITES_CPU: 100 * share, SITES_LIST: time_listing(centre, len(sites))}


def report_in_turn(sites: list[SimulatedSite]) -> None:
    """Spreads one report and one ping of each site over an interval."""
    began = time.monotonic()
    for index, site in enumerate(sites):
        time.sleep(max(0.0, began + REPORT_INTERVAL_S * index / len(sites) - time.monotonic()))
        site.report()
        sites[index - len(sites) // 2].ping()


def time_listing(centre: Any, count: int) -> float:
    command = [centre.binary, "link", "sites", "--admin", f"127.0.0.1:{centre.admin_port}"]
    began = time.monotonic()
    done = subprocess.run(command, capture_output=True, text=True, timeout=CLIENT_SLACK_S, check=False)
    seconds = time.monotonic() - began
    if done.stdout.count(" state=ok ") != count:
        raise ClientError(f"not all {count} sites are listed as ok: {done.stderr.strip()}")
    return seconds
