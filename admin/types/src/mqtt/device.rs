//! The response that describes one device.

use serde::{Deserialize, Serialize};

use crate::{
    mqtt::{Device, Diagnosis},
    security::Rule,
};

/// The body of `GET /mqtt/device`.
#[derive(Serialize, Deserialize)]
pub struct Described {
    pub client_id: String,
    #[serde(flatten)]
    pub diagnosis: Diagnosis,
    #[serde(flatten)]
    pub device: Device,
    /// The rights of the device's user. `None` without security, without an MQTT session, or while
    /// the node has not loaded the users.
    pub rights: Option<Rights>,
    /// Whether the cluster has `mqtt.presence`, so that `/mqtt/presence` may have a record.
    #[serde(default)]
    pub has_presence: bool,
}

/// The roles and ACLs that apply to the user of a session.
#[derive(Serialize, Deserialize)]
pub struct Rights {
    pub principal: String,
    /// Whether the user is a super user, to whom no ACL applies.
    pub super_user: bool,
    /// Whether `mqtt.allow.without.acl` allows everything that no ACL denies.
    pub allow_without_acl: bool,
    pub roles: Vec<String>,
    /// The number of the ACLs of the user, its roles and `User:*`, and of the Denies that a removed
    /// user's roles have left with the name.
    pub acl_count: usize,
    /// The first of those ACLs, in the same order.
    pub acls: Vec<Rule>,
}
