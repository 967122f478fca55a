//! MQTT listeners: the four with dedicated keys, and the named listeners of
//! `mqtt.listeners.NAME.*`.
//!
//! Most settings of a named listener correspond to a broker key. The loader sets that key on a
//! separate configuration, so that the setting has the same syntax and errors as the key.

use std::{collections::BTreeMap, net::SocketAddr};

use crate::{
    check,
    env::env_name,
    error::{Place, Problem},
    load::Loader,
    mount_point,
    network::IpNetwork,
    node::Config,
    tls::{ClientAuth, TlsConfig},
    value::{Setting, words},
};

/// The prefix of the keys of named listeners.
pub const MQTT_LISTENERS_PREFIX: &str = "mqtt.listeners.";
/// The maximum length of a listener name.
const NAME_BYTES_MAX: usize = 64;
const TRANSPORT: &str = "transport";
const IPV6_ONLY: &str = "ipv6.only";
const CONNECTIONS_KEY: &str = "mqtt.max.connections";

/// The settings other than `transport` and `ipv6.only`, each with the broker key that defines the
/// syntax.
pub(crate) const SETTINGS: [(&str, &str); 23] = [
    ("listen", "mqtt.listen"),
    ("allow.anonymous", "mqtt.allow.anonymous"),
    ("allow.plaintext", "insecure"),
    ("client.id.override", "mqtt.client.id.override"),
    ("max.connections", "mqtt.max.connections"),
    ("mount.point", "mqtt.mount.point"),
    ("proxy.identity", "mqtt.proxy.identity"),
    ("proxy.protocol", "mqtt.proxy.protocol"),
    ("proxy.trusted.addresses", "mqtt.proxy.trusted.addresses"),
    ("provider", "mqtt.tls.provider"),
    ("ciphers", "mqtt.tls.ciphers"),
    ("min.version", "mqtt.tls.min.version"),
    ("psk.file", "mqtt.tls.psk.file"),
    ("client.auth", "mqtt.ssl.client.auth"),
    ("user.from", "mqtt.tls.user.from"),
    ("keystore.location", "ssl.keystore.location"),
    ("keystore.password", "ssl.keystore.password"),
    ("key.location", "mainstem.ssl.key.location"),
    ("key.password", "ssl.key.password"),
    ("truststore.location", "ssl.truststore.location"),
    ("truststore.password", "ssl.truststore.password"),
    ("crl.location", "mainstem.ssl.crl.location"),
    ("principal.mapping.rules", "ssl.principal.mapping.rules"),
];
/// The number of leading [`SETTINGS`] that apply without TLS.
const SETTINGS_WITHOUT_TLS: usize = 9;

/// The transport of an MQTT listener.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MqttTransport {
    Tcp,
    WebSocket,
    Tls,
    /// A WebSocket inside TLS.
    SecureWebSocket,
}

words!(MqttTransport {
    "tcp" => MqttTransport::Tcp,
    "ws" => MqttTransport::WebSocket,
    "tls" => MqttTransport::Tls,
    "wss" => MqttTransport::SecureWebSocket,
});

/// The complete settings of one MQTT listener.
#[derive(Debug, Clone, PartialEq)]
pub struct MqttListener {
    /// `None` for `mqtt.listen`, `mqtt.ws.listen`, `mqtt.tls.listen` and `mqtt.wss.listen`.
    pub name: Option<String>,
    pub address: SocketAddr,
    /// Whether a listener on an IPv6 address accepts no IPv4 clients.
    pub is_ipv6_only: bool,
    pub transport: MqttTransport,
    /// The TLS files and MQTT's TLS settings, used only if the transport has TLS.
    pub tls: TlsConfig,
    /// Whether clients without credentials are admitted.
    pub allow_anonymous: bool,
    /// Whether other machines may reach the listener without TLS.
    pub allow_plaintext: bool,
    /// The maximum number of concurrent connections.
    pub connections_max: usize,
    /// True if no key sets `connections_max`. The listener may then exceed that number, as far as the
    /// node's open files and memory allow.
    pub has_default_limit: bool,
    /// The template of the prefix of the clients' topics. `None` if clients use the full topics.
    pub mount_point: Option<String>,
    /// Whether connections begin with a PROXY header.
    pub proxy_protocol: bool,
    /// The proxies that may connect. Empty means any address.
    pub proxy_trusted: Vec<IpNetwork>,
    /// Whether the certificate in the PROXY header names the user.
    pub proxy_identity: bool,
    /// The template that replaces client ids. `None` if clients keep their own ids.
    pub client_id_override: Option<String>,
}

