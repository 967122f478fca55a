//! The records between the log and the remote's acknowledgement.
//!
//! The records stand in one [`queue`], in the order of sending. The reader of the log fills the
//! queue, the transport takes records and reports the remote's answers, and `set_aside/` takes the
//! rejected records.

mod freshness;
mod queue;
mod record;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use mainstem_record::TopicId;
use parking_lot::Mutex;
use tokio::sync::Notify;

use self::{
    freshness::Freshness,
    queue::{Gate, Outcome, Queue},
};
pub(crate) use self::{
    queue::{Cause, FOLLOWS_REJECTED, Item, Progress, Retry, SEEMS_TOO_LARGE},
    record::{Body, Outgoing, Record, Source, record_order_key},
};
use crate::{
    LinkSpec,
    checkpoint::{Backlog, Sent},
    failure::Failure,
    memory::{LinkMemory, STEP_BYTES_MIN},
    metrics::{Counters, Skip},
    pace::Rates,
    planted,
    selection::Selection,
    violation::Violation,
};

/// Reading of the log pauses while the queue has this many unacknowledged records.
const OPEN_MAX: u64 = 65_536;
/// Reading pauses while the queue has this many bytes of unacknowledged records.
const BYTES_MAX: usize = 16 << 20;
/// Reading pauses while the queue has this many bytes of records that the transport has not taken.
const READ_AHEAD_BYTES: usize = 512 << 10;
/// Below this many bytes of unacknowledged records, reading goes on however full the node's memory is.
/// So one small message that the remote throttles does not stop the other topics.
const FEW_BYTES: usize = STEP_BYTES_MIN / 2;
/// The bytes after which one call stops taking records.
const TAKE_BYTES: usize = 1 << 20;
/// The longest time for which the end of a retry holds up other records.
const GATE_WAIT: Duration = Duration::from_secs(3);

pub(crate) const NO_LONGER_SELECTED: &str = "it no longer matches --out";

pub(crate) struct Outbox {
    selection: Arc<Selection>,
    counters: Counters,
    rates: Rates,
    pub(crate) freshness: Freshness,
    queue: Mutex<Queue>,
    /// The memory of the open records. Locked after `queue`.
    memory: Mutex<LinkMemory>,
    filled: Notify,
    emptied: Notify,
    /// Wakes the task that sets records aside.
    pub(crate) set_aside_work: Notify,
}

// === impl Outbox ===

impl Outbox {
    pub(crate) fn new(
        selection: Arc<Selection>,
        spec: &LinkSpec,
        counters: Counters,
        sent: Sent,
    ) -> Self {
        Self {
            freshness: Freshness::new(selection.clone(), spec),
            memory: Mutex::new(LinkMemory::new(&selection.node)),
            selection,
            counters,
            rates: Rates::of(spec),
            queue: Mutex::new(Queue {
                sent,
                ..Queue::default()
            }),
            set_aside_work: Notify::new(),
            filled: Notify::new(),
            emptied: Notify::new(),
        }
    }

    fn change<T>(&self, change: impl FnOnce(&mut Queue) -> T) -> T {
        let mut queue = self.queue.lock();
        let result = change(&mut queue);
        queue.advance(&self.counters);
        self.memory.lock().set(queue.open_bytes);
        if !queue.parked.is_empty() || !queue.retries.is_empty() {
            self.set_aside_work.notify_one();
        }
        result
    }

    /// Whether the reader may add another read.
    pub(crate) fn has_room(&self) -> bool {
        let queue = self.queue.lock();
        queue.open < OPEN_MAX
            && queue.open_bytes < BYTES_MAX
            && queue.untaken_bytes < READ_AHEAD_BYTES
            && (queue.open_bytes < FEW_BYTES || self.memory.lock().room() >= STEP_BYTES_MIN)
    }

    /// The bytes of records that the node's memory allows for the next read.
    pub(crate) fn read_bytes_max(&self) -> usize {
        self.memory.lock().room().max(STEP_BYTES_MIN)
    }

    /// Waits until [`Outbox::has_room`].
    pub(crate) async fn room(&self) {
        while !self.has_room() {
            self.emptied.notified().await;
        }
    }

    pub(crate) fn push(&self, items: Vec<Item>) {
        self.change(|queue| items.into_iter().for_each(|item| queue.push(item)));
        self.filled.notify_one();
    }

