//! Finds the signs of a lost birth in an edge node's sequence numbers.
//!
//! An edge node announces the aliases of its metrics in a birth message. That message has QoS 0, so
//! it may never reach the log, and later data would then be decoded with outdated aliases.
//!
//! The edge node gives its birth the number 0, and counts its later messages up to 255, after which
//! the numbers wrap to 0. If new data has a lower number than the data before, a message with the
//! number 0 is missing, and that may have been a birth. A gap that leads upwards is treated as lost
//! data, and the aliases stay in use. The broker never requests a new birth, so dropping the aliases
//! at every gap would stop the decoding until the edge node sends one itself.
//!
//! Data that is older than its birth has two causes. A link may repeat messages from before the birth,
//! which breaks the numbers. Or the edge node's clock has stepped back, and the numbers continue.

use std::{
    collections::BTreeMap,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
};

use crate::{
    Kind, Topic,
    message::{self, Payload},
    replay::Replay,
};

/// The longest step across 0 that counts as a loss of data, such as that from 250 to 1.
const SHORT_STEP_MAX: u8 = 7;
/// The most messages for which a repeat outweighs the number that is due next. A longer run may be
/// live data, from a clock that has stepped back while a message was lost.
const REPEAT_MESSAGES_MAX: u8 = 128;

#[derive(Debug, Default)]
pub(crate) struct Sequence {
    /// The number of the last message. `None` if that number is unknown.
    pub(crate) last: Option<u8>,
    /// True once the numbers have stood still or gone back, as when each device counts for itself.
    is_erratic: bool,
    /// A hash of the last message's sender. `None` if that message is unknown or a birth of the edge node.
    last_sender: Option<u64>,
    /// True once one sender has continued the numbers of another.
    is_shared: bool,
    /// The number that preceded the messages which a link or a bridge is repeating.
    before_repeat: Option<u8>,
    /// The latest timestamp of the edge node's data, also from before its birth. 0 before the first
    /// data, and `None` if the timestamp is unknown.
    pub(crate) latest_data_ms: Option<u64>,
    /// The number of the last data message, if that message was a repeat from before a birth.
    repeated: Option<u8>,
    /// The length of the present run of repeats, in messages.
    repeat_count: u8,
    /// The edge node's time by its last birth or its live data since. Unlike `latest_data_ms`, this
    /// time follows a step back.
    pub(crate) clock_ms: Option<u64>,
}

/// Whether the numbers stand still or fall, other than by a short loss around 0.
fn goes_back(last: u8, seq: u8) -> bool {
    seq <= last && !(1..=SHORT_STEP_MAX).contains(&seq.wrapping_sub(last))
}

/// Whether the numbers go back past a missing 0, and further than a swap of two messages takes them.
fn falls_far(last: u8, seq: u8) -> bool {
    goes_back(last, seq) && seq > 0 && last - seq > 1
}

impl Sequence {
    /// Whether `seq` is the next number. `None` if either number is unknown.
    pub(crate) fn is_continued_by(&self, seq: Option<u8>) -> Option<bool> {
        Some(self.last?.wrapping_add(1) == seq?)
    }

    /// Returns whether the next data message is a repeat from before its birth. `former_ms` is the time
    /// of the last data before that birth, or `None` if the message is too new to be such a repeat.
    pub(crate) fn detect_repeat(
        &mut self,
        seq: Option<u8>,
        sent_ms: Option<u64>,
        former_ms: Option<u64>,
    ) -> bool {
        let is_repeat = sent_ms.zip(former_ms).is_some_and(|(sent_ms, former_ms)| {
            // After a step back, lost data breaks the numbers too, but the time continues.
            let elapsed_ms = self
                .clock_ms
                .and_then(|clock_ms| sent_ms.checked_sub(clock_ms));
            let continues_clock =
                elapsed_ms.is_some_and(|ms| ms < former_ms.saturating_sub(sent_ms));
            let begins = self.is_continued_by(seq) == Some(false) && !continues_clock;
            let continues = seq.is_some() && self.repeated.map(|last| last.wrapping_add(1)) == seq;
            begins || (continues && self.repeat_count < REPEAT_MESSAGES_MAX)
        });

        if is_repeat {
            self.repeated = seq;
            self.repeat_count = self.repeat_count.saturating_add(1);
        } else {
            self.repeated = None;
            self.repeat_count = 0;
        }
        is_repeat
    }

    /// Notes the timestamp of a data message. `is_next` says whether the message has the next number.
    pub(crate) fn note_data_time(&mut self, is_next: bool, sent_ms: Option<u64>, payload: &[u8]) {
        self.latest_data_ms = self.latest_data_ms.max(sent_ms);
        if sent_ms >= self.clock_ms
            || (is_next && sent_ms.is_some() && !message::has_historical(payload))
        {
            self.clock_ms = sent_ms;
        }
    }

    /// Notes a message's number, and returns whether the numbers have begun anew. `sender` tells the
    /// edge node and its devices apart.
    pub(crate) fn advance(&mut self, sender: &str, seq: Option<u8>, sent_ms: Option<u64>) -> bool {
        let sender = BuildHasherDefault::<DefaultHasher>::default().hash_one(sender);
        let is_same_sender = self.last_sender.replace(sender) == Some(sender);
        let Some((last, seq)) = std::mem::replace(&mut self.last, seq).zip(seq) else {
            self.before_repeat = None;
            return false;
        };

        let is_next = last.wrapping_add(1) == seq;
        self.is_shared |= is_next && !is_same_sender;
        if sent_ms.is_some() && sent_ms <= self.latest_data_ms.min(self.clock_ms) {
            // A link or a bridge may be repeating messages.
            if !is_next {
                self.before_repeat.get_or_insert(last);
            }
            return false;
        }

        let last = self.before_repeat.take().unwrap_or(last);
        if is_next {
            return false;
        }

        // Among devices that count for themselves, the numbers fall from one device to the next.
        let has_one_counter = seq == 1 || is_same_sender || self.is_shared;
        let is_restart = !self.is_erratic && has_one_counter && falls_far(last, seq);
        self.is_erratic |= !is_restart && goes_back(last, seq);
        is_restart
    }
}

