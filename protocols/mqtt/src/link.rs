//! The extension of MQTT 5 between a link and a Mainstem remote. Both ends use this module, which
//! does no I/O.
//!
//! ```text
//! CONNECT   mainstem-link = 1                the client declares itself a link
//! CONNACK   mainstem-link = 1                the server announces that it has this extension
//! PUBLISH   mainstem-age  = AGE SENT TRIP    the stamp, in either direction
//! ```
//!
//! All three are user properties. A server announces itself only to a link, and messages are
//! stamped only after that. The stamp is a message's last user property, and the receiver takes it
//! off, so a publisher's property of the same name never counts. Both ends ignore the value of
//! `mainstem-link`, and further words of a stamp.
//!
//! `AGE` is the milliseconds since the message was first stored, so the two wall clocks need not
//! agree. `SENT` is the sender's uptime in milliseconds. It shows the receiver how long a message
//! has waited in the connection's buffers, which `AGE` cannot include: a message is late by as much
//! as it took longer than the fastest one. CONNECT and CONNACK have a stamp too, so that the first
//! message has a predecessor.
//!
//! `TRIP` is the milliseconds that the link's pings take, and is 0 or absent in the server's stamps. It
//! tells a standing queue from a pause of the sender's clock, which both make every message seem late.
//!
//! Once the server has rejected a link's publish, it answers the later ones to that topic with 0x97,
//! until one has the DUP flag. So the link can send a topic's messages without waiting for each.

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
/// The delay in transit from which a message is late, and the round trip from which a queue stands.
const LATE_MS: i64 = 1000;
/// If all messages have been late for this long although no queue stands, the fastest crossing is
/// forgotten. A sender whose virtual machine was paused would otherwise seem late for hours.
const LATE_RUN_MS_MAX: i64 = 30_000;

/// The times that the receiver has derived from a stamp.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stamp {
    /// The time at which the message was first stored, on the receiver's wall clock.
    origin_ms: i64,
    /// The whole seconds for which the message has waited in transit.
    delay_s: u32,
}

/// Reads the stamps of one connection.
#[derive(Debug, Default)]
pub struct StampReader {
    /// The message that has crossed the connection fastest. `None` before the first stamp.
    fastest: Option<Crossing>,
    /// The receipt of the first of the messages in a row, up to the last one, that were late although
    /// no queue stood.
    late_since_ms: Option<i64>,
    /// The round trip, if this end measures it.
    round_trip: Duration,
}

#[derive(Debug, Clone, Copy)]
struct Crossing {
    /// The receiver's uptime from which the clocks' drift is allowed for.
    received_ms: i64,
    /// The time of receipt minus `SENT`: the difference of the clocks, plus the time in transit.
    offset_ms: i64,
}

/// Adds a link's declaration to a CONNECT, or the server's announcement to a CONNACK. No user
/// property may follow.
pub fn add_handshake(block: &mut PropertyWriter, uptime: Duration) {
    // The names and the values are valid strings.
    let _ = block.user(HANDSHAKE, b"1");
    let _ = block.user(STAMP, format!("0 {}", uptime.as_millis()).as_bytes());
}

/// Whether a CONNECT has a link's declaration, or a CONNACK the server's announcement.
pub fn has_handshake(block: &Properties) -> bool {
    block.user_properties().any(|(name, _)| name == HANDSHAKE)
}