    /// Waits for the next records, at least one and at most `max`. The future is cancel-safe.
    pub(crate) async fn take(&self, max: usize) -> Result<Vec<Arc<Outgoing>>, Failure> {
        let env = self.selection.node.env();
        loop {
            let now = env.now();
            let (taken, is_paced, ready_at) = self.change(|queue| {
                let taken = self.take_from(queue, max, now);
                let ready_at = if queue.is_gated(now) {
                    queue.gate.until
                } else {
                    queue.ready_at
                };
                (taken, queue.untaken_bytes > 0, ready_at)
            });
            self.emptied.notify_one();

            let taken = taken?;
            if !taken.is_empty() {
                if planted::advances_early() {
                    self.confirm(taken.iter().map(|record| record.sequence));
                }
                return Ok(taken);
            }

            if is_paced {
                env.timeout(ready_at.saturating_sub(now), self.filled.notified())
                    .await
                    .unwrap_or(())
            } else {
                self.filled.notified().await
            }
        }
    }

    fn take_from(
        &self,
        queue: &mut Queue,
        max: usize,
        now: Duration,
    ) -> Result<Vec<Arc<Outgoing>>, Failure> {
        let mut taken = Vec::new();
        let mut bytes = 0;
        if queue.untaken_bytes > 0 {
            self.selection.check()?;
        }

        while queue.untaken_bytes > 0
            && taken.len() < max
            && bytes < TAKE_BYTES
            && queue.ready_at <= now
            && !queue.is_gated(now)
        {
            let record = queue.pending_at(queue.next).cloned();
            queue.step();
            let Some(record) = record else { continue };
            queue.untaken_bytes -= record.body.queued_bytes();

            let is_retried = record.set_aside_as.is_some();
            if let Some(why) = self.freshness.staleness(&record) {
                queue.settle(record.sequence, Some(why));
                continue;
            } else if is_retried && !self.selection.names(&record) {
                queue.reject(&[record.sequence], NO_LONGER_SELECTED);
                continue;
            } else if (!is_retried || record.is_from_log) && !self.selection.allows(&record)? {
                queue.settle(record.sequence, Some(Skip::NotAuthorized));
                continue;
            } else if !is_retried && queue.is_held(&record) {
                queue.park(record, None);
                continue;
            }

            bytes += record.body.queued_bytes();
            queue.ready_at = self
                .rates
                .after(queue.ready_at, record.body.content_bytes(), now);
            taken.push(record);
        }

        Ok(taken)
    }

    /// Records that the remote has acknowledged the records with these sequences.
    pub(crate) fn confirm(&self, sequences: impl IntoIterator<Item = u64>) {
        self.change(|queue| {
            sequences
                .into_iter()
                .for_each(|sequence| queue.settle(sequence, None))
        });
        self.emptied.notify_one();
    }

    /// Skips a record, and counts the record under `why`.
    pub(crate) fn skip(&self, sequence: u64, why: Skip) {
        self.change(|queue| queue.settle(sequence, Some(why)));
        self.emptied.notify_one();
    }

    /// Whether the transport still has to send this record.
    pub(crate) fn is_pending(&self, sequence: u64) -> bool {
        self.queue.lock().pending_at(sequence).is_some()
    }

    /// The open record whose source is called `name`.
    pub(crate) fn find(&self, name: &str) -> Option<u64> {
        let queue = self.queue.lock();
        let mut open = queue
            .entries
            .iter()
            .filter_map(|entry| entry.outcome.open());
        let found = open.find(|record| record.source.to_string() == name);
        found.map(|record| record.sequence)
    }

    /// Makes the next connection take all unacknowledged records again (I-LINK-2).
    pub(crate) fn rewind(&self) {
        self.queue.lock().rewind();
    }

    /// Whether only the rate limits keep the link from sending.
    pub(crate) fn is_paced(&self, now: Duration) -> bool {
        let queue = self.queue.lock();
        queue.next == queue.first && queue.ready_at > now
    }

    /// The number of the last refill that the remote has acknowledged.
    pub(crate) fn refilled(&self) -> u64 {
        self.queue.lock().refilled
    }

    /// The local topics with an open retained message, or an open deletion of one.
    pub(crate) fn open_retained(&self) -> BTreeSet<String> {
        let queue = self.queue.lock();
        let open = queue
            .entries
            .iter()
            .filter_map(|entry| entry.outcome.open());
        let topics = open.filter_map(|record| match &record.body {
            Body::Message(message) if message.retain => Some(message.topic.clone()),
            _ => None,
        });
        topics.collect()
    }

    /// Returns the sequence below which all records have ended.
    pub(crate) fn first_sequence(&self) -> u64 {
        self.queue.lock().first
    }

