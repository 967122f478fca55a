//! Compaction rewrites sealed segments so that only the newest record of each key remains.
//!
//! ```text
//! survey:  the newest offset of each key in what is dirty       (survey.rs, offset_map.rs)
//! groups:  neighbours that fit one segment, from the oldest on
//! rewrite: what stays of each batch of a group                  (filter.rs, output.rs)
//! owner:   commits the replacement, then Partition::replace_segments
//! ```
//! Offsets never change: a new segment covers exactly the offsets of the replaced segments, with
//! gaps. The order of the groups matters, because the records that a tombstone hides must be gone
//! before the tombstone may go. So a group begins only after the previous group was replaced or
//! abandoned.
//!
//! Files are read and written in bounded steps on the blocking pool, through no cache. A
//! compaction's memory is the offset map, one index and a few read windows.

mod aborted;
mod filter;
mod offset_map;
mod output;
mod repack;
mod survey;
mod thin;
mod throttle;
mod trim;
mod walk;

use std::{collections::VecDeque, io, sync::Arc};

use mainstem_record::{BatchError, BatchHeader, Offset, SegmentId, TimestampMs};

pub use self::thin::{Expendable, Thinned};
use self::{
    aborted::Aborted,
    filter::{Filter, FilterOptions, FilteredBatch, NewestBatches},
    offset_map::OffsetMap,
    output::{Finished, Output},
    survey::Survey,
    throttle::Throttle,
    walk::{SourceSegment, Step, Visit, Walk},
};
pub(crate) use self::{
    repack::repack,
    thin::{measure_thinning, thin},
    trim::trim,
};
use crate::{
    directory::paths,
    integrity::upkeep::repair_segment,
    log::expiry_ms,
    partition::{
        Tools,
        shared::{SharedPartition, Status},
        spec::SegmentSpec,
    },
    producer_state::ProducerState,
    segment::{
        Segment, SegmentState,
        index::{SEGMENT_BYTES_MAX, SEGMENT_OFFSETS_MAX},
        index_file::{self, INDEX_FILE_BYTES_MAX},
    },
};

/// The offset map takes at most the node's memory budget divided by this number, but may always
/// take [`MAP_BYTES_MIN`].
const MAP_PART: usize = 8;
const MAP_BYTES_MIN: usize = 1 << 20;

/// The bytes that one step reads. Between steps, a compaction throttles and checks whether to stop.
const STEP_BYTES: u64 = 8 << 20;

/// The range and limits of one compaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CompactOptions {
    /// The first offset that is not compacted yet: the previous [`Compaction::clean_end`].
    pub first_dirty: Offset,
    /// Only sealed segments that end at or below this offset are compacted.
    pub end: Offset,
    /// The largest combined size up to which adjacent segments are merged.
    pub segment_bytes_max: u64,
    /// The time for which a tombstone or marker is kept after compaction first meets it.
    pub delete_retention_ms: i64,
    /// The memory limit of the offset map. If the map fills up, a shorter range is compacted.
    pub map_bytes_max: usize,
    /// The limit on bytes read plus bytes written per second. `None` means unlimited.
    pub io_bytes_per_second: Option<u64>,
}

/// An error that ends a compaction. The partition is unchanged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CompactError {
    /// A segment is corrupt and must be repaired before compaction.
    #[error("segment {segment} is corrupt at byte {position}: {reason}")]
    Damaged {
        segment: SegmentId,
        /// The byte position in the segment file.
        position: u64,
        reason: String,
    },
    /// A corrupt segment has been repaired, so the compaction can be retried.
    #[error("segment {0} was corrupt and has been repaired")]
    Repaired(SegmentId),
    /// A batch cannot be read or built.
    #[error(transparent)]
    Batch(#[from] BatchError),
    /// The kept records would not fit in one segment.
    #[error("the compacted segment would exceed the maximum segment size")]
    TooLarge,
    #[error("the partition was deleted from this node")]
    Removed,
    #[error("the log is closed")]
    Closed,
    /// The file system failed. The compaction may be retried.
    #[error("I/O error: {0}")]
    Io(io::ErrorKind),
}

/// A durable new segment that the metadata does not know yet.
///
/// Other nodes may copy the segment ([`crate::Partition::copy_facts`]). The log's owner either
/// commits the replacement and calls [`crate::Partition::replace_segments`], or calls
/// [`crate::Partition::discard_replacement`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replacement {
    /// The adjacent segments that are replaced, in offset order.
    pub old: Vec<SegmentId>,
    /// The total size of the replaced segments.
    pub old_bytes: u64,
    pub new: SegmentSpec,
    /// The offset below which the records are compacted. At most the new segment's end.
    pub clean_end: Offset,
    /// The size of the new segment's file.
    pub bytes: u64,
    /// The highest batch timestamp in the new segment, or [`TimestampMs::NONE`].
    pub max_timestamp: TimestampMs,
    /// The new segment's digest, as in [`crate::SealInfo::digest`].
    pub digest: u128,
}

