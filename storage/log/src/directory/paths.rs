//! Names of files and directories.
//!
//! ```text
//! <dir>/checkpoint                                         synced points
//! <dir>/checkpoint.spare                                   empty; becomes .tmp on a full disk
//! <dir>/scrub                                              how far the scrub is
//! <dir>/format                                             version; there once the rest is
//! <dir>/clean-shutdown                                     there only after a clean stop
//! <dir>/cluster                                            empty; other nodes may hold segments
//! <dir>/journal/<shard>.ring                               what is not yet synced in its segment
//! <dir>/trash/<wall clock ms>-...                         what metadata did not name, kept rings
//! <dir>/partitions/<topic uuid>/<index>/<20-digit base>-<segment uuid>.log   batches
//!                                                                     .idx   once sealed
//!                                                                     .snap  active, recovery point
//!                                                                     .log.copy  being copied here
//! <dir>/partitions/<topic uuid>/<index>/producer-state     at the active segment's base, if tiered
//! <dir>/partitions/<topic uuid>/<index>/journal-dropped    empty; may have lost its last records
//! ```
//! Files that end in `.deleted` or `.tmp` are left over from an interrupted operation. Each file
//! has exactly one valid spelling. A file with another spelling is never looked up, and counts as
//! foreign.

use std::path::{Path, PathBuf};

use mainstem_record::{Offset, PartitionId, PartitionIndex, SegmentId, TopicId};
use uuid::Uuid;

pub(crate) const LOG: &str = "log";
pub(crate) const INDEX: &str = "idx";
pub(crate) const SNAPSHOT: &str = "snap";
pub(crate) const RING: &str = "ring";
pub(crate) const DELETED: &str = "deleted";
pub(crate) const TEMPORARY: &str = "tmp";
/// The extension that is added to the checkpoint's name for the spare file.
pub(crate) const SPARE: &str = "spare";
/// The extension that is added to the name of a segment while the segment is copied to this node.
pub(crate) const COPY: &str = "copy";
/// The full name of the producer state snapshot in a tiered partition's directory.
pub(crate) const PRODUCER_STATE: &str = "producer-state";
/// The full name of the empty file that marks a partition whose journal has dropped intact records.
pub(crate) const JOURNAL_DROPPED: &str = "journal-dropped";

pub(crate) fn partitions(dir: &Path) -> PathBuf {
    dir.join("partitions")
}

pub(crate) fn topic(dir: &Path, topic: TopicId) -> PathBuf {
    partitions(dir).join(topic.0.to_string())
}

pub(crate) fn partition(dir: &Path, id: PartitionId) -> PathBuf {
    topic(dir, id.topic).join(id.index.0.to_string())
}

pub(crate) fn checkpoint(dir: &Path) -> PathBuf {
    dir.join("checkpoint")
}

/// Returns the directory in which files unknown to the metadata await deletion.
pub(crate) fn trash(dir: &Path) -> PathBuf {
    dir.join("trash")
}

/// Returns the file that records how long each trash entry has been seen.
pub(crate) fn trash_seen(dir: &Path) -> PathBuf {
    dir.join("trash-seen")
}

/// Returns the file that records the scrub's progress.
pub(crate) fn scrub(dir: &Path) -> PathBuf {
    dir.join("scrub")
}

/// Returns the file in which a start times the disk's syncs.
pub(crate) fn sync_probe(dir: &Path) -> PathBuf {
    dir.join("sync-probe").with_extension(TEMPORARY)
}

/// The directory of the shards' rings.
pub(crate) fn journal(dir: &Path) -> PathBuf {
    dir.join("journal")
}

pub(crate) fn ring(dir: &Path, shard: usize) -> PathBuf {
    journal(dir).join(format!("{shard}.{RING}"))
}

/// Parses the name of a ring file into the shard number.
pub(crate) fn parse_ring(name: &str) -> Result<usize, UnknownName> {
    let said = name
        .split_once('.')
        .filter(|(_, extension)| extension.eq_ignore_ascii_case(RING))
        .and_then(|(shard, _)| shard.parse().ok());
    as_written(name, said, |shard: &usize| format!("{shard}.{RING}"))
}

