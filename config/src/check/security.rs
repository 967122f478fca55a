//! Checks the constraints between the security and TLS keys.

use super::{Listener, is_loopback, kafka_listeners};
use crate::{
    error::Problem,
    identity, mount_point,
    node::Config,
    security::{SaslMechanism, is_protected},
    table::{BrokerKey, broker_key, broker_keys},
    tls::{ClientAuth, ClusterTls, PROTOCOL_MAP, SecurityProtocol, TlsProvider},
    value::Setting,
};

const ENABLE: &str = "mainstem.security.enable";
const JWKS: &str = "sasl.oauthbearer.jwks.endpoint.url";
const JWT_SECRET: &str = "mainstem.auth.jwt.secret.file";
const SERVICE: &str = "mainstem.auth.http.url";
const TRUSTSTORE: &str = "ssl.truststore.location, the CAs of client certificates";

/// Keys that suggest that clients log in, but have no effect without security.
const LOGIN_KEYS: [&str; 11] = [
    "mainstem.bootstrap.user",
    "mainstem.bootstrap.password.file",
    "super.users",
    "sasl.enabled.mechanisms",
    "connections.max.reauth.ms",
    "mqtt.client.id.pattern",
    "mqtt.header.user",
    JWKS,
    JWT_SECRET,
    SERVICE,
    "mainstem.audit.file",
];

