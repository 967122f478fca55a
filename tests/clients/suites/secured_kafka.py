"""Apache Kafka with TLS, SCRAM, PLAIN, client certificates and ACLs, as the remote of a link."""

from pathlib import Path

from confluent_kafka.admin import (  # type: ignore[attr-defined]
    ScramCredentialInfo,
    ScramMechanism,
    UserScramCredentialUpsertion,
)

from harness.authority import Authority
from harness.bad_line import BadLine
from harness.broker import free_ports
from harness.kafka_remote import LIMIT_S, Remote
from harness.secured import init

from .brokers import ApacheKafka

USER, PASSWORD = "site", "a=b,c"
REAUTHENTICATE_MS = 20_000


class SecuredKafka(Remote):
    """`line` leads to the SASL_SSL listener. `certificate_address` is a listener that requires a client certificate."""

    def __init__(self, directory: Path) -> None:
        self.secrets = directory / "secrets"
        assert init(self.secrets).returncode == 0
        self.ca, self.password_file = self.secrets / "ca.pem", self.secrets / "site.password"
        self.password_file.write_text(f"{PASSWORD}\n")
        self.certificate = Authority(self.ca, self.secrets / "ca.key", self.secrets).issue("CN=site")
        self.kafka = ApacheKafka(directory / "kafka", {})
        sasl, near, ssl = free_ports(3)
        self.line = BadLine(sasl, near)
        self.certificate_address = f"127.0.0.1:{ssl}"
        with (directory / "kafka/server.properties").open("a") as properties:
            properties.writelines(f"{key}={value}\n" for key, value in self._settings(sasl).items())
        self.options = self.login("SCRAM-SHA-512")
        self._has_user = False
        super().__init__({"bootstrap.servers": self.kafka.bootstrap})

    def _settings(self, sasl_port: int) -> dict[str, object]:
        common = f"PLAINTEXT://{self.kafka.bootstrap},SSL://{self.certificate_address}"
        controller = f"CONTROLLER://127.0.0.1:{self.kafka.node.ports[1][1]}"
        modules = "org.apache.kafka.common.security"
        scram = f"{modules}.scram.ScramLoginModule required;"
        plain = f'{modules}.plain.PlainLoginModule required user_{USER}="{PASSWORD}";'
        return {
            "listeners": f"{common},SASL_SSL://127.0.0.1:{sasl_port},{controller}",
            "advertised.listeners": f"{common},SASL_SSL://{self.line.address}",
            "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,SSL:SSL,SASL_SSL:SASL_SSL",
            "ssl.keystore.type": "PEM",
            "ssl.keystore.location": self.secrets / "node.pem",
            "ssl.truststore.type": "PEM",
            "ssl.truststore.location": self.ca,
            "ssl.client.auth": "required",
            "sasl.enabled.mechanisms": "PLAIN,SCRAM-SHA-256,SCRAM-SHA-512",
            "listener.name.sasl_ssl.plain.sasl.jaas.config": plain,
            "listener.name.sasl_ssl.scram-sha-256.sasl.jaas.config": scram,
            "listener.name.sasl_ssl.scram-sha-512.sasl.jaas.config": scram,
            "connections.max.reauth.ms": REAUTHENTICATE_MS,
            "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
            "super.users": "User:ANONYMOUS",
            "allow.everyone.if.no.acl.found": "true",
        }

    def login(self, mechanism: str, password_file: Path | None = None) -> list[str]:
        address = ["--url", f"kafkas://{self.line.address}", "--ca", str(self.ca)]
        file = password_file or self.password_file
        return [*address, "--user", USER, "--password-file", str(file), "--sasl-mechanism", mechanism]

    def kill(self) -> None:
        self.kafka.kill()

    def start(self) -> None:
        self.kafka.launch()
        self.kafka.wait_ready()
        if self._has_user:
            return
        admin = self.admin()
        for mechanism in (ScramMechanism.SCRAM_SHA_256, ScramMechanism.SCRAM_SHA_512):
            change = UserScramCredentialUpsertion(USER, ScramCredentialInfo(mechanism, 4096), PASSWORD.encode())
            admin.alter_user_scram_credentials([change])[USER].result(LIMIT_S)
        # The broker applies the metadata in order, so it knows the user once it shows this topic.
        self.create("started")
        self._has_user = True
