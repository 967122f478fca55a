//! The checkpoint is one file per node that records how far each active segment is synced, and
//! which shards have a journal ring in use.
//!
//! Recovery truncates a torn tail only above the synced point. The file is written periodically,
//! not at each sync: an older point is still true, since synced data stays synced.
//!
//! A periodic write appends only the points that have changed, so that its cost does not grow with
//! the number of partitions. Losing such an **update** leaves an older point. Every write on which
//! a deletion or a truncation relies replaces the whole file.
//!
//! Before deleting a segment that the checkpoint or a journal may name, either a later segment has
//! a file, or the checkpoint records that the node has **left** the segment. Otherwise `verify`
//! would report the segment as missing. If that write fails, the leftover temporary file shows
//! `verify` that the checkpoint is outdated. A disk that cannot create a file can still rename the
//! empty **spare** file to the temporary name.

mod format;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, IoSlice},
    path::{Path, PathBuf},
    sync::Arc,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::Duration,
};

use mainstem_env::{Env, Fs, OpenMode};
use mainstem_record::{LeaderEpoch, Offset, PartitionId, SegmentId};
use parking_lot::Mutex;
use uuid::Uuid;

#[cfg(test)]
pub(crate) use format::{MAGIC, VERSION};
pub(crate) use format::{decode, encode};

use format::Tail;

use crate::{directory::paths, partition::spec::SegmentSpec};

/// The longest delay between a sync and the checkpoint write that records the sync.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(2);

/// The largest file that is read, enough for some millions of partitions.
pub(crate) const FILE_BYTES_MAX: usize = 256 << 20;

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

impl CheckpointContents {
    /// Sets a partition's synced point, and returns the point that `verify` went by until now.
    fn set(&mut self, id: PartitionId, point: SyncedPoint) -> Option<SyncedPoint> {
        let before = self.points.insert(id, point);
        self.maybe_left.remove(&id).or(before)
    }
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
    current: Mutex<CurrentPoints>,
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
    /// Held while the file is written, since two writers would share the temporary file.
    file: Mutex<CheckpointFile>,
}

/// The checkpoint in memory, which is ahead of the file.
struct CurrentPoints {
    contents: CheckpointContents,
    /// The partitions whose points have changed since the last write began.
    changed: BTreeSet<PartitionId>,
    /// The time of the next periodic write, for all shards. `None` if no change waits for one.
    due: Option<Duration>,
    /// True if a partition was removed since the start.
    has_removed: bool,
}

#[derive(Default)]
struct CheckpointFile {
    is_closed: bool,
    /// The place of the next update. `None` unless this process has written the file in a format
    /// that takes updates, and no write has failed since.
    tail: Option<Tail>,
}

// === impl CurrentPoints ===

impl CurrentPoints {
    /// Sets a partition's synced point. Returns true if the node had left the partition's segments.
    fn set(&mut self, id: PartitionId, point: SyncedPoint) -> bool {
        let before = self.contents.set(id, point);
        if before != Some(point) {
            self.changed.insert(id);
        }
        before.and_then(SyncedPoint::left_at).is_some()
    }

    fn schedule(&mut self, latest: Duration) -> Duration {
        let due = self.due.map_or(latest, |due| due.min(latest));
        self.due = Some(due);
        due
    }

    /// Returns true if a journal may name a segment of a partition that has no point. A start empties
    /// the journals, so such a partition was removed since.
    fn may_journal_name_removed(&self) -> bool {
        self.has_removed && !self.contents.rings.is_empty()
    }

