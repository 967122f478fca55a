//! The keys for TLS, and for the listeners that use TLS.

use std::{collections::BTreeMap, fmt, net::SocketAddr, path::PathBuf};

use crate::{
    node::Config,
    secret::Secret,
    table::section,
    value::{Allowed, BOOLEAN, LISTEN, OPTIONAL_PATH, Setting, words},
};

pub(crate) const PROTOCOL_MAP: &str = "listener.security.protocol.map";
const CLIENT_AUTH: Allowed = Allowed::OneOf(&["none", "requested", "required"]);
const PASSWORD: Allowed = Allowed::Matching(has_no_nul, "a password, or empty");

/// The encryption and authentication of a Kafka listener.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SecurityProtocol {
    /// Neither TLS nor SASL.
    Plaintext,
    /// TLS, and a client certificate if `ssl.client.auth` asks for one.
    Ssl,
    /// SASL without TLS.
    SaslPlaintext,
    /// SASL inside TLS.
    SaslSsl,
}

words!(SecurityProtocol {
    "PLAINTEXT" => SecurityProtocol::Plaintext,
    "SSL" => SecurityProtocol::Ssl,
    "SASL_PLAINTEXT" => SecurityProtocol::SaslPlaintext,
    "SASL_SSL" => SecurityProtocol::SaslSsl,
});

/// Whether a TLS listener asks for a client certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientAuth {
    /// No certificate is requested.
    None,
    /// A certificate is optional.
    Requested,
    /// A certificate is mandatory.
    Required,
}

words!(ClientAuth {
    "none" => ClientAuth::None,
    "requested" => ClientAuth::Requested,
    "required" => ClientAuth::Required,
});

/// The TLS library of an MQTT listener.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TlsProvider {
    /// Accepts only the algorithms that are considered strong today.
    Rustls,
    /// Also accepts the algorithms that old devices need.
    Openssl,
}

words!(TlsProvider {
    "rustls" => TlsProvider::Rustls,
    "openssl" => TlsProvider::Openssl,
});

/// The source of the user name for an MQTT client that has a certificate or a pre-shared key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UserFrom {
    /// The certificate or the pre-shared key.
    Certificate,
    /// The MQTT login.
    Password,
}

words!(UserFrom {
    "certificate" => UserFrom::Certificate,
    "password" => UserFrom::Password,
});

/// Whether connections between nodes use TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClusterTls {
    Off,
    /// TLS is used with every node that supports TLS.
    Prefer,
    Require,
}

words!(Option<ClusterTls> {
    "" => None,
    "off" => Some(ClusterTls::Off),
    "prefer" => Some(ClusterTls::Prefer),
    "require" => Some(ClusterTls::Require),
});

section! {
    /// The settings of TLS.
    pub struct TlsConfig, at tls, titled "TLS" {
        /// The PEM or PKCS#12 file with this node's certificate chain, and its key unless
        /// `mainstem.ssl.key.location` is set. TLS files are reloaded on SIGHUP and when they change.
        "ssl.keystore.location" => keystore: Option<PathBuf> = None, String, OPTIONAL_PATH;
        /// The password of a PKCS#12 keystore, and of an encrypted key unless `ssl.key.password` is set.
        "ssl.keystore.password" => keystore_password: Secret = Secret::default(), Password,
            PASSWORD;
        /// The PEM file with this node's private key.
        "mainstem.ssl.key.location" => key: Option<PathBuf> = None, String, OPTIONAL_PATH;
        /// The password of an encrypted PEM key.
        "ssl.key.password" => key_password: Secret = Secret::default(), Password,
            PASSWORD;
        /// The PEM or PKCS#12 file with the CAs of client certificates.
        "ssl.truststore.location" => truststore: Option<PathBuf> = None, String, OPTIONAL_PATH;
        /// The password of a PKCS#12 truststore.
        "ssl.truststore.password" => truststore_password: Secret = Secret::default(), Password,
            PASSWORD;
        /// The PEM file with the revocation lists of those CAs.
        "mainstem.ssl.crl.location" => crl: Option<PathBuf> = None, String, OPTIONAL_PATH;
        /// The security protocol of each Kafka listener, as `kafka:SASL_SSL,NAME:SSL`; `kafka` is
        /// `kafka.listen`. Without an entry: PLAINTEXT, or SASL_PLAINTEXT with security.
        "listener.security.protocol.map" => protocols: BTreeMap<String, SecurityProtocol> =
            BTreeMap::new(), String,
            Allowed::Any("NAME:PROTOCOL entries with PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL, or empty");
        /// The address of the MQTT over TLS listener, usually with port 8883.
        "mqtt.tls.listen" => mqtt_listen: Option<SocketAddr> = None, String, LISTEN;
        /// The address of the MQTT over secure WebSocket listener, usually with port 8084.
        "mqtt.wss.listen" => mqtt_wss_listen: Option<SocketAddr> = None, String, LISTEN;
        /// Whether the admin listener serves HTTPS instead of HTTP.
        "admin.tls.enable" => admin: bool = false, Boolean, BOOLEAN;
        /// Whether Kafka listeners with the protocol SSL ask for a client certificate.
        "ssl.client.auth" => kafka_client_auth: ClientAuth = ClientAuth::None, String, CLIENT_AUTH;
        /// Whether `mqtt.tls.listen` and `mqtt.wss.listen` ask for a client certificate.
        "mqtt.ssl.client.auth" => mqtt_client_auth: ClientAuth = ClientAuth::None, String, CLIENT_AUTH;
        /// What names the user of an MQTT client with a certificate or a pre-shared key. With
        /// `password`, it must also log in as a client without one does.
        "mqtt.tls.user.from" => mqtt_user_from: UserFrom = UserFrom::Certificate, String,
            Allowed::OneOf(&["certificate", "password"]);
        /// The TLS library of `mqtt.tls.listen` and `mqtt.wss.listen`. `openssl` also accepts the
        /// older cipher suites and certificates that Mosquitto accepts.
        "mqtt.tls.provider" => mqtt_provider: TlsProvider = TlsProvider::Rustls, String,
            Allowed::OneOf(&["rustls", "openssl"]);
        /// The TLS 1.2 cipher suites of the provider `openssl`; empty: those of Mosquitto.
        "mqtt.tls.ciphers" => mqtt_ciphers: Option<String> = None, String,
            Allowed::Matching(has_no_nul, "an OpenSSL cipher list, or empty");
        /// The lowest version of TLS that the provider `openssl` accepts.
        "mqtt.tls.min.version" => mqtt_version_min: String = "TLSv1.2".to_owned(), String,
            Allowed::OneOf(&["TLSv1.2", "TLSv1.3"]);
        /// The file with the pre-shared keys of the provider `openssl`, one `IDENTITY:HEX` on each
        /// line. The identity is the client's user name.
        "mqtt.tls.psk.file" => mqtt_psk_file: Option<PathBuf> = None, String,
            OPTIONAL_PATH;
        /// How a certificate's subject becomes a user name, in Kafka's syntax:
        /// `RULE:pattern/replacement/[LU]` entries, and DEFAULT for the whole subject.
        "ssl.principal.mapping.rules" => principal_mapping_rules: String = "DEFAULT".to_owned(),
            String, Allowed::Any("RULE:pattern/replacement/[LU] and DEFAULT, separated by commas");
        /// Whether connections between nodes use TLS. `prefer` also accepts nodes without it, for a
        /// rolling change. Empty: `require` with security or `cluster.secret`, and otherwise `off`.
        "cluster.tls" => cluster: Option<ClusterTls> = None, String,
            Allowed::OneOf(&["off", "prefer", "require", ""]);
    }
    also {}
}

