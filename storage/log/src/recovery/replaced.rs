//! Handles empty active segments that the metadata has replaced. If the process ended before the
//! next segment was created, the only remainder is the recovery point with the producer state at
//! the base.

use std::path::Path;

use super::{RecoverOptions, sealed::read_contents};
use crate::{
    directory::paths, error::LogError, partition::spec::PartitionSpec,
    producer_state::ProducerState, segment::open_files::delete_file,
};

/// Returns true if the file is the recovery point of a segment that the active segment has
/// replaced.
pub(super) fn is_point(spec: &PartitionSpec, name: &str) -> bool {
    let Ok((base, id, extension)) = paths::parse_segment(name) else {
        return false;
    };
    let active = spec.segments.last().filter(|last| last.end.is_none());
    extension == paths::SNAPSHOT
        && active.is_some_and(|active| active.base == base && active.id != id)
}

/// Returns the producer state in the newest of `points`.
pub(super) fn dedupe(
    options: &RecoverOptions,
    dir: &Path,
    points: &[String],
) -> Result<Option<ProducerState>, LogError> {
    let mut newest = None;
    for name in points {
        let Some(contents) = read_contents(options, &dir.join(name))? else {
            continue;
        };
        let epoch = contents.header.epoch;
        let is_newer = newest.as_ref().is_none_or(|(known, _)| epoch > *known);
        if contents.header.bytes == 0 && is_newer {
            newest = Some((epoch, contents.dedupe));
        }
    }
    Ok(newest.map(|(_, dedupe)| dedupe))
}

/// Deletes `points`. The active segment must have a durable point of its own.
pub(super) fn remove_points(
    options: &RecoverOptions,
    dir: &Path,
    points: &[String],
) -> Result<(), LogError> {
    for name in points {
        let path = dir.join(name);
        delete_file(&*options.fs, &path).map_err(LogError::io(&path))?;
    }
    Ok(())
}
