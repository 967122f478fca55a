//! The queue of an outbox. Pure.
//!
//! Positions move as entries leave its front, so they pass nothing that is still open (I-LINK-1), whatever order
//! the acknowledgements have.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use mainstem_broker::Message;
use mainstem_record::{Offset, PartitionId};

use super::record::{Body, Outgoing, Source};
use crate::{
    checkpoint::{RetainedSent, Sent},
    metrics::{Counters, Skip},
};

/// The reason of a record that the remote has not rejected itself.
pub(crate) const FOLLOWS_REJECTED: &str = "an earlier message of its topic is set aside";

/// Keeps the transport from taking the next live record of some order keys, while their last set-aside records
/// are in flight. A busy key would otherwise always have a new record set aside, and never go live.
#[derive(Default)]
pub(super) struct Gate {
    pub(super) keys: BTreeSet<String>,
    /// The sequence behind those last records.
    pub(super) from: u64,
    pub(super) until: Duration,
}

/// An addition to the queue.
pub(crate) enum Item {
    /// A record of the log, with its timestamp.
    Record(Source, i64, Body),
    /// A retained message, which is sent besides the log.
    Retained(Source, Arc<Message>, Progress),
    /// A record that was set aside, for another try. The queue gives it its sequence.
    Retried(Outgoing),
    /// This many records from the source on cannot be sent. The log goes on at the offset.
    Lost(Source, Offset, Skip, u64),
    /// Nothing is left to send below this.
    Reached(Progress),
}

/// The position that is reached once an entry and all earlier entries have ended.
pub(crate) enum Progress {
    Log(PartitionId, Offset),
    Retained(RetainedSent),
    /// The refill of this number.
    Refilled(u64),
    None,
}

/// The outcome of an [`Item::Retried`].
pub(crate) enum Retry {
    /// It is acknowledged or skipped.
    Ended,
    /// The remote has rejected it again, for this reason.
    Rejected(Arc<str>),
    /// It is not sent, because of an earlier record or an operator.
    Withdrawn,
}

pub(super) enum Outcome {
    Pending(Arc<Outgoing>),
    /// It is to be set aside for this reason, and is not durable there yet.
    Parked(Arc<Outgoing>, Arc<str>),
    Sent,
    Skipped(Source, Skip, u64),
    Nothing,
}

#[derive(Default)]
pub(super) struct Queue {
    pub(super) entries: VecDeque<(Progress, Outcome)>,
    /// The sequence of the first entry.
    pub(super) first: u64,
    /// The sequence of the next entry for the transport; at least `first`.
    pub(super) next: u64,
    /// The number of pending and parked records.
    pub(super) open: u64,
    pub(super) open_bytes: usize,
    /// The bytes of the pending records from `next` on.
    pub(super) untaken_bytes: usize,
    pub(super) sent: Sent,
    /// The number of the last refill that the remote has acknowledged.
    pub(super) refilled: u64,
    /// When the rates allow the next record.
    pub(super) ready_at: Duration,
    /// The sequences of the parked records.
    pub(super) parked: BTreeSet<u64>,
    /// The order keys that have parked or set-aside records. Later records of these are parked too.
    pub(super) held: BTreeSet<String>,
    pub(super) gate: Gate,
    /// The retried records that have left the queue's care, and the parked ones that an operator has skipped.
    pub(super) retries: Vec<(Arc<Outgoing>, Retry)>,
}

impl Outcome {
    /// The record, while the position must not pass it.
    pub(super) fn open(&self) -> Option<&Arc<Outgoing>> {
        match self {
            Self::Pending(record) | Self::Parked(record, _) => Some(record),
            Self::Sent | Self::Skipped(..) | Self::Nothing => None,
        }
    }
}

// === impl Queue ===

