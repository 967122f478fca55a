//! Opens a partition by checking the files on disk against the chain in the metadata.
//!
//! - A sealed segment with a valid index file is accepted unread, and readers detect any
//!   corruption. Without a valid index file, the segment is scanned, truncated to the sealed end,
//!   and indexed again. If the file ends early, reads of the missing range fail with
//!   [`crate::ReadError::Damaged`].
//! - The active segment is scanned from the recovery point, or from the start if there is no point.
//!   A bad tail that begins at or above the synced point is truncated. Below the synced point, the
//!   partition fails and nothing is truncated. Data below the recovery point is not checked, and
//!   readers detect corruption there.
//! - An owner that can record the loss gets an error instead, and then has the segment
//!   [`salvage`]d.
//!
//! Everything here blocks, except in [`directory`].

mod active;
pub(crate) mod base_state;
pub(crate) mod checkpoint;
mod cut;
pub(crate) mod directory;
mod missing;
pub(crate) mod points;
pub(crate) mod progress;
mod replaced;
pub(crate) mod salvage;
mod sealed;
mod torn;

pub(crate) use sealed::{good_header, rebuild_index};

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::Arc,
};

use mainstem_env::{File, Fs};
use mainstem_record::{Offset, PartitionName};
use parking_lot::RwLock;

pub(crate) use active::create_active;
pub(crate) use cut::{Rebuilt, rebuild};

use crate::{
    directory::{paths, trash},
    error::LogError,
    event::PartitionFailure,
    integrity::damage::DamageKind,
    partition::spec::{Commit, Ends, OpenOptions, PartitionSpec, Role, SegmentSpec},
    producer_state::ProducerState,
    recovery::{checkpoint::SyncedPoint, progress::Progress},
    segment::{
        Segment,
        active::Active,
        file_pool::ShardPool,
        open_files::{delete_file, delete_segments, remove_file},
        scan::Scan,
    },
};

/// The inputs of recovery other than the chain.
pub(crate) struct RecoverOptions {
    /// The name of the partition, for messages.
    pub(crate) partition: PartitionName,
    pub(crate) fs: Arc<dyn Fs>,
    pub(crate) pool: ShardPool,
    pub(crate) wall_ms: i64,
    pub(crate) index_interval: u32,
    pub(crate) expiry_ms: i64,
    pub(crate) decompressed_bytes_max: usize,
    pub(crate) open: OpenOptions,
    /// True if the previous run ended with a clean stop.
    pub(crate) clean: bool,
    /// The point up to which the active segment is known to be synced.
    pub(crate) synced: Option<SyncedPoint>,
    /// True if the checkpoint or a journal was lost, so that `synced` may be too low.
    pub(crate) is_checkpoint_incomplete: bool,
    /// True if a journal was lost, and perhaps the only synced copy of acknowledged records.
    pub(crate) is_journal_lost: bool,
    pub(crate) log_dir: PathBuf,
    pub(crate) progress: Arc<Progress>,
    /// Held while directories are created, so that a topic's directory is not removed meanwhile.
    /// Only threads that may block wait for this lock.
    pub(crate) dirs: Arc<RwLock<()>>,
}

/// The result of recovering a partition.
pub(crate) struct Recovered {
    pub(crate) chain: Vec<Arc<Segment>>,
    pub(crate) active: Option<Active>,
    pub(crate) ends: Ends,
    pub(crate) dedupe: ProducerState,
    /// The segments that are missing, short or corrupt.
    pub(crate) damaged: Vec<(Arc<Segment>, DamageKind)>,
    pub(crate) failure: Option<PartitionFailure>,
    /// True if the producer state at the base of the active segment is unknown.
    pub(crate) needs_producer_state: bool,
    /// The records from the log start up to this offset are only in the object store.
    pub(crate) dropped_end: Offset,
}

