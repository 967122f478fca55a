//! Replays the journal rings into the segment files, before any partition is opened.
//!
//! All rings are inspected before anything is changed. Then the segments are written and synced,
//! the checkpoint is written, and the rings are emptied. After a crash in between, the whole replay
//! is repeated.
//!
//! A ring with data that could not be written is moved to the trash instead of being emptied. If
//! the segment was dropped, the data is not needed. If the segment was lost, the ring holds the
//! only copy.
//!
//! Bytes that a segment already has are written again, because after a failed sync the page cache
//! shows data that the disk lacks.

use std::{
    collections::BTreeMap,
    io::{self, IoSlice},
    path::{Path, PathBuf},
    sync::Arc,
};

use mainstem_env::{Env, File, Fs, OpenMode};
use mainstem_record::{Offset, PartitionId, SegmentId};
use tokio::sync::oneshot;

use super::{
    dropped::DroppedRecords,
    file::{self, RingFile},
    record::{ENTRY_BYTES, Entry, HEAD_BYTES},
    scan,
};
use crate::{
    directory::{paths, trash},
    error::{JournalDamage, LogError},
    options::LogOptions,
    planted::{Bug, planted},
    recovery::checkpoint::{Checkpoint, SyncedPoint},
    segment::open_files::is_lost,
};

/// The number of segments that are written and synced concurrently.
const CONCURRENCY: usize = 8;

/// A payload in a ring.
pub(crate) struct Piece {
    pub(crate) file: Arc<dyn File>,
    /// The payload's byte position in the ring.
    pub(crate) at: u64,
    pub(crate) entry: Entry,
    /// The number of payload bytes that remain valid, since the segment may have been truncated.
    pub(crate) kept: u32,
}

/// The partition, id and base offset of a segment, which together locate the segment's file.
pub(crate) type Target = (PartitionId, SegmentId, Offset);

/// The contents of all rings, as needed for replay.
#[derive(Default)]
pub(crate) struct Plan {
    /// The payloads of each segment, in write order.
    pub(crate) pieces: BTreeMap<Target, Vec<Piece>>,
    /// The newest synced point of each partition, with the base offset of the point's segment.
    pub(crate) points: BTreeMap<PartitionId, (SyncedPoint, Offset)>,
    rings: Rings,
    /// The records that are not replayed, by shard.
    dropped: BTreeMap<usize, DroppedRecords>,
}

/// A ring that is not marked empty.
pub(crate) struct OpenRing {
    ring: RingFile,
    dropped: Option<DroppedRecords>,
}

/// The rings to clean up after replay.
#[derive(Default)]
struct Rings {
    /// The rings to empty.
    open: Vec<RingFile>,
    /// The rings to delete, because the shard no longer exists or the configured size has changed.
    leftover: Vec<PathBuf>,
}

/// A set of ring files, compared by identity.
#[derive(Default)]
struct RingSet(Vec<Arc<dyn File>>);

/// Replays all rings of the log, of any shard and size, and leaves the rings empty. Rings that no
/// shard can reuse are deleted, so that the rest stay within the total size limit.
///
/// # Errors
/// [`LogError::Journal`] if a ring is so corrupt that the loss cannot be determined. Nothing is
/// changed in that case. [`LogError::Io`].
pub(crate) async fn replay(
    env: &Env,
    options: &LogOptions,
    checkpoint: &Arc<Checkpoint>,
) -> Result<(), LogError> {
    let dir = &*options.dir;
    let shards = options.shards;
    let ring_bytes = options.ring_bytes();
    let fs = env.fs.clone();
    let root = dir.to_owned();
    let in_use = checkpoint.take_rings();
    let points = checkpoint.clone();
    let proof_file = options.proof_file.clone();
    let plan = env.blocking("log-replay", move || {
        for shard in in_use {
            report_if_missing(&*fs, &paths::ring(&root, shard), &points)?;
        }
        let plan = look(&*fs, &root, shards, ring_bytes)?;

        for (shard, dropped) in &plan.dropped {
            dropped.report();
            if let Err(error) = dropped.mark_partitions(&*fs, &root, *shard, shards) {
                tracing::error!(
                    path = %dropped.path.display(), %error,
                    "failed to mark the partitions that may have lost records: the journal counts \
                     as missing"
                );
                points.set_journal_lost();
            }
        }

        if let Some(path) = proof_file
            && points.is_journal_lost()
        {
            remove_durably(&*fs, &path).map_err(LogError::io(&path))?;
        }
        Ok::<_, LogError>(plan)
    });
    let mut plan = plan.await.ok_or(LogError::Closed)??;

    if planted(Bug::NoReplay) {
        plan.pieces.clear();
        plan.points.clear();
    }
    if plan.rings.open.is_empty() && plan.rings.leftover.is_empty() {
        return Ok(());
    }

    let started = env.now();
    let segments = plan.pieces.len();
    let payloads: usize = plan.pieces.values().map(Vec::len).sum();
    let unapplied = apply(env, dir, plan.pieces).await?;
    for (id, (point, base)) in plan.points {
        checkpoint.replay(id, point, base);
    }

    let fs = env.fs.clone();
    let root = dir.to_owned();
    let checkpoint = checkpoint.clone();
    let rings = plan.rings;
    let wall_ms = env.wall_ms();
    let finish = env.blocking("log-replay", move || {
        checkpoint
            .write(&*fs)
            .map_err(LogError::io(paths::checkpoint(&root)))?;
        empty(&*fs, &root, &rings, &unapplied, wall_ms)
    });
    finish.await.ok_or(LogError::Closed)??;

    if payloads > 0 {
        let seconds = env.now().saturating_sub(started).as_secs_f64();
        tracing::info!(segments, payloads, seconds, "replayed the journal");
    }
    Ok(())
}

