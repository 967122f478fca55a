//! Reads a log's files from outside the node, to check the files ([`verify`]) or to show the
//! contents ([`dump`]).
//!
//! Nothing is written, locked or changed, so the node may be running: files may grow, be sealed or
//! vanish meanwhile. Every byte is treated as untrusted. The state that a killed node leaves is not
//! corruption: bytes above the synced point are a torn tail, which the next start truncates.
//!
//! The files alone do not show which partitions and segments the metadata knows. The check detects
//! a hole between two segments, and a missing segment that is recorded as synced. The check cannot
//! detect the loss of a partition's first segments, or of a whole partition. In a cluster, a hole
//! between intact segments is only a note, because another node may hold the segment.
//!
//! Before a file is reported as missing, the partition is listed again, and `checkpoint` and the
//! journals are read again. If a write of `checkpoint` has failed, the check goes by
//! `checkpoint.tmp`, and if that is incomplete, a missing segment is only a note. An unusable
//! `.snap` is only a note too, because small ones are not synced and a power loss may tear them.
//!
//! Everything here blocks.

mod bit_rot;
mod chain;
mod compare;
mod dump;
mod findings;
mod journal;
mod layout;
mod segment;
mod transactions;
mod walk;

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
};

use mainstem_env::Fs;
use mainstem_record::{Offset, PartitionId, SegmentId};

use chain::ChainSegment;
pub use dump::{DumpOptions, Item, Value, dump};
pub use findings::{Finding, Problem, Severity, Summary};
use layout::{Listing, PartitionDir};
pub(crate) use segment::damaged_batches;

use crate::{
    directory::{self, paths},
    error::LogError,
    journal::{Piece, Target},
    recovery::checkpoint::{self, CheckpointContents, SyncedPoint},
    segment::open_files::is_being_created_or_deleted,
};

/// One run over a log.
struct Checker<'a> {
    fs: &'a dyn Fs,
    summary: Summary,
    /// True if the log belongs to a node of a cluster.
    is_in_cluster: bool,
    /// The journal payloads that the next start would write into segments.
    pieces: BTreeMap<Target, Vec<Piece>>,
    /// The base offsets of the segments whose synced points the journals have.
    bases: BTreeMap<SegmentId, Offset>,
    /// The synced segments without a file, each with the partition's directory.
    missing: Vec<(PartitionId, PathBuf, SyncedPoint)>,
    on_finding: &'a mut dyn FnMut(&Finding),
}

/// Checks every file of the log in `dir`, which is the log's directory or the node's data
/// directory. Each finding is passed to `on_finding` at once. Findings never end the check.
///
/// # Errors
/// [`LogError::NoLog`] if there is no log, [`LogError::Io`] if its directory cannot be listed.
pub fn verify(
    fs: &dyn Fs,
    dir: &Path,
    on_finding: &mut dyn FnMut(&Finding),
) -> Result<Summary, LogError> {
    let dir = open_dir(fs, dir)?;
    let mut checker = Checker::new(fs, on_finding);
    checker.run(&dir)?;
    Ok(checker.summary)
}

/// The directory of the log, if there is one.
fn open_dir(fs: &dyn Fs, dir: &Path) -> Result<PathBuf, LogError> {
    let log = layout::log_dir(fs, dir).map_err(LogError::io(dir))?;
    let format = paths::format(&log);
    if fs.exists(&format).map_err(LogError::io(&format))? {
        Ok(log)
    } else {
        Err(LogError::NoLog {
            dir: log,
            missing: format,
        })
    }
}

// === impl Checker ===

impl<'a> Checker<'a> {
    fn new(fs: &'a dyn Fs, on_finding: &'a mut dyn FnMut(&Finding)) -> Self {
        Self {
            fs,
            summary: Summary::default(),
            is_in_cluster: false,
            pieces: BTreeMap::new(),
            bases: BTreeMap::new(),
            missing: Vec::new(),
            on_finding,
        }
    }

    fn found(&mut self, finding: Finding) {
        self.summary.count(finding.problem.severity());
        (self.on_finding)(&finding);
    }

