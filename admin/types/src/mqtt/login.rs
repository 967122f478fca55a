//! The rights of a login, in the form that operators see.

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