// === look ===

/// Reports a missing ring that was in use. The start may continue: the ring's data was also written
/// to the segments, and is lost only if the power failed before the segments were synced.
fn report_if_missing(fs: &dyn Fs, path: &Path, checkpoint: &Checkpoint) -> Result<(), LogError> {
    if !fs.exists(path).map_err(LogError::io(path))? {
        checkpoint.set_journal_lost();
        tracing::error!(
            path = %path.display(),
            "journal file of a shard is missing: the most recently acknowledged records may be lost"
        );
    }
    Ok(())
}

fn remove_durably(fs: &dyn Fs, path: &Path) -> io::Result<()> {
    if fs.exists(path)? {
        fs.remove_file(path)?;
    }
    path.parent().map_or(Ok(()), |dir| fs.sync_dir(dir))
}

fn look(fs: &dyn Fs, dir: &Path, shards: usize, ring_bytes: u64) -> Result<Plan, LogError> {
    let mut plan = Plan::default();
    let journal = paths::journal(dir);
    if !fs.exists(&journal).map_err(LogError::io(&journal))? {
        return Ok(plan);
    }

    for entry in fs.read_dir(&journal).map_err(LogError::io(&journal))? {
        let path = journal.join(&entry.name);
        if entry.name.ends_with(paths::TEMPORARY) {
            // This ring was being created when the process ended.
            fs.remove_file(&path).map_err(LogError::io(&path))?;
            continue;
        }
        let Ok(shard) = paths::parse_ring(&entry.name) else {
            tracing::warn!(path = %path.display(), "ignoring an unknown file in the log directory");
            continue;
        };

        if shard >= shards || entry.len != ring_bytes {
            plan.rings.leftover.push(path.clone());
        }
        let file = fs
            .open(&path, OpenMode::ReadWrite)
            .map_err(LogError::io(&path))?;
        let Some(OpenRing { ring, dropped }) = plan_ring_replay(file, &path, &mut plan)? else {
            continue;
        };
        plan.rings.open.push(ring);
        if let Some(dropped) = dropped {
            plan.dropped.insert(shard, dropped);
        }
    }

    Ok(plan)
}