/// Opens the partition in `dir` after [`directory::create`], and creates a segment that is new.
pub(crate) fn recover(
    options: &RecoverOptions,
    dir: &Path,
    spec: &PartitionSpec,
) -> Result<Recovered, LogError> {
    let sealed: Vec<SegmentSpec> = spec.segments.iter().copied().filter(is_sealed).collect();
    let missing = missing::find(options, dir, spec)?;
    let saved = base_state::recover(options, dir, spec)?;
    let replaced = tidy(options, dir, spec)?;

    let mut chain = Vec::with_capacity(spec.segments.len());
    let mut damaged = Vec::new();
    for (at, segment) in sealed.iter().enumerate() {
        let before = held_run(sealed.get(..at).unwrap_or_default());
        if !segment.held {
            chain.push(Arc::new(Segment::not_held(&spec.name, dir, segment)));
            continue;
        }
        let (segment, damage) = sealed::open(options, dir, segment, before)?;
        damaged.extend(damage.map(|kind| (segment.clone(), kind)));
        chain.push(segment);
    }

    let incomplete = sealed
        .last()
        .zip(damaged.last())
        .filter(|(last, (segment, _))| segment.id == last.id);
    if let Some(path) = missing {
        missing::accept(options, path, incomplete.is_some())?;
    }

    let dedupe_after_sealed = || sealed::dedupe_after(options, dir, held_run(&sealed));
    let first = spec.segments.first().map_or(spec.log_start, |s| s.base);
    let last_end = spec.segments.iter().rev().find_map(|segment| segment.end);
    let mut end = last_end.unwrap_or(first);
    let mut active = None;
    let mut failure = None;

    let mut needs_producer_state = saved.is_none() && !is_producer_state_known(spec, &sealed, end);
    // If the last sealed segment is short and has no index file, the producer state must come from
    // another copy.
    needs_producer_state |= (spec.role == Role::Follower || options.open.has_other_copy)
        && saved.is_none()
        && incomplete.is_some_and(|(last, (segment, _))| {
            good_header(&*options.fs, &segment.path, last).is_none()
        });

    let mut dedupe;
    let last = spec.segments.last().filter(|s| s.end.is_none());
    if let Some(last) = last.filter(|last| last.held) {
        let before = || match saved.or(replaced::dedupe(options, dir, &replaced)?) {
            Some(dedupe) => Ok(dedupe),
            None => dedupe_after_sealed(),
        };
        let found = active::open(options, dir, last, !needs_producer_state, before)?;
        if found.failure.is_none() {
            replaced::remove_points(options, dir, &replaced)?;
        }

        needs_producer_state &= !found.began;
        if found.is_corrupt {
            damaged.push((found.segment.clone(), DamageKind::Damaged));
        }
        chain.push(found.segment);
        active = found.active;
        failure = found.failure;
        end = found.end;
        dedupe = found.dedupe;
    } else {
        dedupe = dedupe_after_sealed()?;
        if let Some(last) = last {
            chain.push(Arc::new(Segment::not_held(&spec.name, dir, last)));
            end = last.base;
        }
    }

    // The owner has recorded the loss by now, or does not need to.
    let mark = dir.join(paths::JOURNAL_DROPPED);
    remove_file(&*options.fs, &mark).map_err(LogError::io(&mark))?;

    let ends = ends_of(spec, end);
    dedupe.transactions.spanning.remove_below(ends.log_start);
    Ok(Recovered {
        chain,
        active,
        ends,
        dedupe,
        damaged,
        failure,
        needs_producer_state,
        dropped_end: spec.tier_end.min(first),
    })
}

/// Returns the ends of a log whose chain reaches `end`. The log start may lie in a gap before the
/// chain.
fn ends_of(spec: &PartitionSpec, end: Offset) -> Ends {
    // If unsynced records were lost, the log may end below the log start. Offsets are then assigned
    // again from the end, and those records must be readable.
    let log_start = spec.log_start.min(end);
    let committed_end = match spec.role {
        Role::Leader(Commit::Own) => end,
        // The previous high watermark is unknown, but everything below the active segment is sealed
        // (R14).
        Role::Leader(Commit::External) | Role::Follower | Role::Fenced => {
            let active = spec.segments.last().filter(|s| s.end.is_none());
            let sealed = active.map_or(end, |active| active.base);
            sealed.max(log_start).min(end)
        }
    };
    Ends {
        log_start,
        log_end: end,
        synced_end: end,
        committed_end,
        // The writer raises this offset, since only the writer knows whether the producer state is
        // valid.
        stable_end: log_start,
    }
}

