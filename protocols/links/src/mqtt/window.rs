//! The messages that a connection has taken and the remote has not confirmed, by topic. Pure.
//!
//! The window stays full, so later messages of a topic are in flight when the remote rejects or discards one.
//! Then that message and all later ones of its topic are sent again, and none is confirmed before it (I-LINK-6).
//! A message that fails repeatedly rests and then goes alone, while other topics go on.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use crate::outbox::Outgoing;

/// The rest of a message after its second failure. It doubles with each further one.
const REST_MIN: Duration = Duration::from_millis(250);
const REST_MAX: Duration = Duration::from_secs(4);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Waiting,
    /// In flight, as the attempt of this number.
    Sent(u64),
    /// Acknowledged, while an earlier message of its topic is not.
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
struct Lane {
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
    lanes: BTreeMap<String, Lane>,
    /// The waiting messages that may be sent.
    due: BTreeSet<u64>,
    /// The blockers, each behind the end of its rest.
    resting: BTreeSet<(Duration, u64)>,
    attempts: u64,
    /// The number of acknowledgements so far.
    accepted: u64,
}

impl Window {
    pub(super) fn push(&mut self, record: Arc<Outgoing>) {
        let sequence = record.sequence;
        let lane = self.lanes.entry(record.order_key().into()).or_default();
        lane.sequences.push_back(sequence);
        if lane.blocker.is_none() {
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

    /// The oldest message that may be sent. It counts as in flight from now on.
    pub(super) fn send_next(&mut self) -> Option<(Attempt, Arc<Outgoing>)> {
        let sequence = self.due.pop_first()?;
        let entry = self.entries.get_mut(&sequence)?;
        self.attempts += 1;
        entry.stage = Stage::Sent(self.attempts);
        let number = self.attempts;
        Some((Attempt { sequence, number }, entry.record.clone()))
    }

    /// The message of an attempt, unless the window has gone back behind that attempt.
    pub(super) fn record_of(&self, attempt: Attempt) -> Option<Arc<Outgoing>> {
        let entry = self.entries.get(&attempt.sequence)?;
        (entry.stage == Stage::Sent(attempt.number)).then(|| entry.record.clone())
    }

    /// The remote has acknowledged a message. Returns the messages that are confirmed by this.
    pub(super) fn accept(&mut self, record: &Outgoing) -> Vec<Arc<Outgoing>> {
        self.accepted += 1;
        if let Some(entry) = self.entries.get_mut(&record.sequence) {
            entry.stage = Stage::Accepted;
        }
        self.pass(record)
    }

    /// A message will not be sent any more. Returns the messages that are confirmed by this.
    pub(super) fn remove(&mut self, record: &Outgoing) -> Vec<Arc<Outgoing>> {
        self.entries.remove(&record.sequence);
        self.due.remove(&record.sequence);
        if let Some(lane) = self.lanes.get_mut(&*record.order_key())
            && let Ok(place) = lane.sequences.binary_search(&record.sequence)
        {
            lane.sequences.remove(place);
        }
        self.pass(record)
    }

    fn pass(&mut self, ended: &Outgoing) -> Vec<Arc<Outgoing>> {
        let topic = ended.order_key();
        let mut confirmed = Vec::new();
        let Some(lane) = self.lanes.get_mut(&*topic) else {
            return confirmed;
        };
        if lane.blocker == Some(ended.sequence) {
            lane.blocker = None;
            let sequences = lane.sequences.iter();
            self.due
                .extend(sequences.filter(|later| **later > ended.sequence));
        }
        while let Some(first) = lane.sequences.front()
            && self.entries[first].stage == Stage::Accepted
        {
            confirmed.extend(self.entries.remove(first).map(|entry| entry.record));
            lane.sequences.pop_front();
        }
        if lane.sequences.is_empty() {
            self.lanes.remove(&*topic);
        }
        confirmed
    }

    /// A message and the later ones of its topic.
    pub(super) fn from(&self, record: &Outgoing) -> Vec<Arc<Outgoing>> {
        let lane = self.lanes.get(&*record.order_key());
        let sequences = lane.into_iter().flat_map(|lane| &lane.sequences);
        let later = sequences.filter(|sequence| **sequence >= record.sequence);
        later
            .map(|sequence| self.entries[sequence].record.clone())
            .collect()
    }

    /// Has a failed message sent again, with the later ones of its topic. Returns how often it has failed while
    /// other messages passed.
    pub(super) fn go_back(&mut self, record: &Outgoing, now: Duration) -> u32 {
        let lane = self.lanes.get_mut(&*record.order_key());
        let Some((lane, failed)) = lane.zip(self.entries.get_mut(&record.sequence)) else {
            return 0;
        };
        failed.failures += 1;
        failed.own_failures += u32::from(failed.accepted_then < self.accepted);
        failed.accepted_then = self.accepted;
        let failures = failed.failures;
        let own_failures = failed.own_failures;
        lane.blocker = (failures > 1).then_some(record.sequence);
        if lane.blocker.is_some() {
            let rest = REST_MIN.saturating_mul(2u32.saturating_pow(failures - 2));
            self.resting
                .insert((now + rest.min(REST_MAX), record.sequence));
        }
        for sequence in lane
            .sequences
            .iter()
            .filter(|sequence| **sequence >= record.sequence)
        {
            if let Some(entry) = self.entries.get_mut(sequence) {
                entry.stage = Stage::Waiting;
            }
            if lane.blocker.is_some() {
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
            let lane = waiting.and_then(|entry| self.lanes.get(&*entry.record.order_key()));
            if lane.is_some_and(|lane| lane.blocker == Some(sequence)) {
                self.due.insert(sequence);
            }
        }
    }
}
