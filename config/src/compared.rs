//! The settings that decide who gets in and what a client may do, and that nodes therefore compare.
//!
//! A node lists a setting only if the setting has an effect there. So a node that lacks a role, a
//! listener or security has nothing to compare for that part. To compare another key, add one line
//! to [`NODE_KEYS`] or [`MQTT_LISTENER_KEYS`].

use crate::{
    ClientAuth, Config, ConfigKind, MQTT_LISTENERS_PREFIX, MqttListener, SecurityProtocol,
    TlsProvider, broker_key, check::kafka_listeners, identity, mount_point::KEY as MOUNT_POINT,
    mqtt_listeners::SETTINGS, tls::PROTOCOL_MAP, value::Setting as _,
};

/// A key, and the condition under which the key has an effect on a node or a listener.
type Row<T> = (&'static str, fn(&T) -> bool);

const ALLOW_ANONYMOUS: &str = "mqtt.allow.anonymous";
const TRUSTSTORE: &str = "ssl.truststore.location";
const CRL: &str = "mainstem.ssl.crl.location";
const MAPPING_RULES: &str = "ssl.principal.mapping.rules";

const NODE_KEYS: &[Row<Config>] = &[
    ("mainstem.security.enable", has_listener),
    ("mainstem.bootstrap.user", has_logins),
    ("mainstem.bootstrap.password.file", has_logins),
    ("super.users", has_logins),
    ("sasl.enabled.mechanisms", has_client_logins),
    ("connections.max.reauth.ms", has_kafka_logins),
    ("mqtt.allow.without.acl", has_client_logins),
    ("mqtt.allow.denied.will", has_client_logins),
    ("mqtt.allow.denied.subscription", has_client_logins),
    ("mqtt.allow.user.exception", has_client_logins),
    ("mqtt.allow.user.change", has_mqtt_logins),
    ("mqtt.allow.unknown.user", has_mqtt_logins),
    ("mqtt.client.id.pattern", has_mqtt_logins),
    ("sasl.oauthbearer.jwks.endpoint.url", may_need_tokens),
    ("mainstem.auth.jwt.secret.file", may_need_tokens),
    ("sasl.oauthbearer.expected.issuer", has_tokens),
    ("sasl.oauthbearer.expected.audience", has_tokens),
    ("sasl.oauthbearer.sub.claim.name", has_tokens),
    ("sasl.oauthbearer.clock.skew.seconds", has_tokens),
    ("mainstem.auth.jwt.acl.claim", has_tokens),
    ("mainstem.auth.jwt.roles.claim", has_tokens),
    ("mainstem.auth.http.url", has_client_logins),
    ("mainstem.auth.http.response", has_login_service),
    ("mainstem.auth.http.headers.file", has_login_service),
    ("mainstem.auth.http.ca.file", has_login_service),
    ("mainstem.auth.http.nameless", has_login_service),
    ("mainstem.auth.http.cache.ms", has_login_service),
    ("ssl.client.auth", has_kafka_ssl),
    (TRUSTSTORE, has_kafka_certificates),
    (CRL, has_kafka_certificates),
    (MAPPING_RULES, has_kafka_certificates),
    ("kafka.proxy.protocol", has_kafka),
    ("kafka.proxy.trusted.addresses", has_kafka_proxy),
    ("auto.create.topics.enable", serves_clients),
    ("delete.topic.enable", serves_clients),
    ("mqtt.access", serves_clients),
    ("mqtt.max.replays.per.client", has_mqtt),
    ("mqtt.header.user", has_client_logins),
    ("mqtt.sparkplug.metrics.topic", has_client_logins),
];

/// The keys that a named MQTT listener sets for itself, and those of the other MQTT listeners.
const MQTT_LISTENER_KEYS: &[Row<MqttListener>] = &[
    (ALLOW_ANONYMOUS, |_| true),
    (MOUNT_POINT, |_| true),
    (identity::OVERRIDE_KEY, |_| true),
    ("mqtt.proxy.protocol", |_| true),
    (identity::PROXY_KEY, |mqtt| mqtt.proxy_protocol),
    ("mqtt.proxy.trusted.addresses", |mqtt| mqtt.proxy_protocol),
    ("mqtt.ssl.client.auth", has_tls),
    ("mqtt.tls.user.from", has_tls),
    ("mqtt.tls.psk.file", has_tls),
    ("mqtt.tls.provider", has_tls),
    ("mqtt.tls.ciphers", has_openssl),
    ("mqtt.tls.min.version", has_openssl),
    (TRUSTSTORE, has_mqtt_certificates),
    (CRL, has_mqtt_certificates),
    (MAPPING_RULES, has_mqtt_certificates),
];

/// A setting of one node that should be the same on the other nodes.
#[derive(Clone)]
pub struct ComparedSetting {
    /// The name for operators. It differs from `key` for a setting of a named listener.
    pub name: String,
    /// The broker key that gives the value its meaning.
    pub key: &'static str,
    /// The value, with the items of a list sorted. A URL may hold a secret, and a path stands for
    /// the contents of its file.
    pub value: String,
    /// The protocol, `kafka` or `mqtt`, to which the value admits clients without a login.
    pub admits_anonymous: Option<&'static str>,
}

fn serves_clients(config: &Config) -> bool {
    config.cluster.roles.serves_clients()
}

fn has_listener(config: &Config) -> bool {
    serves_clients(config) || config.admin_listen.is_some()
}

fn has_kafka(config: &Config) -> bool {
    kafka_listeners(config).next().is_some()
}

fn has_mqtt(config: &Config) -> bool {
    !config.mqtt_listeners().is_empty()
}

fn has_logins(config: &Config) -> bool {
    config.security.enable && has_listener(config)
}

/// A broker without listeners counts too, because it checks the wills and requests of clients of
/// other nodes.
fn has_client_logins(config: &Config) -> bool {
    config.security.enable && serves_clients(config)
}

fn has_kafka_logins(config: &Config) -> bool {
    kafka_listeners(config).any(|(_, name, _)| config.listener_protocol(name).has_sasl())
}

fn has_mqtt_logins(config: &Config) -> bool {
    config.security.enable && has_mqtt(config)
}

fn has_tokens(config: &Config) -> bool {
    has_logins(config) && config.security.has_tokens()
}

/// A controller may do without tokens, but must not accept other tokens than the brokers.
fn may_need_tokens(config: &Config) -> bool {
    has_client_logins(config) || has_tokens(config)
}

fn has_login_service(config: &Config) -> bool {
    has_client_logins(config) && config.security.http_url.is_some()
}

fn has_kafka_ssl(config: &Config) -> bool {
    kafka_listeners(config)
        .any(|(_, name, _)| config.listener_protocol(name) == SecurityProtocol::Ssl)
}

fn has_kafka_certificates(config: &Config) -> bool {
    has_kafka_ssl(config) && config.tls.kafka_client_auth != ClientAuth::None
}

fn has_kafka_proxy(config: &Config) -> bool {
    has_kafka(config) && config.kafka.proxy_protocol
}

fn has_tls(listener: &MqttListener) -> bool {
    listener.transport.has_tls()
}

fn has_openssl(listener: &MqttListener) -> bool {
    has_tls(listener) && listener.tls.mqtt_provider == TlsProvider::Openssl
}

fn has_mqtt_certificates(listener: &MqttListener) -> bool {
    has_tls(listener) && listener.tls.mqtt_client_auth != ClientAuth::None
}

/// Returns the setting by which a named MQTT listener overrides `key`.
fn listener_setting(key: &str) -> Option<&'static str> {
    let found = SETTINGS.iter().find(|(_, overridden)| *overridden == key);
    found.map(|(setting, _)| *setting)
}

