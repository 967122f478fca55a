//! The requests that change a link, and the types in which the admin API reports one.

use std::collections::BTreeMap;

use mainstem_metadata::links::LinkSpec;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::topic_text::TopicText;

/// The state of a link.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// The link is logged in at the remote.
    Connected,
    /// The link is trying to connect.
    #[default]
    Connecting,
    /// An operator has paused the link.
    Paused,
    /// The link keeps retrying after an error that an operator has to fix.
    Blocked,
    /// The link is logged in and has records, but the link's position has not moved for a minute.
    Stalled,
}

/// The messages of one topic that a link has set aside.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SetAsideTopic {
    /// The local MQTT topic. For a Kafka link: the topic, and a slash and the key if the records have one.
    pub topic: String,
    /// The number of messages.
    pub messages: u64,
    /// The reason for which the destination has rejected the first message.
    pub reason: String,
}

/// The status of a link, as reported by the node that runs the link. The figures are `None` if that
/// node did not answer. A lag is also `None` if the node does not know the lag.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Status {
    pub state: State,
    /// The error that ended the link's last attempt.
    pub last_error: Option<String>,
    /// The record that `skip` would pass.
    pub blocked_record: Option<String>,
    /// The MQTT topic of a message that the two fields above name; see `Links::shown_to`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub named_topic: Option<String>,
    /// `last_error` with its Kafka topic names. Only other nodes get this list.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub marked_texts: Vec<TopicText>,
    /// The unacknowledged records, and the unread records of the link's partitions.
    pub lag_records: Option<u64>,
    /// The age of the first unacknowledged record.
    pub lag_seconds: Option<u64>,
    /// The records that the remote has acknowledged since the link came to this node.
    pub sent: Option<u64>,
    /// The records that the link has stored here since the link came to this node.
    pub received: Option<u64>,
    /// The number of skipped records, by reason.
    pub skipped: BTreeMap<String, u64>,
    /// The host and port at which the link is logged in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// The time for which the link has had records without progress. `None` below a minute.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stalled_seconds: Option<u64>,
    /// The time for which an MQTT remote keeps the messages of `--in` during an outage, if the
    /// remote has named a limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session_expiry_seconds: Option<u32>,
    /// The logins at which an MQTT remote had lost the link's session, if there were any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_sessions: Option<u64>,
    /// The number of messages that are set aside, if there are any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub set_aside: Option<u64>,
    /// The first 100 topics of the set-aside messages.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub set_aside_topics: Vec<SetAsideTopic>,
}

/// A link's definition and status.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LinkInfo {
    pub name: String,
    /// `mqtt` or `kafka`.
    pub kind: String,
    pub options: LinkSpec,
    /// The id of the node that runs the link. `None` if no node can run the link now.
    pub node: Option<i32>,
    #[serde(flatten)]
    pub status: Status,
    /// Notes for the operator after a change.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

/// The numbers of the records that a rewind concerns.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct ResendCounts {
    /// The records that the link sends again.
    pub records: u64,
    /// The oldest timestamp of these records, in milliseconds since the Unix epoch.
    pub oldest_ms: Option<i64>,
    /// The records that the link will skip instead, by reason.
    pub skipped: BTreeMap<String, u64>,
    /// The records of the link's partitions that the count has not reached in its time.
    pub uncounted: u64,
}

/// The result of a rewind, or of its preview.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Rewound {
    pub name: String,
    /// True if nothing was changed.
    pub dry_run: bool,
    #[serde(flatten)]
    pub counts: ResendCounts,
    /// Warnings for the operator.
    pub notes: Vec<String>,
}

/// The body of `/links/add`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AddLink {
    pub name: String,
    pub options: LinkSpec,
    #[serde(default)]
    pub paused: bool,
    /// Whether to test the connection first. True by default.
    pub check: Option<bool>,
}

/// The body of `/links/alter`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AlterLink {
    pub name: String,
    /// The options that change. Null restores the default.
    pub options: Map<String, Value>,
    pub check: Option<bool>,
}

/// The body of `/links/skip`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SkipLink {
    pub name: String,
    /// The topic whose first set-aside message is deleted. `None` passes the blocked record.
    pub topic: Option<String>,
    /// True to delete all set-aside messages of `topic`.
    #[serde(default)]
    pub all: bool,
}

/// The body of `/links/retry`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RetryLink {
    pub name: String,
    /// The topic whose set-aside messages are sent. `None` stands for all topics.
    pub topic: Option<String>,
}

/// The body of `/links/rewind`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RewindLink {
    pub name: String,
    /// The time from which the records are sent again, in milliseconds since the Unix epoch.
    pub to_ms: i64,
    #[serde(default)]
    pub dry_run: bool,
}

/// The body or query of the other routes of one link.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LinkName {
    pub name: String,
}

impl State {
    /// Returns the state's name as in JSON.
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