/// Returns the producer state at the end of the sealed segments `before`, from the trailing run of
/// held segments. Blocks.
fn dedupe_before(
    options: &RecoverOptions,
    dir: &Path,
    before: &[SegmentSpec],
) -> Result<ProducerState, LogError> {
    sealed::dedupe_after(options, dir, held_run(before))
}

/// Scans a sealed segment that has no index file, and also returns the producer state at the
/// segment's end. The earlier state comes from the recovery point that remains from writing the
/// segment here, even if this is the node's first segment. Without such a point, the state comes
/// from the trailing held segments of `before`. Blocks.
pub(crate) fn scan_without_index(
    options: &RecoverOptions,
    dir: &Path,
    before: &[SegmentSpec],
    spec: &SegmentSpec,
    file: &dyn File,
) -> Result<(Scan, ProducerState), LogError> {
    let point = sealed::last_point(options, dir, spec)?;
    let mut dedupe = match &point {
        Some(_) => ProducerState::new(options.expiry_ms),
        None => dedupe_before(options, dir, before)?,
    };
    let scan = sealed::scan_sealed(options, file, spec, point, &mut dedupe);
    Ok((scan.map_err(LogError::io(dir))?, dedupe))
}

/// Returns the trailing run of held segments, which has no gap in the producers' history.
fn held_run(sealed: &[SegmentSpec]) -> &[SegmentSpec] {
    let begins = sealed.iter().rposition(|segment| !segment.held);
    sealed
        .get(begins.map_or(0, |at| at + 1)..)
        .unwrap_or(sealed)
}

/// Returns true if this node knows the producer state after the sealed segments, which end at
/// `end`.
fn is_producer_state_known(spec: &PartitionSpec, sealed: &[SegmentSpec], end: Offset) -> bool {
    match sealed.last() {
        Some(last) => last.held,
        None if spec.has_tiered() => false,
        // The state is known if nothing was ever dropped, or if the node was always alone and so
        // kept the state.
        None => {
            let nothing = spec.log_start == Offset::ZERO || end == Offset::ZERO;
            nothing || spec.role == Role::Leader(Commit::Own)
        }
    }
}

/// Returns true if the segment is sealed and not empty. An empty segment has no file.
fn is_sealed(segment: &SegmentSpec) -> bool {
    segment.end.is_some_and(|end| end > segment.base)
}

/// Fails unless the segments are in order and only the last is active. Holes between segments are
/// allowed, since an unclean recovery leaves holes.
fn check_chain(spec: &PartitionSpec) -> Result<(), LogError> {
    let mut next = Some(Offset::ZERO);
    for segment in &spec.segments {
        let follows = next.is_some_and(|next| segment.base >= next);
        let forward = segment.end.is_none_or(|end| end >= segment.base);
        if !follows || !forward {
            return Err(LogError::Chain {
                partition: spec.name.clone(),
                segment: segment.id,
                base: segment.base,
            });
        }
        next = segment.end;
    }
    Ok(())
}

