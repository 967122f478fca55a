//! The unconfirmed messages of one connection, by topic. This module does no I/O.
//!
//! MQTT cannot recall a message, so one that is in flight behind a rejected message of its topic may
//! arrive first. So the failed message and all later ones of the topic are resent, and are confirmed
//! in order (I-LINK-6).
//!
//! A message that fails repeatedly is resent alone after a pause, while other topics continue. The
//! first of a topic's set-aside messages also goes alone.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use super::{
    lanes::{Kind, Lane, Lanes},
    throttle::Sample,
};
use crate::outbox::{Body, Outgoing};

/// The pause after a message's second failure. The pause doubles with each further failure.
const REST_MIN: Duration = Duration::from_millis(250);
const REST_MAX: Duration = Duration::from_secs(4);
/// A message counts as rejected once it has failed this often while the rest of the link passed.
const SINGLED_OUT_MAX: u32 = 6;
/// A message also counts as rejected once it has failed this often while any other passed. A limit
/// on the whole link can cause several such failures by chance.
const OVERTAKEN_MAX: u32 = 24;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Waiting,
    /// In flight in this lane, as the attempt of this number.
    Sent(Lane, u64),
    /// The message is acknowledged, but an earlier message of the topic is not.
    Accepted,
}

/// Counts of the remote's answers.
#[derive(Clone, Copy, Default)]
struct Answers {
    accepted: u64,
    /// The acknowledgements and the failures in [`Lane::Link`].
    link_accepted: u64,
    link_failed: u64,
}

struct Entry {
    record: Arc<Outgoing>,
    stage: Stage,
    failures: u32,
    /// The failures before which the remote had accepted other messages.
    overtaken: u32,
    /// The failures before which the remote had accepted messages of [`Lane::Link`], and failed none.
    singled_out: u32,
    /// [`Window::answers`] at the last failure.
    answers_then: Answers,
}

/// The entries of one topic.
#[derive(Default)]
struct TopicOrder {
    sequences: VecDeque<u64>,
    /// The number of leading `sequences` that are sent. The others wait.
    sent: usize,
    /// The message that goes alone. Later messages of the topic wait until this one has ended.
    blocker: Option<u64>,
    /// True during the pause of the blocker.
    is_resting: bool,
    /// The topic's place in [`Window::due`].
    due: Option<(Lane, u64)>,
}

/// One sending of a message.
#[derive(Clone, Copy)]
pub(super) struct Attempt {
    pub(super) sequence: u64,
    pub(super) number: u64,
    pub(super) lane: Lane,
    /// Whether no earlier message of the topic can still be rejected.
    pub(super) is_leading: bool,
}

pub(super) struct Window<'a> {
    pub(super) lanes: &'a mut Lanes,
    entries: BTreeMap<u64, Entry>,
    topics: BTreeMap<String, TopicOrder>,
    /// The next message of each topic that may send one, by lane.
    due: BTreeMap<Lane, BTreeSet<u64>>,
    /// The end of each blocker's pause, with the blocker's sequence.
    resting: BTreeSet<(Duration, u64)>,
    attempts: u64,
    answers: Answers,
}

impl Entry {
    fn kind<'t>(&self, topic: &'t str) -> Kind<'t> {
        Kind {
            topic,
            is_retained: matches!(&self.record.body, Body::Message(message) if message.retain),
            failures: self.failures,
        }
    }
}

impl<'a> Window<'a> {
    pub(super) fn new(lanes: &'a mut Lanes) -> Self {
        Self {
            lanes,
            entries: BTreeMap::new(),
            topics: BTreeMap::new(),
            due: BTreeMap::new(),
            resting: BTreeSet::new(),
            attempts: 0,
            answers: Answers::default(),
        }
    }

    pub(super) fn push(&mut self, record: &Arc<Outgoing>) {
        let topic = record.order_key();
        let order = self.topics.entry(topic.to_string()).or_default();
        // The remote may reject this message again, and would then get the later ones with each retry.
        if record.set_aside_as.is_some() && order.sequences.is_empty() {
            order.blocker = Some(record.sequence);
        }
        order.sequences.push_back(record.sequence);
        let entry = Entry {
            record: record.clone(),
            stage: Stage::Waiting,
            failures: 0,
            overtaken: 0,
            singled_out: 0,
            answers_then: Answers::default(),
        };
        self.entries.insert(record.sequence, entry);
        self.schedule(&topic);
    }

