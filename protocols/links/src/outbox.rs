//! The records between the log and the remote's acknowledgement.
//!
//! They stand in one queue, in the order in which they are sent. Positions move as entries leave its front,
//! so they pass nothing that is still unacknowledged (I-LINK-1), whatever order the acknowledgements have.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use mainstem_broker::Message;
use mainstem_record::{EncodedRecord, Offset, PartitionId, TopicId};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::{
    LinkSpec,
    checkpoint::{Backlog, RetainedSent, Sent},
    failure::Failure,
    metrics::{Counters, Skip},
    pace::Rates,
    planted,
    selection::Selection,
};

/// The log is not read while the queue has this many entries,
const ENTRIES_MAX: usize = 65_536;
/// or this many bytes of unacknowledged records,
const BYTES_MAX: usize = 16 << 20;
/// or this many bytes of records that the transport has not taken.
const READ_AHEAD_BYTES: usize = 512 << 10;
/// One call takes records until they have this many bytes.
const TAKE_BYTES: usize = 1 << 20;
/// What a record costs in memory besides its content.
const OVERHEAD_BYTES: usize = 128;

/// Where a record is stored.
#[derive(Debug, Clone)]
pub(crate) struct Source {
    pub(crate) topic: Arc<str>,
    pub(crate) partition: PartitionId,
    pub(crate) offset: Offset,
}

/// A record of a Kafka link.
#[derive(Debug, Clone)]
pub(crate) struct Record {
    pub(crate) key: Option<Bytes>,
    /// With the link's mark.
    pub(crate) encoded: EncodedRecord,
    /// Of its key, value and own headers.
    pub(crate) content_bytes: usize,
}

#[derive(Debug)]
pub(crate) enum Body {
    Message(Arc<Message>),
    Record(Record),
}

/// A record to send.
#[derive(Debug)]
pub(crate) struct Outgoing {
    /// Its place in the queue.
    pub(crate) sequence: u64,
    pub(crate) source: Source,
    pub(crate) timestamp_ms: i64,
    pub(crate) body: Body,
}

/// What the reader of the log adds to the queue.
pub(crate) enum Item {
    /// A record of the log, with its timestamp.
    Record(Source, i64, Body),
    /// A retained message from before the link's start.
    Retained(Source, Arc<Message>),
    /// This many records from the source on cannot be sent. The log goes on at the offset.
    Lost(Source, Offset, Skip, u64),
    /// Nothing is left to send below this.
    Reached(Progress),
}

/// What is sent once an entry and all before it are.
pub(crate) enum Progress {
    Log(PartitionId, Offset),
    Retained(RetainedSent),
}

enum Outcome {
    Pending(Arc<Outgoing>),
    Sent,
    Skipped(Source, Skip, u64),
    Nothing,
}

#[derive(Default)]
struct Queue {
    entries: VecDeque<(Progress, Outcome)>,
    /// The sequence of the first entry.
    first: u64,
    /// The sequence of the next entry for the transport; at least `first`.
    next: u64,
    pending: u64,
    pending_bytes: usize,
    /// Of the pending records from `next` on.
    untaken_bytes: usize,
    sent: Sent,
    /// When the rates allow the next record.
    ready_at: Duration,
}

pub(crate) struct Outbox {
    selection: Arc<Selection>,
    counters: Counters,
    rates: Rates,
    queue: Mutex<Queue>,
    filled: Notify,
    emptied: Notify,
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (index, offset) = (self.partition.index.0, self.offset.0);
        write!(f, "{}-{index} offset {offset}", self.topic)
    }
}

// === impl Body ===

impl Body {
    /// The bytes of its content, which `max_bytes_per_second` limits.
    fn content_bytes(&self) -> usize {
        match self {
            Self::Message(message) => {
                message.queued_bytes() - mainstem_broker_mapping::QUEUED_OVERHEAD_BYTES
            }
            Self::Record(record) => record.content_bytes,
        }
    }

    /// What it costs in memory.
    pub(crate) fn queued_bytes(&self) -> usize {
        let bytes = match self {
            Self::Message(_) => self.content_bytes(),
            Self::Record(it) => it.encoded.size_bytes() + it.key.as_ref().map_or(0, Bytes::len),
        };
        bytes + OVERHEAD_BYTES
    }
}

