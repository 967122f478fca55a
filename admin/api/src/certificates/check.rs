//! Checks that a new client certificate would log in at this node.
//!
//! Only the node can tell, because flags and variables override its configuration file.

use std::collections::BTreeSet;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use mainstem_admin_types::{certificates::Checked, common::Error};
use mainstem_broker::security::BanTarget;
use serde::Deserialize;

use crate::{
    call::Call,
    reply::{Rejection, Reply, as_json},
};

/// The parameters of `/certificates/check`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CheckQuery {
    /// The intended user.
    name: String,
    /// The certificate's DER in base64.
    der: String,
}

pub(crate) fn check(call: &Call) -> Reply {
    let CheckQuery { name, der } = call.query()?;
    let der = STANDARD
        .decode(der)
        .map_err(|_| Rejection::Invalid("der is not base64".to_owned()))?;
    let node = call.admin().node()?;
    let conflict = |text: &str| Rejection::from(Error::Conflict(text.to_owned()));

    let asking = || node.tls.iter().filter(|tls| tls.asks_for_certificates());
    let users: BTreeSet<_> = asking().filter_map(|tls| tls.user_of(&der)).collect();
    let mut warnings = Vec::new();
    if asking().next().is_none() {
        warnings.push(
            "no listener of this node asks for client certificates: set mqtt.ssl.client.auth = \
             \"requested\", and restart the node"
                .to_owned(),
        );
    } else if users.is_empty() {
        return Err(conflict(
            "the node would reject the certificate: its CA is not in ssl.truststore.location, or no \
             rule of ssl.principal.mapping.rules matches. If the node trusts another CA, let that CA \
             issue the certificate",
        ));
    }
    warnings.extend(
        users.iter().filter(|user| **user != name).map(|user| {
            format!("ssl.principal.mapping.rules make the certificate log in as {user}")
        }),
    );

    if let Some(security) = &node.security {
        let is_meant = |user: &String| *user == name || users.contains(user);
        if is_meant(&node.config.security.bootstrap_user) {
            return Err(conflict(
                "the bootstrap user cannot log in with a certificate",
            ));
        }
        for ban in security.bans().list() {
            if let BanTarget::User(user) = &ban.target
                && is_meant(user)
            {
                warnings.push(format!(
                    "the user {user} is banned, and cannot log in before `mainstem ban remove`"
                ));
            }
        }
    }

    Ok(as_json(&Checked { warnings }))
}
