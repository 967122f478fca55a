"""Client libraries at their defaults, against one node and against Mosquitto. Every message must arrive with the node,
unless KNOWN_FAILURES has the case. Mosquitto's results are only reported.

The scenarios mostly wait, so all that are selected for one transport run side by side, and each test only checks its
result.
"""

import os
import ssl
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness.broker import free_ports
from harness.secured import init
from released import ROOT
from suites.devices.libraries import MQTT_LIBRARIES, TLS_LIBRARIES, WEBSOCKET_LIBRARIES
from suites.devices.scenarios import BACKLOG, BLOCKED_HANDLER, LARGE_MESSAGES, SLEEP, SLOW_HANDLER, SLOW_START, Trial
from suites.devices.table import Arrived, Table

SOFTWARE = "Paho for Java, C and Python, MQTT.js, HiveMQ's client, autopaho, BearSSL, Mbed TLS and wolfSSL"
CHECKS = (
    "A backlog, slow and blocked handlers and a sleep right after a publish, over TCP, ws and wss and with small TLS"
    " buffers, on one node and on Mosquitto. [Tested libraries](../start/clients.md#tested-libraries) has the versions"
    " and the results"
)

# Debian 12's Mosquitto would be a poor control, because it sends more messages than its in-flight limit allows.
MOSQUITTO_PEER = ROOT / "bench" / "peers" / "mosquitto-2.1" / "mosquitto21-peer"
CLIENTS_PAGE = ROOT / "docs" / "start" / "clients.md"
TESTING_PAGE = ROOT / "docs" / "internals" / "testing.md"
# The longest scenarios come first, so that they start first.
MQTT_SCENARIOS = [SLOW_HANDLER, SLOW_START, BLOCKED_HANDLER, BACKLOG, SLEEP]
TABLES = [
    Table(CLIENTS_PAGE, "MQTT library", MQTT_LIBRARIES, MQTT_SCENARIOS),
    Table(TESTING_PAGE, "Over WebSocket", WEBSOCKET_LIBRARIES, MQTT_SCENARIOS),
    Table(CLIENTS_PAGE, "TLS library", TLS_LIBRARIES, [BACKLOG, LARGE_MESSAGES, SLEEP]),
]
CASES = [(library, scenario) for table in TABLES for scenario in table.scenarios for library in table.libraries]
# The library's error in each case that fails with the node. docs/start/clients.md gives the remedy.
KNOWN_FAILURES = {
    # The nonce in a session ticket of rustls is longer than wolfSSL accepts.
    ("wolfssl-13", "backlog"): "reading failed: error -425",
    ("wolfssl-13", "large"): "reading failed: error -425",
    ("wolfssl-13", "sleep"): "reading failed: error -425",
}
# Dozens of runtimes that start at once would make the libraries' own timeouts expire on a small machine.
START_INTERVAL_S = 1.0
TRUSTSTORE_PASSWORD = "changeit"

pytestmark = [pytest.mark.default_journals, pytest.mark.default_timers]


@pytest.fixture(scope="module")
def certificates(request):
    """A directory with the CA and the certificate of `mainstem init`, which all brokers use."""
    directory = request.session.directory / "certificates"
    init(directory).check_returncode()
    (directory / "ca.der").write_bytes(ssl.PEM_cert_to_DER_cert((directory / "ca.pem").read_text()))
    return directory


@pytest.fixture(scope="module")
def trust_variables(certificates):
    """The environment variables with which OpenSSL, Go, Node.js and Java trust the CA."""
    ca, truststore = certificates / "ca.pem", certificates / "ca.p12"
    store = ["-keystore", truststore, "-storepass", TRUSTSTORE_PASSWORD]
    subprocess.run(["keytool", "-importcert", "-noprompt", "-file", ca, *store], check=True)

    java = f"-Djavax.net.ssl.trustStore={truststore} -Djavax.net.ssl.trustStorePassword={TRUSTSTORE_PASSWORD}"
    return [f"SSL_CERT_FILE={ca}", f"NODE_EXTRA_CA_CERTS={ca}", f"JAVA_TOOL_OPTIONS={java}"]


