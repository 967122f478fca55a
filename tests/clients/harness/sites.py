"""Simulated sites: connections that declare themselves links and report, and the centre's list of them."""

import json
import ssl
from collections.abc import Callable
from typing import Any

from .api import Api
from .packet_client import CONNACK, PacketConnection, connect_packet, field
from .wait import until

LIMIT_S = 60.0
REPORT_TOPIC = "$link/report"
REPORT_INTERVAL_S = 15
DECLARATION = b"\x26" + field("mainstem-link") + field("1")
HEALTHY = {
    "link": "centre",
    "link_state": "connected",
    "version": "0.8.0",
    "health": "healthy",
    "lag_records": 0,
    "lag_seconds": 0,
    "set_aside": 0,
    "skipped": {},
    "last_error": None,
    "set_aside_topics": [],
    "faults": [],
}


class SimulatedSite(PacketConnection):
    """A connection with a persistent session. `login` has the `user` and the `password`."""

    def __init__(self, address: tuple[str, int], client_id: str, tls: ssl.SSLContext | None = None, **login: Any):
        super().__init__(address, 5, tls)
        self.send(connect_packet(client_id, 5, False, properties=DECLARATION, **login))
        self.connack = self.expect(CONNACK)

    def report(self, **changes: object) -> None:
        """Reports a healthy site, but for `changes`."""
        self.publish(REPORT_TOPIC, json.dumps(HEALTHY | changes, separators=(",", ":")).encode(), qos=0)


def listed(api: Api) -> dict[str, Any]:
    """The sites by client id, in the order of the list."""
    return {site["client_id"]: site for site in api.get("/links/sites")["sites"]}


def wait_site(api: Api, client_id: str, condition: Callable[[Any], object] = bool) -> Any:
    def met() -> Any:
        site = listed(api).get(client_id)
        return site and condition(site) and site

    return until(met, lambda: f"a report of {client_id}: {listed(api)}", LIMIT_S, every_s=0.1)
