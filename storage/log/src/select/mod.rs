//! Reads that return only the records whose labels match a reader's filters.
//!
//! Many readers share one partition, and each wants a few of its records. A plain read would cost each
//! reader the records of all others. So the [`Selector`] finds offsets in an index, and copies those
//! records out of batches that it decodes once for all readers.
//!
//! ```text
//! filters ──► plan ──► offsets ──► decoded batches ──► small uncompressed batches
//!              ▲  └──► a plain read, if much matches
//!   runs in memory, or in the dictionary of a sealed segment
//! ```
//! A *run* maps the labels of a range of offsets to the offsets of their records. A sealed segment stores
//! its runs as a dictionary ([`dictionary`]). Readers build the runs of any other segment on demand ([`runs`]).
//!
//! # Invariants
//! - Runs cover only committed records, which no truncation removes. Appends never touch a run.
//! - A run is used only while [`Labels::fingerprint`] of its offsets is the one that it was built with.
//! - A missing, corrupt or outdated index costs a scan, and never a record.

pub(crate) mod builder;
mod cache;
mod decoded;
pub(crate) mod dictionary;
mod fetch;
mod filters;
mod flights;
mod plan;
mod rewritten;
mod runs;
mod search;
mod source;
mod stored;
mod table;
#[cfg(test)]
mod tests;

use std::{
    io,
    ops::Range,
    sync::{Arc, OnceLock},
    time::Duration,
};

use mainstem_env::Env;
use mainstem_record::{BatchHeader, Codec, Offset, PartitionId};
use tokio::sync::Semaphore;

use self::{
    cache::RangeCache,
    decoded::DecodedBatch,
    dictionary::Directory,
    fetch::Fetch,
    flights::Flights,
    plan::{Plan, Skipped},
    table::{Run, Table},
};
pub use self::{
    filters::LabelFilters,
    source::{BatchSource, DictionarySource, SegmentView},
};
use crate::{
    cache_lease::{CacheKind, CacheLease},
    error::ReadError,
    metrics::LabelMetrics,
    options::LogOptions,
    partition::{
        Partition,
        read::{Chunk, Read},
    },
    segment::labels::{Indexer, Labels},
};

/// The threads that scan, merge and decode at the same time.
const WORKERS_MAX: usize = 2;

/// The most uncompressed bytes that are processed on the reader's task, where a thread hand-off
/// would cost more.
const LIGHT_BYTES: usize = 32 << 10;

/// A compressed batch of this size is decoded on the reader's task too.
const LIGHT_COMPRESSED_BYTES: usize = 1 << 10;

/// A reader that is behind by no more records and bytes gets a plain read, and starts no index.
const NEAR_RECORDS: i64 = 64;
const NEAR_BYTES: usize = 16 << 10;

/// The most runs that one call traverses.
const RUNS_MAX: usize = 16;

/// The number of selecting reads in flight from which other readers are likely to want the records of
/// a scan.
const BUSY_READS: usize = 4;

/// A shortage of memory can leave the runs less than this, but must not lead to tiny segments.
const CROWDING_BYTES_MIN: usize = 16 << 20;

/// The time for which unused indexes, and unused batches and plans, stay in memory.
const INDEX_IDLE_MAX: Duration = Duration::from_secs(10 * 60);
const BATCH_IDLE_MAX: Duration = Duration::from_secs(30);

/// The indexes and caches of one node for selecting reads.
pub struct Selector {
    env: Env,
    metrics: LabelMetrics,
    decompressed_bytes_max: usize,
    labels: OnceLock<Arc<dyn Labels>>,
    runs: RangeCache<Run>,
    /// The lowest limit of `runs` for which segments are sealed early.
    crowding_bytes_min: usize,
    directories: RangeCache<Directory>,
    blocks: RangeCache<Table>,
    plans: RangeCache<Plan>,
    batches: RangeCache<DecodedBatch>,
    /// The batches that scans have decoded, in the memory that `runs` leaves unused.
    scanned: RangeCache<DecodedBatch>,
    /// Each [`Selector::read_matching`] in flight holds a clone.
    reads: Arc<()>,
    flights: Flights,
    workers: Arc<Semaphore>,
}

/// The next part of an answer.
enum Part {
    Planned(Arc<Plan>),
    /// A plain read that has been made already.
    Read(Chunk),
    /// No index is currently available.
    Unindexed,
}