    fn run(&mut self, dir: &Path) -> Result<(), LogError> {
        if let Err(error) = directory::check_format(self.fs, &paths::format(dir)) {
            let reason = match error {
                LogError::Format { damage, .. } => damage.to_string(),
                other => return Err(other),
            };
            self.found(Finding::new(paths::format(dir), Problem::Format { reason }));
        }

        let cluster = paths::cluster(dir);
        self.is_in_cluster = self.fs.exists(&cluster).map_err(LogError::io(&cluster))?;

        // Read the checkpoint before the segments, so that the segments must hold at least the
        // recorded data, however much is appended meanwhile.
        let CheckpointContents {
            mut points, rings, ..
        } = self.checkpoint(&paths::checkpoint(dir));
        self.rings_in_use(dir, &rings);
        self.journal(dir, &mut points);

        let partitions = layout::partitions(self.fs, dir, |other| self.found(other))
            .map_err(LogError::io(paths::partitions(dir)))?;
        for partition in partitions {
            let synced = points.get(&partition.id).copied();
            self.partition(&partition, synced);
        }
        self.report_missing(dir);
        Ok(())
    }

    /// Reports the missing segments that are still recorded as synced. A node that has deleted a
    /// segment since the check began has first recorded leaving that segment.
    fn report_missing(&mut self, dir: &Path) {
        if self.missing.is_empty() {
            return;
        }

        let mut ignore = |_: &Finding| {};
        let mut again = Checker::new(self.fs, &mut ignore);
        // A failed checkpoint write, as on a full disk, does not keep the node from deleting.
        let file = paths::checkpoint(dir);
        let newer = file.with_added_extension(paths::TEMPORARY);
        let saved = match self.fs.read(&newer, checkpoint::FILE_BYTES_MAX) {
            Ok(bytes) => checkpoint::decode(&bytes),
            Err(_) => Some(again.checkpoint(&file)),
        };
        let is_known = saved.is_some();

        let CheckpointContents {
            mut points,
            maybe_left,
            ..
        } = saved.unwrap_or_default();
        points.extend(maybe_left);
        again.journal(dir, &mut points);

        for (id, path, point) in std::mem::take(&mut self.missing) {
            let segment = point.segment;
            let end = point.offset;
            if !is_known {
                self.found(Finding::new(path, Problem::MaybeDeleted { segment }));
            } else if points.get(&id).is_some_and(|now| now.segment == segment) {
                self.found(Finding::new(path, Problem::MissingSynced { segment, end }));
            }
        }
    }

    fn checkpoint(&mut self, path: &Path) -> CheckpointContents {
        let problem = match self.fs.read(path, checkpoint::FILE_BYTES_MAX) {
            Ok(bytes) => match checkpoint::decode(&bytes) {
                Some(saved) => return saved,
                None => Problem::Checkpoint,
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => Problem::NoCheckpoint,
            Err(error) => Problem::unread(self.fs, path, &error),
        };
        self.found(Finding::new(path, problem));
        CheckpointContents::default()
    }

    fn partition(&mut self, partition: &PartitionDir, synced: Option<SyncedPoint>) {
        let listing = match layout::list(self.fs, &partition.path) {
            Ok(listing) => listing,
            Err(error) => {
                self.found(Finding::unread(self.fs, &partition.path, &error));
                return;
            }
        };

        self.summary.partitions += 1;
        let Listing { segments, others } = listing;
        others.into_iter().for_each(|other| self.found(other));

        let last = segments.iter().rev().find(|files| files.log).copied();
        let mut links = Vec::with_capacity(segments.len());
        for files in &segments {
            let mut link = ChainSegment {
                files: *files,
                end: None,
                is_compacted: false,
                torn: None,
            };
            if !files.log {
                // A segment with only a recovery point is judged later, with the chain.
                if files.index {
                    let path = segment::log_path(&partition.path, files);
                    let problem = self.without_batches(&path, paths::INDEX);
                    self.found(Finding::new(path, problem));
                    links.push(link);
                }
                continue;
            }

            let point = synced.filter(|point| point.segment == files.id);
            if let Some(checked) = self.segment(partition, files, point) {
                if !checked.is_sealed && last != Some(*files) {
                    let path = segment::log_path(&partition.path, files);
                    self.found(Finding::new(path, Problem::NoIndex));
                }
                link.end = Some(checked.end);
                link.is_compacted = checked.is_compacted;
                link.torn = checked.torn;
            }
            links.push(link);
        }

        self.chain(partition, segments, links, synced);
    }

    /// Classifies a missing segment file at `path`, whose sibling with extension `told_by` was
    /// listed.
    ///
    /// While a segment is being deleted, created or copied, a third file exists whenever only one
    /// of these two does. So these checks, in this order, report only the real loss of a file.
    fn without_batches(&self, path: &Path, told_by: &str) -> Problem {
        let is_there = |path: &Path| self.fs.exists(path).unwrap_or(false);
        if is_being_created_or_deleted(self.fs, path).unwrap_or(false) {
            Problem::Leftover
        } else if is_there(path) || !is_there(&path.with_extension(told_by)) {
            Problem::Vanished
        } else {
            Problem::MissingSegment
        }
    }
}