/// A key of a named listener, with the last value that was set.
#[derive(Debug)]
pub struct ListenerKey {
    /// The full key, including the prefix.
    pub name: String,
    /// `None` for a password.
    pub value: Option<String>,
    pub place: Place,
}

/// The text and place of each setting of one listener.
pub(crate) type ListenerSettings = BTreeMap<&'static str, (String, Place)>;

fn setting_names() -> impl Iterator<Item = &'static str> {
    SETTINGS
        .into_iter()
        .map(|(name, _)| name)
        .chain([TRANSPORT, IPV6_ONLY])
}

/// Returns the key of a named listener that an environment variable sets, if any.
pub(crate) fn key_of_variable(variable: &str) -> Option<String> {
    let rest = variable
        .strip_prefix(&env_name(MQTT_LISTENERS_PREFIX))?
        .to_ascii_lowercase();
    setting_names().find_map(|setting| {
        let name = rest.strip_suffix(&format!("_{}", setting.replace('.', "_")))?;
        Some(format!("{MQTT_LISTENERS_PREFIX}{name}.{setting}"))
    })
}

/// Returns the starting configuration of a named listener: the node's TLS files and connection
/// limit, and otherwise the defaults. A named listener thus inherits no setting that opens or
/// weakens another listener.
fn inherited(node: &Config, settings: &ListenerSettings) -> Config {
    let mut config = Config::default();
    config.mqtt.connections_max = node.mqtt.connections_max;
    // The mount point confines clients, so a listener has to opt out of it.
    config.mqtt.mount_point.clone_from(&node.mqtt.mount_point);
    // Without the override, a listener's clients could choose the ids of other users.
    let id_override = &node.security.mqtt_client_id_override;
    config
        .security
        .mqtt_client_id_override
        .clone_from(id_override);

    let own = &mut config.tls;
    let node = node.tls.clone();
    // A listener with pre-shared keys inherits no certificate, because a certificate would admit
    // clients without a key.
    if !settings.contains_key("keystore.location") && !settings.contains_key("psk.file") {
        own.keystore = node.keystore;
        own.keystore_password = node.keystore_password;
        own.key = node.key;
        own.key_password = node.key_password;
    }

    own.truststore = node.truststore;
    own.truststore_password = node.truststore_password;
    own.crl = node.crl;
    own.principal_mapping_rules = node.principal_mapping_rules;

    config
}

// === impl MqttTransport ===

impl MqttTransport {
    /// Whether connections begin with a TLS handshake.
    pub fn has_tls(self) -> bool {
        matches!(self, Self::Tls | Self::SecureWebSocket)
    }
}

// === impl MqttListener ===

impl MqttListener {
    fn of(config: &Config, address: SocketAddr, transport: MqttTransport) -> Self {
        Self {
            name: None,
            address,
            is_ipv6_only: false,
            transport,
            tls: config.tls.clone(),
            allow_anonymous: config.security.mqtt_allow_anonymous,
            allow_plaintext: config.insecure,
            connections_max: config.mqtt.connections_max,
            has_default_limit: !config.is_set(CONNECTIONS_KEY),
            mount_point: config.mqtt.mount_point.clone(),
            proxy_protocol: config.mqtt.proxy_protocol,
            proxy_trusted: config.mqtt.proxy_trusted.clone(),
            proxy_identity: config.mqtt.proxy_identity,
            client_id_override: config.security.mqtt_client_id_override.clone(),
        }
    }
}

// === impl Config ===

