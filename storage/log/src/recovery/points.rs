//! Recovery points let a start after a crash scan only the end of an active segment.
//!
//! A point is the `.snap` file beside an active segment. The file has the index file format, and
//! holds the result of a scan up to some offset and position: the index, the chunk digests and the
//! producer state. A point covers only synced data, and may be of any age, since the rest is
//! scanned. A segment begins with a point that holds only the producer state of the earlier
//! segments, unless that state is empty. The reason is that the earlier segments and their index
//! files may be dropped.
//!
//! The shard chooses the next segment by the growth since each segment's last point, and copies the
//! state that changes with each append. The index only grows, and is copied later in slices. Once a
//! sync has passed the point, the file is written on the blocking pool. Each shard has at most one
//! point in flight.
//!
//! A replica may have to truncate uncommitted records. So points cover nothing above the committed
//! end, and a truncation never has to reconstruct an earlier producer state.

use std::{io, path::Path, sync::Arc};

use mainstem_env::{Env, File, Fs, OpenMode};
use mainstem_record::{Offset, SegmentId};
use tokio::sync::oneshot;

use crate::{
    directory::paths,
    integrity::digest::{Digest, digest_of_chunks},
    options::LogOptions,
    partition::spec::SegmentSpec,
    producer_state::ProducerState,
    segment::{
        Segment,
        index::{Entry, Index},
        index_file::{self, Header, Labelled},
        open_files::delete_file,
    },
};

/// When the total growth exceeds the limit, a segment gets a point after the usual growth divided
/// by this number.
const GROWTH_PART: u64 = 128;

/// The bytes that a segment must grow for each byte that the shard copies for a point.
const GROWTH_PER_COPIED_BYTE: u64 = 4;

/// The index entries that are copied per hold of the index's lock: 1 MiB.
const SLICE_ENTRIES: usize = 65_536;

/// The largest segment whose point is not synced at a clean stop. Losing such a point in a power
/// cut costs a scan of at most this size.
const UNSYNCED_BYTES_MAX: u64 = 1 << 20;

/// A snapshot of an active segment, from which a recovery point is written.
pub(crate) struct PointDraft {
    pub(crate) segment: Arc<Segment>,
    pub(crate) file: Arc<dyn File>,
    pub(crate) end: Offset,
    pub(crate) bytes: u64,
    /// The number of index entries at the time of the snapshot.
    pub(crate) entries: usize,
    /// The lowest and the highest timestamp.
    pub(crate) time_range: (i64, i64),
    /// The time of the last write.
    pub(crate) written_wall_ms: i64,
    pub(crate) digest: Digest,
    pub(crate) dedupe: ProducerState,
}

/// The scheduler of the recovery points of a shard's partitions.
pub(crate) struct RecoveryPoints {
    /// The growth from which a segment needs a point.
    growth_bytes: u64,
    /// The total growth of all segments from which the most grown segment needs a point.
    total_bytes_max: u64,
    slots: Vec<Slot>,
    /// The sum of `unsaved` over all slots.
    total: u64,
    /// True if some segment may need a point.
    due: bool,
    /// The total bytes written. After a failure, no point is attempted until this count reaches
    /// `not_before`.
    written: u64,
    not_before: u64,
    current: Option<PointInFlight>,
}

#[derive(Clone, Default)]
struct Slot {
    /// Bytes that a start would have to scan.
    unsaved: u64,
    /// The value of `unsaved` from which a point is worth the shard's copying.
    worth_from: u64,
}

struct PointInFlight {
    /// `None` if the slot has moved on to another segment.
    slot: Option<usize>,
    segment: SegmentId,
    /// The bytes that this point saves the next start from scanning.
    bytes: u64,
    /// The value of `written` when the point was begun.
    began: u64,
    stage: Stage,
}

enum Stage {
    /// The point waits until the synced and committed ends have passed the draft.
    Unsynced(Box<PointDraft>),
    Writing(oneshot::Receiver<bool>),
}

// === impl RecoveryPoints ===

impl RecoveryPoints {
    pub(crate) fn new(options: &LogOptions) -> Self {
        Self {
            growth_bytes: options.recovery_point_bytes.max(1),
            total_bytes_max: options.recovery_scan_bytes_max / options.shards.max(1) as u64,
            slots: Vec::new(),
            total: 0,
            due: false,
            written: 0,
            not_before: 0,
            current: None,
        }
    }

