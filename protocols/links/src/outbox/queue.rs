//! The queue of an outbox. This module does no I/O.
//!
//! Positions advance only as entries leave the front of the queue. A position therefore never
//! passes an open record (I-LINK-1), in whatever order the acknowledgements arrive.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use mainstem_broker::{Message, QoS};
use mainstem_record::{Offset, PartitionId};

use super::record::{Body, Outgoing, Source};
use crate::{
    checkpoint::{RetainedSent, Sent},
    metrics::{Counters, Skip},
    violation::Violation,
};

/// The reason of a record that the remote has not rejected itself.
pub(crate) const FOLLOWS_REJECTED: &str = "an earlier message of its topic is set aside";

/// The reason of a large message at which a remote closes the connection without saying why. Such a
/// message is unfit only by a guess, and so is never skipped.
pub(crate) const SEEMS_TOO_LARGE: &str = "the remote closes the connection at a message of this size, \
    which may be too large or denied; give its limit as --max-packet-size";

/// The number of entries that end behind an open record before the queue drops them.
const THIN_AFTER: usize = 8192;

/// Keeps the transport from taking the next live record of some order keys while the last set-aside
/// records of these keys are in flight. A busy key would otherwise always have a new record set
/// aside, and never go live.
#[derive(Default)]
pub(super) struct Gate {
    pub(super) keys: BTreeSet<String>,
    /// The sequence after the last set-aside records.
    pub(super) from: u64,
    pub(super) until: Duration,
}

/// An addition to the queue.
pub(crate) enum Item {
    /// A record of the log, with its timestamp.
    Record(Source, i64, Body),
    /// A retained message, which is sent besides the log.
    Retained(Source, Arc<Message>, Progress),
    /// A set-aside record for another try. The queue assigns the sequence.
    Retried(Outgoing),
    /// A run of records that cannot be sent: the first record, the next offset to read, the reason
    /// and the count.
    Lost(Source, Offset, Skip, u64),
    /// A position below which nothing is left to send.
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
    /// The record is acknowledged or skipped.
    Ended,
    /// The remote has rejected the record again, for this reason.
    Rejected(Arc<str>),
    /// The record is not sent, because of an earlier record or an operator.
    Withdrawn,
}

/// The cause for which a record is to be set aside.
#[derive(Clone)]
pub(crate) struct Cause {
    pub(crate) reason: Arc<str>,
    /// `None` unless the record is unfit. It is then skipped for this flaw if there is no room.
    pub(crate) flaw: Option<Skip>,
}

pub(super) enum Outcome {
    Pending(Arc<Outgoing>),
    /// The record is to be set aside, and is not stored durably yet.
    Parked(Arc<Outgoing>, Cause),
    Sent,
    Skipped(Source, Skip, u64),
    Nothing,
}

pub(super) struct Entry {
    sequence: u64,
    pub(super) progress: Progress,
    pub(super) outcome: Outcome,
}

#[derive(Default)]
pub(super) struct Queue {
    /// The entries in the order of their sequences, which have gaps where ended ones were dropped.
    pub(super) entries: VecDeque<Entry>,
    /// The sequence of the next new entry.
    pub(super) end: u64,
    /// The number of entries that have been added since ended ones were last dropped.
    pub(super) added: usize,
    /// The acknowledgements that the link's counter still lacks.
    pub(super) uncounted: u64,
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
    /// The time at which the rate limits allow the next record.
    pub(super) ready_at: Duration,
    /// The sequences of the parked records.
    pub(super) parked: BTreeSet<u64>,
    /// The order keys that have parked or set-aside records. Later records of these keys are parked
    /// too.
    pub(super) held: BTreeSet<String>,
    pub(super) gate: Gate,
    /// The order keys that have had no new record since [`super::Outbox::watch`].
    pub(super) unchanged: BTreeSet<String>,
    /// The order keys of a Kafka link whose last record in either direction is unfit.
    pub(super) unreplaced: BTreeSet<String>,
    /// The outcomes of retried records, and of parked records that an operator has skipped.
    pub(super) retries: Vec<(Arc<Outgoing>, Retry)>,
}

impl Outcome {
    /// Returns the record as long as the position must not pass the record.
    pub(super) fn open(&self) -> Option<&Arc<Outgoing>> {
        match self {
            Self::Pending(record) | Self::Parked(record, _) => Some(record),
            Self::Sent | Self::Skipped(..) | Self::Nothing => None,
        }
    }

