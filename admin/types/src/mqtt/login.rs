//! The rights of a login, in the form that operators see.

use mainstem_broker_core::{LoginRights, LoginRule};
use serde::{Deserialize, Serialize};

/// The MQTT permissions that a login service or token granted to a client, as the admin API shows
/// them.
#[derive(Debug, Serialize, Deserialize)]
pub struct ShownRights {
    /// True if the login may use every MQTT topic that no stored Deny covers.
    pub is_superuser: bool,
    /// The roles that the login gave the client. The stored ACLs of these roles apply to the
    /// client.
    pub roles: Vec<String>,
    /// The publish and subscribe rules that came with the client's login. The first matching rule
    /// decides.
    pub acl: Vec<ShownRule>,
    /// True if a publish or subscription that none of the login's rules matches is denied.
    pub denies_rest: bool,
}

/// One publish or subscribe rule that came with an MQTT client's login, in the form in which a
/// login service sends it.
#[derive(Debug, Serialize, Deserialize)]
pub struct ShownRule {
    /// The effect of a login's access rule: `allow` or `deny`.
    pub permission: String,
    /// The MQTT operation that a login's access rule applies to: `publish`, `subscribe` or `all`.
    pub action: String,
    /// The MQTT topic filter that a login's access rule applies to, with placeholders unexpanded.
    pub topic: String,
    /// The QoS levels of the publishes or subscriptions that a login's access rule applies to.
    pub qos: Vec<u8>,
    /// The RETAIN flag that a publish must have to match this access rule. `None` matches both
    /// values.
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