    fn take_changed(&mut self) -> SyncedPoints {
        let changed = std::mem::take(&mut self.changed);
        let with_point = |id| Some((id, *self.contents.points.get(&id)?));
        changed.into_iter().filter_map(with_point).collect()
    }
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
            current: Mutex::new(CurrentPoints {
                contents: saved.unwrap_or_default(),
                changed: BTreeSet::new(),
                due: None,
                has_removed: false,
            }),
            writing: AtomicBool::new(false),
            left: AtomicU64::new(0),
            left_written: AtomicU64::new(0),
            file: Mutex::default(),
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
        self.current.lock().contents.points.get(&id).copied()
    }

    /// Sets a partition's synced point. The caller writes the file.
    pub(crate) fn set(&self, id: PartitionId, point: SyncedPoint) {
        self.current.lock().set(id, point);
    }

    /// Sets a partition's synced point. Returns the time at which the caller must call
    /// [`Checkpoint::write_if_due`].
    pub(crate) fn note(&self, id: PartitionId, point: SyncedPoint, now: Duration) -> Duration {
        let mut current = self.current.lock();
        if current.set(id, point) {
            // Until the file is written, `verify` may treat this segment as left.
            current.schedule(now)
        } else {
            current.schedule(now + CHECKPOINT_INTERVAL)
        }
    }

    /// Applies a journal's point for a segment that begins at `base`, unless the node has left that
    /// segment.
    pub(crate) fn replay(&self, id: PartitionId, point: SyncedPoint, base: Offset) {
        if let Some(left) = self.get(id).filter(|known| known.left_at() >= Some(base)) {
            if left.offset > base {
                return;
            }
            self.current.lock().contents.maybe_left.insert(id, left);
        }
        self.raise(id, point);
    }

    /// Applies `point` if newer than the known point. A partition's offsets only rise.
    fn raise(&self, id: PartitionId, point: SyncedPoint) {
        let saved = &mut self.current.lock().contents;
        let known = saved.points.entry(id).or_insert(point);
        let is_newer = (known.offset, known.position) < (point.offset, point.position);
        if known.offset < point.offset || (known.segment == point.segment && is_newer) {
            *known = point;
        }
    }

    /// Forgets a partition. Returns the time at which the caller must call
    /// [`Checkpoint::write_if_due`].
    pub(crate) fn remove(&self, id: PartitionId, now: Duration) -> Duration {
        let mut current = self.current.lock();
        current.contents.points.remove(&id);
        current.contents.maybe_left.remove(&id);
        current.has_removed = true;
        self.left.fetch_add(1, Ordering::AcqRel);
        current.schedule(now)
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
        if known.is_some() || self.current.lock().may_journal_name_removed() {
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
        let mut file = self.file.lock();
        if !file.is_closed
            && is_behind()
            && let Err(error) = self.replace_file(fs, &mut file)
        {
            let path = self.path.display();
            tracing::warn!(%error, %path, "failed to write the checkpoint file");
        }
    }

    /// Forgets the points of all segments except `segments`. Returns true if anything changed.
    pub(crate) fn retain(&self, segments: &BTreeSet<SegmentId>) -> bool {
        let saved = &mut self.current.lock().contents;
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
        self.current.lock().contents.rings.insert(shard);
        self.write(fs)
    }

    /// Takes the set of shards whose rings were in use, so that the next write omits those shards.
    pub(crate) fn take_rings(&self) -> BTreeSet<usize> {
        std::mem::take(&mut self.current.lock().contents.rings)
    }

    /// Starts the periodic write in the background, if that write is due and none is in flight.
    /// Returns the time at which the caller must call again, if any.
    pub(crate) fn write_if_due(self: &Arc<Self>, now: Duration) -> Option<Duration> {
        let mut current = self.current.lock();
        let due = current.due?;
        if now < due {
            return Some(due);
        }
        if self.writing.swap(true, Ordering::AcqRel) {
            return Some(now + CHECKPOINT_INTERVAL);
        }
        current.due = None;
        drop(current);

        let this = self.clone();
        self.env.tasks.blocking(
            "log-checkpoint",
            Box::new(move || {
                if let Err(error) = this.write_changes(&*this.env.fs) {
                    let path = this.path.display();
                    tracing::warn!(%error, %path, "failed to write the checkpoint file");
                }
                this.writing.store(false, Ordering::Release);
            }),
        );
        None
    }

    /// Replaces the file. Blocks.
    pub(crate) fn write(&self, fs: &dyn Fs) -> io::Result<()> {
        self.replace_file(fs, &mut self.file.lock())
    }

    /// Appends the changed points if that is enough, and otherwise replaces the file. Blocks.
    fn write_changes(&self, fs: &dyn Fs) -> io::Result<()> {
        let mut file = self.file.lock();
        if file.is_closed {
            return Ok(());
        }
        let left = self.left.load(Ordering::Acquire);
        if self.left_written.load(Ordering::Acquire) == left
            && let Some(tail) = file.tail.take()
        {
            let changed = self.current.lock().take_changed();
            // If the append fails, the replacement either repairs the file or reports the error.
            if tail.has_room_for(&changed)
                && let Ok(tail) = self.append(fs, tail, &changed)
            {
                file.tail = Some(tail);
                return Ok(());
            }
        }
        self.replace_file(fs, &mut file)
    }

    /// Durably appends `changed` at `tail`, and returns the new tail.
    fn append(&self, fs: &dyn Fs, tail: Tail, changed: &SyncedPoints) -> io::Result<Tail> {
        if changed.is_empty() {
            return Ok(tail);
        }
        let (bytes, next) = tail.encode_updates(changed);
        let file = fs.open(&self.path, OpenMode::ReadWrite)?;
        file.write_all_vectored_at(&[IoSlice::new(&bytes)], tail.position())?;
        file.sync_data()?;
        Ok(next)
    }

    /// Writes the file for the last time. A background write that is still queued then does
    /// nothing, since the directory may belong to the next log.
    pub(crate) fn close(&self, fs: &dyn Fs) -> io::Result<()> {
        let mut file = self.file.lock();
        file.is_closed = true;
        self.replace_file(fs, &mut file)
    }

    fn replace_file(&self, fs: &dyn Fs, file: &mut CheckpointFile) -> io::Result<()> {
        file.tail = None;
        let left = self.left.load(Ordering::Acquire);

        let mut current = self.current.lock();
        current.changed.clear();
        let (bytes, tail) = if file.is_closed {
            (encode(&current.contents), None)
        } else {
            let (bytes, tail) = format::encode_for_updates(&current.contents);
            (bytes, Some(tail))
        };
        drop(current);

        let spare = self.path.with_added_extension(paths::SPARE);
        if let Err(error) = fs.write_atomic(&self.path, &bytes) {
            if self.left_written.load(Ordering::Acquire) < left {
                // The first error is the one to report.
                let _ = self.mark_outdated(fs, &spare);
            }
            return Err(error);
        }

        file.tail = tail;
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