impl Queue {
    pub(super) fn push(&mut self, item: Item) {
        let sequence = self.first + self.entries.len() as u64;
        let live = |source, timestamp_ms, body| Outgoing {
            sequence,
            source,
            timestamp_ms,
            body,
            set_aside_as: None,
        };
        let (progress, record) = match item {
            Item::Record(source, timestamp_ms, body) => {
                let progress = Progress::Log(source.partition, source.offset.next());
                (progress, live(source, timestamp_ms, body))
            }
            Item::Retained(source, message, progress) => {
                let timestamp_ms = message.timestamp_ms;
                (progress, live(source, timestamp_ms, Body::Message(message)))
            }
            Item::Retried(record) => (Progress::None, Outgoing { sequence, ..record }),
            Item::Lost(source, next, why, count) => {
                let progress = Progress::Log(source.partition, next);
                let outcome = Outcome::Skipped(source, why, count);
                return self.entries.push_back((progress, outcome));
            }
            Item::Reached(progress) => {
                if let (Some((Progress::Log(last, end), _)), Progress::Log(id, next)) =
                    (self.entries.back_mut(), &progress)
                    && last == id
                {
                    *end = *next;
                    return;
                }
                return self.entries.push_back((progress, Outcome::Nothing));
            }
        };
        self.open += 1;
        self.open_bytes += record.body.queued_bytes();
        self.untaken_bytes += record.body.queued_bytes();
        let pending = Outcome::Pending(Arc::new(record));
        self.entries.push_back((progress, pending));
    }

    pub(super) fn outcome_at(&self, sequence: u64) -> Option<&Outcome> {
        let index = usize::try_from(sequence.checked_sub(self.first)?).ok()?;
        self.entries.get(index).map(|(_, outcome)| outcome)
    }

    pub(super) fn pending_at(&self, sequence: u64) -> Option<&Arc<Outgoing>> {
        match self.outcome_at(sequence)? {
            Outcome::Pending(record) => Some(record),
            _ => None,
        }
    }

    /// Gives an open record its next outcome.
    pub(super) fn replace(&mut self, record: &Outgoing, outcome: Outcome) {
        let sequence = record.sequence;
        let bytes = record.body.queued_bytes();
        if !self.parked.remove(&sequence) && sequence >= self.next {
            self.untaken_bytes -= bytes;
        }
        if outcome.open().is_some() {
            self.parked.insert(sequence);
        } else {
            self.open -= 1;
            self.open_bytes -= bytes;
        }
        self.entries[(sequence - self.first) as usize].1 = outcome;
    }

    /// Ends a record. Without a reason to skip it, it is acknowledged, which ends no parked one.
    pub(super) fn settle(&mut self, sequence: u64, skip: Option<Skip>) {
        let record = match skip {
            Some(_) => self.outcome_at(sequence).and_then(Outcome::open),
            None => self.pending_at(sequence),
        };
        let Some(record) = record.cloned() else {
            return;
        };
        let was_parked = self.parked.contains(&sequence);
        let skipped = |why| Outcome::Skipped(record.source.clone(), why, 1);
        self.replace(&record, skip.map_or(Outcome::Sent, skipped));
        if was_parked || record.set_aside_as.is_some() {
            self.retries.push((record, Retry::Ended));
        }
    }

    /// Parks a pending record, or returns it to those that are set aside.
    pub(super) fn park(&mut self, record: Arc<Outgoing>, reason: Option<Arc<str>>) {
        if record.set_aside_as.is_some() {
            self.replace(&record, Outcome::Nothing);
            let retry = reason.map_or(Retry::Withdrawn, Retry::Rejected);
            return self.retries.push((record, retry));
        }
        let follows = || FOLLOWS_REJECTED.into();
        let parked = Outcome::Parked(record.clone(), reason.unwrap_or_else(follows));
        self.replace(&record, parked);
    }

    /// The pending records of some order keys, from the sequence `from` on.
    pub(super) fn pending_of(
        &self,
        from: u64,
        has_key: impl Fn(&str) -> bool,
    ) -> Vec<Arc<Outgoing>> {
        let sequences = from..self.first + self.entries.len() as u64;
        let pending = sequences.filter_map(|sequence| self.pending_at(sequence));
        let matching = pending.filter(|record| has_key(&record.order_key()));
        matching.cloned().collect()
    }

