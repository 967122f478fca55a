//! The in-memory index of a segment: runs that readers build on demand, from the offsets that they need.
//!
//! Each run is one bounded scan. Adjacent runs of similar size are merged, so that a segment has few.
//!
//! While many readers are at work, a scan also keeps the batches that it decodes, so that the readers
//! need not read those again. A single reader wants too few of the batches for that to pay.

use std::{ops::Range, sync::Arc};

use mainstem_env::charge_work;
use mainstem_record::{BatchHeader, Batches, Offset, PartitionId, SegmentId};

use super::{
    LIGHT_BYTES, Selector,
    builder::RunBuilder,
    cache::Scope,
    decoded::DecodedBatch,
    flights::Load,
    is_light,
    source::{BatchSource, SegmentView},
    table::Run,
};
use crate::{
    error::ReadError,
    partition::{
        Partition,
        read::{Chunk, Read},
    },
    segment::labels::Indexer,
};

/// The size of a scan that extends no run. Such a scan is short, because the reader may turn out to
/// match so much that an index does not help.
const FIRST_SCAN_BYTES: usize = 256 << 10;

/// The decompressed bytes of a scan that extends a run.
const SCAN_BYTES: usize = 8 << 20;

/// While many readers are at work, a local scan goes on up to this many records, or up to this part
/// of the budget in decompressed bytes. Longer runs repeat fewer labels, and need fewer merges.
const LONG_SCAN_RECORDS: u32 = 1 << 18;
const LONG_SCAN_PART: usize = 4;

/// The bytes of one read of a scan.
const READ_BYTES: usize = 1 << 20;

/// A merged run takes at most this part of the budget, so that eviction costs little.
const RUN_PART: usize = 8;

/// An active segment is not worth a roll while its runs take less than this part of the budget.
const ROLL_PART: usize = 128;

/// The state that moves between the reader's task and a blocking thread.
struct Scanner {
    builder: RunBuilder,
    indexer: Box<dyn Indexer>,
    bytes_max: usize,
}

// === impl Selector ===

impl Selector {
    /// Returns the active segments of `partitions` that should be sealed in order to get a stored
    /// dictionary. Returns none while the segments' runs take less than half of the budget. Beyond
    /// the budget, each reader would build runs again.
    pub fn crowding_segments(&self, partitions: &[Partition]) -> Vec<(PartitionId, SegmentId)> {
        if self.labels().is_none() {
            return Vec::new();
        }
        let active = partitions.iter().filter_map(|partition| {
            let chain = partition.shared().chain.read();
            let scope = Scope {
                segment: chain.last().filter(|last| last.end().is_none())?.id,
                partition: partition.id(),
                tag: 0,
            };
            Some((scope, self.runs.bytes_of(scope)))
        });
        let mut active: Vec<_> = active.collect();
        let total: usize = active.iter().map(|(_, bytes)| bytes).sum();
        let budget = self.runs.bytes_max().max(self.crowding_bytes_min);
        active.retain(|(_, bytes)| total >= budget / 2 && *bytes >= budget / ROLL_PART);
        let scopes = active.into_iter().map(|(scope, _)| scope);
        scopes
            .map(|scope| (scope.partition, scope.segment))
            .collect()
    }

    /// The run in memory that covers `from`, unless its labels are outdated.
    pub(super) fn run_at(&self, view: &SegmentView, from: Offset) -> Option<Arc<Run>> {
        let run = self.runs.get(view.scope(0), from.0)?;
        let coverage = &run.coverage;
        if self.is_current(view, &coverage.offsets, coverage.fingerprint) {
            return Some(run);
        }
        self.runs.remove(view.scope(0), coverage.offsets.end.0);
        None
    }

    /// The offsets of `view` around `from` that no run covers, and whether a run ends at `from`.
    pub(super) fn gap_at(&self, view: &SegmentView, from: Offset) -> (Range<Offset>, bool) {
        let gap = self.runs.gap(view.scope(0), from.0);
        let offsets = &view.offsets;
        let within = Offset(gap.start).max(offsets.start)..Offset(gap.end).min(offsets.end);
        (within, gap.start == from.0)
    }

    /// Builds a run that covers `from`, or waits for the reader that is building one. Returns
    /// `None` if no run can be built at present.
    pub(super) async fn build_run(
        &self,
        view: &SegmentView,
        source: &dyn BatchSource,
        from: Offset,
    ) -> Result<Option<Arc<Run>>, ReadError> {
        // Only the holder of this flight adds runs to the segment, so runs never overlap.
        let Some(_flight) = self
            .flights
            .enter(&self.env, view.scope(0), Load::Run)
            .await
        else {
            return Ok(None);
        };
        if let Some(run) = self.run_at(view, from) {
            return Ok(Some(run));
        }

        let Some(indexer) = self.labels().and_then(|all| all.indexer(view.partition())) else {
            return Ok(None);
        };
        let Some(scanner) = self.scan(view, source, from, indexer).await? else {
            return Ok(None);
        };

        let Scanner {
            builder, indexer, ..
        } = scanner;
        self.metrics
            .indexed_records
            .inc_by(u64::from(builder.records()));
        let is_light = builder.decoded_bytes() <= LIGHT_BYTES;
        let finish = move || (builder.finish(&*indexer), indexer);
        let (run, indexer) = self.work(is_light, finish).await?;
        let run = self.merge_and_insert(view, Arc::new(run), indexer).await?;
        Ok(Some(run))
    }

