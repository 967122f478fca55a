//! Keeps a leader's newest answers for one partition, and serves the local readers from them.

use std::{
    collections::VecDeque,
    ops::Range,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use bytes::Bytes;
use mainstem_log::{Chunk, Ends, Read};
use mainstem_metadata::{Image, PartitionRecord};
use mainstem_record::{BatchHeader, Batches, Offset, PartitionId};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::routing::interest::{Omitted, TailAnswer};

/// The maximum size of the records that a tail keeps for slightly lagging readers.
const TAIL_BYTES_MAX: usize = 2 << 20;

/// The newest committed records and the end offsets of one partition, as the leader reports them.
pub(in crate::routing) struct Tail {
    pub(super) id: PartitionId,
    state: Mutex<TailState>,
    subscribers: Mutex<Subscribers>,
    /// Whether a reader has arrived since the last check. A Fetch holds the tail only while the
    /// Fetch runs.
    pub(super) is_wanted: AtomicBool,
}

/// The readers that a tail wakes.
#[derive(Default)]
struct Subscribers {
    last_number: u64,
    list: Vec<(u64, Arc<Notify>)>,
    /// The number of subscriptions with [`Demand::All`].
    needing_all: usize,
}

/// The records that the holder of a [`TailSubscription`] reads.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::routing) enum Demand {
    All,
    /// The records that the filters of the node's [`crate::routing::interest::Interest`] match.
    Matching,
}

/// A subscription that wakes a reader of a tail. Dropping the value ends the subscription.
pub(in crate::routing) struct TailSubscription {
    tail: Arc<Tail>,
    number: u64,
    demand: Demand,
}

#[derive(Default)]
struct TailState {
    /// `None` until the leader has answered for the first time.
    ends: Option<Ends>,
    /// In the order of their offsets, which do not overlap.
    chunks: VecDeque<CachedChunk>,
    bytes: usize,
    /// See [`Tail::detached_since`].
    detached_since: Option<Duration>,
    /// See [`Tail::demand_all_until`].
    needs_all_until: Duration,
}

/// One answer of the leader.
struct CachedChunk {
    offsets: Range<Offset>,
    /// The batches may repeat those of earlier chunks, because a request that is sent again in a
    /// new leader epoch can get two responses.
    batches: Bytes,
    /// `None` if the chunk has all records of `offsets`.
    omitted: Option<Arc<Omitted>>,
}

// === impl Tail ===

impl Tail {
    pub(super) fn new(id: PartitionId) -> Self {
        Self {
            id,
            state: Mutex::default(),
            subscribers: Mutex::default(),
            is_wanted: AtomicBool::new(false),
        }
    }

    pub(in crate::routing) fn ends(&self) -> Option<Ends> {
        self.state.lock().ends
    }

    /// At a gateway, returns the time since which no leader has responded.
    pub(in crate::routing) fn detached_since(&self) -> Option<Duration> {
        self.state.lock().detached_since
    }

    /// Records that no leader has responded at `now`.
    pub(super) fn note_detached(&self, now: Duration) {
        self.state.lock().detached_since.get_or_insert(now);
    }

    pub(super) fn note_attached(&self) {
        self.state.lock().detached_since = None;
    }

    /// Drops the oldest chunks until the rest fits, even if none is left. Returns the size of the rest.
    pub(super) fn trim(&self, bytes_max: usize) -> usize {
        let mut state = self.state.lock();
        state.trim(bytes_max, 0);
        state.bytes
    }

    /// Asks the leader for all records until the time `until`, for a reader without a subscription.
    pub(in crate::routing) fn demand_all_until(&self, until: Duration) {
        let mut state = self.state.lock();
        state.needs_all_until = state.needs_all_until.max(until);
    }

    pub(super) fn needs_all(&self, now: Duration) -> bool {
        let has_subscriber = self.subscribers.lock().needing_all > 0;
        has_subscriber || now < self.state.lock().needs_all_until
    }

