//! The mark of a message that a rewound link sends again.
//!
//! Such a message may be older than the present value of its topic, so it must not replace that
//! value. The link clears RETAIN, which suffices at any broker for retained messages. But here a
//! record without RETAIN can also become a last value or a Sparkplug certificate. So the link adds a
//! user property too, which is stored as a header, and travels on with the message over further links.

pub use mainstem_log::RESENT_HEADER;

use crate::{Message, MessageProperties, USER_PROPERTIES_MAX, sparkplug::HISTORICAL_HEADER};

/// The value of the mark. Readers look only at the name.
pub const RESENT_VALUE: &str = "true";

impl Message {
    /// Turns the message into one that replaces no retained or last value.
    pub fn mark_resent(&mut self) {
        self.retain = false;
        self.properties.mark_resent();
    }
}

impl MessageProperties {
    /// Adds the mark. The caller clears RETAIN.
    pub fn mark_resent(&mut self) {
        if self.is_resent() {
            return;
        }

        // The mark needs a place, and so does one further property of the link.
        self.user.truncate(USER_PROPERTIES_MAX - 2);
        self.user
            .push((RESENT_HEADER.to_owned(), RESENT_VALUE.to_owned()));
    }

    /// Whether a rewound link has sent the message again.
    pub fn is_resent(&self) -> bool {
        self.user.iter().any(|(name, _)| name == RESENT_HEADER)
    }

    /// Whether the message tells of the past, and so becomes no last value. See
    /// [`View::is_historical`](crate::View::is_historical).
    pub fn is_historical(&self) -> bool {
        self.user
            .iter()
            .any(|(name, _)| name == RESENT_HEADER || name == HISTORICAL_HEADER)
    }
}