    /// Scans from the batch that holds `from` on. `None` if the scan did not get past `from`.
    async fn scan(
        &self,
        view: &SegmentView,
        source: &dyn BatchSource,
        from: Offset,
        indexer: Box<dyn Indexer>,
    ) -> Result<Option<Scanner>, ReadError> {
        let (gap, extends) = self.gap_at(view, from);
        let bytes_max = if extends {
            SCAN_BYTES
        } else {
            FIRST_SCAN_BYTES
        };
        let mut read = Read {
            from,
            bytes_max: bytes_max.min(READ_BYTES),
            at_least_one_batch: true,
            end: gap.end,
        };
        let mut chunk = source.read(read).await?;

        // The run takes the whole first batch, which other readers would otherwise decode again.
        let first = headers(&chunk).find(|header| from < header.next_offset());
        let start = first.map_or(from, |header| header.base_offset.clamp(gap.start, from));
        let mut scanner = Scanner {
            builder: RunBuilder::new(start..gap.end, self.decompressed_bytes_max),
            indexer,
            bytes_max,
        };

        loop {
            let bytes = chunk.bytes;
            let is_light = bytes <= LIGHT_BYTES && headers(&chunk).all(|header| is_light(&header));
            scanner.builder.keep(self.room_for_scanned());
            scanner = self.work(is_light, move || scanner.add(&chunk)).await?;
            self.insert_scanned(view, scanner.builder.take_kept());
            charge_work(bytes).await;

            let may_be_long = extends && view.is_held() && self.is_busy();
            scanner.bytes_max = if may_be_long && scanner.builder.records() < LONG_SCAN_RECORDS {
                bytes_max.max(self.runs.bytes_max() / LONG_SCAN_PART)
            } else {
                bytes_max
            };

            let has_advanced = scanner.builder.next() > read.from;
            read.from = scanner.builder.next();
            if !has_advanced || scanner.is_done() {
                break;
            }
            // An error is ignored here, since the reader will get the same error on reaching that
            // offset.
            let Ok(more) = source.read(read).await else {
                break;
            };
            chunk = more;
        }

        Ok((scanner.builder.next() > start).then_some(scanner))
    }

    /// The bytes of decoded batches that a scan may keep now. A scan replaces none, because the
    /// readers will want the earlier batches first.
    fn room_for_scanned(&self) -> usize {
        if !self.is_busy() {
            return 0;
        }
        let used = self.runs.bytes() + self.scanned.bytes();
        self.scanned.bytes_max().saturating_sub(used)
    }

    fn insert_scanned(&self, view: &SegmentView, batches: Vec<DecodedBatch>) {
        for batch in batches {
            let range = batch.header.base_offset.0..batch.header.next_offset().0;
            let bytes = batch.size_bytes();
            self.scanned
                .insert(view.scope(0), range, Arc::new(batch), bytes);
        }
        // Scans of other segments may have counted on the same room.
        self.scanned.leave_free(self.runs.bytes());
    }

    /// Merges `run` with adjacent runs that are not much larger, and caches the result.
    async fn merge_and_insert(
        &self,
        view: &SegmentView,
        mut run: Arc<Run>,
        indexer: Box<dyn Indexer>,
    ) -> Result<Arc<Run>, ReadError> {
        let scope = view.scope(0);
        let mut replaced_ends = Vec::new();
        loop {
            let Range { start, end } = run.coverage.offsets;
            let neighbour = |at: i64| {
                let other = self.runs.get(scope, at)?;
                let coverage = &other.coverage;
                let fits = other.size_bytes() <= 2 * run.size_bytes() + LIGHT_BYTES / 8
                    && other.size_bytes() + run.size_bytes() <= self.runs.bytes_max() / RUN_PART
                    && indexer.fingerprint(coverage.offsets.clone()) == coverage.fingerprint;
                fits.then_some(other)
            };
            let (earlier, later) = match neighbour(start.0 - 1) {
                Some(earlier) => (earlier, run),
                None => match neighbour(end.0) {
                    Some(later) => (run, later),
                    None => break,
                },
            };

            replaced_ends.push(earlier.coverage.offsets.end);
            let offsets = earlier.coverage.offsets.start..later.coverage.offsets.end;
            let fingerprint = indexer.fingerprint(offsets);
            let is_light = earlier.size_bytes() + later.size_bytes() <= LIGHT_BYTES;
            let merge = move || earlier.merge(&later, fingerprint);
            run = Arc::new(self.work(is_light, merge).await?);
        }

        for end in replaced_ends {
            self.runs.remove(scope, end.0);
        }
        let Range { start, end } = run.coverage.offsets;
        self.runs
            .insert(scope, start.0..end.0, run.clone(), run.size_bytes());
        self.scanned.leave_free(self.runs.bytes());
        Ok(run)
    }
}

/// The headers of the batches of a chunk.
pub(super) fn headers(chunk: &Chunk) -> impl Iterator<Item = BatchHeader> {
    let batches = chunk.batches.iter().cloned().flat_map(Batches::new);
    batches.map_while(Result::ok).map(|(header, _)| header)
}

// === impl Scanner ===

impl Scanner {
    fn is_done(&self) -> bool {
        // A read rarely fills its limit to the byte, and a further read for the remainder would double the scan.
        self.builder.is_full() || self.builder.decoded_bytes() >= self.bytes_max / 4 * 3
    }

    fn add(mut self, chunk: &Chunk) -> Self {
        for mut rest in chunk.batches.iter().map(|run| &run[..]) {
            while !rest.is_empty() {
                let Ok(header) = BatchHeader::parse(rest) else {
                    return self;
                };
                let Some((batch, later)) = rest.split_at_checked(header.size_bytes()) else {
                    return self;
                };
                if self.builder.decoded_bytes() >= self.bytes_max
                    || !self.builder.add(&mut *self.indexer, &header, batch)
                {
                    return self;
                }
                rest = later;
            }
        }
        self.builder.skip_to(chunk.next);
        self
    }
}
