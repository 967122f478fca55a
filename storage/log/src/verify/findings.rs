//! The findings and the summary of a verification.

use std::{
    fmt, io,
    path::{Path, PathBuf},
};

use mainstem_env::Fs;
use mainstem_record::{Offset, ProducerId, SegmentId};

/// The severity of a finding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Severity {
    /// A normal state after a crash or on a running node, which the next start handles.
    Note,
    /// The file system prevented the check.
    Unreadable,
    /// Durably stored data has changed or is missing.
    Damage,
}

/// One finding of a verification.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// The file, or the directory.
    pub path: PathBuf,
    /// The byte position at which the batch, entry or chunk begins.
    pub position: Option<u64>,
    /// The affected offsets: the first, and the one after the last. For a batch, the first is the
    /// base offset.
    pub offsets: Option<(Offset, Offset)>,
    pub problem: Problem,
}

/// The kinds of findings.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Problem {
    /// A batch is corrupt.
    #[error("corrupt record batch: {reason}")]
    Batch { reason: String },
    /// A file is shorter than the durably stored length.
    #[error("truncated file: expected {expected} bytes, found {bytes}")]
    Short { bytes: u64, expected: u64 },
    /// The batches of a sealed segment do not end at the sealed end.
    #[error(
        "end offset mismatch: the segment was sealed at {expected}, its batches end at {found}"
    )]
    End {
        /// The offset at which the batches end.
        found: Offset,
        /// The sealed end.
        expected: Offset,
    },
    /// The bytes of a segment, or of one chunk, do not match the digest from the seal.
    #[error("digest mismatch: {bytes} bytes do not match the digest recorded at the seal")]
    Digest {
        /// The length of the mismatching range, from the finding's position on.
        bytes: u64,
    },
    /// An index file cannot be used.
    #[error("unusable index file: {reason}")]
    IndexFile { reason: String },
    /// A recovery point cannot be used. Not all points are synced, so a power cut may cause this.
    /// The next start then scans the segment from the beginning.
    #[error("unusable recovery point: {reason}")]
    RecoveryPoint { reason: String },
    /// An index entry does not match the batches.
    #[error("index entry does not match the batches")]
    IndexEntry,
    /// The timestamp range in an index file's header does not match the batches.
    #[error("timestamp range mismatch: {found:?} in the index file, {expected:?} in the batches")]
    IndexTimes {
        /// The lowest and the highest timestamp in the index file.
        found: (i64, i64),
        /// The lowest and the highest timestamp in the batches.
        expected: (i64, i64),
    },
    /// A producer's newest batch is not the batch in the index file's producer state.
    #[error(
        "producer state mismatch for producer {id}: last offset {found} in the index file, {expected} in the batches"
    )]
    Producer {
        id: ProducerId,
        /// The last offset in the index file.
        found: Offset,
        /// The last offset in the batches.
        expected: Offset,
    },
    /// A segment file is missing, although other files show that the segment must exist.
    #[error("the segment file is missing")]
    MissingSegment,
    /// A synced segment is missing, and no later segment exists.
    #[error("the file of segment {segment}, synced up to offset {end}, is missing")]
    MissingSynced {
        segment: SegmentId,
        /// The offset up to which the segment was synced.
        end: Offset,
    },
    /// Like [`Problem::MissingSynced`], but the node has failed to record whether the segment is
    /// still needed.
    #[error(
        "segment {segment} has no file, and the last write of the checkpoint did not finish; the node may have deleted the segment"
    )]
    MaybeDeleted { segment: SegmentId },
    /// The checkpoint file is corrupt.
    #[error("the checkpoint file is corrupt")]
    Checkpoint,
    /// The checkpoint file, which every log has, is missing. The synced points are less certain, so
    /// a torn tail may have held acknowledged records.
    #[error("the checkpoint file is missing; a torn write may have held acknowledged records")]
    NoCheckpoint,
    /// A shard's ring was in use and is missing. After a power cut, the ring may have held the only
    /// copy of the last acknowledged records.
    #[error(
        "the journal file is missing; it may have held the only copy of the most recently acknowledged records"
    )]
    NoRing,
    /// A ring of the journal has lost a record that was on stable storage.
    #[error("{reason}")]
    Journal { reason: String },
    /// The format file is corrupt, or names another format version.
    #[error("{reason}")]
    Format { reason: String },
    /// The path is not a regular file, but a dangling link, a FIFO or a directory.
    #[error("not a readable file: {reason}")]
    NoFile { reason: String },
    /// The path should be a directory and is not.
    #[error("not a directory")]
    NoDirectory,
    /// The name is not spelled as the log spells names, so the node ignores the file.
    #[error("ignored because of its name; expected {name}")]
    Misnamed {
        /// The spelling that the log would use.
        name: String,
    },
    /// A read failed.
    #[error("read failed: {reason}")]
    Io {
        /// The operating system's error message.
        reason: String,
    },
    /// Bytes above the synced point do not form a whole batch. The next start truncates these
    /// bytes.
    #[error("torn write of {bytes} bytes above the synced position")]
    TornTail { bytes: u64 },
    /// Some bytes are only in the journal. The next start writes these bytes to the segment file.
    #[error("{bytes} more bytes are in the journal, not yet in this file")]
    Journalled { bytes: u64 },
    /// The file has bytes above the sealed end, which were never acknowledged.
    #[error("{bytes} trailing bytes after the sealed end")]
    Beyond { bytes: u64 },
    /// A segment other than the last has no index file. The next start rebuilds the index file if
    /// the batches are intact.
    #[error("no index file; the next start rebuilds it if the batches are intact")]
    NoIndex,
    /// A leftover of an interrupted operation, which the next start removes.
    #[error("left over from an interrupted operation")]
    Leftover,
    /// A file that does not belong to the log.
    #[error("unknown file")]
    UnknownFile,
    /// The file was deleted after the directory was listed, because the node is running.
    #[error("deleted since the directory was listed")]
    Vanished,
    /// A segment's offsets overlap another segment's. The segment was replaced by compaction, or is
    /// not known to the metadata.
    #[error("offsets overlap with segment {other}")]
    Overlap { other: SegmentId },
    /// Offsets between two segments that no segment has.
    #[error("offset gap between segments {before} and {after}")]
    Hole {
        /// The name of the file before the gap.
        before: String,
        /// The name of the file after the gap.
        after: String,
    },
    /// Like [`Problem::Hole`], on a node of a cluster, which need not hold every segment.
    #[error("offset gap between segments {before} and {after}; another node may hold the records")]
    NotHeld {
        /// The name of the file before the gap.
        before: String,
        /// The name of the file after the gap.
        after: String,
    },
}