    /// Parks rejected records, which are sorted, and the later ones of their order keys that the transport has
    /// taken. The others follow when it takes them.
    pub(super) fn reject(&mut self, sequences: &[u64], reason: &str) {
        let reason = Arc::<str>::from(reason);
        let mut keys = BTreeSet::new();
        for sequence in sequences {
            if let Some(rejected) = self.pending_at(*sequence).cloned() {
                keys.insert(rejected.order_key().into_owned());
                self.park(rejected, Some(reason.clone()));
            }
        }
        let from = sequences.first().copied().unwrap_or(u64::MAX);
        for later in self.pending_of(from, |key| keys.contains(key)) {
            let is_taken = later.sequence < self.next;
            if later.set_aside_as.is_some() || (is_taken && later.follows_rejected()) {
                self.park(later, None);
            }
        }
        self.held.extend(keys);
    }

    /// Whether a record of the log has to follow earlier ones that are set aside.
    pub(super) fn is_held(&self, record: &Outgoing) -> bool {
        !self.held.is_empty()
            && record.follows_rejected()
            && self.held.contains(&*record.order_key())
    }

    /// Whether the next record for the transport waits at the [`Gate`].
    pub(super) fn is_gated(&self, now: Duration) -> bool {
        let Gate { keys, from, until } = &self.gate;
        let waits = |record: &Arc<Outgoing>| keys.contains(&*record.order_key());
        now < *until && self.next >= *from && self.pending_at(self.next).is_some_and(waits)
    }

    /// The next connection takes all pending records again.
    pub(super) fn rewind(&mut self) {
        let parked = self.parked.iter();
        let parked = parked.filter_map(|sequence| self.outcome_at(*sequence)?.open());
        let parked_bytes: usize = parked.map(|record| record.body.queued_bytes()).sum();
        self.untaken_bytes = self.open_bytes - parked_bytes;
        self.next = self.first;
    }

    /// Moves the positions past the entries at the front that have ended.
    pub(super) fn advance(&mut self, counters: &Counters) {
        let mut sent = 0;
        while let Some((progress, outcome)) = self
            .entries
            .pop_front_if(|(_, outcome)| outcome.open().is_none())
        {
            self.first += 1;
            match progress {
                Progress::Log(id, next) => drop(self.sent.offsets.insert(id, next)),
                Progress::Retained(retained) => self.sent.retained = retained,
                Progress::Refilled(pass) => self.refilled = pass,
                Progress::None => {}
            }
            match outcome {
                Outcome::Sent => sent += 1,
                Outcome::Skipped(source, why, count) => counters.skip(why, count, &source),
                Outcome::Pending(_) | Outcome::Parked(..) | Outcome::Nothing => {}
            }
        }
        self.next = self.next.max(self.first);
        counters.sent.inc_by(sent);
    }
}

#[cfg(test)]
mod tests {
    use mainstem_record::{EncodedRecord, PartitionIndex, TopicId};

    use super::*;
    use crate::{metrics::Metrics, outbox::Record};

    #[test]
    fn a_position_waits_for_the_first_unacknowledged_record() {
        let metrics = Metrics::new(&prometheus::Registry::new()).unwrap();
        let counters = metrics.counters("x");
        let partition = PartitionId {
            topic: TopicId(Default::default()),
            index: PartitionIndex(0),
        };
        let mut queue = Queue::default();
        for offset in [10, 11, 12].map(Offset) {
            let source = Source {
                topic: "t".into(),
                partition,
                offset,
            };
            let record = Record {
                key: None,
                encoded: EncodedRecord::new(None, None, []),
                content_bytes: 0,
            };
            queue.push(Item::Record(source, 0, Body::Record(record)));
        }
        queue.push(Item::Reached(Progress::Log(partition, Offset(20))));
        let steps = [
            (1, None, None),
            (0, Some(Skip::TooLarge), Some(12)),
            (0, None, Some(12)),
            (2, None, Some(20)),
        ];
        for (sequence, skip, position) in steps {
            queue.settle(sequence, skip);
            queue.advance(&counters);
            assert_eq!(
                queue.sent.offsets.get(&partition).map(|next| next.0),
                position
            );
        }
        assert_eq!(
            (counters.sent.get(), counters.skipped()["too_large"]),
            (2, 1)
        );
        assert_eq!((queue.open_bytes, queue.untaken_bytes), (0, 0));
    }
}
