"""The tables of the security suite."""

from ..harness.results import Section

OFF, ON, RATIO = "security off", "security on", "on ÷ off"
MAINSTEM, MAINSTEM_TLS = "Mainstem", "Mainstem, TLS"
MAINSTEM_OPENSSL = "Mainstem, OpenSSL"
MOSQUITTO, MOSQUITTO_TLS = "Mosquitto", "Mosquitto, TLS"

MESSAGE = {qos: f"QoS {qos}, CPU-µs per message" for qos in (0, 1)}
LOGINS = "logins/s"
USER_BYTES = "memory per user, bytes"
FURTHER_USER_BYTES = "the same for the second half of the users"
IDLE_BYTES = "memory per idle connection, bytes"
HANDSHAKE = "CPU-µs per handshake and CONNECT"

SECTIONS = (
    Section(
        "access",
        "100,000 users and 10,000 ACLs",
        (OFF, ON, RATIO),
        (*MESSAGE.values(), LOGINS, USER_BYTES, FURTHER_USER_BYTES),
        "No TLS, `mainstem.flush=os`. Messages: one publisher, one subscriber, 128 bytes, 32 in flight. Logins: "
        "distinct users with generated passwords, 32 at a time. Memory: a restarted node, less one without users.",
    ),
    Section(
        "tls",
        "TLS",
        (MAINSTEM, MAINSTEM_TLS, MAINSTEM_OPENSSL, MOSQUITTO, MOSQUITTO_TLS),
        (*MESSAGE.values(), HANDSHAKE, IDLE_BYTES),
        "Security off, TLS 1.3, one ECDSA certificate for both. Messages as above. Handshakes: 1,000 full ones, one at "
        "a time. Memory: 5,000 MQTT connections. The aim for either provider is no more CPU than Mosquitto with TLS.",
    ),
)

AIMS = {
    **{row: (RATIO, "most", 1.1, "") for row in MESSAGE.values()},
    LOGINS: (ON, "least", 5000, ""),
    USER_BYTES: (ON, "most", 400, ""),
}