/// Whether `text` has no NUL byte. OpenSSL takes C strings.
fn has_no_nul(text: &str) -> bool {
    !text.contains('\0')
}

// === impl Config ===

impl Config {
    /// Returns the security protocol of a Kafka listener. The name must be in lower case.
    pub fn listener_protocol(&self, listener: &str) -> SecurityProtocol {
        match self.tls.protocols.get(listener) {
            Some(protocol) => *protocol,
            None if self.security.enable => SecurityProtocol::SaslPlaintext,
            None => SecurityProtocol::Plaintext,
        }
    }

    /// Returns the value of `cluster.tls` with which the node starts. If the key is not set,
    /// `Prefer` becomes `Require` at feature level 8, and so before the node serves. Until then, it
    /// must hear a member of an old release that has no TLS.
    pub fn cluster_tls(&self) -> ClusterTls {
        match self.tls.cluster {
            Some(mode) => mode,
            None if self.security.enable => ClusterTls::Require,
            None if self.cluster.secret.bytes().is_some() => ClusterTls::Prefer,
            None => ClusterTls::Off,
        }
    }
}

// === impl SecurityProtocol ===

impl SecurityProtocol {
    /// Whether connections begin with a TLS handshake.
    pub fn has_tls(self) -> bool {
        matches!(self, Self::Ssl | Self::SaslSsl)
    }

    /// Whether clients log in with SASL.
    pub fn has_sasl(self) -> bool {
        matches!(self, Self::SaslPlaintext | Self::SaslSsl)
    }
}

impl fmt::Display for SecurityProtocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.show())
    }
}

/// Listener names are converted to lower case, as everywhere else.
impl Setting for BTreeMap<String, SecurityProtocol> {
    fn parse(text: &str) -> Option<Self> {
        let mut items = Vec::<String>::parse(text)?;
        items.retain(|item| !item.is_empty());
        let entries = items.iter().map(|item| {
            let (name, protocol) = item.split_once(':')?;
            let protocol = SecurityProtocol::parse(&protocol.trim().to_ascii_uppercase())?;
            Some((name.trim().to_ascii_lowercase(), protocol))
        });
        let map: Self = entries.collect::<Option<_>>()?;
        (map.len() == items.len()).then_some(map)
    }

    fn show(&self) -> String {
        let entries = self
            .iter()
            .map(|(name, protocol)| format!("{name}:{protocol}"));
        entries.collect::<Vec<_>>().join(",")
    }
}

impl TlsConfig {
    /// Whether `mqtt.tls.min.version` rules TLS 1.2 out.
    pub fn needs_tls_1_3(&self) -> bool {
        self.mqtt_version_min.eq_ignore_ascii_case("TLSv1.3")
    }
}
