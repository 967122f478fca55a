//! Finds the gaps in an edge node's sequence numbers.
//!
//! A birth has QoS 0, so it may never reach the log, and later data would then be decoded with outdated
//! aliases. The edge node numbers its own messages and those of its devices with one counter, which
//! wraps after 255. Any missing number may have been a birth of any of them, so a gap ends all their births.
//!
//! A resent message is out of turn too, but is no gap. A recent one is known by its checksum. An older
//! one looks like the data after a lost birth and a step back of the clock, so it is *doubtful*: it
//! gets no names, and the next message with a later timestamp shows whether there was a gap.
//!
//! Commands, an edge node's death and payloads without `seq` do not count, and an edge node's birth
//! begins the numbers anew. A checkpoint has only the last checksum. So the next leader takes
//! earlier duplicates for doubtful, and a resent birth of a device for a gap.

use mainstem_payload::wire::Wire;

use crate::{
    Error, Kind, Topic,
    birth::put_number,
    message::{self, Payload, fields},
};

/// The parts of a message that place it among the messages of its edge node.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Stamp {
    seq: u8,
    sent_ms: Option<u64>,
    checksum: u32,
}

/// What a message's number says about the births before the message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The message gives no sign of a lost birth.
    Unbroken,
    /// The message must get no names, but later messages may.
    Doubtful,
    /// The earlier births of the edge node and of its devices have ended.
    Gap,
}

/// Follows the numbers of one edge node. It must get all messages of that node and its devices, in order.
#[derive(Debug, Clone)]
pub struct Numbering {
    /// The last message that was neither a duplicate nor doubtful. `None` if that message is unknown.
    live: Option<Stamp>,
    /// The number of the last message, if that message was doubtful.
    doubted: Option<u8>,
    /// The checksum of the last live message with each number, since the last gap or birth of the edge node.
    checksums: Box<[u32; 256]>,
}

impl Stamp {
    /// Returns `None` if the message does not count, has no number or cannot be read.
    pub fn of(topic: &Topic<'_>, payload: &[u8]) -> Option<Self> {
        if let (Kind::Command, _) | (Kind::Death, None) = (topic.kind, topic.device) {
            return None;
        }

        let payload = message::expand(payload).ok()?;
        let head = Payload::parse(&payload).ok()?;
        let mut crc = flate2::Crc::new();
        crc.update(topic.device.unwrap_or_default().as_bytes());
        crc.update(&payload);

        Some(Self {
            // Some edge nodes count on beyond 255.
            seq: head.seq?.to_le_bytes()[0],
            sent_ms: head.timestamp,
            checksum: crc.sum(),
        })
    }

    fn follows(self, seq: u8) -> bool {
        self.seq == seq.wrapping_add(1)
    }
}

impl Default for Numbering {
    fn default() -> Self {
        Self {
            live: None,
            doubted: None,
            checksums: Box::new([0; 256]),
        }
    }
}

impl Numbering {
    /// The size of one edge node's numbering in memory.
    pub const MEMORY_BYTES: usize = size_of::<Self>() + size_of::<[u32; 256]>();

    /// Notes the next message of the edge node or its devices.
    pub fn note(&mut self, topic: &Topic<'_>, stamp: Option<Stamp>) -> Verdict {
        if (topic.kind, topic.device) == (Kind::Birth, None) {
            self.restart(stamp);
            return Verdict::Unbroken;
        }
        let Some(stamp) = stamp else {
            // A message without a number, such as a command, shares the doubt about the one before it.
            return self
                .doubted
                .map_or(Verdict::Unbroken, |_| Verdict::Doubtful);
        };

        let doubted = self.doubted.take();
        let Some(live) = self.live else {
            self.accept(stamp);
            return Verdict::Unbroken;
        };

        // Without a timestamp, new data with an unchanged value is a copy too.
        let is_copy =
            stamp.sent_ms.is_some() && self.checksums[usize::from(stamp.seq)] == stamp.checksum;
        let is_due = stamp.follows(live.seq);
        let is_live = if is_copy {
            // The clock may stand still, or a repeat that began with the due number may have caught up.
            is_due && stamp.sent_ms >= live.sent_ms
        } else if let Some(doubted) = doubted {
            // The data after a lost birth reaches the due number sooner or later.
            is_due && !stamp.follows(doubted) && stamp.sent_ms >= live.sent_ms
        } else {
            is_due
        };
        if is_live {
            self.accept(stamp);
        }
        if is_live || is_copy {
            return Verdict::Unbroken;
        }

        // A device's birth comes into force, so the numbers must be followed from there.
        let may_be_resent = stamp.sent_ms.is_some() && stamp.sent_ms <= live.sent_ms;
        if may_be_resent && topic.kind != Kind::Birth {
            self.doubted = Some(stamp.seq);
            return Verdict::Doubtful;
        }

        self.restart(Some(stamp));
        Verdict::Gap
    }

    fn accept(&mut self, stamp: Stamp) {
        self.live = Some(stamp);
        self.checksums[usize::from(stamp.seq)] = stamp.checksum;
    }

    /// Forgets the earlier messages, because a gap among them must be found again if they are resent.
    fn restart(&mut self, first: Option<Stamp>) {
        *self = Self::default();
        if let Some(first) = first {
            self.accept(first);
        }
    }

    /// Returns the stored form, which has only the last checksum. `None` if no number is known.
    pub(crate) fn encode(&self) -> Option<Vec<u8>> {
        let live = self.live?;
        let mut stored = Vec::new();
        put_number(&mut stored, 1, Some(live.seq.into()));
        put_number(&mut stored, 2, live.sent_ms);
        put_number(&mut stored, 3, Some(live.checksum.into()));
        put_number(&mut stored, 4, self.doubted.map(u64::from));
        Some(stored)
    }

    pub(crate) fn decode(stored: &[u8]) -> Result<Self, Error> {
        let mut numbering = Self::default();
        let mut live = Stamp::default();
        for field in fields(stored) {
            match field? {
                (1, Wire::Varint(seq)) => live.seq = narrow(seq)?,
                (2, Wire::Varint(time)) => live.sent_ms = Some(time),
                (3, Wire::Varint(checksum)) => live.checksum = narrow(checksum)?,
                (4, Wire::Varint(seq)) => numbering.doubted = Some(narrow(seq)?),
                _ => {}
            }
        }

        numbering.accept(live);
        Ok(numbering)
    }
}

fn narrow<T: TryFrom<u64>>(number: u64) -> Result<T, Error> {
    T::try_from(number).map_err(|_| Error::Malformed)
}