    /// Starts tracking a new segment in `slot`, with `bytes` beyond the segment's point.
    pub(crate) fn track(&mut self, slot: usize, bytes: u64) {
        if slot >= self.slots.len() {
            self.slots.resize(slot + 1, Slot::default());
        }
        if let Some(current) = self.current.as_mut().filter(|c| c.slot == Some(slot)) {
            current.slot = None;
            if matches!(current.stage, Stage::Unsynced(_)) {
                self.current = None;
            }
        }
        if let Some(slot) = self.slots.get_mut(slot) {
            self.total = self.total - slot.unsaved + bytes;
            slot.unsaved = bytes;
            slot.worth_from = 0;
        }
    }

    /// Records that the segment in `slot` has grown by `bytes`.
    pub(crate) fn grew(&mut self, slot: usize, bytes: u64) {
        self.written += bytes;
        self.total += bytes;
        if let Some(slot) = self.slots.get_mut(slot) {
            slot.unsaved += bytes;
            self.due |= slot.unsaved >= self.growth_bytes;
        }
        self.due |= self.total > self.total_bytes_max;
    }

    /// Returns the bytes of the segment in `slot` that the segment's point does not cover.
    pub(crate) fn unsaved(&self, slot: usize) -> u64 {
        self.slots.get(slot).map_or(0, |slot| slot.unsaved)
    }

    /// Returns the slot that should begin a point, if any.
    pub(crate) fn next(&mut self) -> Option<usize> {
        if !self.due {
            return None;
        }
        self.poll_current();
        self.abandon_late_point();
        if self.current.is_some() || self.written < self.not_before {
            return None;
        }
        let enough = if self.total > self.total_bytes_max {
            self.growth_bytes.div_ceil(GROWTH_PART)
        } else {
            self.growth_bytes
        };
        let slots = self.slots.iter().enumerate();
        let most = slots
            .filter(|(_, slot)| slot.unsaved >= enough.max(slot.worth_from))
            .max_by_key(|(_, slot)| slot.unsaved);
        self.due = most.is_some();
        most.map(|(slot, _)| slot)
    }

    /// Postpones the point of `slot` until the growth justifies copying `copied_bytes`. Returns
    /// true if the point must wait.
    pub(crate) fn postpone(&mut self, slot: usize, copied_bytes: u64) -> bool {
        let Some(slot) = self.slots.get_mut(slot) else {
            return false;
        };
        slot.worth_from = copied_bytes.saturating_mul(GROWTH_PER_COPIED_BYTE);
        slot.unsaved < slot.worth_from
    }

    /// Begins a point, which is written once a sync has passed the draft.
    pub(crate) fn begin(&mut self, slot: usize, draft: PointDraft) {
        self.current = Some(PointInFlight {
            slot: Some(slot),
            segment: draft.segment.id,
            bytes: self.unsaved(slot),
            began: self.written,
            stage: Stage::Unsynced(Box::new(draft)),
        });
    }

    /// Reports that a segment is synced up to `position`, and will not be truncated below `kept`.
    /// Starts writing the pending point if both have passed the draft.
    pub(crate) fn synced(
        &mut self,
        env: &Env,
        segment: SegmentId,
        position: u64,
        kept: Offset,
        interval: u32,
    ) {
        let Some(current) = self.current.as_mut().filter(|c| c.segment == segment) else {
            return;
        };
        let (sender, receiver) = oneshot::channel();
        let draft = match std::mem::replace(&mut current.stage, Stage::Writing(receiver)) {
            Stage::Unsynced(draft) if draft.bytes <= position && draft.end <= kept => draft,
            as_before => {
                current.stage = as_before;
                return;
            }
        };
        let fs = env.fs.clone();
        let work = move || {
            // The shard is gone only when the process ends.
            let _ = sender.send(draft.save(&*fs, interval, true));
        };
        env.tasks.blocking("log-point", Box::new(work));
    }

    /// Waits for the point that is being written.
    pub(crate) async fn settle(&mut self) {
        if let Some(current) = self.current.take()
            && let Stage::Writing(done) = current.stage
        {
            let saved = done.await.unwrap_or(false);
            self.over(current.slot, current.bytes, saved);
        }
    }

