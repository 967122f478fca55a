"""The libraries under test, and how their drivers are installed."""

import json
import subprocess
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from importlib import metadata
from pathlib import Path
from typing import NamedTuple
from xml.etree import ElementTree

from harness.process import CLIENTS
from suites import jvm
from suites.install import install_packages, stamped

HERE = Path(__file__).resolve().parent


class Installed(NamedTuple):
    version: str
    command: Sequence[str | Path]


@dataclass(frozen=True)
class Library:
    # Names the library in test ids and client ids.
    key: str
    name: str
    install: Callable[[], Installed]
    # What sets this row of the table apart from others of the same library.
    variant: str = ""
    # One of tcp, ws and wss for an MQTT library, and tls for a TLS library.
    transport: str = "tcp"
    # The `mqtt.tls.provider` of the node.
    tls_provider: str = "rustls"


def output_of(*command: str, cwd: Path | None = None) -> str:
    return subprocess.check_output(command, cwd=cwd, text=True).strip()


def paho_python() -> Installed:
    return Installed(metadata.version("paho-mqtt"), [sys.executable, HERE / "paho_python.py"])


def mqtt_js() -> Installed:
    package = json.loads((CLIENTS / "node" / "node_modules" / "mqtt" / "package.json").read_text())
    return Installed(package["version"], ["node", HERE / "mqtt_js.js"])


def java(artifact: str, main: str) -> Installed:
    version = ElementTree.parse(HERE / "pom.xml").findtext(f".//*[{{*}}artifactId='{artifact}']/{{*}}version")
    assert version, f"pom.xml does not have {artifact}"
    return Installed(version, ["java", *jvm.OPTIONS, "-cp", jvm.classpath("devices"), main])


def autopaho() -> Installed:
    module = HERE / "autopaho"

    def build(directory: Path) -> None:
        subprocess.run(["go", "build", "-buildvcs=false", "-o", directory / "driver"], cwd=module, check=True)

    directory = stamped("devices-autopaho", sorted(module.iterdir()), build)
    version = output_of("go", "list", "-m", "-f", "{{.Version}}", "github.com/eclipse/paho.golang", cwd=module)
    return Installed(version.removeprefix("v"), [directory / "driver"])


def debian(name: str, header: str, package: str, arguments: Sequence[str]) -> Installed:
    """Compiles a driver in c/ against Debian's `package`, which has `header`. `arguments` are the compiler's."""
    sources = HERE / "c"

    def build(directory: Path) -> None:
        command = ["cc", "-Wall", "-Werror", *arguments, "-o", str(directory / "driver")]
        subprocess.run(command, cwd=sources, check=True)

    install_packages({header: package})
    directory = stamped(f"devices-{name}", [Path(__file__), *sorted(sources.iterdir())], build)
    version = output_of("dpkg-query", "--show", "--showformat=${source:Upstream-Version}", package)
    return Installed(version.partition("+")[0], [directory / "driver"])


def paho_c() -> Installed:
    return debian("paho", "MQTTClient.h", "libpaho-mqtt-dev", ["paho.c", "-lpaho-mqtt3cs"])


def bearssl() -> Installed:
    return debian("bearssl", "bearssl/bearssl.h", "libbearssl-dev", ["firmware.c", "bearssl.c", "-lbearssl"])


def mbedtls() -> Installed:
    arguments = ["firmware.c", "mbedtls.c", "-lmbedtls", "-lmbedx509", "-lmbedcrypto"]
    return debian("mbedtls", "mbedtls/ssl.h", "libmbedtls-dev", arguments)


def wolfssl(method: str) -> Installed:
    arguments = [f"-DMETHOD={method}", "firmware.c", "wolfssl.c", "-lwolfssl"]
    return debian(method, "wolfssl/options.h", "libwolfssl-dev", arguments)


wolfssl_tls_12 = partial(wolfssl, "wolfTLSv1_2_client_method")
wolfssl_tls_13 = partial(wolfssl, "wolfTLSv1_3_client_method")

MQTT_LIBRARIES = [
    Library("paho-java", "Paho for Java", partial(java, "org.eclipse.paho.client.mqttv3", "PahoJava")),
    Library("paho-c", "Paho for C", paho_c),
    Library("paho-python", "Paho for Python", paho_python),
    Library("mqtt-js", "MQTT.js", mqtt_js),
    Library("hivemq", "HiveMQ MQTT Client", partial(java, "hivemq-mqtt-client", "HiveMq")),
    Library("autopaho", "autopaho for Go", autopaho),
]
WEBSOCKET_LIBRARIES = [
    replace(library, key=f"{library.key}-{transport}", variant=transport, transport=transport)
    for transport in ("ws", "wss")
    for library in MQTT_LIBRARIES
]
TLS_LIBRARIES = [
    Library("bearssl", "BearSSL", bearssl, "", "tls"),
    Library("bearssl-openssl", "BearSSL", bearssl, "provider `openssl`", "tls", "openssl"),
    Library("mbedtls", "Mbed TLS", mbedtls, "", "tls"),
    Library("mbedtls-openssl", "Mbed TLS", mbedtls, "provider `openssl`", "tls", "openssl"),
    Library("wolfssl-12", "wolfSSL", wolfssl_tls_12, "TLS 1.2", "tls"),
    Library("wolfssl-13", "wolfSSL", wolfssl_tls_13, "TLS 1.3", "tls"),
    Library("wolfssl-13-openssl", "wolfSSL", wolfssl_tls_13, "TLS 1.3, provider `openssl`", "tls", "openssl"),
]