    /// Whether `offset` lies in a partial chunk.
    pub(in crate::routing) fn is_partial_at(&self, offset: Offset) -> bool {
        let state = self.state.lock();
        let cached = state.chunk_at(offset);
        cached.is_some_and(|cached| cached.omitted.is_some())
    }

    /// Returns the partial chunk at the start of `range`, without the batches that begin at or above
    /// the end of `range`. Returns `None` if no partial chunk holds that offset.
    pub(in crate::routing) fn read_partial(
        &self,
        image: &Image,
        range: Range<Offset>,
    ) -> Option<(Chunk, Arc<Omitted>)> {
        let state = self.state.lock();
        let cached = state.chunk_at(range.start)?;
        let omitted = cached.omitted.clone()?;
        if range.is_empty() || !is_as_appended(image.partition(self.id)?, range.start) {
            return None;
        }
        Some((cached.below(range.end), omitted))
    }

    /// Returns the cached records from `from` on, or `None` if the offset needs a remote read.
    pub(in crate::routing) fn read(&self, image: &Image, from: Offset) -> Option<Chunk> {
        let state = self.state.lock();
        if state.ends.is_some_and(|ends| ends.committed_end <= from) {
            return Some(Chunk::empty(from));
        }
        if !is_as_appended(image.partition(self.id)?, from) {
            return None;
        }
        let cached = state.chunk_at(from)?;
        cached.omitted.is_none().then(|| cached.to_chunk())
    }

    /// Like [`Tail::read`], but starts at the batch that holds `read.from`, and keeps to the limits
    /// of `read`.
    pub(in crate::routing) fn read_within(&self, image: &Image, read: &Read) -> Option<Chunk> {
        if !is_as_appended(image.partition(self.id)?, read.from) {
            return None;
        }
        self.state.lock().read(read)
    }

    /// Estimates the bytes between two offsets. Returns `None` if no chunk holds `from`.
    pub(in crate::routing) fn bytes(&self, from: Offset, end: Offset) -> Option<u64> {
        let state = self.state.lock();
        let chunks = state
            .chunks
            .range(state.position(from)?..)
            .take_while(|cached| cached.offsets.start < end);
        Some(chunks.map(|cached| cached.size_bytes() as u64).sum())
    }

    pub(in crate::routing) fn subscribe(
        self: &Arc<Self>,
        notify: &Arc<Notify>,
        demand: Demand,
    ) -> TailSubscription {
        let mut subscribers = self.subscribers.lock();
        subscribers.last_number += 1;
        let number = subscribers.last_number;
        subscribers.list.push((number, notify.clone()));
        if demand == Demand::All {
            subscribers.needing_all += 1;
        }
        TailSubscription {
            tail: self.clone(),
            number,
            demand,
        }
    }

    pub(super) fn take(&self, received: TailAnswer) {
        let TailAnswer { answer, omitted } = received;
        {
            let mut state = self.state.lock();
            let TailState {
                ends,
                chunks,
                bytes,
                ..
            } = &mut *state;

            let mut reported = answer.ends;
            if let Some(known) = *ends {
                let from = known.committed_end;
                // The tail ends with the records that were sent. Further committed records come
                // with the next request.
                reported.committed_end = answer.next.max(from);
                let stable = reported.stable_end.min(reported.committed_end);
                reported.stable_end = stable.max(known.stable_end);

                let cached = CachedChunk {
                    offsets: from.max(reported.log_start)..answer.next,
                    batches: answer.batches,
                    omitted: omitted.map(Arc::new),
                };
                // An answer with neither records nor a summary passes records that the leader lacks.
                if !cached.offsets.is_empty() && cached.size_bytes() > 0 {
                    *bytes += cached.size_bytes();
                    chunks.push_back(cached);
                }
            }

            *ends = Some(reported);
            state.trim(TAIL_BYTES_MAX, 1);
        }

        for (_, notify) in &self.subscribers.lock().list {
            notify.notify_one();
        }
    }
}