impl Config {
    /// Returns every MQTT listener that the node binds, with the named listeners last.
    pub fn mqtt_listeners(&self) -> Vec<MqttListener> {
        if !self.cluster.roles.serves_clients() {
            return Vec::new();
        }
        let unnamed = [
            (self.mqtt_listen, MqttTransport::Tcp),
            (self.mqtt_ws_listen, MqttTransport::WebSocket),
            (self.tls.mqtt_listen, MqttTransport::Tls),
            (self.tls.mqtt_wss_listen, MqttTransport::SecureWebSocket),
        ];
        unnamed
            .into_iter()
            .filter_map(|(address, transport)| Some(MqttListener::of(self, address?, transport)))
            .chain(self.named_mqtt_listeners.iter().cloned())
            .collect()
    }
}

// === impl Loader ===

impl Loader {
    /// Records a setting of a named listener. `rest` is the part of the key after
    /// [`MQTT_LISTENERS_PREFIX`].
    pub(crate) fn set_of_listener(&mut self, rest: &str, value: &str, place: Place) {
        let (name, setting) = rest.split_once('.').unwrap_or((rest, ""));
        let is_legal = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
        let is_name = (1..=NAME_BYTES_MAX).contains(&name.len()) && name.chars().all(is_legal);
        match setting_names().find(|known| *known == setting) {
            Some(setting) if is_name => {
                let settings = self.listeners.entry(name.to_ascii_lowercase()).or_default();
                settings.insert(setting, (value.trim().to_owned(), place));
            }
            _ => {
                let why = format!(
                    "expected {MQTT_LISTENERS_PREFIX}NAME.SETTING, where NAME has up to {NAME_BYTES_MAX} \
                     letters, digits, - and _, and SETTING is one of {}",
                    setting_names().collect::<Vec<_>>().join(", ")
                );
                let key = format!("{MQTT_LISTENERS_PREFIX}{rest}");
                self.fail(&key, place, Problem::Other(why));
            }
        }
    }

    /// Adds the named listeners to the configuration. Must run after all layers are read.
    pub(crate) fn resolve_listeners(&mut self, home: &std::path::Path) {
        for (name, settings) in std::mem::take(&mut self.listeners) {
            let key = |setting: &str| format!("{MQTT_LISTENERS_PREFIX}{name}.{setting}");
            let mut own = Self::over(inherited(&self.config, &settings));
            for (setting, broker_key) in SETTINGS {
                if let Some((value, place)) = settings.get(setting) {
                    own.set(broker_key, value, place.clone());
                }
            }
            own.expand_paths(home);

            let is_valid = own.errors.is_empty();
            for (found, all) in [
                (own.errors, &mut self.errors),
                (own.warnings, &mut self.warnings),
            ] {
                all.extend(found.into_iter().map(|mut error| {
                    let setting = SETTINGS.iter().find(|(_, of)| *of == error.key);
                    error.key = key(setting.map_or("listen", |(setting, _)| *setting));
                    error
                }));
            }

            if is_valid {
                for (setting, problem) in self.add_listener(&name, &settings, &own.config) {
                    let written = settings.get(setting).or(settings.values().next());
                    let place = written.map_or(Place::Default, |(_, place)| place.clone());
                    self.fail(&key(setting), place, problem);
                }
            }

            for (setting, (value, place)) in settings {
                if matches!(setting, "mount.point" | "client.id.override")
                    && let Some(problem) = mount_point::false_placeholder(&value)
                {
                    self.warn(&key(setting), place.clone(), problem);
                }
                self.listener_keys.push(ListenerKey {
                    name: key(setting),
                    value: (!setting.ends_with(".password")).then_some(value),
                    place,
                });
            }
        }
    }