    /// Updates a topic's place among the messages that are due, and forgets a topic without messages.
    fn schedule(&mut self, topic: &str) {
        let Some(order) = self.topics.get_mut(topic) else {
            return;
        };
        if let Some((lane, sequence)) = order.due.take() {
            self.due.entry(lane).or_default().remove(&sequence);
        }
        if order.sequences.is_empty() {
            self.topics.remove(topic);
        } else if let Some(&next) = order.sequences.get(order.sent)
            && order
                .blocker
                .is_none_or(|blocker| blocker == next && !order.is_resting)
        {
            let lane = self.lanes.of(self.entries[&next].kind(topic));
            self.due.entry(lane).or_default().insert(next);
            order.due = Some((lane, next));
        }
    }

    /// Whether a message waits in [`Lane::Link`]. The other lanes must not keep new messages out.
    pub(super) fn has_backlog(&self) -> bool {
        self.due.get(&Lane::Link).is_some_and(|due| !due.is_empty())
    }

    /// Returns the sequence of each lane's oldest due message.
    fn heads(&self) -> impl Iterator<Item = (u64, Lane)> {
        self.due
            .iter()
            .filter_map(|(lane, due)| Some((*due.first()?, *lane)))
    }

    /// Returns the time at which the rates allow the next message, if one is due.
    pub(super) fn ready_at(&self) -> Option<Duration> {
        self.heads()
            .map(|(_, lane)| self.lanes.ready_at(lane))
            .min()
    }

    /// Returns the oldest message that may be sent now, and counts the message as in flight.
    pub(super) fn send_next(&mut self, now: Duration) -> Option<(Attempt, Arc<Outgoing>)> {
        let ready = self
            .heads()
            .filter(|(_, lane)| self.lanes.ready_at(*lane) <= now);
        let (sequence, lane) = ready.min()?;
        let entry = self.entries.get_mut(&sequence)?;
        self.attempts += 1;
        let number = self.attempts;
        entry.stage = Stage::Sent(lane, number);
        let record = entry.record.clone();

        let order = self.topics.get_mut(&*record.order_key())?;
        let is_leading = order.sent == 0 || entry.failures > 0;
        order.sent += 1;
        self.schedule(&record.order_key());

        Some((
            Attempt {
                sequence,
                number,
                lane,
                is_leading,
            },
            record,
        ))
    }

    /// Returns the message of an attempt, or `None` if the attempt is outdated.
    pub(super) fn record_of(&self, attempt: Attempt) -> Option<Arc<Outgoing>> {
        let entry = self.entries.get(&attempt.sequence)?;
        (entry.stage == Stage::Sent(attempt.lane, attempt.number)).then(|| entry.record.clone())
    }

    /// Records the remote's acknowledgement of a message. Returns the messages that are now
    /// confirmed.
    pub(super) fn accept(&mut self, record: &Outgoing, now: Duration) -> Vec<Arc<Outgoing>> {
        if let Some(entry) = self.entries.get_mut(&record.sequence)
            && let Stage::Sent(lane, _) = entry.stage
        {
            entry.stage = Stage::Accepted;
            self.lanes.accept(lane, now);
            self.answers.accepted += 1;
            if lane == Lane::Link {
                self.answers.link_accepted += 1;
            }
        }
        self.pass(record)
    }

    /// Removes a message that will not be sent again. Returns the messages that are now confirmed.
    pub(super) fn remove(&mut self, record: &Outgoing) -> Vec<Arc<Outgoing>> {
        self.entries.remove(&record.sequence);
        if let Some(order) = self.topics.get_mut(&*record.order_key())
            && let Ok(place) = order.sequences.binary_search(&record.sequence)
        {
            order.sequences.remove(place);
            if place < order.sent {
                order.sent -= 1;
            }
        }
        self.pass(record)
    }

