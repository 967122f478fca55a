"""Links as a new user meets them: an imported bridge, and the console's page."""

import socket
import stat
from contextlib import closing

from playwright.sync_api import expect

from harness.bad_line import BadLine
from harness.broker import free_ports
from harness.browser import NARROW, cell
from harness.command_line import CommandLine
from harness.kafka_link import linked
from harness.kafka_remote import Side
from harness.packet_client import PacketClient
from harness.wait import until
from importers.test_import_mosquitto import Imported, import_mosquitto, listens


def test_an_imported_bridge_becomes_paused_links_that_work(secured, tmp_path):
    password, (port,) = secured.add_user("site"), free_ports(1)
    secured.allow("User:site", "read,write", "--mqtt", "#")
    (tmp_path / "mosquitto.conf").write_text(
        f"listener {port} 127.0.0.1\nallow_anonymous true\n"
        f"connection to centre # the cloud\naddress {secured.listener('mqtt_tls')}\nbridge_cafile {secured.ca}\n"
        f"remote_username site\nremote_password {password}\nbridge_insecure true\n"
        'topic # out 1 plant/ sites/a/\ntopic cmd/# in 2 "" ""\ntopic state/#\n'
        "connection old\naddress 127.0.0.1\nbridge_psk 00\nbridge_identity x\ntopic #\n"
    )
    done = import_mosquitto(tmp_path / "mosquitto.conf", tmp_path / "node")
    assert done.returncode == 0, done.stderr
    for note in ("line 8: bridge_insecure: ", "line 10: topic: ", "line 12: connection: the bridge is left out"):
        assert note in done.stdout
    assert password not in done.stdout and "remote_password" not in done.stdout
    assert stat.S_IMODE((tmp_path / "node/link-secrets/to_centre.password").stat().st_mode) == 0o600

    node = Imported(tmp_path / "node")
    try:
        node.start()
        node.ports["admin"] = node._admin_port()
        until(lambda: listens(port) and node.ready(), "the node is ready")
        cli = CommandLine(node)
        plain, prefixed = (cli.json("link", "show", name) for name in ("to_centre", "to_centre-2"))
        assert (plain["state"], plain["options"]["out"], plain["options"]["in"]) == ("paused", ["state/#"], ["cmd/#"])
        assert plain["options"]["client_id"] == f"{socket.gethostname()}.to"
        assert (prefixed["options"]["protocol"], prefixed["options"].get("client_id")) == ("3.1.1", None)
        centre = PacketClient((secured.host, secured.mqtt_port), "centre", user="site", password=password)
        with closing(centre), closing(PacketClient(("127.0.0.1", port), "pump")) as pump:
            centre.subscribe("sites/#")
            pump.publish("plant/pump", b"while paused")
            assert "mainstem link resume to_centre-2" in done.stdout
            cli.run("link", "resume", "to_centre-2")
            assert centre.message()[:2] == ("sites/a/pump", b"while paused")
    finally:
        node.stop()


def test_the_console_shows_state_and_lag(broker, make_broker, visit):
    node = make_broker("links-console")
    local, console = Side(node.librdkafka()), visit(node)
    console.open("/links")
    expect(console.main).to_contain_text("No links")
    local.create("lagging")
    with BadLine(broker.mqtt_port) as line:
        line.cut(stay_down=True)
        with linked(node, "centre", "--url", f"mqtt://{line.address}", "--out", "lagging/#", "--no-check") as link:
            local.write("lagging", [b"1", b"2", b"3"], key=b"k")
            error = link.wait("it lags", lambda shown: shown["lag_records"] == 3 and shown["last_error"])["last_error"]
            console.page.reload()
            row = console.row("Links", "centre")
            expect(cell(row, "State")).to_contain_text(f"connecting{error[:15]}")
            expect(cell(row, "Lag")).to_have_text("3")
            line.heal()
            link.wait("it has caught up", lambda shown: shown["sent"] == 3 and shown["lag_records"] == 0)
            console.page.reload()
            for column, text in {"State": "connected", "Lag": "0", "Sent": "3", "Skipped": "0"}.items():
                expect(cell(row, column)).to_have_text(text)
            assert console.overflow() == 0
            console.page.set_viewport_size({"width": NARROW[0], "height": NARROW[1]})
            assert console.overflow() == 0
