"""A centre lists the sites whose links report to it: at every node, the worst first, and across restarts."""

import json
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

import pytest
from playwright.sync_api import expect

from harness.api import Api
from harness.browser import NARROW, cell
from harness.command_line import CommandLine
from harness.gateways import Gateways
from harness.kafka_link import linked
from harness.mqtt_link import device, mosquitto, publish_all, wait_drained
from harness.packet_client import PacketClient
from harness.secured import basic
from harness.secured_cluster import SecuredCluster
from harness.sites import HEALTHY, LIMIT_S, REPORT_TOPIC, SimulatedSite, listed, wait_site
from harness.wait import until

GAUGE = "mainstem_link_sites"
HOSTILE = '<img src=x onerror=alert(1)>\x1b[2J\nsite=forged state="ok"'


def report(node, client_id, **changes):
    """Reports over a connection of its own, whose end stores the report."""
    with closing(SimulatedSite((node.host, node.mqtt_port), client_id)) as site:
        site.report(**changes)
        site.ping()


def delete(api, *client_ids):
    for client_id in client_ids:
        api.post("/mqtt/sessions/delete", client_id=client_id)


def states(api):
    return {client_id: site["state"] for client_id, site in listed(api).items()}


def wait_states(api, expected):
    until(lambda: states(api) == expected, lambda: f"{expected}, not {states(api)}", LIMIT_S, every_s=0.1)


@pytest.fixture
def api(broker):
    api = Api(broker)
    yield api
    delete(api, *listed(api))


def test_the_worst_site_comes_first_and_its_texts_stay_text(broker, api, visit):
    held = [{"topic": HOSTILE, "messages": 2, "reason": HOSTILE}]
    report(broker, "a-fine", last_error="long ago", skipped={"retention": 3, "expired": 4}, of_a_later_release=1)
    report(broker, "b-ill", health="degraded", faults=["disk: slow"])
    report(broker, "c-late", lag_records=9, lag_seconds=301)
    report(broker, "d-later", lag_records=2**64 - 1, lag_seconds=2**64 - 1, skipped=dict.fromkeys("ab", 2**64 - 1))
    report(broker, "e <b>", set_aside=2, set_aside_topics=held, last_error=HOSTILE, version=HOSTILE)
    worst_first = {"e <b>": "stuck", "d-later": "behind", "c-late": "behind", "b-ill": "degraded", "a-fine": "ok"}
    wait_states(api, worst_first)
    assert list(listed(api)) == list(worst_first)

    cli = CommandLine(broker)
    lines = cli.text("link", "sites").splitlines()
    assert len(lines) == 5 and lines[0].startswith('site="e <b>" state=stuck ')
    assert re.sub(r"report_age_seconds=\d+", "AGE", lines[4]) == (
        "site=a-fine state=ok AGE lag_records=0 lag_seconds=0 set_aside=0 skipped=7 health=healthy version=0.8.0 "
        'user=- details="last error: long ago"'
    )
    table = cli.on_terminal("link", "sites", columns=300)
    assert re.match(r"SITE +STATE +REPORT_AGE +LAG_RECORDS +LAG_TIME +SET_ASIDE ", table)
    assert "\nb-ill: node fault: disk: slow\n" in table and "long ago" not in table
    assert "\x1b" not in table + lines[0] and "\nsite=forged" not in table
    assert cli.json("link", "sites")["sites"][0]["set_aside_topics"] == held

    console = visit(broker)
    console.open("/links")
    expect(cell(console.rows("Sites"), "Site")).to_have_text(list(worst_first))
    expect(cell(console.rows("Sites").first, "State")).to_contain_text("stuck2 set asideSet aside <img src=x")
    expect(cell(console.row("Sites", "a-fine"), "Skipped")).to_have_text("7")
    expect(console.main).not_to_contain_text("No links")
    console.look("sites")
    console.page.set_viewport_size({"width": NARROW[0], "height": NARROW[1]})
    console.look("sites-narrow")

    for state, count in {"silent": 0, "stuck": 1, "behind": 2, "degraded": 1, "dormant": 0, "ok": 1}.items():
        broker.wait_metric(count, GAUGE, state=state)