/// A running compaction of one partition. See [`crate::Partition::compact`].
pub struct Compaction {
    shared: Arc<SharedPartition>,
    tools: Tools,
    options: CompactOptions,
    /// `None` only while a step runs.
    filter: Option<Filter>,
    clean_end: Offset,
    keys: usize,
    groups: VecDeque<Arc<[SourceSegment]>>,
    /// The producer state at the end of the previous group.
    state_before: Option<ProducerState>,
    throttle: Throttle,
}

/// The rewrite of one group of segments into a new segment.
struct Rewrite {
    walk: Walk,
    filter: Filter,
    output: Output,
    end: Offset,
    is_changed: bool,
    done: bool,
}

// === impl CompactError ===

impl From<io::Error> for CompactError {
    fn from(error: io::Error) -> Self {
        Self::Io(error.kind())
    }
}

// === impl Compaction ===

impl Compaction {
    pub(crate) async fn begin(
        shared: Arc<SharedPartition>,
        tools: Tools,
        options: CompactOptions,
        stable_end: Offset,
    ) -> Result<Self, CompactError> {
        let sources: Vec<SourceSegment> = {
            let chain = shared.chain.read();
            chain
                .iter()
                .map_while(|segment| SourceSegment::of(segment))
                .take_while(|s| s.end <= options.end)
                .collect()
        };

        let from = options.first_dirty;
        let dirty: Arc<[SourceSegment]> =
            sources.iter().filter(|s| s.end > from).cloned().collect();
        let limit = dirty.last().map_or(from, |last| last.end);
        let stable = from..limit.min(stable_end).max(from);
        let (aborted, limit) = Aborted::collect(&shared, &tools, stable).await?;

        let keys_max: i64 = dirty
            .iter()
            .map(|s| s.end.0 - s.spec.base.0.max(from.0))
            .sum();
        let secrets = [tools.env.random_u64(), tools.env.random_u64()];
        let map_bytes_max = (tools.env.memory().bytes_max() / MAP_PART).max(MAP_BYTES_MIN);
        let map_bytes_max = options.map_bytes_max.min(map_bytes_max);
        let map = OffsetMap::new(map_bytes_max, keys_max.unsigned_abs(), secrets);

        let unpack = tools.options.decompressed_bytes_max;
        let fs = tools.env.fs.clone();
        let mut survey = Survey::new(fs, dirty, from, limit, map, aborted, unpack);
        let mut throttle = Throttle::new(options.io_bytes_per_second);
        loop {
            let (moved, done, read) = run(&shared, &tools, move || {
                let mut budget = STEP_BYTES;
                let done = survey.step(&mut budget)?;
                Ok((survey, done, STEP_BYTES - budget))
            })
            .await?;
            survey = moved;
            throttle.wait(&tools, read).await;
            if done {
                break;
            }
        }
        let (map, aborted, clean_end) = survey.finish();

        // Use the producer state of the sealed segments, since later batches may still be lost.
        let sealed = state_after(&shared, &tools, sources.last()).await?;
        let keys = map.len();
        let newest = NewestBatches::of(sealed.as_ref());
        let filter_options = FilterOptions {
            time: tools.env.deletion_timeline(),
            delete_retention_ms: options.delete_retention_ms,
            decompressed_bytes_max: unpack,
        };
        let filter = Filter::new(map, aborted, clean_end, newest, filter_options);

        let groups = if clean_end > from {
            groups(&sources, clean_end, options.segment_bytes_max)
        } else {
            VecDeque::new()
        };
        Ok(Self {
            shared,
            tools,
            options,
            filter: Some(filter),
            clean_end,
            keys,
            groups,
            state_before: None,
            throttle,
        })
    }

    /// Returns the offset below which everything is compacted once the last replacement is done.
    /// The next compaction begins there.
    pub fn clean_end(&self) -> Offset {
        self.clean_end
    }

    /// Returns the number of distinct keys in the records that were not compacted before.
    pub fn keys(&self) -> usize {
        self.keys
    }

    /// Writes the next new segment under `id`, or returns `None` if no group is left.
    ///
    /// Call this only after the previous replacement was applied. Otherwise the compaction must
    /// end.
    ///
    /// # Errors
    /// After any [`CompactError`] the compaction must end. The partial output is deleted.
    pub async fn next(&mut self, id: SegmentId) -> Result<Option<Replacement>, CompactError> {
        while let Some(group) = self.groups.pop_front() {
            if let Some(replacement) = self.rewrite(group, id).await? {
                return Ok(Some(replacement));
            }
        }
        Ok(None)
    }