    pub(crate) fn sent(&self) -> Sent {
        self.queue.lock().sent.clone()
    }

    /// Returns the positions for the checkpoint that replaces `stored`, if they uphold I-LINK-1.
    pub(crate) fn checked_sent(&self, stored: &Sent) -> Result<Sent, Violation> {
        let queue = self.queue.lock();
        queue.check(stored).map(|()| queue.sent.clone())
    }

    /// Adds the records that are neither acknowledged nor counted as skipped.
    pub(crate) fn add_unsent(&self, backlogs: &mut BTreeMap<TopicId, Backlog>) {
        for entry in &self.queue.lock().entries {
            let (source, count) = match &entry.outcome {
                Outcome::Pending(record) | Outcome::Parked(record, _)
                    if record.set_aside_as.is_some() =>
                {
                    continue;
                }
                Outcome::Pending(record) | Outcome::Parked(record, _) => (&record.source, 1),
                Outcome::Skipped(source, _, count) => (source, *count),
                Outcome::Sent | Outcome::Nothing => continue,
            };
            let backlog = backlogs
                .entry(source.partition.topic)
                .or_insert_with(|| Backlog {
                    name: source.topic.clone(),
                    unsent: 0,
                    is_read: false,
                });
            backlog.unsent += count;
        }
    }

    /// Returns the number of unacknowledged records, and the timestamp of the first. A retained
    /// message counts with the timestamp `created_ms`.
    pub(crate) fn backlog(&self, created_ms: i64) -> (u64, Option<i64>) {
        let queue = self.queue.lock();
        let first = queue.entries.front();
        let since = match first.map(|entry| (&entry.progress, &entry.outcome)) {
            Some((Progress::Log(..), outcome)) => outcome.open().map(|record| record.timestamp_ms),
            Some((Progress::Retained(_), _)) => Some(created_ms),
            _ => None,
        };
        (queue.open, since.filter(|ms| *ms >= 0))
    }
}

/// The records that are set aside.
impl Outbox {
    /// Parks records that the remote has rejected, and the later records of the same order keys, to
    /// be set aside (I-LINK-6).
    pub(crate) fn reject(&self, sequences: &[u64], reason: &str) {
        self.change(|queue| queue.reject(sequences, reason));
        self.emptied.notify_one();
    }

    /// Parks a record that the remote finds too large or invalid. The later records of its order key
    /// go on.
    pub(crate) fn reject_unfit(&self, sequence: u64, flaw: Skip, reason: &str) {
        self.change(|queue| queue.reject_unfit(sequence, flaw, reason));
        self.emptied.notify_one();
    }

    /// Returns the first parked records up to about [`TAKE_BYTES`], of all or only of the unfit ones.
    pub(crate) fn parked(&self, only_unfit: bool) -> Vec<(Arc<Outgoing>, Cause)> {
        let queue = self.queue.lock();
        let mut bytes = 0;
        let mut parked = Vec::new();
        for sequence in &queue.parked {
            if let Some(Outcome::Parked(record, cause)) = queue.outcome_at(*sequence)
                && (cause.flaw.is_some() || !only_unfit)
            {
                bytes += record.body.queued_bytes() + cause.reason.len();
                if bytes > TAKE_BYTES && !parked.is_empty() {
                    break;
                }
                parked.push((record.clone(), cause.clone()));
            }
        }
        parked
    }

    /// The bytes of the parked records that are unfit.
    pub(crate) fn parked_unfit_bytes(&self) -> usize {
        let queue = self.queue.lock();
        let bytes_at = |sequence: &u64| match queue.outcome_at(*sequence) {
            Some(Outcome::Parked(record, Cause { flaw: Some(_), .. })) => {
                record.body.queued_bytes()
            }
            _ => 0,
        };
        queue.parked.iter().map(bytes_at).sum()
    }

