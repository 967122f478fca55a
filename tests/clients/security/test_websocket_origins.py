"""A WebSocket listener that needs no login rejects the pages of other sites."""

import http.client
from contextlib import closing

import pytest

from harness.broker import Broker, free_ports
from harness.wait import until

SETTINGS = {"mqtt.ws.allowed.origins": "https://dashboard.example,file://", "admin.allowed.hosts": "box.example"}
BROWSER = {"User-Agent": "Mozilla/5.0 (X11; Linux x86_64)"}
OTHER_PAGE = {**BROWSER, "Origin": "https://shop.example"}
UPGRADE = {
    "Connection": "Upgrade",
    "Upgrade": "websocket",
    "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": "dGhlIHNhbXBsZSBub25jZQ==",
    "Sec-WebSocket-Protocol": "mqtt",
}
ACCEPTED, REJECTED = 101, 403


def upgrade(port, headers):
    """The status of an upgrade request with these headers."""
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request("GET", "/mqtt", headers={**UPGRADE, **headers})
        return connection.getresponse().status


@pytest.mark.parametrize(
    "headers",
    [
        BROWSER,
        {**BROWSER, "Origin": "http://localhost:3000"},
        {**BROWSER, "Origin": "http://[::1]:8080"},
        {**BROWSER, "Origin": "https://dashboard.example"},
        {**BROWSER, "Origin": "file://"},
        {**BROWSER, "Host": "192.0.2.1:8083", "Origin": "http://192.0.2.1:1880"},
        {**BROWSER, "Host": "box.example:8083", "Origin": "https://box.example"},
        {"User-Agent": "Go-http-client/1.1", "Origin": "https://shop.example"},
        # Paho, behind a reverse proxy.
        {"Host": "broker.example", "Origin": "https://broker.example:8443"},
    ],
)
def test_own_pages_listed_pages_and_libraries_connect(broker, headers):
    assert upgrade(broker.ws_port, headers) == ACCEPTED


@pytest.mark.parametrize(
    "headers",
    [
        OTHER_PAGE,
        {**BROWSER, "Origin": "null"},
        {**BROWSER, "Origin": "http://localhost.shop.example"},
        {**BROWSER, "Origin": "http://dashboard.example"},
        # The site has pointed its own name at loopback.
        {**BROWSER, "Host": "shop.example:8083", "Origin": "http://shop.example:8083"},
        {"Origin": "https://shop.example"},
        {**BROWSER, "Host": "192.0.2.1:8083", "Origin": "http://192.0.2.2"},
    ],
)
def test_other_pages_are_rejected_and_the_log_names_the_key(broker, headers):
    assert upgrade(broker.ws_port, headers) == REJECTED
    until(lambda: "is not in mqtt.ws.allowed.origins" in broker.log_path.read_text(), broker.log_tail, 60)


def test_a_star_allows_every_page(make_broker):
    node = make_broker("origins-any", {"mqtt.ws.allowed.origins": "*"})
    assert upgrade(node.ws_port, OTHER_PAGE) == ACCEPTED
    node.stop()


def test_with_security_only_a_listener_for_anonymous_clients_checks_origins(make_broker, tmp_path):
    password, [guests] = tmp_path / "password", free_ports(1)
    password.write_text("the password of the first user\n")
    settings = {
        "mainstem.security.enable": "true",
        "mainstem.bootstrap.password.file": password,
        "mqtt.listeners.guests.listen": f"127.0.0.1:{guests}",
        "mqtt.listeners.guests.transport": "ws",
        "mqtt.listeners.guests.allow.anonymous": "true",
    }
    node = Broker(tmp_path / "node", settings, restartable=True)
    node.launch()
    try:
        until(lambda: node.assert_alive() or "is ready" in node.banner(), node.log_tail, 60)
        assert (upgrade(node.ws_port, OTHER_PAGE), upgrade(guests, OTHER_PAGE)) == (ACCEPTED, REJECTED)
    finally:
        node.kill()