impl Selector {
    pub(crate) fn new(env: Env, options: &LogOptions, metrics: LabelMetrics) -> Self {
        let one_of = |count| {
            CacheLease::new(env.memory(), CacheKind::Labels, options.label_cache_bytes)
                .one_of(count)
        };
        let now = env.now();
        let gauge = |name: &str| metrics.cache_bytes.with_label_values(&[name]);

        Self {
            runs: RangeCache::new(one_of(2), INDEX_IDLE_MAX, gauge("index"), now),
            directories: RangeCache::new(one_of(16), INDEX_IDLE_MAX, gauge("directories"), now),
            blocks: RangeCache::new(one_of(8), INDEX_IDLE_MAX, gauge("blocks"), now),
            plans: RangeCache::new(one_of(16), BATCH_IDLE_MAX, gauge("plans"), now),
            batches: RangeCache::new(one_of(4), BATCH_IDLE_MAX, gauge("batches"), now),
            scanned: RangeCache::new(one_of(2), BATCH_IDLE_MAX, gauge("scanned"), now),
            reads: Arc::default(),
            crowding_bytes_min: CROWDING_BYTES_MIN.min(options.label_cache_bytes / 2),
            env,
            metrics,
            decompressed_bytes_max: options.decompressed_bytes_max,
            labels: OnceLock::new(),
            flights: Flights::default(),
            workers: Arc::new(Semaphore::new(WORKERS_MAX)),
        }
    }

    /// Returns false if the labels have been set before.
    pub(crate) fn set_labels(&self, labels: Arc<dyn Labels>) -> bool {
        self.labels.set(labels).is_ok()
    }

    pub(crate) fn labels(&self) -> Option<&Arc<dyn Labels>> {
        self.labels.get()
    }

    /// Frees the entries of the caches that have not been used for a while, or exceed the limits.
    pub(crate) fn expire(&self) {
        let now = self.env.now();
        self.runs.expire(now);
        self.directories.expire(now);
        self.blocks.expire(now);
        self.plans.expire(now);
        self.batches.expire(now);
        self.scanned.expire(now);
        self.scanned.leave_free(self.runs.bytes());
    }

    /// The present [`Labels::fingerprint`], or `None` if the log has no labels.
    pub fn fingerprint(&self, partition: PartitionId, offsets: Range<Offset>) -> Option<u64> {
        Some(self.labels()?.fingerprint(partition, offsets))
    }

    /// Returns the present [`Labels::indexer`], or `None` if the partition has no labels.
    pub fn indexer(&self, partition: PartitionId) -> Option<Box<dyn Indexer>> {
        self.labels()?.indexer(partition)
    }

    /// Returns the lowest offset of `range` that may hold a record which `filters` match, or the
    /// end of `range`. Uses only indexes in memory, and stops where no such index has an answer.
    pub fn skip_unmatched(
        &self,
        partition: &Partition,
        filters: &LabelFilters,
        range: Range<Offset>,
    ) -> Offset {
        let mut from = range.start;
        for _ in 0..RUNS_MAX {
            if from >= range.end || filters.filters().is_none() {
                break;
            }
            let Some(view) = partition.segment_view(from) else {
                break;
            };
            let end = view.offsets.end.min(range.end);
            match self.skip_run(&view, filters, from) {
                Some(Skipped::ToEnd(next)) => from = next.min(end),
                Some(Skipped::ToHit(next)) => return next.min(end),
                None => break,
            }
        }
        from
    }

    /// As a plain read of `source` from an offset of `view`, but records that `filters` do not match
    /// may be left out. The answer is complete below [`Chunk::next`], which may lie inside a stored batch.
    /// One call builds at most one run.
    ///
    /// # Errors
    /// An error of `source` at `read.from`, or an error of the dictionary's source.
    pub async fn read_matching(
        &self,
        view: &SegmentView,
        source: &dyn BatchSource,
        filters: &LabelFilters,
        read: Read,
    ) -> Result<Chunk, ReadError> {
        let end = read.end.min(view.offsets.end);
        if filters.filters().is_none() || !(view.offsets.start..end).contains(&read.from) {
            return source.read(read).await;
        }

        let mut fetch = Fetch::new(self, view, source, Read { end, ..read });
        let _in_flight = self.reads.clone();
        let mut may_build = true;
        for _ in 0..RUNS_MAX {
            let from = fetch.next;
            let part = match self.plan(view, filters, from).await {
                Ok(Some(plan)) => Ok(Part::Planned(plan)),
                // A local read goes on with the records that it has. Otherwise the index would grow
                // only as fast as a whole fleet advances, and each device would need a read for
                // each of its messages.
                Ok(None) if !may_build || (fetch.has_records() && !view.is_held()) => break,
                Ok(None) => {
                    may_build = false;
                    let rest = Read { from, end, ..read };
                    self.index(view, source, filters, rest).await
                }
                Err(error) => Err(error),
            };

            let scan_end = match part {
                Ok(Part::Planned(plan)) => match &plan.hits {
                    Some(hits) => match fetch.add(hits, plan.offsets.end).await {
                        Ok(true) => continue,
                        outcome => return fetch.finish(outcome.map(drop)),
                    },
                    None => plan.offsets.end.min(end),
                },
                Ok(Part::Read(_)) if fetch.has_records() => break,
                Ok(Part::Read(chunk)) => return Ok(chunk),
                Ok(Part::Unindexed) => end,
                Err(error) => return fetch.finish(Err(error)),
            };

            if fetch.has_records() {
                break;
            }
            let scan = Read {
                from,
                end: scan_end,
                ..read
            };
            let scanned = source.read(scan).await;
            return scanned.or_else(|error| fetch.finish(Err(error)));
        }

        fetch.finish(Ok(()))
    }

