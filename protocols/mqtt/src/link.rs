//! The extension of MQTT 5 between a link and a Mainstem remote. Both ends use this module, which
//! does no I/O.
//!
//! ```text
//! CONNECT   mainstem-link = 1           the client declares itself a link
//! CONNACK   mainstem-link = 1           the server announces that it has this extension
//! PUBLISH   mainstem-age  = AGE SENT    the stamp, in either direction
//! ```
//!
//! All three are user properties. A server announces itself only to a link, and messages are
//! stamped only after that. The stamp is a message's last user property, and the receiver takes it
//! off, so a publisher's property of the same name never counts. Both ends ignore the value of
//! `mainstem-link`, and further words of a stamp.
//!
//! `AGE` is the milliseconds since the message was first stored, so the two wall clocks need not
//! agree. `SENT` is the sender's monotonic clock in milliseconds. It shows the receiver how long a
//! message has waited in the connection's buffers, which `AGE` cannot include.

use std::{str, time::Duration};

use mainstem_broker::{Message, MessageProperties, USER_PROPERTIES_MAX};
use mainstem_env::Timeline;

use crate::{
    codec::{Properties, PropertyId, PropertyWriter},
    properties_up,
};

/// The user property of the declaration and of the announcement.
const HANDSHAKE: &[u8] = b"mainstem-link";
/// The user property of a stamp.
const STAMP: &[u8] = b"mainstem-age";

/// Two monotonic clocks are taken to drift apart by at most one part in this many.
const DRIFT_PARTS: i64 = 1000;

/// What the receiver has learned from a stamp.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stamp {
    /// The time at which the message was first stored, on the receiver's wall clock.
    origin_ms: i64,
}

/// Reads the stamps of one connection.
#[derive(Debug, Default)]
pub struct StampReader {
    /// The message that has crossed the connection fastest. `None` before the first stamp.
    fastest: Option<Crossing>,
}

#[derive(Debug, Clone, Copy)]
struct Crossing {
    /// The time of receipt, on the receiver's monotonic clock.
    received_ms: i64,
    /// The time of receipt minus `SENT`: the difference of the clocks, plus the time in transit.
    offset_ms: i64,
}

/// Adds a link's declaration to a CONNECT, or the server's announcement to a CONNACK.
pub fn add_handshake(block: &mut PropertyWriter) {
    // The name and the value are valid strings.
    let _ = block.user(HANDSHAKE, b"1");
}

/// Whether a CONNECT has a link's declaration, or a CONNACK the server's announcement.
pub fn has_handshake(block: &Properties) -> bool {
    block.user_properties().any(|(name, _)| name == HANDSHAKE)
}

/// Returns the value of the stamp for a message that is sent at the monotonic time `now`.
pub fn stamp_of(message: &Message, now: Duration, time: &Timeline) -> String {
    format!("{} {}", message.origin_age_ms(time), now.as_millis())
}

/// Returns a message's properties with `stamp` behind them. A message that has the most user
/// properties already gets no stamp, and loses the properties that could be taken for one.
pub fn stamped(properties: &Properties, stamp: &str) -> Properties {
    // The codec has validated every name and value, so no write fails.
    if properties.user_properties().count() < USER_PROPERTIES_MAX {
        let mut block = PropertyWriter::after(properties);
        let _ = block.user(STAMP, stamp.as_bytes());
        return block.finish();
    }

    let mut block = PropertyWriter::after(&properties.without(PropertyId::UserProperty.bit()));
    for (name, value) in properties.user_properties() {
        if name != STAMP {
            let _ = block.user(name, value);
        }
    }
    block.finish()
}

/// As [`properties_up`], and takes off the stamp if [`StampReader::read`] has found one in `block`.
pub fn unstamped(block: &Properties, stamp: Option<Stamp>) -> MessageProperties {
    let mut properties = properties_up(block);
    if let Some(stamp) = stamp {
        properties.user.pop();
        properties.origin_ms = Some(stamp.origin_ms);
    }
    properties
}

// === impl StampReader ===

impl StampReader {
    /// Reads the stamp of a PUBLISH that is received at the monotonic time `now` and the wall time
    /// `wall_ms`. Returns `None` unless the last user property is a valid stamp.
    pub fn read(&mut self, block: &Properties, now: Duration, wall_ms: i64) -> Option<Stamp> {
        let (name, value) = block.user_properties().last()?;
        if name != STAMP {
            return None;
        }

        let mut words = str::from_utf8(value).ok()?.split(' ');
        let age_ms: u64 = words.next()?.parse().ok()?;
        let sent_ms: i64 = words.next()?.parse().ok()?;

        let received_ms = i64::try_from(now.as_millis()).ok()?;
        let origin_ms = wall_ms
            .saturating_sub_unsigned(age_ms)
            .saturating_sub(self.delay_ms(sent_ms, received_ms));
        Some(Stamp { origin_ms })
    }

    /// Returns how much longer a message has been in transit than the fastest one.
    fn delay_ms(&mut self, sent_ms: i64, received_ms: i64) -> i64 {
        let offset_ms = received_ms.saturating_sub(sent_ms);
        if let Some(fastest) = self.fastest {
            let drift_ms = (received_ms - fastest.received_ms) / DRIFT_PARTS;
            let delay_ms = offset_ms.saturating_sub(fastest.offset_ms.saturating_add(drift_ms));
            if delay_ms > 0 {
                return delay_ms;
            }
        }

        self.fastest = Some(Crossing {
            received_ms,
            offset_ms,
        });
        0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WALL_MS: i64 = 1_800_000_000_000;

    fn block(user: &[(&[u8], &str)]) -> Properties {
        let mut block = PropertyWriter::new();
        for (name, value) in user {
            block.user(name, value.as_bytes()).unwrap();
        }
        block.finish()
    }

    /// Returns the age that the receiver gives a message.
    fn age_ms(reader: &mut StampReader, stamp: &str, now_ms: u64) -> Option<i64> {
        let now = Duration::from_millis(now_ms);
        let stamp = reader.read(&block(&[(STAMP, stamp)]), now, WALL_MS)?;
        Some(WALL_MS - stamp.origin_ms)
    }

    #[test]
    fn a_wait_in_transit_adds_to_the_age_and_drift_does_not() {
        let mut reader = StampReader::default();
        assert_eq!(age_ms(&mut reader, "70 5000", 100), Some(70));
        assert_eq!(age_ms(&mut reader, "70 5100", 20_200), Some(20_050));
        assert_eq!(age_ms(&mut reader, "70 25200", 20_300), Some(70));
        // After a day, the sender's clock has lost nine seconds.
        assert_eq!(age_ms(&mut reader, "70 86416200", 86_420_300), Some(70));
    }

    #[test]
    fn a_malformed_stamp_is_none() {
        for stamp in ["", "5", "-5 1", "x 1", "5 x"] {
            assert_eq!(age_ms(&mut StampReader::default(), stamp, 0), None);
        }
    }

    #[test]
    fn a_publishers_property_is_never_taken_for_the_stamp() {
        let forged = (STAMP, "999 0");
        let receive = |sent: &Properties| {
            let stamp = StampReader::default().read(sent, Duration::ZERO, WALL_MS);
            unstamped(sent, stamp)
        };

        let received = receive(&stamped(&block(&[forged]), "5 0 later"));
        assert_eq!(received.origin_ms, Some(WALL_MS - 5));
        assert_eq!(received.user, properties_up(&block(&[forged])).user);

        let full = block(&vec![forged; USER_PROPERTIES_MAX]);
        assert_eq!(receive(&stamped(&full, "5 0")).origin_ms, None);
    }
}
