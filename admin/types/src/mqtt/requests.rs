//! The parameters and bodies of the routes that inspect MQTT and act on it. The command line shares
//! them. The responses are those of [`crate::mqtt`].

use serde::{Deserialize, Serialize};

/// The parameters of `/mqtt/clients` and `/mqtt/sessions`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SessionsQuery {
    pub prefix: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub search: Option<String>,
    pub user: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub online: Option<String>,
    pub limit: Option<String>,
    pub cursor: Option<String>,
}

/// The parameters of `/mqtt/devices`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DevicesQuery {
    pub prefix: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub search: Option<String>,
    pub user: Option<String>,
    pub online: Option<String>,
    pub waiting: Option<String>,
    pub limit: Option<String>,
    pub cursor: Option<String>,
}

/// The parameters of `/mqtt/subscriptions`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SubscriptionsQuery {
    pub client_id: Option<String>,
    pub topic: Option<String>,
    pub limit: Option<String>,
    pub cursor: Option<String>,
}

/// The parameters of `/mqtt/delayed`, and of `/mqtt/retained` without `search` and `values`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RetainedQuery {
    pub filter: Option<String>,
    pub limit: Option<String>,
    pub cursor: Option<String>,
}

/// The parameters of `/mqtt/retained/tree` without `values`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TreeQuery {
    pub parent: Option<String>,
    pub limit: Option<String>,
    pub cursor: Option<String>,
}

/// Names a client or its session.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OfClient {
    pub client_id: String,
}

/// The parameters of `/mqtt/presence`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PresenceQuery {
    pub client: String,
}

/// Names a retained message.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OfTopic {
    pub topic: String,
}

/// The body of `/mqtt/retained/delete-matching`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeleteMatching {
    pub filter: String,
    #[serde(default)]
    pub dry_run: bool,
    /// The `plan` of the previous response, which every request but a dry run needs.
    pub plan: Option<String>,
}

/// The body of `/mqtt/traces/start`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StartTrace {
    pub client_id: String,
    pub seconds: Option<u32>,
}

/// The parameters of `/mqtt/traces/events`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EventsQuery {
    pub id: String,
    pub cursor: Option<String>,
}

/// The body and the response of `/mqtt/traces/stop`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OfTrace {
    pub id: String,
}

/// The body of `/mqtt/delayed/cancel`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CancelDelayed {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub filter: Option<String>,
}
