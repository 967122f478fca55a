//! The failure that ends a link's connection attempt. A failure is either transient, or blocks the
//! link until an operator acts.

use std::fmt::Display;

/// Like `format!`, for a reason that names no topic. Every operator sees such a reason, whereas a
/// `String` is shown only to those who may describe every topic.
macro_rules! plain {
    ($($arguments:tt)*) => {
        mainstem_admin_types::topic_text::TopicText::plain(format!($($arguments)*))
    };
}
use mainstem_admin_types::topic_text::TopicText;
pub(crate) use plain;

/// The longest reason, in bytes. A reason may quote the remote.
const REASON_BYTES_MAX: usize = 1000;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Failure {
    /// The text that the operator sees.
    pub(crate) reason: TopicText,
    /// Whether the failure lasts until an operator acts.
    pub(crate) is_blocked: bool,
    /// The record that `link skip` would pass.
    pub(crate) record: Option<String>,
    /// The local MQTT topic that `reason` and `record` name.
    pub(crate) topic: Option<String>,
    /// The remote Kafka topic to which the failure is confined.
    pub(crate) remote_topic: Option<String>,
}

impl Failure {
    /// A transient failure.
    pub(crate) fn retry(reason: impl Into<TopicText>) -> Self {
        let mut reason: TopicText = reason.into();
        reason.truncate(REASON_BYTES_MAX);
        Self {
            reason,
            is_blocked: false,
            record: None,
            topic: None,
            remote_topic: None,
        }
    }

    /// A rejection that an operator can fix.
    pub(crate) fn blocked(reason: impl Into<TopicText>) -> Self {
        Self {
            is_blocked: true,
            ..Self::retry(reason)
        }
    }

    /// Like [`Self::blocked`], for an error that may name any topic.
    pub(crate) fn blocked_by(error: impl Display) -> Self {
        Self::blocked(error.to_string())
    }

    /// Records that the failure names a message's local MQTT topic, which not every operator may
    /// see.
    pub(crate) fn naming(self, topic: &str) -> Self {
        Self {
            topic: Some(topic.to_owned()),
            ..self
        }
    }

    /// Records that the failure concerns only one topic of a Kafka remote.
    pub(crate) fn confined_to(self, remote_topic: &str) -> Self {
        Self {
            remote_topic: Some(remote_topic.to_owned()),
            ..self
        }
    }

    /// The rejection of one record.
    pub(crate) fn blocked_at(record: impl Display, reason: impl Into<TopicText>) -> Self {
        Self {
            record: Some(record.to_string()),
            ..Self::blocked(reason)
        }
    }
}