// === impl CachedChunk ===

impl CachedChunk {
    fn size_bytes(&self) -> usize {
        self.batches.len() + self.omitted.as_deref().map_or(0, Omitted::size_bytes)
    }

    fn to_chunk(&self) -> Chunk {
        let mut chunk = Chunk::empty(self.offsets.end);
        chunk.bytes = self.batches.len();
        chunk.batches.push(self.batches.clone());
        chunk
    }

    /// Returns the batches that begin below `end`.
    fn below(&self, end: Offset) -> Chunk {
        if self.offsets.end <= end {
            return self.to_chunk();
        }
        let mut chunk = Chunk::empty(end);
        let batches = Batches::new(self.batches.clone()).map_while(Result::ok);
        for (header, batch) in batches.take_while(|(header, _)| header.base_offset < end) {
            chunk.next = chunk.next.max(header.next_offset());
            chunk.bytes += batch.len();
            chunk.batches.push(batch);
        }
        chunk
    }
}

// === impl TailState ===

impl TailState {
    /// Drops the oldest chunks until the rest fits, or only `chunks_min` are left.
    fn trim(&mut self, bytes_max: usize, chunks_min: usize) {
        while self.bytes > bytes_max
            && self.chunks.len() > chunks_min
            && let Some(oldest) = self.chunks.pop_front()
        {
            self.bytes -= oldest.size_bytes();
        }
    }

    /// Returns the index of the chunk that holds `offset`.
    fn position(&self, offset: Offset) -> Option<usize> {
        let at = self
            .chunks
            .partition_point(|cached| cached.offsets.end <= offset);
        (self.chunks.get(at)?.offsets.start <= offset).then_some(at)
    }

    fn chunk_at(&self, offset: Offset) -> Option<&CachedChunk> {
        self.chunks.get(self.position(offset)?)
    }

    fn read(&self, read: &Read) -> Option<Chunk> {
        let mut found = Chunk::empty(read.from);
        found.from_cache = true;

        for cached in self.chunks.range(self.position(read.from)?..) {
            // The leader has skipped records that were missing locally, or has omitted records.
            if cached.offsets.start > found.next || cached.omitted.is_some() {
                break;
            }

            let run = &cached.batches;
            let mut start = 0;
            let mut end = 0;
            while let Some(Ok(header)) = run.get(end..).map(BatchHeader::parse) {
                let bytes = header.size_bytes();
                let is_owed = found.bytes == 0 && read.at_least_one_batch;
                let fits = is_owed || found.bytes + bytes <= read.bytes_max;
                if header.next_offset() <= found.next {
                    start += bytes;
                } else if fits && header.base_offset < read.end && end + bytes <= run.len() {
                    (found.bytes, found.next) = (found.bytes + bytes, header.next_offset());
                } else {
                    break;
                }
                end += bytes;
            }

            found
                .batches
                .extend((start < end).then(|| run.slice(start..end)));
            if end < run.len() {
                return Some(found);
            }
        }

        // Offsets without records are left to a remote read.
        (found.bytes > 0).then_some(found)
    }
}

/// Whether the log from `from` on is still as appended, with no record deleted, compacted or lost.
fn is_as_appended(record: &PartitionRecord, from: Offset) -> bool {
    // Most readers are near the end.
    let newest_first = record.segments.iter().rev();
    let mut unchanged = newest_first.take_while(|s| s.compaction.is_none() && !s.lossy);
    let gap_end = record.restore_gaps.last().map(|gap| gap.end);
    from >= record.log_start
        && gap_end <= Some(from)
        && unchanged.any(|segment| segment.base <= from)
}

impl Drop for TailSubscription {
    fn drop(&mut self) {
        let mut subscribers = self.tail.subscribers.lock();
        subscribers
            .list
            .retain(|(number, _)| *number != self.number);
        if self.demand == Demand::All {
            subscribers.needing_all -= 1;
        }
    }
}

#[cfg(test)]
mod tests;
