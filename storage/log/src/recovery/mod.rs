//! Opening a partition: what is on disk is checked against the chain that metadata knows.
//!
//! - A sealed segment with a good index file is taken as it is; damage in it is found by whoever
//!   reads it. Without one it is scanned, cut to its sealed end, and the index file made again; if
//!   it does not reach its end, the range that is missing answers [`crate::ReadError::Damaged`].
//! - The active segment is scanned from its recovery point on, from its start if it has none. A
//!   bad tail is cut if it begins at or above the synced point; below it the partition has failed
//!   and nothing is cut. What lies below the recovery point is not looked at: damage there is met
//!   by readers.
//! - An owner that can record the loss is told of it instead, and then has the segment [`salvage`]d.
//!
//! Everything here blocks.

mod active;
pub(crate) mod base_state;
pub(crate) mod checkpoint;
mod cut;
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

/// What recovery needs to know besides the chain.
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
    /// The last run ended with a clean stop.
    pub(crate) clean: bool,
    /// Up to where the active segment is known to be synced.
    pub(crate) synced: Option<SyncedPoint>,
    /// The checkpoint or a journal was lost, so `synced` may know of too little.
    pub(crate) is_checkpoint_incomplete: bool,
    /// A journal was lost, and with it perhaps the only synced copy of acknowledged records.
    pub(crate) is_journal_lost: bool,
    /// The directory of the log.
    pub(crate) log_dir: PathBuf,
    pub(crate) progress: Arc<Progress>,
    /// Held while directories are made: the directory of a topic is not removed meanwhile. Only
    /// threads that may block wait for it.
    pub(crate) dirs: Arc<RwLock<()>>,
}

/// A partition that can be used.
pub(crate) struct Recovered {
    pub(crate) chain: Vec<Arc<Segment>>,
    pub(crate) active: Option<Active>,
    pub(crate) ends: Ends,
    pub(crate) dedupe: ProducerState,
    /// Sealed segments that are not whole.
    pub(crate) damaged: Vec<(Arc<Segment>, DamageKind)>,
    pub(crate) failure: Option<PartitionFailure>,
    /// The producer state at its base is not known.
    pub(crate) needs_producer_state: bool,
    /// The records from the log start up to this offset are only in the object store.
    pub(crate) dropped_end: Offset,
}