    async fn rewrite(
        &mut self,
        group: Arc<[SourceSegment]>,
        id: SegmentId,
    ) -> Result<Option<Replacement>, CompactError> {
        let (Some(first), Some(last)) = (group.first(), group.last()) else {
            return Ok(None);
        };
        let Some(mut filter) = self.filter.take() else {
            return Err(CompactError::Closed);
        };

        if let Some(state) = &self.state_before {
            filter.begin_segment(state);
        }
        self.state_before = state_after(&self.shared, &self.tools, Some(last)).await?;

        let spec = SegmentSpec {
            id,
            base: first.spec.base,
            epoch: last.spec.epoch,
            end: Some(last.end),
            compacted_from: Some(first.first_epoch()),
            held: true,
        };

        let fs = self.tools.env.fs.clone();
        let dir = self.shared.dir.clone();
        let interval = self.tools.options.index_interval_bytes;
        let keeps_parity = self.shared.keeps_parity();
        let created = group.iter().map(|s| s.created_wall_ms).max().unwrap_or(0);
        let walk = Walk::new(fs.clone(), group.clone());
        let end = last.end;
        let mut rewrite = run(&self.shared, &self.tools, move || {
            let output = Output::create(fs, &dir, spec, interval, keeps_parity, created)?;
            Ok(Rewrite {
                walk,
                filter,
                output,
                end,
                is_changed: false,
                done: false,
            })
        })
        .await?;

        while !rewrite.done {
            let work = move || rewrite.step();
            let (moved, bytes) = run(&self.shared, &self.tools, work).await?;
            rewrite = moved;
            self.throttle.wait(&self.tools, bytes).await;
        }

        let is_clean = group.len() == 1 && last.end <= self.options.first_dirty;
        if is_clean && !rewrite.is_changed {
            let Rewrite { filter, output, .. } = rewrite;
            run(&self.shared, &self.tools, move || {
                output.abandon();
                Ok(())
            })
            .await?;
            self.filter = Some(filter);
            return Ok(None);
        }

        let state = self.state_before.clone();
        let clean_end = self.clean_end.min(end);
        self.filter = Some(rewrite.filter);
        let finished = finish(&self.shared, &self.tools, &group, rewrite.output, state);
        let replacement = finished.await?;
        Ok(Some(Replacement {
            clean_end,
            ..replacement
        }))
    }
}

/// Begins the file of a new segment.
async fn create_output(
    shared: &SharedPartition,
    tools: &Tools,
    spec: SegmentSpec,
    created_wall_ms: i64,
) -> Result<Output, CompactError> {
    let fs = tools.env.fs.clone();
    let dir = shared.dir.clone();
    let interval = tools.options.index_interval_bytes;
    let keeps_parity = shared.keeps_parity();
    run(shared, tools, move || {
        let output = Output::create(fs, &dir, spec, interval, keeps_parity, created_wall_ms)?;
        Ok(output)
    })
    .await
}

/// Turns `output` into a durable replacement for `group`, with no record counted as compacted.
/// `dedupe` is the producer state at the end of the group.
async fn finish(
    shared: &SharedPartition,
    tools: &Tools,
    group: &[SourceSegment],
    mut output: Output,
    dedupe: Option<ProducerState>,
) -> Result<Replacement, CompactError> {
    let new = output.spec;
    if output.index.max_timestamp() == TimestampMs::NONE {
        // The records keep aging from the original write, not from this rewrite.
        let written = group.iter().map(|source| source.written_wall_ms);
        output.created_wall_ms = written.max().unwrap_or(output.created_wall_ms);
    }

    let max_timestamp = output.index.max_timestamp();
    let created_wall_ms = output.created_wall_ms;
    let writing = tools.clone();
    let finished = run(shared, tools, move || {
        output.finish(&writing, dedupe).map_err(|error| {
            output.abandon();
            error.into()
        })
    });
    let Finished { bytes, digest } = finished.await?;

    let state = SegmentState {
        end: new.end,
        bytes,
        max_timestamp,
        open: None,
    };
    let segment = Segment::new(&shared.name, &shared.dir, &new, created_wall_ms, state);
    shared.replacements.lock().push(Arc::new(segment));

    Ok(Replacement {
        old: group.iter().map(|source| source.spec.id).collect(),
        old_bytes: group.iter().map(|source| source.bytes).sum(),
        new,
        clean_end: new.base,
        bytes,
        max_timestamp,
        digest,
    })
}

