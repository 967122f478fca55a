//! The checkpoint is one file per node that records how far each active segment is synced, and
//! which shards have a journal ring in use.
//!
//! Recovery truncates a torn tail only above the synced point. The file is written periodically,
//! not at each sync: an older point is still true, since synced data stays synced.
//!
//! Before deleting a segment that the checkpoint or a journal may name, either a later segment has
//! a file, or the checkpoint records that the node has **left** the segment. Otherwise `verify`
//! would report the segment as missing. If that write fails, the leftover temporary file shows
//! `verify` that the checkpoint is outdated. A disk that cannot create a file can still rename the
//! empty **spare** file to the temporary name.
//!
//! ```text
//! "MSCP"  version u32  { topic 16  index i32  segment 16  offset i64  position u64 }*  crc32c u32
//! ```
//! An entry with topic 0 names a ring: the index is the shard, and the rest is 0. An entry with
//! segment 0 records that the node has left the partition's segments below the offset. Recovery
//! uses a partition's last entry, and `verify` the first.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
    sync::Arc,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::Duration,
};

use mainstem_env::{Env, Fs, OpenMode};
use mainstem_record::{
    LeaderEpoch, Offset, PartitionId, PartitionIndex, SegmentId, TopicId, fields::Fields,
};
use parking_lot::Mutex;
use uuid::Uuid;

use crate::{directory::paths, partition::spec::SegmentSpec};

/// The longest delay between a sync and the checkpoint write that records the sync.
pub(crate) const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(2);

/// The largest file that is read, enough for some millions of partitions.
pub(crate) const FILE_BYTES_MAX: usize = 256 << 20;

pub(crate) const MAGIC: [u8; 4] = *b"MSCP";
pub(crate) const VERSION: u32 = 1;

/// The synced point of each partition. The map is sorted, so that equal points give an identical
/// file.
pub(crate) type SyncedPoints = BTreeMap<PartitionId, SyncedPoint>;

/// The contents of the checkpoint file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct CheckpointContents {
    pub(crate) points: SyncedPoints,
    /// The shards whose rings may hold the only copy of some data. A shard is added before the
    /// ring's first record, and removed once all data is in the segments.
    pub(crate) rings: BTreeSet<usize>,
    /// The offset at which the node had left a partition, if the partition's point comes from a
    /// journal and names a segment that begins at that offset. Only the metadata shows whether that
    /// segment is active, or was sealed empty and deleted.
    pub(crate) maybe_left: SyncedPoints,
}

/// The offset and byte position up to which a segment is synced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SyncedPoint {
    pub(crate) segment: SegmentId,
    pub(crate) offset: Offset,
    pub(crate) position: u64,
}

impl SyncedPoint {
    /// Returns the offset below which the node has left all segments, if the point names no
    /// segment.
    pub(crate) fn left_at(self) -> Option<Offset> {
        self.segment.0.is_nil().then_some(self.offset)
    }
}

/// The synced points of the node.
pub(crate) struct Checkpoint {
    env: Env,
    path: PathBuf,
    saved: Mutex<CheckpointContents>,
    /// True if the file or a journal was lost, so that segments may exist that no point names.
    is_incomplete: AtomicBool,
    /// True if a journal that was in use is missing, so that segments may lack records that no
    /// point covers.
    is_journal_lost: AtomicBool,
    writing: AtomicBool,
    /// The number of times that a segment was left. `left_written` is the count that the file
    /// reflects.
    left: AtomicU64,
    left_written: AtomicU64,
    /// Held while the file is written, since two writers would share the temporary file. True once
    /// the log is closed.
    is_closed: Mutex<bool>,
}

// === impl Checkpoint ===

