//! The request and the response for testing a login.

use serde::{Deserialize, Serialize};

use crate::mqtt::ShownRights;

/// The request. It holds a password, so it is not `Debug`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TestUser {
    pub name: String,
    pub password: String,
    /// The client id of the login, by default the user's name.
    pub client_id: Option<String>,
    /// Whether to test a SASL PLAIN login instead of an MQTT login.
    #[serde(default)]
    pub kafka: bool,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TestResult {
    Allowed,
    Denied,
    Unavailable,
}

#[derive(Serialize, Deserialize)]
pub struct UserTested {
    pub result: TestResult,
    /// Whether the login service was asked.
    pub by_service: bool,
    /// The reason that the login is not allowed.
    pub reason: Option<String>,
    pub expires_at_ms: Option<i64>,
    /// The rights that come with the login, if there are any.
    pub rights: Option<ShownRights>,
}