impl std::fmt::Debug for Compaction {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Compaction")
            .field("partition", &self.shared.id)
            .field("clean_end", &self.clean_end)
            .finish_non_exhaustive()
    }
}

// === impl Rewrite ===

impl Rewrite {
    /// Runs one step and returns the bytes read plus written. An error deletes the partial output.
    fn step(mut self) -> Result<(Self, u64), CompactError> {
        match self.try_step() {
            Ok(bytes) => Ok((self, bytes)),
            Err(error) => {
                self.output.abandon();
                Err(error)
            }
        }
    }

    fn try_step(&mut self) -> Result<u64, CompactError> {
        let mut budget = STEP_BYTES;
        let mut written = 0;
        let filter = &mut self.filter;
        let output = &mut self.output;
        let end = self.end;
        let is_changed = &mut self.is_changed;

        let step = self.walk.step(&mut budget, |header, batch| {
            match filter.filter(header, batch, header.next_offset() == end)? {
                FilteredBatch::Nothing => *is_changed = true,
                FilteredBatch::Same => {
                    output.push(header, batch)?;
                    written += batch.len() as u64;
                }
                FilteredBatch::Changed(batch) => {
                    *is_changed = true;
                    output.push(&BatchHeader::parse(&batch)?, &batch)?;
                    written += batch.len() as u64;
                }
            }
            Ok(Visit::Next)
        })?;

        self.done = step != Step::More;
        Ok(STEP_BYTES - budget + written)
    }
}

/// Groups the sources that begin below `clean_end` into adjacent runs that each fit one segment.
fn groups(
    sources: &[SourceSegment],
    clean_end: Offset,
    segment_bytes_max: u64,
) -> VecDeque<Arc<[SourceSegment]>> {
    let bytes_max = segment_bytes_max.min(SEGMENT_BYTES_MAX);
    let mut groups: Vec<Vec<SourceSegment>> = Vec::new();
    let mut bytes = 0;
    for source in sources.iter().filter(|s| s.spec.base < clean_end) {
        let fits = groups.last().is_some_and(|group| {
            let bounds = (group.first(), group.last());
            let (Some(first), Some(last)) = bounds else {
                return false;
            };
            bytes + source.bytes <= bytes_max
                && source.end.0 - first.spec.base.0 <= SEGMENT_OFFSETS_MAX
                && source.spec.base == last.end
        });

        match groups.last_mut() {
            Some(group) if fits => {
                bytes += source.bytes;
                group.push(source.clone());
            }
            _ => {
                bytes = source.bytes;
                groups.push(vec![source.clone()]);
            }
        }
    }

    groups.into_iter().map(Into::into).collect()
}

/// Returns the producer state at the end of a sealed segment, or `None` without a valid index file.
async fn state_after(
    shared: &SharedPartition,
    tools: &Tools,
    source: Option<&SourceSegment>,
) -> Result<Option<ProducerState>, CompactError> {
    let source = source.cloned();
    let reading = tools.clone();
    run(shared, tools, move || {
        Ok(source.and_then(|source| dedupe_after(&reading, &source)))
    })
    .await
}

/// Reads the producer state at the end of a sealed segment from the index file. Blocks.
fn dedupe_after(tools: &Tools, source: &SourceSegment) -> Option<ProducerState> {
    let path = source.path().with_extension(paths::INDEX);
    let bytes = tools.env.fs.read(&path, INDEX_FILE_BYTES_MAX).ok()?;
    let interval = tools.options.index_interval_bytes;
    let expiry_ms = expiry_ms(&tools.options);
    let contents = index_file::decode(&bytes, interval, expiry_ms).ok()?;
    let ours = contents.header.segment == source.spec.id && contents.header.end == source.end;
    ours.then_some(contents.dedupe)
}

/// Runs a step on the blocking pool, unless the partition was removed. If the step meets a corrupt
/// segment, tries to repair the segment from parity.
async fn run<T: Send + 'static>(
    shared: &SharedPartition,
    tools: &Tools,
    work: impl FnOnce() -> Result<T, CompactError> + Send + 'static,
) -> Result<T, CompactError> {
    if shared.status() == Status::Removed {
        return Err(CompactError::Removed);
    }
    let repairs = shared.repairs();
    let result = tools.env.blocking("log-compact", work).await;
    if let Some(Err(CompactError::Damaged { segment: id, .. })) = result
        && let Some(segment) = shared.segment(id)
        && repair_segment(tools, shared, &segment, repairs).await
    {
        return Err(CompactError::Repaired(id));
    }
    result.unwrap_or(Err(CompactError::Closed))
}