/// Returns the file that holds the format version.
pub(crate) fn format(dir: &Path) -> PathBuf {
    dir.join("format")
}

/// Returns the empty file that shows that the log belongs to a node of a cluster.
pub(crate) fn cluster(dir: &Path) -> PathBuf {
    dir.join("cluster")
}

pub(crate) fn marker(dir: &Path) -> PathBuf {
    dir.join("clean-shutdown")
}

/// The file with the batches of a segment.
pub(crate) fn segment(partition_dir: &Path, base: Offset, id: SegmentId) -> PathBuf {
    partition_dir.join(segment_file(base, id, LOG))
}

fn segment_file(base: Offset, id: SegmentId, extension: &str) -> String {
    format!("{:020}-{}.{extension}", base.0, id.0)
}

/// Parses the name of a segment's file into base offset, id and extension.
pub(crate) fn parse_segment(name: &str) -> Result<(Offset, SegmentId, &str), UnknownName> {
    let said = || {
        let (stem, extension) = name.split_once('.')?;
        let (base, id) = stem.split_once('-')?;
        let base = base.parse().ok()?;
        let id = Uuid::parse_str(id).ok()?;
        Some((Offset(base), SegmentId(id), extension))
    };
    as_written(name, said(), |(base, id, extension)| {
        let known = [LOG, INDEX, SNAPSHOT]
            .into_iter()
            .find(|known| known.eq_ignore_ascii_case(extension));
        segment_file(*base, *id, known.unwrap_or(extension))
    })
}

pub(crate) fn parse_topic(name: &str) -> Result<TopicId, UnknownName> {
    let said = Uuid::parse_str(name).ok().map(TopicId);
    as_written(name, said, |topic| topic.0.to_string())
}

pub(crate) fn parse_index(name: &str) -> Result<PartitionIndex, UnknownName> {
    let said = name.parse().ok().filter(|index| *index >= 0);
    as_written(name, said.map(PartitionIndex), |index| index.0.to_string())
}

/// A file name that the log never uses.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct UnknownName {
    /// The valid spelling, if the name seems to be a variant of one. Only that spelling is looked
    /// up.
    pub(crate) meant: Option<String>,
}

/// Returns the parsed value `said` if writing the value reproduces `name` exactly.
fn as_written<T>(
    name: &str,
    said: Option<T>,
    write: impl FnOnce(&T) -> String,
) -> Result<T, UnknownName> {
    let said = said.ok_or(UnknownName { meant: None })?;
    let written = write(&said);
    if written == name {
        Ok(said)
    } else {
        let meant = Some(written);
        Err(UnknownName { meant })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segment_names_sort_by_base_and_parse_back() {
        let id = SegmentId(Uuid::from_u128(77));
        let path = segment(Path::new("/p"), Offset(42), id);
        let name = path.file_name().and_then(|n| n.to_str()).expect("utf-8");
        assert!(name.starts_with("00000000000000000042-"));
        assert_eq!(parse_segment(name), Ok((Offset(42), id, LOG)));
        assert_eq!(parse_segment("x"), Err(UnknownName { meant: None }));
    }

    #[test]
    fn everything_has_one_name() {
        let id = "0000abcd-0000-0000-0000-00000000004d";
        let good = format!("{:020}-{id}.log", 42);
        let upper = good.to_uppercase();
        let bare = format!("{:020}-{}.log", 42, id.replace('-', ""));
        let short = good.trim_start_matches('0');
        for name in [&*upper, &bare, short, &format!("+{good}")] {
            let meant = Some(good.clone());
            assert_eq!(parse_segment(name), Err(UnknownName { meant }), "{name}");
        }
        let meant = Some(id.to_owned());
        assert_eq!(parse_topic(&id.to_uppercase()), Err(UnknownName { meant }));
        for name in ["00", "+0"] {
            let meant = Some("0".to_owned());
            assert_eq!(parse_index(name), Err(UnknownName { meant }));
        }
        assert_eq!(parse_index("-1"), Err(UnknownName { meant: None }));
        let meant = Some("7.ring".to_owned());
        assert_eq!(parse_ring("07.ring"), Err(UnknownName { meant }));
        assert_eq!(parse_ring("7.ring"), Ok(7));
    }
}
