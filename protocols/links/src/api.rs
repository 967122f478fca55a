//! What operators see of a link, as the admin API has it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::LinkSpec;

/// The state of a link.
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
    /// The reason for which the remote has rejected the first message.
    pub reason: String,
}

/// The status of a link at the node that runs the link. The figures are `None` if that node did not answer,
/// and a lag also if that node does not know it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Status {
    /// The link's state.
    pub state: State,
    /// The error that ended the link's last attempt.
    pub last_error: Option<String>,
    /// The record that `skip` would pass.
    pub blocked_record: Option<String>,
    /// The MQTT topic of a message that the two fields above name; see [`crate::Links::shown_to`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub named_topic: Option<String>,
    /// The unacknowledged records, and the unread records of the link's partitions.
    pub lag_records: Option<u64>,
    /// The age of the first unacknowledged record.
    pub lag_seconds: Option<u64>,
    /// The records that the remote has acknowledged since the link came to this node.
    pub sent: Option<u64>,
    /// The records that it has stored here in that time.
    pub received: Option<u64>,
    /// The number of skipped records, by reason.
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
    /// The link's name.
    pub name: String,
    /// `mqtt` or `kafka`.
    pub kind: String,
    /// The link's options.
    pub options: LinkSpec,
    /// The node that runs it.
    pub node: Option<i32>,
    /// Its state and figures.
    #[serde(flatten)]
    pub status: Status,
    /// Notes for the operator after a change.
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