    fn count_skip(&self, counters: &Counters) {
        if let Self::Skipped(source, why, count) = self {
            counters.skip(*why, *count, source);
        }
    }
}

// === impl Queue ===

impl Queue {
    pub(super) fn push(&mut self, item: Item) {
        let sequence = self.end;
        let is_from_log = matches!(item, Item::Record(..));
        let live = |source, timestamp_ms, body| Outgoing {
            sequence,
            source,
            timestamp_ms,
            body,
            set_aside_as: None,
            is_unfit: false,
            is_from_log,
        };

        let (progress, record) = match item {
            Item::Record(source, timestamp_ms, body) => {
                let progress = Progress::Log(source.partition, source.offset.next());
                #[cfg(debug_assertions)]
                if crate::planted::SKIPS_RECORD.take() {
                    self.sent
                        .offsets
                        .insert(source.partition, source.offset.next());
                }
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
                return self.add(progress, outcome);
            }
            Item::Reached(progress) => {
                if let (Some(Progress::Log(last, end)), Progress::Log(id, next)) = (
                    self.entries.back_mut().map(|last| &mut last.progress),
                    &progress,
                ) && last == id
                {
                    *end = *next;
                    return;
                }
                return self.add(progress, Outcome::Nothing);
            }
        };

        if !self.unchanged.is_empty() && record.set_aside_as.is_none() {
            self.unchanged.remove(&*record.order_key());
        }
        self.open += 1;
        self.open_bytes += record.body.queued_bytes();
        self.untaken_bytes += record.body.queued_bytes();
        let pending = Outcome::Pending(Arc::new(record));
        self.add(progress, pending);
    }

    fn add(&mut self, progress: Progress, outcome: Outcome) {
        let sequence = self.end;
        self.entries.push_back(Entry {
            sequence,
            progress,
            outcome,
        });
        self.end += 1;
        self.added += 1;
    }

    /// Returns the index of the first entry from `sequence` on.
    fn index_from(&self, sequence: u64) -> usize {
        self.entries
            .partition_point(|entry| entry.sequence < sequence)
    }

    pub(super) fn outcome_at(&self, sequence: u64) -> Option<&Outcome> {
        let entry = self.entries.get(self.index_from(sequence))?;
        (entry.sequence == sequence).then_some(&entry.outcome)
    }

    /// Moves `next` to the following entry.
    pub(super) fn step(&mut self) {
        let following = self.entries.get(self.index_from(self.next + 1));
        self.next = following.map_or(self.end, |entry| entry.sequence);
    }

    pub(super) fn pending_at(&self, sequence: u64) -> Option<&Arc<Outgoing>> {
        match self.outcome_at(sequence)? {
            Outcome::Pending(record) => Some(record),
            _ => None,
        }
    }

