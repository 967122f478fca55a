//! The extension of MQTT 5 between a link and a Mainstem remote. Both ends use this module, which
//! does no I/O.
//!
//! ```text
//! CONNECT   mainstem-link  = 1                             the client declares itself a link
//! CONNACK   mainstem-link  = 1                             the server announces this extension
//! CONNACK   mainstem-run   = NUMBER                        counts the starts of the server's cluster
//! CONNACK   mainstem-restore = ID [BOOKMARK]               the server's last restore from a backup
//! both      mainstem-clock = UPTIME STEADY WALL            the sender's clocks
//! PUBLISH   mainstem-age   = AGE SENT HELD DOUBT RESTARTS  the stamp, in either direction
//! ```
//!
//! All are user properties. A server announces itself only to a link, and messages are stamped only
//! after that. The stamp is a message's last user property, and the receiver takes it off, so a
//! publisher's property of the same name never counts. Both ends ignore the value of
//! `mainstem-link`, and further words of the other values.
//!
//! A [`Stamp`] has the message's age, so the two wall clocks need not agree. The receiver adds the
//! wait in the connection's buffers (`transit.rs`). Either end can ask for the other's clocks again
//! (`clock.rs`).
//!
//! Once the server has rejected a link's publish, it answers the later ones to that topic with 0x97,
//! until one has the DUP flag. So the link can send a topic's messages without waiting for each.

mod clock;
mod transit;

use std::{fmt, str, time::Duration};

use mainstem_broker::{Image, Message, MessageProperties, Session, USER_PROPERTIES_MAX};
use mainstem_env::Timeline;

pub use self::{
    clock::{ClockMessage, ClockReading},
    transit::TransitQueue,
};
use crate::{
    codec::{Properties, PropertyId, PropertyWriter},
    properties_up,
};

/// The user property with the seconds by which a copied message's timestamp may be wrong. It is
/// stored as a header, and travels on over further links.
pub const UNCERTAINTY_PROPERTY: &str = "mainstem-time-uncertainty";
/// The smallest uncertainty that a message is marked with.
pub const UNCERTAINTY_MS_MIN: i64 = 1000;

/// The user property of the declaration and of the announcement.
const HANDSHAKE: &[u8] = b"mainstem-link";
/// The user property with a [`ClockReading`].
const CLOCK: &[u8] = b"mainstem-clock";
/// The user property with the number of the server's run.
const RUN: &[u8] = b"mainstem-run";
/// The user property with a [`Restored`].
const RESTORE: &[u8] = b"mainstem-restore";
/// The user property of a stamp.
const STAMP: &[u8] = b"mainstem-age";

/// The time since a message arrived at the sender's cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LocalAge {
    /// Negative if the message's timestamp is in the future.
    pub ms: i64,
    /// The most by which `ms` may be wrong.
    pub uncertainty_ms: i64,
}

/// The times that the sender puts on a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stamp {
    /// The time since the message was first stored, at the sender or before a link copied it there.
    pub age_ms: i64,
    /// The sender's uptime.
    pub sent_ms: i64,
    pub local_age: LocalAge,
    /// The number of a server's restarts since the message was stored, in which the server's clock
    /// may have lost time. A link knows that time, includes it in the age, and sends 0.
    pub restarts: u64,
}

/// The times that the receiver has derived from a [`Stamp`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Origin {
    /// The time at which the message was first stored, on the receiver's wall clock.
    wall_ms: i64,
    /// The whole seconds for which the message has waited in transit.
    delay_s: u32,
    /// The most by which this hop may have misdated the message.
    uncertainty_s: u32,
}

/// What a server says about its last restore from a backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Restored {
    /// Distinguishes the restore from others. 0 if the server was never restored.
    pub id: u64,
    /// The bookmark of the link's last report that the server has.
    pub bookmark: Option<String>,
}

/// Adds a link's declaration to a CONNECT, or the server's announcement to a CONNACK.
pub fn add_handshake(block: &mut PropertyWriter, clock: ClockReading) {
    // The names and the values are valid strings.
    let _ = block.user(HANDSHAKE, b"1");
    let _ = block.user(CLOCK, clock.to_string().as_bytes());
}

/// Adds the number of the server's run to a CONNACK. Each start of the whole cluster raises the
/// incarnation of every broker, so the highest one serves as that number.
pub(crate) fn add_run(block: &mut PropertyWriter, image: &Image) {
    let run = image
        .brokers
        .values()
        .filter(|broker| !broker.fenced)
        .map(|broker| broker.incarnation.0)
        .max()
        .unwrap_or(0);
    // The name and the value are valid strings.
    let _ = block.user(RUN, run.to_string().as_bytes());
}