/// Adds the contents of the ring in `file` to the plan, and returns the ring unless the ring is
/// marked empty. Changes no file.
pub(crate) fn plan_ring_replay(
    file: Arc<dyn File>,
    path: &Path,
    plan: &mut Plan,
) -> Result<Option<OpenRing>, LogError> {
    let header = file::read_header(&*file, path)?;
    if !header.open {
        return Ok(None);
    }

    let io = |error| LogError::io(path)(error);
    let hole = |sequence, position| LogError::Journal {
        path: path.to_owned(),
        damage: JournalDamage::Record { sequence, position },
    };
    let found = scan::find(&*file, header.ring, header.bytes).map_err(io)?;
    let live = scan::live(found).map_err(|lost| hole(lost.sequence, lost.position))?;

    let mut points = BTreeMap::new();
    let mut replayed = 0;
    for found in &live.records {
        let record = scan::read(&*file, found.position, &found.head, header.bytes);
        let (head, entries) = record
            .map_err(io)?
            .ok_or_else(|| hole(found.head.sequence, Some(found.position)))?;

        let is_durable = head.sequence <= live.durable;
        let mut is_torn = false;
        for piece in pieces_of(&file, found.position, entries) {
            // In a record that was not known to be durable, a torn payload was never acknowledged.
            if !is_durable && !piece.is_good().map_err(io)? {
                is_torn = true;
                continue;
            }

            let entry = piece.entry;
            let point = SyncedPoint {
                segment: entry.segment,
                offset: entry.end,
                position: entry.position + u64::from(entry.length),
            };
            // The last entry wins, since data that was synced earlier may have been truncated.
            points.insert(entry.partition, (point, entry.base));

            let target = (entry.partition, entry.segment, entry.base);
            // Earlier payload above the entry was cut, or belongs to a replica that was removed.
            if let Some(pieces) = plan.pieces.get_mut(&target)
                && pieces
                    .last()
                    .is_some_and(|last| last.end() > entry.position)
            {
                cut(pieces, entry.position);
            }
            if entry.length > 0 {
                plan.pieces.entry(target).or_default().push(piece);
            }
        }

        // Later records were not acknowledged either, and may continue the torn payload.
        if is_torn {
            break;
        }
        replayed += 1;
    }

    let named = points.keys().copied().collect();
    let ring = RingFile {
        path: path.to_owned(),
        file,
        header,
    };
    let dropped = DroppedRecords::find(&ring, &live, replayed, named).map_err(io)?;

    for (id, point) in points {
        let newest = plan.points.entry(id).or_insert(point);
        if newest.0.offset <= point.0.offset {
            *newest = point;
        }
    }

    Ok(Some(OpenRing { ring, dropped }))
}

/// Drops the payload above `position`, at which a later entry shows that the segment ended.
fn cut(pieces: &mut Vec<Piece>, position: u64) {
    for piece in pieces.iter_mut() {
        let room = position.saturating_sub(piece.entry.position);
        piece.kept = piece.kept.min(u32::try_from(room).unwrap_or(u32::MAX));
    }
    pieces.retain(|piece| piece.kept > 0);
}

/// Returns the payloads of the record at `position`, one for each entry.
pub(super) fn pieces_of(
    file: &Arc<dyn File>,
    position: u64,
    entries: Vec<Entry>,
) -> impl Iterator<Item = Piece> {
    let mut at = position + (HEAD_BYTES + entries.len() * ENTRY_BYTES) as u64;
    entries.into_iter().map(move |entry| {
        let piece = Piece {
            file: file.clone(),
            at,
            entry,
            kept: entry.length,
        };
        at += u64::from(entry.length);
        piece
    })
}

impl Piece {
    /// Returns the position in the segment file at which the valid part of the payload ends.
    pub(crate) fn end(&self) -> u64 {
        self.entry.position + u64::from(self.kept)
    }

    /// Returns true if the payload matches its checksum.
    pub(crate) fn is_good(&self) -> io::Result<bool> {
        let mut payload = vec![0; self.entry.length as usize];
        self.file.read_exact_at(&mut payload, self.at)?;
        Ok(crc32c::crc32c(&payload) == self.entry.crc || planted(Bug::UncheckedJournal))
    }
}

// === apply ===

/// Writes and syncs the payloads, several segments at a time. Returns the rings with data that
/// could not be written.
async fn apply(
    env: &Env,
    dir: &Path,
    pieces: BTreeMap<Target, Vec<Piece>>,
) -> Result<RingSet, LogError> {
    let per_thread = pieces.len().div_ceil(CONCURRENCY).max(1);
    let mut receivers = Vec::with_capacity(CONCURRENCY);
    let mut pieces = pieces.into_iter().peekable();
    while pieces.peek().is_some() {
        let part: Vec<_> = pieces.by_ref().take(per_thread).collect();
        let (sender, receiver) = oneshot::channel();
        let fs = env.fs.clone();
        let dir = dir.to_owned();
        let work = move || {
            let mut unapplied = RingSet::default();
            let result = part
                .into_iter()
                .try_for_each(|(target, pieces)| {
                    apply_to(&*fs, &dir, target, &pieces, &mut unapplied)
                })
                .map(|()| unapplied);
            // The receiver is gone only if the start was abandoned.
            let _ = sender.send(result);
        };
        env.tasks.blocking("log-replay", Box::new(work));
        receivers.push(receiver);
    }

    let mut unapplied = RingSet::default();
    for receiver in receivers {
        let RingSet(rings) = receiver.await.map_err(|_| LogError::Closed)??;
        rings.iter().for_each(|ring| unapplied.add(ring));
    }
    Ok(unapplied)
}

