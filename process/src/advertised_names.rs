//! Finds the names that a node advertises to Kafka clients, and that its certificate lacks.
//!
//! Kafka clients connect to each partition's leader by its advertised name. They reject a
//! certificate without that name, so such a node stops the clients of every partition that it leads.

use std::collections::BTreeSet;

use mainstem_config::Config;
use mainstem_net::Tls;

use crate::addresses::ClientAddresses;

/// The start of the common name of each CA that `mainstem init` of any release has generated.
pub const INIT_CA_NAME: &str = "Mainstem CA ";

/// The advertised names that a node's certificate lacks.
#[derive(Debug)]
pub struct UncertifiedNames {
    hosts: BTreeSet<String>,
    /// Whether the CA of `mainstem init` has issued the certificate, so that `cert renew` can add
    /// the names.
    pub is_from_init: bool,
}

/// Whether a CA's name is from `mainstem init`, which ends it with hexadecimal digits. The Helm
/// chart's CA has the same beginning, followed by letters of both cases.
fn is_init_ca(name: &str) -> bool {
    name.strip_prefix(INIT_CA_NAME).is_some_and(|id| {
        id.bytes()
            .all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
    })
}

impl UncertifiedNames {
    /// Checks the Kafka listeners that use TLS. They share the first of the node's `tls`.
    pub fn find(config: &Config, addresses: &ClientAddresses, tls: &[Tls]) -> Option<Self> {
        let tls = tls.first()?;
        let hosts: BTreeSet<String> = addresses
            .kafka
            .iter()
            .filter(|kafka| config.listener_protocol(&kafka.listener).has_tls())
            .map(|kafka| kafka.advertised.host.clone())
            .filter(|host| tls.lacks_name(host))
            .collect();
        if hosts.is_empty() {
            return None;
        }

        Some(Self {
            hosts,
            is_from_init: tls.issuer_name().is_some_and(|name| is_init_ca(&name)),
        })
    }

    /// Describes the problem and its remedy.
    pub fn describe(&self) -> String {
        let hosts: Vec<&str> = self.hosts.iter().map(String::as_str).collect();
        let remedy = if self.is_from_init {
            format!(
                "run `mainstem cert renew --host {}` where ca.key is, and copy the keystore to this node",
                hosts.join(" --host ")
            )
        } else {
            "get a certificate with that name from its CA".to_owned()
        };

        format!(
            "the certificate lacks the advertised name {}, so Kafka clients reject this node; {remedy}",
            hosts.join(" and ")
        )
    }
}