/// Returns the value of the stamp for a message that is sent now.
pub fn stamp_of(
    message: &Message,
    uptime: Duration,
    round_trip: Duration,
    time: &Timeline,
) -> String {
    let age_ms = message.origin_age_ms(time);
    format!("{age_ms} {} {}", uptime.as_millis(), round_trip.as_millis())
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
/// The message's wait in transit counts towards its expiry.
pub fn unstamped(block: &Properties, stamp: Option<Stamp>) -> MessageProperties {
    let mut properties = properties_up(block);
    if let Some(stamp) = stamp {
        properties.user.pop();
        properties.origin_ms = Some(stamp.origin_ms);
        if let Some(expiry_s) = &mut properties.expiry_s {
            *expiry_s = expiry_s.saturating_sub(stamp.delay_s);
        }
    }
    properties
}

// === impl StampReader ===

impl StampReader {
    /// Returns the reader for a connection whose CONNECT or CONNACK has just arrived with `block`.
    /// Returns `None` if the peer has not declared or announced the extension.
    pub fn after_handshake(block: &Properties, uptime: Duration) -> Option<Self> {
        if !has_handshake(block) {
            return None;
        }

        let mut reader = Self::default();
        reader.read(block, uptime, 0);
        Some(reader)
    }

    /// Notes the time that the pings of this end take.
    pub fn note_round_trip(&mut self, round_trip: Duration) {
        self.round_trip = round_trip;
    }

    /// Reads the stamp of a PUBLISH that has just arrived. Returns `None` unless the last user
    /// property is a valid stamp.
    pub fn read(&mut self, block: &Properties, uptime: Duration, wall_ms: i64) -> Option<Stamp> {
        let (name, value) = block.user_properties().last()?;
        if name != STAMP {
            return None;
        }

        let mut words = str::from_utf8(value).ok()?.split(' ');
        let age_ms: u64 = words.next()?.parse().ok()?;
        let sent_ms: i64 = words.next()?.parse().ok()?;
        let trip_ms = words.next().and_then(|word| word.parse().ok());
        let round_trip = Duration::from_millis(trip_ms.unwrap_or(0)).max(self.round_trip);
        let has_queue = round_trip >= Duration::from_millis(LATE_MS.unsigned_abs());

        let received_ms = i64::try_from(uptime.as_millis()).ok()?;
        let delay_ms = self.delay_ms(sent_ms, received_ms, has_queue);
        Some(Stamp {
            origin_ms: wall_ms
                .saturating_sub_unsigned(age_ms)
                .saturating_sub(delay_ms),
            delay_s: u32::try_from(delay_ms / 1000).unwrap_or(u32::MAX),
        })
    }

    /// Returns how much longer a message has been in transit than the fastest one.
    fn delay_ms(&mut self, sent_ms: i64, received_ms: i64, has_queue: bool) -> i64 {
        let offset_ms = received_ms.saturating_sub(sent_ms);
        let late_since_ms = self.late_since_ms.take().unwrap_or(received_ms);

        if let Some(fastest) = &mut self.fastest
            && received_ms - late_since_ms < LATE_RUN_MS_MAX
        {
            let drift_ms = (received_ms - fastest.received_ms) / DRIFT_PARTS;
            let delay_ms = offset_ms.saturating_sub(fastest.offset_ms.saturating_add(drift_ms));
            if delay_ms >= LATE_MS && !has_queue {
                self.late_since_ms = Some(late_since_ms);
            } else if delay_ms >= LATE_MS {
                // A queue can stand for hours, and the allowance for drift would then hide it.
                fastest.received_ms = received_ms;
            }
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
    fn the_first_message_is_compared_with_the_handshake_and_expires_in_transit() {
        let mut handshake = PropertyWriter::new();
        add_handshake(&mut handshake, Duration::from_secs(5));
        let mut reader = StampReader::after_handshake(&handshake.finish(), Duration::ZERO).unwrap();

        let mut publish = PropertyWriter::new();
        publish.u32(PropertyId::MessageExpiryInterval, 60);
        let publish = stamped(&publish.finish(), "0 6000");
        let stamp = reader.read(&publish, Duration::from_millis(41_500), WALL_MS);

        let received = unstamped(&publish, stamp);
        assert_eq!(received.origin_ms, Some(WALL_MS - 40_459));
        assert_eq!(received.expiry_s, Some(20));
    }

    #[test]
    fn a_pause_of_the_sender_is_forgotten() {
        let mut reader = StampReader::default();
        assert_eq!(age_ms(&mut reader, "0 0", 0), Some(0));
        // The sender's clock has stood still for 20 s.
        assert_eq!(age_ms(&mut reader, "0 1000", 21_000), Some(19_979));
        assert_eq!(age_ms(&mut reader, "0 31000", 51_000), Some(0));
        assert_eq!(age_ms(&mut reader, "0 32000", 52_000), Some(0));
    }

    #[test]
    fn a_queue_counts_for_as_long_as_the_round_trips_show_it() {
        let mut reader = StampReader::default();
        assert_eq!(age_ms(&mut reader, "0 0", 0), Some(0));
        for sent_ms in (0..3_600_000).step_by(10_000) {
            let age_ms = age_ms(&mut reader, &format!("0 {sent_ms} 5100"), sent_ms + 5000);
            assert!(matches!(age_ms, Some(4990..=5000)), "{age_ms:?}");
        }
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