impl Checkpoint {
    /// Loads the file if present. A corrupt file counts as absent, since the checkpoint only guards
    /// against corruption that is rarer than a crash during the file's replacement.
    pub(crate) fn load(env: Env, path: PathBuf) -> io::Result<Self> {
        let saved = match env.fs.read(&path, FILE_BYTES_MAX) {
            Ok(bytes) => decode(&bytes).or_else(|| {
                tracing::error!(path = %path.display(), "checkpoint file is corrupt: ignoring it");
                None
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                tracing::error!(
                    path = %path.display(),
                    "checkpoint file is missing: loss of synced data may go undetected"
                );
                None
            }
            Err(error) => return Err(error),
        };
        Ok(Self {
            env,
            path,
            is_incomplete: AtomicBool::new(saved.is_none()),
            is_journal_lost: AtomicBool::new(false),
            saved: Mutex::new(saved.unwrap_or_default()),
            writing: AtomicBool::new(false),
            left: AtomicU64::new(0),
            left_written: AtomicU64::new(0),
            is_closed: Mutex::new(false),
        })
    }

    pub(crate) fn is_incomplete(&self) -> bool {
        self.is_incomplete.load(Ordering::Acquire)
    }

    pub(crate) fn is_journal_lost(&self) -> bool {
        self.is_journal_lost.load(Ordering::Acquire)
    }

    pub(crate) fn set_journal_lost(&self) {
        self.is_journal_lost.store(true, Ordering::Release);
        self.is_incomplete.store(true, Ordering::Release);
    }

    pub(crate) fn get(&self, id: PartitionId) -> Option<SyncedPoint> {
        self.saved.lock().points.get(&id).copied()
    }

    /// Sets a partition's synced point. Returns true if the node had left the partition's segments.
    pub(crate) fn set(&self, id: PartitionId, point: SyncedPoint) -> bool {
        let mut saved = self.saved.lock();
        let before = saved.points.insert(id, point);
        let before = saved.maybe_left.remove(&id).or(before);
        before.and_then(SyncedPoint::left_at).is_some()
    }

    /// Applies a journal's point for a segment that begins at `base`, unless the node has left that
    /// segment.
    pub(crate) fn replay(&self, id: PartitionId, point: SyncedPoint, base: Offset) {
        if let Some(left) = self.get(id).filter(|known| known.left_at() >= Some(base)) {
            if left.offset > base {
                return;
            }
            self.saved.lock().maybe_left.insert(id, left);
        }
        self.raise(id, point);
    }

    /// Applies `point` if newer than the known point. A partition's offsets only rise.
    pub(crate) fn raise(&self, id: PartitionId, point: SyncedPoint) {
        let mut saved = self.saved.lock();
        let known = saved.points.entry(id).or_insert(point);
        let is_newer = (known.offset, known.position) < (point.offset, point.position);
        if known.offset < point.offset || (known.segment == point.segment && is_newer) {
            *known = point;
        }
    }

    pub(crate) fn remove(&self, id: PartitionId) {
        let mut saved = self.saved.lock();
        saved.points.remove(&id);
        saved.maybe_left.remove(&id);
        self.left.fetch_add(1, Ordering::AcqRel);
    }

    /// Records that the segments written here are sealed, and that the next segment begins at
    /// `offset`.
    pub(crate) fn leave(&self, id: PartitionId, offset: Offset) {
        let point = SyncedPoint {
            segment: SegmentId(Uuid::nil()),
            offset,
            position: 0,
        };
        self.set(id, point);
        self.left.fetch_add(1, Ordering::AcqRel);
    }

    /// Durably leaves the segments before `last`, with which a partition is about to be opened. Blocks.
    pub(crate) fn leave_before(&self, fs: &dyn Fs, id: PartitionId, last: &SegmentSpec) {
        let known = self.get(id);
        let is_first = last.base == Offset::ZERO && last.epoch == LeaderEpoch(0);
        // Recovery needs the point of the active segment.
        if is_first || known.is_some_and(|point| point.segment == last.id) {
            return;
        }
        // A journal may name a segment of a partition that was removed and has come back.
        let is_named = known.is_some() || !self.saved.lock().rings.is_empty();
        if is_named {
            self.leave(id, last.base);
        }
        self.write_if_left(fs);
    }

    /// Writes the file if a segment was left since the last write. Blocks. A failure is only
    /// logged, since deleting those segments may be what frees space.
    pub(crate) fn write_if_left(&self, fs: &dyn Fs) {
        let left = self.left.load(Ordering::Acquire);
        let is_behind = || self.left_written.load(Ordering::Acquire) < left;
        if !is_behind() {
            return;
        }
        let is_closed = self.is_closed.lock();
        if !*is_closed
            && is_behind()
            && let Err(error) = self.replace_file(fs)
        {
            let path = self.path.display();
            tracing::warn!(%error, %path, "failed to write the checkpoint file");
        }
    }

    /// Forgets the points of all segments except `segments`. Returns true if anything changed.
    pub(crate) fn retain(&self, segments: &BTreeSet<SegmentId>) -> bool {
        let mut saved = self.saved.lock();
        let before = saved.points.len();
        saved
            .points
            .retain(|_, point| segments.contains(&point.segment));
        let is_changed = saved.points.len() < before || !saved.maybe_left.is_empty();
        saved.maybe_left.clear();
        if is_changed {
            self.left.fetch_add(1, Ordering::AcqRel);
        }
        is_changed
    }

    /// Durably records that a shard's ring is in use. Blocks.
    pub(crate) fn use_ring(&self, fs: &dyn Fs, shard: usize) -> io::Result<()> {
        self.saved.lock().rings.insert(shard);
        self.write(fs)
    }

    /// Takes the set of shards whose rings were in use, so that the next write omits those shards.
    pub(crate) fn take_rings(&self) -> BTreeSet<usize> {
        std::mem::take(&mut self.saved.lock().rings)
    }

    /// Starts writing the file in the background, unless a write is in flight.
    ///
    /// Returns true if the write was started. Otherwise the caller should try again later.
    pub(crate) fn write_soon(self: &Arc<Self>) -> bool {
        if self.writing.swap(true, Ordering::AcqRel) {
            return false;
        }
        let this = self.clone();
        self.env.tasks.blocking(
            "log-checkpoint",
            Box::new(move || {
                if let Err(error) = this.write_unless_closed(&*this.env.fs) {
                    let path = this.path.display();
                    tracing::warn!(%error, %path, "failed to write the checkpoint file");
                }
                this.writing.store(false, Ordering::Release);
            }),
        );
        true
    }

    /// Writes the file; blocks.
    pub(crate) fn write(&self, fs: &dyn Fs) -> io::Result<()> {
        let _file = self.is_closed.lock();
        self.replace_file(fs)
    }

    fn write_unless_closed(&self, fs: &dyn Fs) -> io::Result<()> {
        let is_closed = self.is_closed.lock();
        if *is_closed {
            Ok(())
        } else {
            self.replace_file(fs)
        }
    }

    /// Writes the file for the last time. A background write that is still queued then does
    /// nothing, since the directory may belong to the next log.
    pub(crate) fn close(&self, fs: &dyn Fs) -> io::Result<()> {
        let mut is_closed = self.is_closed.lock();
        *is_closed = true;
        self.replace_file(fs)
    }

    fn replace_file(&self, fs: &dyn Fs) -> io::Result<()> {
        let left = self.left.load(Ordering::Acquire);
        let bytes = encode(&self.saved.lock());
        let spare = self.path.with_added_extension(paths::SPARE);
        if let Err(error) = fs.write_atomic(&self.path, &bytes) {
            if self.left_written.load(Ordering::Acquire) < left {
                // The first error is the one to report.
                let _ = self.mark_outdated(fs, &spare);
            }
            return Err(error);
        }
        self.left_written.store(left, Ordering::Release);
        if matches!(fs.exists(&spare), Ok(false)) {
            // The file that was replaced has just freed an inode. After a failure, the next write tries again.
            let _ = fs.open(&spare, OpenMode::Create);
        }
        Ok(())
    }

    /// Leaves a temporary file as the sign of an outdated checkpoint, without needing a block or an
    /// inode.
    fn mark_outdated(&self, fs: &dyn Fs, spare: &Path) -> io::Result<()> {
        let temporary = self.path.with_added_extension(paths::TEMPORARY);
        if fs.exists(&temporary)? {
            return Ok(());
        }
        fs.rename(spare, &temporary)?;
        self.path.parent().map_or(Ok(()), |dir| fs.sync_dir(dir))
    }
}

/// The all-zero point that follows the shard number in a ring's entry.
const IN_USE: SyncedPoint = SyncedPoint {
    segment: SegmentId(Uuid::nil()),
    offset: Offset::ZERO,
    position: 0,
};

pub(crate) fn encode(saved: &CheckpointContents) -> Vec<u8> {
    let entries = saved.rings.len() + saved.points.len();
    let mut out = Vec::with_capacity(12 + entries * 52);
    out.extend_from_slice(&MAGIC);
    out.extend_from_slice(&VERSION.to_le_bytes());
    let rings = saved.rings.iter().filter_map(|shard| {
        let index = PartitionIndex(i32::try_from(*shard).ok()?);
        let topic = TopicId(Uuid::nil());
        Some((PartitionId { topic, index }, IN_USE))
    });
    let points = saved.maybe_left.iter().chain(&saved.points);
    let points = points.map(|(id, point)| (*id, *point));
    for (id, point) in rings.chain(points) {
        out.extend_from_slice(id.topic.0.as_bytes());
        out.extend_from_slice(&id.index.0.to_le_bytes());
        out.extend_from_slice(point.segment.0.as_bytes());
        out.extend_from_slice(&point.offset.0.to_le_bytes());
        out.extend_from_slice(&point.position.to_le_bytes());
    }
    let crc = crc32c::crc32c(&out);
    out.extend_from_slice(&crc.to_le_bytes());
    out
}

/// Decodes a checkpoint file. Returns `None` if the file is corrupt.
pub(crate) fn decode(file: &[u8]) -> Option<CheckpointContents> {
    let (body, trailer) = file.split_last_chunk::<4>()?;
    if crc32c::crc32c(body) != u32::from_le_bytes(*trailer) {
        return None;
    }
    let mut fields = Fields(body);
    if fields.take()? != MAGIC || fields.u32()? != VERSION {
        return None;
    }
    let mut saved = CheckpointContents::default();
    while !fields.0.is_empty() {
        let id = PartitionId {
            topic: TopicId(Uuid::from_bytes(fields.take()?)),
            index: PartitionIndex(fields.i32()?),
        };
        let point = SyncedPoint {
            segment: SegmentId(Uuid::from_bytes(fields.take()?)),
            offset: Offset(fields.i64()?),
            position: fields.u64()?,
        };
        if id.topic.0.is_nil() {
            saved.rings.insert(usize::try_from(id.index.0).ok()?);
        } else if let Some(first) = saved.points.insert(id, point) {
            saved.maybe_left.insert(id, first);
        }
    }
    Some(saved)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_write_leaves_the_directory_of_a_closed_log_alone() {
        let (dir, env) = (tempfile::tempdir().unwrap(), Env::real());
        let path = dir.path().join("checkpoint");
        let checkpoint = Checkpoint::load(env.clone(), path.clone()).unwrap();
        checkpoint.close(&*env.fs).unwrap();
        env.fs.remove_file(&path).unwrap();
        checkpoint.write_unless_closed(&*env.fs).unwrap();
        assert!(!env.fs.exists(&path).unwrap());
    }

    #[test]
    fn write_that_cannot_create_the_temporary_file_leaves_one() {
        let (dir, env) = (tempfile::tempdir().unwrap(), Env::real());
        let (fs, temporary) = (&*env.fs, dir.path().join("checkpoint.tmp"));
        let checkpoint = Checkpoint::load(env.clone(), dir.path().join("checkpoint")).unwrap();
        let id = PartitionId {
            topic: TopicId(Uuid::from_u128(3)),
            index: PartitionIndex(0),
        };
        checkpoint.write(fs).unwrap();
        for offset in [5, 9] {
            // No file can be created through this link.
            std::os::unix::fs::symlink("missing/file", &temporary).unwrap();
            checkpoint.leave(id, Offset(offset));
            checkpoint.write_if_left(fs);
            assert!(fs.exists(&temporary).unwrap());
            checkpoint.write_if_left(fs);
            assert!(!fs.exists(&temporary).unwrap());
        }
    }

    #[test]
    fn segment_at_the_offset_that_was_left_is_in_doubt_until_the_metadata_tells() {
        let (dir, env) = (tempfile::tempdir().unwrap(), Env::real());
        let checkpoint = Checkpoint::load(env, dir.path().join("checkpoint")).unwrap();
        let id = PartitionId {
            topic: TopicId(Uuid::from_u128(3)),
            index: PartitionIndex(0),
        };
        let point = SyncedPoint {
            segment: SegmentId(Uuid::from_u128(4)),
            offset: Offset(9),
            position: 1,
        };
        let is_in_doubt = || checkpoint.saved.lock().maybe_left.contains_key(&id);
        checkpoint.leave(id, Offset(5));
        checkpoint.replay(id, point, Offset(5));
        assert_eq!((checkpoint.get(id), is_in_doubt()), (Some(point), true));
        assert!(checkpoint.retain(&BTreeSet::from([point.segment])));
        assert_eq!((checkpoint.get(id), is_in_doubt()), (Some(point), false));
    }

    #[test]
    fn file_round_trips_and_damage_is_found() {
        let id = |index| PartitionId {
            topic: TopicId(Uuid::from_u128(3)),
            index: PartitionIndex(index),
        };
        let point = |position| SyncedPoint {
            segment: SegmentId(Uuid::from_u128(4)),
            offset: Offset(9),
            position,
        };
        let points = BTreeMap::from([(id(0), point(1)), (id(1), point(2))]);
        let rings = BTreeSet::from([0, 3]);
        let maybe_left = BTreeMap::from([(id(1), IN_USE)]);
        let saved = CheckpointContents {
            points,
            rings,
            maybe_left,
        };
        let file = encode(&saved);
        assert_eq!(decode(&file), Some(saved));
        for at in 0..file.len() {
            let mut bad = file.clone();
            bad[at] ^= 1;
            assert_eq!(decode(&bad), None);
        }
    }
}