    /// Adds one named listener, and returns any problems, each with the setting concerned.
    fn add_listener(
        &mut self,
        name: &str,
        settings: &ListenerSettings,
        own: &Config,
    ) -> Vec<(&'static str, Problem)> {
        let other = |setting, why: &str| vec![(setting, Problem::Other(why.to_owned()))];
        if !settings.contains_key("listen") {
            return other("listen", "a listener needs an address");
        }

        let word = settings
            .get(TRANSPORT)
            .map_or("tcp", |(word, _)| word.as_str());
        let Some(transport) = MqttTransport::parse(&word.to_ascii_lowercase()) else {
            return other(TRANSPORT, "expected one of tcp, ws, tls, wss");
        };
        let mut of_tls = SETTINGS.into_iter().skip(SETTINGS_WITHOUT_TLS);
        if !transport.has_tls()
            && let Some((setting, _)) = of_tls.find(|(setting, _)| settings.contains_key(setting))
        {
            return other(setting, "needs the transport tls or wss");
        }

        // An empty address turns the listener off.
        let Some(address) = own.mqtt_listen else {
            return Vec::new();
        };
        let word = settings
            .get(IPV6_ONLY)
            .map(|(word, _)| word.to_ascii_lowercase());
        let is_ipv6_only = match word.as_deref() {
            None | Some("false") => false,
            Some("true") if address.is_ipv6() => true,
            Some("true") => return other(IPV6_ONLY, "needs an IPv6 address"),
            Some(_) => return other(IPV6_ONLY, "expected true or false"),
        };

        let has_set_limit =
            settings.contains_key("max.connections") || self.places.contains_key(CONNECTIONS_KEY);
        let mut listener = MqttListener {
            name: Some(name.to_owned()),
            is_ipv6_only,
            has_default_limit: !has_set_limit,
            ..MqttListener::of(own, address, transport)
        };

        // The node's list of proxies is inherited, because without a list any client could claim
        // any address.
        if listener.proxy_protocol && !settings.contains_key("proxy.trusted.addresses") {
            let trusted = &self.config.mqtt.proxy_trusted;
            listener.proxy_trusted.clone_from(trusted);
        }

        if self.config.tls.mqtt_client_auth == ClientAuth::Required
            && transport.has_tls()
            && !settings.contains_key("client.auth")
            && !settings.contains_key("psk.file")
        {
            let why = "mqtt.ssl.client.auth is required, and does not apply to a named listener: \
                       set required, requested or none";
            return other("client.auth", why);
        }

        let problems = check::of_named_listener(&self.config, &listener);
        self.config.named_mqtt_listeners.push(listener);
        problems
    }
}

#[cfg(test)]
mod tests {
    use crate::{ClientAuth, Config, Sources, TlsProvider, load};

    /// `keys` has words of the form `KEY=VALUE`, where `@` stands for the prefix of named listeners.
    fn loaded(keys: &str) -> Result<Config, String> {
        let secured = "mainstem.security.enable=true mainstem.bootstrap.password.file=p";
        let keys = format!("{secured} {keys}").replace('@', "mqtt.listeners.");
        let pairs = keys.split_whitespace().filter_map(|it| it.split_once('='));
        let flags = pairs.map(|(key, value)| (key.into(), value.into()));
        load(Sources {
            flags: flags.collect(),
            env: vec![(
                "MAINSTEM_MQTT_LISTENERS_BY_ENV_LISTEN".into(),
                "localhost:7".into(),
            )],
            ..Sources::default()
        })
        .map_err(|errors| errors.to_string())
    }

    #[test]
    fn a_named_listener_inherits_files_and_no_access() {
        let config = loaded(
            "ssl.keystore.location=node.pem mainstem.ssl.key.location=node.key ssl.truststore.location=ca.pem \
             mqtt.tls.provider=openssl mqtt.allow.anonymous=true \
             @a.listen=:1 @a.transport=tls @a.client.auth=required \
             @b.listen=:2 @b.transport=wss @b.keystore.location=b.pem @c.listen=",
        );
        let config = config.expect("valid");
        let [a, b, by_env] = config.named_mqtt_listeners.as_slice() else {
            panic!("{:?}", config.named_mqtt_listeners);
        };
        assert_eq!(
            (&a.tls.keystore, &a.tls.key),
            (&config.tls.keystore, &config.tls.key)
        );
        assert_eq!(a.tls.mqtt_client_auth, ClientAuth::Required);
        assert_eq!(
            (a.tls.mqtt_provider, a.allow_anonymous),
            (TlsProvider::Rustls, false)
        );
        assert_eq!(
            (&b.tls.keystore, &b.tls.key),
            (&Some("b.pem".into()), &None)
        );
        assert_eq!(by_env.name.as_deref(), Some("by_env"));
    }