def test_reports_are_limited_in_size_and_rate_and_are_no_messages(broker, api):
    def stored_bytes():
        return sum(part["size_bytes"] for part in api.items("/topics/partitions", name="__mqtt_sessions"))

    address = broker.host, broker.mqtt_port
    with closing(PacketClient(address, "no-link", 5, clean=False)) as other, device(broker) as watcher:
        watcher.subscribe("$link/#", qos=0)
        other.publish(REPORT_TOPIC, json.dumps(HEALTHY).encode(), qos=0)
        assert [message.topic for message in watcher.expect(1, LIMIT_S)] == [REPORT_TOPIC]

        with closing(SimulatedSite(address, "flood")) as site:
            before = stored_bytes()
            for number in range(1, 1001):
                site.report(lag_records=number, last_error="x" * 3000)
            site.report(lag_records=0, last_error="x" * 4096)
            site.report(lag_records=0, faults=[""] * 33)
            site.report(lag_records=-1)
            site.publish(REPORT_TOPIC, b"\xff{", qos=0)
            site.ping()
            wait_site(api, "flood", lambda site: site["lag_records"] == 1000)
            assert stored_bytes() - before < 100_000
        assert watcher.settled() == []

    assert list(listed(api)) == ["flood"]
    assert broker.metric("mainstem_mqtt_rejected_total", reason="too_large") == 1
    assert broker.metric("mainstem_mqtt_rejected_total", reason="payload_format") == 3


def test_a_site_stays_across_restarts_until_its_session_is_deleted(make_broker, broker):
    centre = make_broker("restarted-centre", restartable=True)
    api = Api(centre)
    report(centre, "gone")
    url = f"mqtt://{centre.host}:{centre.mqtt_port}"
    with linked(broker, "up", "--url", url, "--out", "up/#", "--client-id", "oslo"):
        first = wait_site(api, "oslo")
    # A link without --in asks for only 7 days, after which a silent site would vanish.
    assert api.get("/mqtt/sessions/show", client_id="oslo")["expiry_seconds"] == 365 * 86_400
    assert (first["state"], first["link"], first["health"]) == ("ok", "up", "healthy")
    assert first["version"] == broker.status()["version"]
    wait_site(api, "gone")

    centre.kill()
    centre.start()
    assert sorted(listed(api)) == ["gone", "oslo"]
    delete(api, "gone")
    assert list(listed(api)) == ["oslo"]
    centre.restart()
    assert list(listed(api)) == ["oslo"]

    # A clean start deletes the session too.
    PacketClient((centre.host, centre.mqtt_port), "oslo").close()
    wait_states(api, {})
    centre.stop()