@pytest.fixture(scope="module")
def mainstem_ports(make_broker, certificates):
    """The port of each transport, of one node for each TLS provider."""
    ports = {}
    for provider in ("rustls", "openssl"):
        further = dict(zip(("tls", "wss"), free_ports(2), strict=True))
        settings = {f"mqtt.{transport}.listen": f"127.0.0.1:{port}" for transport, port in further.items()}
        settings |= {"mqtt.tls.provider": provider, "ssl.keystore.location": certificates / "node.pem"}
        node = make_broker(provider, settings)
        ports[provider] = {"tcp": node.mqtt_port, "ws": node.ports["mqtt_ws"], **further}
    return ports


@pytest.fixture(scope="module")
def mosquitto_ports(request, certificates):
    """Mosquitto's port for each transport."""
    directory = request.session.directory / "mosquitto"
    ports = dict(zip(("tcp", "tls", "ws", "wss"), free_ports(4), strict=True))
    tls = [f"certfile {certificates / 'node.pem'}", f"keyfile {certificates / 'node.pem'}"]
    websocket = ["protocol websockets"]
    listeners = []
    for transport, options in {"tls": tls, "ws": websocket, "wss": websocket + tls}.items():
        listeners += [f"listener {ports[transport]} 127.0.0.1", *options]

    subprocess.run([MOSQUITTO_PEER, "fetch"], check=True)
    subprocess.run([MOSQUITTO_PEER, "start", directory, str(ports["tcp"]), *listeners], check=True)
    yield ports
    subprocess.run([MOSQUITTO_PEER, "stop", directory], check=True)


@pytest.fixture(scope="module")
def trials(request, certificates, trust_variables, mainstem_ports, mosquitto_ports):
    """The trials of each selected case: one against Mainstem, and one against Mosquitto."""
    parameters = [item.callspec.params for item in request.session.items if hasattr(item, "callspec")]
    selected = [(each["library"], each["scenario"]) for each in parameters]
    commands = {library: library.install().command for library in {library for library, _ in selected}}

    def prepare(library, scenario, broker, ports):
        client_id = f"{library.key}-{scenario.key}"
        directory = request.session.directory / f"{client_id}-{broker}"
        directory.mkdir()

        port = ports[library.transport]
        if library.transport == "tls":
            return Trial([*commands[library], certificates / "ca.der"], client_id, str(port), ports["tcp"], directory)

        path = "" if library.transport == "tcp" else "/mqtt"
        url = f"{library.transport}://127.0.0.1:{port}{path}"
        return Trial([*trust_variables, *commands[library]], client_id, url, ports["tcp"], directory)

    return {
        (library, scenario): (
            prepare(library, scenario, "mainstem", mainstem_ports[library.tls_provider]),
            prepare(library, scenario, "mosquitto", mosquitto_ports),
        )
        for library, scenario in selected
    }


def run_side_by_side(trials):
    """Returns what has arrived in each case."""
    futures = {}
    with ThreadPoolExecutor(max_workers=2 * len(trials)) as pool:
        for (library, scenario), pair in trials.items():
            futures[library, scenario] = [pool.submit(scenario.run, trial, scenario.total) for trial in pair]
            time.sleep(START_INTERVAL_S)

    return {case: Arrived(*(future.result() for future in pair)) for case, pair in futures.items()}


@pytest.fixture(scope="module")
def results(trials):
    """Runs the trials. Those of all transports at once would overload a small machine."""
    arrived = {}
    for transport in sorted({library.transport for library, _ in trials}):
        arrived |= run_side_by_side({case: pair for case, pair in trials.items() if case[0].transport == transport})
    return arrived


@pytest.mark.parametrize(("library", "scenario"), CASES, ids=lambda value: value.key)
def test_every_message_arrives(trials, results, library, scenario):
    arrived = results[library, scenario]
    trial, _ = trials[library, scenario]
    log = trial.log_path.read_text()

    if error := KNOWN_FAILURES.get((library.key, scenario.key)):
        assert error in log, f"{arrived}: update KNOWN_FAILURES and docs/start/clients.md\n{log}"
    else:
        assert arrived.mainstem == scenario.total, f"{arrived}\n{trial.log_path}:\n{log}"


@pytest.mark.skipif("BROKER_SUITE" not in os.environ, reason="only scripts/suites writes the documents")
def test_results_are_written(results, summary):
    for table in TABLES:
        table.write(results)

    mainstem = sum(arrived.mainstem == scenario.total for (_, scenario), arrived in results.items())
    mosquitto = sum(arrived.mosquitto == scenario.total for (_, scenario), arrived in results.items())
    summary(f"Every message arrives in {mainstem} of {len(results)} cases, and with Mosquitto in {mosquitto}.")