/// Follows the numbers of one edge node for a reader that keeps no tables.
#[derive(Debug, Default)]
pub struct Continuity {
    sequence: Sequence,
    born_ms: Option<u64>,
    /// The latest timestamp of the data before the last birth.
    former_data_ms: Option<u64>,
    /// The timestamp of the last message that had one, except for history from before the birth.
    sent_ms: Option<u64>,
    /// The number and the timestamp of each message so far, with the value of `born_ms` at its first
    /// arrival. The reader bounds their count.
    seen: BTreeMap<(Option<u8>, Option<u64>), Option<u64>>,
    is_at_step: bool,
    replay: Replay,
    is_suspect: bool,
    /// The timestamp of the message whose number the next one is compared with, if that message is suspect.
    suspect_ms: Option<u64>,
    lacks_predecessor: bool,
}

/// The reason why a message does not belong to the last stored birth.
#[derive(Debug, PartialEq, Eq)]
pub enum Discontinuity {
    /// The numbers have begun anew, so the later messages do not belong to that birth either.
    Restart,
    /// The numbers have fallen after a suspect message with this timestamp. That is a restart, unless
    /// the suspect message is a repeat from a time of other aliases.
    Fall { suspect_ms: u64 },
    /// The message is a repeat from before that birth.
    Repeat,
}

impl Continuity {
    /// Notes the next message of the edge node or its devices.
    pub fn note(&mut self, topic: &Topic<'_>, payload: &[u8]) -> Option<Discontinuity> {
        self.note_paced(topic, payload, true)
    }

    /// Like [`Continuity::note`], with the result of [`Birth::is_in_pace`](crate::Birth::is_in_pace).
    pub fn note_paced(
        &mut self,
        topic: &Topic<'_>,
        payload: &[u8],
        is_in_pace: bool,
    ) -> Option<Discontinuity> {
        self.is_at_step = false;
        self.is_suspect = false;
        self.lacks_predecessor = false;
        if let (Kind::Command, _) | (Kind::Death, None) = (topic.kind, topic.device) {
            return None;
        }

        let payload = message::expand(payload).ok()?;
        let Payload { seq, timestamp, .. } = Payload::parse(&payload).ok()?;
        let seq = seq.and_then(|seq| u8::try_from(seq).ok());
        if (topic.kind, topic.device) == (Kind::Birth, None) {
            self.replay.restart(seq, timestamp);
        } else {
            self.lacks_predecessor = seq.is_some() && !self.replay.knows_due_number();
            self.is_suspect =
                self.replay.note(seq, timestamp, &payload, is_in_pace) && timestamp.is_some();
        }

        let sequence = &mut self.sequence;
        let is_next = sequence.is_continued_by(seq) == Some(true);
        let is_new = !self.seen.contains_key(&(seq, timestamp));
        let first_born_ms = self.seen.entry((seq, timestamp)).or_insert(self.born_ms);
        let was_before_birth = *first_born_ms != self.born_ms;
        let is_older = timestamp.is_some() && timestamp < self.born_ms;
        if !is_older || !message::has_historical(&payload) {
            self.is_at_step = is_older && self.sent_ms >= self.born_ms && is_next && is_new;
            self.sent_ms = timestamp.or(self.sent_ms);
        }

        let former_ms = self
            .former_data_ms
            .filter(|ms| is_older && timestamp <= Some(*ms));
        if topic.kind == Kind::Birth {
            self.born_ms = timestamp;
            self.former_data_ms = sequence.latest_data_ms;
            if topic.device.is_none() {
                sequence.last = None;
                sequence.is_erratic = false;
            }
        } else if topic.kind == Kind::Data
            && (sequence.detect_repeat(seq, timestamp, former_ms)
                || ((is_older || self.is_suspect) && was_before_birth))
        {
            return Some(Discontinuity::Repeat);
        }

        let is_restart = sequence.advance(topic.device.unwrap_or_default(), seq, timestamp);
        if topic.kind == Kind::Data {
            sequence.note_data_time(is_next, timestamp, &payload);
        } else if topic.kind == Kind::Birth {
            sequence.clock_ms = timestamp.or(sequence.clock_ms);
        }

        let sign = match self.suspect_ms {
            Some(suspect_ms) => Discontinuity::Fall { suspect_ms },
            None => Discontinuity::Restart,
        };
        self.suspect_ms = if self.is_suspect && sequence.before_repeat.is_none() {
            timestamp
        } else {
            None
        };
        is_restart.then_some(sign)
    }

    /// Returns the number of noted messages that differ in their number or timestamp.
    pub fn message_count(&self) -> usize {
        self.seen.len()
    }

    /// Whether the last noted message may be a repeat, by its number or as a copy of a recent message.
    pub fn is_suspect(&self) -> bool {
        self.is_suspect
    }

    /// Whether the last noted message has passed as live by its timestamp alone, because no number was due.
    pub fn is_presumed_live(&self) -> bool {
        self.lacks_predecessor && !self.is_suspect
    }

    /// Whether the last noted message shows that the clock has stepped back to before the last birth.
    pub fn is_at_clock_step(&self) -> bool {
        self.is_at_step
    }
}