def test_a_site_falls_silent_and_is_dormant_after_a_week(make_broker):
    library = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), None)
    if library is None:
        pytest.skip("libfaketime is not installed")

    def restart_at(offset):
        centre.kill()
        variables = {"LD_PRELOAD": str(library), "FAKETIME": offset}
        with patch.dict("os.environ", variables, FAKETIME_DONT_FAKE_MONOTONIC="1", NO_FAKE_STAT="1"):
            centre.start()

    centre = make_broker("silent-centre", restartable=True)
    api = Api(centre)
    report(centre, "oslo", lag_records=7)
    wait_site(api, "oslo")

    restart_at("+1h")
    site = listed(api)["oslo"]
    assert (site["state"], site["lag_records"], site["report_age_seconds"] // 600) == ("silent", 7, 6)
    centre.wait_metric(1, GAUGE, state="silent")

    restart_at("+9d")
    assert states(api) == {"oslo": "dormant"}
    report(centre, "oslo")
    wait_states(api, {"oslo": "ok"})
    centre.stop()


def test_every_node_of_a_secured_centre_lists_a_site_behind_a_gateway(request, broker):
    cluster = SecuredCluster(request.session.directory / "sites-centre", 3)
    request.session.clusters.append(cluster)
    first, second, third = cluster.start().members
    passwords = {name: first.add_user(name) for name in ("berlin", "viewer")}
    first.allow("User:berlin", "write", "--mqtt", "site/allowed")
    first.allow("User:viewer", "describe", "--cluster")
    secrets = broker.data_dir / "link-secrets"
    secrets.mkdir(exist_ok=True)
    (secrets / "ca.pem").write_bytes(first.ca.read_bytes())
    (secrets / "password").write_text(passwords["berlin"])

    with Gateways(cluster) as gateways:
        gateway = gateways.add()
        options = ["--url", f"mqtts://{gateway.listener('mqtt_tls')}", "--ca", "ca.pem", "--user", "berlin"]
        options += ["--password-file", "password", "--no-check"]
        with (
            linked(broker, "aside", *options, "--client-id", "aside", "--out", "site/#", "--on-reject", "set-aside"),
            linked(broker, "blocked", *options, "--client-id", "blocked", "--out", "site/#", "--on-reject", "block"),
            linked(broker, "deaf", *options, "--client-id", "deaf", "--in", "orders/#"),
        ):
            publish_all(broker, "site/denied", ["1"])
            for node in (first, second, third, gateway):
                wait_states(Api(node), {"aside": "stuck", "blocked": "stuck", "deaf": "stuck"})
            sites = listed(Api(second))
            assert (sites["aside"]["user"], sites["aside"]["set_aside"]) == ("berlin", 1)
            assert "site/denied: the remote rejected it: not authorized" in third.cli("link", "sites").stdout
            for name in ("blocked", "deaf"):
                assert sites[name]["link_state"] == "blocked" and sites[name]["last_error"]

            def counted():
                return sum(node.metric(GAUGE, state="stuck") for node in (first, second, third, gateway))

            until(lambda: counted() == 3, "each site is counted once", LIMIT_S, every_s=0.2)

            seen = Api(third, basic("viewer", passwords["viewer"])).get("/links/sites")
            assert len(seen["sites"]) == 3 and seen["notes"] == ["only a super user sees the error texts of sites"]
            assert not re.search("denied|orders|authorized", json.dumps(seen))
            assert Api(third, basic("berlin", passwords["berlin"])).get_status("/links/sites") == 403

            address, login = (first.host, first.ports["mqtt_tls"]), {"user": "viewer", "password": passwords["viewer"]}
            with closing(SimulatedSite(address, "aside", first.tls_context(), **login)) as impostor:
                assert impostor.connack[1] >= 0x80

        gateway.stop()
        first.stop()
        assert sorted(listed(Api(second))) == ["aside", "blocked", "deaf"]
        delete(Api(second), "aside")
        until(lambda: sorted(listed(Api(third))) == ["blocked", "deaf"], "the site is removed", LIMIT_S)
    cluster.kill()


def test_a_report_names_no_topic_outside_the_links_filters(make_broker, broker, api):
    site = make_broker("two-faults", restartable=True)
    for topic in ("meters", "payroll"):
        publish_all(site, f"{topic}/1", ["rots"] * 3)
    # A restart seals the segments.
    site.restart().stop()
    for file in site.data_dir.glob("log/partitions/*/*/*.log"):
        file.write_bytes(file.read_bytes().replace(b"rots", b"ROTS", 1))
    site.start()

    def has_both_faults():
        for topic in ("meters", "payroll"):
            Api(site).get_status("/records", topic=topic)
        return len(site.status()["degraded"]) == 2

    until(has_both_faults, lambda: f"two faults, not {site.status()['degraded']}", LIMIT_S, every_s=0.2)
    url = f"mqtt://{broker.host}:{broker.mqtt_port}"
    with linked(site, "up", "--url", url, "--out", "meters/#", "--client-id", "rome"):
        faults = wait_site(api, "rome")["faults"]
    assert sorted(fault.split(":")[0] for fault in faults) == ["partition (hidden)-0", "partition meters-0"]
    assert "payroll" not in str(faults)
    site.stop()


def test_mosquitto_gets_no_report(broker, tmp_path):
    with mosquitto(tmp_path) as remote, device(remote) as watcher:
        watcher.subscribe("$link/#", qos=1)
        watcher.subscribe("plain/#", qos=1)
        with linked(broker, "plain", "--url", f"mqtt://{remote.host}:{remote.mqtt_port}", "--out", "plain/#"):
            publish_all(broker, "plain/1", ["reading"])
            wait_drained(broker, "plain")
            # A report would precede the first message, and the watcher would get it.
            assert [message.topic for message in watcher.expect(1, LIMIT_S)] == ["plain/1"]
        publish_all(remote, REPORT_TOPIC, ["control"])
        assert [message.payload for message in watcher.expect(1, LIMIT_S)] == [b"control"]


@pytest.mark.long
@pytest.mark.timeout(900)
def test_the_number_of_sites_is_bounded(make_broker):
    centre = make_broker("full-centre")
    api = Api(centre)

    def answer():
        # The check against the OpenAPI file would take seconds.
        return json.loads(api.exchange("GET", "/api/v1/links/sites")[2])

    def lags():
        return {site["client_id"]: site["lag_records"] for site in answer()["sites"]}

    with ThreadPoolExecutor(16) as pool:
        list(pool.map(lambda number: report(centre, f"site-{number}"), range(9_990)))
    for number in range(9_990, 10_000):
        report(centre, f"site-{number}")
    until(lambda: len(lags()) == 10_000, "all sites are listed", LIMIT_S, every_s=1)

    report(centre, "one-more")
    report(centre, "site-1", lag_records=5)
    until(lambda: lags()["site-1"] == 5, "a listed site still reports", LIMIT_S, every_s=1)
    assert "one-more" not in lags() and "the limit of 10000 sites is reached" in answer()["notes"][0]

    delete(api, "site-2")
    until(lambda: report(centre, "one-more") or "one-more" in lags(), "there is room again", LIMIT_S, every_s=1)
    centre.stop()
