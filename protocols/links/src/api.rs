//! What operators see of a link, as the admin API has it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::LinkSpec;

/// What a link is doing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// It is logged in at the remote.
    Connected,
    /// It is trying to connect.
    #[default]
    Connecting,
    /// An operator has paused it.
    Paused,
    /// It retries something that an operator has to fix.
    Blocked,
    /// It is logged in and has records, but its position has stood still for a minute.
    Stalled,
}

/// The messages of one topic that a link has set aside.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SetAsideTopic {
    /// The local MQTT topic. For a Kafka link: the topic, and a slash and the key if the records have one.
    pub topic: String,
    /// The number of messages.
    pub messages: u64,
    /// Why the remote has rejected the first of them.
    pub reason: String,
}

/// What the node that runs a link knows of it. The figures are `None` if that node did not answer,
/// and a lag also if that node does not know it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Status {
    /// What it is doing.
    pub state: State,
    /// Why its last attempt ended.
    pub last_error: Option<String>,
    /// The record that `skip` would pass.
    pub blocked_record: Option<String>,
    /// The MQTT topic of a message that the two fields above name; see [`crate::Links::shown_to`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub named_topic: Option<String>,
    /// The unacknowledged records, and those of its partitions that it has not read yet.
    pub lag_records: Option<u64>,
    /// The age of the first unacknowledged record.
    pub lag_seconds: Option<u64>,
    /// The records that the remote has acknowledged since the link came to this node.
    pub sent: Option<u64>,
    /// The records that it has stored here in that time.
    pub received: Option<u64>,
    /// Those that it has skipped, by reason.
    pub skipped: BTreeMap<String, u64>,
    /// The host and port at which the link is logged in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// For how long the link has had records without getting on, from a minute on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stalled_seconds: Option<u64>,
    /// The number of messages that are set aside, if there are any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub set_aside: Option<u64>,
    /// The first 100 topics of those messages.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub set_aside_topics: Vec<SetAsideTopic>,
}

/// A link.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LinkInfo {
    /// Its name.
    pub name: String,
    /// `mqtt` or `kafka`.
    pub kind: String,
    /// Its options.
    pub options: LinkSpec,
    /// The node that runs it.
    pub node: Option<i32>,
    /// Its state and figures.
    #[serde(flatten)]
    pub status: Status,
    /// What the operator should know after a change.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

impl State {
    /// As in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::Connected => "connected",
            Self::Connecting => "connecting",
            Self::Paused => "paused",
            Self::Blocked => "blocked",
            Self::Stalled => "stalled",
        }
    }
}
