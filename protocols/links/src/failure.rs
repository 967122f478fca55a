//! Why an attempt of a link has ended.

use std::fmt::Display;

/// The longest reason, in bytes. It may quote the remote.
const REASON_BYTES_MAX: usize = 1000;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Failure {
    /// For the operator.
    pub(crate) reason: String,
    /// Whether it lasts until an operator acts.
    pub(crate) is_blocked: bool,
    /// The record that `link skip` would pass.
    pub(crate) record: Option<String>,
    /// The local MQTT topic that `reason` and `record` name.
    pub(crate) topic: Option<String>,
}

impl Failure {
    /// A failure that may pass by itself.
    pub(crate) fn retry(reason: impl Display) -> Self {
        let mut reason = reason.to_string();
        reason.truncate(reason.floor_char_boundary(REASON_BYTES_MAX));
        Self {
            reason,
            is_blocked: false,
            record: None,
            topic: None,
        }
    }

    /// A rejection that an operator can fix.
    pub(crate) fn blocked(reason: impl Display) -> Self {
        Self {
            is_blocked: true,
            ..Self::retry(reason)
        }
    }

    /// Notes that it names the local MQTT topic of a message, which not every operator may see.
    pub(crate) fn naming(self, topic: &str) -> Self {
        Self {
            topic: Some(topic.to_owned()),
            ..self
        }
    }

    /// The rejection of one record.
    pub(crate) fn blocked_at(record: impl Display, reason: impl Display) -> Self {
        Self {
            record: Some(record.to_string()),
            ..Self::blocked(reason)
        }
    }
}