/// The counts of checked items and of findings.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Summary {
    /// The number of partition directories.
    pub partitions: u64,
    /// The number of segment files.
    pub segments: u64,
    /// The number of sealed segments among `segments`.
    pub sealed: u64,
    /// The number of valid batches.
    pub batches: u64,
    /// The number of records in the valid batches, according to the headers.
    pub records: u64,
    /// The total size of the valid batches.
    pub bytes: u64,
    /// The number of findings with [`Severity::Note`].
    pub notes: u64,
    /// The number of findings with [`Severity::Unreadable`].
    pub unreadable: u64,
    /// The number of findings with [`Severity::Damage`].
    pub damage: u64,
}

// === impl Problem ===

impl Problem {
    /// Returns the problem's severity.
    pub fn severity(&self) -> Severity {
        match self {
            Self::Batch { .. }
            | Self::Short { .. }
            | Self::End { .. }
            | Self::Digest { .. }
            | Self::IndexFile { .. }
            | Self::IndexEntry
            | Self::IndexTimes { .. }
            | Self::Producer { .. }
            | Self::MissingSegment
            | Self::MissingSynced { .. }
            | Self::Hole { .. }
            | Self::Checkpoint
            | Self::NoCheckpoint
            | Self::Journal { .. }
            | Self::NoRing
            | Self::Format { .. }
            | Self::NoFile { .. }
            | Self::NoDirectory
            | Self::Misnamed { .. } => Severity::Damage,
            Self::Io { .. } => Severity::Unreadable,
            Self::TornTail { .. }
            | Self::Journalled { .. }
            | Self::Beyond { .. }
            | Self::NoIndex
            | Self::RecoveryPoint { .. }
            | Self::Leftover
            | Self::UnknownFile
            | Self::Vanished
            | Self::MaybeDeleted { .. }
            | Self::NotHeld { .. }
            | Self::Overlap { .. } => Severity::Note,
        }
    }

    /// Classifies the error from opening or reading the file at `path`.
    pub(super) fn unread(fs: &dyn Fs, path: &Path, error: &io::Error) -> Self {
        let reason = error.to_string();
        match error.kind() {
            io::ErrorKind::NotFound if is_dangling(fs, path) => Self::NoFile {
                reason: "dangling symbolic link".to_owned(),
            },
            io::ErrorKind::NotFound => Self::Vanished,
            io::ErrorKind::InvalidInput
            | io::ErrorKind::IsADirectory
            | io::ErrorKind::NotADirectory => Self::NoFile { reason },
            _ => Self::Io { reason },
        }
    }
}

/// Returns true if the name is still listed but has no target, as with a dangling link.
fn is_dangling(fs: &dyn Fs, path: &Path) -> bool {
    let (Some(dir), Some(name)) = (path.parent(), path.file_name()) else {
        return false;
    };
    let is_listed = || {
        let entries = fs.read_dir(dir).unwrap_or_default();
        entries.iter().any(|entry| name == entry.name.as_str())
    };
    // Check twice, since a running node may have created and deleted the file between the first two
    // lookups.
    (0..2).all(|_| is_listed() && fs.exists(path).is_ok_and(|is_there| !is_there))
}

// === impl Severity ===

impl fmt::Display for Severity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Note => "note",
            Self::Unreadable => "unreadable",
            Self::Damage => "damage",
        })
    }
}

// === impl Finding ===

impl Finding {
    pub(super) fn new(path: impl Into<PathBuf>, problem: Problem) -> Self {
        Self {
            path: path.into(),
            position: None,
            offsets: None,
            problem,
        }
    }

    /// Returns the finding for a file that could not be opened or read.
    pub(super) fn unread(fs: &dyn Fs, path: &Path, error: &io::Error) -> Self {
        Self::new(path, Problem::unread(fs, path, error))
    }

    pub(super) fn at(mut self, position: u64) -> Self {
        self.position = Some(position);
        self
    }

    pub(super) fn of(mut self, base: Offset, end: Offset) -> Self {
        self.offsets = Some((base, end));
        self
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.problem.severity(), self.path.display())?;
        if let Some(position) = self.position {
            write!(f, " at byte {position}")?;
        }
        if let Some((base, end)) = self.offsets {
            write!(f, " (offsets {base} to {end})")?;
        }
        write!(f, ": {}", self.problem)
    }
}

// === impl Summary ===

impl Summary {
    pub(super) fn count(&mut self, severity: Severity) {
        match severity {
            Severity::Note => self.notes += 1,
            Severity::Unreadable => self.unreadable += 1,
            Severity::Damage => self.damage += 1,
        }
    }
}
