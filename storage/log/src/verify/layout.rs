//! Lists the files of a log. On a running node, a listed file may be gone a moment later.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
};

use mainstem_env::{DirEntry, Fs};
use mainstem_record::{Offset, PartitionId, SegmentId};

use super::{Finding, Problem};
use crate::directory::paths::{self, UnknownName};

/// The highest base offset that is accepted: far above what a log reaches, and far below overflow.
const BASE_MAX: i64 = i64::MAX / 2;

/// The extension of a segment file that is being deleted.
const RETIRED: &str = "log.deleted";

/// The directory of one partition.
#[derive(Debug)]
pub(super) struct PartitionDir {
    pub(super) id: PartitionId,
    pub(super) path: PathBuf,
}

/// The files that exist of one segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SegmentFiles {
    pub(super) id: SegmentId,
    pub(super) base: Offset,
    pub(super) log: bool,
    pub(super) index: bool,
    pub(super) snapshot: bool,
    /// True if the segment file was renamed for deletion.
    pub(super) retired: bool,
}

/// The contents of a partition's directory.
#[derive(Debug, Default)]
pub(super) struct Listing {
    /// The segments, ordered by base offset and then by id.
    pub(super) segments: Vec<SegmentFiles>,
    /// The findings for leftovers of interrupted operations and for foreign files.
    pub(super) others: Vec<Finding>,
}

/// The directory of the log in `dir`, which may be the node's data directory or its log directory.
pub(super) fn log_dir(fs: &dyn Fs, dir: &Path) -> io::Result<PathBuf> {
    let within = dir.join("log");
    let is_log = |path: &Path| fs.exists(&paths::format(path));
    if !is_log(dir)? && is_log(&within)? {
        return Ok(within);
    }
    Ok(dir.to_owned())
}

/// Lists all partition directories, and passes a finding for every other entry to `other`.
pub(super) fn partitions(
    fs: &dyn Fs,
    dir: &Path,
    mut other: impl FnMut(Finding),
) -> io::Result<Vec<PartitionDir>> {
    let dir = paths::partitions(dir);
    let mut found = Vec::new();
    for topic_entry in fs.read_dir(&dir)? {
        let topic_dir = dir.join(&topic_entry.name);
        let topic = paths::parse_topic(&topic_entry.name);
        let Some(topic) = directory(&topic_entry, &topic_dir, topic, &mut other) else {
            continue;
        };
        let entries = match fs.read_dir(&topic_dir) {
            Ok(entries) => entries,
            Err(error) => {
                other(Finding::unread(fs, &topic_dir, &error));
                continue;
            }
        };
        for entry in entries {
            let path = topic_dir.join(&entry.name);
            let index = paths::parse_index(&entry.name);
            if let Some(index) = directory(&entry, &path, index, &mut other) {
                let id = PartitionId { topic, index };
                found.push(PartitionDir { id, path });
            }
        }
    }
    Ok(found)
}

/// Returns the parsed name of an entry, if the entry is one of the log's directories. Otherwise
/// reports a finding.
fn directory<T>(
    entry: &DirEntry,
    path: &Path,
    said: Result<T, UnknownName>,
    mut tell: impl FnMut(Finding),
) -> Option<T> {
    match said {
        Ok(said) if entry.is_dir => return Some(said),
        Ok(_) => tell(Finding::new(path, Problem::NoDirectory)),
        Err(unknown_name) => tell(other(path.to_owned(), unknown_name)),
    }
    None
}

/// Returns the finding for a name that the log does not use.
pub(super) fn other(path: PathBuf, UnknownName { meant }: UnknownName) -> Finding {
    let problem = match meant {
        _ if is_leftover(&path) => Problem::Leftover,
        Some(name) => Problem::Misnamed { name },
        None => Problem::UnknownFile,
    };
    Finding::new(path, problem)
}

/// Lists the directory of one partition.
pub(super) fn list(fs: &dyn Fs, dir: &Path) -> io::Result<Listing> {
    let mut listing = Listing::default();
    let mut segments: BTreeMap<(Offset, SegmentId), SegmentFiles> = BTreeMap::new();
    for entry in fs.read_dir(dir)? {
        let path = dir.join(&entry.name);
        if entry.name == paths::PRODUCER_STATE || entry.name == paths::JOURNAL_DROPPED {
            continue;
        }

        let known = [paths::LOG, paths::INDEX, paths::SNAPSHOT, RETIRED];
        let said = match paths::parse_segment(&entry.name) {
            Ok(said) if (0..=BASE_MAX).contains(&said.0.0) && known.contains(&said.2) => Ok(said),
            Ok(_) => Err(UnknownName { meant: None }),
            Err(unknown_name) => Err(unknown_name),
        };
        let (base, id, extension) = match said {
            Ok(said) => said,
            Err(unknown_name) => {
                listing.others.push(other(path, unknown_name));
                continue;
            }
        };

        let files = segments.entry((base, id)).or_insert(SegmentFiles {
            id,
            base,
            log: false,
            index: false,
            snapshot: false,
            retired: false,
        });
        match extension {
            paths::LOG => files.log = true,
            paths::INDEX => files.index = true,
            paths::SNAPSHOT => files.snapshot = true,
            _ => {
                files.retired = true;
                listing.others.push(Finding::new(path, Problem::Leftover));
            }
        }
    }

    listing.segments = segments.into_values().collect();
    Ok(listing)
}

/// Returns true if the name marks a leftover of an interrupted operation.
fn is_leftover(path: &Path) -> bool {
    let extension = path.extension().and_then(|extension| extension.to_str());
    matches!(
        extension,
        Some(paths::DELETED | paths::TEMPORARY | paths::COPY)
    )
}
