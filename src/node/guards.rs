//! The protections that a node's listeners share: TLS, and the connection limits before login.

use std::{net::SocketAddr, time::Duration};

use mainstem_broker::security::LoginSecrets;
use mainstem_config::{
    ClientAuth, Config, IpNetwork, MQTT_LISTENERS_PREFIX, MqttListener, MqttTransport,
    SecurityProtocol, TlsConfig, TlsProvider,
};
use mainstem_env::Env;
use mainstem_net::{
    ClientCertificate, IpLimit, ListenerOptions, OpensslOptions, Password, PendingLimit,
    PrincipalMapper, ProxyProtocol, Tls, TlsFiles,
};

use super::StartError;

/// The maximum number of concurrent admin HTTP connections.
const ADMIN_CONNECTIONS_MAX: usize = 1024;
/// The budget of memory that a node with the provider `openssl` needs for each pending login. This
/// is over twice the memory that OpenSSL holds during a handshake.
const OPENSSL_PENDING_BYTES: usize = 128 << 10;
/// The number of pending logins that even the smallest budget of memory allows.
const OPENSSL_PENDING_MIN: usize = 1024;

/// Builds the options of each listener from the shared TLS state and limits.
pub(super) struct Guards {
    setups: Vec<TlsSetup>,
    /// The loaded TLS files, in the order of `setups`.
    pub(super) tls: Vec<Tls>,
    pending_limit: PendingLimit,
    /// The limit per IP address. Connections are counted even without a limit, because a limit can
    /// be set at run time.
    ip_limit: IpLimit,
    has_logins: bool,
}

/// The TLS settings that listeners must have in common to share a [`Tls`].
#[derive(PartialEq)]
struct TlsSetup {
    files: TlsFiles,
    mapping_rules: String,
}

/// The TLS handshake settings of one listener.
struct HandshakeSettings {
    setup: TlsSetup,
    client_auth: ClientAuth,
    timeout_ms: u64,
}

/// Returns a message for each TLS or login file that would prevent a start on this machine.
pub async fn unusable_files(env: &Env, config: &Config) -> Vec<String> {
    let mut problems = Vec::new();
    for setup in setups(config) {
        for problem in setup.files.problems(env).await {
            let problem = problem.to_string();
            if !problems.contains(&problem) {
                problems.push(problem);
            }
        }
    }
    if let Err(error) = LoginSecrets::check_password_file(env, config).await {
        problems.push(error.to_string());
    }
    if let Err(error) = mainstem_http_client::login_service(env, config).await {
        problems.push(error.to_string());
    }
    problems
}

/// Returns the distinct TLS setups of the node's listeners.
fn setups(config: &Config) -> Vec<TlsSetup> {
    let tls = &config.tls;
    // A keystore that only OpenSSL serves may have a key that rustls cannot use.
    let needs_rustls = tls.mqtt_provider == TlsProvider::Rustls
        || tls.admin
        || tls.protocols.values().any(|protocol| protocol.has_tls());
    let mut all = Vec::new();
    if tls.keystore.is_some() && needs_rustls {
        all.push(TlsSetup::of(tls, TlsProvider::Rustls));
    }
    for listener in config.mqtt_listeners() {
        let setup = TlsSetup::of(&listener.tls, listener.tls.mqtt_provider);
        if listener.transport.has_tls() && !all.contains(&setup) {
            all.push(setup);
        }
    }
    all
}

/// Returns the limit on connections that have not logged in, which also bounds the memory of their
/// handshakes.
fn pending_logins_max(env: &Env, config: &Config, setups: &[TlsSetup]) -> usize {
    let configured = config.security.pending_logins_max;
    if setups.iter().all(|setup| setup.files.openssl.is_none()) {
        return configured;
    }
    let affordable = env.memory().bytes_max() / OPENSSL_PENDING_BYTES;
    configured.min(affordable.max(OPENSSL_PENDING_MIN))
}

/// Returns the name of an MQTT listener in metrics and logs.
fn label(listener: &MqttListener) -> &'static str {
    match (&listener.name, listener.transport) {
        // The leak happens only once for each listener of the process.
        (Some(name), _) => format!("mqtt.{name}").leak(),
        (None, MqttTransport::Tcp) => "mqtt",
        (None, MqttTransport::WebSocket) => "mqtt-ws",
        (None, MqttTransport::Tls) => "mqtt-tls",
        (None, MqttTransport::SecureWebSocket) => "mqtt-wss",
    }
}

/// Builds the PROXY protocol options. An empty `trusted` list trusts every address.
fn proxy_protocol(trusted: &[IpNetwork], timeout_ms: u64) -> ProxyProtocol {
    let trusted = trusted.to_vec();
    ProxyProtocol::new(Duration::from_millis(timeout_ms), move |address| {
        trusted.is_empty() || trusted.iter().any(|network| network.contains(address))
    })
}

// === impl TlsSetup ===

impl TlsSetup {
    fn of(tls: &TlsConfig, provider: TlsProvider) -> Self {
        let key_password = tls.key_password.text().or(tls.keystore_password.text());
        let files = TlsFiles {
            keystore: tls.keystore.clone(),
            keystore_password: Password::new(tls.keystore_password.text()),
            key: tls.key.clone(),
            key_password: Password::new(key_password),
            truststore: tls.truststore.clone(),
            truststore_password: Password::new(tls.truststore_password.text()),
            crl: tls.crl.clone(),
            openssl: (provider == TlsProvider::Openssl).then(|| OpensslOptions {
                ciphers: tls.mqtt_ciphers.clone(),
                psk_file: tls.mqtt_psk_file.clone(),
                needs_tls_1_3: tls.needs_tls_1_3(),
            }),
        };
        let mapping_rules = tls.principal_mapping_rules.clone();
        Self {
            files,
            mapping_rules,
        }
    }
}