    /// Reads the records at the ascending `offsets`, as far as the end of `view`. A requested
    /// record below [`Chunk::next`] that the answer lacks has been removed.
    ///
    /// # Errors
    /// An error of `source` at the first offset.
    pub async fn read_records(
        &self,
        view: &SegmentView,
        source: &dyn BatchSource,
        offsets: &[Offset],
        bytes_max: usize,
    ) -> Result<Chunk, ReadError> {
        let from = offsets.first().copied().unwrap_or(Offset::ZERO);
        let end = offsets.last().map_or(from, |last| last.next());
        let read = Read {
            from,
            bytes_max,
            at_least_one_batch: true,
            end: end.min(view.offsets.end),
        };
        let mut fetch = Fetch::new(self, view, source, read);
        let outcome = fetch.add(offsets, end).await;
        fetch.finish(outcome.map(drop))
    }

    /// Indexes the records from `read.from` on, unless a plain read of so few records is cheaper.
    async fn index(
        &self,
        view: &SegmentView,
        source: &dyn BatchSource,
        filters: &LabelFilters,
        read: Read,
    ) -> Result<Part, ReadError> {
        let (gap, extends) = self.gap_at(view, read.from);
        let end = gap.end.min(read.end);
        if !extends && end.0 - read.from.0 <= NEAR_RECORDS {
            let near = Read {
                from: read.from,
                bytes_max: read.bytes_max.min(NEAR_BYTES),
                at_least_one_batch: false,
                end,
            };
            let chunk = source.read(near).await?;
            let counts = runs::headers(&chunk).map(|header| i64::from(header.record_count));
            if chunk.next >= end
                && chunk.next > read.from
                && counts.sum::<i64>() <= 2 * NEAR_RECORDS
            {
                return Ok(Part::Read(chunk));
            }
        }

        let run = self.build_run(view, source, read.from).await?;
        let Some(run) = run.filter(|run| run.coverage.offsets.contains(&read.from)) else {
            return Ok(Part::Unindexed);
        };
        let plan = self.plan_run(view, filters, read.from, &run).await?;
        Ok(plan.map_or(Part::Unindexed, Part::Planned))
    }

    /// Returns true if many readers are at work, as when a fleet returns.
    fn is_busy(&self) -> bool {
        Arc::strong_count(&self.reads) > BUSY_READS
    }

    /// Returns true if the labelling rules for `offsets` still have `fingerprint`.
    fn is_current(&self, view: &SegmentView, offsets: &Range<Offset>, fingerprint: u64) -> bool {
        self.fingerprint(view.partition(), offsets.clone()) == Some(fingerprint)
    }

    /// Runs light work at once, and other work on one of a few blocking threads.
    async fn work<T: Send + 'static>(
        &self,
        is_light: bool,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ReadError> {
        if is_light {
            return Ok(work());
        }
        // The work holds the permit, because the work continues if the reader is cancelled.
        let permit = self.workers.clone().acquire_owned().await;
        let work = move || {
            let _permit = permit;
            work()
        };
        let done = self.env.blocking("log-select", work).await;
        done.ok_or(ReadError::Io(io::ErrorKind::Interrupted))
    }
}

/// Returns true if a batch is cheap enough to decode on the reader's task.
fn is_light(header: &BatchHeader) -> bool {
    match header.attributes.codec() {
        Ok(Codec::None) => header.size_bytes() <= LIGHT_BYTES,
        // The broker repacks publishes into small batches, which a replay decodes by the thousand.
        Ok(_) if header.attributes.is_mqtt() => header.size_bytes() <= 4 * LIGHT_COMPRESSED_BYTES,
        Ok(_) | Err(_) => header.size_bytes() <= LIGHT_COMPRESSED_BYTES,
    }
}
