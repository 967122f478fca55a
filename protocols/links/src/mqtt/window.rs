//! The unconfirmed messages of one connection, by topic. This module does no I/O.
//!
//! The window stays full, so later messages of a topic are in flight when the remote rejects or
//! discards a message. The failed message and all later ones of the topic are then resent, and are
//! confirmed in order (I-LINK-6). A message that fails repeatedly is resent alone after a pause,
//! while other topics continue.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use crate::outbox::Outgoing;

/// The pause after a message's second failure. The pause doubles with each further failure.
const REST_MIN: Duration = Duration::from_millis(250);
const REST_MAX: Duration = Duration::from_secs(4);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Waiting,
    /// In flight, as the attempt of this number.
    Sent(u64),
    /// The message is acknowledged, but an earlier message of the topic is not.
    Accepted,
}

struct Entry {
    record: Arc<Outgoing>,
    stage: Stage,
    failures: u32,
    /// The failures before which the remote had accepted other messages.
    own_failures: u32,
    /// [`Window::accepted`] at the last failure.
    accepted_then: u64,
}

/// The entries of one topic.
#[derive(Default)]
struct TopicOrder {
    sequences: VecDeque<u64>,
    /// The message that goes alone. Later messages of the topic wait until this one has ended.
    blocker: Option<u64>,
}

/// One sending of a message.
#[derive(Clone, Copy)]
pub(super) struct Attempt {
    pub(super) sequence: u64,
    pub(super) number: u64,
}

#[derive(Default)]
pub(super) struct Window {
    entries: BTreeMap<u64, Entry>,
    topics: BTreeMap<String, TopicOrder>,
    /// The waiting messages that may be sent.
    due: BTreeSet<u64>,
    /// The end of each blocker's pause, with the blocker's sequence.
    resting: BTreeSet<(Duration, u64)>,
    attempts: u64,
    /// The number of acknowledgements so far.
    accepted: u64,
}

impl Window {
    pub(super) fn push(&mut self, record: Arc<Outgoing>) {
        let sequence = record.sequence;
        let order = self.topics.entry(record.order_key().into()).or_default();
        order.sequences.push_back(sequence);
        if order.blocker.is_none() {
            self.due.insert(sequence);
        }
        let entry = Entry {
            record,
            stage: Stage::Waiting,
            failures: 0,
            own_failures: 0,
            accepted_then: 0,
        };
        self.entries.insert(sequence, entry);
    }

    pub(super) fn due_count(&self) -> usize {
        self.due.len()
    }

    /// Returns the oldest message that may be sent, and counts the message as in flight.
    pub(super) fn send_next(&mut self) -> Option<(Attempt, Arc<Outgoing>)> {
        let sequence = self.due.pop_first()?;
        let entry = self.entries.get_mut(&sequence)?;
        self.attempts += 1;
        entry.stage = Stage::Sent(self.attempts);
        let number = self.attempts;
        Some((Attempt { sequence, number }, entry.record.clone()))
    }

    /// Returns the message of an attempt, or `None` if the attempt is outdated.
    pub(super) fn record_of(&self, attempt: Attempt) -> Option<Arc<Outgoing>> {
        let entry = self.entries.get(&attempt.sequence)?;
        (entry.stage == Stage::Sent(attempt.number)).then(|| entry.record.clone())
    }

    /// Records the remote's acknowledgement of a message. Returns the messages that are now
    /// confirmed.
    pub(super) fn accept(&mut self, record: &Outgoing) -> Vec<Arc<Outgoing>> {
        self.accepted += 1;
        if let Some(entry) = self.entries.get_mut(&record.sequence) {
            entry.stage = Stage::Accepted;
        }
        self.pass(record)
    }

    /// Removes a message that will not be sent again. Returns the messages that are now confirmed.
    pub(super) fn remove(&mut self, record: &Outgoing) -> Vec<Arc<Outgoing>> {
        self.entries.remove(&record.sequence);
        self.due.remove(&record.sequence);
        if let Some(order) = self.topics.get_mut(&*record.order_key())
            && let Ok(place) = order.sequences.binary_search(&record.sequence)
        {
            order.sequences.remove(place);
        }
        self.pass(record)
    }

    fn pass(&mut self, ended: &Outgoing) -> Vec<Arc<Outgoing>> {
        let topic = ended.order_key();
        let mut confirmed = Vec::new();
        let Some(order) = self.topics.get_mut(&*topic) else {
            return confirmed;
        };
        if order.blocker == Some(ended.sequence) {
            order.blocker = None;
            let sequences = order.sequences.iter();
            self.due
                .extend(sequences.filter(|later| **later > ended.sequence));
        }
        while let Some(first) = order.sequences.front()
            && self.entries[first].stage == Stage::Accepted
        {
            confirmed.extend(self.entries.remove(first).map(|entry| entry.record));
            order.sequences.pop_front();
        }
        if order.sequences.is_empty() {
            self.topics.remove(&*topic);
        }
        confirmed
    }

    /// Returns a message and the later messages of the same topic.
    pub(super) fn from(&self, record: &Outgoing) -> Vec<Arc<Outgoing>> {
        let order = self.topics.get(&*record.order_key());
        let sequences = order.into_iter().flat_map(|order| &order.sequences);
        let later = sequences.filter(|sequence| **sequence >= record.sequence);
        later
            .map(|sequence| self.entries[sequence].record.clone())
            .collect()
    }

    /// Schedules a failed message and the later messages of the same topic to be resent. Returns
    /// how often the message has failed while other messages passed.
    pub(super) fn go_back(&mut self, record: &Outgoing, now: Duration) -> u32 {
        let order = self.topics.get_mut(&*record.order_key());
        let Some((order, failed)) = order.zip(self.entries.get_mut(&record.sequence)) else {
            return 0;
        };
        failed.failures += 1;
        failed.own_failures += u32::from(failed.accepted_then < self.accepted);
        failed.accepted_then = self.accepted;
        let failures = failed.failures;
        let own_failures = failed.own_failures;
        order.blocker = (failures > 1).then_some(record.sequence);
        if order.blocker.is_some() {
            let rest = REST_MIN.saturating_mul(2u32.saturating_pow(failures - 2));
            self.resting
                .insert((now + rest.min(REST_MAX), record.sequence));
        }
        for sequence in order
            .sequences
            .iter()
            .filter(|sequence| **sequence >= record.sequence)
        {
            if let Some(entry) = self.entries.get_mut(sequence) {
                entry.stage = Stage::Waiting;
            }
            if order.blocker.is_some() {
                self.due.remove(sequence);
            } else {
                self.due.insert(*sequence);
            }
        }
        own_failures
    }

    pub(super) fn next_rest_end(&self) -> Option<Duration> {
        self.resting.first().map(|(until, _)| *until)
    }

    /// Makes the blockers due whose rest is over.
    pub(super) fn end_rests(&mut self, now: Duration) {
        while self.next_rest_end().is_some_and(|until| until <= now)
            && let Some((_, sequence)) = self.resting.pop_first()
        {
            let entry = self.entries.get(&sequence);
            let waiting = entry.filter(|entry| entry.stage == Stage::Waiting);
            let order = waiting.and_then(|entry| self.topics.get(&*entry.record.order_key()));
            if order.is_some_and(|order| order.blocker == Some(sequence)) {
                self.due.insert(sequence);
            }
        }
    }
}