    fn pass(&mut self, ended: &Outgoing) -> Vec<Arc<Outgoing>> {
        let topic = ended.order_key();
        let mut confirmed = Vec::new();
        let Some(order) = self.topics.get_mut(&*topic) else {
            return confirmed;
        };
        order.blocker.take_if(|blocker| *blocker == ended.sequence);
        while let Some(first) = order.sequences.front()
            && self.entries[first].stage == Stage::Accepted
        {
            confirmed.extend(self.entries.remove(first).map(|entry| entry.record));
            order.sequences.pop_front();
            order.sent -= 1;
        }
        self.schedule(&topic);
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

    /// Cuts a rate, and schedules a failed message and the later messages of the same topic to be
    /// resent. Returns true if the message has failed so often that it counts as rejected.
    pub(super) fn go_back(&mut self, record: &Outgoing, sample: Sample, now: Duration) -> bool {
        let topic = record.order_key();
        let order = self.topics.get_mut(&*topic);
        let Some((order, failed)) = order.zip(self.entries.get_mut(&record.sequence)) else {
            return false;
        };

        let answers = &mut self.answers;
        let then = failed.answers_then;
        let is_singled_out =
            then.link_accepted < answers.link_accepted && then.link_failed == answers.link_failed;
        self.lanes
            .fail(failed.kind(&topic), is_singled_out, sample, now);

        failed.failures += 1;
        if is_singled_out {
            failed.singled_out += 1;
            // While no limited message passes, a faster retry takes nothing from another.
            if answers.accepted - then.accepted == answers.link_accepted - then.link_accepted {
                self.lanes.throttle(Lane::Retry).hasten();
            }
        }
        if then.accepted < answers.accepted {
            failed.overtaken += 1;
        }
        if matches!(failed.stage, Stage::Sent(Lane::Link, _)) {
            answers.link_failed += 1;
        }
        failed.answers_then = *answers;
        let is_rejected =
            failed.singled_out >= SINGLED_OUT_MAX || failed.overtaken >= OVERTAKEN_MAX;

        order.is_resting = failed.failures > 1;
        // The next message of a topic that fails must not hold up its lane.
        let goes_alone = order.is_resting || order.blocker == Some(record.sequence);
        order.blocker = goes_alone.then_some(record.sequence);
        if order.is_resting {
            let rest = REST_MIN.saturating_mul(2u32.saturating_pow(failed.failures - 2));
            self.resting
                .insert((now + rest.min(REST_MAX), record.sequence));
        }

        self.resend_from(&topic, record.sequence);
        is_rejected
    }

    /// Schedules the messages that follow a rejected one to be resent, since a Mainstem remote turns
    /// them away. The first goes alone, because it may be rejected too.
    pub(super) fn resend_after(&mut self, rejected: &Outgoing) {
        let topic = rejected.order_key();
        let Some(order) = self.topics.get_mut(&*topic) else {
            return;
        };
        let mut sequences = order.sequences.iter().copied();
        let Some(next) = sequences.find(|sequence| *sequence > rejected.sequence) else {
            return;
        };

        // An earlier message that is to be resent takes all later ones along.
        if order
            .blocker
            .is_none_or(|blocker| blocker >= rejected.sequence)
        {
            order.blocker = Some(next);
            order.is_resting = false;
        }
        self.resend_from(&topic, next);
    }

    /// Makes the sent messages of a topic from the sequence `first` on wait again.
    fn resend_from(&mut self, topic: &str, first: u64) {
        let Some(order) = self.topics.get_mut(topic) else {
            return;
        };
        let place = order
            .sequences
            .partition_point(|sequence| *sequence < first)
            .min(order.sent);
        for sequence in order.sequences.range(place..order.sent) {
            if let Some(entry) = self.entries.get_mut(sequence) {
                entry.stage = Stage::Waiting;
            }
        }
        order.sent = place;

        self.schedule(topic);
    }

    pub(super) fn next_rest_end(&self) -> Option<Duration> {
        self.resting.first().map(|(until, _)| *until)
    }

    /// Makes the blockers due whose rest is over.
    pub(super) fn end_rests(&mut self, now: Duration) {
        while self.next_rest_end().is_some_and(|until| until <= now)
            && let Some((_, sequence)) = self.resting.pop_first()
        {
            if let Some(record) = self
                .entries
                .get(&sequence)
                .map(|entry| entry.record.clone())
                && let Some(order) = self.topics.get_mut(&*record.order_key())
                && order.blocker == Some(sequence)
            {
                order.is_resting = false;
                self.schedule(&record.order_key());
            }
        }
    }
}

#[cfg(test)]
mod tests;