// === impl Queue ===

impl Queue {
    fn push(&mut self, item: Item) {
        let sequence = self.first + self.entries.len() as u64;
        let (progress, source, timestamp_ms, body) = match item {
            Item::Record(source, timestamp_ms, body) => {
                let progress = Progress::Log(source.partition, source.offset.next());
                (progress, source, timestamp_ms, body)
            }
            Item::Retained(source, message) => {
                let through = RetainedSent::Through(message.topic.as_str().into());
                let timestamp_ms = message.timestamp_ms;
                let body = Body::Message(message);
                (Progress::Retained(through), source, timestamp_ms, body)
            }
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
        self.pending += 1;
        self.pending_bytes += body.queued_bytes();
        self.untaken_bytes += body.queued_bytes();
        let record = Arc::new(Outgoing {
            sequence,
            source,
            timestamp_ms,
            body,
        });
        self.entries.push_back((progress, Outcome::Pending(record)));
    }

    fn pending_at(&self, sequence: u64) -> Option<&Arc<Outgoing>> {
        let index = usize::try_from(sequence.checked_sub(self.first)?).ok()?;
        match self.entries.get(index)? {
            (_, Outcome::Pending(record)) => Some(record),
            _ => None,
        }
    }

    /// Ends a record, if it is pending. Without a reason to skip it, it is acknowledged.
    fn settle(&mut self, sequence: u64, skip: Option<Skip>) {
        let Some(record) = self.pending_at(sequence) else {
            return;
        };
        let bytes = record.body.queued_bytes();
        let skipped = |why| Outcome::Skipped(record.source.clone(), why, 1);
        let outcome = skip.map_or(Outcome::Sent, skipped);
        self.entries[(sequence - self.first) as usize].1 = outcome;
        self.pending -= 1;
        self.pending_bytes -= bytes;
        if sequence >= self.next {
            self.untaken_bytes -= bytes;
        }
    }

    /// Moves the positions past the entries at the front that have ended.
    fn advance(&mut self, counters: &Counters) {
        let mut sent = 0;
        while self.pending_at(self.first).is_none()
            && let Some((progress, outcome)) = self.entries.pop_front()
        {
            self.first += 1;
            match progress {
                Progress::Log(id, next) => drop(self.sent.offsets.insert(id, next)),
                Progress::Retained(retained) => self.sent.retained = retained,
            }
            match outcome {
                Outcome::Sent => sent += 1,
                Outcome::Skipped(source, why, count) => counters.skip(why, count, &source),
                Outcome::Pending(_) | Outcome::Nothing => {}
            }
        }
        self.next = self.next.max(self.first);
        counters.sent.inc_by(sent);
    }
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
            selection,
            counters,
            rates: Rates::of(spec),
            queue: Mutex::new(Queue {
                sent,
                ..Queue::default()
            }),
            filled: Notify::new(),
            emptied: Notify::new(),
        }
    }

    fn change<T>(&self, change: impl FnOnce(&mut Queue) -> T) -> T {
        let mut queue = self.queue.lock();
        let result = change(&mut queue);
        queue.advance(&self.counters);
        result
    }

    /// Whether the reader may add another read.
    pub(crate) fn has_room(&self) -> bool {
        let queue = self.queue.lock();
        queue.entries.len() < ENTRIES_MAX
            && queue.pending_bytes < BYTES_MAX
            && queue.untaken_bytes < READ_AHEAD_BYTES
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

    /// Waits for the next records, at least one and at most `max`. Cancelling it loses nothing.
    pub(crate) async fn take(&self, max: usize) -> Result<Vec<Arc<Outgoing>>, Failure> {
        let env = &self.selection.core.env;
        loop {
            let now = env.now();
            let (taken, is_paced, ready_at) = self.change(|queue| {
                let taken = self.take_from(queue, max, now);
                (taken, queue.untaken_bytes > 0, queue.ready_at)
            });
            self.emptied.notify_one();
            let taken = taken?;
            if !taken.is_empty() {
                if planted::advances_early() {
                    self.confirm(taken.iter().map(|record| record.sequence));
                }
                return Ok(taken);
            }
            match is_paced {
                true => env.sleep(ready_at.saturating_sub(now)).await,
                false => self.filled.notified().await,
            }
        }
    }

    fn take_from(
        &self,
        queue: &mut Queue,
        max: usize,
        now: Duration,
    ) -> Result<Vec<Arc<Outgoing>>, Failure> {
        let (mut taken, mut bytes) = (Vec::new(), 0);
        if queue.untaken_bytes > 0 {
            self.selection.check()?;
        }
        while queue.untaken_bytes > 0
            && taken.len() < max
            && bytes < TAKE_BYTES
            && queue.ready_at <= now
        {
            let record = queue.pending_at(queue.next).cloned();
            queue.next += 1;
            let Some(record) = record else { continue };
            queue.untaken_bytes -= record.body.queued_bytes();
            if !self.selection.allows(&record)? {
                queue.settle(record.sequence, Some(Skip::NotAuthorized));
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

    /// The remote has acknowledged these.
    pub(crate) fn confirm(&self, sequences: impl IntoIterator<Item = u64>) {
        self.change(|queue| sequences.into_iter().for_each(|it| queue.settle(it, None)));
        self.emptied.notify_one();
    }

    /// This record can never pass.
    pub(crate) fn skip(&self, sequence: u64, why: Skip) {
        self.change(|queue| queue.settle(sequence, Some(why)));
        self.emptied.notify_one();
    }

    /// The pending record whose source is called `name`.
    pub(crate) fn find(&self, name: &str) -> Option<u64> {
        let queue = self.queue.lock();
        queue.entries.iter().find_map(|(_, outcome)| match outcome {
            Outcome::Pending(it) if it.source.to_string() == name => Some(it.sequence),
            _ => None,
        })
    }

    /// A connection has ended: the next one takes all that is unacknowledged again (I-LINK-2).
    pub(crate) fn rewind(&self) {
        let mut queue = self.queue.lock();
        (queue.next, queue.untaken_bytes) = (queue.first, queue.pending_bytes);
    }

    /// All records below this sequence have ended.
    pub(crate) fn first_sequence(&self) -> u64 {
        self.queue.lock().first
    }

    pub(crate) fn sent(&self) -> Sent {
        self.queue.lock().sent.clone()
    }

    /// Adds the records that are neither acknowledged nor counted as skipped.
    pub(crate) fn add_unsent(&self, backlogs: &mut BTreeMap<TopicId, Backlog>) {
        for (_, outcome) in &self.queue.lock().entries {
            let (source, count) = match outcome {
                Outcome::Pending(record) => (&record.source, 1),
                Outcome::Skipped(source, _, count) => (source, *count),
                Outcome::Sent | Outcome::Nothing => continue,
            };
            let backlog = backlogs.entry(source.partition.topic);
            let backlog = backlog.or_insert_with(|| Backlog {
                name: source.topic.clone(),
                unsent: 0,
                is_read: false,
            });
            backlog.unsent += count;
        }
    }

    /// How many records are unacknowledged, and the timestamp of the first. A retained message counts as
    /// of `created_ms`.
    pub(crate) fn backlog(&self, created_ms: i64) -> (u64, Option<i64>) {
        let queue = self.queue.lock();
        let since = match queue.entries.front() {
            Some((Progress::Log(..), Outcome::Pending(record))) => Some(record.timestamp_ms),
            Some((Progress::Retained(_), _)) => Some(created_ms),
            _ => None,
        };
        (queue.pending, since.filter(|ms| *ms >= 0))
    }
}

#[cfg(test)]
mod tests {
    use mainstem_record::PartitionIndex;

    use super::*;
    use crate::metrics::Metrics;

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
            assert_eq!(queue.sent.offsets.get(&partition).map(|it| it.0), position);
        }
        assert_eq!(
            (counters.sent.get(), counters.skipped()["too_large"]),
            (2, 1)
        );
        assert_eq!((queue.pending_bytes, queue.untaken_bytes), (0, 0));
    }
}