    /// Lets the position pass parked records that are now set aside durably.
    pub(crate) fn pass_parked<'a>(&self, records: impl Iterator<Item = &'a Arc<Outgoing>>) {
        self.change(|queue| {
            for record in records {
                if !queue.parked.contains(&record.sequence) {
                    continue;
                }
                queue.replace(record, Outcome::Nothing);
                if record.set_aside_as.is_some() {
                    queue.retries.push((record.clone(), Retry::Ended));
                }
            }
        });
        self.emptied.notify_one();
    }

    /// Forgets a parked record and the later ones of its partition, which the caller must read again.
    /// Returns their order keys, or `None` if the record is not parked any more.
    pub(crate) fn take_back(&self, first: &Outgoing) -> Option<BTreeSet<String>> {
        let keys = self.change(|queue| {
            let is_parked = queue.parked.contains(&first.sequence);
            is_parked.then(|| queue.take_back(first))
        });
        self.emptied.notify_one();
        keys
    }

    /// Holds the order keys whose records an earlier run of the link has set aside.
    pub(crate) fn hold(&self, keys: impl Iterator<Item = String>) {
        self.queue.lock().held.extend(keys);
    }

    /// Stops holding `keys`, which have no set-aside records left. Returns the keys that stay held
    /// because of a parked record.
    pub(crate) fn release(&self, keys: BTreeSet<String>) -> BTreeSet<String> {
        let mut queue = self.queue.lock();
        let mut kept = BTreeSet::new();
        let parked = queue
            .parked
            .iter()
            .filter_map(|sequence| queue.outcome_at(*sequence)?.open());
        for record in parked {
            kept.extend(keys.get(&*record.order_key()).cloned());
        }
        for key in keys.difference(&kept) {
            queue.held.remove(key);
        }
        kept
    }

    /// Notes that the last record of a Kafka link's order key is an inbound one that is unfit.
    pub(crate) fn note_unreplaced(&self, key: String) {
        self.queue.lock().unreplaced.insert(key);
    }

    /// Notes an inbound record of a local Kafka topic, which replaces any unfit one of its key.
    pub(crate) fn note_replacement(&self, topic: &str, key: Option<&[u8]>) {
        let unreplaced = &mut self.queue.lock().unreplaced;
        if !unreplaced.is_empty() {
            unreplaced.remove(&*record_order_key(topic, key));
        }
    }

    /// Returns those of a Kafka link's order `keys` that have had no record since their last unfit one.
    /// Only this run of the link counts.
    pub(crate) fn unreplaced(&self, mut keys: BTreeSet<String>) -> BTreeSet<String> {
        let queue = self.queue.lock();
        keys.retain(|key| queue.unreplaced.contains(key));
        if !keys.is_empty() {
            for open in queue.pending_of(queue.first, |key| keys.contains(key)) {
                keys.remove(&*open.order_key());
            }
        }
        keys
    }

    /// Begins to watch order keys for new records, until [`Outbox::push_retried`].
    pub(crate) fn watch(&self, topics: BTreeSet<String>) {
        self.queue.lock().unchanged = topics;
    }

    /// Adds set-aside records for another try. `ending` holds the order keys whose last set-aside
    /// record is among `records`.
    ///
    /// An unfit record is marked as resent, unless its number is in `present_values` and its
    /// [watched](Outbox::watch) order key has had no new record.
    pub(crate) fn push_retried(
        &self,
        records: Vec<Outgoing>,
        present_values: &BTreeSet<u64>,
        ending: BTreeSet<String>,
    ) {
        let until = self.selection.node.env().now() + GATE_WAIT;
        self.change(|queue| {
            let unchanged = std::mem::take(&mut queue.unchanged);
            for mut record in records {
                let is_present = record
                    .set_aside_as
                    .is_some_and(|number| present_values.contains(&number))
                    && unchanged.contains(&*record.order_key());
                if record.is_unfit && !is_present {
                    record.body.mark_resent();
                }
                queue.push(Item::Retried(record));
            }

            let from = queue.end;
            queue.gate = Gate {
                keys: ending,
                from,
                until,
            };
        });
        self.filled.notify_one();
    }

    /// Releases the live records that waited for the retried records to end.
    pub(crate) fn open_gate(&self) {
        self.queue.lock().gate = Gate::default();
        self.filled.notify_one();
    }

    /// Whether messages of a local MQTT topic are set aside.
    pub(crate) fn is_held(&self, topic: &str) -> bool {
        self.queue.lock().held.contains(topic)
    }

    /// Takes back the retried records of an order key that the remote has not acknowledged.
    pub(crate) fn withdraw(&self, key: &str) {
        self.change(|queue| {
            let pending = queue
                .pending_of(queue.first, |other| other == key)
                .into_iter();
            for record in pending.filter(|record| record.set_aside_as.is_some()) {
                queue.park(record, None);
            }
        });
        self.emptied.notify_one();
    }

    /// The outcomes of retried records since the last call.
    pub(crate) fn take_retries(&self) -> Vec<(Arc<Outgoing>, Retry)> {
        std::mem::take(&mut self.queue.lock().retries)
    }
}