    /// Abandons a point that the committed end has long failed to pass, so that other segments get
    /// a turn.
    fn abandon_late_point(&mut self) {
        let late = |current: &&PointInFlight| {
            let waits = matches!(current.stage, Stage::Unsynced(_));
            waits && self.written - current.began > self.growth_bytes
        };
        let Some(slot) = self.current.as_ref().filter(late).map(|late| late.slot) else {
            return;
        };
        self.current = None;
        if let Some(slot) = slot.and_then(|slot| self.slots.get_mut(slot)) {
            // The segment gets another turn once the unsaved bytes have doubled.
            slot.worth_from = slot.unsaved.saturating_mul(2);
        }
    }

    fn poll_current(&mut self) {
        let Some(PointInFlight {
            slot,
            bytes,
            stage: Stage::Writing(done),
            ..
        }) = &mut self.current
        else {
            return;
        };
        let saved = match done.try_recv() {
            Ok(saved) => saved,
            Err(oneshot::error::TryRecvError::Empty) => return,
            Err(oneshot::error::TryRecvError::Closed) => false,
        };
        let slot = *slot;
        let bytes = *bytes;
        self.current = None;
        self.over(slot, bytes, saved);
    }

    fn over(&mut self, slot: Option<usize>, bytes: u64, saved: bool) {
        if !saved {
            self.not_before = self.written + self.growth_bytes;
            return;
        }
        if let Some(slot) = slot.and_then(|slot| self.slots.get_mut(slot)) {
            slot.unsaved -= bytes;
            self.total -= bytes;
        }
    }
}

// === impl PointDraft ===

impl PointDraft {
    /// Returns the memory use in bytes, including the later copy of the index.
    pub(crate) fn size_bytes(&self) -> usize {
        let index = self.entries * size_of::<Entry>();
        self.digest.size_bytes() + self.dedupe.size_bytes() + index
    }

    /// Writes the point, and returns true on success. An error is only logged, since a missing
    /// point merely lengthens the next start's scan. Blocks.
    pub(crate) fn save(self, fs: &dyn Fs, interval: u32, sync: bool) -> bool {
        let segment = self.segment.clone();
        let path = segment.path.with_extension(paths::SNAPSHOT);
        // The old point may hold the only copy of the producer state of dropped segments, so a
        // replacement is always synced.
        let replaces = fs.exists(&path).unwrap_or(true);
        let sync = sync || replaces || self.bytes > UNSYNCED_BYTES_MAX;

        let saved = match self.write(fs, interval, sync) {
            Ok(saved) => saved,
            Err(error) => {
                tracing::warn!(
                    partition = %segment.partition, %error, path = %path.display(),
                    "failed to write a recovery point"
                );
                false
            }
        };

        if segment.end().is_none() {
            return saved;
        }
        // The segment was sealed meanwhile. If the deletion fails, the next start removes the file.
        let _ = delete_file(fs, &path);
        false
    }

    fn write(mut self, fs: &dyn Fs, interval: u32, sync: bool) -> io::Result<bool> {
        self.digest.complete(&*self.file)?;
        let (Some(index), Some(chunks)) = (self.index(interval), self.digest.chunks()) else {
            return Ok(false);
        };

        let (min_timestamp, max_timestamp) = self.time_range;
        let header = Header {
            labelled: Labelled::NotYet,
            segment: self.segment.id,
            base: self.segment.base,
            end: self.end,
            epoch: self.segment.epoch,
            compacted_from: self.segment.rule.compacted_from,
            bytes: self.bytes,
            min_timestamp,
            max_timestamp,
            created_wall_ms: self.segment.header_wall_ms(max_timestamp),
            digest: digest_of_chunks(&chunks),
        };
        let written_ms = self.written_wall_ms;
        let bytes = index_file::encode_point(&header, &chunks, &index, &self.dedupe, written_ms);

        let path = self.segment.path.with_extension(paths::SNAPSHOT);
        // After a power cut the file is the old point or the new point, and both are valid.
        put_point(fs, &path, &bytes, sync)?;
        Ok(true)
    }

    /// Copies the index as of the snapshot. Returns `None` if the segment is no longer active.
    fn index(&self, interval: u32) -> Option<Index> {
        let mut entries: Vec<Entry> = Vec::with_capacity(self.entries);
        while entries.len() < self.entries {
            let state = self.segment.state.read();
            let (_, index) = state.open.as_ref()?;
            let end = self.entries.min(entries.len() + SLICE_ENTRIES);
            entries.extend_from_slice(index.entries().get(entries.len()..end)?);
        }
        let mut index = Index::from_parts(self.segment.base, interval, entries, self.time_range);
        index.aborted = self.segment.state.read().open.as_ref()?.1.aborted.clone();
        index.aborted.truncate(self.end);
        Some(index)
    }
}