    /// Replaces the outcome of an open record.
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
        let index = self.index_from(sequence);
        self.entries[index].outcome = outcome;
    }

    /// Ends a record as skipped, or as acknowledged if `skip` is `None`. An acknowledgement does
    /// not end a parked record.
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
        self.uncounted += u64::from(skip.is_none());
        if !self.unreplaced.is_empty() {
            self.unreplaced.remove(&*record.order_key());
        }
        if was_parked || record.set_aside_as.is_some() {
            self.retries.push((record, Retry::Ended));
        }
    }

    /// Parks a pending record. A retried record instead goes back to the set-aside messages.
    pub(super) fn park(&mut self, record: Arc<Outgoing>, reason: Option<Arc<str>>) {
        if record.set_aside_as.is_some() {
            self.replace(&record, Outcome::Nothing);
            let retry = reason.map_or(Retry::Withdrawn, Retry::Rejected);
            return self.retries.push((record, retry));
        }
        let cause = Cause {
            reason: reason.unwrap_or_else(|| FOLLOWS_REJECTED.into()),
            flaw: None,
        };
        self.replace(&record, Outcome::Parked(record.clone(), cause));
    }

    /// Parks a record that is too large or invalid, without the later records of its order key. A
    /// message of QoS 0 is skipped instead, unless it only [seems](SEEMS_TOO_LARGE) too large.
    pub(super) fn reject_unfit(&mut self, sequence: u64, flaw: Skip, reason: &str) {
        let Some(record) = self.pending_at(sequence).cloned() else {
            return;
        };
        if record.is_unfit {
            return self.park(record, Some(reason.into()));
        }
        match &record.body {
            Body::Message(message) => {
                if message.qos == QoS::AtMostOnce && reason != SEEMS_TOO_LARGE {
                    return self.settle(sequence, Some(flaw));
                }
            }
            Body::Record(_) => {
                self.unreplaced.insert(record.order_key().into_owned());
            }
        }

        // A record of a held order key is stored anew too, so that it no longer holds the others.
        let cause = Cause {
            reason: reason.into(),
            flaw: Some(flaw),
        };
        self.replace(&record, Outcome::Parked(record.clone(), cause));
    }

    /// The pending records of some order keys, from the sequence `from` on.
    pub(super) fn pending_of(
        &self,
        from: u64,
        has_key: impl Fn(&str) -> bool,
    ) -> Vec<Arc<Outgoing>> {
        self.entries
            .range(self.index_from(from)..)
            .filter(|entry| matches!(entry.outcome, Outcome::Pending(_)))
            .filter_map(|entry| entry.outcome.open())
            .filter(|record| has_key(&record.order_key()))
            .cloned()
            .collect()
    }

    /// Parks the rejected records, and the later records of the same order keys that the transport
    /// has taken. The other records of these keys are parked when taken. `sequences` must be
    /// sorted.
    pub(super) fn reject(&mut self, sequences: &[u64], reason: &str) {
        let reason = Arc::<str>::from(reason);
        let mut keys = BTreeSet::new();
        for sequence in sequences {
            if let Some(rejected) = self.pending_at(*sequence).cloned() {
                if !rejected.is_unfit {
                    keys.insert(rejected.order_key().into_owned());
                }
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

    /// Forgets the entries of a parked record's partition from that record on, so that no position
    /// passes them until they are read again. Returns the order keys of the forgotten records.
    pub(super) fn take_back(&mut self, first: &Outgoing) -> BTreeSet<String> {
        let partition = first.source.partition;
        let mut keys = BTreeSet::new();
        for index in self.index_from(first.sequence)..self.entries.len() {
            let entry = &mut self.entries[index];
            if !matches!(entry.progress, Progress::Log(id, _) if id == partition) {
                continue;
            }

            entry.progress = Progress::None;
            match entry.outcome.open().cloned() {
                Some(record) => {
                    keys.insert(record.order_key().into_owned());
                    self.replace(&record, Outcome::Nothing);
                }
                None => entry.outcome = Outcome::Nothing,
            }
        }
        keys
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

    /// Makes the next connection take all pending records again.
    pub(super) fn rewind(&mut self) {
        let parked_bytes: usize = self
            .parked
            .iter()
            .filter_map(|sequence| self.outcome_at(*sequence)?.open())
            .map(|record| record.body.queued_bytes())
            .sum();
        self.untaken_bytes = self.open_bytes - parked_bytes;
        self.next = self.first;
    }

    /// Moves the positions past the entries at the front that have ended.
    pub(super) fn advance(&mut self, counters: &Counters) {
        while let Some(ended) = self
            .entries
            .pop_front_if(|entry| entry.outcome.open().is_none())
        {
            match ended.progress {
                Progress::Log(id, next) => drop(self.sent.offsets.insert(id, next)),
                Progress::Retained(retained) => self.sent.retained = retained,
                Progress::Refilled(pass) => self.refilled = pass,
                Progress::None => {}
            }
            ended.outcome.count_skip(counters);
        }
        counters.sent.inc_by(std::mem::take(&mut self.uncounted));

        let ended = self.entries.len().saturating_sub(self.open as usize);
        if ended.min(self.added) >= THIN_AFTER {
            self.drop_ended(counters);
        }

        self.first = self
            .entries
            .front()
            .map_or(self.end, |entry| entry.sequence);
        self.next = self.next.max(self.first);
    }

    /// Checks that the queue still holds every open record, and that no position has passed one.
    /// A record below the `stored` position is a repeat, so a stored position never fails.
    pub(super) fn check(&self, stored: &Sent) -> Result<(), Violation> {
        let mut found = 0;
        for entry in &self.entries {
            let Some(record) = entry.outcome.open() else {
                continue;
            };
            found += 1;
            let is_passed_by = |sent: &Sent| match &entry.progress {
                Progress::Log(id, _) => sent.offsets.get(id) > Some(&record.source.offset),
                Progress::Retained(_) => sent.retained == RetainedSent::All,
                Progress::Refilled(_) | Progress::None => false,
            };
            if is_passed_by(&self.sent) && !is_passed_by(stored) {
                return Err(Violation::Passed(record.source.clone()));
            }
        }
        let expected = self.open;
        if found != expected {
            return Err(Violation::Miscounted { expected, found });
        }
        Ok(())
    }

    /// Drops the ended entries whose position a later entry replaces, so that an open record at the
    /// front does not let the messages of other topics fill the queue. The positions then advance
    /// in larger steps.
    fn drop_ended(&mut self, counters: &Counters) {
        self.added = 0;
        let mut later_partitions = BTreeSet::new();
        let mut has_later_retained = false;
        for entry in std::mem::take(&mut self.entries).into_iter().rev() {
            let is_replaced = match &entry.progress {
                Progress::Log(id, _) => !later_partitions.insert(*id),
                Progress::Retained(_) => std::mem::replace(&mut has_later_retained, true),
                Progress::Refilled(_) => false,
                Progress::None => true,
            };
            if is_replaced && entry.outcome.open().is_none() {
                entry.outcome.count_skip(counters);
            } else {
                self.entries.push_front(entry);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use mainstem_record::{EncodedRecord, PartitionIndex, TopicId};

    use super::*;
    use crate::{metrics::Metrics, outbox::Record};

    /// Returns a queue with the records 10 to 12 of a partition that is read up to offset 20.
    fn three_records() -> (Queue, PartitionId) {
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
                age_ms: 0,
                is_outdated: false,
                key: None,
                encoded: EncodedRecord::new(None, None, []),
                content_bytes: 0,
            };
            queue.push(Item::Record(source, 0, Body::Record(record)));
        }
        queue.push(Item::Reached(Progress::Log(partition, Offset(20))));
        (queue, partition)
    }

    #[test]
    fn a_position_past_an_open_record_fails_the_check_unless_it_is_stored() {
        let (mut queue, partition) = three_records();
        queue.sent.offsets.insert(partition, Offset(10));
        queue.check(&Sent::default()).unwrap();
        queue.reject(&[0], "denied");
        queue.sent.offsets.insert(partition, Offset(11));
        assert!(matches!(
            queue.check(&Sent::default()),
            Err(Violation::Passed(_))
        ));
        queue.check(&queue.sent).unwrap();
    }

    #[test]
    fn an_open_retained_message_that_counts_as_sent_fails_the_check() {
        let (mut queue, _) = three_records();
        queue.entries[0].progress = Progress::Retained(RetainedSent::Through("b".into()));
        queue.sent.retained = RetainedSent::Through("a".into());
        queue.check(&Sent::default()).unwrap();
        queue.sent.retained = RetainedSent::All;
        assert!(matches!(
            queue.check(&Sent::default()),
            Err(Violation::Passed(_))
        ));
    }

    #[test]
    fn a_queue_that_has_dropped_an_open_record_fails_the_check() {
        let (mut queue, _) = three_records();
        queue.entries.pop_front();
        assert!(matches!(
            queue.check(&Sent::default()),
            Err(Violation::Miscounted {
                expected: 3,
                found: 2
            })
        ));
    }

    #[test]
    fn no_position_passes_a_record_that_is_taken_back() {
        let metrics = Metrics::new(&prometheus::Registry::new()).unwrap();
        let (mut queue, partition) = three_records();
        let second = queue.pending_at(1).unwrap().clone();
        queue.reject(&[1], "denied");
        queue.settle(2, None);

        queue.take_back(&second);
        queue.settle(0, None);
        queue.advance(&metrics.counters("x"));
        assert_eq!(queue.sent.offsets[&partition], Offset(11));
        assert_eq!((queue.open, queue.parked.len()), (0, 0));
        assert_eq!((queue.open_bytes, queue.untaken_bytes), (0, 0));
    }

    #[test]
    fn a_position_waits_for_the_first_unacknowledged_record() {
        let metrics = Metrics::new(&prometheus::Registry::new()).unwrap();
        let counters = metrics.counters("x");
        let (mut queue, partition) = three_records();
        let steps = [
            (1, None, None),
            (0, Some(Skip::TooLarge), Some(12)),
            (0, None, Some(12)),
            (2, None, Some(20)),
        ];
        for (sequence, skip, position) in steps {
            queue.settle(sequence, skip);
            queue.advance(&counters);
            queue.check(&Sent::default()).unwrap();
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
