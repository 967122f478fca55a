//! Translates Kafka's security protocols and authorizer. A listener that Kafka would protect is
//! never opened with less protection.

use std::collections::BTreeMap;

use super::{
    KafkaSetting,
    listeners::{Listener, ListenerRoles},
};
use crate::{
    check::is_default_protocol_entry,
    error::Problem,
    load::Loader,
    tls::{ClusterTls, PROTOCOL_MAP, SecurityProtocol},
    value::Setting,
};

/// Kafka's built-in authorizers, which follow the same rules as Mainstem's.
const AUTHORIZERS: [&str; 3] = [
    "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "kafka.security.authorizer.AclAuthorizer",
    "kafka.security.auth.SimpleAclAuthorizer",
];

// === impl Loader ===

impl Loader {
    /// Rewrites the protocol map from Kafka's listener names to Mainstem's.
    pub(super) fn translate_protocols(
        &mut self,
        listed: Option<(KafkaSetting, Vec<Listener>)>,
        roles: &ListenerRoles,
    ) {
        self.check_inter_node(roles);
        let Some((written, listeners)) = listed else {
            return;
        };

        let mut ours = BTreeMap::new();
        for Listener { name, .. } in &listeners {
            if roles.controllers.contains(name) {
                continue;
            }

            let is_main = *name == roles.main;
            let our_name = if is_main { "kafka" } else { name }.to_ascii_lowercase();
            let set_as_ours = self.config.tls.protocols.get(&our_name).copied();
            let Some(protocol) = set_as_ours.or_else(|| self.kafka_protocol(name)) else {
                let why = format!(
                    "listener {name} is not in {PROTOCOL_MAP}; add {name}:PROTOCOL there, or set \
                     kafka.listeners"
                );
                self.reject(&written, why);
                continue;
            };
            ours.insert(our_name, protocol);
        }

        for (name, protocol) in std::mem::take(&mut self.config.tls.protocols) {
            let upper = name.to_ascii_uppercase();
            let is_listed = listeners.iter().any(|listener| listener.name == upper);
            if name == "kafka" || self.config.kafka_listeners.0.contains_key(&name) {
                ours.insert(name, protocol);
            } else if !is_listed
                && !roles.controllers.contains(&upper)
                && !is_default_protocol_entry(&name, protocol)
            {
                // Every listener has a protocol by now, so this entry cannot be a misspelling that
                // leaves a listener open.
                let problem = Problem::Ignored(format!("there is no listener {upper}"));
                self.warn(PROTOCOL_MAP, self.place_of(PROTOCOL_MAP), problem);
            }
        }

        self.config.tls.protocols = ours;
        self.places.entry(PROTOCOL_MAP).or_insert(written.place);
    }

    /// Returns the protocol that Kafka gives a listener: the entry in the map, or else the
    /// listener's name.
    fn kafka_protocol(&self, name: &str) -> Option<SecurityProtocol> {
        let mapped = self.config.tls.protocols.get(&name.to_ascii_lowercase());
        mapped.copied().or_else(|| SecurityProtocol::parse(name))
    }

    /// Checks that `cluster.listen` is as well protected as Kafka's controller and inter-broker
    /// listeners, whose traffic it carries.
    fn check_inter_node(&mut self, roles: &ListenerRoles) {
        if self.config.cluster.listen_address().is_none() {
            return;
        }

        let has_secret = self.config.cluster.secret.bytes().is_some();
        let has_tls = self.config.cluster_tls() != ClusterTls::Off;
        for name in roles.controllers.iter().chain(&roles.between_brokers) {
            let Some(protocol) = self.kafka_protocol(name) else {
                continue;
            };
            let needs = match protocol {
                SecurityProtocol::Plaintext => continue,
                _ if protocol.has_tls() && !has_tls => "cluster.secret and cluster.tls = require",
                _ if !has_secret => "cluster.secret",
                _ => continue,
            };

            let why = format!(
                "Kafka's nodes use {protocol} on listener {name}; to protect ours, set {needs}"
            );
            let place = self.place_of("cluster.listen");
            let place = self.places.get(PROTOCOL_MAP).cloned().unwrap_or(place);
            self.fail(PROTOCOL_MAP, place, Problem::Other(why));
        }
    }

    /// Checks Kafka's authorizer keys. Mainstem has one authorizer, which is active with security
    /// and denies whatever no ACL allows.
    pub(super) fn check_authorizer(&mut self) {
        let is_secured = self.config.security.enable;
        if let Some(class) = self.kafka_value("authorizer.class.name") {
            if !AUTHORIZERS.contains(&class.text.as_str()) {
                let why = "custom authorizers are not supported: mainstem.security.enable enforces \
                           ACLs as Kafka's StandardAuthorizer does";
                self.reject(&class, why);
            } else if !is_secured {
                self.reject(&class, "ACLs need mainstem.security.enable");
            }
        }
        let everyone = self.kafka_value("allow.everyone.if.no.acl.found");
        if let Some(everyone) =
            everyone.filter(|value| is_secured && bool::parse(&value.text) != Some(false))
        {
            let why = "only false is supported: what no ACL allows is denied; add ACLs for User:* instead";
            self.reject(&everyone, why);
        }
    }
}