fn apply_to(
    fs: &dyn Fs,
    dir: &Path,
    (id, segment, base): Target,
    pieces: &[Piece],
    unapplied: &mut RingSet,
) -> Result<(), LogError> {
    let path = paths::segment(&paths::partition(dir, id), base, segment);
    let file = match fs.open(&path, OpenMode::ReadWrite) {
        Ok(file) => file,
        // Either the segment was dropped, or recovery will report the segment as missing.
        Err(error) if is_lost(&error) => {
            tracing::info!(path = %path.display(), %error, "journal holds data for a segment whose file is missing, as after a deletion");
            pieces.iter().for_each(|piece| unapplied.add(&piece.file));
            return Ok(());
        }
        Err(error) => return Err(LogError::io(path)(error)),
    };

    let io = |error| LogError::io(&path)(error);
    let mut length = file.len().map_err(io)?;
    for (index, piece) in pieces.iter().enumerate() {
        let Piece {
            file: ring,
            at,
            entry,
            kept,
        } = piece;
        let mut payload = vec![0; entry.length as usize];
        ring.read_exact_at(&mut payload, *at).map_err(io)?;

        let position = entry.position;
        if position > length {
            // The preceding bytes were synced in this file and are gone. Recovery must see that
            // loss, so the gap must not be filled.
            tracing::error!(path = %path.display(), length, position, "segment file is truncated: cannot replay the journal into it");
            pieces
                .iter()
                .skip(index)
                .for_each(|piece| unapplied.add(&piece.file));
            break;
        }

        if crc32c::crc32c(&payload) != entry.crc && !planted(Bug::UncheckedJournal) {
            // If the segment file has the payload, nothing is lost. Otherwise recovery will find
            // less than was synced.
            let there = read_if_there(&*file, position, &mut payload).map_err(io)?;
            let lost = !there || crc32c::crc32c(&payload) != entry.crc;
            let journal_position = at;
            tracing::error!(
                path = %path.display(), position, journal_position, lost,
                "journal entry is corrupt"
            );
            if lost {
                unapplied.add(ring);
                continue;
            }
        }

        payload.truncate(*kept as usize);
        file.write_all_vectored_at(&[IoSlice::new(&payload)], position)
            .map_err(io)?;
        length = length.max(piece.end());
    }

    if planted(Bug::NoSyncOfReplay) {
        return Ok(());
    }
    file.sync_all().map_err(io)
}

fn read_if_there(file: &dyn File, position: u64, buffer: &mut [u8]) -> io::Result<bool> {
    match file.read_exact_at(buffer, position) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
        Err(error) => Err(error),
    }
}

// === empty ===

fn empty(
    fs: &dyn Fs,
    dir: &Path,
    rings: &Rings,
    unapplied: &RingSet,
    wall_ms: i64,
) -> Result<(), LogError> {
    for ring in &rings.open {
        let io = |error| LogError::io(&ring.path)(error);
        if !unapplied.contains(&ring.file) {
            file::close(&*ring.file, &ring.header).map_err(io)?;
            continue;
        }
        let place = trash::put_ring(fs, dir, &ring.path, wall_ms).map_err(io)?;
        // A lost, truncated or corrupt segment has a report of its own.
        tracing::warn!(
            path = %ring.path.display(), moved_to = %place.display(),
            "journal file could not be fully replayed: moved to the trash for one day; this is \
             normal after a topic or segment was deleted, and any loss is reported separately"
        );
    }
    for path in &rings.leftover {
        match fs.remove_file(path) {
            // The ring was moved to the trash.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            result => result.map_err(LogError::io(path))?,
        }
    }
    if !rings.leftover.is_empty() {
        let journal = paths::journal(dir);
        fs.sync_dir(&journal).map_err(LogError::io(&journal))?;
    }
    Ok(())
}

// === impl RingSet ===

impl RingSet {
    fn add(&mut self, ring: &Arc<dyn File>) {
        if !self.contains(ring) {
            self.0.push(ring.clone());
        }
    }

    fn contains(&self, ring: &Arc<dyn File>) -> bool {
        self.0.iter().any(|known| Arc::ptr_eq(known, ring))
    }
}