/// Deletes the leftovers of interrupted operations, dropped segments that are older than the chain,
/// and segments that a compacted segment has replaced. Moves other segments that the metadata does
/// not name to the trash. Returns the recovery points of segments that the active segment has
/// replaced, which are kept.
fn tidy(
    options: &RecoverOptions,
    dir: &Path,
    spec: &PartitionSpec,
) -> Result<Vec<String>, LogError> {
    let fs = &*options.fs;
    let mut replaced = Vec::new();
    let mut rubbish = Vec::new();
    let mut gone = BTreeSet::new();
    let first = spec.segments.first().map(|segment| segment.base);

    let mut entries = fs.read_dir(dir).map_err(LogError::io(dir))?;
    // Segment files come last, since an index file or recovery point without one would look like a
    // loss.
    entries.sort_by_key(|entry| entry.name.ends_with(paths::LOG));
    for entry in entries {
        let path = dir.join(&entry.name);
        let extension = path.extension().and_then(|e| e.to_str());
        if matches!(extension, Some(paths::DELETED | paths::TEMPORARY)) {
            rubbish.push(path);
            continue;
        }
        if entry.name == paths::PRODUCER_STATE || entry.name == paths::JOURNAL_DROPPED {
            continue;
        }

        let Ok((base, id, extension)) = paths::parse_segment(&entry.name) else {
            tracing::warn!(
                partition = %spec.name, path = %path.display(),
                "ignoring an unknown file in the log directory"
            );
            continue;
        };
        if replaced::is_point(spec, &entry.name) {
            replaced.push(entry.name);
            continue;
        }

        let known = spec.segments.iter().find(|s| s.id == id && s.base == base);
        if let Some(known) = known {
            // The recovery point of a sealed segment is obsolete once the index file exists.
            let is_behind = extension == paths::SNAPSHOT && good_header(fs, &path, known).is_some();
            // A `.copy` file is obsolete if the segment was completed under the final name.
            let is_copied = known.held && path.extension().is_some_and(|e| e == paths::COPY);
            if is_behind || is_copied {
                fs.remove_file(&path).map_err(LogError::io(&path))?;
            }
            continue;
        }

        // If an unclean recovery kept nothing of a segment, the metadata has no record of that
        // segment (R48).
        let is_left_out = |first: Offset| {
            first.follows_gap_from(base) && spec.log_start < first && spec.tier_end <= base
        };
        let is_dropped = first.is_some_and(|first| base < first && !is_left_out(first));
        if is_dropped || is_replaced(fs, dir, spec, base)? {
            gone.insert(paths::segment(dir, base, id));
            continue;
        }
        // Deleting an empty file loses nothing.
        if entry.len == 0 {
            delete_file(fs, &path).map_err(LogError::io(&path))?;
            continue;
        }

        let what = format!("{}-{}-{}", spec.id.topic.0, spec.id.index.0, entry.name);
        let place = trash::put(fs, &options.log_dir, &path, &what, options.wall_ms)
            .map_err(LogError::io(&path))?;
        // Other nodes compact and repack segments while this one is down.
        if sealed_at(spec, base).is_some_and(|known| !known.held) {
            tracing::debug!(
                partition = %spec.name, path = %path.display(),
                "another node has replaced the segment: moved its file to the trash"
            );
        } else {
            tracing::warn!(
                partition = %spec.name, path = %path.display(), moved_to = %place.display(),
                "segment file is not in the metadata: moved to the trash, to be deleted in one day"
            );
        }
    }

    if !gone.is_empty() {
        let gone: Vec<PathBuf> = gone.into_iter().collect();
        delete_segments(fs, dir, &gone).map_err(LogError::io(dir))?;
    }

    // Temporary files are deleted last, since such a file explains the other leftovers of an
    // operation.
    for path in rubbish {
        remove_file(fs, &path).map_err(LogError::io(&path))?;
    }
    Ok(replaced)
}

/// Returns the sealed segment whose range has `offset`.
fn sealed_at(spec: &PartitionSpec, offset: Offset) -> Option<&SegmentSpec> {
    let holds =
        |known: &&SegmentSpec| known.base <= offset && known.end.is_some_and(|end| offset < end);
    spec.segments.iter().find(holds)
}

/// Returns true if a known sealed segment has the records of an unknown segment at `base`. The
/// unknown segment was then either replaced, or is an uncommitted replacement.
fn is_replaced(
    fs: &dyn Fs,
    dir: &Path,
    spec: &PartitionSpec,
    base: Offset,
) -> Result<bool, LogError> {
    let Some(known) = sealed_at(spec, base) else {
        return Ok(false);
    };
    // If the known segment's file is lost, the unknown file may be the only copy.
    let path = paths::segment(dir, known.base, known.id);
    fs.exists(&path).map_err(LogError::io(&path))
}
