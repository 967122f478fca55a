//! The parameters and bodies of the routes that inspect MQTT and act on it. The command line shares
//! them. The responses are those of [`mainstem_broker::mqtt_api`].

use serde::{Deserialize, Serialize};

/// The parameters of `/mqtt/clients` and `/mqtt/sessions`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SessionsQuery {
    pub(crate) prefix: Option<String>,
    pub(crate) user: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) online: Option<String>,
    pub(crate) limit: Option<String>,
    pub(crate) cursor: Option<String>,
}

/// The parameters of `/mqtt/subscriptions`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SubscriptionsQuery {
    pub(crate) client_id: Option<String>,
    pub(crate) topic: Option<String>,
    pub(crate) limit: Option<String>,
    pub(crate) cursor: Option<String>,
}

/// The parameters of `/mqtt/retained` and `/mqtt/delayed`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RetainedQuery {
    pub(crate) filter: Option<String>,
    pub(crate) limit: Option<String>,
    pub(crate) cursor: Option<String>,
}

/// The parameters of `/mqtt/retained/tree`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct TreeQuery {
    pub(crate) parent: Option<String>,
    pub(crate) limit: Option<String>,
    pub(crate) cursor: Option<String>,
}

/// Names a client or its session.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct OfClient {
    pub(crate) client_id: String,
}

/// The parameters of `/mqtt/presence`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct PresenceQuery {
    pub(crate) client: String,
}

/// Names a retained message.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct OfTopic {
    pub(crate) topic: String,
}

/// The body of `/mqtt/traces/start`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct StartTrace {
    pub(crate) client_id: String,
    pub(crate) seconds: Option<u32>,
}

/// The parameters of `/mqtt/traces/events`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct EventsQuery {
    pub(crate) id: String,
    pub(crate) cursor: Option<String>,
}

/// The body and the response of `/mqtt/traces/stop`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct OfTrace {
    pub(crate) id: String,
}