pub(super) fn check(
    config: &Config,
    listeners: &[Listener],
    fail: &mut impl FnMut(&'static str, Problem),
) {
    check_protocols(config, fail);
    check_files(config, listeners, fail);
    check_logins(config, fail);
    check_login_sources(config, fail);
}

/// Returns warnings for valid settings that do less than the operator may expect.
pub(crate) fn security_warnings(config: &Config) -> Vec<(&'static str, Problem)> {
    let mut found = Vec::new();
    let mut ignored = |key, why: &str| found.push((key, Problem::Ignored(why.to_owned())));

    if !config.security.enable {
        let is_set =
            |key: &&str| broker_key(key).is_some_and(|key| (key.get)(config) != key.default);
        for key in LOGIN_KEYS.into_iter().filter(is_set) {
            ignored(
                key,
                "clients do not log in without mainstem.security.enable",
            );
        }
    }

    if config.security.http_url.is_none() {
        let of_service = |key: &&BrokerKey| key.name.starts_with("mainstem.auth.http.");
        let keys = broker_keys().iter().filter(of_service);
        for key in keys.filter(|key| (key.get)(config) != key.default) {
            ignored(key.name, "mainstem.auth.http.url is not set");
        }
    }

    let tls = &config.tls;
    let serves_clients = config.cluster.roles.serves_clients();
    let has_ssl = kafka_listeners(config)
        .any(|(_, name, _)| config.listener_protocol(name) == SecurityProtocol::Ssl);
    if serves_clients && tls.kafka_client_auth != ClientAuth::None && !has_ssl {
        ignored(
            "ssl.client.auth",
            "it applies to Kafka listeners with the protocol SSL, and there is none",
        );
    }

    let has_mqtt_tls = tls.mqtt_listen.or(tls.mqtt_wss_listen).is_some();
    if serves_clients && tls.mqtt_client_auth != ClientAuth::None && !has_mqtt_tls {
        ignored(
            "mqtt.ssl.client.auth",
            "neither mqtt.tls.listen nor mqtt.wss.listen is set",
        );
    }

    let listeners = config.mqtt_listeners();
    let checks_origins = listeners.iter().any(|one| config.checks_origins(one));
    if serves_clients && !checks_origins && !config.mqtt.ws_allowed_origins.is_empty() {
        ignored(
            crate::origin::KEY,
            "it applies to WebSocket listeners that need no login, and there is none",
        );
    }

    for (name, _) in
        unknown_listeners(config).filter(|(_, protocol)| changes_nothing(config, *protocol))
    {
        ignored(PROTOCOL_MAP, &format!("there is no listener '{name}'"));
    }

    for (key, template) in [
        (mount_point::KEY, &config.mqtt.mount_point),
        (
            identity::OVERRIDE_KEY,
            &config.security.mqtt_client_id_override,
        ),
    ] {
        let problem = template.as_deref().and_then(mount_point::false_placeholder);
        found.extend(problem.map(|problem| (key, problem)));
    }

    let cluster = config.cluster.listen_address();
    let is_remote = cluster.is_some_and(|address| !is_loopback(&address));
    if config.security.enable && is_remote && config.cluster_tls() != ClusterTls::Require {
        let note = "records and credentials may travel between nodes unencrypted; prefer `require`";
        found.push(("cluster.tls", Problem::Other(note.to_owned())));
    }

    found
}

/// Whether an entry of the protocol map is in Kafka's default map or sample files, such as `SSL:SSL`.
pub(crate) fn is_default_protocol_entry(name: &str, protocol: SecurityProtocol) -> bool {
    name == "controller" || name.eq_ignore_ascii_case(&protocol.show())
}

/// Returns the entries of the protocol map that name no listener.
fn unknown_listeners(config: &Config) -> impl Iterator<Item = (&str, SecurityProtocol)> {
    let entries = config
        .tls
        .protocols
        .iter()
        .map(|(name, protocol)| (name.as_str(), *protocol));
    entries.filter(|(name, protocol)| {
        let is_known = *name == "kafka" || config.kafka_listeners.0.contains_key(*name);
        config.cluster.roles.serves_clients()
            && !is_known
            && !is_default_protocol_entry(name, *protocol)
    })
}

/// Whether `protocol` is what a listener gets anyway, so that a misspelt listener name is harmless.
fn changes_nothing(config: &Config, protocol: SecurityProtocol) -> bool {
    protocol == SecurityProtocol::Plaintext && !config.security.enable
}

fn check_protocols(config: &Config, fail: &mut impl FnMut(&'static str, Problem)) {
    // A misspelt name would leave the intended listener with less protection.
    for (name, _) in
        unknown_listeners(config).filter(|(_, protocol)| !changes_nothing(config, *protocol))
    {
        let why = format!(
            "there is no listener '{name}': expected 'kafka', which is kafka.listen, or a name in kafka.listeners"
        );
        fail(PROTOCOL_MAP, Problem::Other(why));
    }
    for (_, name, _) in kafka_listeners(config) {
        let protocol = config.listener_protocol(name);
        if protocol.has_sasl() && !config.security.enable {
            let why = format!("listener '{name}' uses {protocol}, which needs {ENABLE}");
            fail(PROTOCOL_MAP, Problem::Other(why));
        }
    }
}

fn check_files(
    config: &Config,
    listeners: &[Listener],
    fail: &mut impl FnMut(&'static str, Problem),
) {
    let tls = &config.tls;
    if tls.keystore.is_none() {
        let has_psk = |one: &Listener| one.key.starts_with("mqtt.") && tls.mqtt_psk_file.is_some();
        let lacking = listeners.iter().filter(|one| one.has_tls && !has_psk(one));
        for &Listener { key, address, .. } in lacking {
            fail(key, Problem::NoKeystore { address });
        }
        if tls.key.is_some() {
            let needs = "ssl.keystore.location, the certificate of this key";
            fail("mainstem.ssl.key.location", Problem::Needs(needs));
        }
    }

    for (key, is_set) in [
        ("mqtt.tls.ciphers", tls.mqtt_ciphers.is_some()),
        ("mqtt.tls.min.version", tls.needs_tls_1_3()),
        ("mqtt.tls.psk.file", tls.mqtt_psk_file.is_some()),
    ] {
        if is_set && tls.mqtt_provider != TlsProvider::Openssl {
            fail(key, Problem::Needs("mqtt.tls.provider = openssl"));
        }
    }

    let verifying = [
        ("ssl.client.auth", tls.kafka_client_auth != ClientAuth::None),
        (
            "mqtt.ssl.client.auth",
            tls.mqtt_client_auth != ClientAuth::None,
        ),
        ("mainstem.ssl.crl.location", tls.crl.is_some()),
    ];
    for (key, is_set) in verifying {
        if is_set && tls.truststore.is_none() {
            fail(key, Problem::Needs(TRUSTSTORE));
        }
    }
}

fn check_login_sources(config: &Config, fail: &mut impl FnMut(&'static str, Problem)) {
    let security = &config.security;
    let url = security.http_url.as_deref();
    if !config.insecure && url.and_then(is_protected) == Some(false) {
        let why = "passwords would leave this machine unencrypted: use https:, or set insecure";
        fail(SERVICE, Problem::Other(why.to_owned()));
    }

    // EMQX fills placeholders into this URL, so a copied one would ask about a user named `${username}`.
    if url.is_some_and(|url| url.contains("${")) {
        let why = "placeholders are not filled in; the service gets the values in the body";
        fail(SERVICE, Problem::Other(why.to_owned()));
    }

    if security.http_ca_file.is_some() && url.is_some_and(|url| url.starts_with("http:")) {
        let needs = "an https: URL in mainstem.auth.http.url";
        fail("mainstem.auth.http.ca.file", Problem::Needs(needs));
    }

    for (key, claim) in [
        ("mainstem.auth.jwt.acl.claim", &security.jwt_acl_claim),
        ("mainstem.auth.jwt.roles.claim", &security.jwt_roles_claim),
    ] {
        if claim.is_some() && !security.has_tokens() {
            let needs = "sasl.oauthbearer.jwks.endpoint.url or mainstem.auth.jwt.secret.file";
            fail(key, Problem::Needs(needs));
        }
    }
}

fn check_logins(config: &Config, fail: &mut impl FnMut(&'static str, Problem)) {
    let security = &config.security;
    if security.enable && security.bootstrap_password_file.is_none() {
        let needs = "mainstem.bootstrap.password.file, the password of the first super user";
        fail(ENABLE, Problem::Needs(needs));
    }
    if security.jwks_url.is_none() {
        if !security.has_tokens() && security.mechanisms.contains(&SaslMechanism::OauthBearer) {
            let why = format!("OAUTHBEARER needs {JWKS} or {JWT_SECRET}");
            fail("sasl.enabled.mechanisms", Problem::Other(why));
        }
        return;
    }
    if security.token_issuer.is_none() {
        fail(JWKS, Problem::Needs("sasl.oauthbearer.expected.issuer"));
    }
    if security.token_audiences.is_empty() {
        fail(JWKS, Problem::Needs("sasl.oauthbearer.expected.audience"));
    }
}