/// Removes the name of a Kafka listener from `listener.security.protocol.map[NAME]`.
fn without_listener(name: &str) -> &str {
    name.split_once('[').map_or(name, |(key, _)| key)
}

/// Whether `text` is a list of names that nodes compare.
pub(crate) fn are_compared_names(text: &str) -> bool {
    let mut names = text.split(',').map(str::trim);
    text.is_empty() || names.all(is_compared_name)
}

fn is_compared_name(name: &str) -> bool {
    let mut listener_keys = MQTT_LISTENER_KEYS.iter().map(|(key, _)| *key);
    match name.strip_prefix(MQTT_LISTENERS_PREFIX) {
        Some(rest) => rest.split_once('.').is_some_and(|(_, setting)| {
            setting == "transport"
                || listener_keys.any(|key| listener_setting(key) == Some(setting))
        }),
        None => {
            without_listener(name) == PROTOCOL_MAP
                || listener_keys.any(|key| key == name)
                || NODE_KEYS.iter().any(|(key, _)| *key == name)
        }
    }
}

// === impl ComparedSetting ===

impl ComparedSetting {
    fn of(config: &Config, key: &'static str) -> Self {
        let mut value = config.value_of(key).unwrap_or_default();
        let is_list = broker_key(key).is_some_and(|key| key.kind == ConfigKind::List);
        if is_list || key == "super.users" {
            let separator = if is_list { "," } else { ";" };
            let mut items: Vec<_> = value.split(separator).map(str::trim).collect();
            items.retain(|item| !item.is_empty());
            items.sort_unstable();
            items.dedup();
            value = items.join(separator);
        }
        Self::new(key.to_owned(), key, value)
    }

    fn new(name: String, key: &'static str, value: String) -> Self {
        Self {
            name,
            key,
            value,
            admits_anonymous: None,
        }
    }
}

