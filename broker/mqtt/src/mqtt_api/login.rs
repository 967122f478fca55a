//! The rights of a login, as an operator sees them.

use mainstem_broker_core::{LoginRights, LoginRule};
use serde::{Deserialize, Serialize};

/// The rights that have come with a login.
#[derive(Debug, Serialize, Deserialize)]
pub struct ShownRights {
    /// Whether it has every MQTT topic that no stored Deny covers.
    pub is_superuser: bool,
    /// The stored ACLs of these roles apply.
    pub roles: Vec<String>,
    /// The first that matches decides.
    pub acl: Vec<ShownRule>,
    /// Whether what no rule matches is denied.
    pub denies_rest: bool,
}

/// A rule in the form in which a login service sends it.
#[derive(Debug, Serialize, Deserialize)]
pub struct ShownRule {
    /// `allow` or `deny`.
    pub permission: String,
    /// `publish`, `subscribe` or `all`.
    pub action: String,
    /// With its placeholders.
    pub topic: String,
    /// The levels that it is about.
    pub qos: Vec<u8>,
    /// If set, it matches only publishes with this RETAIN flag.
    pub retain: Option<bool>,
}

impl From<&LoginRights> for ShownRights {
    fn from(rights: &LoginRights) -> Self {
        Self {
            is_superuser: rights.allows_all,
            roles: rights.roles.clone(),
            acl: rights.rules.iter().map(ShownRule::from).collect(),
            denies_rest: rights.denies_rest,
        }
    }
}

impl From<&LoginRule> for ShownRule {
    fn from(rule: &LoginRule) -> Self {
        let action = match (rule.on_publish, rule.on_subscribe) {
            (true, true) => "all",
            (true, false) => "publish",
            (false, _) => "subscribe",
        };
        Self {
            permission: if rule.is_allow { "allow" } else { "deny" }.to_owned(),
            action: action.to_owned(),
            topic: format!("{}{}", if rule.is_exact { "eq " } else { "" }, rule.topic),
            qos: (0..=2).filter(|qos| rule.qos & (1 << qos) != 0).collect(),
            retain: rule.retain,
        }
    }
}