    #[test]
    fn a_listener_behind_a_proxy_trusts_the_proxies_of_the_node() {
        let config = loaded(
            "mqtt.proxy.protocol=true mqtt.proxy.trusted.addresses=10.0.0.0/8 \
             @a.listen=localhost:1 @a.proxy.protocol=true",
        );
        let config = config.expect("valid");
        let listeners = &config.named_mqtt_listeners;
        assert_eq!(listeners[0].proxy_trusted, config.mqtt.proxy_trusted);
        assert!(listeners[1].proxy_trusted.is_empty());
    }

    #[test]
    fn a_limit_of_connections_is_the_default_only_if_no_key_sets_it() {
        let defaults = |keys: &str| {
            let config = loaded(keys).expect("valid");
            let listeners = config.mqtt_listeners();
            let of = |name: Option<&str>| {
                let found = listeners.iter().find(|found| found.name.as_deref() == name);
                found.expect("a listener").has_default_limit
            };
            [of(None), of(Some("by_env"))]
        };

        assert_eq!(defaults(""), [true, true]);
        assert_eq!(defaults("@by_env.max.connections=100000"), [true, false]);
        assert_eq!(defaults("mqtt.max.connections=100000"), [false, false]);
    }

    #[test]
    fn only_the_listener_that_says_so_is_reachable_without_tls() {
        let lan = "@lan.listen=:1 @lan.allow.plaintext=true";
        loaded(lan).expect("valid");
        loaded(&format!("{lan} mqtt.listen=:2")).expect_err("another listener");
        loaded(&format!("{lan} mainstem.security.enable=false")).expect_err("no logins");
    }

    #[test]
    fn a_listener_for_ipv6_only_shares_its_port_with_ipv4() {
        for (six, four) in [("a", "b"), ("b", "a")] {
            let both = format!("insecure=true @{six}.listen=[::]:1 @{four}.listen=:1");
            loaded(&both).expect_err("the same port");
            loaded(&format!("{both} @{six}.ipv6.only=true")).expect("valid");
        }
    }

    #[test]
    fn all_ipv4_addresses_include_no_ipv6_address() {
        for (one, all) in [("a", "b"), ("b", "a")] {
            let wide = format!("insecure=true @{all}.listen=0.0.0.0:1");
            loaded(&format!("{wide} @{one}.listen=[::1]:1")).expect("valid");
            loaded(&format!("{wide} @{one}.listen=127.0.0.1:1")).expect_err("the same port");
        }
    }

    #[test]
    fn a_mistake_is_reported_at_its_key() {
        let tls = "@a.listen=:1 @a.transport=tls @a.keystore.location=k";
        for (base, keys, setting) in [
            ("", "@a.transport=ws", "listen"),
            ("", "@a.listen=:1", "listen"),
            ("", "@a.listen=localhost:1883", "listen"),
            ("", "@a.listen=:1 @a.transport=tls", "listen"),
            ("", "@a.listen=:1 @a.transport=quic", "transport"),
            ("", "@a.listen=:1 @a.client.auth=required", "client.auth"),
            (tls, "@a.client.auth=required", "client.auth"),
            (tls, "mqtt.ssl.client.auth=required", "client.auth"),
            (tls, "@a.ipv6.only=true", "ipv6.only"),
            (tls, "@a.provider=gnutls", "provider"),
            (tls, "@a.ciphers=ALL", "ciphers"),
            (tls, "@a.psk.file=keys", "psk.file"),
            (tls, "@a.cipher=ALL", "cipher"),
        ] {
            let message = loaded(&format!("{base} {keys}")).expect_err(keys);
            let key = format!("mqtt.listeners.a.{setting}: ");
            assert!(message.contains(&key), "{message}");
        }
    }
}