/// Atomically replaces a point's file. Does not sync the directory. Blocks.
fn put_point(fs: &dyn Fs, path: &Path, bytes: &[u8], sync: bool) -> io::Result<()> {
    let temporary = path.with_added_extension(paths::TEMPORARY);
    let file = fs.open(&temporary, OpenMode::Truncate)?;
    file.write_all_vectored_at(&[io::IoSlice::new(bytes)], 0)?;
    if sync {
        file.sync_data()?;
    }
    fs.rename(&temporary, path)
}

/// Writes the first point of a new active segment. The point covers no bytes, and holds the earlier
/// producer state, since every earlier segment may be dropped. Writes nothing if the state is
/// empty. The caller syncs the directory. Blocks.
pub(crate) fn put_base_point(
    fs: &dyn Fs,
    dir: &Path,
    spec: &SegmentSpec,
    interval: u32,
    wall_ms: i64,
    dedupe: &ProducerState,
) -> io::Result<()> {
    if dedupe.is_empty() {
        return Ok(());
    }
    put_producer_state(fs, dir, spec, &base_point(spec, interval, wall_ms, dedupe))
}

/// Writes an encoded base point, even one with an empty state. Blocks.
pub(crate) fn put_producer_state(
    fs: &dyn Fs,
    dir: &Path,
    spec: &SegmentSpec,
    point: &[u8],
) -> io::Result<()> {
    let path = paths::segment(dir, spec.base, spec.id).with_extension(paths::SNAPSHOT);
    put_point(fs, &path, point, true)
}

/// Encodes the first point of a segment.
pub(crate) fn base_point(
    spec: &SegmentSpec,
    interval: u32,
    wall_ms: i64,
    dedupe: &ProducerState,
) -> Vec<u8> {
    let index = Index::new(spec.base, interval);
    let (min_timestamp, max_timestamp) = index.time_range();
    let header = Header {
        labelled: Labelled::NotYet,
        segment: spec.id,
        base: spec.base,
        end: spec.base,
        epoch: spec.epoch,
        compacted_from: spec.compacted_from,
        bytes: 0,
        min_timestamp,
        max_timestamp,
        created_wall_ms: wall_ms,
        digest: digest_of_chunks(&[]),
    };
    index_file::encode(&header, &[], &index, dedupe)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn points(growth: u64, total: u64) -> RecoveryPoints {
        let mut options = LogOptions::new("/log".into());
        options.shards = 1;
        options.recovery_point_bytes = growth;
        options.recovery_scan_bytes_max = total;
        RecoveryPoints::new(&options)
    }

    #[test]
    fn segment_that_has_grown_enough_is_next() {
        let mut points = points(100, 1000);
        points.track(0, 0);
        points.track(1, 0);
        points.grew(0, 99);
        assert_eq!(points.next(), None);
        points.grew(1, 150);
        points.grew(0, 1);
        assert_eq!(points.next(), Some(1));
        points.track(1, 0);
        assert_eq!(points.next(), Some(0));
        points.track(0, 0);
        assert_eq!(points.next(), None);
    }

    #[test]
    fn many_that_have_grown_a_little_are_bounded_together() {
        let mut points = points(1 << 20, 3 << 20);
        for slot in 0..10 {
            points.track(slot, 0);
            points.grew(slot, (300 << 10) + slot as u64);
        }
        assert_eq!(points.next(), None);
        points.grew(3, 200 << 10);
        assert_eq!(points.next(), Some(3));
        points.over(Some(3), points.unsaved(3), true);
        assert_eq!(points.next(), None, "the rest is within the bound");
    }

    #[test]
    fn large_copies_wait_for_growth() {
        let mut points = points(100, 1000);
        points.track(0, 0);
        points.grew(0, 200);
        assert!(points.postpone(0, 100));
        assert_eq!(points.next(), None);
        points.grew(0, 200);
        assert_eq!(points.next(), Some(0));
        assert!(!points.postpone(0, 100));
    }

    #[test]
    fn failure_makes_a_pause() {
        let mut points = points(100, 1000);
        points.track(0, 0);
        points.grew(0, 200);
        assert_eq!(points.next(), Some(0));
        points.over(Some(0), 200, false);
        points.grew(0, 99);
        assert_eq!(points.next(), None);
        points.grew(0, 1);
        assert_eq!(points.next(), Some(0));
    }
}