/// Returns the number of the run of a CONNACK's sender.
pub fn run_of_handshake(block: &Properties) -> Option<u64> {
    let (_, value) = block.user_properties().find(|(name, _)| *name == RUN)?;
    str::from_utf8(value).ok()?.parse().ok()
}

/// Whether a CONNECT has a link's declaration, or a CONNACK the server's announcement.
pub fn has_handshake(block: &Properties) -> bool {
    block.user_properties().any(|(name, _)| name == HANDSHAKE)
}

/// Returns the clocks of the sender of a CONNECT or CONNACK.
pub fn clock_of_handshake(block: &Properties) -> Option<ClockReading> {
    let (_, value) = block.user_properties().find(|(name, _)| *name == CLOCK)?;
    ClockReading::parse(str::from_utf8(value).ok()?)
}

/// Returns a message's properties with `stamp` behind them. A message that has the most user
/// properties already gets no stamp, and loses the properties that could be taken for one.
pub fn stamped(properties: &Properties, stamp: Stamp) -> Properties {
    // The codec has validated every name and value, so no write fails.
    if properties.user_properties().count() < USER_PROPERTIES_MAX {
        let mut block = PropertyWriter::after(properties);
        let _ = block.user(STAMP, stamp.to_string().as_bytes());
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

/// As [`properties_up`], and takes off the stamp in `block` if `origin` was derived from one. The
/// message's wait in transit counts towards its expiry.
pub fn unstamped(block: &Properties, origin: Option<Origin>) -> MessageProperties {
    let mut properties = properties_up(block);
    let Some(origin) = origin else {
        return properties;
    };

    properties.user.pop();
    properties.origin_ms = Some(origin.wall_ms);
    if let Some(expiry_s) = &mut properties.expiry_s {
        *expiry_s = expiry_s.saturating_sub(origin.delay_s);
    }
    if origin.uncertainty_s > 0 {
        add_uncertainty(&mut properties.user, origin.uncertainty_s);
    }
    properties
}

/// Adds `seconds` to the uncertainty of the earlier hops. A new property takes the stamp's place.
fn add_uncertainty(user: &mut Vec<(String, String)>, seconds: u32) {
    match user
        .iter_mut()
        .find(|(name, _)| name == UNCERTAINTY_PROPERTY)
    {
        Some((_, value)) => {
            let earlier_s = value.parse().unwrap_or(0);
            *value = seconds.saturating_add(earlier_s).to_string();
        }
        None => user.push((UNCERTAINTY_PROPERTY.to_owned(), seconds.to_string())),
    }
}

fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

// === impl Restored ===

impl Restored {
    pub(crate) fn of(image: &Image, session: &Session) -> Self {
        match image.restore {
            Some(restore) => Self {
                id: restore.run.as_u64_pair().1.max(1),
                bookmark: session.site_bookmark(),
            },
            None => Self {
                id: 0,
                bookmark: None,
            },
        }
    }

    pub(crate) fn add_to(&self, block: &mut PropertyWriter) {
        let bookmark = self.bookmark.as_deref().unwrap_or_default();
        let value = format!("{} {bookmark}", self.id);
        // Only a bookmark that no link has written can be an invalid string.
        let _ = block.user(RESTORE, value.trim_end().as_bytes());
    }

    pub fn of_handshake(block: &Properties) -> Option<Self> {
        let (_, value) = block.user_properties().find(|(name, _)| *name == RESTORE)?;
        let mut words = str::from_utf8(value).ok()?.split(' ');
        Some(Self {
            id: words.next()?.parse().ok()?,
            bookmark: words.next().map(str::to_owned),
        })
    }
}

// === impl LocalAge ===

impl LocalAge {
    /// The age by the cluster's own clock, which knows its steps, but not the time that it has lost.
    fn by_clock(message: &Message, time: &Timeline) -> Self {
        // Unlike `Timeline::age_ms`, this also places a timestamp from before a step back.
        let arrived_ms = time.due_ms(message.timestamp_ms, message.timestamp_ms);
        Self {
            ms: time.now_ms().saturating_sub(arrived_ms),
            uncertainty_ms: 0,
        }
    }

    /// The most by which [`Self::by_clock`] may be wrong for a message from before a restart, because
    /// of the steps since.
    fn doubt_about_steps_ms(self, message: &Message, time: &Timeline, uptime: Duration) -> i64 {
        // A step forward may have made up for a downtime, which the age then lacks.
        let by_wall_ms = time.now_ms().saturating_sub(message.timestamp_ms);
        let forward_ms = by_wall_ms.saturating_sub(self.ms).max(0);
        if self.ms >= millis(uptime) {
            return forward_ms;
        }

        // The message seems to be of this run, so a step back has repeated its timestamp.
        time.steps()
            .as_slice()
            .iter()
            .filter(|step| step.to_ms <= message.timestamp_ms)
            .map(|step| step.from_ms.saturating_sub(step.to_ms))
            .fold(forward_ms, i64::max)
    }
}

// === impl Stamp ===

impl Stamp {
    /// Returns the stamp for a message that is sent now.
    pub fn new(message: &Message, local_age: LocalAge, uptime: Duration) -> Self {
        let time = Timeline::at(message.timestamp_ms.saturating_add(local_age.ms));
        Self {
            age_ms: message.origin_age_ms(&time),
            sent_ms: millis(uptime),
            local_age,
            restarts: 0,
        }
    }

    /// Returns the stamp for a message that a server sends now. A server has only its own clock.
    pub fn by_clock(message: &Message, restarts: u64, time: &Timeline, uptime: Duration) -> Self {
        let mut local_age = LocalAge::by_clock(message, time);
        if restarts > 0 {
            local_age.uncertainty_ms = local_age.doubt_about_steps_ms(message, time, uptime);
        }

        Self {
            restarts,
            ..Self::new(message, local_age, uptime)
        }
    }

    /// Reads the stamp of a PUBLISH. Returns `None` unless the last user property is a valid stamp.
    pub fn read(block: &Properties) -> Option<Self> {
        let (name, value) = block.user_properties().last()?;
        if name != STAMP {
            return None;
        }

        let mut words = str::from_utf8(value).ok()?.split(' ');
        let age_ms: u64 = words.next()?.parse().ok()?;
        let sent_ms = words.next()?.parse().ok()?;

        let mut optional = || words.next().and_then(|word| word.parse::<i64>().ok());
        let local_age = LocalAge {
            ms: optional().unwrap_or(0),
            uncertainty_ms: optional().unwrap_or(0).max(0),
        };
        Some(Self {
            age_ms: i64::try_from(age_ms).unwrap_or(i64::MAX),
            sent_ms,
            local_age,
            restarts: words.next().and_then(|word| word.parse().ok()).unwrap_or(0),
        })
    }

    /// The sender's uptime when the message arrived there; negative if that was before its start.
    pub fn stored_ms(&self) -> i64 {
        self.sent_ms.saturating_sub(self.local_age.ms)
    }
}

impl fmt::Display for Stamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let LocalAge { ms, uncertainty_ms } = self.local_age;
        write!(
            f,
            "{} {} {ms} {uncertainty_ms} {}",
            self.age_ms, self.sent_ms, self.restarts
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ORIGIN: Origin = Origin {
        wall_ms: 5,
        delay_s: 0,
        uncertainty_s: 0,
    };
    const SENT: Stamp = Stamp {
        age_ms: 1,
        sent_ms: 2,
        local_age: LocalAge {
            ms: -3,
            uncertainty_ms: 4,
        },
        restarts: 1,
    };

    fn block(user: &[(&[u8], &str)]) -> Properties {
        let mut block = PropertyWriter::new();
        for (name, value) in user {
            block.user(name, value.as_bytes()).unwrap();
        }
        block.finish()
    }

    #[test]
    fn a_malformed_stamp_is_none_and_further_words_are_ignored() {
        for stamp in ["", "5", "-5 1", "x 1", "5 x"] {
            assert_eq!(Stamp::read(&block(&[(STAMP, stamp)])), None);
        }
        let longer = block(&[(STAMP, "1 2 -3 4 1 later")]);
        assert_eq!(Stamp::read(&longer), Some(SENT));
    }

    #[test]
    fn a_publishers_property_is_never_taken_for_the_stamp() {
        let forged = (STAMP, "999 0");
        let sent = stamped(&block(&[forged]), SENT);
        assert_eq!(Stamp::read(&sent), Some(SENT));

        let received = unstamped(&sent, Some(ORIGIN));
        assert_eq!(received.origin_ms, Some(5));
        assert_eq!(received.user, properties_up(&block(&[forged])).user);

        let full = block(&vec![forged; USER_PROPERTIES_MAX]);
        assert_eq!(Stamp::read(&stamped(&full, SENT)), None);
    }

    #[test]
    fn a_message_expires_in_transit_and_the_uncertainties_of_its_hops_add_up() {
        let mut sent = PropertyWriter::after(&block(&[(UNCERTAINTY_PROPERTY.as_bytes(), "7")]));
        sent.u32(PropertyId::MessageExpiryInterval, 60);
        let origin = Origin {
            delay_s: 40,
            uncertainty_s: 3,
            ..ORIGIN
        };

        let received = unstamped(&stamped(&sent.finish(), SENT), Some(origin));
        assert_eq!(received.expiry_s, Some(20));
        assert_eq!(received.user, [(UNCERTAINTY_PROPERTY.into(), "10".into())]);
    }
}