// === impl Config ===

impl Config {
    /// Lists the settings that have an effect on this node and should be the same on the others,
    /// except for those of `cluster.intended.differences`. A name may appear more than once.
    pub fn compared_settings(&self) -> Vec<ComparedSetting> {
        let effective = NODE_KEYS.iter().filter(|(_, has_effect)| has_effect(self));
        let mut all: Vec<_> = effective
            .map(|(key, _)| ComparedSetting::of(self, key))
            .collect();
        all.extend(kafka_listeners(self).map(|(_, name, _)| self.kafka_protocol_setting(name)));
        for listener in self.mqtt_listeners() {
            all.extend(self.mqtt_listener_settings(&listener));
        }
        for intended in &self.cluster.intended_differences {
            let is_intended = |name: &str| name.eq_ignore_ascii_case(intended);
            all.retain(|one| !is_intended(&one.name) && !is_intended(without_listener(&one.name)));
        }
        all
    }

    /// Lists the protocols, of `kafka` and `mqtt`, that this node serves only after a login.
    pub fn protocols_that_need_login(&self) -> Vec<&'static str> {
        let mut protocols = Vec::new();
        let mut kafka = kafka_listeners(self);
        if has_kafka(self) && !kafka.any(|(_, name, _)| self.admits_anonymous_kafka(name)) {
            protocols.push("kafka");
        }
        if has_mqtt_logins(self) && !self.mqtt_listeners().iter().any(admits_anonymous_mqtt) {
            protocols.push("mqtt");
        }
        protocols
    }

    fn admits_anonymous_kafka(&self, listener: &str) -> bool {
        match self.listener_protocol(listener) {
            SecurityProtocol::Plaintext => true,
            SecurityProtocol::Ssl => self.tls.kafka_client_auth != ClientAuth::Required,
            SecurityProtocol::SaslPlaintext | SecurityProtocol::SaslSsl => false,
        }
    }

    fn kafka_protocol_setting(&self, listener: &str) -> ComparedSetting {
        let protocol = self.listener_protocol(listener).to_string();
        ComparedSetting {
            admits_anonymous: self.admits_anonymous_kafka(listener).then_some("kafka"),
            ..ComparedSetting::new(
                format!("{PROTOCOL_MAP}[{listener}]"),
                PROTOCOL_MAP,
                protocol,
            )
        }
    }

    fn mqtt_listener_settings(&self, listener: &MqttListener) -> Vec<ComparedSetting> {
        let mut own = Self::default();
        own.tls.clone_from(&listener.tls);
        own.security.mqtt_allow_anonymous = listener.allow_anonymous;
        own.mqtt.mount_point.clone_from(&listener.mount_point);
        own.mqtt.proxy_protocol = listener.proxy_protocol;
        own.mqtt.proxy_identity = listener.proxy_identity;
        own.security
            .mqtt_client_id_override
            .clone_from(&listener.client_id_override);
        own.mqtt.proxy_trusted.clone_from(&listener.proxy_trusted);

        let mut all = Vec::new();
        for &(key, has_effect) in MQTT_LISTENER_KEYS {
            if !has_effect(listener) || (key == ALLOW_ANONYMOUS && !self.security.enable) {
                continue;
            }

            let mut setting = ComparedSetting::of(&own, key);
            if key == ALLOW_ANONYMOUS && admits_anonymous_mqtt(listener) {
                setting.admits_anonymous = Some("mqtt");
            }
            if let Some((name, suffix)) = listener.name.as_ref().zip(listener_setting(key)) {
                // An inherited value also counts as the node's, because other nodes may use that
                // value on listeners with other names.
                let may_inherit = [TRUSTSTORE, CRL, MAPPING_RULES, MOUNT_POINT].contains(&key)
                    || key == identity::OVERRIDE_KEY;
                if may_inherit && own.value_of(key) == self.value_of(key) {
                    all.push(setting.clone());
                }
                setting.name = format!("{MQTT_LISTENERS_PREFIX}{name}.{suffix}");
            }
            all.push(setting);
        }

        if let Some(name) = &listener.name {
            let name = format!("{MQTT_LISTENERS_PREFIX}{name}.transport");
            let transport = listener.transport.show();
            all.push(ComparedSetting::new(name, "mqtt.listen", transport));
        }

        all
    }
}

pub(crate) fn admits_anonymous_mqtt(listener: &MqttListener) -> bool {
    let needs_certificate = listener.tls.mqtt_client_auth == ClientAuth::Required;
    let needs_user = listener.proxy_identity || listener.client_id_override.is_some();
    listener.allow_anonymous && !needs_user && !(has_tls(listener) && needs_certificate)
}

#[cfg(test)]
mod tests;
