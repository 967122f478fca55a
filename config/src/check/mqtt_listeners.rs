//! Checks the constraints on a named MQTT listener.

use super::{collide, is_loopback, listeners};
use crate::{
    error::Problem,
    identity, mount_point,
    mqtt_listeners::MqttListener,
    node::Config,
    tls::{ClientAuth, TlsProvider},
};

/// Returns every contradiction, each with the listener setting at which to report the problem.
/// `config` must contain only the named listeners that precede `listener`.
pub(crate) fn of_named_listener(
    config: &Config,
    listener: &MqttListener,
) -> Vec<(&'static str, Problem)> {
    let mut found = Vec::new();
    if !config.cluster.roles.serves_clients() {
        return found;
    }

    let address = listener.address;
    let tls = &listener.tls;
    let has_tls = listener.transport.has_tls();
    let missing = match (config.security.enable, has_tls || listener.allow_plaintext) {
        (true, true) => None,
        (true, false) => Some("TLS or this listener's allow.plaintext"),
        (false, true) => Some("mainstem.security.enable"),
        (false, false) => Some("TLS and mainstem.security.enable"),
    };
    if let Some(missing) = missing
        && !config.insecure
        && !is_loopback(&address)
    {
        found.push(("listen", Problem::Exposed { address, missing }));
    }

    let mut taken: Vec<_> = listeners(config)
        .iter()
        .map(|one| (one.key, one.address))
        .collect();
    taken.extend(
        config
            .cluster
            .listen_address()
            .map(|at| ("cluster.listen", at)),
    );
    let named = config
        .named_mqtt_listeners
        .iter()
        .filter(|one| !one.is_ipv6_only || address.is_ipv6());
    taken.extend(named.map(|one| ("mqtt.listeners", one.address)));
    taken.retain(|(_, other)| !listener.is_ipv6_only || other.is_ipv6());

    if let Some(&(other, _)) = taken.iter().find(|(_, other)| collide(other, &address)) {
        found.push(("listen", Problem::SameAddress { address, other }));
    }

    if has_tls && tls.keystore.is_none() && tls.mqtt_psk_file.is_none() {
        found.push(("listen", Problem::NoKeystore { address }));
    }

    if listener.mount_point != config.mqtt.mount_point {
        let problem = mount_point::lacks_users(config, listener.mount_point.as_deref());
        found.extend(problem.map(|problem| ("mount.point", problem)));
    }
    if listener.client_id_override != config.security.mqtt_client_id_override {
        let problem = identity::override_problem(config, listener.client_id_override.as_deref());
        found.extend(problem.map(|problem| ("client.id.override", problem)));
    }
    let problem = identity::proxy_problem(config, listener);
    found.extend(problem.map(|problem| ("proxy.identity", problem)));

    let is_rustls = tls.mqtt_provider == TlsProvider::Rustls;
    let needs = [
        (
            "proxy.trusted.addresses",
            !listener.proxy_protocol && !listener.proxy_trusted.is_empty(),
            "this listener's proxy.protocol",
        ),
        (
            "client.auth",
            tls.mqtt_client_auth != ClientAuth::None && tls.truststore.is_none(),
            "truststore.location, the CAs of client certificates",
        ),
        (
            "key.location",
            has_tls && tls.key.is_some() && tls.keystore.is_none(),
            "keystore.location, the certificate of this key",
        ),
        (
            "ciphers",
            is_rustls && tls.mqtt_ciphers.is_some(),
            "the provider openssl",
        ),
        (
            "min.version",
            is_rustls && tls.needs_tls_1_3(),
            "the provider openssl",
        ),
        (
            "psk.file",
            is_rustls && tls.mqtt_psk_file.is_some(),
            "the provider openssl",
        ),
    ];

    for (setting, is_lacking, what) in needs {
        if is_lacking {
            found.push((setting, Problem::Needs(what)));
        }
    }

    found
}
