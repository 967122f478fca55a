//! The ways in which a link's position can be found to skip records. A link with such a position
//! stores no further checkpoint, and starts again from the stored one.
//!
//! No check compares a position with the log or with the remote, so a stored position always
//! passes. Inbound MQTT has no check, because its position is in the remote's session.

use std::fmt;

use crate::outbox::Source;

#[derive(Debug)]
pub(crate) enum Violation {
    /// An outbound position has passed this unacknowledged record (I-LINK-1).
    Passed(Source),
    /// The outbox does not hold as many unacknowledged records as it has counted (I-LINK-1).
    Miscounted { expected: u64, found: u64 },
    /// An inbound position has passed this many records that are not durable here (I-LINK-3).
    NotDurable(u64),
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Passed(record) => write!(f, "the position passes unacknowledged {record}"),
            Self::Miscounted { expected, found } => {
                write!(
                    f,
                    "found {found} unacknowledged records, expected {expected}"
                )
            }
            Self::NotDurable(count) => write!(f, "{count} inbound records are not durable"),
        }
    }
}
