//! Finds the signs of a repeat or of a step of the clock in an edge node's sequence numbers.
//!
//! Data that is older than its birth has two causes. A link may repeat messages from before the birth,
//! which breaks the numbers. Or the edge node's clock has stepped back, and the numbers continue.

use std::collections::BTreeMap;

use crate::{
    Kind, Topic,
    message::{self, Payload},
    replay::Replay,
};

/// The most messages for which a repeat outweighs the number that is due next. A longer run may be
/// live data, from a clock that has stepped back while a message was lost.
const REPEAT_MESSAGES_MAX: u8 = 128;

#[derive(Debug, Default)]
pub(crate) struct Sequence {
    /// The number of the last message. `None` if that number is unknown.
    pub(crate) last: Option<u8>,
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
    lacks_predecessor: bool,
}

impl Continuity {
    /// Notes the next message of the edge node or its devices, and returns whether the message is a
    /// repeat from before the last birth.
    pub fn note(&mut self, topic: &Topic<'_>, payload: &[u8]) -> bool {
        self.note_paced(topic, payload, true)
    }

    /// Like [`Continuity::note`], with the result of [`Birth::is_in_pace`](crate::Birth::is_in_pace).
    pub fn note_paced(&mut self, topic: &Topic<'_>, payload: &[u8], is_in_pace: bool) -> bool {
        self.is_at_step = false;
        self.is_suspect = false;
        self.lacks_predecessor = false;
        if let (Kind::Command, _) | (Kind::Death, None) = (topic.kind, topic.device) {
            return false;
        }

        let Ok(payload) = message::expand(payload) else {
            return false;
        };
        let Ok(Payload { seq, timestamp, .. }) = Payload::parse(&payload) else {
            return false;
        };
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
        } else if topic.kind == Kind::Data
            && (sequence.detect_repeat(seq, timestamp, former_ms)
                || ((is_older || self.is_suspect) && was_before_birth))
        {
            return true;
        }

        sequence.last = seq;
        if topic.kind == Kind::Data {
            sequence.note_data_time(is_next, timestamp, &payload);
        } else if topic.kind == Kind::Birth {
            sequence.clock_ms = timestamp.or(sequence.clock_ms);
        }
        false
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