// === impl HandshakeSettings ===

impl HandshakeSettings {
    /// Returns the settings of a Kafka or admin listener, which never uses OpenSSL.
    fn of_node(config: &Config, client_auth: ClientAuth) -> Self {
        Self {
            setup: TlsSetup::of(&config.tls, TlsProvider::Rustls),
            client_auth,
            timeout_ms: config.security.login_timeout_ms,
        }
    }
}

// === impl Guards ===

impl Guards {
    /// Loads the TLS files.
    pub(super) async fn start(env: &Env, config: &Config) -> Result<Self, StartError> {
        let setups = setups(config);
        let mut tls = Vec::new();
        for setup in &setups {
            let mapper = PrincipalMapper::parse(&setup.mapping_rules)?;
            tls.push(Tls::start(env, setup.files.clone(), mapper).await?);
        }
        let pending_limit = PendingLimit::new(pending_logins_max(env, config, &setups));
        Ok(Self {
            setups,
            tls,
            pending_limit,
            ip_limit: IpLimit::new(config.security.connections_per_ip_max),
            has_logins: config.security.enable,
        })
    }

    pub(super) fn kafka(
        &self,
        config: &Config,
        listener: &str,
        address: SocketAddr,
    ) -> Result<ListenerOptions, StartError> {
        let client_auth = match config.listener_protocol(listener) {
            SecurityProtocol::Plaintext | SecurityProtocol::SaslPlaintext => None,
            SecurityProtocol::Ssl => Some(config.tls.kafka_client_auth),
            SecurityProtocol::SaslSsl => Some(ClientAuth::None),
        };
        let kafka = &config.kafka;
        let timeout_ms = config.security.login_timeout_ms;
        let options = ListenerOptions {
            proxy: kafka
                .proxy_protocol
                .then(|| proxy_protocol(&kafka.proxy_trusted, timeout_ms)),
            ..ListenerOptions::new("kafka", address, kafka.connections_max)
        };
        self.guard(
            options,
            client_auth.map(|auth| HandshakeSettings::of_node(config, auth)),
        )
    }

    pub(super) fn mqtt(
        &self,
        config: &Config,
        listener: &MqttListener,
    ) -> Result<ListenerOptions, StartError> {
        let tls = &listener.tls;
        let timeout_ms = config.mqtt.connect_timeout_ms;
        let options = ListenerOptions {
            is_ipv6_only: listener.is_ipv6_only,
            proxy: listener.proxy_protocol.then(|| {
                proxy_protocol(&listener.proxy_trusted, timeout_ms)
                    .with_identity(listener.proxy_identity)
            }),
            ..ListenerOptions::new(label(listener), listener.address, listener.connections_max)
        };

        let handshake = HandshakeSettings {
            setup: TlsSetup::of(tls, tls.mqtt_provider),
            client_auth: tls.mqtt_client_auth,
            timeout_ms,
        };
        let mut options = self.guard(options, listener.transport.has_tls().then_some(handshake))?;
        if tls.mqtt_provider == TlsProvider::Rustls {
            let key = match &listener.name {
                Some(name) => format!("{MQTT_LISTENERS_PREFIX}{name}.provider"),
                None => "mqtt.tls.provider".to_owned(),
            };
            options.tls = options.tls.take().map(|acceptor| acceptor.advising(&key));
        }

        Ok(options)
    }

    pub(super) fn admin(
        &self,
        config: &Config,
        address: SocketAddr,
    ) -> Result<ListenerOptions, StartError> {
        let handshake = HandshakeSettings::of_node(config, ClientAuth::None);
        let options = ListenerOptions::new("admin", address, ADMIN_CONNECTIONS_MAX);
        Ok(ListenerOptions {
            // The admin listener has no IP limit, so that clients on an operator's machine cannot
            // lock the operator out.
            ip_limit: None,
            ..self.guard(options, config.tls.admin.then_some(handshake))?
        })
    }

    fn guard(
        &self,
        mut options: ListenerOptions,
        handshake: Option<HandshakeSettings>,
    ) -> Result<ListenerOptions, StartError> {
        if let Some(HandshakeSettings {
            setup,
            client_auth,
            timeout_ms,
        }) = handshake
        {
            let at = self.setups.iter().position(|known| *known == setup);
            let tls = at
                .and_then(|at| self.tls.get(at))
                .ok_or(StartError::NoKeystore(options.address))?;
            let client_certificate = match client_auth {
                ClientAuth::None => ClientCertificate::None,
                ClientAuth::Requested => ClientCertificate::Requested,
                ClientAuth::Required => ClientCertificate::Required,
            };
            let acceptor = tls.acceptor(client_certificate, Duration::from_millis(timeout_ms));
            options.tls = Some(acceptor.named(options.name));
        }
        if self.has_logins || options.tls.is_some() || options.proxy.is_some() {
            options.pending_limit = Some(self.pending_limit.clone());
        }
        options.ip_limit = Some(self.ip_limit.clone());
        Ok(options)
    }
}