/// Opens the partition in `dir`, and makes what is new.
pub(crate) fn recover(
    options: &RecoverOptions,
    dir: &Path,
    spec: &PartitionSpec,
) -> Result<Recovered, LogError> {
    check_chain(spec)?;
    {
        let _dirs = options.dirs.read();
        make_dir(&*options.fs, dir)?;
    }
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
        .filter(|(last, (it, _))| it.id == last.id);
    if let Some(path) = missing {
        missing::accept(options, path, incomplete.is_some())?;
    }
    let dedupe_after_sealed = || sealed::dedupe_after(options, dir, held_run(&sealed));
    let first = spec.segments.first().map_or(spec.log_start, |s| s.base);
    let last_end = spec.segments.iter().rev().find_map(|segment| segment.end);
    let mut end = last_end.unwrap_or(first);
    let (mut active, mut failure) = (None, None);
    let mut needs_producer_state = saved.is_none() && !is_producer_state_known(spec, &sealed, end);
    // Others know what a segment that is short here, and has no index file, cannot tell.
    needs_producer_state |= (spec.role == Role::Follower || options.open.has_other_copy)
        && saved.is_none()
        && incomplete
            .is_some_and(|(last, (it, _))| good_header(&*options.fs, &it.path, last).is_none());
    let mut dedupe;
    let last = spec.segments.last().filter(|s| s.end.is_none());
    if let Some(last) = last.filter(|last| last.held) {
        let before = || match saved.or(replaced::dedupe(options, dir, &replaced)?) {
            Some(dedupe) => Ok(dedupe),
            None => dedupe_after_sealed(),
        };
        let found = active::open(options, dir, (last, !needs_producer_state), before)?;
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

/// The offsets of a log whose chain reaches to `end`. It may start in a gap before the chain.
fn ends_of(spec: &PartitionSpec, end: Offset) -> Ends {
    // Where records were lost that had not been synced, the log may end below its start: offsets
    // are given out again from there on, and those records must be readable.
    let log_start = spec.log_start.min(end);
    let committed_end = match spec.role {
        Role::Leader(Commit::Own) => end,
        // What the high watermark was is not known; all below the segment is sealed (R14).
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
        // Moved up by the writer, which knows whether the producer state counts.
        stable_end: log_start,
    }
}

/// What the partition remembers at the end of these sealed segments, as far as those say that are here
/// and come last. Blocks.
fn dedupe_before(
    options: &RecoverOptions,
    dir: &Path,
    before: &[SegmentSpec],
) -> Result<ProducerState, LogError> {
    sealed::dedupe_after(options, dir, held_run(before))
}

/// Scans a sealed segment without an index file; returns also what the partition remembers at its end.
/// What came before it is told by the recovery point that it has from when it was written here, even if
/// it is the first that this node ever had; else by those of `before` that are here and come last.
/// Blocks.
pub(crate) fn scan_without_index(
    options: &RecoverOptions,
    dir: &Path,
    (before, spec): (&[SegmentSpec], &SegmentSpec),
    file: &dyn File,
) -> Result<(Scan, ProducerState), LogError> {
    let point = sealed::last_point(options, dir, spec)?;
    let mut dedupe = match &point {
        Some(_) => ProducerState::new(options.expiry_ms),
        None => dedupe_before(options, dir, before)?,
    };
    let scan = sealed::scan_sealed(options, file, (spec, point), &mut dedupe);
    Ok((scan.map_err(LogError::io(dir))?, dedupe))
}

/// Those of these neighbours that come last and are here: what they tell of producers is whole.
fn held_run(sealed: &[SegmentSpec]) -> &[SegmentSpec] {
    let begins = sealed.iter().rposition(|segment| !segment.held);
    sealed
        .get(begins.map_or(0, |at| at + 1)..)
        .unwrap_or(sealed)
}

/// Whether the producer state is known here after the sealed segments, which end at `end`.
fn is_producer_state_known(spec: &PartitionSpec, sealed: &[SegmentSpec], end: Offset) -> bool {
    match sealed.last() {
        Some(last) => last.held,
        None if spec.has_tiered() => false,
        // Nothing was ever dropped, or by a node that was ever alone, which remembers it.
        None => {
            let nothing = spec.log_start == Offset::ZERO || end == Offset::ZERO;
            nothing || spec.role == Role::Leader(Commit::Own)
        }
    }
}

/// Sealed, and not empty: an empty segment has no file.
fn is_sealed(segment: &SegmentSpec) -> bool {
    segment.end.is_some_and(|end| end > segment.base)
}

/// Segments follow each other, and only the last may be active. Holes between them are possible:
/// an unclean recovery leaves them.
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

/// Makes the directory of a partition so that it is there after a crash.
fn make_dir(fs: &dyn Fs, dir: &Path) -> Result<(), LogError> {
    // Files come after all of this; a directory without any may be of a start that died before its
    // name was durable.
    let exists = fs.exists(dir).map_err(LogError::io(dir))?;
    if exists && !fs.read_dir(dir).map_err(LogError::io(dir))?.is_empty() {
        return Ok(());
    }
    fs.create_dir_all(dir).map_err(LogError::io(dir))?;
    // The partition in its topic, the topic among the partitions.
    for parent in dir.ancestors().skip(1).take(2) {
        fs.sync_dir(parent).map_err(LogError::io(parent))?;
    }
    Ok(())
}

/// Removes what interrupted operations left, segments older than the chain (they were dropped by
/// metadata, and the process ended before their files were gone), and those of which a compacted one
/// has taken the place. Other segments that metadata does not name are moved aside. Returns the
/// recovery points of what the active segment has replaced, which stay.
fn tidy(
    options: &RecoverOptions,
    dir: &Path,
    spec: &PartitionSpec,
) -> Result<Vec<String>, LogError> {
    let fs = &*options.fs;
    let mut replaced = Vec::new();
    let (mut rubbish, mut gone) = (Vec::new(), BTreeSet::new());
    let first = spec.segments.first().map(|segment| segment.base);
    let mut entries = fs.read_dir(dir).map_err(LogError::io(dir))?;
    // Batches go after what lies beside them, which would be the trace of a loss without them.
    entries.sort_by_key(|entry| entry.name.ends_with(paths::LOG));
    for entry in entries {
        let path = dir.join(&entry.name);
        let extension = path.extension().and_then(|e| e.to_str());
        if matches!(extension, Some(paths::DELETED | paths::TEMPORARY)) {
            rubbish.push(path);
            continue;
        }
        if entry.name == paths::PRODUCER_STATE {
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
            // A recovery point of what has been sealed, once the index file is there.
            let is_behind = extension == paths::SNAPSHOT && good_header(fs, &path, known).is_some();
            // A copy of it was begun, and completed under its own name.
            let is_copied = known.held && path.extension().is_some_and(|e| e == paths::COPY);
            if is_behind || is_copied {
                fs.remove_file(&path).map_err(LogError::io(&path))?;
            }
            continue;
        }
        // An unclean recovery that kept nothing of it has left no record of it (R48).
        let is_left_out = |first: Offset| {
            first.follows_gap_from(base) && spec.log_start < first && spec.tier_end <= base
        };
        let is_dropped = first.is_some_and(|first| base < first && !is_left_out(first));
        if is_dropped || is_replaced(fs, dir, spec, base)? {
            gone.insert(paths::segment(dir, base, id));
            continue;
        }
        // An empty file is nobody's loss.
        if entry.len == 0 {
            delete_file(fs, &path).map_err(LogError::io(&path))?;
            continue;
        }
        let what = format!("{}-{}-{}", spec.id.topic.0, spec.id.index.0, entry.name);
        let place = trash::put(fs, &options.log_dir, &path, (&what, options.wall_ms))
            .map_err(LogError::io(&path))?;
        tracing::warn!(
            partition = %spec.name, path = %path.display(), moved_to = %place.display(),
            "segment file is not in the metadata: moved to the trash, to be deleted in one day"
        );
    }
    if !gone.is_empty() {
        let gone: Vec<PathBuf> = gone.into_iter().collect();
        delete_segments(fs, dir, &gone).map_err(LogError::io(dir))?;
    }
    // Last: it tells of what else was on its way.
    for path in rubbish {
        remove_file(fs, &path).map_err(LogError::io(&path))?;
    }
    Ok(replaced)
}

/// Whether another, sealed segment has the records of an unknown one with that base: it was replaced
/// by that one, or was to replace it and that was not committed.
fn is_replaced(
    fs: &dyn Fs,
    dir: &Path,
    spec: &PartitionSpec,
    base: Offset,
) -> Result<bool, LogError> {
    let holds =
        |known: &&SegmentSpec| known.base <= base && known.end.is_some_and(|end| base < end);
    let Some(known) = spec.segments.iter().find(holds) else {
        return Ok(false);
    };
    // If that one is lost, this may be all that is left.
    let path = paths::segment(dir, known.base, known.id);
    fs.exists(&path).map_err(LogError::io(&path))
}
